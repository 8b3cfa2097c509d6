//! Detects a primary that is slow or ignores requests, and handles clients' reports of wrong replies.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{NodeId, RequestId, Time};

use super::Replica;
use crate::message::Reply;
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;

/// How long a lagging replica may spend catching up before it blames the primary for a delay, in multiples of the
/// request timeout.
const CATCH_UP_TIMEOUTS: u32 = 2;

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
    fn judges_since(&self) -> Option<Time> {
        self.pace.judges_since().filter(|_| self.views.is_active() && !self.is_primary())
    }

    /// When the oldest request has waited too long, so that this backup asks for another primary.
    pub(super) fn request_deadline(&self) -> Option<Time> {
        let since = self.judges_since()?.max(self.pool.oldest()?);
        Some(since + self.request_timeout())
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
        Some((self.pool.oldest_ticket()?, self.request_timeout()))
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
    /// recently, because a network partition is not the primary's fault.
    fn why_not_ordered(&self) -> Option<Symptom> {
        let late = (self.request_timeout() / 2).max(self.ctx.options.status_interval() * 2);
        let is_heard = |id: NodeId| self.peers.heard_within(id, late, &self.ctx);
        if self.ctx.quorum.members().iter().filter(|id| is_heard(**id)).count() < self.ctx.quorum.quorum() {
            None
        } else if !is_heard(self.primary()) {
            Some(Symptom::Stalls)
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
    pub(super) fn count_room(&mut self) {
        let room = self.pace.count_room(self.ordering.executed(), &self.position(), &self.ctx);
        self.pool.add_room(room);
    }

    /// Whether the primary is slower than allowed, as far as this replica can judge.
    pub(crate) fn is_primary_slow(&self) -> bool {
        self.pace.is_primary_slow(&self.position(), &self.ctx)
    }

    /// Asks for the next view if the primary is slower than allowed.
    pub(super) fn judge_pace(&mut self, out: &mut Out) {
        self.pace.forget_replaced(&self.ctx);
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
