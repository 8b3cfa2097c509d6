//! How a replica judges the others: when it leaves the primary, and what clients report about answers.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{NodeId, RequestId, Time};

use super::Replica;
use crate::message::Reply;
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;

/// For how many request timers a replica that is behind catches up before it blames the primary.
const CATCH_UP_TIMEOUTS: u32 = 2;

/// The request timer.
impl Replica {
    /// Updates whether this replica can judge the primary.
    ///
    /// A replica that does not hear a quorum, or is catching up, cannot know whether the primary does its work. Such a
    /// replica would leave the view on its own for nothing, and its requests may already be executed. A replica whose
    /// disk is far behind can neither judge nor vote. A replica whose window is full of decided but unexecuted slots
    /// waits for its store, and not for the primary.
    ///
    /// A replica that merely lacks messages does judge: a Byzantine primary may be withholding the messages, and the
    /// view change needs the replica's vote. The replica first catches up, but only once, because the others may have
    /// executed the request that it is waiting for. A replica also judges after the last slot of its configuration:
    /// some members may need a view change to get there and certify the next configuration.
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

    /// When this backup became able to judge the primary of its view.
    fn judges_since(&self) -> Option<Time> {
        self.pace.judges_since().filter(|_| self.views.is_active() && !self.is_primary())
    }

    /// When the oldest request has waited too long, so that this backup asks for another primary.
    pub(super) fn request_deadline(&self) -> Option<Time> {
        let since = self.pool.oldest()?.max(self.judges_since()?);
        Some(since + self.request_timeout())
    }

    /// Measures how long requests wait. The primary does so too, because it will be a backup in the next view.
    pub(super) fn note_wait(&mut self) {
        if let Some(oldest) = self.pool.oldest().filter(|_| self.views.is_active()) {
            self.views.note_wait(oldest, &self.ctx);
        }
    }

    /// The ticket of the oldest request, and how long it may wait, if this replica judges the primary. Used by the
    /// simulator.
    pub(crate) fn timed_request(&self) -> Option<(u64, Duration)> {
        self.judges_since()?;
        Some((self.pool.oldest_ticket()?, self.request_timeout()))
    }

    /// How long a request may wait. This grows with each view change, and shrinks to what requests need.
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

    /// What the primary seems to have done to the oldest request. Only replicas that were heard late in the request's
    /// wait count as reachable: a partition that began just after the request arrived is nobody's fault.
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

/// The pace of the primary.
impl Replica {
    /// Counts the time during which the primary had room for another slot and could be judged.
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

/// Disputed answers.
impl Replica {
    /// A client disputes a REPLY from another replica: asks the store about the results.
    pub(super) fn on_disputed(&mut self, reply: &Reply, out: &mut Out) -> Handled {
        let asked = if reply.replica == self.ctx.id { Vec::new() } else { self.disputes.insert(reply) };
        if asked.is_empty() {
            return Err("it is this replica's own, it has no answers, or too many disputes are open");
        }
        out.request_status.extend(asked);
        Ok(())
    }

    /// The store reports the result of a command.
    pub(super) fn settle_disputes(&mut self, id: RequestId, executed: Option<&Bytes>) {
        for replica in self.disputes.settle(id, executed) {
            self.suspicions.suspect(replica, Symptom::WrongReply, &self.ctx);
        }
    }
}
