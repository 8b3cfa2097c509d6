//! [`CommitHistory`]: the few facts about a committed log that show whether another log has lost a part of it.

use std::sync::Arc;

use crate::types::{Epoch, Index, RequestId};

/// What a replica knows about the committed slots, even those that it no longer has. If the histories of two replicas
/// contradict each other, committed slots were lost.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CommitHistory {
    /// How far the log is known to be committed.
    pub latest: Option<CommitPoint>,
    /// How the latest epochs begin in the committed log, oldest first.
    pub epoch_starts: Arc<[EpochStart]>,
}

/// A slot that was known to be committed during the epoch in which it was proposed. The leaders of that epoch and of
/// all later epochs must have the slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CommitPoint {
    /// The epoch in which the slot was proposed.
    pub epoch: Epoch,
    /// The replica's commit index at that time.
    pub index: Index,
}

/// The place in a committed log at which an epoch begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochStart {
    /// The epoch that begins.
    pub epoch: Epoch,
    /// The epoch's first slot.
    pub index: Index,
    /// The epoch of the slot before it.
    pub previous: Epoch,
    /// The request in the slot after it, if there is one and it is known. Replicas that have forgotten an epoch use its
    /// number again, but for other requests.
    pub request: Option<RequestId>,
}

impl EpochStart {
    /// Whether both are starts of one epoch, but cannot be in one log.
    pub fn contradicts(&self, other: &Self) -> bool {
        let has_other_request = self.request.zip(other.request).is_some_and(|(own, other)| own != other);
        let is_elsewhere = self.index != other.index || self.previous != other.previous;
        self.epoch == other.epoch && (is_elsewhere || has_other_request)
    }
}
