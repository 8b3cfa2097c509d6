//! The files of supervised nodes that do not run.

use std::path::Path;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::{Finding, FindingKind};
use consensusctl_cluster::{ClusterDir, ClusterStatus, NodeState};
use consensusctl_core::NodeId;
use consensusctl_node::storage_fault;
use consensusctl_server::registry::verify_data_dir;
use consensusctl_telemetry::StorageFaultKind;
use consensusctl_wal::{RealDisk, WalError, holds_data, in_use};

use super::diagnosis::{Diagnosis, for_data_file, for_marker};
use super::remedy::{Particulars, Remedy};
use super::site::{ClusterLayout, Site};
use crate::CliResult;

/// The first fault in the files of a node that does not run.
fn examine(dir: &ClusterDir, config: &ClusterConfig, id: NodeId) -> Option<Finding> {
    let data_dir = dir.node_dir(id);
    if in_use(&RealDisk, &data_dir) == Ok(true) {
        return None; // Someone runs the node without the supervisor.
    }
    let errors = if holds_data(&RealDisk, &data_dir) {
        verify_data_dir(&data_dir, Some(&config.identity_of(id)))
            .map_or_else(|error| vec![error], |report| report.problems)
    } else {
        vec![WalError::Missing { dir: data_dir }]
    };
    errors.iter().find_map(|error| {
        let file = storage_fault(error)?;
        Some(if Path::new(&file.file) == dir.node_marker(id) {
            Finding::UnusableMarker { node: id, file }
        } else {
            Finding::UnusableFile { node: Some(id), file }
        })
    })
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
/// Returns an empty list if the cluster is running, or has never served clients. Fails if its configuration is unusable.
pub(super) fn examine_stopped_cluster(dir: &ClusterDir) -> CliResult<Vec<Diagnosis>> {
    if !dir.served().exists() || dir.is_running() {
        return Ok(Vec::new());
    }
    let config = ClusterConfig::load(&dir.config())?;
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
    Ok(findings.iter().map(diagnose).collect())
}
