//! `kill`, `pause`, `resume`, `partition`, `disk`, `link` and `byzantine`: fault injection.

pub(crate) mod byzantine;
pub(crate) mod link;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use consensusctl_cluster::{Cluster, DiskFault, Info, KillSignal, NodeInfo, NodeState, Partition, Target};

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
        cluster: &mut Cluster,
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
async fn single_node(cluster: &mut Cluster, target: Target) -> CliResult<u64> {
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
    let (cluster, ids) = resolve(context, args.nodes).await?;
    let before = cluster.info().await?;
    let down = |node: &&NodeInfo| matches!(node.state, NodeState::Stopped | NodeState::Failed);
    for node in before.nodes.iter().filter(down).filter(|node| ids.contains(&node.id)) {
        context.out.note(&format!("node {} was already down", node.id));
    }
    let info = cluster.kill(ids.clone(), args.signal).await?;
    show(context, &info, &ids)
}

pub(crate) async fn pause(context: &mut Context<'_>, args: TargetArgs) -> CliResult {
    let (cluster, ids) = resolve(context, args).await?;
    let info = cluster.pause(ids.clone()).await?;
    show(context, &info, &ids)
}

pub(crate) async fn resume(context: &mut Context<'_>, args: TargetArgs) -> CliResult {
    let all = args.targets.iter().flatten().any(|target| *target == Target::All);
    let (cluster, mut ids) = resolve(context, args).await?;
    if all {
        // Here `all` stands for the nodes that can be resumed.
        let info = cluster.info().await?;
        let runs = |node: &NodeInfo| matches!(node.state, NodeState::Running | NodeState::Paused);
        ids = info.nodes.iter().filter(|node| runs(node)).map(|node| node.id).collect();
    }
    let info = cluster.resume(ids.clone()).await?;
    show(context, &info, &ids)
}

pub(crate) async fn disk(context: &mut Context<'_>, args: DiskArgs) -> CliResult {
    let fault = args.fault.fault();
    let (cluster, ids) = resolve(context, args.nodes).await?;
    let info = cluster.disk(ids.clone(), fault).await?;
    show(context, &info, &ids)
}

async fn resolve(context: &mut Context<'_>, args: TargetArgs) -> CliResult<(Cluster, BTreeSet<u64>)> {
    let mut cluster = context.cluster().await?;
    let ids = cluster.resolve(&args.targets.concat()).await?;
    Ok((cluster, ids))
}

pub(crate) async fn partition(context: &mut Context<'_>, args: PartitionArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    let before = cluster.info().await?;
    let words: Vec<&str> = args.sides.iter().map(String::as_str).collect();
    let members = before.nodes.iter().map(|node| node.id).collect();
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
    let info = cluster.partition(wanted).await?;
    show_partition(context, &info)
}

fn show_partition(context: &mut Context<'_>, info: &Info) -> CliResult {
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

/// Prints the new state of the nodes that a command changed.
fn show(context: &mut Context<'_>, info: &Info, ids: &BTreeSet<u64>) -> CliResult {
    let nodes: Vec<_> = info.nodes.iter().filter(|node| ids.contains(&node.id)).collect();
    if context.out.is_json() {
        return context.out.document(&nodes);
    }
    for node in nodes {
        let disk = if node.disk == DiskFault::Ok { String::new() } else { format!(", disk {}", node.disk) };
        context.out.line(&format!("node {}: {}{disk}", node.id, node.state.name()))?;
    }
    Ok(())
}
