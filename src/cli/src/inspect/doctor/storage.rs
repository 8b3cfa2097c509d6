//! The files of supervised nodes that do not run, and the way back from any fault of a file.

use std::cmp::Reverse;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::{Finding, FindingKind};
use consensusctl_cluster::{Cluster, ClusterDir, ClusterStatus, NodeState};
use consensusctl_core::NodeId;
use consensusctl_node::storage_fault;
use consensusctl_telemetry::StorageFaultKind;
use consensusctl_wal::{RealDisk, RollbackMarker, WalError, holds_data, in_use, verify_as};

use super::Diagnosis;

/// The file in which a fix saves the memory of a node.
const BACKUP: &str = "rescued.backup";

/// The first fault in the files of a node that does not run.
fn examine(dir: &ClusterDir, config: &ClusterConfig, id: NodeId) -> Option<Finding> {
    let data_dir = dir.node_dir(id);
    if in_use(&RealDisk, &data_dir) == Ok(true) {
        return None; // Someone runs the node without the supervisor.
    }
    let owner = config.identity_of(id);
    let mut errors = if holds_data(&RealDisk, &data_dir) {
        verify_as(&RealDisk, &data_dir, Some(&owner))
            .map_or_else(|error| vec![error], |report| report.problems)
    } else {
        vec![WalError::Missing { dir: data_dir }]
    };
    errors.extend(RollbackMarker::read(&RealDisk, &dir.node_marker(id), &owner).err());
    errors.iter().find_map(storage_fault).map(|fault| Finding::of_file(Some(id), fault))
}

/// Replaces the finding that a node is down, if its files would keep it from starting.
pub(super) fn examine_stopped_nodes(dir: &ClusterDir, status: &mut ClusterStatus) {
    let Ok(config) = ClusterConfig::load(&dir.config()) else { return };
    for node in
        status.nodes.iter().filter(|node| matches!(node.state, NodeState::Stopped | NodeState::Failed))
    {
        let is_down =
            |finding: &&mut Finding| finding.kind == FindingKind::NodeDown && finding.nodes == [node.id];
        if let Some(symptom) = status.findings.iter_mut().find(is_down)
            && let Some(cause) = examine(dir, &config, node.id)
        {
            *symptom = cause;
        }
    }
}

/// The faults in the files of a cluster that has served, and is down now.
pub(super) fn examine_stopped_cluster(dir: &ClusterDir) -> Vec<Diagnosis> {
    let config = match ClusterConfig::load(&dir.config()) {
        Ok(config) if dir.served().exists() && !dir.is_running() => config,
        _ => return Vec::new(),
    };
    let findings: Vec<_> =
        config.members.iter().filter_map(|member| examine(dir, &config, member.id)).collect();
    let nodes = config.members.len();
    let has_quorum = (nodes - findings.len()) as u64 >= config.entry().quorum(nodes as u64);
    let diagnose = |finding: Finding| {
        let fix = if has_quorum {
            let recover = dir.command(format!("member recover {}", finding.nodes[0]));
            format!("{}; {recover}", dir.command("cluster up"))
        } else {
            let shape = same_shape(nodes, &config.members[0].address);
            format!(
                "restore a backup, or use what is left: {}",
                dir.command(format!("cluster recover {shape}"))
            )
        };
        Diagnosis { finding, fix }
    };
    findings.into_iter().map(diagnose).collect()
}

/// What to do about a fault in the files of node `id`. `restart` says how to restart that node.
pub(super) fn fix(
    id: NodeId,
    finding: &Finding,
    status: &ClusterStatus,
    cluster: &Cluster,
    restart: &str,
) -> String {
    if !status.has_quorum_of_files() {
        return rescue(status, cluster);
    }
    let recover = cluster.command(format!("member recover {id}"));
    match finding.storage.as_ref().map(|fault| fault.kind) {
        Some(StorageFaultKind::Missing | StorageFaultKind::Damaged) | None => recover,
        Some(StorageFaultKind::Foreign) => {
            format!("give the other owner its files back, and then: {recover}")
        }
        Some(StorageFaultKind::Io) => {
            format!("repair the disk or the file's permissions, and then: {restart}")
        }
    }
}

/// What to do if too few nodes have sound files: start a new cluster with the best data that is left.
pub(super) fn rescue(status: &ClusterStatus, cluster: &Cluster) -> String {
    let save = best_memory(status).map(|id| cluster.command(format!("backup save {BACKUP} --from {id}")));
    let mut faults = status.findings.iter().filter_map(|finding| finding.storage.as_ref());
    if let Some(save) = &save
        && faults.all(|fault| fault.kind == StorageFaultKind::Io)
    {
        return format!("repair the disks and restart the nodes, but first save the data in memory: {save}");
    }
    let Some(dir) = cluster.local_dir() else {
        let save = save.unwrap_or_else(|| cluster.command("cluster recover --data-dir DIR"));
        return format!(
            "start a new cluster from a backup, as in docs/how-to/backup.md; before you stop any node, save one: {save}"
        );
    };
    let down = cluster.command("cluster down --yes");
    let shape = same_shape(status.nodes.len(), status.nodes.first().map_or("", |node| &node.address));
    let Some(save) = save else {
        let recover = cluster.command(format!("cluster recover {shape}"));
        return format!("restore a backup, or use what is left: {down} && {recover}");
    };
    let restore = format!("backup restore {BACKUP} --name {}-recovered {shape}", cluster.name());
    let restore = dir.state_dir().command(restore);
    format!("start a new cluster with the data in memory: {save} && {down} && {restore}")
}

/// The node to save a backup from, if a quarantined node may have more in its memory than is left on any disk.
fn best_memory(status: &ClusterStatus) -> Option<NodeId> {
    status.reports().find(|report| report.quarantine.is_some())?;
    let mut reports: Vec<_> = status.reports().collect();
    reports.sort_by_key(|report| Reverse(report.replica.applied));
    // Under BFT, f + 1 replicas have executed each acknowledged write, and f may exaggerate.
    reports.get(status.adversaries()).or(reports.first()).map(|report| report.id)
}

/// The options that give a new cluster the size and the first port of the old one.
fn same_shape(nodes: usize, first_address: &str) -> String {
    let (_, port) = first_address.rsplit_once(':').unwrap_or_default();
    format!("--nodes {nodes} --port {port}")
}
