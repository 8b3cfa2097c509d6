//! [`ReachedQuorums`]: recognizes votes that arrive after their quorum.
//!
//! If all replicas are up, more votes arrive than a quorum needs. A vote is *surplus* if it comes straight from its
//! signer, and says exactly what a quorum has already established at the receiver. Verifying a signature is the largest
//! cost of a vote, so a surplus vote is not verified.
//!
//! A surplus vote is never counted, logged, passed on or used as evidence. The replica concludes only that the sender
//! keeps up and has the batch, for which the authenticated link is enough. A vote for another batch or view is never
//! surplus.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensusctl_core::{Digest, NodeId};

use crate::message::{Commit, Message, Prepare, Sequence, View};

/// The two rounds of votes on a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Prepare,
    Commit,
}

/// What a PREPARE or a COMMIT says, without who says it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ballot {
    pub(crate) phase: Phase,
    pub(crate) view: View,
    pub(crate) sequence: Sequence,
    pub(crate) digest: Digest,
}

impl From<Prepare> for Ballot {
    fn from(Prepare { view, sequence, digest, .. }: Prepare) -> Self {
        Self { phase: Phase::Prepare, view, sequence, digest }
    }
}

impl From<Commit> for Ballot {
    fn from(Commit { view, sequence, digest, .. }: Commit) -> Self {
        Self { phase: Phase::Commit, view, sequence, digest }
    }
}

/// What a replica may do with a PREPARE or a COMMIT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteUse {
    /// The signature is valid, so the vote counts.
    Counts,
    /// The vote is surplus, so only its sender and its [`Ballot`] may be kept.
    Surplus,
}

/// For each recent slot and phase, the latest ballot for which a replica holds a quorum of verified votes.
///
/// All clones share the ballots, so that the replica's checkers know them too.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReachedQuorums(Arc<Mutex<BTreeMap<(Sequence, Phase), Ballot>>>);

impl ReachedQuorums {
    /// Notes that the replica holds a quorum for `ballot`.
    pub(crate) fn insert(&self, ballot: Ballot) {
        self.lock().insert((ballot.sequence, ballot.phase), ballot);
    }

    /// Whether `message` is a surplus vote, if the message arrives from the peer `from`.
    pub(crate) fn is_surplus(&self, from: NodeId, message: &Message) -> bool {
        let (signer, ballot) = match message {
            Message::Prepare(prepare) => (prepare.body.replica, Ballot::from(prepare.body)),
            Message::Commit(commit) => (commit.body.replica, Ballot::from(commit.body)),
            _ => return false,
        };
        signer == from && self.lock().get(&(ballot.sequence, ballot.phase)) == Some(&ballot)
    }

    /// Forgets the slots up to and including `floor`.
    pub(crate) fn forget(&self, floor: Sequence) {
        let mut ballots = self.lock();
        while let Some(first) = ballots.first_entry().filter(|first| first.key().0 <= floor) {
            first.remove();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Sequence, Phase), Ballot>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
