//! [`Ordering`]: the slots that a replica keeps, and how far it has come with them.

use std::collections::BTreeMap;

use consensusctl_core::{Digest, Lsn, NodeId, Time};

use super::fetch::Fetches;
use super::slot::{Accepted, Slot};
use crate::message::{Batch, NewView, Prepared, Sequence, View};
use crate::state::context::{OwnVote, Position, ReplicaContext};

/// The state of the three-phase agreement for each sequence number (slot), and the progress of execution.
#[derive(Debug)]
pub(crate) struct Ordering {
    /// The state of each slot in memory, up to the high water mark.
    ///
    /// A slot is kept until it is both executed and covered by the second-to-last stable checkpoint.
    pub(super) slots: BTreeMap<Sequence, Slot>,
    /// The last slot that this replica proposed, as the primary of the view.
    pub(super) proposed: Sequence,
    /// When this replica last proposed a slot.
    pub(super) proposed_at: Time,
    /// The last slot that was handed to the store.
    pub(super) executed: Sequence,
    /// The size of the commands that were handed to the store since the last checkpoint, in bytes. After a restart, the
    /// count is correct only from the low water mark on.
    pub(super) bytes_since_checkpoint: usize,
    /// The last slot that the store has executed.
    applied: Sequence,
    /// Whether there may be decided slots that are ready but have not been executed yet.
    ///
    /// Set after a restart, and when execution pauses to take a checkpoint.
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

    /// Whether more decided slots may be ready to execute.
    ///
    /// This is the case after a restart, and when execution has stopped early to take a checkpoint.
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

    /// The prepared certificates for the slots above `checkpoint`: the set P of a VIEW-CHANGE (TOCS §4.5).
    pub(crate) fn prepared_above(&self, checkpoint: Sequence) -> Vec<Prepared> {
        let above = self.slots.range(checkpoint.next()..);
        above.filter_map(|(_, slot)| slot.prepared.clone()).collect()
    }

    /// Whether a slot is decided and this replica has its batch. The decision alone is not enough, because peers may
    /// already have discarded the batch.
    pub(crate) fn can_execute(&self, sequence: Sequence) -> bool {
        self.slots
            .get(&sequence)
            .is_some_and(|slot| slot.decided.is_some_and(|digest| slot.batch(&digest).is_some()))
    }

    /// The batch that this replica accepted last in a slot.
    pub(crate) fn accepted_batch(&self, sequence: Sequence) -> Option<&Batch> {
        self.slots.get(&sequence)?.accepted_batch()
    }

    /// Records that the store has executed all slots up to `applied`.
    pub(crate) fn on_applied(&mut self, applied: Sequence) {
        self.applied = applied;
    }

    /// Continues after `sequence`, because a snapshot up to that slot has been installed.
    pub(crate) fn on_installed(&mut self, sequence: Sequence) {
        self.executed = sequence;
        self.bytes_since_checkpoint = 0;
        self.applied = sequence;
        self.propose_above(sequence);
    }

    /// Ensures that this replica's next proposal as primary gets a sequence number above `sequence`.
    pub(crate) fn propose_above(&mut self, sequence: Sequence) {
        self.proposed = self.proposed.max(sequence);
    }

    /// Handles a membership change at slot `after`: drops all later slots, and returns the batches that this replica
    /// had accepted in them.
    pub(crate) fn reconfigure(&mut self, after: Sequence) -> Vec<Batch> {
        let void = self.slots.split_off(&after.next());
        self.proposed = after;
        void.values().filter_map(Slot::accepted_batch).cloned().collect()
    }

    /// Starts a new view, whose NEW-VIEW covers the slots up to `last`. New proposals continue after `last`.
    pub(crate) fn begin_view(&mut self, last: Sequence) {
        self.proposed = last;
        // The new view asks for votes on slots that were decided long ago. Those votes are not late.
        self.slots.values_mut().for_each(|slot| slot.decided_at = None);
    }

    /// Returns the slot for `sequence`, creating it if necessary; `None` if `sequence` is outside the water marks.
    pub(super) fn slot_mut(&mut self, sequence: Sequence, at: &Position) -> Option<&mut Slot> {
        at.is_in_window(sequence).then(|| self.slots.entry(sequence).or_default())
    }

    /// Returns the slot in which to record a COMMIT, creating it if necessary; `None` if `sequence` is out of range.
    ///
    /// To let a lagging replica catch up, the range includes unexecuted slots below the low water mark. These must be
    /// within one window of that mark or of the last executed slot.
    pub(super) fn slot_to_decide(&mut self, sequence: Sequence, at: &Position) -> Option<&mut Slot> {
        let recent = sequence.0 > at.low_water_mark.0.saturating_sub(at.window());
        let late = sequence > self.executed && sequence <= at.low_water_mark;
        let late = late && (recent || self.is_due_soon(sequence, at));
        (late || at.is_in_window(sequence)).then(|| self.slots.entry(sequence).or_default())
    }

    /// Whether `sequence` is ahead of this replica's last executed slot, by at most the width of the water mark window.
    fn is_due_soon(&self, sequence: Sequence, at: &Position) -> bool {
        self.executed < sequence && sequence.0 <= self.executed.0 + at.window()
    }

    /// Drops the slots up to and including `floor` from memory.
    ///
    /// Also drops unexecuted slots that are at least two windows below the low water mark, because a replica that lags
    /// so far has to catch up by other means. The slots that are next to be executed are exempt from this.
    pub(crate) fn forget(&mut self, floor: Sequence, at: &Position) {
        while let Some(slot) = self.slots.first_entry().filter(|slot| *slot.key() <= floor) {
            slot.remove();
        }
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

/// Fetching missing batches from other replicas.
impl Ordering {
    /// Marks a batch for fetching if its slot needs it and lacks it. The peer `source` probably has the batch.
    pub(super) fn fetch_batch(
        &mut self,
        (sequence, digest): (Sequence, Digest),
        source: NodeId,
        at: &Position,
        ctx: &ReplicaContext,
    ) {
        if self.lacks(sequence, &digest, at.view) {
            self.fetches.want(sequence, digest, source, ctx.now);
        }
    }

    /// Whether slot `sequence` needs the batch with this `digest`, and does not have it yet.
    ///
    /// An undecided slot needs the batch of its pending PRE-PREPARE for `view`. A decided slot needs only the decided
    /// batch, so that a Byzantine replica cannot displace that batch with another proposal.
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
    /// Restores the ordering state from the `slots` that were read from the log, and drops those that are no longer
    /// needed.
    ///
    /// Slots above the low water mark are kept even if the snapshot covers them, which happens if the snapshot reached
    /// the disk before its stable checkpoint did. The replica still votes in these slots, so it must know its earlier
    /// votes. Those votes are counted again with the first input.
    pub(crate) fn recover(
        slots: BTreeMap<Sequence, Slot>,
        executed: Sequence,
        new_view: Option<&NewView>,
        at: &Position,
        ctx: &mut ReplicaContext,
    ) -> Self {
        let fetches = Fetches::default();
        let mut ordering = Self {
            slots,
            proposed: Sequence::ZERO,
            proposed_at: ctx.now,
            executed,
            bytes_since_checkpoint: 0,
            applied: executed,
            more: true,
            fetches,
        };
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

    /// Counts this replica's own votes again after a restart.
    ///
    /// This lets a sole voter, whose own vote is a quorum, finish the slots that were in progress.
    fn recount_own_votes(&mut self, view: View, ctx: &mut ReplicaContext) {
        for (sequence, slot) in &mut self.slots {
            if let Some(Accepted { pre_prepare, .. }) = slot.accepted_in(view) {
                let vote = if pre_prepare.body.replica == ctx.id {
                    OwnVote::PrePrepare(*sequence)
                } else {
                    OwnVote::Prepare(ctx.own_prepare(&pre_prepare.body))
                };
                ctx.count_once_durable(Lsn::ZERO, vote);
            }
            // A COMMIT with a newer key would be invalid in the certificate's view.
            if let Some(prepared) = slot.prepared.as_ref().filter(|prepared| ctx.has_key_of(prepared.view()))
            {
                let commit = ctx.own_commit(prepared.view(), *sequence, prepared.digest());
                ctx.count_once_durable(Lsn::ZERO, OwnVote::Commit(commit));
            }
            slot.keep_null_batch();
        }
    }

    /// Restores the PRE-PREPAREs in the current view's NEW-VIEW that the replica had not accepted before it restarted.
    ///
    /// They have no log records of their own, because their batches were missing or the replica crashed before logging
    /// them.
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
