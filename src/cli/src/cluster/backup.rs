//! `backup`: the whole store in one file.

use std::collections::BTreeSet;
use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use consensusctl_client::{Client, Download, Options};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{
    Connector, FirstStarts, RevisionBump, check_attestation, collect_attestation, node_list, read_backup,
    restore,
};
use consensusctl_core::NodeId;
use consensusctl_core::text::counted;
use consensusctl_engine::{Attestation, Backup, BackupOrigin, write_attestation};
use consensusctl_kv::{RangeRequest, Store};
use consensusctl_net::tls::Revocations;
use indicatif::ProgressBar;
use serde_json::json;
use tempfile::NamedTempFile;

use super::launch::{NewClusterArgs, write_new, write_state, write_temporary};
use super::node::NodeFiles;
use super::provenance::ProvenanceArgs;
use crate::kv::connect::ConnectArgs;
use crate::kv::failure::{KvFailure, explained};
use crate::shell::files::{self, NewFile};
use crate::shell::parse::positive_duration;
use crate::{CliContext, CliError, CliResult, interrupted};

/// The maximum number of attempts that `backup save` makes to download a snapshot from a BFT cluster.
const MAX_DOWNLOAD_ATTEMPTS: usize = 5;

const EXAMPLES: &str = "\
Examples:
  consensusctl backup save monday.backup
  consensusctl backup verify monday.backup
  consensusctl backup restore monday.backup --name restored --port 7001
  consensusctl backup restore monday.backup --config cluster.toml   on each host of a new cluster
  consensusctl backup save - | gzip > monday.backup.gz

A backup contains everything in the store at one revision: keys with their history, leases, users and roles. \
A restore skips to a much higher revision and compacts the history, so that clients notice it.";

#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum BackupCommand {
    /// Save everything in the store to a new file, without downtime
    Save {
        #[command(flatten)]
        connect: ConnectArgs,
        /// How long to look for a node that can answer
        #[arg(long, value_name = "TIME", default_value = "5s", value_parser = positive_duration)]
        timeout: Duration,
        /// Save what this node has in its memory, without a quorum. This needs the operator's certificate, and the backup
        /// is marked as possibly behind
        #[arg(long, value_name = "NODE", conflicts_with_all = ["user", "kv_key"])]
        from: Option<NodeId>,
        /// The backup file to write; it must not exist yet
        file: PathBuf,
    },
    /// Verify a backup, and summarize its contents; with --config of the source cluster, also its signatures
    Verify {
        /// The backup file to verify
        file: PathBuf,
    },
    /// Start a new cluster on this machine with the data of a backup; with --config, create the data directory of
    /// this host's node instead
    Restore {
        #[command(flatten)]
        new: NewClusterArgs,
        #[command(flatten)]
        node: NodeFiles,
        #[command(flatten)]
        bump: RevisionBump,
        #[command(flatten)]
        provenance: ProvenanceArgs,
        /// Disable auth in the new cluster, for example to reset root's password
        #[arg(long)]
        disable_auth: bool,
        /// Restart the revision numbers, and drop the history, the leases and the keys attached to them
        #[arg(long, conflicts_with_all = ["bump_revision", "mark_compacted"])]
        anew: bool,
        /// The backup file to restore
        file: PathBuf,
    },
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: BackupCommand) -> CliResult {
    match command {
        BackupCommand::Save { from: Some(id), timeout, file, .. } => {
            save_from(context, id, timeout, &file).await
        }
        BackupCommand::Save { connect, timeout, file, from: None } => {
            let connector = connect.connector(context).await?;
            save(context, &connector, timeout, &file).await
        }
        BackupCommand::Verify { file } => {
            let config = context.select.config.as_deref().map(ClusterConfig::load).transpose()?;
            let backup = read_backup((*files::stored(&file)?).as_ref(), |input| context.out.reading(input))?;
            let signers = config.map(|config| check_attestation(&config, &backup)).transpose()?;
            for warning in backup.warnings() {
                context.out.warn(&warning);
            }
            if backup.attestation.is_some() && signers.is_none() {
                context
                    .out
                    .note("its signatures were not checked: name the cluster's configuration with --config");
            }
            describe(context, "", &file, &backup, &signers.unwrap_or_default())
        }
        BackupCommand::Restore { new, node, bump, provenance, disable_auth, anew, file } => {
            let host = if let Some(file) = &context.select.config {
                new.refuse()?;
                let config = ClusterConfig::load(file)?;
                Some((node.locate(context, &config, file)?, config))
            } else if node == NodeFiles::default() {
                None
            } else {
                return Err(CliError::usage("--id, --data-dir, --certificate and --key need --config"));
            };
            let _intent = host.is_none().then(|| new.announce(context)).transpose()?;
            let file = files::stored(&file)?;
            let backup =
                provenance.read(context, (*file).as_ref(), host.as_ref().map(|(_, config)| config))?;
            let (file, protocol) = prepare(context, file, backup, anew, disable_auth)?;
            let bump = if anew { RevisionBump::NONE } else { bump };
            let file = (*file).as_ref();
            bump.warning().inspect(|text| context.out.warn(text));
            let Some((target, config)) = host else {
                return new.start(context, (file, bump), &protocol).await.map(drop);
            };
            let first_starts = FirstStarts::new(context.state().ok(), context.select.config.as_deref());
            restore(file, &config, std::slice::from_ref(&target), bump, &first_starts)?;
            let id = target.id;
            let dir = &target.data_dir;
            let text =
                format!("restored the data of node {id} to {}: start the node as usual", dir.display());
            context.out.result(&json!({"id": id, "data_dir": dir}), &text)
        }
    }
}

/// Drops the history of the `backup` in `file` if `anew`, and disables auth if `disable_auth`. Returns the resulting
/// file, and the protocol that the backup comes from.
fn prepare(
    context: &mut CliContext<'_>,
    mut file: Box<dyn AsRef<Path>>,
    backup: Backup<Store>,
    anew: bool,
    disable_auth: bool,
) -> CliResult<(Box<dyn AsRef<Path>>, String)> {
    for warning in backup.warnings() {
        context.out.warn(&warning);
    }
    let Backup { origin, mut state, .. } = backup;
    if anew {
        state = state.without_history().into();
    }
    if disable_auth {
        state.machine.disable_auth();
    }
    if anew || disable_auth {
        file = Box::new(write_temporary(&origin, state)?);
    }
    Ok((file, origin.protocol))
}

/// Downloads a backup to a temporary file, and checks the backup. Only then renames the file to `file`, unless another
/// file has taken that name in the meantime.
async fn save(
    context: &mut CliContext<'_>,
    connector: &Connector,
    timeout: Duration,
    file: &Path,
) -> CliResult {
    let interrupted = interrupted()?;
    let new = NewFile::begin(file, context.out)?;
    let bar = context.out.byte_progress(0, "saving");
    let attempts = async {
        // Under BFT, replicas keep one state for each user, and another save may replace it before this one has begun.
        for _ in 1..if connector.counts_votes() { MAX_DOWNLOAD_ATTEMPTS } else { 1 } {
            match download(connector, timeout, &new.part, &bar).await? {
                Ok(backup) => return Ok(backup),
                Err(_) => tokio::time::sleep(Duration::from_millis(rand::random_range(0..500))).await,
            }
        }
        download(connector, timeout, &new.part, &bar).await?
    };
    let saved = tokio::select! {
        saved = attempts => saved,
        () = interrupted => Err(CliError::failed("interrupted; nothing was saved").into()),
    };
    bar.finish_and_clear();
    let backup = explained(saved.map_err(KvFailure::of_read), connector).await?;
    new.finish()?;
    let signers =
        backup.attestation.iter().flat_map(|attestation| attestation.signatures.keys()).copied().collect();
    describe(context, "saved ", file, &backup, &signers)
}

/// Saves the state of node `id` as a backup. No quorum confirms this state, so it may be out of date.
async fn save_from(context: &mut CliContext<'_>, id: NodeId, timeout: Duration, file: &Path) -> CliResult {
    let interrupted = interrupted()?;
    let mut cluster = context.cluster().await?;
    let status = cluster.status(true).await?;
    let node = status.node(id).ok_or_else(|| CliError::usage(format!("the cluster has no node {id}")))?;
    let Some(report) = &node.report else {
        return Err(CliError::unreachable(format!("node {id}: {}", node.why.join(", "))));
    };
    let new = NewFile::begin(file, context.out)?;
    let bar = context.out.byte_progress(0, "saving");
    let fetched = async {
        let client = cluster.access().control_client(&node.address)?.with_timeout(timeout);
        fetch(client.download().await?, None, &new.part, &bar).await
    };
    let fetched = tokio::select! {
        fetched = fetched => fetched.map_err(|error| CliError::failed(error.to_string())),
        () = interrupted => Err(CliError::failed("interrupted; nothing was saved")),
    };
    bar.finish_and_clear();
    let mut backup = fetched?;
    backup.origin = BackupOrigin { cluster_id: report.cluster_id, may_be_behind: true, ..backup.origin };
    truncate(&new.part)?;
    write_new(&backup.origin, backup.state.clone(), new)?;

    let digest = Some(backup.digest.to_string());
    let witnesses = status.reports().filter(|other| other.id != id && other.digest == digest).count();
    if witnesses < status.entry().adversaries(status.nodes.len()) {
        context.out.warn(&format!(
            "too few other nodes report the same state, so it is wrong if node {id} has lied"
        ));
    }
    describe(context, "saved ", file, &backup, &BTreeSet::new())
}

/// Empties a file, so that it can be written again.
fn truncate(part: &NamedTempFile) -> CliResult {
    let mut file = part.as_file();
    file.set_len(0)
        .and_then(|()| file.rewind())
        .map_err(|error| CliError::cannot("write", part.path(), error))
}

/// Downloads a backup into the temporary file `part`, trying one node after another.
///
/// The outer error means that the download could not begin. The inner error means that no node sent a valid backup, and
/// is the last node's error.
async fn download(
    connector: &Connector,
    timeout: Duration,
    part: &NamedTempFile,
    bar: &ProgressBar,
) -> Result<Result<Backup<Store>, KvFailure>, KvFailure> {
    let client = connector.connect(Options { timeout, ..Options::default() }).await?;
    let mut sources = client.download().await?;
    let attestation = match sources.agreed_digest() {
        Some(state) => collect_attestation(connector, state, timeout).await,
        None => None,
    };
    if connector.counts_votes() && attestation.is_none() {
        let unsigned = CliError::failed("too few nodes have signed the backup in time; nothing was saved");
        return Ok(Err(unsigned.hint("raise --timeout; or save the state of one node with --from").into()));
    }
    let mut failure = CliError::unreachable("no node has the state").into();
    while let Some(source) = sources.next().await {
        let fetched = match source {
            Ok(download) => fetch(download, attestation.as_ref(), part, bar).await,
            Err(error) => Err(error.into()),
        };
        match fetched {
            // The digest does not cover the file's header.
            Ok(backup) if connector.cluster_id().is_some_and(|id| id != backup.origin.cluster_id) => {
                failure = CliError::failed("the backup names another cluster").into();
            }
            Ok(mut backup) => {
                if backup.attestation.is_some() {
                    add_agreed_revocations(&client, &mut backup, part).await?;
                }
                client.close().await;
                return Ok(Ok(backup));
            }
            Err(error) => failure = error,
        }
    }
    Ok(Err(failure))
}

/// Gives a signed `backup` in the file `part` the revocations on which the replicas agree. No signature covers them, so the
/// word of the replica that has sent the file does not count.
async fn add_agreed_revocations(
    client: &Client,
    backup: &mut Backup<Store>,
    part: &NamedTempFile,
) -> Result<(), KvFailure> {
    let agreed = client.maintenance().await?.revocations(&Revocations::default()).await;
    let agreed =
        agreed.ok_or_else(|| CliError::unreachable("too few nodes report the revoked certificates"))?;
    let revocations = agreed.report().entries;
    if backup.origin.revocations == revocations {
        return Ok(());
    }
    backup.origin.revocations = revocations;
    truncate(part)?;
    write_state(&backup.origin, backup.state.clone(), part)
        .and_then(|()| {
            backup.attestation.iter().try_for_each(|signed| write_attestation(signed, &mut part.as_file()))
        })
        .map_err(|error| CliError::cannot("write", part.path(), error).into())
}

/// Downloads a backup into the temporary file `part`, then reads the file back and verifies it.
async fn fetch(
    mut download: Download,
    attestation: Option<&Attestation>,
    part: &NamedTempFile,
    bar: &ProgressBar,
) -> Result<Backup<Store>, KvFailure> {
    let cannot = |error| CliError::cannot("write", part.path(), error);
    // It may contain what another node has sent.
    truncate(part)?;
    let mut output = part.as_file();
    bar.reset();
    bar.set_message("saving");
    while let Some((bytes, left)) = download.next().await? {
        output.write_all(&bytes).map_err(cannot)?;
        bar.inc(bytes.len() as u64);
        bar.set_length(bar.position().saturating_add(left));
    }
    attestation
        .into_iter()
        .try_for_each(|attestation| write_attestation(attestation, &mut output))
        .map_err(cannot)?;
    bar.reset();
    bar.set_message("checking");
    let backup = read_backup(part.path(), |input| bar.wrap_read(input)).map_err(CliError::from)?;
    if download.expected.is_some_and(|expected| expected != backup.digest || backup.origin.may_be_behind)
        || backup.attestation.as_ref() != attestation
    {
        return Err(CliError::failed("the state differs from the one on which the nodes agree").into());
    }
    Ok(backup)
}

fn describe(
    context: &mut CliContext<'_>,
    done: &str,
    file: &Path,
    backup: &Backup<Store>,
    signers: &BTreeSet<NodeId>,
) -> CliResult {
    let Backup { origin, state: store, .. } = backup;
    let first = vec![0].into();
    let end = vec![0].into();
    let all = RangeRequest { key: first, range_end: end, count_only: true, ..RangeRequest::default() };
    let keys = store.range(&all).map_or(0, |all| all.count.max(0) as u64);
    if context.out.is_json() {
        return context.out.document(&json!({
            "file": file, "protocol": origin.protocol, "cluster_id": format!("{:#018x}", origin.cluster_id),
            "revision": store.revision(), "keys": keys, "leases": store.leases().len(), "signed_by": signers,
            "may_be_behind": origin.may_be_behind,
        }));
    }
    let signed =
        if signers.is_empty() { String::new() } else { format!(", signed by {}", node_list(signers)) };
    let behind = if origin.may_be_behind { "; possibly behind: saved without a quorum" } else { "" };
    context.out.line(&format!(
        "{done}{}: {} and {} at revision {}, from the {} cluster {:#018x}{signed}{behind}",
        file.display(),
        counted(keys, "key", "keys"),
        counted(store.leases().len() as u64, "lease", "leases"),
        store.revision(),
        origin.protocol,
        origin.cluster_id
    ))
}
