//! The [`Scene`] of a real cluster.

use std::collections::BTreeMap;

use consensusctl_cluster::status::Health;
use consensusctl_cluster::{
    Cluster, ClusterStatus, DiskFault, LinkEffect, LinkFault, NodeState, ObservedNode, Roster,
};
use consensusctl_core::{Attack, NodeId};
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::Place;
use consensusctl_telemetry::scene::{LogView, ProtocolInfo, Scene, SceneLink, SceneNode};

pub(super) fn protocol_info(entry: &Entry) -> ProtocolInfo {
    ProtocolInfo::new(
        entry.name,
        entry.vocabulary,
        entry.chooses_successor,
        entry.message_kinds,
        entry.attacks,
    )
}

/// Builds the `Scene` that the web UI draws for a real cluster: the current state of its nodes and links.
///
/// `clock_leads_us` gives, for each node, a lower bound on how far its clock is ahead of the slowest clock, in
/// microseconds.
pub(super) fn scene(
    cluster: &Cluster,
    status: &ClusterStatus,
    roster: &Roster,
    mut logs: BTreeMap<NodeId, LogView>,
    clock_leads_us: &BTreeMap<Place, u64>,
) -> Scene {
    let node = |node: &ObservedNode| {
        let injected = roster.nodes.iter().find(|known| known.id == node.id).map(|known| known.disk);
        let is_full = node.report.as_ref().is_some_and(|report| report.disk_full);
        let disk = injected.filter(|disk| *disk != DiskFault::Ok).or(is_full.then_some(DiskFault::Full));
        let place = Place::Node(node.id);
        SceneNode {
            id: node.id,
            state: match node.state {
                NodeState::Running | NodeState::Unknown if node.reachable => "running",
                NodeState::Running | NodeState::Unknown => "silent",
                other => other.name(),
            },
            member_role: node.standing,
            attack: node.attack.as_ref().map(Attack::label),
            disk: disk.map(|disk| disk.to_string()),
            status: node.replica().cloned(),
            epoch: node.epoch().map(status.entry().show_epoch),
            log: logs.remove(&node.id),
            revision: node.report.as_ref().map(|report| report.revision),
            facts: facts(node, clock_leads_us.get(&place).copied()),
        }
    };
    let link = |fault: &LinkFault| SceneLink {
        from: fault.from.clone(),
        to: fault.to.clone(),
        is_cut: fault.effect == LinkEffect::CUT && fault.kinds.is_empty(),
        text: fault.to_string(),
    };
    Scene {
        protocol: status.protocol.clone(),
        health: match status.health {
            Health::Healthy => "healthy",
            Health::Degraded => "degraded",
            Health::Unavailable => "unavailable",
            Health::Unknown => "unknown",
        },
        headline: status.headline.clone(),
        problems: problems(status),
        controls_processes: cluster.controls_processes(),
        leader: status.leader,
        partition: status.partition.groups.clone(),
        links: roster.links.iter().map(link).collect(),
        convicted: status.convicted.iter().map(|one| (one.id, one.pieces)).collect(),
        nodes: status.nodes.iter().map(node).collect(),
    }
}

fn facts(node: &ObservedNode, clock_lead_us: Option<u64>) -> Vec<(&'static str, String)> {
    let clock = match clock_lead_us.map(|lead| lead / 1000) {
        None => "not compared yet".to_owned(),
        Some(0) => "not measurably ahead of any other".to_owned(),
        Some(lead) => format!("at least {lead} ms ahead of the slowest"),
    };
    let fsync = node.report.as_ref().map(|report| report.counters.fsync_last_us as f64 / 1e3);
    let fsync = fsync.map(|ms| ("latest fsync", format!("{ms:.1} ms")));
    [("address", node.address.clone()), ("clock", clock)].into_iter().chain(fsync).collect()
}

fn problems(status: &ClusterStatus) -> Vec<String> {
    let nodes = status.nodes.iter().filter(|node| !node.why.is_empty());
    let nodes = nodes.map(|node| format!("node {}: {}", node.id, node.why.join("; ")));
    let suspicions = status.suspicions.iter();
    let suspicions =
        suspicions.map(|one| format!("node {} is suspected ({}): {}", one.id, one.what, one.why));
    status.warnings.iter().cloned().chain(nodes).chain(suspicions).collect()
}
