//! The normal case: PRE-PREPARE, PREPARE, COMMIT (TOCS §4.3).
//!
//! | phase | guarantee | condition |
//! |---|---|---|
//! | pre-prepared | this replica signs nothing else for the slot in this view | the primary's PRE-PREPARE, and the batch |
//! | prepared | no replica can prepare anything else for the slot in this view | PREPAREs from Q - 1 backups |
//! | decided | no later view can have anything else in the slot | COMMITs from Q replicas |
//!
//! Methods that may accept a PRE-PREPARE return its sequence number if they did, and if the slot has not been executed.

use consensusctl_core::{
    Committed, Digest, Index, MessagePhase, NodeId, Pressure, QuorumReached, Time, TraceEvent,
};

use super::log::Ordering;
use super::pipeline::Pipeline;
use super::slot::{Accepted, Slot};
use crate::message::{Batch, Commit, Message, PrePrepare, Prepare, Prepared, Sequence, Signed};
use crate::proof::{Ballot, Phase, VoteUse};
use crate::state::context::{Handled, Out, OwnVote, Position, ReplicaContext};
use crate::state::record::Record;

const OUTSIDE: &str = "its slot is outside the water marks";
const ANOTHER: &str = "the primary proposed another batch for the slot before";

/// The signs of a faulty sender that were found in a COMMIT.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitFaults {
    /// The COMMIT is the sender's first vote for a slot that was decided long ago.
    pub(crate) late: bool,
    /// The COMMIT is for a batch other than the one that was decided in the same view.
    pub(crate) contradicts: bool,
}

/// A slot that was handed to the store.
#[derive(Debug)]
pub(crate) struct ExecutedSlot {
    pub(crate) sequence: Sequence,
    pub(crate) batch: Batch,
    /// Whether the primary of this view proposed the slot, and its batch is not the null request.
    pub(crate) is_progress: bool,
    /// Whether this backup accepted the slot as the closing slot of the primary's turn.
    pub(crate) closes_turn: bool,
    /// The batch that this replica had accepted in the slot, if another one was decided.
    pub(crate) displaced: Option<Batch>,
}

impl Ordering {
    /// Whether the primary may propose another batch: the window and the [`Pipeline`] have room, and no membership
    /// change is pending.
    pub(crate) fn may_propose(&self, at: &Position, ctx: &ReplicaContext) -> bool {
        self.proposed < at.high_water_mark
            && ctx.successor.is_none()
            && (self.proposed <= self.executed || self.next_overlap(ctx).is_some_and(|from| from <= ctx.now))
    }

    /// When the primary may add a slot to those in flight; `None` if no slot is in flight, or if the pipeline is full.
    pub(crate) fn next_overlap(&self, ctx: &ReplicaContext) -> Option<Time> {
        let pipeline = Pipeline::of(ctx);
        if !(1..pipeline.slots).contains(&self.proposed.0.saturating_sub(self.executed.0)) {
            return None;
        }
        let in_flight = self.slots.range(self.executed.next()..=self.proposed);
        let bytes: usize = in_flight.filter_map(|(_, slot)| slot.accepted_batch()).map(Batch::size).sum();
        (bytes < pipeline.bytes).then(|| self.proposed_at + pipeline.spacing)
    }

    /// Proposes a batch, as the primary.
    pub(crate) fn propose(
        &mut self,
        batch: Batch,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<Sequence> {
        self.proposed = self.proposed.next();
        self.proposed_at = ctx.now;
        let view = at.view;
        let sequence = self.proposed;
        let digest = batch.digest();
        let pre_prepare = ctx.signer.sign(PrePrepare { view, sequence, digest, replica: ctx.id });
        self.accept(pre_prepare, batch, at, ctx, out)
    }

    pub(crate) fn on_pre_prepare(
        &mut self,
        from: NodeId,
        (pre_prepare, batch): (Signed<PrePrepare>, Batch),
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Handled<Option<Sequence>> {
        let body = pre_prepare.body;
        if body.view == at.view && !batch.is_null() {
            self.fetches.on_proposal(body.view, body.sequence);
        }
        if body.view < at.view || body.replica == ctx.id {
            return Ok(self.keep_wanted_batch((body.sequence, body.digest), batch, at, ctx, out));
        }
        if ctx.disk.pressure().is_full() {
            return Err("the disk is full");
        }
        if ctx.disk.is_behind() {
            return Err("the disk does not keep up");
        }
        if body.sequence <= at.low_water_mark {
            // No replica votes there any more, but the batch may be missing to execute the slot.
            return Ok(self.keep_wanted_batch((body.sequence, body.digest), batch, at, ctx, out));
        }
        let in_view = at.active && body.view == at.view;
        let slot = self.slot_mut(body.sequence, at).ok_or(OUTSIDE)?;
        if let Some(kept) = slot.accepted_in(body.view) {
            return if kept.pre_prepare.body.digest == body.digest { Ok(None) } else { Err(ANOTHER) };
        }
        let first = slot.early.map(|early| early.body).filter(|early| early.view == body.view);
        if first.is_some_and(|first| first.digest != body.digest) {
            return Err(ANOTHER);
        }
        let has_batch = !batch.is_null() || body.digest == Batch::default().digest();
        if in_view && (has_batch || slot.batch(&body.digest).is_some()) {
            if has_batch {
                slot.keep_batch(body.digest, batch);
            }
            return Ok(self.accept_known(pre_prepare, at, ctx, out));
        }
        // Its view has not started here, or its batch is missing. In the current view the first PRE-PREPARE is kept,
        // because a second one is an equivocation. Of later views, the one that arrived first is kept. The others are
        // sent again when they are needed.
        let kept = slot.early.as_ref().map(|early| early.body.view);
        if kept.is_none_or(|kept| kept < at.view || in_view && kept > at.view) {
            slot.early = Some(pre_prepare);
            // Batches of later views would only fill the memory, because every replica is the primary of some of them.
            if has_batch && body.view == at.view {
                slot.keep_batch(body.digest, batch);
            }
            slot.forget_unnamed();
            if in_view {
                self.fetch_batch((body.sequence, body.digest), from, at, ctx);
            }
        }
        Ok(None)
    }

    /// Accepts a PRE-PREPARE that is part of a NEW-VIEW. Returns its sequence number if it was accepted.
    ///
    /// If this replica lacks the batch, it keeps the PRE-PREPARE for later and fetches the batch. At least one honest
    /// replica can supply the batch, because the batch was prepared in an earlier view.
    pub(crate) fn accept_again(
        &mut self,
        pre_prepare: Signed<PrePrepare>,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<Sequence> {
        let body = pre_prepare.body;
        let slot = self.slot_mut(body.sequence, at)?;
        if body.digest == Batch::default().digest() {
            slot.keep_batch(body.digest, Batch::default());
        }
        if slot.batch(&body.digest).is_some() {
            return self.accept_known(pre_prepare, at, ctx, out);
        }
        slot.early = Some(pre_prepare);
        let primary = ctx.quorum.primary(at.view);
        self.fetch_batch((body.sequence, body.digest), primary, at, ctx);
        None
    }

    /// Accepts the postponed PRE-PREPARE for slot `sequence`, if there is one for the current view. If its batch is
    /// missing, requests the batch instead.
    ///
    /// A PRE-PREPARE is postponed if it arrives before this replica has entered its view, or while the disk has a
    /// backlog.
    pub(crate) fn accept_early(
        &mut self,
        sequence: Sequence,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<Sequence> {
        let slot = self.slots.get(&sequence)?;
        let in_view = |early: &Signed<PrePrepare>| early.body.view == at.view;
        let early = slot.early.filter(|early| in_view(early) && slot.accepted_in(at.view).is_none())?;
        if slot.batch(&early.body.digest).is_some() {
            return self.accept_known(early, at, ctx, out);
        }
        self.fetch_batch((sequence, early.body.digest), early.body.replica, at, ctx);
        None
    }

    /// Handles a batch fetched from another replica for the slot `sequence`. Fails if this replica is not missing that
    /// batch.
    pub(crate) fn on_batch(
        &mut self,
        from: NodeId,
        (sequence, batch): (Sequence, Batch),
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Handled<Option<Sequence>> {
        let digest = batch.digest();
        if !self.lacks(sequence, &digest, at.view) {
            return Err("it was not requested");
        }
        self.fetches.on_answer(from, (sequence, batch.size()), self.executed, ctx);
        Ok(self.keep_wanted_batch((sequence, digest), batch, at, ctx, out))
    }

    /// Stores `batch` if slot `sequence` is missing it and it matches `digest`.
    ///
    /// If a PRE-PREPARE was waiting for the batch, also tries to accept that PRE-PREPARE.
    fn keep_wanted_batch(
        &mut self,
        (sequence, digest): (Sequence, Digest),
        batch: Batch,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<Sequence> {
        if !self.lacks(sequence, &digest, at.view) || batch.digest() != digest {
            return None;
        }
        let slot = self.slots.get_mut(&sequence)?;
        slot.keep_batch(digest, batch);
        let early = slot.early.filter(|early| early.body.digest == digest && early.body.view == at.view)?;
        let may_accept = at.active && !ctx.disk.is_behind() && slot.accepted_in(at.view).is_none();
        if may_accept { self.accept_known(early, at, ctx, out) } else { None }
    }

    /// Accepts a PRE-PREPARE of the current view if its batch is known.
    fn accept_known(
        &mut self,
        pre_prepare: Signed<PrePrepare>,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<Sequence> {
        let body = pre_prepare.body;
        let batch = self.slots.get(&body.sequence)?.batch(&body.digest)?.clone();
        self.accept(pre_prepare, batch, at, ctx, out)
    }

    /// Accepts a PRE-PREPARE of the current view. From now on, this replica signs nothing else for the slot in this
    /// view.
    fn accept(
        &mut self,
        pre_prepare: Signed<PrePrepare>,
        batch: Batch,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<Sequence> {
        let body = pre_prepare.body;
        assert!(at.active && body.view == at.view, "a PRE-PREPARE is accepted in its own view");
        let slot = self.slot_mut(body.sequence, at)?;
        if slot.decided.is_some_and(|decided| decided != body.digest) {
            // This takes more than f Byzantine replicas. This replica must not become another one.
            let why = "another batch was decided for the slot";
            out.trace.push(TraceEvent::Ignored { from: body.replica, kind: "PrePrepare", why });
            return None;
        }
        assert!(slot.accepted_in(body.view).is_none(), "a slot is accepted once in a view");
        slot.keep_batch(body.digest, batch.clone());
        let logged = slot.take_for_log(&body.digest);
        let lsn = ctx.write(Record::PrePrepare { pre_prepare, batch: logged }, out);
        slot.accept(Accepted { pre_prepare, lsn });
        if body.replica == ctx.id {
            ctx.count_once_durable(lsn, OwnVote::PrePrepare(body.sequence));
            // A new view repeats all slots since the checkpoint. A quorum has the batches of the decided slots already.
            let batch = if slot.decided.is_some() { Batch::default() } else { batch };
            ctx.broadcast(&Message::PrePrepare { pre_prepare, batch }, lsn, out);
        } else if ctx.is_voter() {
            let prepare = ctx.own_prepare(&body);
            ctx.count_once_durable(lsn, OwnVote::Prepare(prepare));
            ctx.broadcast(&Message::Prepare(prepare), lsn, out);
        }
        (body.sequence > self.executed).then_some(body.sequence)
    }

    /// Adds this replica's own PREPARE to its slot, now that the vote is durable. Returns `false` if the slot is gone
    /// or has moved on to another view.
    pub(crate) fn count_own_prepare(&mut self, prepare: &Signed<Prepare>) -> bool {
        let Prepare { view, sequence, .. } = prepare.body;
        let accepted = |slot: &&mut Slot| slot.accepted_in(view).is_some();
        let slot = self.slots.get_mut(&sequence).filter(accepted);
        slot.map(|slot| slot.keep_prepare(prepare)).is_some()
    }

    /// Records a PREPARE from another replica.
    pub(crate) fn on_prepare(
        &mut self,
        prepare: &Signed<Prepare>,
        vote_use: VoteUse,
        at: &Position,
    ) -> Handled {
        let body = prepare.body;
        let slot = self.slot_mut(body.sequence, at).ok_or(OUTSIDE)?;
        match vote_use {
            VoteUse::Counts => slot.keep_prepare(prepare),
            VoteUse::Surplus => slot.note_surplus(body.replica, body.into()),
        }
        Ok(())
    }

    /// Returns the prepared certificate if the slot has just become prepared in this view (TOCS §4.3). That takes a
    /// PRE-PREPARE that is durable here, and matching PREPAREs from Q - 1 backups.
    pub(crate) fn new_certificate(
        &self,
        sequence: Sequence,
        at: &Position,
        ctx: &ReplicaContext,
    ) -> Option<Prepared> {
        let slot = self.slots.get(&sequence).filter(|_| at.active && ctx.is_voter())?;
        if slot.is_prepared_in(at.view) {
            return None;
        }
        let accepted = slot.accepted_in(at.view).filter(|accepted| ctx.disk.is_durable(accepted.lsn))?;
        slot.certificate(&ctx.quorum, &accepted.pre_prepare)
    }

    /// A slot has prepared: sends this replica's COMMIT once the certificate is durable.
    pub(crate) fn commit(&mut self, prepared: Prepared, ctx: &mut ReplicaContext, out: &mut Out) {
        let view = prepared.view();
        let sequence = prepared.sequence();
        let digest = prepared.digest();
        let backups = prepared.prepares.iter().map(|prepare| prepare.body.replica);
        let mut voters: Vec<_> = backups.chain([prepared.pre_prepare.body.replica]).collect();
        voters.sort();
        out.trace.push(TraceEvent::Quorum(QuorumReached {
            phase: MessagePhase::Accept,
            votes: "matching votes",
            voters,
            of: ctx.quorum.n(),
            effect: "prepares",
            elects: false,
            epoch: view.into(),
            index: Some(Index(sequence.0)),
        }));
        let lsn = ctx.write(Record::Prepared(prepared.clone()), out);
        let slot = self.slots.entry(sequence).or_default();
        slot.prepared = Some(prepared);
        slot.prepared_lsn = lsn;
        ctx.reached_quorums.insert(Ballot { phase: Phase::Prepare, view, sequence, digest });
        let commit = ctx.own_commit(view, sequence, digest);
        ctx.broadcast(&Message::Commit(commit), lsn, out);
        ctx.count_once_durable(lsn, OwnVote::Commit(commit));
    }

    /// Adds this replica's own COMMIT to its slot, now that the prepared certificate is durable. Returns `false` if the
    /// slot is gone or has prepared in another view.
    pub(crate) fn count_own_commit(&mut self, commit: &Signed<Commit>) -> bool {
        let Commit { view, sequence, .. } = commit.body;
        let prepared = |slot: &&mut Slot| slot.is_prepared_in(view);
        let slot = self.slots.get_mut(&sequence).filter(prepared);
        slot.map(|slot| slot.keep_commit(commit)).is_some()
    }

    /// Records a COMMIT from another replica.
    ///
    /// A quorum of matching COMMITs decides a slot even if they are not from this replica's current view. This lets a
    /// replica keep executing slots after it has missed a view change, or has started one alone.
    pub(crate) fn on_commit(
        &mut self,
        from: NodeId,
        commit: &Signed<Commit>,
        vote_use: VoteUse,
        at: &Position,
        ctx: &ReplicaContext,
    ) -> Handled<CommitFaults> {
        let body = commit.body;
        let patience = (ctx.options.request_timer() / 2).max(ctx.patience.least_timeout());
        if ctx.configurations.of_slot(body.sequence).after() != body.view.config_index() {
            return Err("its view is one of former members, who do not order this slot");
        }
        let slot = self.slot_to_decide(body.sequence, at).ok_or(OUTSIDE)?;
        let contradicts = slot.is_contradicted_by(&body);
        let late = from == body.replica && slot.is_late(from, ctx.now, patience);
        match vote_use {
            VoteUse::Counts => slot.keep_commit(commit),
            VoteUse::Surplus => slot.note_surplus(body.replica, body.into()),
        }
        Ok(CommitFaults { late, contradicts })
    }

    /// Decides a slot if a quorum has sent matching COMMITs (committed-local, TOCS §4.3).
    ///
    /// Returns `None` unless this call decides the slot. Otherwise returns the replicas whose COMMITs contradict the
    /// decision. If the batch is missing, it is fetched. The peer `from` has sent the last COMMIT.
    pub(crate) fn try_decide(
        &mut self,
        sequence: Sequence,
        from: NodeId,
        at: &Position,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) -> Option<Vec<NodeId>> {
        let slot = self.slots.get_mut(&sequence).filter(|slot| slot.decided.is_none())?;
        let quorum = &ctx.configurations.of_slot(sequence).quorum;
        let (view, digest) = slot.decision(quorum)?;
        slot.deciding = slot.commits_for(view, digest);
        out.trace.push(TraceEvent::Quorum(QuorumReached {
            phase: MessagePhase::Commit,
            votes: "COMMITs",
            voters: slot.deciding.iter().map(|commit| commit.body.replica).collect(),
            of: quorum.n(),
            effect: "commits",
            elects: false,
            epoch: view.into(),
            index: Some(Index(sequence.0)),
        }));
        if slot.batch(&digest).is_none() && digest == Batch::default().digest() {
            slot.keep_batch(digest, Batch::default());
        }
        slot.decided = Some(digest);
        slot.decided_at = Some(ctx.now);
        ctx.reached_quorums.insert(Ballot { phase: Phase::Commit, view, sequence, digest });
        let known = slot.batch(&digest).is_some();
        if known {
            slot.forget_unnamed();
        }
        let differs = |commit: &&Signed<Commit>| slot.is_contradicted_by(&commit.body);
        let dissenters = slot.commits.values().filter(differs).map(|commit| commit.body.replica).collect();
        let source = [from]
            .into_iter()
            .chain(slot.commits.keys().copied())
            .find(|id| ctx.is_peer(*id))
            .filter(|_| !known);
        if let Some(source) = source {
            self.fetch_batch((sequence, digest), source, at, ctx);
        }
        Some(dissenters)
    }

    /// Hands the next slot to the store, if it is decided. Requests a digest of the state if a checkpoint is due.
    pub(crate) fn execute_next(
        &mut self,
        at: &Position,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<ExecutedSlot> {
        if ctx.successor.is_some() {
            return None; // The current configuration has ended with the last slot.
        }
        let sequence = self.executed.next();
        let slot = self.slots.get_mut(&sequence)?;
        let digest = slot.decided?;
        let batch = slot.batch(&digest)?.clone();
        if ctx.disk.is_behind() || ctx.disk.pressure().is_full() && slot.needs_log(&digest) {
            return None;
        }
        if ctx.disk.pressure() == Pressure::Slow && sequence <= at.low_water_mark {
            return None; // The others can read their logs faster than the store executes them.
        }
        let configuration = ctx.configurations.configuration_after(sequence, &batch);
        if !std::mem::replace(&mut slot.decision_logged, true) {
            let commits = slot.deciding.clone();
            ctx.write(
                Record::Decision { sequence, commits, configuration: configuration.as_deref().cloned() },
                out,
            );
            let batch = slot.take_for_log(&digest);
            ctx.write(Record::Committed { sequence, digest, batch }, out);
        }
        self.executed = sequence;
        let is_of_view = at.active && slot.accepted_in(at.view).is_some();
        let is_progress = is_of_view && !batch.is_null();
        let displaced = slot.accepted_batch().filter(|other| **other != batch).cloned();
        // The null requests up to `proposed` only fill the gaps of the NEW-VIEW.
        let closes_turn = is_of_view && batch.is_null() && displaced.is_none() && sequence > self.proposed;
        let ends = configuration.as_ref().is_some_and(|next| next.index > ctx.configuration.index);
        ctx.successor = configuration.clone().filter(|_| ends);
        self.bytes_since_checkpoint += batch.command_bytes();
        // New members start from this state, even if the slot is only executed again after a restart. A null request
        // closes a turn, and the next view starts from its state. After a restart, the count of bytes may be too low up
        // to the low water mark, which is known to be a checkpoint.
        let is_checkpoint = configuration.is_some()
            || batch.is_null()
            || sequence.0.is_multiple_of(ctx.options.checkpoint_interval)
            || self.bytes_since_checkpoint >= ctx.options.checkpoint_bytes()
            || sequence == at.low_water_mark;
        if is_checkpoint {
            self.bytes_since_checkpoint = 0;
        }
        out.committed.push(Committed { configuration, ..committed(sequence, &batch) });
        if is_checkpoint && sequence >= at.low_water_mark {
            out.checkpoint = Some(Index(sequence.0));
            self.more = true;
        }
        Some(ExecutedSlot { sequence, batch, is_progress, closes_turn, displaced })
    }

    /// Clears the [`has_more`](Self::has_more) flag, before the next decided slots are executed.
    pub(crate) fn begin_execution(&mut self) {
        self.more = false;
    }
}

/// Converts the batch committed at `sequence` into the protocol-independent form that the state machine executes.
pub(crate) fn committed(sequence: Sequence, batch: &Batch) -> Committed {
    let proposals = batch.0.iter().flat_map(|request| request.body.proposals());
    Committed::new(Index(sequence.0), crate::EPOCH, proposals.collect())
}
