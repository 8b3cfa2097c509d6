//! Clients' proposals on their way into the leader's log.
//!
//! Every server keeps the proposals of its own clients until they are committed or time out. The server passes the
//! proposals to the leader, and does so again after a leader change or when there is no answer for a while. That is
//! safe, because an id is executed only once, however often it is in the log. Only the answer "never executed" needs
//! care. That answer is given only when the proposal cannot be in any log. Either the proposal never left this server
//! and never entered its log, or it was forwarded once, and the leader that received it refused it. To make sure of the
//! second case, a leader accepts each [`Forward`] at most once.

use std::collections::{BTreeMap, VecDeque};

use consensusctl_core::transport::ResendTimer;
use consensusctl_core::{
    Committed, Lsn, MembershipChange, NodeId, Pressure, Proposal, RejectReason, Rejection, RequestId, Time,
};

use super::leader::Leading;
use super::resend::Resent;
use super::{Out, Raft, Server, ignore_kind};
use crate::message::{Attempt, Body, Forward, ForwardRejected};
use crate::options::MAX_MESSAGE_ITEMS;
use crate::storage::record::{Payload, proposal_size};

/// The proposals of this server's clients that are waiting to be committed.
#[derive(Debug)]
pub(crate) struct Proposals {
    waiting: BTreeMap<RequestId, Waiting>,
    /// The deadline of each proposal, in order of arrival. Answered proposals are removed when they reach the front.
    deadlines: VecDeque<(Time, RequestId)>,
    bytes: usize,
    attempt: Attempt,
}

#[derive(Debug)]
struct Waiting {
    proposal: Proposal,
    /// How many times the proposal was forwarded.
    forwards: u32,
    /// When to forward the proposal again; `None` until the proposal is forwarded to the current leader.
    timer: Option<ResendTimer>,
    /// Whether the proposal was ever in this server's own log.
    logged: bool,
}

impl Proposals {
    pub(crate) fn new(incarnation: u64) -> Self {
        let attempt = Attempt { incarnation, counter: 0 };
        Self { waiting: BTreeMap::new(), deadlines: VecDeque::new(), bytes: 0, attempt }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// The size of the waiting proposals.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn ids(&self) -> Vec<RequestId> {
        self.waiting.keys().copied().collect()
    }

    fn insert(&mut self, proposal: Proposal, deadline: Time) {
        self.bytes += proposal_size(&proposal);
        self.deadlines.push_back((deadline, proposal.id));
        let waiting = Waiting { forwards: 0, timer: None, logged: false, proposal };
        self.waiting.insert(waiting.proposal.id, waiting);
    }

    fn remove(&mut self, id: RequestId) -> Option<Waiting> {
        let waiting = self.waiting.remove(&id)?;
        self.bytes -= proposal_size(&waiting.proposal);
        // Remove answered proposals from the front of the deadline queue; they are nearly always there.
        while let Some((_, front)) = self.deadlines.front()
            && !self.waiting.contains_key(front)
        {
            self.deadlines.pop_front();
        }
        Some(waiting)
    }
}

impl Raft {
    /// Handles new commands from this server's clients.
    pub(crate) fn on_propose(&mut self, proposals: Vec<Proposal>, out: &mut Out) {
        let ids = self.server.accept_proposals(proposals, out);
        match self.leading() {
            Some(mut leading) => leading.append_own(&ids, out),
            None => self.server.forward(&ids, out),
        }
    }
}

/// Appending proposals to the leader's log.
impl Leading<'_> {
    /// Appends the waiting proposals `ids` of this server's own clients to the log, and replicates them.
    ///
    /// Does nothing during a leadership transfer, so the proposals keep waiting until the transfer has ended.
    fn append_own(&mut self, ids: &[RequestId], out: &mut Out) {
        if ids.is_empty() || self.leader.transfer.is_some() {
            return;
        }
        for id in ids {
            let Some(waiting) = self.server.clients.proposals.waiting.get_mut(id) else { continue };
            let is_new = !std::mem::replace(&mut waiting.logged, true) && waiting.forwards == 0;
            let proposal = waiting.proposal.clone();
            // A membership change that was forwarded or tried before may have waited while the log or the disk filled up.
            let has_waited = !is_new && MembershipChange::in_command(&proposal.command).is_some();
            if has_waited && self.server.may_append(&proposal).is_err() {
                continue;
            }
            if let Err(reason) = self.append_proposal(proposal, out)
                && is_new
            {
                self.server.clients.proposals.remove(*id);
                self.server.reject(*id, reason, true, out);
            }
        }
        self.broadcast_append_entries(out);
    }

    /// Appends a proposal to the leader's log (§5.3), unless it is already among the uncommitted entries.
    ///
    /// Fails if the proposal is a membership change that cannot begin now.
    fn append_proposal(&mut self, proposal: Proposal, out: &mut Out) -> Result<(), RejectReason> {
        let id = proposal.id;
        if self.leader.tail.contains(&id) {
            return Ok(());
        }
        if let Some(change) = MembershipChange::in_command(&proposal.command) {
            let next = self.plan_change(&change).map_err(RejectReason::MembershipChange)?;
            self.append_configuration(next, Some(proposal), out);
        } else {
            self.append_entry(Payload::Command(proposal), out);
        }
        self.leader.tail.insert(id);
        Ok(())
    }

    /// Handles commands from a follower's clients.
    pub(crate) fn on_forward(&mut self, from: NodeId, forward: Forward, out: &mut Out) {
        if self.leader.forwards.get(&from).is_some_and(|last| *last >= forward.attempt) {
            return ignore_kind(out, from, "Forward", "it is a duplicate");
        }
        self.leader.forwards.insert(from, forward.attempt);
        if self.leader.transfer.is_some() {
            return ignore_kind(out, from, "Forward", "leadership is being transferred");
        }
        let mut rejected: Vec<(RejectReason, RequestId)> = Vec::new();
        for proposal in forward.proposals {
            let id = proposal.id;
            let appended =
                self.server.may_append(&proposal).and_then(|()| self.append_proposal(proposal, out));
            if let Err(reason) = appended {
                rejected.push((reason, id));
            }
        }
        for same in rejected.chunk_by(|a, b| a.0 == b.0) {
            let reason = same[0].0;
            let ids = same.iter().map(|(_, id)| *id).collect();
            let rejected = ForwardRejected { ids, reason };
            self.server.send(from, Body::ForwardRejected(rejected), Lsn::ZERO, out);
        }
        self.broadcast_append_entries(out);
    }

    /// Processes the proposals and reads of this server's own clients that are still waiting. Called when the leader's
    /// term begins, or when the leader accepts proposals again.
    pub(crate) fn append_all(&mut self, out: &mut Out) {
        self.append_own(&self.server.clients.proposals.ids(), out);
        self.server.clients.reads.forget_attempts();
        self.request_own_reads(out);
    }

    /// Tries again to append the membership changes of this server's own clients that could not begin earlier.
    ///
    /// Such a change cannot be refused as never executed if a former leader may have a copy. A leader needs no timer for
    /// this retry, because its heartbeats are more frequent.
    pub(crate) fn retry_own(&mut self, out: &mut Out) {
        let mut ids = self.server.clients.proposals.ids();
        ids.retain(|id| !self.leader.tail.contains(id));
        self.append_own(&ids, out);
    }
}

/// Methods that accept clients' proposals and forward them to the leader.
impl Server {
    /// Keeps the proposals that this server can accept, and returns their ids. Rejects the others.
    fn accept_proposals(&mut self, proposals: Vec<Proposal>, out: &mut Out) -> Vec<RequestId> {
        self.arm_retry();
        let deadline = self.now + self.clients.timeout;
        let mut ids = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            let id = proposal.id;
            if let Err(reason) = self.admit(&proposal) {
                self.reject(id, reason, true, out);
            } else {
                self.clients.proposals.insert(proposal, deadline);
                ids.push(id);
            }
        }
        ids
    }

    /// Checks whether this server can accept another proposal from its clients.
    fn admit(&self, proposal: &Proposal) -> Result<(), RejectReason> {
        let waiting = &self.clients.proposals;
        if waiting.waiting.len() >= self.options.max_pending_requests
            || waiting.bytes >= self.options.max_pending_bytes
        {
            return Err(RejectReason::TooManyRequests);
        }
        self.may_append(proposal)
    }

    /// Checks whether this server's disk, log and links can take the proposal.
    fn may_append(&self, proposal: &Proposal) -> Result<(), RejectReason> {
        if proposal.command.len() > self.options.max_request_bytes {
            return Err(RejectReason::TooLarge);
        }
        match self.disk.pressure {
            Pressure::Ok if self.log.bytes() >= self.options.max_memory_log_bytes && self.is_leader() => {
                Err(RejectReason::TooManyRequests)
            }
            Pressure::Ok if self.would_overload(proposal) => Err(RejectReason::TooManyRequests),
            Pressure::Ok => Ok(()),
            Pressure::Slow => Err(RejectReason::StorageSlow),
            Pressure::Full(_) => Err(RejectReason::StorageFull),
        }
    }

    /// Forwards the pending proposals `ids` to the leader.
    ///
    /// Does nothing if the leader is unknown, or if a stalled disk blocks outgoing messages. In the latter case, the
    /// retry timer forwards the proposals once the disk responds.
    fn forward(&mut self, ids: &[RequestId], out: &mut Out) {
        let Some(leader) = self.election.leader.filter(|_| !self.messages_blocked()) else { return };
        let mut batch = Vec::new();
        let mut bytes = 0;
        for id in ids {
            let Some(waiting) = self.clients.proposals.waiting.get_mut(id) else { continue };
            let size = proposal_size(&waiting.proposal);
            waiting.forwards += 1;
            match &mut waiting.timer {
                Some(timer) => timer.back_off(self.now),
                None => waiting.timer = Some(ResendTimer::start(self.now)),
            }
            let proposal = waiting.proposal.clone();
            let is_full = batch.len() == MAX_MESSAGE_ITEMS || bytes + size > self.options.max_append_bytes;
            if !batch.is_empty() && is_full {
                self.send_forward(leader, std::mem::take(&mut batch), out);
                bytes = 0;
            }
            bytes += size;
            batch.push(proposal);
        }
        if !batch.is_empty() {
            self.send_forward(leader, batch, out);
        }
    }

    fn send_forward(&mut self, leader: NodeId, proposals: Vec<Proposal>, out: &mut Out) {
        self.clients.proposals.attempt.counter += 1;
        let forward = Forward { attempt: self.clients.proposals.attempt, proposals };
        self.send(leader, Body::Forward(forward), Lsn::ZERO, out);
    }

    /// Handles the leader's refusal of forwarded proposals, by rejecting them to their clients.
    ///
    /// A proposal stays pending if it was forwarded more than once or was ever in this server's own log, because
    /// another copy of it may still be executed.
    pub(crate) fn on_forward_rejected(&mut self, rejected: &ForwardRejected, out: &mut Out) {
        for id in &rejected.ids {
            let refused = |waiting: &Waiting| waiting.forwards == 1 && !waiting.logged;
            if self.clients.proposals.waiting.get(id).is_some_and(refused) {
                self.clients.proposals.remove(*id);
                self.reject(*id, rejected.reason, true, out);
            }
        }
    }

    /// Passes all waiting requests of this server's clients to the leader, because there is a new leader.
    pub(crate) fn forward_all(&mut self, out: &mut Out) {
        self.clients.proposals.waiting.values_mut().for_each(|waiting| waiting.timer = None);
        self.forward(&self.clients.proposals.ids(), out);
        self.clients.reads.forget_attempts();
        self.ask_read_index(out);
    }

    /// Starts the retry timer for a new proposal or read, unless other requests are already waiting.
    ///
    /// The timer must be reset after an idle period, because its deadline may have passed in the meantime.
    pub(crate) fn arm_retry(&mut self) {
        if self.clients.proposals.is_empty() && self.clients.reads.is_empty() {
            self.clients.retry_deadline = self.now + self.options.retry_interval();
        }
    }

    /// Resends requests that the leader has not answered for a while, because a message may have been lost.
    pub(crate) fn retry_requests(&mut self, out: &mut Out) {
        let Some(leader) = self.election.leader else { return };
        let is_due = |timer| self.may_resend(Resent::Forward, leader, timer);
        let unanswered = |waiting: &&Waiting| waiting.timer.is_none_or(is_due);
        let waiting = self.clients.proposals.waiting.values().filter(unanswered);
        let ids: Vec<RequestId> = waiting.map(|waiting| waiting.proposal.id).collect();
        self.forward(&ids, out);
        self.retry_reads(leader, out);
    }

    /// Stops tracking this server's pending proposals that appear in `committed`, because the state machine now answers
    /// their clients.
    pub(crate) fn forget_committed(&mut self, committed: &[Committed]) {
        for proposal in committed.iter().flat_map(|slot| &slot.proposals) {
            if proposal.id.origin == self.id {
                self.clients.proposals.remove(proposal.id);
            }
        }
    }

    /// Rejects the proposals and reads that have timed out.
    pub(crate) fn reject_overdue(&mut self, out: &mut Out) {
        self.reject_overdue_reads(out);
        while let Some((deadline, id)) = self.clients.proposals.deadlines.front().copied()
            && self.extended(deadline) <= self.now
        {
            self.clients.proposals.deadlines.pop_front();
            let Some(waiting) = self.clients.proposals.remove(id) else { continue };
            let kept = waiting.forwards == 0 && !waiting.logged;
            let reason = if kept { RejectReason::NoLeader } else { RejectReason::TimedOut };
            self.reject(id, reason, kept, out);
        }
    }

    fn reject(&self, id: RequestId, reason: RejectReason, never_executed: bool, out: &mut Out) {
        out.rejected.push((id, Rejection { reason, never_executed, leader: self.election.leader }));
    }
}
