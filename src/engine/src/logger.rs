//! The part of the engine that writes the log. All queued records become one batch with one sync.

use bytes::Bytes;
use consensusctl_core::{Lsn, Pressure, ReadRecords, RecordRequest, SnapshotSize, probe};
use consensusctl_wal::{LogCounters, LogReader, Preparation, Prepared, Probe, Wal, WalError};

/// Work for the log.
#[derive(Debug, Default)]
pub struct LogWork {
    /// Records to append, in order.
    pub records: Vec<(Lsn, Bytes)>,
    /// How many of the `records` are not [awaited](consensusctl_core::Protocol::is_awaited).
    pub unawaited: usize,
    /// Records below this number are no longer needed once `records` are durable.
    pub retain_from: Option<Lsn>,
    /// Check whether the disk still responds.
    pub probe: bool,
    /// The size of the newest snapshot, if it has changed. It limits how much space the log keeps in old segments for
    /// reuse.
    pub snapshot_size: Option<SnapshotSize>,
}

impl LogWork {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.retain_from.is_none() && !self.probe && self.snapshot_size.is_none()
    }

    /// Whether the protocol waits for any of this work.
    pub(crate) fn is_urgent(&self) -> bool {
        self.unawaited < self.records.len() || self.retain_from.is_some() || self.probe
    }
}

/// The result of one sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Logged {
    /// The log is durable up to this record.
    pub durable: Lsn,
    /// Whether the disk can take more writes.
    pub pressure: Pressure,
}

/// Owns the log. The caller repeats these steps: [`push`](Self::push) everything that is waiting,
/// [`write`](Self::write), and if that wrote something, [`sync`](Self::sync). Nothing else is written between `write`
/// and `sync`, so only the last batch can ever be torn.
#[derive(Debug)]
pub struct Logger {
    wal: Wal,
    waiting: Vec<(Lsn, Bytes)>,
    retain_from: Option<Lsn>,
    probe: bool,
    /// How the disk is tested.
    probe_kind: Probe,
    /// Whether creating the next log segment failed for lack of resources such as disk space. Cleared by
    /// [`retry`](Self::retry).
    out_of_room: bool,
}

impl Logger {
    pub(crate) fn new(mut wal: Wal, snapshot_size: SnapshotSize) -> Self {
        wal.recycle_up_to(snapshot_size.0 as u64);
        Self {
            wal,
            waiting: Vec::new(),
            retain_from: None,
            probe: false,
            probe_kind: Probe::Sync,
            out_of_room: false,
        }
    }

    /// Queues work for the next batch.
    pub fn push(&mut self, work: LogWork) {
        self.waiting.extend(work.records);
        self.retain_from = self.retain_from.max(work.retain_from);
        self.probe |= work.probe;
        probe!("a truncation waits for records that are not durable", if work.retain_from.is_some() && !self.waiting.is_empty());
        if let Some(size) = work.snapshot_size {
            self.wal.recycle_up_to(size.0 as u64);
        }
    }

    /// Sets how the disk is tested from now on.
    pub(crate) fn set_probe_kind(&mut self, kind: Probe) {
        self.probe_kind = kind;
    }

    /// Whether [`write`](Self::write) has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.retain_from.is_none() && !self.probe
    }

    /// Writes everything that is queued as one batch, which is not durable yet. Records that do not fit stay queued
    /// until the next segment is [`prepared`](Self::prepared). Returns whether a [`sync`](Self::sync) is due. An error
    /// is final: the node must stop.
    pub fn write(&mut self) -> Result<bool, WalError> {
        let before = self.wal.next_lsn();
        match self.wal.write(&self.waiting) {
            Ok(()) => self.waiting.clear(),
            Err(error) if error.shortage().is_some() || matches!(error, WalError::Unprepared) => {
                let next = self.wal.next_lsn();
                self.waiting.retain(|(lsn, _)| *lsn >= next);
            }
            Err(error) => return Err(error),
        }
        self.forget();
        let mut wrote = self.wal.next_lsn() > before;
        // Writing a batch tests the disk just as well.
        if std::mem::take(&mut self.probe) && !wrote {
            self.wal.probe(self.probe_kind)?;
            wrote = true;
        }
        Ok(wrote)
    }

    /// Syncs everything written, and deletes records that the protocol no longer needs. An error is final.
    pub fn sync(&mut self) -> Result<Logged, WalError> {
        let durable = self.wal.sync()?;
        self.forget();
        Ok(Logged { durable, pressure: self.wal.pressure() })
    }

    /// Performs a requested log truncation, once all queued records are written and durable (invariant 5).
    fn forget(&mut self) {
        if self.waiting.is_empty()
            && self.wal.durable().next() == self.wal.next_lsn()
            && let Some(lsn) = self.retain_from.take()
        {
            self.wal.retain_from(lsn);
        }
    }

    /// Whether the disk can take more writes.
    pub fn pressure(&self) -> Pressure {
        self.wal.pressure()
    }

    /// Returns the job of creating the next log segment, if one is needed.
    ///
    /// Run the job in the background and pass its result to [`prepared`](Self::prepared). After a job has found the
    /// disk full, this returns `None` until [`retry`](Self::retry), because constant attempts would keep the disk busy.
    pub fn preparation(&mut self) -> Option<Preparation> {
        if self.out_of_room { None } else { self.wal.preparation() }
    }

    /// Allows another attempt to create the next log segment, after one failed because the disk was full.
    pub fn retry(&mut self) {
        self.out_of_room = false;
    }

    /// Accepts the result of a job from [`preparation`](Self::preparation), and returns whether the disk can take more
    /// writes now. After an error, the node must stop.
    pub fn prepared(&mut self, prepared: Prepared) -> Result<Pressure, WalError> {
        self.out_of_room = prepared.failure().is_some_and(|error| error.shortage().is_some());
        self.wal.prepared(prepared)?;
        Ok(self.wal.pressure())
    }

    /// Returns a reader for the log's records, which can be used while the logger writes.
    pub fn reader(&self) -> RecordReader {
        RecordReader(self.wal.reader().clone())
    }

    /// Returns a low-level reader, for the background task that scans the log for corruption.
    pub fn log_reader(&self) -> LogReader {
        self.wal.reader().clone()
    }

    /// Returns statistics on the write-ahead log's activity since it was opened.
    pub fn counters(&self) -> LogCounters {
        self.wal.counters()
    }
}

/// Reads records back from the log, for peers that are behind.
#[derive(Clone, Debug)]
pub struct RecordReader(LogReader);

impl RecordReader {
    /// Reads the records that were requested for a peer. An error is final: the node must stop.
    pub fn read(&self, RecordRequest { peer, ranges }: RecordRequest) -> Result<ReadRecords, WalError> {
        // A slice would keep its whole batch in memory.
        let records = self.0.read(ranges).map(|read| read.map(|(_, record)| Bytes::copy_from_slice(&record)));
        match records.collect() {
            Ok(records) => Ok(ReadRecords { peer, records }),
            // The protocol will ask again.
            Err(error) if error.shortage().is_some() => Ok(ReadRecords { peer, records: Vec::new() }),
            Err(error) => Err(error),
        }
    }
}
