//! Made-up nodes, for tests of the status and of its display.

use consensusctl_core::{NodeId, Role, Status};
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::NodeStatus;

use super::{ClusterStatus, StatusReply, assess, committed};
use crate::roster::{NodeInfo, NodeState};
use crate::{Partition, Roster};

/// What is known about a node: its info, and its answer if it was asked.
pub type SampleNode = (NodeInfo, Option<StatusReply>);

/// The info and report of a running node. It leads if `leader` is its id.
pub fn node(id: u64, leader: Option<u64>) -> SampleNode {
    let info = NodeInfo {
        id: NodeId(id),
        address: format!("127.0.0.1:{}", 5000 + id),
        pid: Some(100 + id as u32),
        state: NodeState::Running,

        log: Some("node.log".into()),
        ..NodeInfo::default()
    };
    let report = NodeStatus {
        id: NodeId(id),
        replica: Status {
            role: if leader == Some(id) { Role::Leader } else { Role::Follower },
            epoch: 3,
            leader: leader.map(NodeId),
            last: 10,
            committed: 10,
            applied: 10,
            ..Status::default()
        },
        digest: Some("ab".to_owned()),
        digest_at: Some(10),
        laboratory: true,
        ..NodeStatus::default()
    };
    (info, Some(Ok(report)))
}

pub(super) fn roster_of(entry: &Entry, nodes: &[SampleNode], partition: Partition) -> Roster {
    Roster {
        name: "lab".to_owned(),
        protocol: entry.name.to_owned(),
        cluster_id: None,
        partition,
        links: Vec::new(),
        nodes: nodes.iter().map(|(info, _)| info.clone()).collect(),
    }
}

pub fn assessed(entry: &Entry, nodes: Vec<SampleNode>, partition: Partition) -> ClusterStatus {
    let roster = roster_of(entry, &nodes, partition);
    let answers = nodes.into_iter().filter_map(|(info, answer)| Some((info.id, answer?))).collect();
    let goal = committed(&roster, &answers);
    assess(entry, &roster, &answers, goal)
}

pub fn in_state(id: u64, state: NodeState, why: Option<&str>) -> SampleNode {
    let (mut info, _) = node(id, None);
    info.state = state;
    info.why = why.map(str::to_owned);
    (info, None)
}

pub fn report(node: &mut SampleNode) -> &mut NodeStatus {
    node.1.as_mut().and_then(|answer| answer.as_mut().ok()).expect("the node has answered")
}
