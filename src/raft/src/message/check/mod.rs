//! The checks that a message must pass before it reaches the server.

use consensusctl_core::{Index, Message as _, Refused};

use super::{AppendEntries, AppendOutcome, Body, InstallOutcome, MAX_TERM_STARTS, Message};
use crate::options::MAX_MESSAGE_ITEMS;

/// Validates the structure and size of incoming Raft messages.
///
/// It does not check the sender. The transport admits only servers of this cluster, and any of them may have become a
/// member without the receiver knowing yet.
#[derive(Clone, Debug)]
pub struct Checker {
    max_entries: usize,
    max_proposals: usize,
}

/// The exclusive upper bound for the terms and snapshot indices in received messages.
///
/// It leaves enough headroom that incrementing these numbers never overflows.
const NUMBERS_END: u64 = 1 << 63;

impl Checker {
    /// Creates the checker. The checker takes no options, because a sender's options may differ from the receiver's.
    pub(crate) fn new() -> Self {
        Self { max_entries: MAX_MESSAGE_ITEMS, max_proposals: MAX_MESSAGE_ITEMS }
    }

    pub(crate) fn check(&self, message: &Message) -> Result<(), Refused> {
        self.check_body(message).map_err(|why| Refused { kind: message.kind(), why })
    }

    fn check_body(&self, message: &Message) -> Result<(), &'static str> {
        let term = message.term;
        require(term.0 < NUMBERS_END, "its term is too high")?;
        match &message.body {
            Body::RequestVote(request) => {
                require(request.last_term <= term, "its last entry is from a later term")
            }
            Body::AppendEntries(append) => {
                require(append.entries.len() <= self.max_entries, "too many entries")?;
                check_entries(append, message)
            }
            Body::AppendEntriesResponse(response) => match response.outcome {
                AppendOutcome::Conflict { prev_index, index, .. } => {
                    require(index <= prev_index, "its hint is after the conflict")
                }
                _ => Ok(()),
            },
            Body::InstallSnapshot(piece) => {
                require(piece.number < piece.meta.pieces, "there is no such piece")?;
                require(piece.meta.epoch <= term, "the snapshot is from a later term")?;
                require(piece.term_starts.len() <= MAX_TERM_STARTS, "too many starts of terms")?;
                require(piece.meta.index > Index::ZERO, "the snapshot has index 0")?;
                require(piece.meta.index.0 < NUMBERS_END, "the snapshot's index is too high")?;
                require(
                    piece.meta.configuration.index <= piece.meta.index,
                    "its configuration is newer than the snapshot",
                )
            }
            Body::InstallSnapshotResponse(response) => {
                require(response.outcome != InstallOutcome::Next(u32::MAX), "there is no such piece")
            }
            Body::Forward(forward) => {
                require(forward.proposals.len() <= self.max_proposals, "too many proposals")
            }
            Body::ForwardRejected(rejected) => {
                require(rejected.ids.len() <= self.max_proposals, "too many ids")
            }
            Body::RequestVoteResponse(_)
            | Body::Removed(_)
            | Body::TimeoutNow
            | Body::ReadIndex(_)
            | Body::ReadIndexResponse(_)
            | Body::TermOver(_) => Ok(()),
        }
    }
}

/// Checks that the entries have consecutive indices and non-decreasing terms, and that the commit index is not beyond
/// them.
fn check_entries(append: &AppendEntries, message: &Message) -> Result<(), &'static str> {
    let mut index = append.prev_index;
    let mut term = append.prev_term;
    for entry in &append.entries {
        require(Some(entry.index.0) == index.0.checked_add(1), "its entries are not consecutive")?;
        require(entry.term >= term, "the terms of its entries decrease")?;
        let is_placed = entry.configuration().is_none_or(|configuration| configuration.index == entry.index);
        require(is_placed, "a configuration has another index than its entry")?;
        index = entry.index;
        term = entry.term;
    }
    require(term <= message.term, "an entry is from a later term")?;
    require(index.0 < u64::MAX, "its indices overflow")?;
    require(append.commit <= index, "its commit index is beyond its entries")
}

fn require(condition: bool, why: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(why) }
}

#[cfg(test)]
mod tests;
