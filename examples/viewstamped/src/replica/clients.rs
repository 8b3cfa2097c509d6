//! The proxy of §4: a replica submits the requests of its clients to the primary until they are committed or time out.
//! The engine executes each request once, however often it is in the log.
//!
//! Reads go through the log, too. A read waits for the next *barrier* of this replica: an empty request, which is
//! ordered after everything that was committed when the read began.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::{Committed, Pressure, Proposal, ReadId, RejectReason, Rejection, RequestId, Time};

use super::Replica;
use crate::log::request_bytes;
use crate::{Body, Out};

/// The maximum number of waiting requests. It is far below the number of requests that the engine's deduplication can
/// track.
const MAX_WAITING: usize = 16_384;

/// The maximum size of the waiting requests in bytes: room for a few dozen of the largest.
const MAX_WAITING_BYTES: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Clients {
    timeout: Duration,
    waiting: BTreeMap<RequestId, Waiting>,
    bytes: usize,
    /// The reads that wait for the next barrier: an empty request whose commit shows that they can be served.
    reads: Vec<ReadId>,
}

#[derive(Debug)]
struct Waiting {
    request: Proposal,
    reads: Vec<ReadId>,
    deadline: Time,
    submitted_at: Option<Time>,
}

impl Clients {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, ..Self::default() }
    }

    /// Stops waiting for the requests in a committed slot. The state machine answers these requests, and the reads that
    /// waited for them.
    pub(super) fn on_committed(&mut self, slot: &Committed, out: &mut Out) {
        for waiting in slot.proposals.iter().filter_map(|request| self.remove(request.id)) {
            out.reads.extend(waiting.reads.into_iter().map(|id| (id, Ok(slot.index))));
        }
    }

    fn remove(&mut self, id: RequestId) -> Option<Waiting> {
        self.waiting.remove(&id).inspect(|waiting| self.bytes -= request_bytes(&waiting.request))
    }
}

impl Replica {
    /// Queues reads until a barrier (an empty request) has gone through the log. The engine proposes one barrier for
    /// all reads that have arrived together.
    pub(super) fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Out) {
        self.clients.reads.extend(ids);
        out.barrier = true;
    }

    pub(super) fn on_propose(&mut self, requests: Vec<Proposal>, out: &mut Out) {
        let deadline = self.now + self.clients.timeout;
        let mut accepted = Vec::new();
        for request in requests {
            let is_barrier = request.command.is_empty();
            let reads = if is_barrier { std::mem::take(&mut self.clients.reads) } else { Vec::new() };
            let waiting = Waiting { request, reads, deadline, submitted_at: None };
            if let Some(reason) = self.refusal(&waiting.request) {
                self.reject(waiting, reason, out);
            } else {
                accepted.push(waiting.request.id);
                self.clients.bytes += request_bytes(&waiting.request);
                self.clients.waiting.insert(waiting.request.id, waiting);
            }
        }
        self.submit(accepted, out);
    }

    fn refusal(&self, request: &Proposal) -> Option<RejectReason> {
        let is_crowded = self.clients.waiting.len() >= MAX_WAITING || self.clients.bytes >= MAX_WAITING_BYTES;
        match self.disk.pressure {
            _ if request_bytes(request) > self.options.max_op_bytes => Some(RejectReason::TooLarge),
            Pressure::Ok => is_crowded.then_some(RejectReason::TooManyRequests),
            Pressure::Slow => Some(RejectReason::StorageSlow),
            Pressure::Full(_) => Some(RejectReason::StorageFull),
        }
    }

    /// Submits all waiting requests, because the primary of a new view may know none of them.
    pub(super) fn submit_all(&mut self, out: &mut Out) {
        self.submit(self.clients.waiting.keys().copied().collect(), out);
    }

    /// Rejects the requests that have timed out, and resubmits the requests that may have been lost.
    pub(super) fn retry_requests(&mut self, out: &mut Out) {
        // Ids grow with time, so the first request is the oldest.
        while let Some(oldest) = self.clients.waiting.values().next()
            && oldest.deadline <= self.now
            && let Some(waiting) = self.clients.remove(oldest.request.id)
        {
            let reason = waiting.submitted_at.map_or(RejectReason::NoLeader, |_| RejectReason::TimedOut);
            self.reject(waiting, reason, out);
        }
        let is_due = |waiting: &&Waiting| waiting.submitted_at.is_none_or(|at| !self.is_recent(at));
        let due = self.clients.waiting.values().filter(is_due).map(|waiting| waiting.request.id);
        self.submit(due.collect(), out);
    }

    /// Passes waiting requests to the primary, if there is one, in batches that each become an operation (§6.2).
    fn submit(&mut self, ids: Vec<RequestId>, out: &mut Out) {
        let Some(primary) = self.working_primary() else { return };
        let mut batches = Vec::<Vec<Proposal>>::new();
        let mut room = 0;
        for id in ids {
            let Some(waiting) = self.clients.waiting.get_mut(&id) else { continue };
            waiting.submitted_at = Some(self.now);
            let request = waiting.request.clone();
            let bytes = request_bytes(&waiting.request);
            match batches.last_mut() {
                Some(batch) if bytes <= room => batch.push(request),
                _ => {
                    batches.push(vec![request]);
                    room = self.options.max_op_bytes;
                }
            }
            room -= bytes;
        }
        for batch in batches {
            if primary == self.id {
                self.on_request(batch, out);
            } else {
                self.send(primary, Body::Request(batch), out);
            }
        }
    }

    /// Rejects a waiting request. Only a request that was never submitted is certain to have no effect.
    fn reject(&self, waiting: Waiting, reason: RejectReason, out: &mut Out) {
        let never_executed = waiting.submitted_at.is_none();
        let leader = self.working_primary();
        let rejection = Rejection { reason, never_executed, leader };
        out.reads.extend(waiting.reads.into_iter().map(|id| (id, Err(rejection.clone()))));
        out.rejected.push((waiting.request.id, rejection));
    }
}
