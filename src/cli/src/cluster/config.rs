//! `config`: shows the settings of a running cluster, and changes the cluster-wide ones.

use std::collections::{BTreeMap, BTreeSet};

use clap::Subcommand;
use consensusctl_client::Options;
use consensusctl_cluster::{ClusterStatus, node_list};
use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use consensusctl_kv::{Setting, SettingChange};
use serde::Serialize;

use crate::kv::failure::explained;
use crate::security::users::AuthArgs;
use crate::{CliContext, CliError, CliResult, Exit};

#[derive(Subcommand, Clone, Debug)]
#[command(after_help = "\
Examples:
  consensusctl config show
  consensusctl config set quota_bytes 4GiB
  consensusctl config set keep_minutes 60 --user root   while auth is enabled

The cluster-wide settings are quota_bytes, keep_revisions and keep_minutes. All others are in the file of each node; see \
docs/how-to/hosts.md for those that SIGHUP reloads.")]
pub(crate) enum ConfigCommand {
    /// Print the settings that the nodes use, and where each comes from
    Show,
    /// Change a cluster-wide setting, whatever the nodes' files say
    Set {
        /// The name of the setting
        #[arg(value_parser = setting)]
        name: Setting,
        /// A number, for the quota also with KiB, MiB or GiB; 0 turns a limit of the history off
        value: String,
    },
    /// Leave a cluster-wide setting to the nodes' files again
    Unset {
        /// The name of the setting
        #[arg(value_parser = setting)]
        name: Setting,
    },
}

fn setting(name: &str) -> Result<Setting, String> {
    Setting::ALL.into_iter().find(|setting| setting.name() == name).ok_or_else(|| {
        format!(
            "the cluster-wide settings are {}; change the others in the file of each node",
            joined(Setting::ALL.map(Setting::name))
        )
    })
}

fn value_of(setting: Setting, text: &str) -> CliResult<u64> {
    let units: &[(&str, u32)] =
        if setting == Setting::QuotaBytes { &[("KiB", 10), ("MiB", 20), ("GiB", 30)] } else { &[] };
    let (digits, shift) =
        units.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, *shift))).unwrap_or((text, 0));
    let value = digits.trim().parse::<u64>().ok().and_then(|it| it.checked_mul(1 << shift));
    let range = setting.range();
    value.filter(|value| range.contains(value)).ok_or_else(|| {
        let or = if units.is_empty() { "" } else { ", such as 512MiB or 4GiB" };
        CliError::usage(format!(
            "{} must be a whole number from {} to {}{or}",
            setting.name(),
            range.start(),
            range.end()
        ))
    })
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: AuthArgs<ConfigCommand>) -> CliResult {
    let change = match args.command {
        ConfigCommand::Show => return show(context).await,
        ConfigCommand::Set { name, value } => {
            SettingChange { setting: name, value: Some(value_of(name, &value)?) }
        }
        ConfigCommand::Unset { name } => SettingChange { setting: name, value: None },
    };
    let connector = args.connect.connector(context).await?;
    let call = async {
        let client = connector.connect(Options { timeout: args.timeout, ..Options::default() }).await?;
        let result = client.configure(change).await;
        client.close().await;
        Ok(result?)
    };
    explained(call.await, &connector).await?;
    let name = change.setting.name();
    let text = change
        .value
        .map_or_else(|| format!("{name} is left to the nodes' files"), |value| format!("{name} = {value}"));
    context.out.result(&BTreeMap::from([(name, change.value)]), &text)
}

/// One value of a setting, and the nodes that use it.
#[derive(Serialize)]
struct Row<'a> {
    setting: &'a str,
    value: String,
    /// Where the value comes from: `cluster`, `votes` or `file`, which includes defaults.
    source: &'static str,
    nodes: Vec<NodeId>,
}

async fn show(context: &mut CliContext<'_>) -> CliResult {
    let mut cluster = context.cluster().await?;
    let status = cluster.status(false).await?;
    let rows = rows(&status);
    let answering = status.reports().count();
    if answering == 0 {
        return Err(CliError::unreachable(&status.headline)
            .hint(format!("find the cause and its fix with: {}", cluster.command("doctor"))));
    }
    let silent: Vec<NodeId> =
        status.nodes.iter().filter(|node| !node.reachable).map(|node| node.id).collect();
    let completeness = if silent.is_empty() {
        Ok(())
    } else {
        Err(CliError::new(
            Exit::Partial,
            format!("no answer from {}: the settings there are unknown", node_list(&silent)),
        ))
    };
    if context.out.is_json() {
        return context.out.document(&rows).and(completeness);
    }
    let cells = |Row { setting, value, source, nodes }| {
        let source = if nodes.len() == answering {
            source.to_owned()
        } else {
            format!("{source}, on {}", node_list(&nodes))
        };
        vec![setting.to_owned(), value, source]
    };
    context
        .out
        .table(&["setting", "value", "source"], rows.into_iter().map(cells).collect())
        .and(completeness)
}

fn rows(status: &ClusterStatus) -> Vec<Row<'_>> {
    let shared = Setting::ALL.map(Setting::name);
    let local: BTreeSet<_> = status
        .reports()
        .flat_map(|it| it.settings.keys())
        .map(|name| (name.contains('.'), &**name))
        .collect();
    let mut rows = Vec::new();
    for setting in shared
        .into_iter()
        .chain(local.into_iter().map(|(_, name)| name).filter(|name| !shared.contains(name)))
    {
        let mut values: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
        for report in status.reports() {
            let value = match report.cluster_settings.get(setting) {
                Some(value) => (value.to_string(), "cluster"),
                None if setting == Setting::QuotaBytes.name() => (report.quota_bytes.to_string(), "votes"),
                None => (report.settings.get(setting).map_or("not set", String::as_str).to_owned(), "file"),
            };
            values.entry(value).or_default().push(report.id);
        }
        rows.extend(values.into_iter().map(|((value, source), nodes)| Row { setting, value, source, nodes }));
    }
    rows
}
