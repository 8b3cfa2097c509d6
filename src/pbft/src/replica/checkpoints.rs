//! Connects the checkpoints with the slots, the other replicas, and the state transfer.

use consensusctl_core::{Digest, Lsn, SnapshotMeta};

use super::Replica;
use crate::message::{Checkpoint, Sequence, Signed, Stable};
use crate::state::context::Out;
use crate::state::observers::Symptom;

impl Replica {
    /// Handles the newly computed `digest` of this replica's state at the checkpoint `sequence`.
    pub(super) fn on_checkpointed(&mut self, sequence: Sequence, digest: Digest, out: &mut Out) {
        if sequence > self.ordering.executed() {
            return; // The state was discarded by a repair.
        }
        self.checkpoints.on_computed(sequence, digest, &mut self.ctx, out);
        if sequence <= self.checkpoints.low_water_mark() {
            self.compare_with_stable(out);
        } else if let Some(stable) = self.checkpoints.confirmed(sequence, &self.ctx) {
            self.follow_stable(stable, out);
        }
    }

    pub(super) fn on_checkpoint(&mut self, checkpoint: Signed<Checkpoint>, out: &mut Out) {
        if checkpoint.body.replica != self.ctx.id
            && let Some(stable) = self.checkpoints.on_checkpoint(checkpoint, &self.ctx)
        {
            self.follow_stable(stable, out);
        }
    }

    /// Adopts a stable checkpoint, unless too many writes are waiting for the disk.
    ///
    /// Ignoring the checkpoint keeps the window of accepted sequence numbers from advancing, which bounds memory use
    /// while the disk is slow. The replica can adopt the checkpoint later, because its peers resend the proof. If it is
    /// the only voter, it counts its own CHECKPOINT again.
    pub(super) fn follow_stable(&mut self, stable: Stable, out: &mut Out) {
        if !self.ctx.disk.is_behind() {
            self.become_stable(stable, out);
        }
    }

    /// Handles a new stable checkpoint.
    ///
    /// Advances the water marks, and discards the slots up to the checkpoint unless lagging replicas still need them.
    pub(super) fn become_stable(&mut self, stable: Stable, out: &mut Out) {
        let sequence = stable.sequence();
        let previous = self.checkpoints.low_water_mark();
        // If it names members that this replica does not know, it first has to learn about them.
        let is_known = stable.configuration() == Some(self.ctx.configuration_digest(sequence));
        if sequence <= previous || !is_known {
            return;
        }
        let fetching = self.peers.fetching(&self.ctx);
        let proof = stable.clone();
        for id in self.checkpoints.become_stable(stable, &fetching, &mut self.ctx, out) {
            self.suspicions.suspect(id, Symptom::WrongCheckpoint, &self.ctx);
        }
        self.compare_with_stable(out);
        self.forget_slots();
        self.ordering.propose_above(sequence);
        self.follow_successor(&proof, out);
        self.consider_transfer(out);
    }

    /// Compares this replica's own state with the stable state if both are known, and replaces the replica's state if
    /// it is wrong.
    fn compare_with_stable(&mut self, out: &mut Out) {
        if self.checkpoints.is_state_wrong(&mut self.ctx, out) {
            self.consider_transfer(out);
        }
    }

    /// Handles a snapshot that has become durable: lets the log be truncated, and starts the next snapshot if one is
    /// due.
    pub(super) fn on_saved(&mut self, meta: SnapshotMeta, out: &mut Out) {
        if self.checkpoints.on_saved(meta, out) {
            self.retain_needed(out);
        }
        // Enough may have been written in the meantime for the next one.
        self.compare_with_stable(out);
    }

    /// Lets the log delete the records that are no longer needed after a snapshot.
    ///
    /// The records of the view, the checkpoints and the evidence must survive, so they are first appended to the log
    /// again. They may be large, so the whole step is postponed while the disk has a backlog.
    pub(super) fn retain_needed(&mut self, out: &mut Out) {
        self.ctx.disk.retention_due = self.ctx.disk.is_behind();
        if self.ctx.disk.retention_due {
            return;
        }
        self.ctx.disk.written_again = self.ctx.disk.last().next();
        self.views.write_again(&mut self.ctx, out);
        self.checkpoints.write_again(&mut self.ctx, out);
        self.detector.write_again(&mut self.ctx, out);
        out.retain_from = Some(self.ctx.disk.forget(self.last_unneeded()));
    }

    /// Lets the log delete old slots that no peer needs any more.
    ///
    /// A peer stops needing old slots when it catches up, or when it falls too far behind to catch up from the log.
    pub(super) fn trim_log(&mut self, out: &mut Out) {
        let last = self.last_unneeded();
        if self.ctx.disk.written_again == Lsn::ZERO && self.checkpoints.saved() > Sequence::ZERO {
            // After a restart, the log keeps all that it has, and it is not known where the view and the proofs are.
            self.retain_needed(out);
        } else if last > self.ctx.disk.archive.base() {
            out.retain_from = Some(self.ctx.disk.forget(last));
        }
    }

    /// The last slot that may be deleted from the log. The snapshot on disk must cover the slot, no peer may still need
    /// it, and at least `keep_log_bytes` of log before the snapshot are retained.
    fn last_unneeded(&self) -> Sequence {
        let disk = &self.ctx.disk;
        let tail = self.ctx.options.keep_log_bytes.max(disk.snapshot_size.tail());
        let last = disk.archive.before_tail(self.checkpoints.saved(), tail);
        self.peers.oldest_needed(&self.ctx).map_or(last, |needed| needed.min(last))
    }
}
