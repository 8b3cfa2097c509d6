//! The normal case: connects the slots with the requests, the pace of the primary, and the evidence.

use consensusctl_core::transport::TRANSFER_REPORT_INTERVAL;
use consensusctl_core::{NodeId, Pressure, Time, probe};

use super::Replica;
use crate::evidence::Retained;
use crate::message::{Batch, Commit, FetchBatch, PrePrepare, Prepare, Sequence, Signed};
use crate::proof::VoteUse;
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;
use crate::state::patience::transfer_time;
use crate::state::repeats::Answer;

impl Replica {
    /// Proposes the waiting requests, if this replica is the primary: in as many slots as may be in flight, each as
    /// full as possible. With no slot in flight, a batch never waits for more requests.
    pub(super) fn propose(&mut self, out: &mut Out) {
        let at = self.position();
        while at.is_primary(&self.ctx)
            && self.ctx.disk.pressure() == Pressure::Ok
            && self.ordering.may_propose(&at, &self.ctx)
        {
            if self.should_close_turn() {
                let accepted = self.ordering.propose(Batch::default(), &at, &mut self.ctx, out);
                self.note_accepted(accepted);
                self.turn.on_closing_proposed(self.ordering.proposed());
                continue;
            }
            let mut batch = self.pool.next_batch(&self.ctx.options);
            if self.proposes_singly {
                batch.0.truncate(1);
            }
            if batch.is_null() {
                return;
            }
            let accepted = self.ordering.propose(batch, &at, &mut self.ctx, out);
            self.note_accepted(accepted);
        }
    }

    /// Sets whether this replica, as primary, puts only one request into each slot.
    pub(crate) fn set_proposes_singly(&mut self, proposes_singly: bool) {
        self.proposes_singly = proposes_singly;
    }

    /// When the primary may propose another slot without waiting for the slots in flight.
    pub(super) fn proposal_deadline(&self) -> Option<Time> {
        self.is_primary().then(|| self.ordering.next_overlap(&self.ctx))?.filter(|from| *from > self.ctx.now)
    }

    pub(super) fn on_pre_prepare(
        &mut self,
        from: NodeId,
        pre_prepare: Signed<PrePrepare>,
        batch: Batch,
        out: &mut Out,
    ) -> Handled {
        let at = self.position();
        let accepted = self.ordering.on_pre_prepare(from, (pre_prepare, batch), &at, &mut self.ctx, out)?;
        self.note_accepted(accepted);
        Ok(())
    }

    /// Handles a batch that this replica requested.
    pub(super) fn on_batch(
        &mut self,
        from: NodeId,
        sequence: Sequence,
        batch: Batch,
        out: &mut Out,
    ) -> Handled {
        let accepted =
            self.ordering.on_batch(from, (sequence, batch), &self.position(), &mut self.ctx, out)?;
        probe!("a replica has fetched a batch");
        self.note_accepted(accepted);
        Ok(())
    }

    /// Sends a batch that another replica requests.
    pub(super) fn on_fetch_batch(&mut self, from: NodeId, fetch: FetchBatch, out: &mut Out) -> Handled {
        if !self.ctx.is_peer(from) {
            return Ok(());
        }
        self.peers.count_batch(from)?;
        self.repeats.begin_answer(from, Answer::Batch(fetch.sequence), &self.ctx)?;
        self.ordering.on_fetch_batch(from, fetch, &self.ctx, out).or_else(|why| {
            let record = self.ctx.disk.archive.get(fetch.sequence).and_then(|slot| slot.batch);
            self.read_records(
                from,
                vec![record.filter(|lsn| self.ctx.disk.is_durable(*lsn)).ok_or(why)?],
                out,
            )
        })
    }

    /// Marks the requests in a newly accepted slot as ordered, so that they no longer count as waiting for the primary.
    /// Does nothing if `accepted` is `None`.
    pub(super) fn note_accepted(&mut self, accepted: Option<Sequence>) {
        let Some(sequence) = accepted else { return };
        let Some(batch) = self.ordering.accepted_batch(sequence) else { return };
        let waited = self.pool.note_ordered(batch, sequence, &self.ctx.options);
        // The beginning of a transfer is not excused, because links report it with a delay.
        let unreported = transfer_time(batch.size(), 1).min(2 * TRANSFER_REPORT_INTERVAL);
        let waited = waited.map(|waited| waited.saturating_sub(unreported));
        // Slots that a NEW-VIEW proposes again do not show how fast its primary is.
        if self.is_primary() || sequence <= self.ordering.proposed() {
            return;
        }
        if batch.is_null() {
            self.turn.on_closing_proposed(sequence);
        }
        if self.pace.on_accepted(sequence, waited, &self.ctx) {
            self.suspicions.suspect(self.primary(), Symptom::SlowPrimary, &self.ctx);
        }
    }

    /// Processes the deferred PRE-PREPAREs and votes of the current view.
    ///
    /// Messages are deferred if they arrive before their view is installed, or while the disk cannot keep up. Does
    /// nothing if either is still the case.
    pub(super) fn accept_early(&mut self, out: &mut Out) {
        let at = self.position();
        if !at.active || self.ctx.disk.is_behind() {
            return;
        }
        let sequences: Vec<Sequence> = self.ordering.slots().keys().copied().collect();
        for sequence in sequences {
            let accepted = self.ordering.accept_early(sequence, &at, &mut self.ctx, out);
            self.note_accepted(accepted);
            self.try_prepare(sequence, out);
        }
    }

    pub(super) fn on_prepare(
        &mut self,
        prepare: &Signed<Prepare>,
        vote_use: VoteUse,
        out: &mut Out,
    ) -> Handled {
        let Prepare { view, sequence, replica, .. } = prepare.body;
        if view >= self.views.view() && replica != self.ctx.id {
            self.ordering.on_prepare(prepare, vote_use, &self.position())?;
            self.try_prepare(sequence, out);
        }
        Ok(())
    }

    /// Sends a COMMIT if the slot has prepared.
    pub(super) fn try_prepare(&mut self, sequence: Sequence, out: &mut Out) {
        let prepared = self.ordering.new_certificate(sequence, &self.position(), &self.ctx);
        let Some(prepared) = prepared else { return };
        let retained = Retained { views: &self.views, remembered: self.remembered() };
        self.detector.observe_certificate(&prepared, &retained, &mut self.ctx, out);
        self.ordering.commit(prepared, &mut self.ctx, out);
    }

    pub(super) fn on_commit(
        &mut self,
        from: NodeId,
        commit: &Signed<Commit>,
        vote_use: VoteUse,
        out: &mut Out,
    ) -> Handled {
        let Commit { sequence, replica, .. } = commit.body;
        // Below the window, it may have dropped its own COMMIT, without which another replica's are no quorum.
        let is_own = replica == self.ctx.id;
        if is_own && sequence > self.checkpoints.low_water_mark() {
            return Ok(());
        }
        let faults = self.ordering.on_commit(from, commit, vote_use, &self.position(), &self.ctx)?;
        if faults.contradicts && !is_own {
            self.suspicions.suspect(replica, Symptom::WrongVote, &self.ctx);
        }
        if faults.late
            && !self.peers.is_catching_up(replica, self.ctx.now)
            && !self.has_slow_proposals(replica)
        {
            self.suspicions.suspect(replica, Symptom::LateVotes, &self.ctx);
        }
        self.try_decide(sequence, from, out);
        Ok(())
    }

    /// Decides the slot if there are enough COMMITs. `from` is the replica that sent the last COMMIT.
    pub(super) fn try_decide(&mut self, sequence: Sequence, from: NodeId, out: &mut Out) {
        let dissenters = self.ordering.try_decide(sequence, from, &self.position(), &self.ctx, out);
        let Some(dissenters) = dissenters else { return };
        self.pace.on_decided(sequence, self.ctx.now);
        for id in dissenters {
            self.suspicions.suspect(id, Symptom::WrongVote, &self.ctx);
        }
    }

    /// Hands decided slots to the store, in order, up to the next checkpoint.
    pub(super) fn execute_decided(&mut self, out: &mut Out) {
        let at = self.position();
        self.ordering.begin_execution();
        while out.checkpoint.is_none()
            && !self.transfer.is_replacing_store()
            && self.checkpoints.diverged().is_none()
        {
            let Some(execution) = self.ordering.execute_next(&at, &mut self.ctx, out) else { return };
            if execution.is_progress {
                self.views.await_progress(execution.sequence);
                let commands = execution.batch.0.iter().map(|request| request.body.commands.len()).sum();
                self.turn.on_executed(commands, self.is_primary(), self.ctx.now);
            }
            if execution.closes_turn {
                self.turn.on_closing_executed();
            }
            self.ctx.patience.on_executed(&self.ctx.options);
            if let Some(displaced) = &execution.displaced {
                self.pool.take_back(displaced);
            }
            self.pool.forget_ordered(&execution.batch, execution.sequence);
            self.forget_slots();
        }
    }

    /// Drops what is known about slots that no replica needs any more.
    pub(super) fn forget_slots(&mut self) {
        self.ordering.forget(self.floor(), &self.position());
        self.detector.forget(self.horizon());
        self.ctx.reached_quorums.forget(self.horizon());
    }
}
