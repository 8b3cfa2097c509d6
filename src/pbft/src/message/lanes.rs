//! The numbers of the RPCs that carry the messages: their positions in `Wire::LANES`.

use consensusctl_core::transport::Lane;

use super::kinds::Message;

pub(crate) const REQUEST: usize = 0;
pub(crate) const PRE_PREPARE: usize = 1;
pub(crate) const PREPARE: usize = 2;
pub(crate) const COMMIT: usize = 3;
pub(crate) const REPLY: usize = 4;
pub(crate) const CHECKPOINT: usize = 5;
pub(crate) const VIEW_CHANGE: usize = 6;
pub(crate) const NEW_VIEW: usize = 7;
pub(crate) const STATUS: usize = 8;
pub(crate) const FETCH_BATCH: usize = 9;
pub(crate) const FETCH_STATE: usize = 10;
pub(crate) const EVIDENCE: usize = 11;
pub(crate) const MEMBERS: usize = 12;
pub(crate) const READ: usize = 13;

/// A lane that does not exist, for the timers of messages that have no answer of any length.
///
/// An unused lane of a real RPC would not do, because a Byzantine peer could hold the timers by trickling bytes there.
pub(crate) const NO_ANSWER: Lane = Lane::Response(usize::MAX);

/// The lane that carries `message`.
pub(crate) fn of(message: &Message) -> Lane {
    match message {
        Message::Request(_) => Lane::Request(REQUEST),
        Message::PrePrepare { .. } => Lane::Request(PRE_PREPARE),
        Message::Prepare(_) => Lane::Request(PREPARE),
        Message::Commit(_) => Lane::Request(COMMIT),
        Message::Reply(_) => Lane::Response(REPLY),
        Message::Disputed(_) => Lane::Request(REPLY),
        Message::Checkpoint(_) => Lane::Request(CHECKPOINT),
        Message::Stable(_) => Lane::Response(CHECKPOINT),
        Message::ViewChange(_) => Lane::Request(VIEW_CHANGE),
        Message::NewView(_) => Lane::Request(NEW_VIEW),
        Message::Status(_) => Lane::Request(STATUS),
        Message::FetchBatch(_) => Lane::Request(FETCH_BATCH),
        Message::Batch { .. } => Lane::Response(FETCH_BATCH),
        Message::FetchState(_) => Lane::Request(FETCH_STATE),
        Message::State(_) => Lane::Response(FETCH_STATE),
        Message::Evidence(_) => Lane::Request(EVIDENCE),
        Message::FetchMembers(_) | Message::Successors(_) => Lane::Request(MEMBERS),
        Message::Members(_) => Lane::Response(MEMBERS),
        Message::Read(_) => Lane::Request(READ),
        Message::ReadReport(_) => Lane::Response(READ),
    }
}
