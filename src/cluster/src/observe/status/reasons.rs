//! Determines the leader, the reasons why a cluster or node is not healthy, and the headline.

use consensusctl_core::text::{counted, joined};
use consensusctl_core::{NodeId, Role};
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::{DialError, NodeStatus};

use super::types::{ClusterStatus, ObservedNode};
use super::{Finding, FindingKind, Health, Severity};
use crate::NodeState;

/// The number of honest voters that must agree: a quorum, or all of them if fewer are honest.
fn needed(entry: &Entry, nodes: &[ObservedNode]) -> usize {
    let voters = || nodes.iter().filter(|node| node.votes());
    let honest = voters().filter(|node| node.is_honest()).count();
    (entry.quorum(voters().count() as u64) as usize).min(honest).max(1)
}

/// Returns the cluster's leader: the node that claims leadership in the highest epoch, provided that a quorum follows
/// it.
///
/// Under BFT, claims without a quorum are discarded before epochs are compared, because they may be lies.
///
/// A node that is cut off from the leader never counts as following it, because a PBFT node can name an epoch's leader
/// without having heard from it.
pub(super) fn leader_of(entry: &Entry, nodes: &[ObservedNode]) -> Option<NodeId> {
    let needed = needed(entry, nodes);
    let is_followed = |leader: &ObservedNode| {
        let follows = |node: &&ObservedNode| {
            node.is_honest()
                && node.votes()
                && node.leader() == Some(leader.id)
                && node.epoch() == leader.epoch()
                && !node.cut_off_from.contains(&leader.id)
                && !node.has_lost(leader)
        };
        nodes.iter().filter(follows).count() >= needed
    };
    let claims =
        nodes.iter().filter(|node| node.leader() == Some(node.id) && node.role() == Some(Role::Leader));
    let credible = claims.filter(|node| !entry.signs || is_followed(node));
    credible.max_by_key(|node| node.epoch()).filter(|leader| is_followed(leader)).map(|leader| leader.id)
}

/// Adds the problem that `leader` reports for each of its peers to that peer's entry in `status`.
///
/// Stopped and failed nodes are skipped, because their state already explains the problem.
pub(super) fn add_leader_reports(status: &mut ClusterStatus, leader: &NodeStatus) {
    for peer in &leader.replica.peers {
        let node = status.nodes.iter_mut().find(|node| node.id == peer.id);
        if let (Some(node), Some(why)) = (node, &peer.why)
            && !matches!(node.state, NodeState::Stopped | NodeState::Failed)
        {
            node.why.push(why.clone());
        }
    }
}

/// Records a problem for each member that does not follow the leader, or whose state differs from the
/// [reference](ClusterStatus::reference) node's at the same index.
///
/// Under BFT, states are instead compared with the most common state at the reference node's index.
pub(super) fn compare_nodes(entry: &Entry, status: &mut ClusterStatus) {
    let Some(leader) = status.leader else { return };
    let Some(first) = status.reference() else { return };
    // Under BFT, the state that most nodes have outweighs the leader's.
    let at_index = || {
        status
            .nodes
            .iter()
            .filter(|node| entry.signs && node.is_honest() && node.digest_at() == first.digest_at())
    };
    let votes = |node: &&ObservedNode| at_index().filter(|other| other.digest() == node.digest()).count();
    let reference = at_index().chain([first]).max_by_key(votes).unwrap_or(first).clone();
    let word = entry.vocabulary.leader;
    let whose =
        if reference.id == leader { format!("the {word}'s") } else { format!("node {}'s", reference.id) };
    let others = |node: &&mut ObservedNode| {
        node.reachable && node.is_member() && (node.id != leader || node.is_honest())
    };
    for node in status.nodes.iter_mut().filter(others) {
        if node.leader() != Some(leader) && !node.needs_key() && node.quarantine().is_none() {
            let follows = node.leader().map_or(format!("no {word}"), |id| format!("node {id}"));
            node.why.push(format!("follows {follows}, although node {leader} leads"));
        }
        let same_index = node.digest_at().is_some() && node.digest_at() == reference.digest_at();
        if same_index && node.digest() != reference.digest() {
            let at = node.digest_at().unwrap_or_default();
            node.why.push(format!("its state differs from {whose} at {} {at}", entry.vocabulary.index));
        }
    }
}

/// Under BFT, marks a node as unhealthy if it claims to have just started and its peers do not hear it.
///
/// The other link checks skip newly started nodes, so a Byzantine node could otherwise evade them for ever.
pub(super) fn add_unconnected(status: &mut ClusterStatus) {
    let is_new = |report: &&NodeStatus| status.adversaries() > 0 && !report.measurements.is_settled();
    let is_missed = |id: &NodeId| {
        let misses =
            |by: &&NodeStatus| by.measurements.links.iter().any(|link| link.peer == *id && !link.is_heard());
        status.reports().filter(misses).count() > status.adversaries()
    };
    let ids: Vec<NodeId> =
        status.reports().filter(is_new).map(|report| report.id).filter(is_missed).collect();
    for node in status.nodes.iter_mut().filter(|node| ids.contains(&node.id) && node.why.is_empty()) {
        node.why.push("its peers do not hear it yet".to_owned());
    }
}

/// Why the cluster as a whole is not healthy.
pub(super) fn causes(entry: &Entry, status: &ClusterStatus) -> Vec<String> {
    let mut causes = Vec::new();
    let word = entry.vocabulary.leader;
    let voters = status.nodes.iter().filter(|node| node.votes());
    let honest: Vec<_> = voters.clone().filter(|node| node.is_honest()).collect();
    let reachable: Vec<_> = honest.iter().filter(|node| node.reachable).collect();
    let who = if honest.len() < voters.count() { "honest nodes" } else { "nodes" };
    let needed = needed(entry, &status.nodes);
    // The number of nodes that each node can reach.
    let together = reachable
        .iter()
        .map(|node| reachable.iter().filter(|other| !node.cut_off_from.contains(&other.id)).count());
    let links = || status.reports().flat_map(|report| &report.measurements.links);
    let errors = || links().filter_map(|link| link.dial_error.as_ref());
    let refusal = errors().find(|error| error.is_refusal());
    let and_refusal = refusal.map_or_default(|error| format!(", and links are refused: {error}"));
    if status.leader.is_none() && errors().any(|error| *error == DialError::Founding) {
        causes.push(format!("{}{and_refusal}", DialError::Founding));
    } else if reachable.len() < needed {
        let there = reachable.len();
        let all = honest.len();
        causes.push(format!("no quorum: {there} of {all} {who} reachable, {needed} needed"));
    } else if status.leader.is_none() && together.max().unwrap_or_default() < needed {
        causes.push(format!("no quorum: no {needed} {who} can reach each other"));
    } else if status.leader.is_none() && status.has_too_few_intact_voters() {
        causes.push("no quorum: too many nodes have lost their data, or have an older copy of it".to_owned());
    } else if status.leader.is_none() {
        causes.push(format!("no {word} has a quorum{and_refusal}"));
    }
    if let Some(id) = status.leader.filter(|id| status.is_convicted(*id)) {
        causes.push(format!("{word} {id} is convicted"));
    }
    let cut_off: Vec<NodeId> =
        status.nodes.iter().filter(|node| !node.cut_off_from.is_empty()).map(|node| node.id).collect();
    if !status.partition.is_healed() {
        causes.push(format!("partitioned: {}", status.partition));
    } else if !cut_off.is_empty() {
        causes.push(of_nodes(&cut_off, "is cut off from other nodes", "are cut off from other nodes"));
    }
    causes
}

/// All reasons why the cluster is not healthy: those of the cluster as a whole, and those of each node.
pub(super) fn all(status: &ClusterStatus, causes: &[String]) -> Vec<String> {
    let mut why = causes.to_vec();
    for node in status.nodes.iter().filter(|node| node.counts() && !node.why.is_empty()) {
        why.push(format!("node {}: {}", node.id, node.why.join(", ")));
    }
    for node in status.nodes.iter().filter(|node| node.counts() && !node.reachable && node.why.is_empty()) {
        why.push(format!("node {} is not reachable", node.id));
    }
    why
}

/// The status of the cluster in one line.
pub(super) fn headline(
    entry: &Entry,
    status: &ClusterStatus,
    leader: Option<NodeId>,
    causes: Vec<String>,
) -> String {
    let word = entry.vocabulary.leader;
    let health = match (status.health, status.tolerates_more.unwrap_or(0)) {
        (Health::Unknown, _) => return format!("unknown: {}", status.findings[0]),
        (Health::Healthy, _) => "healthy".to_owned(),
        (Health::Degraded, 0) => "degraded (tolerates no more faults)".to_owned(),
        (Health::Degraded, more) => {
            format!("degraded (tolerates {})", counted(more, "more fault", "more faults"))
        }
        (Health::Unavailable, _) => "unavailable".to_owned(),
    };
    let leads = leader.map_or(format!("no {word}"), |id| format!("{word} {id}"));
    let which = |which: &dyn Fn(&ObservedNode) -> bool| -> Vec<NodeId> {
        status.nodes.iter().filter(|node| which(node)).map(|node| node.id).collect()
    };
    let silent = |node: &ObservedNode| {
        node.counts() && !node.reachable && !matches!(node.state, NodeState::Failed | NodeState::Paused)
    };
    let has = |node: &ObservedNode, kind| {
        status.findings.iter().any(|it| it.kind() == kind && it.nodes() == [node.id])
    };
    let unwell = |node: &ObservedNode| has(node, FindingKind::NodeUnwell) && node.cut_off_from.is_empty();
    // Of a node that is cut off on purpose, or does not answer, the other parts say enough.
    let is_news =
        |id: &NodeId| status.node(*id).is_some_and(|node| node.reachable && node.cut_off_from.is_empty());
    let news = status.findings.iter().filter(|it| {
        it.severity() == Severity::Critical || it.kind().is_measured() && it.nodes().iter().all(is_news)
    });
    let is_among_causes = |finding: &Finding| matches!(finding, Finding::NoLeader { .. });
    let mut parts: Vec<String> = news.filter(|it| !is_among_causes(it)).map(ToString::to_string).collect();
    parts.splice(..0, causes);
    let mut group = |ids: Vec<NodeId>, one: &str, many: &str| {
        if !ids.is_empty() {
            parts.push(of_nodes(&ids, one, many));
        }
    };
    group(which(&|node| node.state == NodeState::Failed), "has failed", "have failed");
    group(which(&|node| node.state == NodeState::Paused), "is paused", "are paused");
    group(which(&silent), "does not answer", "do not answer");
    group(which(&unwell), "has problems", "have problems");
    let is_convicted = |node: &ObservedNode| node.is_member() && status.is_convicted(node.id);
    group(
        which(&|node| is_convicted(node) && status.leader != Some(node.id)),
        "is convicted",
        "are convicted",
    );
    group(which(&|node| !node.is_honest() && !is_convicted(node)), "is Byzantine", "are Byzantine");
    group(which(&|node| node.state == NodeState::Stopped), "is stopped", "are stopped");
    let colon = if status.healthy { "; " } else { ": " };
    let parts = parts.join("; ");
    format!("{leads}, {health}{}{parts}", if parts.is_empty() { "" } else { colon })
}

fn of_nodes(ids: &[NodeId], one: &str, many: &str) -> String {
    match ids {
        [id] => format!("node {id} {one}"),
        _ => format!("nodes {} {many}", joined(ids)),
    }
}
