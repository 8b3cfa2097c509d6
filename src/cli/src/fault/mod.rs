//! `kill`, `pause`, `resume`, `partition`, `disk`, `link`, `byzantine` and `heal`: fault injection.

pub(crate) mod byzantine;
pub(crate) mod link;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use consensusctl_cluster::{
    AnyCluster, DiskFault, KillSignal, NodeInfo, NodeState, Partition, Request, Roster, Target, node_list,
};

use crate::shell::{candidates, parse};
use crate::{CliError, CliResult, Context};

/// Nodes by id or role.
#[derive(Debug, Args)]
pub(crate) struct TargetArgs {
    /// The nodes: ids, `leader` or `primary`, `follower` or `backup` (picks one), `all`, or a comma-separated list
    #[arg(value_name = "TARGET", required = true, value_parser = Target::parse_list, add = candidates::target())]
    targets: Vec<Vec<Target>>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl kill leader              like a crash
  consensusctl kill --signal term 2,3   shut down gracefully
  consensusctl cluster restart 2,3      bring them back")]
pub(crate) struct KillArgs {
    #[command(flatten)]
    nodes: TargetArgs,
    /// The signal: `kill` is like a crash, `term` lets the nodes shut down gracefully
    #[arg(long, value_enum, default_value_t = KillSignal::Kill)]
    signal: KillSignal,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl partition 1,2 3,4,5           two sides
  consensusctl partition 1,2                 the other nodes are the second side
  consensusctl partition --isolate leader    cut the leader off from all others
  consensusctl partition --bridge 3          two sides that are connected only through node 3
  consensusctl partition --ring              each node reaches only its two neighbours
  consensusctl partition --sees-all leader   the other nodes reach only the leader
  consensusctl partition heal
  consensusctl partition show

A new partition replaces the previous one. To cut a link in one direction only, or to lose or delay messages, use \
`link`. Clients and this program can still reach all nodes.")]
pub(crate) struct PartitionArgs {
    /// The sides, each a comma-separated list of targets; or `heal`, or `show`
    #[arg(value_name = "SIDE|heal|show", required_unless_present = "shape", conflicts_with = "shape")]
    sides: Vec<String>,
    #[command(flatten)]
    shape: ShapeArgs,
}

#[derive(Debug, Args)]
#[group(id = "shape", multiple = false)]
struct ShapeArgs {
    /// Cut these nodes off from all others and from each other
    #[arg(long, value_name = "TARGET", value_parser = Target::parse_list)]
    isolate: Vec<Vec<Target>>,
    /// Split the other nodes into two halves that are connected only through this node
    #[arg(long, value_name = "TARGET", value_parser = target)]
    bridge: Option<Target>,
    /// Connect each node only to its two neighbours
    #[arg(long)]
    ring: bool,
    /// Connect the other nodes only to this node
    #[arg(long, value_name = "TARGET", value_parser = target)]
    sees_all: Option<Target>,
}

impl ShapeArgs {
    /// The partition of the chosen shape, if there is one.
    async fn partition(
        &self,
        cluster: &mut AnyCluster,
        members: &BTreeSet<u64>,
    ) -> CliResult<Option<Partition>> {
        let isolated = self.isolate.concat();
        Ok(Some(match self {
            Self { bridge: Some(bridge), .. } => {
                Partition::bridge(members, single_node(cluster, *bridge).await?)?
            }
            Self { sees_all: Some(hub), .. } => {
                Partition::sees_all(members, single_node(cluster, *hub).await?)?
            }
            Self { ring: true, .. } => Partition::ring(members)?,
            _ if isolated.is_empty() => return Ok(None),
            _ => Partition::isolate(members, &cluster.resolve(&isolated).await?)?,
        }))
    }
}

/// The node that a target stands for.
async fn single_node(cluster: &mut AnyCluster, target: Target) -> CliResult<u64> {
    let ids = cluster.resolve(&[target]).await?;
    ids.first().copied().ok_or_else(|| CliError::failed("the target matches no node"))
}

/// Parses a target that stands for a single node.
fn target(text: &str) -> Result<Target, String> {
    match Target::parse_list(text)?.as_slice() {
        [Target::All] => Err("must be a single node, not all".to_owned()),
        [one] => Ok(*one),
        _ => Err("must be a single node".to_owned()),
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl disk leader --slow 3s   every sync takes 3 seconds longer
  consensusctl disk 2 --stall          no sync returns until --heal
  consensusctl disk all --heal

To bring a node back after --fail, heal its disk, and then start it with `cluster restart`.")]
pub(crate) struct DiskArgs {
    #[command(flatten)]
    nodes: TargetArgs,
    #[command(flatten)]
    fault: DiskFaultArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
#[expect(clippy::struct_excessive_bools, reason = "the group allows only one of these flags")]
struct DiskFaultArgs {
    /// Delay every sync by this time, for example 300ms or 3s
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    slow: Option<Duration>,
    /// Block every sync until the fault is changed or healed
    #[arg(long)]
    stall: bool,
    /// Fail writes and syncs; the node then stops, because it can no longer trust its disk
    #[arg(long)]
    fail: bool,
    /// Keep files from growing, like a full disk
    #[arg(long)]
    full: bool,
    /// Remove the fault
    #[arg(long)]
    heal: bool,
}

impl DiskFaultArgs {
    fn fault(&self) -> DiskFault {
        match self {
            Self { slow: Some(time), .. } => DiskFault::Slow(time.as_millis() as u64),
            Self { stall: true, .. } => DiskFault::Stall,
            Self { fail: true, .. } => DiskFault::Fail,
            Self { full: true, .. } => DiskFault::Full,
            _ => DiskFault::Ok,
        }
    }
}

pub(crate) async fn kill(context: &mut Context<'_>, args: KillArgs) -> CliResult {
    let (cluster, ids) = processes(context, &args.nodes).await?;
    change(context, cluster, ids, "was already down", |ids| Request::Kill { ids, signal: args.signal }).await
}

pub(crate) async fn pause(context: &mut Context<'_>, args: TargetArgs) -> CliResult {
    let (cluster, ids) = processes(context, &args).await?;
    change(context, cluster, ids, "was already paused", |ids| Request::Pause { ids }).await
}

pub(crate) async fn resume(context: &mut Context<'_>, args: TargetArgs) -> CliResult {
    let (cluster, mut ids) = processes(context, &args).await?;
    if args.targets.concat().contains(&Target::All) {
        // Here `all` stands for the nodes that can be resumed.
        let runs = |node: &&NodeInfo| matches!(node.state, NodeState::Running | NodeState::Paused);
        ids = cluster.roster().await?.nodes.iter().filter(runs).map(|node| node.id).collect();
    }
    change(context, cluster, ids, "was not paused", |ids| Request::Resume { ids }).await
}

pub(crate) async fn disk(context: &mut Context<'_>, args: DiskArgs) -> CliResult {
    let (mut cluster, fault) = (context.cluster().await?, args.fault.fault());
    let ids = cluster.resolve(&args.nodes.targets.concat()).await?;
    change(context, cluster, ids, "is unchanged", |ids| Request::Disk { ids, fault }).await
}

pub(crate) async fn heal(context: &mut Context<'_>) -> CliResult {
    let mut cluster = context.cluster().await?;
    let spinner = context.out.spinner("healing");
    let done = cluster.heal().await;
    spinner.finish_and_clear();
    let done = done?;
    warn_of_silent(context, &cluster);
    let text = if done.is_empty() { "there was nothing to heal".to_owned() } else { done.join("\n") };
    context.out.result(&serde_json::json!({"name": cluster.name(), "done": done}), &text)
}

fn warn_of_silent(context: &mut Context<'_>, cluster: &AnyCluster) {
    if let AnyCluster::Unsupervised(cluster) = cluster
        && !cluster.silent().is_empty()
    {
        context.out.warn(&format!(
            "no answer from {}: any faults there are unknown and unchanged",
            node_list(cluster.silent())
        ));
    }
}

/// The chosen cluster and nodes, for a command that needs a supervisor.
async fn processes(context: &mut Context<'_>, args: &TargetArgs) -> CliResult<(AnyCluster, BTreeSet<u64>)> {
    let mut cluster = AnyCluster::Supervised(context.supervised().await?);
    let ids = cluster.resolve(&args.targets.concat()).await?;
    Ok((cluster, ids))
}

pub(crate) async fn partition(context: &mut Context<'_>, args: PartitionArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    let before = cluster.current_roster().await?;
    warn_of_silent(context, &cluster);
    let words: Vec<&str> = args.sides.iter().map(String::as_str).collect();
    let members = before.ids();
    let wanted = match words.as_slice() {
        ["show"] => return show_partition(context, &before),
        ["heal"] => Partition::default(),
        [] => args.shape.partition(&mut cluster, &members).await?.unwrap_or_default(),
        sides => {
            let mut groups = Vec::new();
            for side in sides {
                let side = Target::parse_list(side).map_err(|why| {
                    CliError::usage(why).hint("for example `partition 1,2 3,4,5`; or `heal`, or `show`")
                })?;
                groups.push(cluster.resolve(&side).await?);
            }
            Partition::groups(&members, groups)?
        }
    };
    let info = cluster.inject(Request::Partition(wanted)).await?;
    show_partition(context, &info)
}

fn show_partition(context: &mut Context<'_>, info: &Roster) -> CliResult {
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

/// Carries out a request, and prints the new state of the nodes that it has changed. If there are none, it says of each
/// that it was `unchanged`.
async fn change(
    context: &mut Context<'_>,
    mut cluster: AnyCluster,
    ids: BTreeSet<u64>,
    unchanged: &str,
    request: impl FnOnce(BTreeSet<u64>) -> Request,
) -> CliResult {
    let before = cluster.roster().await?.nodes;
    let mut nodes = cluster.inject(request(ids.clone())).await?.nodes;
    warn_of_silent(context, &cluster);
    let state = |node: &NodeInfo| (node.id, node.state, node.disk);
    nodes.retain(|node| ids.contains(&node.id) && before.iter().all(|old| state(old) != state(node)));
    for id in ids.iter().filter(|_| nodes.is_empty()) {
        context.out.note(&format!("node {id} {unchanged}"));
    }
    if context.out.is_json() {
        return context.out.document(&nodes);
    }
    nodes.iter().try_for_each(|NodeInfo { id, state, disk, .. }| {
        context.out.line(&match (state, disk) {
            (NodeState::Unknown, _) => format!("node {id}: disk {disk}"),
            (_, DiskFault::Ok) => format!("node {id}: {}", state.name()),
            _ => format!("node {id}: {}, disk {disk}", state.name()),
        })
    })
}
