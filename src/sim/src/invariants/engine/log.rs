//! [`LogShadow`]: the records that a protocol has written, and how many of them the disk really holds.

use std::collections::VecDeque;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Index, Lsn, NodeId, Output, ReadRecords, RecordRequest};
use consensusctl_engine::Recovery;
use consensusctl_wal::{DurableFile, FaultyDisk};

use super::files::{self, Batch, FIRST_BATCH};

/// How many records an [audit](LogShadow::audit) reads at each end of the log.
const AUDITED_RECORDS: u64 = 4;

/// The model of one node's log.
#[derive(Debug, Default)]
pub(crate) struct LogShadow {
    /// The records after `deleted`, durable or not.
    records: VecDeque<Bytes>,
    /// The last record that is no longer on the disk.
    deleted: Lsn,
    /// The last record that was found in the durable content of the disk.
    durable: Lsn,
    /// The last record that the protocol has written.
    written: Lsn,
    /// The first record that the log must keep.
    retained: Deferred<Lsn>,
    /// The last committed slot.
    committed: Deferred<Index>,
    /// The id and the last record of each segment that has durable records, oldest first.
    filled: VecDeque<(u64, Lsn)>,
    /// The offset after the last durable batch in its segment.
    offset: usize,
    /// The segments in which the next batch may appear: the last filled segment, and all later segments.
    open: Vec<(u64, DurableFile)>,
    /// The disk's number of directory syncs when `open` was listed. Only such a sync changes the durable names.
    dir_syncs: u64,
    is_audit_due: bool,
}

/// A growing value whose changes count only once the records before them are durable.
#[derive(Debug, Default)]
struct Deferred<T> {
    current: T,
    waiting: VecDeque<(Lsn, T)>,
}

impl<T: Copy + Ord> Deferred<T> {
    fn settle(&mut self, durable: Lsn) {
        while let Some((_, value)) = self.waiting.pop_front_if(|(after, _)| *after <= durable) {
            self.current = self.current.max(value);
        }
    }
}

impl LogShadow {
    /// Reads the log of a node that has just started, and compares it with what the node has found.
    pub(crate) fn recover(disk: &FaultyDisk, recovery: &Recovery) -> CheckResult<Self> {
        let mut log = Self::default();
        for (_, file) in files::segments(disk) {
            file.read(|segment| log.load(segment));
        }
        log.durable = log.deleted;
        log.list_segments(disk)?;
        log.follow_batches()?;
        log.written = log.durable;
        if (recovery.records, recovery.last_lsn) != (log.records.len(), log.durable) {
            let detail = format!(
                "recovers {} records up to {}, but {} records up to {} are durable",
                recovery.records,
                recovery.last_lsn,
                log.records.len(),
                log.durable
            );
            return Err(Violation::new("restarts-find-the-disk", detail));
        }
        for (id, file) in &log.open {
            if !files::is_erased_from(file, log.next_offset(*id)) {
                let detail = format!("leaves old bytes after the end of its log, in segment {id}");
                return Err(Violation::new("restarts-find-the-disk", detail));
            }
        }
        Ok(log)
    }

    fn load(&mut self, segment: &[u8]) {
        let first = Batch::at(segment, FIRST_BATCH);
        for batch in std::iter::successors(first, |batch| Batch::at(segment, batch.end)) {
            if self.records.is_empty() {
                self.deleted = batch.first.prev();
            }
            self.records.extend(batch.records().map(|(_, record)| Bytes::copy_from_slice(record)));
        }
    }

    /// Checks that this recovered log has every needed record of the log `before` the crash, and invents no record.
    pub(crate) fn continue_from(&mut self, before: &Self) -> CheckResult {
        self.committed.current = before.committed.current;
        let mut numbers = (before.first_needed().0..=before.durable.max(self.durable).0).map(Lsn);
        let Some(lsn) = numbers.find(|lsn| self.get(*lsn) != before.get(*lsn)) else { return Ok(()) };
        Err(Violation::new(
            "promises-survive",
            format!("loses, changes or invents record {lsn} in a restart"),
        ))
    }

    /// Notes what a step of the protocol means for the log.
    pub(crate) fn on_output<M, R>(&mut self, out: &Output<M, R>) {
        self.written = out.records.last().map_or(self.written, |(lsn, _)| *lsn);
        if let Some(lsn) = out.retain_from {
            self.retained.waiting.push_back((self.written, lsn));
        }
        if let Some(slot) = out.committed.last() {
            self.committed.waiting.push_back((self.written, slot.index));
        }
    }

    /// Appends the encoding of the protocol's next record.
    pub(crate) fn append(&mut self, record: Bytes) {
        self.records.push_back(record);
    }

    /// The size of all records in the log, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }

    /// The last slot that the node has committed with records that are all durable by now.
    pub(crate) fn durably_committed(&self) -> Index {
        self.committed.current
    }

    /// Catches up with the disk, after the log may have written or deleted something. Returns the number of batches
    /// that have become durable.
    pub(crate) fn follow(&mut self, disk: &FaultyDisk) -> CheckResult<usize> {
        let mut batches = self.follow_batches()?;
        if disk.counters().dir_syncs != self.dir_syncs {
            self.list_segments(disk)?;
            batches += self.follow_batches()?;
        }
        Ok(batches)
    }

    /// Checks the log's claim, after a sync, that the records up to `claimed` are durable.
    pub(crate) fn on_synced(&mut self, disk: &FaultyDisk, claimed: Lsn) -> CheckResult {
        let batches = self.follow(disk)?;
        if claimed != self.durable {
            let detail = format!(
                "reports record {claimed} as the last durable one, but that is record {}",
                self.durable
            );
            return Err(Violation::new("durable-means-on-disk", detail));
        }
        if batches > 1 {
            return Err(Violation::new(
                "one-batch-at-a-time",
                format!("writes {batches} batches without a sync between them"),
            ));
        }
        Ok(())
    }

    /// Lists the durable segments again, and checks that the segments which are gone were not needed.
    fn list_segments(&mut self, disk: &FaultyDisk) -> CheckResult {
        self.dir_syncs = disk.counters().dir_syncs;
        self.open = files::segments(disk);
        let oldest = self.open.first().map_or(u64::MAX, |(id, _)| *id);
        while let Some((id, last)) = self.filled.pop_front_if(|(id, _)| *id < oldest) {
            if last >= self.first_needed() {
                let detail = format!("deletes segment {id}, but still needs record {last}");
                return Err(Violation::new("needed-records-stay", detail));
            }
            self.records.drain(..(last.0 - self.deleted.0) as usize);
            self.deleted = last;
        }
        let active = self.filled.back().map_or(0, |(id, _)| *id);
        self.open.retain(|(id, _)| *id >= active);
        Ok(())
    }

    fn follow_batches(&mut self) -> CheckResult<usize> {
        let mut open = std::mem::take(&mut self.open);
        let mut batches = 0;
        for (id, file) in &open {
            batches += file.read(|segment| self.follow_segment(*id, segment))?;
        }
        open.retain(|(id, _)| self.filled.back().is_none_or(|(active, _)| id >= active));
        self.open = open;
        self.is_audit_due |= !self.retained.waiting.is_empty() && self.filled.len() > 1;
        self.retained.settle(self.durable);
        self.committed.settle(self.durable);
        Ok(batches)
    }

    fn follow_segment(&mut self, id: u64, segment: &[u8]) -> CheckResult<usize> {
        let mut batches = 0;
        while self.get(self.durable.next()).is_some()
            && let Some(batch) = Batch::at(segment, self.next_offset(id))
        {
            for (lsn, record) in batch.records() {
                self.durable = self.durable.next();
                if lsn != self.durable || self.get(lsn).is_none_or(|written| written != record) {
                    let detail =
                        format!("has something else in the place of record {} in segment {id}", self.durable);
                    return Err(Violation::new("durable-means-on-disk", detail));
                }
            }
            let is_new_segment = self.filled.pop_back_if(|(active, _)| *active == id).is_none();
            self.filled.push_back((id, self.durable));
            self.is_audit_due |= is_new_segment;
            self.offset = batch.end;
            batches += 1;
        }
        Ok(batches)
    }

    /// The offset at which the next batch would begin in the segment `id`.
    fn next_offset(&self, id: u64) -> usize {
        if self.filled.back().is_some_and(|(active, _)| *active == id) { self.offset } else { FIRST_BATCH }
    }

    fn get(&self, lsn: Lsn) -> Option<&Bytes> {
        self.records.get(lsn.0.checked_sub(self.deleted.next().0)? as usize)
    }

    /// The first record that must be readable. The last durable record always stays, because it marks the log's end.
    fn first_needed(&self) -> Lsn {
        self.retained.current.min(self.durable).max(self.deleted.next())
    }

    /// Returns a read of both ends of the needed records, if the log has just begun a segment or may have given one up.
    ///
    /// The log stops reading a segment when it hands the segment over for deletion. So the read exposes an early
    /// handover long before the file is gone.
    pub(crate) fn audit(&mut self) -> Option<RecordRequest> {
        std::mem::take(&mut self.is_audit_due).then(|| {
            let first = self.first_needed();
            let oldest = first..=self.durable.min(Lsn(first.0 + AUDITED_RECORDS - 1));
            let newest = first.max(Lsn(self.durable.0.saturating_sub(AUDITED_RECORDS - 1)))..=self.durable;
            RecordRequest { peer: NodeId::ZERO, ranges: vec![newest, oldest] }
        })
    }

    /// Checks the answer to a read.
    ///
    /// The answer may omit a range that begins with a released record, but must then omit all older ranges too.
    pub(crate) fn check_read(&self, request: &RecordRequest, read: &ReadRecords) -> CheckResult {
        let RecordRequest { peer, ranges } = request;
        if let Some(range) = ranges.iter().find(|range| *range.end() > self.durable) {
            let detail = format!("reads record {} back before it is durable", range.end());
            return Err(Violation::new("log-reads-are-exact", detail));
        }
        let is_answer_from = |first: Lsn| {
            let readable = ranges.iter().filter(|range| *range.start() >= first);
            let expected = readable.flat_map(|range| range.start().0..=range.end().0);
            expected.map(|lsn| self.get(Lsn(lsn))).eq(read.records.iter().map(Some))
        };
        let needed = self.first_needed();
        let released = ranges.iter().map(|range| *range.start()).filter(|start| *start < needed);
        if read.peer == *peer && released.chain([needed]).any(is_answer_from) {
            return Ok(());
        }
        let detail = format!(
            "gets {} records that are not the records {ranges:?}; its log must hold the records {needed} to {}",
            read.records.len(),
            self.durable
        );
        Err(Violation::new("log-reads-are-exact", detail))
    }
}
