//! Transfers leadership, for operators and for etcd's `MoveLeader`.

use std::time::Duration;

use consensusctl_core::{NodeId, Role};
use consensusctl_kv::{AuthOp, Credential, Op, Read};
use consensusctl_node::NodeError;
use consensusctl_telemetry::SILENCE_TIMEOUT;

use super::Handle;

/// How long a leadership transfer may take. If the successor can be reached, it catches up and is elected well within a
/// second.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node that is stopping waits for a successor. After that, the other nodes elect a leader as after a crash.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1500);

/// How often to check whether a leadership transfer is done, since the replica does not announce a new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why leadership was not transferred.
#[derive(Debug)]
pub(crate) enum TransferError {
    /// The node is not the leader. The value is the leader's id, if the node knows a leader.
    NotLeader(Option<NodeId>),
    /// No other node became the leader in time. The node may still lead.
    NoSuccessor,
    /// The node could not respond.
    Node(NodeError),
}

impl From<NodeError> for TransferError {
    fn from(error: NodeError) -> Self {
        Self::Node(error)
    }
}

/// Transfers leadership from `node` to another member, or to one of the node's choice. Returns the new leader.
pub(crate) async fn transfer(node: &Handle, to: Option<NodeId>) -> Result<NodeId, TransferError> {
    let me = node.id();
    let status = node.status(false).await?.replica;
    if status.role != Role::Leader {
        return Err(TransferError::NotLeader(status.leader));
    }
    if to == Some(me) {
        return Ok(me);
    }
    node.transfer_leadership(to)?;
    let transferred = async {
        loop {
            let status = node.status(false).await?.replica;
            if let Some(leader) = status.leader.filter(|&leader| leader != me) {
                return Ok(leader);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await.unwrap_or(Err(TransferError::NoSuccessor))
}

/// Transfers leadership away from `node`, if it is the leader and the other reachable voters form a quorum without it.
pub(crate) async fn hand_over(node: &Handle) {
    let Ok(status) = node.status(false).await else { return };
    let voters: Vec<NodeId> = status.configuration.voters().collect();
    let others = status.replica.peers.iter().filter(|peer| peer.active && voters.contains(&peer.id));
    if status.replica.role != Role::Leader || others.count() < node.fault_model().quorum(voters.len()) {
        return;
    }
    resign(node).await;
}

async fn resign(node: &Handle) {
    match tokio::time::timeout(HANDOVER_TIMEOUT, transfer(node, None)).await {
        Ok(Ok(leader)) => tracing::info!("transferred its leadership to node {leader}"),
        Ok(Err(_)) => {}
        Err(_) => tracing::warn!("no other node has taken over its leadership within {HANDOVER_TIMEOUT:?}"),
    }
}

/// Gives up leadership whenever too few peers can connect to this node's port. Runs until the node has stopped.
///
/// The protocol does not notice this fault, because responses still arrive on the connections that the leader has
/// opened. But followers cannot forward their clients' requests.
pub(crate) async fn hand_over_if_unreachable(node: Handle) -> Result<(), NodeError> {
    let mut was_unreachable = false;
    loop {
        tokio::time::sleep(SILENCE_TIMEOUT / 2).await;
        let is_unreachable = !node.hears_quorum().await?;
        if was_unreachable && is_unreachable {
            tracing::warn!("its followers respond, but too few of them can connect to it");
            resign(&node).await;
        }
        // Followers that are merely back from an outage are heard by the next round.
        was_unreachable = is_unreachable && leads_a_quorum(&node).await?;
    }
}

async fn leads_a_quorum(node: &Handle) -> Result<bool, NodeError> {
    Ok(node.status(false).await?.replica.role == Role::Leader && reaches_a_quorum(node).await)
}

/// Whether a quorum confirms a linearizable read at this node.
pub(crate) async fn reaches_a_quorum(node: &Handle) -> bool {
    let read = Read { credential: Credential::default(), op: Op::Auth(AuthOp::Status) };
    node.read(read).await.is_ok()
}
