//! The order in which a primary takes the waiting requests, and what is known about those that it has taken.

use std::time::Duration;

use consensusctl_core::{RequestId, Time};

use super::{Certainty, Pool};
use crate::message::{Batch, Request, Sequence};
use crate::options::Options;

/// Whether a batch may have this many commands and bytes.
fn fits(commands: usize, bytes: usize, options: &Options) -> bool {
    commands <= options.max_batch_requests && bytes <= options.max_batch_bytes
}

impl Pool {
    /// Returns the next batch of waiting requests to propose, or the null request if none are waiting (TOCS §5.1.4).
    ///
    /// Each client gets a fair share by bytes, so that a client with many requests cannot hold up the others. The batch
    /// stays within the size limits in `options`, unless its first request alone exceeds them.
    pub(crate) fn next_batch(&self, options: &Options) -> Batch {
        let mut batch = Batch::default();
        let mut commands = 0;
        let mut bytes = 0;
        for name in self.unordered.values() {
            let Some(waiting) = self.waiting.get(name) else { continue };
            let body = &waiting.request.body;
            commands += body.commands.len();
            bytes += body.command_bytes();
            if !fits(commands, bytes, options) && !batch.is_null() {
                break;
            }
            batch.0.push(waiting.request.clone());
        }
        batch
    }

    /// Marks the requests in `batch` as proposed at `sequence`.
    ///
    /// Returns the longest time for which the primary delayed one of the requests, or `None` if none was waiting in
    /// this pool. A delay includes only the time since the primary's last full batch, and only while the primary was
    /// free to propose.
    pub(crate) fn note_ordered(
        &mut self,
        batch: &Batch,
        sequence: Sequence,
        options: &Options,
    ) -> Option<Duration> {
        let mut neglected = None;
        for request in &batch.0 {
            self.ordered.insert(request.signature, sequence);
            let Some(waiting) = self.waiting.get(&request.signature) else { continue };
            if self.unordered.remove(&waiting.tag).is_some() {
                self.fair_queue.reached(waiting.tag);
                let since = waiting.room.max(self.room_at_full_slot);
                neglected = neglected.max(Some(self.room.saturating_sub(since)));
            }
        }
        if self.is_full(batch, options) {
            self.room_at_full_slot = self.room;
        }
        neglected
    }

    /// Returns whether `batch` has no room for the next waiting request. Returns `false` if the batch is empty or no
    /// request is waiting.
    fn is_full(&self, batch: &Batch, options: &Options) -> bool {
        let next = self.unordered.values().find_map(|name| self.waiting.get(name));
        next.is_some_and(|next| {
            let bodies = || batch.0.iter().chain([&next.request]).map(|request| &request.body);
            let commands = bodies().map(|body| body.commands.len()).sum();
            !batch.is_null() && !fits(commands, bodies().map(Request::command_bytes).sum(), options)
        })
    }

    /// Records that `batch` was passed to the store for execution at `sequence`, and stops the timers of its requests.
    pub(crate) fn forget_ordered(&mut self, batch: &Batch, sequence: Sequence) {
        for request in &batch.0 {
            if self.ordered.get(&request.signature).is_some_and(|at| *at <= sequence) {
                self.ordered.remove(&request.signature);
            }
            self.executing.insert(request.signature, sequence);
            if let Some(waiting) = self.waiting.get_mut(&request.signature)
                && let Some(ticket) = waiting.ticket.take()
            {
                self.timed.remove(&ticket);
                self.unordered.remove(&waiting.tag);
            }
        }
    }

    /// Notes that the store has executed all slots up to `applied`.
    pub(crate) fn on_applied(&mut self, applied: Sequence) {
        self.executing.retain(|_, at| *at > applied);
    }

    /// Marks the requests of `batch` as unordered again, so that they can be proposed in another slot.
    ///
    /// Called when a different batch was decided in the slot for which `batch` had been proposed.
    pub(crate) fn take_back(&mut self, batch: &Batch) {
        for request in &batch.0 {
            self.ordered.remove(&request.signature);
            if let Some(waiting) = self.waiting.get(&request.signature)
                && waiting.ticket.is_some()
            {
                self.unordered.insert(waiting.tag, request.signature);
            }
        }
    }

    /// Resets the pool for a new view (TOCS §4.5).
    ///
    /// No request counts as assigned to a slot any more, and the timers of all waiting requests restart at `now`.
    pub(crate) fn restart(&mut self, now: Time) {
        self.ordered.clear();
        self.unordered.clear();
        for (name, waiting) in &mut self.waiting {
            waiting.since = now;
            waiting.room = self.room;
            waiting.relayed = None;
            if waiting.ticket.is_some() {
                self.unordered.insert(waiting.tag, *name);
            }
        }
    }

    /// Updates the pool after a state transfer has installed the state at slot `sequence`.
    ///
    /// Any waiting request may already have been executed in that state. So this returns the ids of the waiting
    /// commands, which the caller must look up in the store. No request can time out until the store has answered.
    pub(crate) fn on_installed(&mut self, sequence: Sequence) -> Vec<RequestId> {
        self.executing.clear();
        self.ordered.retain(|_, at| *at > sequence);
        self.note_gap();
        (self.timed, self.unordered) = Default::default();
        self.asking.clear();
        for waiting in self.waiting.values_mut() {
            waiting.ticket = None;
            waiting.certainty = Certainty::Certain;
            waiting.asked.extend(&waiting.open);
            self.asking.extend(waiting.request.body.ids().filter(|id| waiting.asked.contains(&id.counter)));
        }
        self.asking.iter().copied().collect()
    }
}
