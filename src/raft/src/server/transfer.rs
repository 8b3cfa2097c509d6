//! Leadership transfer: Diss. §3.10.

use consensusctl_core::{Lsn, Member, MemberRole, NodeId, Time};

use super::leader::{Leading, StepDown};
use super::{Out, Raft, ignore_kind};
use crate::message::Body;
use crate::message::lanes::TIMEOUT_NOW;

/// The text in traces for a leadership transfer that the leader's disk has caused.
pub(crate) const BECAUSE_OF_DISK: &str = "transfers leadership because of its disk";

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeadershipTransfer {
    pub(crate) target: NodeId,
    /// When the leader gives up the transfer and accepts proposals again.
    pub(crate) deadline: Time,
    /// Whether `deadline` was postponed because the leader was late.
    pub(crate) is_postponed: bool,
}

impl Leading<'_> {
    /// Handles an operator's request for another leader.
    pub(crate) fn on_transfer_leadership(&mut self, target: Option<NodeId>, out: &mut Out) {
        match target.or_else(|| self.best_successor()) {
            Some(target) => self.start_transfer(target, out),
            None => self.server.note("no transfer: no other member responds", out),
        }
    }

    /// Starts a leadership transfer on the leader's own initiative, if there is a suitable successor. `why` is the
    /// reason shown in traces.
    pub(crate) fn hand_over_leadership(&mut self, why: &'static str, out: &mut Out) {
        if self.leader.transfer.is_some() {
            return;
        }
        if let Some(target) = self.best_successor() {
            self.server.note(why, out);
            self.start_transfer(target, out);
        }
    }

    /// The most up-to-date voter that is reachable and whose disk is not full.
    fn best_successor(&self) -> Option<NodeId> {
        let fit = self
            .leader
            .peers
            .iter()
            .filter(|(id, peer)| self.may_succeed(**id) && self.server.is_active(peer) && !peer.full);
        fit.max_by_key(|(_, peer)| peer.match_index).map(|(id, _)| *id)
    }

    /// Whether server `id` may take over as leader: it is a voter, and no membership change is taking its vote away.
    fn may_succeed(&self, id: NodeId) -> bool {
        let stays = |member: &Member| member.role() == MemberRole::Voter;
        let trusted = |peer| self.server.counts(id, peer);
        self.server.configuration().get(id).is_some_and(stays)
            && self.leader.peers.get(&id).is_some_and(trusted)
    }

    fn start_transfer(&mut self, target: NodeId, out: &mut Out) {
        if !self.may_succeed(target) {
            return self.server.note("no transfer: the target is not another voter", out);
        }
        let deadline = self.server.now + self.server.options.election_timeout_max();
        self.leader.transfer = Some(LeadershipTransfer { target, deadline, is_postponed: false });
        self.server.note("leadership is being transferred", out);
        self.continue_transfer(target, out);
    }

    /// Asks the target to start an election, once it has all entries. Repeats the request with each heartbeat, because
    /// the message may be lost. A duplicate is harmless, because the target is in a later term by then.
    pub(crate) fn continue_transfer(&mut self, peer: NodeId, out: &mut Out) {
        if self.leader.transfer.is_none_or(|transfer| transfer.target != peer)
            || self.server.is_queued(peer, TIMEOUT_NOW)
        {
            return;
        }
        let last_index = self.server.log.last_index();
        if self.leader.peers.get(&peer).is_some_and(|peer| peer.match_index == last_index) {
            self.server.send(peer, Body::TimeoutNow, Lsn::ZERO, out);
        }
    }

    /// Cancels a transfer that takes longer than an election timeout, so that the leader accepts proposals again. If
    /// its disk is still stalled, the leader steps down instead.
    pub(crate) fn on_transfer_timeout(&mut self, out: &mut Out) -> Result<(), StepDown> {
        let server = &mut *self.server;
        if let Some(grace) = server.grace_after(self.leader.heartbeat_deadline)
            && let Some(transfer) = &mut self.leader.transfer
            && grace > transfer.deadline
            && !transfer.is_postponed
        {
            transfer.deadline = grace;
            transfer.is_postponed = true;
        }
        if self.leader.transfer.take_if(|transfer| server.now >= transfer.deadline).is_none() {
            return Ok(());
        }
        server.note("the leadership transfer failed", out);
        if server.disk.lag(server.now) >= server.options.election_timeout_max() {
            return Err(StepDown("its disk has stalled"));
        }
        if !server.is_voter() {
            return Err(StepDown("it was removed"));
        }
        self.append_all(out);
        Ok(())
    }
}

impl Raft {
    /// Diss. §3.10: the leader asks this server to take over, immediately and without a pre-vote.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId, out: &mut Out) {
        let server = &self.server;
        if server.election.leader != Some(from) || !server.may_lead() {
            return ignore_kind(out, from, "TimeoutNow", "not from the leader that this server follows");
        }
        if server.disk.lag(server.now) >= server.options.election_timeout_min() {
            return ignore_kind(out, from, "TimeoutNow", "the disk does not respond");
        }
        self.become_candidate(true, "the leader transfers its leadership", out);
    }
}
