//! `cluster recover`: a new cluster with the data of one that has permanently lost its quorum.

use std::fmt::Write as _;

use clap::Args;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{ClusterDir, Lock, salvage};
use consensusctl_core::text::{counted, joined};
use consensusctl_core::{Incomplete, Tally};
use consensusctl_engine::Salvage;
use consensusctl_kv::Store;

use super::launch::{NewClusterArgs, write_temporary};
use crate::{CliError, CliResult, Context};

const EXAMPLES: &str = "\
Examples:
  consensusctl cluster recover              use the data of all nodes
  consensusctl cluster recover --from 2 --as rescued --port 7001

The new cluster has its own id and keys. The old one is not changed. Use this only if a quorum of the old nodes is lost: \
otherwise, start them again, and use `member recover` for the others.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// Use only the data of this node [default: that of all nodes]
    #[arg(long, value_name = "NODE")]
    from: Option<u64>,
    /// The name of the new cluster [default: the name of the old one with `-recovered`]
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    #[command(flatten)]
    new: NewClusterArgs,
}

pub(crate) async fn run(context: &mut Context<'_>, args: &RecoverArgs) -> CliResult {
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
    let backup = write_temporary(&found.origin, found.state)?;
    spinner.finish_and_clear();
    context.select.cluster =
        Some(args.new_name.clone().unwrap_or_else(|| format!("{}-recovered", dir.name())));
    args.new.start(context, backup.path(), config.protocol).await
}

/// Reads the data of the given node, or of all.
fn search(
    context: &mut Context<'_>,
    dir: &ClusterDir,
    config: &ClusterConfig,
    from: Option<u64>,
) -> CliResult<Salvage<Store>> {
    let candidates = candidates(dir, config, from)?;
    let bar = context.out.progress(candidates.len() as u64, "reading data directories");
    let best = salvage(config, dir, &candidates, &mut |id, salvaged| {
        bar.inc(1);
        bar.suspend(|| match salvaged {
            Ok(data) => context.out.note(&describe(config, data)),
            Err(error) => context.out.warn(&format!("the data of node {id} cannot be used: {error}")),
        });
    });
    best.ok_or_else(|| {
        CliError::failed(format!("no data of the cluster {} can be used", dir.name()))
            .hint("if there is a backup, start a new cluster from it with `backup restore`")
    })
}

/// The nodes whose data directories to look at.
fn candidates(dir: &ClusterDir, config: &ClusterConfig, from: Option<u64>) -> CliResult<Vec<u64>> {
    if let Some(id) = from.filter(|id| config.member(*id).is_none()) {
        return Err(CliError::usage(format!("the cluster {} has no node {id}", dir.name()))
            .hint(format!("its nodes are {}", joined(config.members.iter().map(|member| member.id)))));
    }
    let ids = config.members.iter().map(|member| member.id).filter(|id| from.is_none_or(|from| from == *id));
    Ok(ids.filter(|id| from.is_some() || dir.node_dir(*id).is_dir()).collect())
}

fn describe(config: &ClusterConfig, data: &Salvage<Store>) -> String {
    let (entry, (epoch, index)) = (config.entry(), data.last);
    let vocabulary = entry.vocabulary;
    let mut text = format!(
        "the data of node {} leads to {} {index} of {} {}, revision {}",
        data.id,
        vocabulary.index,
        vocabulary.epoch,
        (entry.show_epoch)(epoch.0),
        data.state.revision()
    );
    if let Some(damage) = &data.damage {
        let _ = write!(text, "; its log is damaged: {damage}");
    }
    text
}

/// Says what the new cluster may lack or have in addition, compared with what the old one has acknowledged.
fn what_may_be_missing(config: &ClusterConfig, found: &Salvage<Store>) -> String {
    let entry = config.entry();
    let missing = match found.incomplete {
        None => ", which has everything that was acknowledged".to_owned(),
        Some(Incomplete::NoQuorum(Tally { agree, needed, voters })) => format!(
            "; writes may be missing that only the others have acknowledged: undamaged data of {} was found, and it would \
             take {needed} of {voters} to be sure",
            counted(agree as u64, "node", "nodes")
        ),
        Some(Incomplete::UnprovenMembers) => {
            "; writes may be missing: no log proves members that agree with the trusted checkpoint".to_owned()
        }
        Some(Incomplete::After(index)) => format!(
            "; writes may be missing: the cluster got beyond {} {index}, but no usable data has what follows",
            entry.vocabulary.index
        ),
    };
    let mut text = format!("using the data of node {}{missing}", found.id);
    // A Byzantine replica's data may name fewer members than there were.
    let members = found.configuration.ids().count().max(config.members.len());
    if entry.signs && found.agree as u64 <= entry.max_faults(members as u64) {
        text += "; too few other nodes have the same data, so it is wrong if this one has lied";
    }
    if found.last.1 > found.committed {
        text += "; the last writes in it may never have been acknowledged";
    }
    text
}
