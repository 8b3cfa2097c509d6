//! Linearizable reads without the log: ReadIndex, Diss. §6.4.
//!
//! A read point is the leader's commit index at some moment after the read arrived, provided that the server was still
//! the leader at that moment. To confirm this, the leader numbers *rounds*: every `AppendEntries` carries the newest
//! round, and the response repeats it. The read point is confirmed when a quorum has responded, in the same term, to a
//! round that started after the read arrived. One round serves all waiting reads. Reads that arrive during a round wait
//! for the next one, which starts as soon as the current one ends.
//!
//! A follower's request shows as much as that follower's response to a round would: the follower was still in the
//! leader's term after the reads had arrived. So no round is needed if the follower and the leader together are a quorum,
//! as in a cluster of three.

use consensusctl_core::transport::ResendTimer;
use consensusctl_core::{DataId, Lsn, NodeId, ReadId, RejectReason, Rejection, Time, probe};

use super::leader::Leading;
use super::resend::Resent;
use super::{Out, Raft, Server, ignore_kind};
use crate::message::{Attempt, Body, ReadIndex, ReadIndexResponse};

/// The linearizable reads of this server's clients that wait for a read point: the index that must be applied before
/// they are served.
#[derive(Debug)]
pub(crate) struct Reads {
    groups: Vec<ReadGroup>,
    attempt: Attempt,
    waiting: usize,
}

/// Reads that arrived together.
#[derive(Debug)]
struct ReadGroup {
    ids: Vec<ReadId>,
    deadline: Time,
    /// The id of the pending read index request for these reads; `None` if a request still has to be made.
    asked: Option<Attempt>,
    /// When to ask again; `None` until the current leader is asked.
    timer: Option<ResendTimer>,
}

/// A request to the leader for the index at which linearizable reads may be served. It comes from a follower or from
/// the leader itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRequest {
    node: NodeId,
    attempt: Attempt,
}

impl Reads {
    pub(crate) fn new(incarnation: u64) -> Self {
        Self { groups: Vec::new(), attempt: Attempt { incarnation, counter: 0 }, waiting: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the time at which the next pending read times out; `None` if no read is pending.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.groups.first().map(|group| group.deadline)
    }

    /// Abandons all pending read index requests, because their leader is gone. The reads keep waiting.
    pub(crate) fn forget_attempts(&mut self) {
        for group in &mut self.groups {
            group.asked = None;
            group.timer = None;
        }
    }

    /// Assigns a new request id to all reads without a pending read index request. Returns the id, or `None` if there
    /// are no such reads.
    fn new_attempt(&mut self, now: Time) -> Option<Attempt> {
        if self.groups.iter().all(|group| group.asked.is_some()) {
            return None;
        }
        self.attempt.counter += 1;
        for group in self.groups.iter_mut().filter(|group| group.asked.is_none()) {
            group.asked = Some(self.attempt);
            match &mut group.timer {
                Some(timer) => timer.back_off(now),
                None => group.timer = Some(ResendTimer::start(now)),
            }
        }
        Some(self.attempt)
    }

    /// Removes and returns the reads for which `wanted` holds.
    fn take(&mut self, wanted: impl Fn(&ReadGroup) -> bool) -> Vec<ReadId> {
        let taken: Vec<ReadId> =
            self.groups.extract_if(.., |group| wanted(group)).flat_map(|group| group.ids).collect();
        self.waiting -= taken.len();
        taken
    }
}

impl Raft {
    /// Handles new linearizable reads from this server's clients.
    pub(crate) fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Out) {
        let server = &mut self.server;
        if ids.is_empty() {
            return;
        }
        if server.clients.reads.waiting + ids.len() > server.options.max_pending_requests {
            let rejection = server.read_rejection(RejectReason::TooManyRequests);
            return out.reads.extend(ids.into_iter().map(|id| (id, Err(rejection.clone()))));
        }
        server.arm_retry();
        server.clients.reads.waiting += ids.len();
        server.clients.reads.groups.push(ReadGroup {
            ids,
            deadline: server.now + server.clients.timeout,
            asked: None,
            timer: None,
        });
        match self.leading() {
            Some(mut leading) => leading.request_own_reads(out),
            None => self.server.ask_read_index(out),
        }
    }
}

/// The heartbeat rounds with which the leader confirms its leadership for linearizable reads.
impl Leading<'_> {
    /// Handles a follower's request for the index at which it may serve linearizable reads (Diss. §6.4).
    pub(crate) fn on_read_index(&mut self, from: NodeId, request: ReadIndex, out: &mut Out) {
        let attempt = request.attempt;
        let is_confirmed = self.is_quorum_with(from, request.data);
        if is_confirmed && self.server.commit_index >= self.leader.term_start {
            probe!("a follower's request confirms its own read");
            let response = ReadIndexResponse { attempt, index: self.server.commit_index };
            return self.server.send(from, Body::ReadIndexResponse(response), Lsn::ZERO, out);
        }
        if self.leader.reads.len() >= self.server.options.max_pending_requests {
            return ignore_kind(out, from, "ReadIndex", "too many reads are waiting");
        }
        self.join_round(ReadRequest { node: from, attempt }, out);
    }

    /// Whether the leader and `follower`, which runs on the data directory `data`, are a quorum.
    fn is_quorum_with(&self, follower: NodeId, data: DataId) -> bool {
        let configuration = self.server.configuration();
        configuration.trusts(follower, data)
            && configuration.has_quorum(|id| id == follower || id == self.server.id)
    }

    /// Queues the reads of the leader's own clients for the next heartbeat round, which confirms that it is still the
    /// leader.
    pub(crate) fn request_own_reads(&mut self, out: &mut Out) {
        if let Some(attempt) = self.server.new_read_attempt() {
            self.join_round(ReadRequest { node: self.server.id, attempt }, out);
        }
    }

    fn join_round(&mut self, request: ReadRequest, out: &mut Out) {
        self.leader.reads.push(request);
        self.advance_read_round(out);
    }

    /// Completes the heartbeat round for linearizable reads if a quorum has answered it, and starts another if more
    /// reads are waiting.
    ///
    /// No round starts before the term's no-op is committed: until then, the commit index may be behind an earlier
    /// leader's (Diss. §6.4).
    pub(crate) fn advance_read_round(&mut self, out: &mut Out) {
        if self.leader.confirming.is_none() && self.leader.reads.is_empty() {
            return;
        }
        while self.has_quorum_confirmed_round() {
            self.finish_read_round(out);
            let leader = &mut *self.leader;
            if leader.reads.is_empty() || self.server.commit_index < leader.term_start {
                return;
            }
            leader.round += 1;
            probe!("reads are confirmed by joint consensus", if self.server.configuration().is_joint());
            leader.confirming = Some((self.server.commit_index, std::mem::take(&mut leader.reads)));
            for peer in self.followers() {
                self.send_empty(peer, true, out);
            }
        }
    }

    fn has_quorum_confirmed_round(&self) -> bool {
        self.server.configuration().has_quorum(|id| match self.leader.peers.get(&id) {
            Some(peer) => peer.round >= self.leader.round && self.server.counts(id, peer),
            None => id == self.server.id,
        })
    }

    /// Answers the waiting read requests, after a quorum has confirmed that this server is still the leader.
    fn finish_read_round(&mut self, out: &mut Out) {
        let Some((index, requests)) = self.leader.confirming.take() else { return };
        for ReadRequest { node, attempt } in requests {
            let response = ReadIndexResponse { attempt, index };
            if node == self.server.id {
                self.server.on_read_index_response(response, out);
            } else {
                self.server.send(node, Body::ReadIndexResponse(response), Lsn::ZERO, out);
            }
        }
    }
}

impl Server {
    /// Asks the leader for the index at which the waiting linearizable reads may be served.
    pub(crate) fn ask_read_index(&mut self, out: &mut Out) {
        if let Some(leader) = self.election.leader
            && let Some(attempt) = self.new_read_attempt()
        {
            self.send(leader, Body::ReadIndex(ReadIndex { attempt, data: self.data }), Lsn::ZERO, out);
        }
    }

    /// Assigns a new request id to all reads without a pending read index request. Returns `None` if there are no such
    /// reads, or if a stalled disk blocks messages.
    fn new_read_attempt(&mut self) -> Option<Attempt> {
        if self.messages_blocked() { None } else { self.clients.reads.new_attempt(self.now) }
    }

    /// Repeats the read index request, with a new id, for reads whose request to `leader` is presumed lost.
    pub(crate) fn retry_reads(&mut self, leader: NodeId, out: &mut Out) {
        let rule = Resent::ReadIndex.rule(&self.options);
        let path = self.paths.to(leader);
        for group in &mut self.clients.reads.groups {
            if group.timer.is_some_and(|timer| self.now >= timer.deadline(&rule, path)) {
                group.asked = None;
            }
        }
        self.ask_read_index(out);
    }

    /// Handles the leader's response to a read index request. A response to an abandoned request has no effect.
    pub(crate) fn on_read_index_response(&mut self, response: ReadIndexResponse, out: &mut Out) {
        let ReadIndexResponse { attempt, index } = response;
        probe!("a read point arrives for an earlier incarnation", if attempt.incarnation != self.clients.reads.attempt.incarnation);
        let ids = self.clients.reads.take(|group| group.asked == Some(attempt));
        out.reads.extend(ids.into_iter().map(|id| (id, Ok(index))));
    }

    /// Rejects the reads that have timed out.
    pub(crate) fn reject_overdue_reads(&mut self, out: &mut Out) {
        let deadlines = self.clients.reads.groups.iter().map(|group| group.deadline);
        let overdue = deadlines.take_while(|deadline| self.extended(*deadline) <= self.now);
        let Some(latest) = overdue.last() else { return };
        let reason =
            if self.election.leader.is_some() { RejectReason::TimedOut } else { RejectReason::NoLeader };
        let rejection = self.read_rejection(reason);
        let ids = self.clients.reads.take(|group| group.deadline <= latest);
        out.reads.extend(ids.into_iter().map(|id| (id, Err(rejection.clone()))));
    }

    fn read_rejection(&self, reason: RejectReason) -> Rejection {
        Rejection { reason, never_executed: true, leader: self.election.leader }
    }
}
