//! The files of supervised nodes that do not run.

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::{Finding, FindingKind};
use consensusctl_cluster::{ClusterDir, ClusterStatus, NodeState};
use consensusctl_core::NodeId;
use consensusctl_node::storage_fault;
use consensusctl_telemetry::StorageFaultKind;
use consensusctl_wal::{RealDisk, RollbackMarker, WalError, holds_data, in_use, verify_as};

use super::diagnosis::{Diagnosis, for_data_file, for_marker};
use super::remedy::{Particulars, Remedy};
use super::site::{ClusterLayout, Site};

/// The first fault in the files of a node that does not run.
fn examine(dir: &ClusterDir, config: &ClusterConfig, id: NodeId) -> Option<Finding> {
    let data_dir = dir.node_dir(id);
    if in_use(&RealDisk, &data_dir) == Ok(true) {
        return None; // Someone runs the node without the supervisor.
    }
    let owner = config.identity_of(id);
    let errors = if holds_data(&RealDisk, &data_dir) {
        verify_as(&RealDisk, &data_dir, Some(&owner))
            .map_or_else(|error| vec![error], |report| report.problems)
    } else {
        vec![WalError::Missing { dir: data_dir }]
    };
    if let Some(file) = errors.iter().find_map(storage_fault) {
        return Some(Finding::UnusableFile { node: Some(id), file });
    }
    let error = RollbackMarker::read(&RealDisk, &dir.node_marker(id), &owner).err()?;
    Some(Finding::UnusableMarker { node: id, file: storage_fault(&error)? })
}

/// Examines the files of the nodes that are down. If a file would keep a node from starting, `status` reports that file
/// instead of only saying that the node is down.
pub(super) fn examine_stopped_nodes(dir: &ClusterDir, status: &mut ClusterStatus) {
    let Ok(config) = ClusterConfig::load(&dir.config()) else { return };
    for node in
        status.nodes.iter().filter(|node| matches!(node.state, NodeState::Stopped | NodeState::Failed))
    {
        let is_down =
            |finding: &&mut Finding| finding.kind() == FindingKind::NodeDown && finding.nodes() == [node.id];
        if let Some(symptom) = status.findings.iter_mut().find(is_down)
            && let Some(cause) = examine(dir, &config, node.id)
        {
            *symptom = cause;
        }
    }
}

/// Diagnoses problems in the data files of a stopped cluster.
///
/// Returns an empty list if the cluster is running, has never served clients, or has no readable configuration.
pub(super) fn examine_stopped_cluster(dir: &ClusterDir) -> Vec<Diagnosis> {
    let config = match ClusterConfig::load(&dir.config()) {
        Ok(config) if dir.served().exists() && !dir.is_running() => config,
        _ => return Vec::new(),
    };
    let findings: Vec<_> =
        config.members.iter().filter_map(|member| examine(dir, &config, member.id)).collect();
    let nodes = config.members.len();
    let damaged = findings.iter().filter(|finding| finding.is_fault_of_data()).count();
    let has_quorum = (nodes - damaged) as u64 >= config.entry().quorum(nodes as u64);
    let site = Site::Down(dir.clone());
    let diagnose = |finding: &Finding| {
        let remedy = match finding {
            Finding::UnusableMarker { file, .. } => for_marker(file),
            // Files in another format are intact, however many nodes have them.
            Finding::UnusableFile { file, .. }
                if has_quorum || file.kind == StorageFaultKind::OtherFormat =>
            {
                for_data_file(file)
            }
            _ => Remedy::RescueDisks,
        };
        let particulars = Particulars {
            node: finding.nodes().first().copied(),
            path: finding.file().map(|fault| fault.file.as_str()),
            layout: ClusterLayout { nodes, first_address: &config.members[0].address },
            ..Particulars::default()
        };
        Diagnosis::new(finding, remedy, &site, &particulars)
    };
    findings.iter().map(diagnose).collect()
}
