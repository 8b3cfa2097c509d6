//! [`Health`]: the verdict on a cluster, from its findings.

use std::collections::BTreeSet;

use consensusctl_core::{NodeId, Role};
use serde::Serialize;

use super::finding::{Finding, FindingKind, Severity};
use super::network::Network;
use super::no_answer::Silence;
use super::node_findings;
use super::types::{ClusterStatus, ObservedNode};

/// The state of a cluster in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// The cluster has no fault.
    Healthy,
    /// The cluster serves in spite of faults.
    Degraded,
    /// The cluster accepts no writes.
    Unavailable,
    /// Too few nodes report their status to this caller. The silent nodes may be healthy.
    Unknown,
}

/// Returns the node that a quorum follows as leader, if no node itself reports that it leads.
///
/// Such a cluster may still serve requests. The leader may be unreachable only from this process. Under BFT, it may
/// also be a faulty primary that will be replaced once a request waits for it.
pub(super) fn absent_leader(status: &ClusterStatus) -> Option<NodeId> {
    let entry = status.entry();
    let voters = || status.nodes.iter().filter(|node| node.votes());
    let quorum = entry.quorum(voters().count() as u64) as usize;
    let is_followed = |leader: &&ObservedNode| {
        let follows = |node: &&ObservedNode| {
            node.is_honest()
                && node.role() == Some(Role::Follower)
                && node.leader() == Some(leader.id)
                && voters().all(|other| {
                    other.id == leader.id
                        || !other.reachable
                        || !node.has_lost(other) && !node.cut_off_from.contains(&other.id)
                })
        };
        let runs = status.is_only_unobserved(leader);
        (runs || entry.signs) && voters().filter(follows).count() >= quorum
    };
    voters().find(is_followed).map(|leader| leader.id).filter(|_| status.leader.is_none())
}

/// Assesses the cluster's health, and stores the problems found and the overall verdict in `status`.
///
/// If the cluster has no leader, `no_leader` gives the reason.
pub(super) fn judge(status: &mut ClusterStatus, no_leader: Option<&String>) {
    let network = Network::of(status);
    let mut found = [node_findings::of(status), network.findings()].concat();
    let voters = || status.nodes.iter().filter(|node| node.votes());
    let quorum = status.entry().quorum(voters().count() as u64) as usize;
    let has = |node: &ObservedNode, is: fn(FindingKind) -> bool| {
        found.iter().any(|it| is(it.kind()) && it.nodes().contains(&node.id))
    };
    let takes_part = |node: &&ObservedNode| node.replica().is_some_and(|replica| !replica.abstains);
    // A partition that was injected a moment ago is not measured yet.
    let absent = absent_leader(status);
    let is_with_leader = |node: &&ObservedNode| {
        Some(node.id) != absent && status.leader.is_none_or(|id| !node.cut_off_from.contains(&id))
    };
    let sound = voters()
        .filter(takes_part)
        .filter(is_with_leader)
        .filter(|node| !has(node, FindingKind::disables_nodes));
    let mut sound: BTreeSet<NodeId> = sound.map(|node| node.id).collect();
    network.retain_connected(&mut sound);

    let is_full = |node: &ObservedNode| node.report.as_ref().is_some_and(|report| report.disk_full);
    let writing = voters()
        .filter(takes_part)
        .filter(|node| !is_full(node) && !has(node, |it| it == FindingKind::StalledDisk))
        .count();
    let has_reports = status.reports().next().is_some();
    let may_be_well = |node: &&ObservedNode| {
        node.silence().is_some_and(|it| it != Silence::Closed) && !has_reports
            || status.is_only_unobserved(node)
    };
    let unobserved: Vec<_> = voters().filter(may_be_well).collect();
    // A quorum that has confirmed a read includes nodes that did not answer.
    let silent = voters().filter(|node| node.silence().is_some_and(|it| it != Silence::Closed)).count();
    let writing = if status.has_confirmed_quorum() { writing + silent } else { writing };
    if writing < quorum
        && writing + unobserved.len() >= quorum
        && let Some(cause) = unobserved[0].no_answer.clone()
    {
        found.retain(|it| !unobserved.iter().any(|node| it.nodes() == [node.id]));
        found.push(Finding::TooFewReports { silent: unobserved.len(), voters: voters().count(), cause });
    } else if let Some(why) = no_leader {
        found.push(Finding::NoLeader { reason: why.clone() });
    } else if writing < quorum {
        found.push(Finding::TooFewWriters { writers: writing, voters: voters().count(), quorum });
    }
    // What the protocol says, unless it only follows from another finding.
    for node in status.nodes.iter().filter(|node| node.reachable && node.counts() && !status.is_ready(node)) {
        let is_cause = |id: &NodeId| {
            *id == node.id || node.has_only_refused_link_to(*id) || node.cut_off_from.contains(id)
        };
        if !found.iter().any(|it| {
            it.kind() <= FindingKind::NoQuorum
                || it.severity() == Severity::Fault && it.nodes().iter().any(is_cause)
        }) {
            found.push(Finding::Unwell { node: node.id, reasons: node.why.clone() });
        }
    }
    node_findings::prefer_causes_at_nodes(status, &mut found);
    Finding::sort(&mut found);
    status.health = match found.first() {
        Some(Finding::TooFewReports { .. }) => Health::Unknown,
        Some(worst) if worst.severity() == Severity::Critical => Health::Unavailable,
        Some(worst) if worst.severity() == Severity::Fault => Health::Degraded,
        _ if status.why.is_empty() => Health::Healthy,
        _ => Health::Degraded,
    };
    let serves = matches!(status.health, Health::Healthy | Health::Degraded);
    status.tolerates_more = serves.then(|| status.tolerates.min(sound.len().saturating_sub(quorum) as u64));
    status.indispensable = indispensable(status, &sound, quorum);
    status.healthy = status.health == Health::Healthy;
    status.findings = found;
}

/// The nodes that the quorum cannot spare. `sound` are the voters without a known fault.
fn indispensable(status: &ClusterStatus, sound: &BTreeSet<NodeId>, quorum: usize) -> Vec<NodeId> {
    // The links of a node that has only just started are not measured yet.
    let is_measured =
        |node: &ObservedNode| node.report.as_ref().is_some_and(|it| it.measurements.is_settled());
    let is_dependable =
        |node: &&ObservedNode| sound.contains(&node.id) && is_measured(node) && status.is_ready(node);
    let dependable: Vec<NodeId> = status.nodes.iter().filter(is_dependable).map(|node| node.id).collect();
    let serves = status.tolerates_more.is_some();
    if status.tolerates == 0 || dependable.len() > quorum {
        Vec::new()
    } else if !serves {
        // Without a leader, no node counts as ready, but the election needs the sound nodes.
        sound.iter().copied().collect()
    } else if dependable.len() < quorum {
        // Some other node completes the quorum.
        status.nodes.iter().filter(|node| node.votes() && node.reachable).map(|node| node.id).collect()
    } else {
        dependable
    }
}
