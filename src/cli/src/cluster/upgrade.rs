//! `version` and `cluster upgrade`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use consensusctl_cluster::{Request, SupervisedCluster, Target};
use consensusctl_core::NodeId;
use consensusctl_core::text::counted;

use crate::inspect::status;
use crate::{CliContext, CliError, CliResult};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl cluster upgrade --rolling ./consensusctl-new     one node at a time, without downtime
  consensusctl cluster upgrade --rolling ./consensusctl-new 3   try it on one node first

The new binary may also be an older version. It is refused if it cannot read the nodes' data or talk to them: \
compare the output of `consensusctl version`. A node that fails to start with it is rolled back to its old binary.
The supervisor is not upgraded. After `cluster down`, all nodes run the binary that runs `cluster up`.")]
pub(crate) struct UpgradeArgs {
    /// The consensusctl binary that the nodes should run
    #[arg(value_name = "BINARY")]
    program: PathBuf,
    /// The nodes, as for `cluster restart`
    #[arg(value_name = "TARGET", value_parser = Target::parse_list, default_value = "all")]
    targets: Vec<Vec<Target>>,
    /// Restart one node at a time, each only after the previous one is healthy; the leader comes last, and on Raft
    /// transfers leadership first
    #[arg(long)]
    rolling: bool,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: UpgradeArgs) -> CliResult {
    let program = args.program.canonicalize();
    let program = program.map_err(|error| CliError::usage(format!("{}: {error}", args.program.display())))?;
    let mut cluster = context.supervised().await?;
    let ids = cluster.resolve(&args.targets.concat()).await?;
    keep_last_copy(&mut cluster, &ids).await?;
    restart(context, cluster, ids.len(), Request::Upgrade { ids, program, rolling: args.rolling }).await
}

/// Refuses to restart a node that has lost files, unless a quorum still has intact files.
pub(crate) async fn keep_last_copy(cluster: &mut SupervisedCluster, ids: &BTreeSet<NodeId>) -> CliResult {
    let status = cluster.status(false).await?;
    let Some(id) = status.last_copies().find(|id| ids.contains(id)) else { return Ok(()) };
    Err(CliError::failed(format!(
        "node {id} has lost files, and its memory may hold the last copy of the data; nothing was restarted"
    ))
    .hint(format!("`kill` gives that copy up; to save it, see: {}", cluster.dir().command("doctor"))))
}

/// Sends a restart or upgrade `request` to the supervisor, waits for it to finish, and prints the cluster's status.
///
/// `nodes` is the number of nodes to show in the progress message.
pub(crate) async fn restart(
    context: &mut CliContext<'_>,
    mut cluster: SupervisedCluster,
    nodes: usize,
    request: Request,
) -> CliResult {
    let spinner = context.out.spinner(&format!("restarting {}", counted(nodes as u64, "node", "nodes")));
    let restarted = cluster.call(request, |text| spinner.suspend(|| context.out.note(text))).await;
    spinner.finish_and_clear();
    restarted?;
    status::show(context, &cluster.status(true).await?)
}

/// `version`: prints the version of this program.
pub(crate) fn version(context: &mut CliContext<'_>) -> CliResult {
    let version = consensusctl_server::version();
    let text = format!("consensusctl {}: {}, {}", version.release, version.wire, version.formats());
    context.out.result(&version, &text)
}
