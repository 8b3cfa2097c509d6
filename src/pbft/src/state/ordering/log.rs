//! [`Ordering`]: the slots that a replica keeps, and how far it has come with them.

use std::collections::BTreeMap;

use consensusctl_core::{Digest, Lsn, NodeId};

use super::fetch::Fetches;
use super::slot::{Accepted, Slot};
use crate::message::{Batch, NewView, Prepared, Sequence, View};
use crate::state::context::{Context, Out, OwnVote, Position};

/// The slots of a replica.
#[derive(Debug)]
pub(crate) struct Ordering {
    /// What is known about the slots above `executed` or above the second-to-last stable checkpoint, whichever is
    /// lower, up to the high water mark.
    pub(super) slots: BTreeMap<Sequence, Slot>,
    /// The last slot that this replica proposed, as the primary of the view.
    pub(super) proposed: Sequence,
    /// The last slot that was handed to the store.
    pub(super) executed: Sequence,
    /// The last slot that the store has executed.
    applied: Sequence,
    /// Whether more decided slots can be handed to the store after the checkpoint that the last call requested.
    pub(super) more: bool,
    pub(super) fetches: Fetches,
}

impl Ordering {
    /// The last slot that was handed to the store.
    pub(crate) fn executed(&self) -> Sequence {
        self.executed
    }

    /// The last slot that the store has executed.
    pub(crate) fn applied(&self) -> Sequence {
        self.applied
    }

    /// The last slot that this replica proposed, as the primary of the view.
    pub(crate) fn proposed(&self) -> Sequence {
        self.proposed
    }

    /// Whether more decided slots can be handed to the store after the checkpoint that the last call requested.
    pub(crate) fn has_more(&self) -> bool {
        self.more
    }

    /// The slots that are kept, in order.
    pub(crate) fn slots(&self) -> &BTreeMap<Sequence, Slot> {
        &self.slots
    }

    /// The last slot that was accepted or executed.
    pub(crate) fn last(&self) -> Sequence {
        let accepted = self.slots.iter().rev().find(|(_, slot)| slot.accepted.is_some());
        accepted.map_or(self.executed, |(sequence, _)| (*sequence).max(self.executed))
    }

    /// The last slot that has prepared here in any view, or was executed.
    pub(crate) fn last_prepared(&self) -> Sequence {
        let prepared =
            self.slots.range(self.executed.next()..).rev().find(|(_, slot)| slot.prepared.is_some());
        prepared.map_or(self.executed, |(sequence, _)| *sequence)
    }

    /// P: the certificates above a checkpoint (TOCS §4.5).
    pub(crate) fn prepared_above(&self, checkpoint: Sequence) -> Vec<Prepared> {
        let above = self.slots.range(checkpoint.next()..);
        above.filter_map(|(_, slot)| slot.prepared.clone()).collect()
    }

    /// Whether a slot can be executed, because it is decided and its batch is here. A replica that has the checkpoint
    /// may no longer have the batch.
    pub(crate) fn can_execute(&self, sequence: Sequence) -> bool {
        self.slots
            .get(&sequence)
            .is_some_and(|slot| slot.decided.is_some_and(|digest| slot.batch(&digest).is_some()))
    }

    /// The batch that this replica accepted last in a slot.
    pub(crate) fn accepted_batch(&self, sequence: Sequence) -> Option<&Batch> {
        self.slots.get(&sequence)?.accepted_batch()
    }

    /// The store has executed the slots up to `applied`.
    pub(crate) fn on_applied(&mut self, applied: Sequence) {
        self.applied = applied;
    }

    /// A fetched state has replaced this replica's own.
    pub(crate) fn on_installed(&mut self, sequence: Sequence) {
        self.executed = sequence;
        self.applied = sequence;
        self.propose_above(sequence);
    }

    /// A primary proposes nothing more up to this slot, because it is settled.
    pub(crate) fn propose_above(&mut self, sequence: Sequence) {
        self.proposed = self.proposed.max(sequence);
    }

    /// A configuration begins after this slot. What the former members have ordered above the slot is void. Returns the
    /// batches that this replica had accepted there.
    pub(crate) fn reconfigure(&mut self, after: Sequence) -> Vec<Batch> {
        let void = self.slots.split_off(&after.next());
        self.proposed = after;
        void.values().filter_map(Slot::accepted_batch).cloned().collect()
    }

    /// A new view starts: its primary continues after the slots that are proposed again.
    pub(crate) fn begin_view(&mut self, last: Sequence) {
        self.proposed = last;
    }

    /// The slot, created if necessary; `None` if it is outside the window.
    pub(super) fn slot_mut(&mut self, sequence: Sequence, at: &Position) -> Option<&mut Slot> {
        at.is_in_window(sequence).then(|| self.slots.entry(sequence).or_default())
    }

    /// The slot for a COMMIT, created if necessary. The slot may also be below the window if this replica has not
    /// executed it yet and it is either recent or due soon. A replica that has fetched a state catches up by executing
    /// what follows it.
    pub(super) fn slot_to_decide(&mut self, sequence: Sequence, at: &Position) -> Option<&mut Slot> {
        let recent = sequence.0 > at.low_water_mark.0.saturating_sub(at.window());
        let late = sequence > self.executed && sequence <= at.low_water_mark;
        let late = late && (recent || self.is_due_soon(sequence, at));
        (late || at.is_in_window(sequence)).then(|| self.slots.entry(sequence).or_default())
    }

    /// Whether a slot is one of the next to be executed here.
    fn is_due_soon(&self, sequence: Sequence, at: &Position) -> bool {
        self.executed < sequence && sequence.0 <= self.executed.0 + at.window()
    }

    /// Drops the slots that no replica needs any more: those up to `floor`, which are executed here and below the
    /// checkpoint since which batches are kept. The later slots help replicas that are slightly behind, which then need
    /// not fetch a whole state. A slot that was never decided here is dropped when the window has moved on by twice its
    /// width, unless it is one of the next to execute: by then, this replica has to fetch a state in any case.
    pub(crate) fn forget(&mut self, floor: Sequence, at: &Position) {
        self.slots = self.slots.split_off(&floor.next());
        let lost = at.lost();
        if self.slots.first_key_value().is_some_and(|(first, _)| *first <= lost) {
            let mut slots = std::mem::take(&mut self.slots);
            slots.retain(|sequence, slot| {
                *sequence > lost || slot.decision_logged || self.is_due_soon(*sequence, at)
            });
            self.slots = slots;
        }
    }
}

/// Batches that are missing.
impl Ordering {
    /// Requests a batch if its slot lacks it, starting with the replica that named it.
    pub(super) fn fetch_batch(
        &mut self,
        (sequence, digest): (Sequence, Digest),
        source: NodeId,
        at: &Position,
        ctx: &Context,
        out: &mut Out,
    ) {
        if self.lacks(sequence, &digest, at.view) {
            self.fetches.request(sequence, digest, source, ctx, out);
        }
    }

    /// Requests overdue batches again, from other replicas.
    pub(crate) fn fetch_again(&mut self, at: &Position, ctx: &Context, out: &mut Out) {
        let mut fetches = std::mem::take(&mut self.fetches);
        fetches.repeat(|sequence, digest| self.lacks(sequence, digest, at.view), ctx, out);
        self.fetches = fetches;
    }

    /// Whether a slot needs this batch and does not have it. A decided slot needs only the decided batch, so that a
    /// Byzantine replica's proposal cannot take its place. Batches of later views are not needed yet.
    pub(super) fn lacks(&self, sequence: Sequence, digest: &Digest, view: View) -> bool {
        self.slots.get(&sequence).is_some_and(|slot| {
            let early = slot.early.filter(|early| early.body.view == view);
            let early = early.map(|early| early.body.digest);
            slot.decided.or(early) == Some(*digest) && slot.batch(digest).is_none()
        })
    }
}

/// Recovery after a crash.
impl Ordering {
    /// Starts with the slots that the records on disk describe. Drops the slots that the saved state covers, and the
    /// slots that the window has left behind: while there is no room for a newer snapshot, the log keeps the records of
    /// all of them. This replica's own votes are durable, so they count again with the first input. The saved state may
    /// be ahead of the last stable checkpoint in the log, because either of them can reach the disk first. The replica
    /// votes in all slots above the low water mark, so it must know its earlier votes there.
    pub(crate) fn recover(
        slots: BTreeMap<Sequence, Slot>,
        executed: Sequence,
        new_view: Option<&NewView>,
        at: &Position,
        ctx: &mut Context,
    ) -> Self {
        let fetches = Fetches::default();
        let mut ordering =
            Self { slots, proposed: Sequence::ZERO, executed, applied: executed, more: true, fetches };
        ordering.forget(executed.min(at.low_water_mark), at);
        ordering.resume_new_view(new_view, at);
        let last = ordering.slots.iter().filter(|(_, slot)| slot.accepted_in(at.view).is_some());
        let last = last.map(|(sequence, _)| *sequence).max().unwrap_or_default();
        let begun = new_view.and_then(|new_view| new_view.pre_prepares.last());
        let begun = begun.map_or(Sequence::ZERO, |last| last.body.sequence);
        ordering.proposed = last.max(begun).max(at.low_water_mark).max(executed);
        ordering.recount_own_votes(at.view, ctx);
        ordering
    }

    /// Counts this replica's own votes again after a restart. A replica that is its own quorum needs no other votes to
    /// go on.
    fn recount_own_votes(&mut self, view: View, ctx: &mut Context) {
        for (sequence, slot) in &mut self.slots {
            if let Some(Accepted { pre_prepare, .. }) = slot.accepted_in(view) {
                let vote = if pre_prepare.body.replica == ctx.id {
                    OwnVote::PrePrepare(*sequence)
                } else {
                    OwnVote::Prepare(ctx.own_prepare(&pre_prepare.body))
                };
                ctx.count_once_durable(Lsn::ZERO, vote);
            }
            if let Some(prepared) = &slot.prepared {
                let commit = ctx.own_commit(prepared.view(), *sequence, prepared.digest());
                ctx.count_once_durable(Lsn::ZERO, OwnVote::Commit(commit));
            }
            slot.keep_null_batch();
        }
    }

    /// Restores the PRE-PREPAREs from the NEW-VIEW of this view that have no record of their own: the crash came first,
    /// or their batch was missing.
    fn resume_new_view(&mut self, new_view: Option<&NewView>, at: &Position) {
        let Some(new_view) = new_view.filter(|_| at.active) else { return };
        for &pre_prepare in &new_view.pre_prepares {
            if let Some(slot) = self.slot_mut(pre_prepare.body.sequence, at)
                && slot.accepted_in(pre_prepare.body.view).is_none()
            {
                slot.early = Some(pre_prepare);
            }
        }
    }
}
