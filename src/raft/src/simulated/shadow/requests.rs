//! The proposals and reads of a server's own clients: forwarding, retries, timeouts and rejections.

use std::collections::BTreeMap;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::ResendTimer;
use consensusctl_core::{
    Input, MembershipChange, Pressure, ReadId, RejectReason, Rejection, RequestId, Role, Time, probe,
};

use super::links::ShadowLinks;
use super::{Shadow, Step};
use crate::message::{Attempt, Body};
use crate::server::backlog::MIN_LIMIT;
use crate::server::resend::{Resent, SMALL_BYTES};
use crate::storage::record::{Entry, proposal_size};

/// The requests that a server has neither answered nor rejected. Ids grow with time, so the oldest request is first.
#[derive(Debug, Default)]
pub(super) struct Requests {
    proposals: BTreeMap<RequestId, PendingProposal>,
    /// The size of the proposals in bytes.
    bytes: usize,
    reads: BTreeMap<ReadId, PendingRead>,
    /// When the server next looks for requests to repeat.
    retry: Time,
}

#[derive(Debug)]
struct PendingProposal {
    deadline: Time,
    bytes: usize,
    is_membership_change: bool,
    /// How many times the server has forwarded the proposal or written the proposal to its log.
    copies: u32,
    /// The timer of the last copy for the current leader.
    timer: Option<ResendTimer>,
}

#[derive(Debug)]
struct PendingRead {
    deadline: Time,
    /// The open request to the current leader.
    asked: Option<Attempt>,
    /// The timer of the last request to the current leader.
    timer: Option<ResendTimer>,
}

/// Why a server must pass requests to its leader in a step, other than because the requests are new.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resend {
    NewLeader,
    Retry,
}

/// Starts the timer of a request that is sent, with backoff if the request is a copy.
fn note_sent(timer: &mut Option<ResendTimer>, now: Time) {
    match timer {
        Some(timer) => timer.back_off(now),
        None => *timer = Some(ResendTimer::start(now)),
    }
}

impl Requests {
    pub(super) fn has_proposal(&self, id: RequestId) -> bool {
        self.proposals.contains_key(&id)
    }

    pub(super) fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// The waiting proposals that a leader cannot refuse.
    pub(super) fn commands(&self) -> impl Iterator<Item = RequestId> {
        self.proposals.iter().filter(|(_, pending)| !pending.is_membership_change).map(|(id, _)| *id)
    }

    /// When the oldest request times out.
    fn deadline(&self) -> Option<Time> {
        let proposal = self.proposals.first_key_value().map(|(_, pending)| pending.deadline);
        let read = self.reads.first_key_value().map(|(_, pending)| pending.deadline);
        Time::earliest(&[proposal, read])
    }

    pub(super) fn due(&self, step: &Step<'_>, links: &ShadowLinks, leads: bool) -> Option<Time> {
        let deadline = links.call_deadline(step, self.deadline()?);
        Some(if leads { deadline } else { deadline.min(self.retry) })
    }

    fn note_new(&mut self, step: &Step<'_>) {
        let deadline = || step.now + step.request_timeout;
        match step.input {
            Input::Propose(proposals) => {
                for proposal in proposals {
                    let bytes = proposal_size(proposal);
                    let is_membership_change = MembershipChange::in_command(&proposal.command).is_some();
                    self.bytes += bytes;
                    self.proposals.insert(
                        proposal.id,
                        PendingProposal {
                            deadline: deadline(),
                            bytes,
                            is_membership_change,
                            copies: 0,
                            timer: None,
                        },
                    );
                }
            }
            Input::Read(ids) => self.reads.extend(
                ids.iter().map(|id| (*id, PendingRead { deadline: deadline(), asked: None, timer: None })),
            ),
            _ => {}
        }
    }

    fn remove(&mut self, id: RequestId) {
        self.bytes -= self.proposals.remove(&id).map_or(0, |pending| pending.bytes);
    }
}

impl Shadow {
    pub(super) fn check_requests(&mut self, step: &Step<'_>) -> CheckResult {
        let is_idle = self.requests.proposals.is_empty() && self.requests.reads.is_empty();
        if is_idle
            && !matches!(step.input, Input::Propose(_) | Input::Read(_))
            && step.out.rejected.is_empty()
        {
            return Ok(());
        }
        let retries = step.fires(self.requests.retry);
        if is_idle || retries {
            self.requests.retry = step.now + step.patience();
        }
        let has_new_leader = (self.term, self.election.leader) != (step.earlier.term, step.earlier.leader);
        let resend = if has_new_leader { Some(Resend::NewLeader) } else { retries.then_some(Resend::Retry) };
        self.requests.note_new(step);
        self.check_proposals(step, resend)?;
        self.check_reads(step, resend)?;
        require!(
            self.requests
                .deadline()
                .is_none_or(|deadline| !step.fires(self.links.call_deadline(step, deadline))),
            "timers-are-punctual",
            "keeps a request that has timed out"
        );
        Ok(())
    }

    fn can_reach_leader(&self, step: &Step<'_>) -> bool {
        self.election.leader.is_some_and(|leader| leader != self.id) && !step.has_slow_disk()
    }

    fn check_proposals(&mut self, step: &Step<'_>, resend: Option<Resend>) -> CheckResult {
        if resend == Some(Resend::NewLeader) {
            self.requests.proposals.values_mut().for_each(|pending| pending.timer = None);
        }
        let leader = self.election.leader;
        let is_lost = |timer| leader.is_some_and(|to| self.links.is_lost(step, Resent::Forward, to, timer));
        let is_due = |pending: &PendingProposal| pending.timer.is_none_or(is_lost);
        for (to, body) in step.sent() {
            let Body::Forward(forward) = body else { continue };
            let bytes: usize = forward.proposals.iter().map(proposal_size).sum();
            require!(
                forward.proposals.len() == 1 || bytes <= step.options.max_append_bytes,
                "messages-under-way-are-bounded",
                "forwards {bytes} bytes in one message"
            );
            for proposal in &forward.proposals {
                let pending = self.requests.proposals.get_mut(&proposal.id);
                require!(
                    self.election.leader == Some(to) && pending.as_deref().is_some_and(is_due),
                    "proposals-move-on",
                    "forwards {} to node {to} without a cause",
                    proposal.id
                );
                if let Some(pending) = pending {
                    pending.copies += 1;
                    note_sent(&mut pending.timer, step.now);
                }
            }
        }
        for id in step.written().filter_map(Entry::id) {
            self.requests.proposals.entry(id).and_modify(|pending| pending.copies += 1);
        }
        for (id, rejection) in &step.out.rejected {
            require!(
                self.is_justified(step, *id, rejection),
                "rejections-are-true",
                "rejects {id} with {rejection:?}, which is not true of the proposal {:?}",
                self.requests.proposals.get(id)
            );
        }
        let committed =
            step.out.committed.iter().flat_map(|slot| &slot.proposals).map(|proposal| proposal.id);
        for id in committed.chain(step.out.rejected.iter().map(|(id, _)| *id)) {
            self.requests.remove(id);
        }
        let proposals = &self.requests.proposals;
        let leaves_some = match step.input {
            Input::Propose(new) => new.iter().filter_map(|proposal| proposals.get(&proposal.id)).any(is_due),
            _ => resend.is_some() && proposals.values().any(is_due),
        };
        require!(
            !leaves_some || !self.can_reach_leader(step),
            "proposals-move-on",
            "does not forward a proposal to its leader"
        );
        Ok(())
    }

    /// Whether the reason in the rejection of a proposal is true. The rejection may say "never executed" only if no
    /// copy of the proposal can still be committed.
    fn is_justified(&self, step: &Step<'_>, id: RequestId, rejection: &Rejection) -> bool {
        let Some(pending) = self.requests.proposals.get(&id) else { return false };
        if let Some((_, Body::ForwardRejected(refusal))) = step.received() {
            return pending.copies == 1 && refusal.ids.contains(&id) && refusal.reason == rejection.reason;
        }
        let has_reason = match rejection.reason {
            RejectReason::NoLeader | RejectReason::TimedOut => {
                step.fires(self.links.call_deadline(step, pending.deadline))
            }
            RejectReason::TooManyRequests => {
                self.requests.proposals.len() > step.options.max_pending_requests
                    || self.requests.bytes > step.options.max_pending_bytes
                    || (step.earlier.role == Role::Leader && self.memory >= step.options.max_memory_log_bytes)
                    || (pending.bytes > SMALL_BYTES && self.may_be_congested(step))
            }
            RejectReason::TooLarge => pending.bytes > step.options.max_request_bytes,
            RejectReason::StorageSlow => self.disk.pressure == Pressure::Slow,
            RejectReason::StorageFull => self.disk.pressure.is_full(),
            RejectReason::MembershipChange(_) => pending.is_membership_change,
            RejectReason::Stopping => false,
        };
        has_reason && (!rejection.never_executed || pending.copies == 0)
    }

    /// Whether a link has recently been slow, and more bytes wait to be committed than the lowest limit allows.
    fn may_be_congested(&self, step: &Step<'_>) -> bool {
        let leads = step.earlier.role == Role::Leader;
        let uncommitted = if leads { self.log.bytes(self.commit, self.log.last_index()) } else { 0 };
        self.links.congested.is_some_and(|at| step.now < at + step.request_timeout)
            && uncommitted.max(self.requests.bytes) >= MIN_LIMIT
    }

    /// Checks that a follower asks its leader for each read, and serves the read with the answer to that request.
    fn check_reads(&mut self, step: &Step<'_>, resend: Option<Resend>) -> CheckResult {
        let must_ask = self.can_reach_leader(step);
        let reads = &mut self.requests.reads;
        let response = match step.received() {
            Some((_, Body::ReadIndexResponse(response))) => Some(response),
            _ => None,
        };
        let point_of = |read: &PendingRead| {
            let attempt = read.asked?;
            response.filter(|response| response.attempt == attempt).map(|response| response.index)
        };
        let leads = step.earlier.role == Role::Leader || step.replica.role() == Role::Leader;
        let is_crowded = reads.len() > step.options.max_pending_requests;
        for (id, result) in &step.out.reads {
            let read = reads.remove(id);
            match result {
                Ok(index) => require!(
                    leads || read.as_ref().and_then(point_of) == Some(*index),
                    "reads-rest-on-a-quorum",
                    "serves read {id} at index {index}, which is not its leader's answer for that read"
                ),
                Err(rejection) => require!(
                    is_crowded
                        || read.is_some_and(|read| step.fires(self.links.call_deadline(step, read.deadline))),
                    "rejections-are-true",
                    "rejects read {id} with {rejection:?}, although the read has time left and the queue has room"
                ),
            }
        }
        require!(
            reads.len() <= step.options.max_pending_requests,
            "pending-is-bounded",
            "keeps {} reads waiting",
            reads.len()
        );
        require!(
            response.is_none() || reads.values().all(|read| point_of(read).is_none()),
            "reads-move-on",
            "does not serve a read that its leader has answered"
        );
        let has_new_reads = matches!(step.input, Input::Read(_)) && step.out.reads.is_empty();
        if resend.is_none() && !has_new_reads {
            return Ok(());
        }
        let request = step.sent().find_map(|(to, body)| match body {
            Body::ReadIndex(request) if self.election.leader == Some(to) => Some(request.attempt),
            _ => None,
        });
        let leader = self.election.leader;
        let is_lost = |timer| leader.is_some_and(|to| self.links.is_lost(step, Resent::ReadIndex, to, timer));
        for (id, read) in reads {
            if resend == Some(Resend::NewLeader) {
                read.timer = None;
            }
            let void = read.asked.take_if(|_| read.timer.is_none_or(is_lost));
            probe!(
                "a forwarded read outlives its leader",
                if void.is_some() && resend == Some(Resend::NewLeader)
            );
            if read.asked.is_none() && request.is_some() {
                read.asked = request;
                note_sent(&mut read.timer, step.now);
            }
            require!(
                read.asked.is_some() || !must_ask,
                "reads-move-on",
                "does not ask its leader about read {id}"
            );
        }
        Ok(())
    }
}
