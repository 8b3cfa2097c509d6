//! What an operator should know about a cluster although it may be healthy.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::NodeId;
use consensusctl_core::text::joined;

use super::types::ObservedNode;
use crate::config::MemberConfig;
use crate::faults::node_list;

/// The warnings that follow from what the nodes report.
pub(super) fn of_nodes(nodes: &[ObservedNode]) -> impl Iterator<Item = String> {
    mixed_versions(nodes).into_iter().chain(exposed_laboratory(nodes))
}

fn mixed_versions(nodes: &[ObservedNode]) -> Option<String> {
    let mut by_version: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for report in nodes.iter().filter_map(|node| node.report.as_ref()) {
        by_version
            .entry((report.version.wire.newest, &report.version.release))
            .or_default()
            .insert(report.id);
    }
    let (lowest, _) = by_version.keys().next().filter(|_| by_version.len() > 1)?;
    let each = by_version
        .iter()
        .map(|((wire, release), ids)| format!("{release} (wire version {wire}) on {}", node_list(ids)));
    Some(format!("versions are mixed: {}; all nodes speak wire version {lowest}", joined(each)))
}

fn exposed_laboratory(nodes: &[ObservedNode]) -> Option<String> {
    let accepting = nodes.iter().filter(|node| node.report.as_ref().is_some_and(|report| report.laboratory));
    let exposed = accepting.filter(|node| !MemberConfig::new(node.id, &node.address).is_local());
    let ids: BTreeSet<NodeId> = exposed.map(|node| node.id).collect();
    (!ids.is_empty()).then(|| {
        format!("laboratory mode: the operator can inject faults into {} from other hosts", node_list(&ids))
    })
}
