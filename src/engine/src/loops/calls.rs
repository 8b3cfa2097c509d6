//! The calls of a node's clients: their ids, and the callers that wait for replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use consensusctl_core::{Index, NodeId, Proposal, ReadId, RequestId, StateMachine, Ticket, WallTime};

/// The way back to a client that waits for a reply. A reply channel travels with its request from loop to loop.
pub trait ReplyChannel {
    /// Whether the client has given up. Work that has not started can then be skipped.
    fn is_abandoned(&self) -> bool {
        false
    }

    /// Called when the client's command `_id` is committed in the slot `_index`.
    fn on_committed(&self, _id: RequestId, _index: Index) {}
}

/// A ticket is enough as a reply channel if the driver can look up the client.
impl ReplyChannel for Ticket {}

/// A client request that has to go through the consensus protocol. `C` is a [`ReplyChannel`].
#[derive(Debug)]
pub enum ClientCall<M: StateMachine, C> {
    /// A command to order and execute.
    Propose(Proposal, C),
    /// A linearizable read.
    Read(ReadId, M::Query, C),
}

/// Assigns ids to the commands and reads of one incarnation of a node. Clones share the counters.
#[derive(Clone, Debug)]
pub struct RequestIds {
    /// The node that accepts the requests.
    pub node: NodeId,
    /// The node's incarnation, which grows with every start.
    pub incarnation: u64,
    last_command: Arc<AtomicU64>,
    last_read: Arc<AtomicU64>,
}

impl RequestIds {
    /// Starts to count the requests of this incarnation of `node`.
    pub fn new(node: NodeId, incarnation: u64) -> Self {
        Self { node, incarnation, last_command: Arc::default(), last_read: Arc::default() }
    }

    /// The node and the incarnation that the id of each command names.
    pub fn origin(&self) -> (NodeId, u64) {
        (self.node, self.incarnation)
    }

    /// Gives `command` the next id.
    pub fn propose(&self, time: WallTime, command: Bytes) -> Proposal {
        let counter = self.last_command.fetch_add(1, Ordering::Relaxed) + 1;
        let id = RequestId { origin: self.node, incarnation: self.incarnation, counter };
        Proposal { id, time, command }
    }

    /// Returns the id for the next read.
    pub fn next_read(&self) -> ReadId {
        ReadId(self.last_read.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

/// Empties `answers`, and pairs each answer with its reply channel from `waiting`. Returns `None` if no client waits
/// for any of the answers.
pub(super) fn take_awaited<C, R>(
    answers: &mut Vec<(Ticket, R)>,
    waiting: &mut BTreeMap<Ticket, C>,
) -> Option<Vec<(C, R)>> {
    if answers.is_empty() {
        return None;
    }
    let with_channel = |(ticket, reply): (Ticket, R)| Some((waiting.remove(&ticket)?, reply));
    let awaited: Vec<_> = answers.drain(..).filter_map(with_channel).collect();
    (!awaited.is_empty()).then_some(awaited)
}
