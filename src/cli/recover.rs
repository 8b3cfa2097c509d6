//! `cluster recover`: a new cluster with the data of one that has lost its quorum for good.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;

use super::launch::{NewClusterArgs, write_temporary};
use super::{CliError, CliResult, Context};
use crate::cluster::{ClusterDir, Lock, salvage};
use crate::config::ClusterConfig;
use crate::consensus::{DataId, NodeId};
use crate::engine::Salvage;
use crate::text::counted;

const EXAMPLES: &str = "\
Examples:
  consensusctl cluster recover              use the node that has the most data
  consensusctl cluster recover --from 2 --as rescued --port 7001

The new cluster has its own id and keys. The old one is not changed. Use this only if a quorum of the old nodes is lost: \
otherwise, start them again, and use `member recover` for the others.";

/// Arguments of `cluster recover`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RecoverArgs {
    /// The node whose data to use [default: the one that has the most]
    #[arg(long, value_name = "NODE")]
    from: Option<u64>,
    /// The name of the new cluster [default: the name of the old one with `-recovered`]
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    #[command(flatten)]
    new: NewClusterArgs,
}

/// What was found of the old cluster.
struct Found {
    /// The node that has the most.
    id: u64,
    /// Its data.
    data: Salvage,
    /// The nodes whose data is not damaged, and the ids of their directories.
    undamaged: Vec<(NodeId, DataId)>,
    /// How many have exactly this data.
    agree: usize,
}

pub(super) async fn run(context: &mut Context<'_>, args: &RecoverArgs) -> CliResult {
    let dir = context.dir()?;
    if Lock::holder(&dir.lock())?.is_some() {
        return Err(CliError::failed(format!("the cluster {} is running", dir.name())).hint(format!(
            "if a quorum of its nodes can be started, it needs no new cluster; otherwise, stop it first: {}",
            dir.command("cluster down")
        )));
    }
    let config = ClusterConfig::load(&dir.config())?;
    let found = search(context, &dir, &config, args.from)?;
    context.out.note(&what_may_be_missing(&config, &found));
    let spinner = context.out.spinner("preparing the data");
    let backup = write_temporary(&found.data.origin, found.data.store)?;
    spinner.finish_and_clear();
    context.name = Some(args.new_name.clone().unwrap_or_else(|| format!("{}-recovered", dir.name())));
    args.new.start(context, backup.path(), config.protocol).await
}

/// Reads the data of the given node, or of all, one after another.
fn search(
    context: &mut Context<'_>,
    dir: &ClusterDir,
    config: &ClusterConfig,
    from: Option<u64>,
) -> CliResult<Found> {
    let founding: Vec<_> = config.founding().ids().collect();
    let (mut best, mut undamaged, mut digests) = (None::<(u64, Salvage)>, Vec::new(), Vec::new());
    let candidates = candidates(dir, config, from)?;
    let bar = context.out.progress(candidates.len() as u64, "reading data directories");
    for (id, path) in candidates {
        let salvaged = salvage(config.entry(), &path, &founding);
        bar.inc(1);
        match salvaged {
            Ok(data) => {
                bar.suspend(|| context.out.note(&describe(config, id, &data)));
                undamaged.extend(data.data_id.filter(|_| data.damage.is_none()).map(|dir| (NodeId(id), dir)));
                digests.push(data.digest);
                if best.as_ref().is_none_or(|(_, best)| best.last < data.last) {
                    best = Some((id, data));
                }
            }
            Err(error) => {
                let warning = format!("the data of node {id} cannot be used: {}", error.message);
                bar.suspend(|| context.out.warn(&warning));
            }
        }
    }
    let (id, data) = best.ok_or_else(|| {
        CliError::failed(format!("no data of the cluster {} can be used", dir.name()))
            .hint("if there is a backup, start a new cluster from it with `backup restore`")
    })?;
    let agree = digests.iter().filter(|digest| **digest == data.digest).count();
    Ok(Found { id, data, undamaged, agree })
}

/// The data directories to look at.
fn candidates(dir: &ClusterDir, config: &ClusterConfig, from: Option<u64>) -> CliResult<Vec<(u64, PathBuf)>> {
    if let Some(id) = from.filter(|id| config.member(*id).is_none()) {
        let known: Vec<String> = config.members.iter().map(|member| member.id.to_string()).collect();
        return Err(CliError::usage(format!("the cluster {} has no node {id}", dir.name()))
            .hint(format!("its nodes are {}", known.join(", "))));
    }
    let ids = config.members.iter().map(|member| member.id).filter(|id| from.is_none_or(|from| from == *id));
    let exists = |(_, path): &(u64, PathBuf)| from.is_some() || Path::is_dir(path);
    Ok(ids.map(|id| (id, dir.node_dir(id))).filter(exists).collect())
}

fn describe(config: &ClusterConfig, id: u64, data: &Salvage) -> String {
    let (entry, (epoch, index)) = (config.entry(), data.last);
    let words = entry.words;
    let mut text = format!(
        "the data of node {id} ends at {} {index} of {} {}, revision {}",
        words.index,
        words.epoch,
        (entry.show_epoch)(epoch.0),
        data.store.revision()
    );
    if let Some(damage) = &data.damage {
        let _ = write!(text, "; what follows is damaged: {damage}");
    }
    text
}

/// Says what the new cluster may lack or have in addition, compared with what the old one has acknowledged.
fn what_may_be_missing(config: &ClusterConfig, found: &Found) -> String {
    let entry = config.entry();
    let configuration = found.data.configuration.clone().unwrap_or_else(|| config.founding());
    // What a node has acknowledged without a vote, or before it lost its data, did not count.
    let counts = |(id, dir): &&(NodeId, DataId)| {
        configuration.is_voter(*id) && (entry.signs || configuration.trusts(*id, *dir))
    };
    let undamaged = found.undamaged.iter().filter(counts).count() as u64;
    let members = configuration.members().filter(|(_, member)| member.votes()).count() as u64;
    let quorum = entry.quorum(members);
    let mut text = format!("using the data of node {}", found.id);
    if undamaged >= quorum {
        text += ", which has everything that was acknowledged";
    } else {
        let nodes = counted(undamaged, "node", "nodes");
        let _ = write!(
            text,
            "; writes may be missing that only the others have acknowledged: undamaged data of {nodes} was found, and it \
             would take {quorum} of {members} to be sure"
        );
    }
    if entry.signs && found.agree as u64 <= entry.max_faults(members) {
        text += "; too few other nodes have the same data, so it is wrong if this one has lied";
    }
    if found.data.last.1 > found.data.snapshot && !entry.signs {
        text += "; the last writes in it may never have been acknowledged";
    }
    text
}
