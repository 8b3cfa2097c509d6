//! [`Queue`]: the commands that wait to be sent.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::machine::MAX_WORK;
use consensusctl_core::{Proposal, RejectReason, Time};

use super::window::bulk_bytes;
use crate::message::{MAX_COMMANDS, REQUEST_BYTES, REQUEST_SPAN};
use crate::options::Options;

/// A bounded queue of a client's waiting commands and their deadlines, ordered by request counter.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: BTreeMap<u64, (Time, Proposal)>,
    bytes: usize,
}

impl Queue {
    /// Returns the reason to reject `proposal` if it is too large or the queue is full.
    pub(super) fn refusal(&self, proposal: &Proposal, options: &Options) -> Option<RejectReason> {
        if proposal.command.len() > options.max_request_bytes {
            Some(RejectReason::TooLarge)
        } else if self.waiting.len() >= options.max_pending_requests
            || self.bytes + proposal.command.len() > options.max_pending_bytes
        {
            Some(RejectReason::TooManyRequests)
        } else {
            None
        }
    }

    pub(super) fn has_any(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn insert(&mut self, deadline: Time, proposal: Proposal) {
        self.bytes += proposal.command.len();
        let before = self.waiting.insert(proposal.id.counter, (deadline, proposal));
        assert!(before.is_none(), "a counter must be used only once");
    }

    /// Removes a command, and returns its deadline if it was queued.
    pub(super) fn remove(&mut self, counter: u64) -> Option<Time> {
        let (deadline, proposal) = self.waiting.remove(&counter)?;
        self.bytes -= proposal.command.len();
        Some(deadline)
    }

    /// Removes and returns as many commands as fit into one request, each with its deadline, in the order of their
    /// counters. Several commands fit if they have at most [`REQUEST_BYTES`] and [`MAX_WORK`] together.
    ///
    /// `oldest` is the lowest counter that was sent and is still unanswered. Commands that are `REQUEST_SPAN` or more
    /// above it stay queued.
    ///
    /// Bulk commands come last, and only until they fill `bulk_room`. A bulk command whose deadline is before
    /// `needed_deadline` would probably time out on its way. Such commands get only spare room, the youngest first.
    /// If such a command is in overtime and exceeds [`REQUEST_BYTES`], it stays, because it would block fresh commands.
    pub(super) fn take(
        &mut self,
        now: Time,
        oldest: Option<u64>,
        bulk_room: usize,
        needed_deadline: Time,
        work_of: fn(&Bytes) -> usize,
    ) -> Vec<(Time, Proposal)> {
        let Some(first) = self.waiting.keys().next().copied() else { return Vec::new() };
        let last = oldest.unwrap_or(first).min(first).saturating_add(REQUEST_SPAN - 1);
        let in_span = self.waiting.range(..=last).map(|(_, waiting)| waiting);
        let short = in_span.clone().filter(|(_, proposal)| bulk_bytes(proposal) == 0);
        let bulk = in_span.filter(|(_, proposal)| bulk_bytes(proposal) > 0);
        let timely = bulk.clone().filter(|(deadline, _)| *deadline >= needed_deadline);
        let late = bulk.rev().filter(|(deadline, _)| *deadline < needed_deadline);
        let late =
            late.filter(|(deadline, proposal)| *deadline > now || proposal.command.len() <= REQUEST_BYTES);
        let mut counters = Vec::new();
        let mut bytes = 0;
        let mut work = 0;
        let mut room = bulk_room;
        for (_, proposal) in short.chain(timely).chain(late).take(MAX_COMMANDS) {
            let length = proposal.command.len();
            work += work_of(&proposal.command);
            let is_full = (bytes + length > REQUEST_BYTES || work > MAX_WORK) && !counters.is_empty();
            if is_full || room == 0 && bulk_bytes(proposal) > 0 {
                break;
            }
            bytes += length;
            room = room.saturating_sub(bulk_bytes(proposal));
            counters.push(proposal.id.counter);
        }
        self.bytes -= bytes;
        counters.sort_unstable();
        counters.iter().filter_map(|counter| self.waiting.remove(counter)).collect()
    }

    /// The size of the waiting commands, in bytes.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{NodeId, RequestId, WallTime};

    use super::*;

    #[test]
    fn a_request_has_a_limited_amount_of_work_or_a_single_command() {
        let mut queue = Queue::default();
        for (counter, quarters) in (1..).zip([0, 3, 1, 1, 9, 0, 0]) {
            let id = RequestId { origin: NodeId(1), incarnation: 1, counter };
            queue.insert(Time::ZERO, Proposal { id, time: WallTime(0), command: vec![quarters].into() });
        }
        let work_of = |command: &Bytes| usize::from(command[0]) * MAX_WORK / 4;
        let lengths = [(); 5].map(|()| queue.take(Time::ZERO, None, usize::MAX, Time::ZERO, work_of).len());
        assert_eq!(lengths, [3, 1, 1, 2, 0]);
    }

    #[test]
    fn commands_fill_the_queue_to_the_last_byte_and_free_it_when_they_leave() {
        let options = Options { max_request_bytes: 8, max_pending_bytes: 10, ..Options::default() };
        let proposal = |counter, length| Proposal {
            id: RequestId { origin: NodeId(1), incarnation: 1, counter },
            time: WallTime(0),
            command: vec![0; length].into(),
        };
        let room = |queue: &Queue| {
            (1..20).filter(|length| queue.refusal(&proposal(9, *length), &options).is_none()).count()
        };
        let mut queue = Queue::default();
        assert_eq!((room(&queue), queue.has_any()), (8, false));
        queue.insert(Time::ZERO, proposal(1, 3));
        queue.insert(Time::ZERO, proposal(2, 4));
        assert_eq!((room(&queue), queue.has_any()), (3, true));
        queue.remove(1);
        assert_eq!(room(&queue), 6);
    }
}
