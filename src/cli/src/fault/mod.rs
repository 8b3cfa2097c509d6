//! `kill`, `pause`, `resume`, `partition`, `disk`, `link`, `byzantine` and `heal`: fault injection.

pub(crate) mod byzantine;
pub(crate) mod link;

use std::collections::BTreeSet;

use consensusctl_cluster::{
    Cluster, DiskFault, Error, Fault, NodeInfo, NodeState, Roster, Target, node_list,
};
use consensusctl_core::NodeId;
pub(crate) use consensusctl_scenario::args::{DiskArgs, KillArgs, PartitionArgs, TargetArgs};

use crate::{CliContext, CliError, CliResult, Exit};

pub(crate) async fn kill(context: &mut CliContext<'_>, args: KillArgs) -> CliResult {
    let (cluster, ids) = processes(context, &args.nodes).await?;
    change(context, cluster, ids, "was already down", |ids| Fault::Kill { ids, signal: args.signal }).await
}

pub(crate) async fn pause(context: &mut CliContext<'_>, args: TargetArgs) -> CliResult {
    let (cluster, ids) = processes(context, &args).await?;
    change(context, cluster, ids, "was already paused", |ids| Fault::Pause { ids }).await
}

pub(crate) async fn resume(context: &mut CliContext<'_>, args: TargetArgs) -> CliResult {
    let (cluster, mut ids) = processes(context, &args).await?;
    if args.targets().contains(&Target::All) {
        // Here `all` stands for the nodes that can be resumed.
        let runs = |node: &&NodeInfo| matches!(node.state, NodeState::Running | NodeState::Paused);
        ids = cluster.roster().await?.nodes.iter().filter(runs).map(|node| node.id).collect();
    }
    change(context, cluster, ids, "was not paused", |ids| Fault::Resume { ids }).await
}

pub(crate) async fn disk(context: &mut CliContext<'_>, args: DiskArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    let fault = args.fault();
    let ids = cluster.resolve(&args.nodes.targets()).await?;
    change(context, cluster, ids, "is unchanged", |ids| Fault::Disk { ids, fault }).await
}

pub(crate) async fn heal(context: &mut CliContext<'_>) -> CliResult {
    let mut cluster = context.cluster().await?;
    let spinner = context.out.spinner("healing");
    let done = cluster.heal().await;
    spinner.finish_and_clear();
    let done = done?;
    let text = if done.is_empty() { "there was nothing to heal".to_owned() } else { done.join("\n") };
    context.out.result(&serde_json::json!({"name": cluster.name(), "done": done}), &text)?;
    check_all_reached(&cluster)
}

/// Fails if a change that concerns all nodes has not reached some of them.
fn check_all_reached(cluster: &Cluster) -> CliResult {
    let silent = cluster.nodes_with_unknown_faults();
    if silent.is_empty() {
        return Ok(());
    }
    let message =
        format!("no answer from {}: any faults there are unknown and unchanged", node_list(&silent));
    Err(CliError::new(Exit::Partial, message))
}

/// Says which nodes have not answered, for a command whose effect does not depend on them.
fn warn_of_silent(context: &mut CliContext<'_>, cluster: &Cluster) {
    if let Err(error) = check_all_reached(cluster) {
        context.out.warn(&error.message);
    }
}

/// Connects to the selected cluster, which must run under a supervisor, and resolves the targets in `args` to node ids.
async fn processes(
    context: &mut CliContext<'_>,
    args: &TargetArgs,
) -> CliResult<(Cluster, BTreeSet<NodeId>)> {
    let mut cluster = Cluster::from(context.supervised().await?);
    let ids = cluster.resolve(&args.targets()).await?;
    Ok((cluster, ids))
}

pub(crate) async fn partition(context: &mut CliContext<'_>, args: PartitionArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    let before = cluster.current_roster().await?;
    if args.is_show() {
        warn_of_silent(context, &cluster);
        return show_partition(context, &before);
    }
    let mut groups = Vec::new();
    for targets in args.targets().map_err(Error::from)? {
        groups.push(cluster.resolve(&targets).await?);
    }
    let wanted = args.partition(&before.ids(), groups).map_err(Error::from)?;
    let info = cluster.inject(Fault::Partition(wanted)).await?;
    show_partition(context, &info)?;
    check_all_reached(&cluster)
}

fn show_partition(context: &mut CliContext<'_>, info: &Roster) -> CliResult {
    if context.out.is_json() {
        let blocked: Vec<_> = info
            .nodes
            .iter()
            .map(|node| serde_json::json!({"id": node.id, "blocked": info.partition.blocked(node.id)}))
            .collect();
        let document = serde_json::json!({
            "name": info.name, "partitioned": !info.partition.is_healed(),
            "groups": info.partition.groups, "nodes": blocked,
        });
        return context.out.document(&document);
    }
    context.out.line(&format!("partition: {}", info.partition))
}

/// Injects a fault into the nodes `ids`, and prints the new state of each node that changed. If none changed, prints
/// each node's id followed by the text `unchanged`.
async fn change(
    context: &mut CliContext<'_>,
    mut cluster: Cluster,
    ids: BTreeSet<NodeId>,
    unchanged: &str,
    fault: impl FnOnce(BTreeSet<NodeId>) -> Fault,
) -> CliResult {
    let before = cluster.roster().await?.nodes;
    let mut nodes = cluster.inject(fault(ids.clone())).await?.nodes;
    warn_of_silent(context, &cluster);
    let state = |node: &NodeInfo| (node.id, node.state, node.disk);
    nodes.retain(|node| ids.contains(&node.id) && before.iter().all(|old| state(old) != state(node)));
    for id in ids.iter().filter(|_| nodes.is_empty()) {
        context.out.note(&format!("node {id} {unchanged}"));
    }
    if context.out.is_json() {
        let object = |NodeInfo { id, state, pid, disk, .. }: &NodeInfo| serde_json::json!({"id": id, "state": state, "pid": pid, "disk": disk});
        return context.out.document(&nodes.iter().map(object).collect::<Vec<_>>());
    }
    nodes.iter().try_for_each(|NodeInfo { id, state, disk, .. }| {
        context.out.line(&match (state, disk) {
            (NodeState::Unknown, _) => format!("node {id}: disk {disk}"),
            (_, DiskFault::Ok) => format!("node {id}: {}", state.name()),
            _ => format!("node {id}: {}, disk {disk}", state.name()),
        })
    })
}
