//! [`Inspection`]: a replica's latest log slots and its timer, for display in the web UI.

use std::time::Duration;

use bytes::Bytes;

use crate::types::{Digest, Epoch, Index, NodeId};

/// A detailed view of a replica's internals, such as its latest log slots and its timer.
///
/// Unlike a [`Status`](crate::Status), it reveals the commands in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// The last slots, committed or not, in ascending order; at most [`Self::SLOTS`].
    pub slots: Vec<InspectedSlot>,
    /// Other contents that were proposed for the last slots. They tell what the digests in earlier messages stand for.
    pub alternatives: Vec<InspectedSlot>,
    /// The timer that makes the replica suspect its leader, if that timer is running.
    pub timer: Option<InspectedTimer>,
    /// On a leader, the next index that it sends to each peer.
    pub next: Vec<(NodeId, Index)>,
    /// The node that the replica has voted for in its epoch.
    pub voted_for: Option<NodeId>,
}

impl Inspection {
    /// The maximum number of slots in an inspection: more than fit on a screen.
    pub const SLOTS: usize = 24;
}

/// A slot, as one replica has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InspectedSlot {
    /// The slot's position in the log.
    pub index: Index,
    /// The epoch in which the replica has accepted the slot, if it has.
    pub epoch: Option<Epoch>,
    /// The slot's first command, and the number of commands in the slot.
    pub commands: Option<(Bytes, usize)>,
    /// A label for a slot without a command, such as `no-op`. Empty if the replica does not have the slot in memory.
    pub what: &'static str,
    /// The digest of the slot's content, in protocols where a leader may propose different contents in one epoch.
    pub digest: Option<Digest>,
    /// Whether the slot is known not to be on the replica's disk yet.
    pub is_unsynced: bool,
    /// For each round of voting, its name and the replicas from which this replica holds a matching vote.
    pub votes: Vec<(&'static str, Vec<NodeId>)>,
}

/// A running timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InspectedTimer {
    /// The paper's name for the timer, such as `election timer`.
    pub name: &'static str,
    /// The time until the timer expires.
    pub left: Duration,
    /// The timer's maximum duration, as in "`left` of `of` remaining".
    pub of: Duration,
}
