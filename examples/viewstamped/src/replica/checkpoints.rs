//! Checkpoints (§5.1), which keep the log short. The engine takes and saves them; the replica only says when.

use std::collections::BTreeSet;

use consensusctl_core::{NodeId, Pressure, Release, SnapshotSize, Time, TraceEvent};

use super::Replica;
use super::normal::MAX_UNCOMMITTED_BYTES;
use crate::{OpNumber, Out};

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The last operation in the newest durable checkpoint.
    pub(super) newest: OpNumber,
    /// The size of the newest durable checkpoint.
    pub(super) size: SnapshotSize,
    /// Whether the engine is taking the next checkpoint.
    is_taking: bool,
    /// When another replica last asked for state.
    pub(super) served_at: Option<Time>,
    /// The replicas for which a piece of a checkpoint is being read.
    pub(super) reading_for: BTreeSet<NodeId>,
}

impl Checkpoints {
    pub(super) fn new(newest: OpNumber, size: SnapshotSize) -> Self {
        Self { newest, size, ..Self::default() }
    }
}

/// Saves the checkpoint that the engine has taken. The copy in memory is needed only until it is saved.
pub(super) fn save(op_number: OpNumber, out: &mut Out) {
    out.save = Some(op_number);
    out.release = Some(Release::below(op_number.next()));
}

impl Replica {
    pub(super) fn checkpoint_if_due(&mut self, out: &mut Out) {
        let executed =
            self.log.bytes_after(self.checkpoints.newest) - self.log.bytes_after(self.commit_number);
        if !self.checkpoints.is_taking && executed >= self.checkpoint_interval() {
            self.checkpoints.is_taking = true;
            out.checkpoint = Some(self.commit_number);
        }
    }

    /// Lets the disk drop the records that the checkpoint covers. The view-number may be among them, so it is written
    /// again.
    pub(super) fn on_checkpoint_durable(&mut self, op_number: OpNumber, out: &mut Out) {
        self.checkpoints.is_taking = false;
        if op_number > self.checkpoints.newest {
            out.trace.push(TraceEvent::Noted { what: "has a durable checkpoint", index: op_number });
            self.checkpoints.newest = op_number;
            self.write_view(out);
            out.retain_from = Some(self.log.lsn_at(op_number.next()).unwrap_or(self.disk.view_lsn));
        }
    }

    /// Drops operations from memory. More operations stay while another replica is catching up, or that replica would
    /// need one checkpoint after another.
    pub(super) fn compact_log(&mut self) {
        let is_serving = self.checkpoints.served_at.is_some_and(|at| self.is_recent(at));
        let extra = if is_serving { MAX_UNCOMMITTED_BYTES + self.checkpoint_interval() } else { 0 };
        self.log.compact(self.checkpoints.newest, self.options.keep_log_bytes + extra);
    }

    /// Whether the disk and the memory can take another operation. Memory runs out only if checkpoints are slow.
    pub(super) fn has_room(&self) -> bool {
        let limit = 2 * self.checkpoint_interval() + 4 * MAX_UNCOMMITTED_BYTES;
        self.disk.pressure == Pressure::Ok && self.log.bytes_after(self.checkpoints.newest) < limit
    }

    /// The bytes of log between two checkpoints.
    fn checkpoint_interval(&self) -> usize {
        self.options.snapshot_log_bytes.max(self.checkpoints.size.next_snapshot_after())
    }
}
