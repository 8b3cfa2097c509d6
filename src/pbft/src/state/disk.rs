//! The records that this replica has written, and those that are known to be durable.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::{Lsn, Pressure, SnapshotSize, Time};

use super::archive::Archive;
use super::record::Record;
use crate::message::Sequence;

/// A replica's bookkeeping for its write-ahead log. It numbers the log records, and tracks which are durable and which
/// are still needed.
#[derive(Debug, Default)]
pub(crate) struct ReplicaDisk {
    /// The number of the next record. Never goes back (contract invariant 2).
    next: Lsn,
    /// The record up to which the log is durable.
    durable: Lsn,
    /// An index for truncating the log: pairs of a slot and its first record, both ascending. A slot is listed only if
    /// it is higher than all slots logged before it.
    first: VecDeque<(Sequence, Lsn)>,
    /// The log position at which the latest copies of the view, checkpoint and evidence records begin.
    ///
    /// These records are appended again after each snapshot so that they survive log truncation. The log must therefore
    /// keep everything from this position on.
    pub(crate) written_again: Lsn,
    pub(crate) archive: Archive,
    pub(crate) snapshot_size: SnapshotSize,
    /// The bytes logged since the last snapshot was started, not counting the records that are rewritten after each
    /// snapshot.
    bytes: usize,
    /// Records that are not durable yet, with their sizes in bytes.
    undurable: VecDeque<(Lsn, usize)>,
    /// Since when a write or health check has been waiting without any response from the disk; `None` if nothing is
    /// pending.
    waits_since: Option<Time>,
    /// The newest [awaited](Record::is_awaited) record. The log delays other records on purpose, which is not lag.
    last_awaited: Lsn,
    /// When the disk last responded.
    answered: Time,
    undurable_bytes: usize,
    /// The number of unsynced bytes above which [`is_behind`](Self::is_behind) reports a backlog.
    limit: usize,
    /// The state of the disk, as the log reports it.
    pub(crate) reported: Pressure,
    /// Whether a log truncation was postponed until the disk has worked off its backlog.
    pub(crate) retention_due: bool,
}

impl ReplicaDisk {
    /// Creates the disk state for a log whose next record has the number `next`. All earlier records count as durable.
    pub(crate) fn new(next: Lsn, limit: usize, now: Time) -> Self {
        Self { next, durable: next.prev(), answered: now, limit, ..Self::default() }
    }

    /// Numbers a record and hands it to the log on disk.
    pub(crate) fn write(&mut self, now: Time, record: Record, records: &mut Vec<(Lsn, Record)>) -> Lsn {
        self.note(self.next, &record);
        self.write_again(now, record, records)
    }

    /// Like [`write`](Self::write), for a record that is copied to the end of the log after each snapshot.
    ///
    /// The copy does not count towards the next snapshot, because large records would otherwise trigger snapshots
    /// endlessly.
    pub(crate) fn write_again(&mut self, now: Time, record: Record, records: &mut Vec<(Lsn, Record)>) -> Lsn {
        let lsn = self.next;
        if record.is_awaited() {
            self.waits_since.get_or_insert(now);
            self.last_awaited = lsn;
        }
        self.next = lsn.next();
        self.undurable.push_back((lsn, record.size()));
        self.undurable_bytes += record.size();
        records.push((lsn, record));
        lsn
    }

    /// Updates the log's size and its index of slots for a record that has been written at `lsn`.
    pub(crate) fn note(&mut self, lsn: Lsn, record: &Record) {
        self.bytes += record.size();
        self.archive.note(lsn, record);
        let is_highest = |sequence: &Sequence| self.first.back().is_none_or(|(last, _)| last < sequence);
        if let Some(sequence) = record.slot().filter(is_highest) {
            self.first.push_back((sequence, lsn));
        }
    }

    /// Notes that all records up to `lsn` are on disk.
    pub(crate) fn on_durable(&mut self, now: Time, lsn: Lsn) {
        assert!(lsn < self.next, "record {lsn} was reported as durable, but never written");
        self.durable = self.durable.max(lsn);
        while let Some((_, bytes)) = self.undurable.pop_front_if(|(lsn, _)| *lsn <= self.durable) {
            self.undurable_bytes -= bytes;
        }
        self.answered = now;
        self.waits_since = (!self.is_durable(self.last_awaited)).then_some(now);
    }

    /// How long the disk has not responded while something is waiting for it.
    pub(crate) fn lag(&self, now: Time) -> Duration {
        self.waits_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns whether a health check of the disk is due, because the disk has been idle for `interval`. If so, marks
    /// the check as pending, and the caller must request it.
    pub(crate) fn probe(&mut self, now: Time, interval: Duration) -> bool {
        let due = self.waits_since.is_none() && now.since(self.answered) >= interval;
        if due {
            self.waits_since = Some(now);
        }
        due
    }

    /// Whether the size of the records that are not yet durable exceeds the limit.
    ///
    /// While it does, the replica does nothing that would write another record, so that a stalled disk cannot make
    /// records fill the memory.
    pub(crate) fn is_behind(&self) -> bool {
        self.undurable_bytes > self.limit
    }

    /// Whether the disk can take more writes.
    pub(crate) fn pressure(&self) -> Pressure {
        if self.reported == Pressure::Ok && self.is_behind() { Pressure::Slow } else { self.reported }
    }

    pub(crate) fn is_durable(&self, lsn: Lsn) -> bool {
        lsn <= self.durable
    }

    /// The number of the newest record.
    pub(crate) fn last(&self) -> Lsn {
        self.next.prev()
    }

    /// The record that a message must wait for if it depends on the log up to `lsn`: `lsn` itself, or zero if that is
    /// already durable.
    pub(crate) fn after(&self, lsn: Lsn) -> Lsn {
        if self.is_durable(lsn) { Lsn::ZERO } else { lsn }
    }

    /// The bytes logged since the last snapshot was started.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resets the count of logged bytes, because a snapshot is being started.
    pub(crate) fn begin_saving(&mut self) {
        self.bytes = 0;
    }

    /// Recomputes the bytes logged since the snapshot at slot `saved`, which decide when the next snapshot is due. Used
    /// after a restart or a failed snapshot.
    pub(crate) fn count_since(&mut self, saved: Sequence) {
        self.bytes = self.archive.bytes_since(saved).unwrap_or(self.bytes);
    }

    /// Forgets the slots up to `sequence`, which a saved state covers. Returns the first record that is still needed.
    pub(crate) fn forget(&mut self, sequence: Sequence) -> Lsn {
        self.archive.forget(sequence);
        while self.first.pop_front_if(|(first, _)| *first <= sequence).is_some() {}
        self.first.front().map_or(self.written_again, |(_, lsn)| self.written_again.min(*lsn))
    }
}
