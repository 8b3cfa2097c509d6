//! `wal repair`: truncates a damaged log, so that its node can catch up from the others.

use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Cluster, node_data_in};
use consensusctl_core::text::counted;
use consensusctl_core::{NodeId, PublicKey};
use consensusctl_node::{new_data_id, storage_fault};
use consensusctl_server::registry::verify_data_dir;
use consensusctl_wal::{
    Damage, Identity, Readable, RealDisk, WalError, cut_off, in_use, mark_spent, read_as_far_as_possible,
};
use serde::Serialize;

use super::render::renderer;
use crate::shell::cluster_files::ClusterFiles;
use crate::{CliContext, CliError, CliResult};

/// How many characters of a record are shown. `wal inspect --records` shows all of them.
const SHOWN_CHARS: usize = 200;

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// The node whose log to repair
    #[arg(value_name = "NODE")]
    id: NodeId,
    /// The node's data directory [default: its directory on this machine]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Only print what is damaged and would be lost
    #[arg(long)]
    dry_run: bool,
}

/// The JSON of `wal repair`.
#[derive(Serialize)]
struct RepairReport<'a> {
    dir: &'a Path,
    /// The damage; `None` if the log is sound.
    problem: Option<String>,
    /// The position of the first record that a repair cuts off.
    first_lost: Option<u64>,
    readable: Vec<ReadableRecord>,
}

/// A record behind the damage, which can still be read.
#[derive(Serialize)]
struct ReadableRecord {
    lsn: u64,
    text: String,
}

pub(super) async fn run(context: &mut CliContext<'_>, args: &RepairArgs) -> CliResult {
    let id = args.id;
    let files = ClusterFiles::chosen(context)?;
    let dir = data_dir(context, &files, args)?;
    let start_empty = files.how_to_start_empty(context, id)?;
    let spinner = context.out.spinner("reading the log");
    let found = read(&dir, &start_empty)?;
    spinner.finish_and_clear();
    let Some(damage) = &found.damage else {
        context.out.note(&format!("the log of node {id} is not damaged; nothing was changed"));
        if context.out.is_json() {
            context.out.document(&RepairReport {
                dir: &dir,
                problem: None,
                first_lost: None,
                readable: Vec::new(),
            })?;
        }
        return Ok(());
    };
    show(context, &dir, &found, damage)?;
    let Some(cut) = &damage.cut else {
        return Err(
            CliError::failed("nothing before the damage can be read; nothing was changed").hint(start_empty)
        );
    };
    let mut cluster = context.cluster().await?;
    check_owner(&cluster, &dir, id, &found.identity)?;
    require_quorum_without(&mut cluster, id).await?;
    let key = signing_key(&mut cluster, id).await?;
    if args.dry_run {
        context.out.note("the other nodes have everything that was acknowledged; nothing was changed");
        return Ok(());
    }
    context.out.confirm(&[format!("the records from {} on in {}", damage.first_lost, dir.display())])?;
    // The answer may have taken a while.
    if context.out.asks {
        require_quorum_without(&mut cluster, id).await?;
    }
    let kept = keep_in(&dir, id)?;
    key.iter().try_for_each(|key| mark_spent(&RealDisk, &dir, &found.identity, key))?;
    cut_off(&RealDisk, &dir, cut, new_data_id(), &kept)?;
    context
        .out
        .note(&format!("cut off the log of node {id}; a copy of what was changed is in {}", kept.display()));
    let next = cluster.how_to_start_repaired(id, key.is_some());
    let until = if key.is_some() { "has a new key" } else { "has caught up with the others" };
    context.out.note(&format!("the node does not vote until it {until}: {next}"));
    Ok(())
}

/// Returns the public signing key of node `id`, or `None` if the cluster's protocol does not use signatures.
///
/// Fails if the configuration file does not have the node's current key.
async fn signing_key(cluster: &mut Cluster, id: NodeId) -> CliResult<Option<PublicKey>> {
    if !cluster.status(false).await?.entry().signs {
        return Ok(None);
    }
    let config = ClusterConfig::load(&cluster.required_file()?)?;
    let key = config.member(id).and_then(|member| member.public_key);
    let in_force = cluster.members().await?.keys.remove(&id).flatten();
    key.filter(|key| in_force.is_none_or(|in_force| in_force == key.to_string())).map(Some).ok_or_else(|| {
        CliError::usage(format!(
            "the configuration does not have the current key of node {id}; nothing was changed"
        ))
        .hint("use the newest copy of the file")
    })
}

fn data_dir(context: &mut CliContext<'_>, files: &ClusterFiles, args: &RepairArgs) -> CliResult<PathBuf> {
    let dir = match &args.data_dir {
        Some(dir) => node_data_in(dir),
        None => files.data_dir(context, args.id)?,
    };
    std::path::absolute(&dir).map_err(|error| CliError::failed(format!("{}: {error}", dir.display())))
}

/// Checks that the data directory `dir`, whose recorded identity is `owner`, belongs to node `id` of `cluster`.
///
/// This keeps a repair from relying on the quorum of an unrelated cluster.
fn check_owner(cluster: &Cluster, dir: &Path, id: NodeId, owner: &Identity) -> CliResult {
    if owner.node == id && owner.cluster_id == cluster.id()? {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "{} belongs to node {} of the cluster with the id {:016x}, not to node {id} of the cluster that was asked; nothing \
         was changed",
        dir.display(),
        owner.node,
        owner.cluster_id
    ))
    .hint("name the cluster with --cluster, --config or --endpoints"))
}

/// Reads the log. Fails if the directory has a fault that cutting off the log would not cure.
fn read(dir: &Path, start_empty: &str) -> CliResult<Readable> {
    if in_use(&RealDisk, dir)? {
        return Err(WalError::InUse { dir: dir.to_owned() }.into());
    }
    let readable = read_as_far_as_possible(&RealDisk, dir).and_then(|found| {
        let is_in_log = |problem: &WalError| {
            storage_fault(problem).is_some_and(|fault| Path::new(&fault.file).starts_with(dir.join("wal")))
        };
        let mut problems = verify_data_dir(dir, None)?.problems.into_iter();
        problems.find(|problem| found.damage.is_none() || !is_in_log(problem)).map_or(Ok(found), Err)
    });
    readable.map_err(|error| {
        let is_damaged = matches!(error, WalError::Damaged { .. } | WalError::FileMissing { .. });
        let error = CliError::from(error);
        if is_damaged {
            return CliError::failed(format!("only a log can be repaired: {}", error.message))
                .hint(start_empty);
        }
        error
    })
}

/// Prints the damage, and every record that would be lost.
fn show(context: &mut CliContext<'_>, dir: &Path, found: &Readable, damage: &Damage) -> CliResult {
    let render = renderer(&found.identity.protocol);
    if context.out.is_json() {
        let records =
            damage.readable.iter().map(|(lsn, bytes)| ReadableRecord { lsn: lsn.0, text: render(bytes) });
        return context.out.document(&RepairReport {
            dir,
            problem: Some(damage.error.to_string()),
            first_lost: Some(damage.first_lost.0),
            readable: records.collect(),
        });
    }
    context.out.line(&damage.error.to_string())?;
    context.out.line(&format!(
        "records from {} on would be cut off; {} behind the damage can still be read:",
        damage.first_lost,
        counted(damage.readable.len() as u64, "record", "records")
    ))?;
    damage.readable.iter().try_for_each(|(lsn, bytes)| {
        let text = render(bytes);
        let end = text.char_indices().nth(SHOWN_CHARS).map_or("", |_| "…");
        context.out.line(&format!("  {lsn} {}{end}", text.chars().take(SHOWN_CHARS).collect::<String>()))
    })
}

/// Fails unless the cluster has a leader and a quorum without node `id`.
///
/// Only then is it safe to repair that node's log, because such a leader has every acknowledged write that the repair
/// may discard.
async fn require_quorum_without(cluster: &mut Cluster, id: NodeId) -> CliResult {
    // Without a leader, the error below says more.
    let status = match cluster.await_leader().await {
        Ok(status) => status,
        Err(_) => cluster.status(false).await?,
    };
    if status.has_quorum_without(id) {
        return Ok(());
    }
    Err(CliError::failed(format!(
        "the remaining nodes cannot form a quorum without node {id}, so its log may be the only copy of some writes; nothing was \
         changed"
    ))
    .hint("start the others first; if they run, name the operator's certificate with --cert, so that they answer; if a quorum \
         is lost for good, use `cluster recover`"))
}

/// Returns the path at which a repair preserves the original log files. Creates a new directory `node-ID-lost` for them
/// next to `dir`, with a numeric suffix if that name is taken.
fn keep_in(dir: &Path, id: NodeId) -> CliResult<PathBuf> {
    let mut lost = dir.with_file_name(format!("node-{id}-lost"));
    for number in 2.. {
        if !lost.exists() {
            break;
        }
        lost.set_file_name(format!("node-{id}-lost-{number}"));
    }
    let create = || {
        std::fs::create_dir(&lost)?;
        let parent = lost.parent().unwrap_or(Path::new("/"));
        std::fs::File::open(parent)?.sync_all()
    };
    create().map_err(|error| CliError::cannot("create", &lost, error))?;
    Ok(lost.join("wal"))
}
