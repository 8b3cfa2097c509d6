//! [`Inspection`]: the state that the figures in a protocol's paper draw.

use std::time::Duration;

use bytes::Bytes;

use crate::types::{Digest, Epoch, Index, NodeId};

/// The end of a replica's log, and its timer. Unlike a [`Status`](crate::Status), it contains commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// The last slots, committed or not, in ascending order; at most [`Self::SLOTS`].
    pub slots: Vec<InspectedSlot>,
    /// The timer that makes it suspect its leader, if that is running.
    pub timer: Option<InspectedTimer>,
    /// On a leader, the next index that it sends to each peer.
    pub next: Vec<(NodeId, Index)>,
    /// The node that it has voted for in its epoch.
    pub voted_for: Option<NodeId>,
}

impl Inspection {
    /// More slots than fit on a screen.
    pub const SLOTS: usize = 24;
}

/// A slot, as one replica has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InspectedSlot {
    /// Its position in the log.
    pub index: Index,
    /// The epoch in which the replica has accepted it, if it has.
    pub epoch: Option<Epoch>,
    /// Its first command, and the number of all of them.
    pub commands: Option<(Bytes, usize)>,
    /// What it is if it has no command, such as `no-op`. Empty if the replica does not have it in memory.
    pub what: &'static str,
    /// Identifies its content, where a leader may propose several in one epoch.
    pub digest: Option<Digest>,
    /// Whether it is known not to be on the replica's disk yet.
    pub is_unsynced: bool,
    /// For each round of votes, its name and the replicas whose matching vote is here.
    pub votes: Vec<(&'static str, Vec<NodeId>)>,
}

/// A running timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InspectedTimer {
    /// The paper's name for it, such as `election timer`.
    pub name: &'static str,
    /// The time until it expires.
    pub left: Duration,
    /// The longest time that it is set to.
    pub of: Duration,
}
