//! Detects a primary that is slow or ignores requests, and handles clients' reports of wrong replies.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{NodeId, RequestId, Time};

use super::Replica;
use crate::message::{Reply, lanes};
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;
use crate::state::patience::{Interval, STALL_TIMEOUTS, transfer_time};
use crate::state::peers::CATCH_UP_PERIOD;

/// How long a lagging replica may spend catching up before it blames the primary for a delay, in multiples of the
/// request timeout.
const CATCH_UP_TIMEOUTS: u32 = 2;

/// The time that counts against the primary.
impl Replica {
    /// Moves all of the replica's clocks on to the time of a new input.
    pub(super) fn advance_clock(&mut self, now: Time) {
        let length = now.since(self.ctx.now);
        if length.is_zero() {
            return;
        }
        let lateness = now.since(self.peers.status_due()).min(length);
        let may_be_alive = self.ctx.patience.awaits_transfer() && self.may_primary_be_alive();
        self.ctx.now = now;
        let excused =
            self.ctx.patience.pass(Interval { end: now, length, lateness }, may_be_alive, &self.ctx.options);
        self.views.postpone(excused);
        self.count_room(excused);
        // A primary's own pauses use up its turn, so that its clock is not behind the clocks of the backups.
        let of_turn = if self.is_primary() { length } else { length.saturating_sub(lateness) };
        self.turn.pass(of_turn, self.commands_awaiting_primary(), self.is_primary(), &self.ctx);
    }

    /// How many commands wait for the primary. A backup counts none while the wait may have a local cause.
    fn commands_awaiting_primary(&self) -> usize {
        if self.judges_since().is_none() && !self.is_primary() {
            return 0;
        }
        // Clients send to the primary first, so a backup may know a waiting command only from its proposal.
        self.pool.commands().max(usize::from(self.pool.has_open_slot()))
    }

    /// Whether the primary is heard, or its silence may be a stall in the transfer of its proposal.
    fn may_primary_be_alive(&self) -> bool {
        let arriving = self.ctx.paths.to(self.primary()).last_arriving(Lane::Request(lanes::PRE_PREPARE));
        let is_undecided = arriving.is_some_and(|at| !self.pace.decided_since(at));
        let stall = self.request_timeout() * STALL_TIMEOUTS;
        self.peers.hears(self.primary(), &self.ctx)
            || is_undecided && self.peers.heard_within(self.primary(), stall, &self.ctx)
    }

    pub(super) fn on_link_event(&mut self, peer: NodeId, event: LinkEvent) {
        self.ctx.paths.on_event(self.ctx.now, peer, event);
        if !matches!(event, LinkEvent::RoundTrip(_)) {
            self.client.overtime.on_transfer(self.ctx.now);
            self.reads.overtime.on_transfer(self.ctx.now);
        }
        let timeout = self.request_timeout();
        match event {
            LinkEvent::Arriving { bytes, .. } if self.ctx.is_peer(peer) => {
                self.peers.note_heard(peer, &self.ctx);
                let time = transfer_time(bytes, self.ctx.others().count());
                self.ctx.patience.on_arriving(time, timeout, &self.ctx.options);
            }
            LinkEvent::Queued { lane: Lane::Request(lanes::REQUEST) } if peer == self.primary() => {
                self.ctx.patience.on_queued(timeout, &self.ctx.options);
            }
            LinkEvent::RoundTrip(_) => {
                let voters = self.ctx.others().filter(|id| self.ctx.quorum.contains(*id));
                let round_trips: Vec<_> = voters.map(|id| self.ctx.paths.to(id).round_trip()).collect();
                self.ctx.patience.set_round_trips(&round_trips, self.ctx.quorum.f());
            }
            LinkEvent::Arriving { .. } | LinkEvent::Queued { .. } => {}
        }
    }

    /// Whether proposals have recently taken long to leave the primary, which makes the votes of an honest `backup`
    /// late.
    pub(super) fn has_slow_proposals(&self, backup: NodeId) -> bool {
        let lane = Lane::Request(lanes::PRE_PREPARE);
        let arriving = self.ctx.paths.to(self.primary()).last_arriving(lane);
        let queued = self.ctx.paths.to(backup).last_queued(lane);
        arriving.max(queued).is_some_and(|at| self.ctx.now.since(at) < CATCH_UP_PERIOD)
    }
}

/// The request timer.
impl Replica {
    /// Updates whether this replica can judge the primary, that is, hold it responsible for delayed requests.
    ///
    /// The replica cannot judge if the delay may have a local cause: it does not hear from a quorum, it is fetching a
    /// state, its disk has a backlog, or its window is full of slots that wait for its own store.
    ///
    /// A replica that only lacks messages does judge, because a Byzantine primary may be withholding them. It first
    /// pauses once to catch up, in case the others have already executed the request.
    ///
    /// A replica also judges after the last slot of its configuration. Other members may need a view change to reach
    /// that slot and certify the next configuration.
    pub(super) fn update_judgement(&mut self) {
        let executed = self.ordering.executed();
        let can = self.views.is_active()
            && self.ctx.is_voter()
            && !self.ctx.disk.is_behind()
            && self.peers.hears_a_quorum(&self.ctx)
            && !self.transfer.is_active()
            && self.checkpoints.diverged().is_none()
            && (executed < self.high_water_mark() || self.ordering.applied() == executed);
        self.pace.judge(can, executed, self.ctx.now);
    }

    /// Since when this backup has been able to hold the primary responsible for delays; `None` if it currently cannot.
    pub(super) fn judges_since(&self) -> Option<Time> {
        self.pace.judges_since().filter(|_| self.views.is_active() && !self.is_primary())
    }

    /// When the oldest request has waited too long, so that this backup asks for another primary.
    pub(super) fn request_deadline(&self) -> Option<Time> {
        let since = self.judges_since()?.max(self.pool.oldest()?);
        let timeout = self.adapted_timeout() + self.ctx.patience.excused_since(since);
        Some(since + timeout.min(self.ctx.options.max_timer()))
    }

    /// Whether a request has waited for longer than the request timeout, and a transfer holds its timer.
    pub(super) fn is_overdue_behind_transfer(&self) -> bool {
        self.ctx.patience.awaits_transfer()
            && self.judges_since().is_some()
            && self.pool.oldest().is_some_and(|since| self.ctx.now.since(since) > self.request_timeout())
    }

    /// The request timeout, lengthened to what the machines and links call for. A silent primary gets no extra time.
    pub(super) fn adapted_timeout(&self) -> Duration {
        let configured = self.request_timeout();
        let measured = self.ctx.patience.least_timeout();
        if measured > configured && self.peers.hears(self.primary(), &self.ctx) {
            measured
        } else {
            configured
        }
    }

    /// Records how long the oldest pending request has waited, so that the timeouts can adapt to the cluster's speed.
    ///
    /// The primary records this too, because it will need the timeouts as a backup in the next view.
    pub(super) fn note_wait(&mut self) {
        if let Some(oldest) = self.pool.oldest().filter(|_| self.views.is_active()) {
            self.views.note_wait(oldest, &self.ctx);
        }
    }

    /// The queue number and the timeout of the oldest waiting request; `None` if no request timer is running. Used by
    /// the simulator.
    pub(crate) fn timed_request(&self) -> Option<(u64, Duration)> {
        self.judges_since()?;
        Some((self.pool.oldest_ticket()?, self.adapted_timeout()))
    }

    /// How long a request may wait before this replica asks for a view change. The timeout grows with view changes, and
    /// shrinks again when requests are served quickly.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.views.request_timeout(&self.ctx.options)
    }

    /// Whether all requests are served in good time: none has been waiting for half of the initial timer. Used by the
    /// simulator.
    pub(crate) fn serves_in_time(&self) -> bool {
        let waited = self.pool.oldest().map_or(Duration::ZERO, |since| self.ctx.now.since(since));
        self.views.is_active() && !self.transfer.is_active() && waited < self.ctx.options.request_timer() / 2
    }

    pub(super) fn on_request_timer(&mut self, out: &mut Out) {
        if self.request_deadline().is_some_and(|deadline| deadline <= self.ctx.now) {
            let is_behind = self.peers.is_behind(self.ordering.executed(), &self.ctx);
            let until = self.ctx.now + self.request_timeout() * CATCH_UP_TIMEOUTS;
            if is_behind && self.pace.catch_up_first(self.peers.settled(&self.ctx), until) {
                return;
            }
            let doubtful = self.pool.doubt_oldest();
            if !doubtful.is_empty() {
                out.request_status.extend(doubtful);
                return;
            }
            if let Some(symptom) = self.why_not_ordered() {
                self.suspicions.suspect(self.primary(), symptom, &self.ctx);
            }
            self.start_view_change(self.view().next(), "a request was not ordered in time", out);
        }
    }

    /// Diagnoses why the primary has not ordered the request that timed out. Returns `None` if no quorum was heard from
    /// recently, because a network partition is not the primary's fault. Also returns `None` if the primary has
    /// proposed the request, because any replica may have delayed the agreement. The same holds while proposals arrive
    /// slowly, because the next one may have the request.
    fn why_not_ordered(&self) -> Option<Symptom> {
        let late = (self.request_timeout() / 2).max(self.ctx.options.status_interval() * 2);
        let is_heard = |id: NodeId| self.peers.heard_within(id, late, &self.ctx);
        if self.ctx.quorum.members().iter().filter(|id| is_heard(**id)).count() < self.ctx.quorum.quorum() {
            None
        } else if !is_heard(self.primary()) {
            Some(Symptom::Stalls)
        } else if self.pool.oldest_has_slot() || self.has_slow_proposals(self.ctx.id) {
            None
        } else if self.pool.oldest().is_some_and(|since| self.pace.decided_since(since)) {
            Some(Symptom::Censors)
        } else {
            Some(Symptom::LeavesOut)
        }
    }
}

/// Detection of a slow primary.
impl Replica {
    /// Updates the total time during which the primary was free to propose another batch. Only this time counts when
    /// the primary's speed is judged.
    pub(super) fn count_room(&mut self, excused: Duration) {
        let room = self.pace.count_room(self.ordering.executed(), &self.position(), &self.ctx);
        self.pool.add_room(room.saturating_sub(excused));
    }

    /// Whether the primary is slower than allowed, as far as this replica can judge.
    pub(crate) fn is_primary_slow(&self) -> bool {
        self.pace.is_primary_slow(&self.position(), &self.ctx)
    }

    /// Asks for the next view if the primary is slower than allowed.
    pub(super) fn judge_pace(&mut self, out: &mut Out) {
        if self.is_primary_slow() {
            self.suspicions.suspect(self.primary(), Symptom::SlowPrimary, &self.ctx);
            self.start_view_change(self.view().next(), "the primary is too slow", out);
        }
    }
}

/// Handling of clients' reports that another replica sent a wrong REPLY.
impl Replica {
    /// Handles a client's report that another replica's REPLY is wrong: looks up the true results in this replica's
    /// store.
    pub(super) fn on_disputed(&mut self, reply: &Reply, out: &mut Out) -> Handled {
        let asked = if reply.replica == self.ctx.id { Vec::new() } else { self.disputes.insert(reply) };
        if asked.is_empty() {
            return Err("it is this replica's own, it has no answers, or too many disputes are open");
        }
        out.request_status.extend(asked);
        Ok(())
    }

    /// Compares the store's result for command `id` with the replies that clients reported as wrong, and suspects each
    /// replica whose reply differs.
    pub(super) fn settle_disputes(&mut self, id: RequestId, executed: Option<&Bytes>) {
        for replica in self.disputes.settle(id, executed) {
            self.suspicions.suspect(replica, Symptom::WrongReply, &self.ctx);
        }
    }
}
