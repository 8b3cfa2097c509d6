//! `keys certify`, `renew` and `rotate`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::{ClusterConfig, Draft, is_valid_name};
use consensusctl_cluster::{
    CA_KEY, CertificateTerms, KEYS, Rotation, certificate_file, hand_out_certificates,
};
use consensusctl_core::NodeId;
use consensusctl_core::text::counted;
use serde_json::json;

use crate::shell::parse;
use crate::{CliContext, CliError, CliResult, Exit};

/// Arguments of all commands that issue certificates.
#[derive(Debug, Default, Args)]
pub(crate) struct IssueArgs {
    /// An additional host name or address for the certificates of all members, or with --client for that of a gateway
    #[arg(long, value_name = "HOST")]
    host: Vec<String>,
    /// The validity period of the certificates, for example 90days [default: 5years]
    #[arg(long, value_name = "TIME", value_parser = parse::positive_duration)]
    valid_for: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct CertifyArgs {
    #[command(flatten)]
    issue: IssueArgs,
    /// Issue a certificate for a client with this name instead
    #[arg(long, value_name = "NAME", value_parser = client_name)]
    client: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    issue: IssueArgs,
    /// Only write the files, for nodes that cannot replace their own: copy each node-N.pem to its host before the next
    /// step
    #[arg(long)]
    offline: bool,
}

pub(super) fn client_name(text: &str) -> Result<String, String> {
    if is_valid_name(text) {
        return Ok(text.to_owned());
    }
    Err("a name has 1 to 64 letters, digits, `-`, `_` or `.`, and starts with a letter or digit".to_owned())
}

impl IssueArgs {
    /// The configuration, and its file.
    fn load(context: &mut CliContext<'_>) -> CliResult<(ClusterConfig, PathBuf)> {
        let file = context.config_file()?;
        let config = Draft::load(&file, None)?.into_new();
        if config.pki.is_some() {
            return Err(CliError::usage(format!(
                "{} has a section [pki], so its certificates come from an external CA",
                file.display()
            ))
            .hint("issue or revoke them there, and replace the files on the hosts: see docs/how-to/pki.md"));
        }
        cluster::refuse_foreign_ca(dir_of(&file))?;
        Ok((config, file))
    }

    /// Loads the configuration, updates its members from the running nodes, and returns it with its path.
    ///
    /// The members must be current, because a member that a CA rotation skips can no longer connect.
    async fn load_live(
        &self,
        context: &mut CliContext<'_>,
        needs_majority: bool,
    ) -> CliResult<(ClusterConfig, PathBuf)> {
        let (mut config, file) = Self::load(context)?;
        for warning in cluster::follow_live_members(&mut config, &file, needs_majority).await? {
            context.out.warn(&warning);
        }
        Ok((config, file))
    }

    fn terms(&self, keeps_hosts: bool) -> CertificateTerms {
        CertificateTerms { hosts: self.host.clone(), keeps_hosts, validity: self.valid_for }
    }
}

fn dir_of(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new(""))
}

pub(crate) fn certify(
    context: &mut CliContext<'_>,
    CertifyArgs { issue, client }: &CertifyArgs,
) -> CliResult {
    let (config, file) = IssueArgs::load(context)?;
    let dir = dir_of(&file);
    let terms = issue.terms(false);
    if let Some(name) = client {
        let file = cluster::certify_client(dir, name, &terms)?;
        let text = format!("issued {} for {name}: copy it to the client's host", file.display());
        return context.out.result(&json!({ "client": name, "certificate": file }), &text);
    }
    // A new CA would invalidate the nodes' current certificates.
    let mut issued = config.members.iter().map(|member| certificate_file(dir, member.id));
    if !dir.join(KEYS).join(CA_KEY).exists()
        && let Some(issued) = issued.find(|file| file.exists())
    {
        let message = format!("{} exists, but not the key of its CA", issued.display());
        return Err(CliError::failed(message)
            .hint("issue certificates on the host that has the CA's key, or remove all old ones first"));
    }
    cluster::certify(&config, dir, &terms)?;
    if context.out.is_json() {
        let files = config.members.iter().map(|member| {
            json!({ "id": member.id, "address": member.address, "certificate": certificate_file(dir, member.id) })
        });
        return context.out.document(&json!({ "members": files.collect::<Vec<_>>() }));
    }
    let certificates = counted(config.members.len() as u64, "certificate", "certificates");
    context.out.line(&format!(
        "issued {certificates} in {}: copy each node-N.pem to the host of node N",
        dir.join(KEYS).display()
    ))
}

pub(crate) async fn renew(context: &mut CliContext<'_>, args: &IssueArgs) -> CliResult {
    let (config, file) = args.load_live(context, false).await?;
    let dir = dir_of(&file);
    let keys = dir_of(&file).join(KEYS);
    if !keys.join(CA_KEY).exists() {
        return Err(CliError::usage(format!("there is no {}", keys.join(CA_KEY).display()))
            .hint("run this on the host that has the key of the cluster's CA"));
    }
    cluster::certify(&config, dir, &args.terms(true))?;
    let failed = hand_out_certificates(&config, dir).await?;
    let renewed: Vec<NodeId> =
        config.members.iter().map(|member| member.id).filter(|id| !failed.contains_key(id)).collect();
    let nodes = counted(config.members.len() as u64, "node", "nodes");
    let text = format!("renewed the certificates of {} of {nodes}", renewed.len());
    context.out.result(&json!({ "renewed": renewed, "failed": failed }), &text)?;
    all_handed_out(&failed, &config, dir)
}

pub(crate) async fn revoke(context: &mut CliContext<'_>, name: &str) -> CliResult {
    let args = IssueArgs::default();
    let (config, file) = args.load_live(context, false).await?;
    let dir = dir_of(&file);
    let count = cluster::revoke_client(dir, name)?;
    cluster::certify(&config, dir, &CertificateTerms::unchanged(&config, dir))?;
    let failed = hand_out_certificates(&config, dir).await?;
    // Like a write, a revocation holds once a quorum has it.
    if failed.len() as u64 > config.entry().max_faults(config.members.len() as u64) {
        all_handed_out(&failed, &config, dir)?;
    }
    for (id, why) in &failed {
        context.out.note(&format!("node {id} will learn of the revocation from its peers: {why}"));
    }
    let text = format!("revoked {} of {name}", counted(count as u64, "certificate", "certificates"));
    context.out.note(&format!(
        "if {name} is a gateway, also give its clients the new {}",
        cluster::ca_certificate_file(dir).display()
    ));
    context.out.result(&json!({ "client": name, "revoked": count }), &text)
}

fn all_handed_out(failed: &BTreeMap<NodeId, String>, config: &ClusterConfig, dir: &Path) -> CliResult {
    if failed.is_empty() {
        return Ok(());
    }
    let reasons: Vec<String> =
        failed.iter().map(|(id, why)| format!("node {id} has not received its certificate: {why}")).collect();
    let exit = if failed.len() == config.members.len() { Exit::Failed } else { Exit::Partial };
    Err(CliError::new(exit, reasons.join("; ")).hint(format!(
        "repeat the command, or copy {}/node-N.pem to the host of node N",
        dir.join(KEYS).display()
    )))
}

pub(crate) async fn rotate(
    context: &mut CliContext<'_>,
    RotateArgs { issue, offline }: &RotateArgs,
) -> CliResult {
    let (config, file) = issue.load_live(context, !offline).await?;
    let dir = dir_of(&file);
    let terms = issue.terms(true);
    let hand_out = async |hint: &str| {
        all_handed_out(&hand_out_certificates(&config, dir).await?, &config, dir)
            .map_err(|error| error.hint(hint))
    };
    // A node that misses a step would no longer recognize the others, nor the operator.
    if !offline && cluster::is_rotating(dir) {
        cluster::certify(&config, dir, &terms)?;
        hand_out("the next step was not taken: start all nodes first, or see --offline").await?;
    }
    let (number, done) = match cluster::rotate(&config, dir, &terms)? {
        Rotation::Introduced => (1, "the nodes trust a new CA"),
        Rotation::Switched => (2, "the nodes have certificates from the new CA"),
        Rotation::Completed => (3, "the nodes no longer trust the old CA"),
    };
    if !offline {
        hand_out(&format!("once all nodes run, complete step {number} of 3 with `keys renew`")).await?;
    }
    let once = if *offline { " once you have copied each node-N.pem to the host of node N" } else { "" };
    let next = if number < 3 { "; repeat this command for the next step" } else { "" };
    context
        .out
        .result(&json!({ "step": number, "of": 3 }), &format!("step {number} of 3: {done}{once}{next}"))
}
