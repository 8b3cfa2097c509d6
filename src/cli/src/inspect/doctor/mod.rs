//! `doctor`: the findings about a cluster or a data directory, each with its fix.
//!
//! `diagnosis` chooses a remedy for each finding. `remedy` spells the remedy out as a `fix`, and takes from `site` all
//! steps that differ between a supervised cluster and a cluster on several hosts.

mod bundle;
mod diagnosis;
mod directory;
mod fix;
mod own_host;
mod remedy;
mod site;
mod storage;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use consensusctl_cluster::status::{Finding, FindingKind, Severity};
use consensusctl_cluster::{Access, Cluster, ClusterStatus, node_data_in};
use consensusctl_core::text::one_line;
use diagnosis::Diagnosis;
use own_host::OwnHost;
use serde_json::json;
use site::Site;

use super::status::headline;
use crate::shell::files::NewFile;
use crate::shell::output::fold;
use crate::shell::refusal::Refusal;
use crate::{CliContext, CliError, CliResult, Exit, Page, Span, Tone};

/// How many times `doctor` looks at a problem that may be over in a moment, such as an election.
const MAX_LOOKS: usize = 5;

/// How long `doctor` waits before it checks the cluster again.
const PAUSE_BETWEEN_LOOKS: Duration = Duration::from_millis(400);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl doctor
  consensusctl doctor --data-dir /var/lib/consensusctl/node-1
  consensusctl doctor --bundle report.tar.gz
  journalctl -u consensusctl@1 -o cat | consensusctl doctor --bundle report.tar.gz --log-file -

The exit code is 0 if there are only warnings and advice, 1 if there is a fault, and 4 if too few nodes tell their status.")]
pub(crate) struct DoctorArgs {
    /// Examine the data directory of a stopped node instead of a cluster
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Also write an archive for a bug report, without the store's keys and values, users or secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// A node's log to add to the archive; can be repeated [default: those of a supervised cluster]
    #[arg(long, value_name = "FILE", requires = "bundle")]
    log_file: Vec<PathBuf>,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: DoctorArgs) -> CliResult {
    let archive = args.bundle.as_deref().map(|file| NewFile::begin(file, context.out)).transpose()?;
    let mut page = Page::default();
    let width = context.out.screen().map(|(columns, _)| columns);
    let mut logs = args.log_file;
    let (health, found, details) = if let Some(dir) = &args.data_dir {
        context.select.refuse(Refusal::NoNodeAsked)?;
        let (found, report) = directory::examine(&node_data_in(dir), context.select.config.as_deref())?;
        page.line(Span::plain(super::wal::describe(&report).lines().next().unwrap_or_default()));
        (None, found, json!(report))
    } else if let Some(found) = damage_of_stopped_cluster(context)? {
        page.line(Span::plain("the cluster is down"));
        (None, found, json!({}))
    } else if let Some(host) = OwnHost::find(context)? {
        let (found, status) = host.examine(context).await?;
        page.wrapped(&host.headline(), Tone::Plain, width);
        (None, found, without_activity(status))
    } else {
        let mut cluster = context.cluster().await?;
        let mut status = settled_status(&mut cluster).await?;
        status.findings.extend(own_certificate(cluster.access()));
        let site = Site::of(&cluster);
        if let Some(dir) = site.dir() {
            storage::examine_stopped_nodes(dir, &mut status);
        }
        Finding::sort(&mut status.findings);
        let roster = cluster.roster().await?;
        headline(&mut page, &status, width);
        let diagnose = |finding: &Finding| Diagnosis::in_cluster(finding, &status, &roster, &site);
        let found = status.findings.iter().map(diagnose).collect();
        for node in &status.nodes {
            logs.extend(node.log.clone().filter(|log| log.exists() && !logs.contains(log)));
        }
        (Some(status.health), found, without_activity(status))
    };
    let result = json!({ "health": health, "findings": found });
    if let Some(archive) = archive {
        bundle::write(archive, &result, &details, &logs)?;
    }
    let worst = found.first().map(|it: &Diagnosis| &it.finding).filter(|it| it.severity() <= Severity::Fault);
    let is_strained = found.iter().any(|it| it.finding.kind().shows_strain());
    if worst.is_none() && !is_strained {
        page.line(Span::new("no faults found", Tone::Good));
    }
    for Diagnosis { finding, fix } in &found {
        let (label, tone) = match finding.severity() {
            Severity::Critical => ("critical", Tone::Bad),
            Severity::Fault => ("fault", Tone::Bad),
            Severity::Warning => ("warning", Tone::Warning),
            Severity::Advice => ("advice", Tone::Faint),
        };
        page.gap();
        page.wrapped(&format!("{label}: {finding}"), tone, width);
        for line in fold(&format!("  fix: {}", one_line(fix)), width) {
            page.line(Span::plain(&line));
        }
    }
    if context.out.is_json() { context.out.document(&result) } else { context.out.page(&page) }?;
    worst.map_or(Ok(()), |it| {
        Err(CliError::new(if it.kind() == FindingKind::Unknown { Exit::Unknown } else { Exit::Failed }, ""))
    })
}

/// The status as JSON for a bug report, which must not name keys or users.
fn without_activity(mut status: ClusterStatus) -> serde_json::Value {
    for report in status.nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
        report.activity = consensusctl_telemetry::ActivityReport::default();
    }
    json!(status)
}

/// Examines the files of the selected cluster while it is stopped, and returns the damage found.
///
/// Returns `None` if there is no damage, if the cluster is running, or if it was not started by `cluster up`.
fn damage_of_stopped_cluster(context: &mut CliContext<'_>) -> CliResult<Option<Vec<Diagnosis>>> {
    let Ok(dir) = context.dir() else { return Ok(None) };
    Ok(Some(storage::examine_stopped_cluster(&dir)?).filter(|found| !found.is_empty()))
}

fn own_certificate(access: &Access) -> Option<Finding> {
    let days = access.control.as_ref()?.due_in()?.as_secs() / (24 * 60 * 60) + 1;
    Some(Finding::OwnCertificateDue { days })
}

/// Fetches the cluster's status, and retries while all its faults may be transient, such as a missing quorum on a busy
/// machine. Makes at most `MAX_LOOKS` attempts.
async fn settled_status(cluster: &mut Cluster) -> CliResult<ClusterStatus> {
    use FindingKind::{NoQuorum, NodeUnobserved, NodeUnwell, Unknown};
    for _ in 1..MAX_LOOKS {
        let status = cluster.status(true).await?;
        let mut faults = status.findings.iter().filter(|it| it.severity() <= Severity::Fault);
        if status.healthy
            || faults.any(|it| !matches!(it.kind(), Unknown | NoQuorum | NodeUnobserved | NodeUnwell))
        {
            return Ok(status);
        }
        tokio::time::sleep(PAUSE_BETWEEN_LOOKS).await;
    }
    Ok(cluster.status(true).await?)
}
