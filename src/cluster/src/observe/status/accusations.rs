//! Combines what a cluster's honest nodes know about faulty nodes: proofs and, separately, suspicions.

use std::collections::BTreeMap;
use std::fmt;

use consensusctl_core::{Conviction, NodeId, Status, Suspicion};

use super::types::{ConvictedNode, ObservedNode, SuspectedNode};
use crate::NodeState;
use crate::faults::node_list;

/// The nodes against which honest nodes hold evidence. Accusations by adversaries are ignored.
pub(super) fn convicted(nodes: &[ObservedNode]) -> Vec<ConvictedNode> {
    let mut all: BTreeMap<NodeId, ConvictedNode> = BTreeMap::new();
    for (holder, report) in reports_of_honest(nodes, |replica| &replica.convicted) {
        let Conviction { id, pieces, newest } = report;
        let entry = all.entry(*id).or_insert_with(|| ConvictedNode {
            id: *id,
            newest: newest.clone(),
            pieces: 0,
            held_by: Vec::new(),
        });
        entry.pieces = entry.pieces.max(*pieces);
        // An adversary must not count as several witnesses.
        if entry.held_by.last() != Some(&holder) {
            entry.held_by.push(holder);
        }
    }
    all.into_values().collect()
}

/// The nodes that honest nodes suspect.
pub(super) fn suspected(nodes: &[ObservedNode]) -> Vec<SuspectedNode> {
    let mut all: BTreeMap<(NodeId, &str), SuspectedNode> = BTreeMap::new();
    // Silence is not suspicious if the node was stopped or cut off on purpose.
    let explained = |holder: NodeId, report: &Suspicion| {
        let node = |id: NodeId| nodes.iter().find(|node| node.id == id);
        let cut_off = node(holder).is_some_and(|node| node.cut_off_from.contains(&report.id));
        let down = node(report.id).is_some_and(|node| {
            matches!(node.state, NodeState::Stopped | NodeState::Paused | NodeState::Failed)
        });
        report.is_silence() && (cut_off || down)
    };
    let reports = reports_of_honest(nodes, |replica| &replica.suspicions);
    for (holder, report) in reports.filter(|(holder, report)| !explained(*holder, report)) {
        let Suspicion { id, what, why, times } = report;
        let entry = all.entry((*id, what)).or_insert_with(|| SuspectedNode {
            id: *id,
            what: what.to_string(),
            why: why.clone(),
            times: 0,
            by: Vec::new(),
        });
        entry.times = entry.times.max(*times);
        // A node may suspect it of the same fault for several reasons.
        if entry.by.last() != Some(&holder) {
            entry.by.push(holder);
        }
    }
    all.into_values().collect()
}

fn reports_of_honest<'a, T: 'a>(
    nodes: &'a [ObservedNode],
    what: fn(&Status) -> &[T],
) -> impl Iterator<Item = (NodeId, &'a T)> {
    let honest = nodes.iter().filter(|node| node.is_honest());
    honest.flat_map(move |node| node.replica().into_iter().flat_map(what).map(|report| (node.id, report)))
}

impl fmt::Display for ConvictedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, newest, held_by, .. } = self;
        write!(f, "node {id} is convicted: {newest} (evidence held by {})", node_list(held_by))
    }
}

impl fmt::Display for SuspectedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, what, why, by, .. } = self;
        write!(f, "node {id} is suspected: {what}, {why} (reported by {})", node_list(by))
    }
}
