//! [`Archive`]: where in the log on disk the executed slots are.
//!
//! Memory holds the slots since the second-to-last stable checkpoint. A replica that is further behind gets the same
//! messages as one that is slightly behind, read from disk: the COMMITs that decided each slot, and on request its
//! batch. The replica checks these messages like any others, so it need not trust their sender.

use std::collections::{BTreeMap, VecDeque};

use consensusctl_core::{Digest, Lsn};

use super::record::Record;
use crate::message::Sequence;

/// An index of where the executed slots are in the log on disk, used to serve lagging peers. The archive learns about
/// the slots from the records that are written, or read after a restart.
#[derive(Debug, Default)]
pub(crate) struct Archive {
    /// The slot before the first archived slot.
    base: Sequence,
    /// The total size of all log records up to the slot `base`, in bytes.
    base_end: usize,
    slots: VecDeque<ArchivedSlot>,
    /// The running total of the sizes of all log records that the archive has seen, in bytes.
    end: usize,
    /// For slots that are not executed yet: the log record that contains each batch, by sequence number and digest.
    batches: BTreeMap<(Sequence, Digest), Lsn>,
    /// The sequence number and the log position of the latest [`Record::Decision`].
    decision: Option<(Sequence, Lsn)>,
}

/// The log positions of the records that hold an executed slot's decision and batch.
///
/// A position is `None` if the record is missing. This happens after log truncation, and in logs from program versions
/// that did not store COMMITs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArchivedSlot {
    pub(crate) decision: Option<Lsn>,
    pub(crate) batch: Option<Lsn>,
    /// The cumulative size of the log records up to and including this slot's last record, in bytes.
    end: usize,
}

impl Archive {
    /// Updates the archive's index of decided slots with `record`, which is at `lsn` in the log. Records must be passed
    /// in log order.
    pub(crate) fn note(&mut self, lsn: Lsn, record: &Record) {
        self.end += record.size();
        match record {
            Record::PrePrepare { pre_prepare, batch: Some(_) } => {
                self.batches.insert((pre_prepare.body.sequence, pre_prepare.body.digest), lsn);
            }
            Record::Decision { sequence, .. } => self.decision = Some((*sequence, lsn)),
            // After a repair, slots are executed again.
            Record::Committed { sequence, digest, batch } if *sequence > self.last() => {
                if *sequence > self.last().next() {
                    // The slots in between came with a state.
                    self.forget(Sequence(sequence.0 - 1));
                }
                let decision = self.decision.filter(|(of, _)| of == sequence).map(|(_, lsn)| lsn);
                let batch =
                    batch.as_ref().map(|_| lsn).or_else(|| self.batches.get(&(*sequence, *digest)).copied());
                self.slots.push_back(ArchivedSlot { decision, batch, end: self.end });
                self.forget_batches(*sequence);
            }
            _ => {}
        }
    }

    /// The slot before the first archived slot.
    pub(crate) fn base(&self) -> Sequence {
        self.base
    }

    fn last(&self) -> Sequence {
        Sequence(self.base.0 + self.slots.len() as u64)
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<ArchivedSlot> {
        self.slots.get(sequence.0.checked_sub(self.base.0 + 1)? as usize).copied()
    }

    /// The size of the records since a slot, in bytes; `None` if slots after it are missing.
    pub(crate) fn bytes_since(&self, sequence: Sequence) -> Option<usize> {
        let end = self.get(sequence).map(|slot| slot.end);
        let end = end.unwrap_or(if sequence > self.base { self.end } else { self.base_end });
        (sequence >= self.base).then_some(self.end - end)
    }

    /// Returns the slot up to which the log can be deleted, so that at least `keep` bytes of records remain.
    ///
    /// Only the records up to the slot `saved` count towards `keep`.
    pub(crate) fn before_tail(&self, saved: Sequence, keep: usize) -> Sequence {
        let Some(last) = self.get(saved) else { return saved };
        Sequence(
            self.base.0 + self.slots.partition_point(|slot| slot.end.saturating_add(keep) <= last.end) as u64,
        )
    }

    /// Forgets the slots up to `sequence`.
    pub(crate) fn forget(&mut self, sequence: Sequence) {
        if sequence > self.base {
            self.base_end = self.get(sequence).map_or(self.end, |slot| slot.end);
            self.slots.drain(..(sequence.min(self.last()).0 - self.base.0) as usize);
            self.base = sequence;
            self.forget_batches(sequence);
        }
    }

    fn forget_batches(&mut self, sequence: Sequence) {
        self.batches = self.batches.split_off(&(sequence.next(), Digest::default()));
    }
}
