//! The log: [`Wal`] writes it, `prepare` makes segments ready, `recovery` opens it, `reader` reads it back, and
//! `scan` and `segment` parse it.

pub(crate) mod prepare;
pub(crate) mod reader;
pub(crate) mod recovery;
pub(crate) mod scan;
pub(crate) mod segment;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::{Lsn, Pressure, Shortage, probe};
use prepare::{Preparation, Prepared, Segment};
use reader::LogReader;
use segment::{BATCH_HEADER_BYTES, Batch, HEADER_BYTES, RECORD_HEADER_BYTES, batch_bytes, encode_batch};
use serde::Serialize;

use crate::disk::Disk;
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::options::WalOptions;

/// A segment that is full but still needed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FullSegment {
    pub(crate) id: u64,
    /// The last record in the segment.
    pub(crate) last: Lsn,
}

/// How many zero bytes a [`Probe::Write`] writes.
const PROBE_BYTES: u64 = 8;

/// How an idle log tests its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Only a sync, which causes no wear. The system may answer this sync without asking the device.
    Sync,
    /// A few zeros where the next batch will begin, and a sync. The log's content does not change.
    Write,
}

/// The size of a page, in bytes.
///
/// Each batch is padded with zeros up to the next page boundary. A partial write to an uncached page would make the
/// kernel read that page first, which would delay the commit.
const PAGE_BYTES: u64 = 4096;

/// The capacity in bytes to which the write buffer shrinks once the batches are small again.
const KEPT_BUFFER_BYTES: usize = 256 << 10;

/// What a log has done since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LogCounters {
    /// Batches written.
    pub batches: u64,
    /// The number of records in all batches written.
    pub records: u64,
    /// The number of bytes in all batches written, including headers and padding.
    pub bytes: u64,
    /// Syncs of batches.
    pub syncs: u64,
    /// Bytes that the last sync made durable.
    pub last_sync_bytes: u64,
}

/// The write-ahead log.
///
/// # Invariants
///
/// 1. A batch is written only after the previous one is durable: [`write`](Self::write) alternates with
///    [`sync`](Self::sync). So at most the last batch can be torn.
/// 2. Batches and records are numbered consecutively across all segments.
/// 3. After a write or sync has failed, nothing more is written or reported as durable.
/// 4. The segment with the last durable batch is never dropped, nor is any after it; the oldest segment is dropped
///    first.
/// 5. After the last batch, every segment holds zeros, batches of earlier segments, or the remains of one torn batch;
///    opening the log overwrites them with zeros.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Identity,
    options: WalOptions,
    /// Segments older than `active` that are still needed, oldest first.
    full: VecDeque<FullSegment>,
    /// The segments that are no longer needed, oldest first.
    retired: VecDeque<u64>,
    /// How many segments that are no longer needed are kept, so that their files can be reused.
    keep_retired: usize,
    reader: LogReader,
    active: Segment,
    /// Segments that are ready for use after `active`, in order.
    spares: VecDeque<Segment>,
    /// Whether the preparation of a segment is in progress.
    preparing: bool,
    /// The resource, such as disk space, that ran out during the last attempt to prepare a segment.
    shortage: Option<Shortage>,
    next_batch: u64,
    next_lsn: Lsn,
    /// The last durable record.
    durable: Lsn,
    /// The segment of the last durable batch.
    durable_segment: u64,
    /// Bytes of the batch that is written but not synced; zero if there is none.
    unsynced: u64,
    /// Whether a [`probe`](Self::probe) is waiting for its sync.
    probing: bool,
    buffer: Vec<u8>,
    failed: Option<WalError>,
    counters: LogCounters,
}

impl Wal {
    /// Writes records as one batch, without syncing it. Records that do not fit into one segment are split into several
    /// batches, with a sync between them. A record that is longer than a segment makes the next segments longer.
    ///
    /// After [`WalError::Full`] or [`WalError::Unprepared`], the records from [`next_lsn`](Self::next_lsn) on have not
    /// been written and can be written again.
    ///
    /// # Panics
    ///
    /// If the previous batch was not synced (invariant 1), or the records are not numbered consecutively (invariant 2).
    pub fn write(&mut self, records: &[(Lsn, Bytes)]) -> Result<(), WalError> {
        self.check()?;
        assert_eq!(
            self.unsynced, 0,
            "invariant 1: a batch is written only after the previous one is durable"
        );
        self.admit(records);
        let mut rest = records;
        while !rest.is_empty() {
            if self.unsynced > 0 {
                probe!(Cft, "records are split into several batches");
                self.sync()?;
            }
            let (batch, later) = rest.split_at(self.how_many_fit(rest));
            self.make_room(batch_bytes(batch))?;
            self.put(batch)?;
            rest = later;
        }
        Ok(())
    }

    /// Makes the next [`sync`](Self::sync) sync the file even if the log is idle.
    pub fn probe(&mut self, probe: Probe) -> Result<(), WalError> {
        self.check()?;
        assert_eq!(self.unsynced, 0, "invariant 1: a probe is made only after everything written is durable");
        if probe == Probe::Write {
            let room = self.active.room().min(PROBE_BYTES) as usize;
            let written = self.active.file.write_at(self.active.end, &[0; PROBE_BYTES as usize][..room]);
            self.or_fail(written.map_err(cannot("write", &self.active.path)))?;
        }
        self.probing = true;
        Ok(())
    }

    /// Makes everything that was written durable, and returns the last durable record. If there is nothing to sync, the
    /// disk is not touched.
    pub fn sync(&mut self) -> Result<Lsn, WalError> {
        self.check()?;
        if self.unsynced > 0 || std::mem::take(&mut self.probing) {
            let synced = self.active.file.sync_data().map_err(cannot("sync", &self.active.path));
            self.or_fail(synced)?;
        }
        if self.unsynced > 0 {
            self.counters.syncs += 1;
            self.counters.last_sync_bytes = std::mem::take(&mut self.unsynced);
            self.durable = self.next_lsn.prev();
            self.durable_segment = self.active.id;
        }
        Ok(self.durable)
    }

    /// Marks the full log segments whose records are all below `lsn` as obsolete.
    ///
    /// Their files are removed later, by the next [`preparation`](Self::preparation). If the node crashes before that,
    /// the records reappear in the log, which is harmless.
    pub fn retain_from(&mut self, lsn: Lsn) {
        while let Some(oldest) = self.full.front()
            && oldest.last < lsn
            && oldest.id < self.durable_segment
        {
            probe!(Trigger, "a log gives a segment up");
            self.reader.retire(oldest.id);
            self.retired.push_back(oldest.id);
            self.full.pop_front();
        }
    }

    /// Sets how many obsolete segments are kept for reuse: enough for about `bytes` bytes of records, plus one segment.
    ///
    /// Reuse halves the bytes written, because a new segment must first be filled with zeros.
    pub fn recycle_up_to(&mut self, bytes: u64) {
        self.keep_retired = 1 + bytes.div_ceil(self.options.segment_bytes) as usize;
    }

    /// The reader that reads the log's records back.
    pub fn reader(&self) -> &LogReader {
        &self.reader
    }

    /// Returns the next background job of the log, if there is one: run it here or on another thread, and pass the
    /// result to [`prepared`](Self::prepared). There is one job at a time. After a failure for lack of space the job is
    /// offered again immediately; the caller decides how often to retry.
    pub fn preparation(&mut self) -> Option<Preparation> {
        let wanted = self.spares.is_empty();
        if self.preparing || self.failed.is_some() || (!wanted && self.retired.len() <= self.keep_retired) {
            return None;
        }
        self.preparing = true;
        Some(Preparation {
            disk: Arc::clone(&self.disk),
            dir: self.dir.clone(),
            identity: self.identity.clone(),
            options: self.options,
            id: wanted.then_some(self.active.id + 1),
            retired: self.retired.clone(),
            keep_retired: self.keep_retired,
        })
    }

    /// Accepts the result of a background job from [`preparation`](Self::preparation). A full disk is not an error
    /// here: [`pressure`](Self::pressure) reports it.
    pub fn prepared(&mut self, prepared: Prepared) -> Result<(), WalError> {
        self.check()?;
        self.preparing = false;
        self.retired.drain(..prepared.gone);
        match prepared.segment {
            Ok(segment) => {
                self.shortage = None;
                self.spares.extend(segment);
                Ok(())
            }
            Err(error) => {
                self.shortage = error.shortage();
                // A disk that fails here will also fail when a batch is written: better to stop now than in the middle
                // of one.
                if self.shortage.is_some() { Ok(()) } else { self.or_fail(Err(error)) }
            }
        }
    }

    /// Whether the log has room: it is full if no new segment can be prepared and the current one is running out of
    /// space.
    pub fn pressure(&self) -> Pressure {
        let low = self.spares.is_empty() && self.active.room() < self.options.full_below;
        self.shortage.filter(|_| low).map_or(Pressure::Ok, Pressure::Full)
    }

    /// The number of the next record.
    pub fn next_lsn(&self) -> Lsn {
        self.next_lsn
    }

    /// The last durable record.
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// The error that stopped the log permanently, if any.
    pub fn failure(&self) -> Option<&WalError> {
        self.failed.as_ref()
    }

    /// Returns statistics on the log's activity since it was opened.
    pub fn counters(&self) -> LogCounters {
        self.counters
    }

    fn max_batch_bytes(&self) -> u64 {
        self.options.segment_bytes - HEADER_BYTES
    }

    fn check(&self) -> Result<(), WalError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Passes `result` on. If it is an error, marks the log as permanently failed, so that nothing more is written or
    /// reported as durable.
    fn or_fail<T>(&mut self, result: Result<T, WalError>) -> Result<T, WalError> {
        result.map_err(|error| self.failed.insert(error.into_final()).clone())
    }

    /// Checks that the records are numbered consecutively, and enlarges future segments if a record would not fit.
    ///
    /// The log cannot refuse a large record, because the size limits of other nodes decide what gets replicated.
    fn admit(&mut self, records: &[(Lsn, Bytes)]) {
        for ((lsn, record), expected) in records.iter().zip(self.next_lsn.0..) {
            assert_eq!(lsn.0, expected, "invariant 2: records are numbered without gaps");
            self.options = self.options.with_room_for(record.len() as u64);
        }
    }

    /// Returns how many of the leading records fit into one batch. This is at least one, because `admit` has made
    /// segments large enough for each record.
    fn how_many_fit(&self, records: &[(Lsn, Bytes)]) -> usize {
        let mut bytes = BATCH_HEADER_BYTES;
        let fits = |(_, record): &&(Lsn, Bytes)| {
            bytes += RECORD_HEADER_BYTES + record.len() as u64;
            bytes.next_multiple_of(8) <= self.max_batch_bytes()
        };
        records.iter().take_while(fits).count()
    }

    /// Finds room for a batch, in the active segment or the next one.
    fn make_room(&mut self, bytes: u64) -> Result<(), WalError> {
        if self.spares.is_empty() && !self.may_use_rest(bytes) {
            self.prepare_now(bytes)?;
        }
        // Loops more than once only if older options left shorter segments.
        while bytes > self.active.room() {
            if self.spares.is_empty() {
                self.prepare_now(bytes)?;
            }
            let spare = self.spares.pop_front().expect("a segment was made ready, or an error returned");
            probe!(Trigger, "a batch is the first of its segment");
            let full = std::mem::replace(&mut self.active, spare);
            self.full.push_back(FullSegment { id: full.id, last: self.durable });
        }
        Ok(())
    }

    /// Whether a batch of this size may go into the active segment while no next segment is ready. Only small batches
    /// may use the reserve at the end of the segment.
    fn may_use_rest(&self, bytes: u64) -> bool {
        let reserve = if bytes <= self.options.small { 0 } else { self.options.reserve };
        bytes + reserve <= self.active.room()
    }

    /// Prepares the next segment now, because none was prepared ahead of time.
    fn prepare_now(&mut self, needed: u64) -> Result<(), WalError> {
        let Some(preparation) = self.preparation() else { return Err(WalError::Unprepared) };
        self.prepared(preparation.run())?;
        if self.spares.is_empty() {
            probe!(Rare, "records wait for room on a full disk");
            return Err(WalError::Full { needed, room: self.active.room() });
        }
        Ok(())
    }

    fn put(&mut self, records: &[(Lsn, Bytes)]) -> Result<(), WalError> {
        encode_batch(&mut self.buffer, self.active.salt, self.next_batch, records);
        let bytes = self.buffer.len() as u64;
        let page_end = (self.active.end + bytes).next_multiple_of(PAGE_BYTES).min(self.active.bytes);
        self.buffer.resize((page_end - self.active.end) as usize, 0);
        let written = self.active.file.write_at(self.active.end, &self.buffer);
        self.buffer.shrink_to(KEPT_BUFFER_BYTES.max(4 * self.buffer.len()));
        self.or_fail(written.map_err(cannot("write", &self.active.path)))?;
        let offset = self.active.end;
        let first = self.next_lsn;
        let count = records.len() as u32;
        let batch = Batch { offset, bytes, sequence: self.next_batch, first, count };
        self.reader.add(self.active.id, self.active.salt, &batch);
        self.active.end += bytes;
        self.unsynced = bytes;
        self.next_batch += 1;
        self.next_lsn = Lsn(self.next_lsn.0 + records.len() as u64);
        self.counters.batches += 1;
        self.counters.records += records.len() as u64;
        self.counters.bytes += bytes;
        Ok(())
    }
}
