//! Reading records back from a log that is open: for recovery, and for peers that are behind.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use consensusctl_core::{Lsn, probe};

use super::segment::{Batch, Parsed, Salt, parse_batch, records_of, segment_path};
use crate::defect::Defect;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{WalError, cannot};

/// The granularity of the log's in-memory index: how many [`BatchSpan`]s a segment is divided into. With the default
/// segment size, a span covers about 64 KiB. Each span takes 56 bytes of memory.
const SPANS_PER_SEGMENT: u64 = 128;

/// Consecutive batches of one segment, which are read together.
#[derive(Clone, Debug)]
struct BatchSpan {
    records: Range<Lsn>,
    segment: u64,
    salt: Salt,
    bytes: Range<u64>,
}

/// A segment that stays open while its spans are read.
struct OpenSegment {
    id: u64,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
}

/// Reads the records of a [`Wal`](crate::Wal), on any thread and while the log is being written. Clones share the
/// index of the log.
#[derive(Clone, Debug)]
pub struct LogReader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    span_bytes: u64,
    /// The locations of the records in the segments that are still needed, in order. Never locked during I/O.
    spans: Arc<Mutex<VecDeque<BatchSpan>>>,
}

impl LogReader {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: &Path, segment_bytes: u64) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            span_bytes: segment_bytes / SPANS_PER_SEGMENT,
            spans: Arc::default(),
        }
    }

    /// Adds the log's next batch to the in-memory index.
    pub(super) fn add(&self, segment: u64, salt: Salt, batch: &Batch) {
        let mut spans = self.spans();
        match spans.back_mut() {
            Some(last) if last.segment == segment && batch.end() - last.bytes.start <= self.span_bytes => {
                last.records.end = batch.next_lsn();
                last.bytes.end = batch.end();
            }
            _ => {
                let records = batch.first..batch.next_lsn();
                let bytes = batch.offset..batch.end();
                spans.push_back(BatchSpan { records, segment, salt, bytes });
            }
        }
    }

    /// Forgets the oldest segment, before it is removed or recycled.
    pub(super) fn retire(&self, segment: u64) {
        let mut spans = self.spans();
        while spans.pop_front_if(|span| span.segment == segment).is_some() {}
    }

    /// The records in these ranges, which are read as the iterator advances. Records that are no longer in the log are
    /// left out, together with the rest of their range. The iterator ends after an error, such as a batch that no
    /// longer matches its checksum.
    pub fn read(
        &self,
        ranges: Vec<RangeInclusive<Lsn>>,
    ) -> impl Iterator<Item = Result<(Lsn, Bytes), WalError>> + '_ {
        let mut wanted = VecDeque::from(ranges);
        // The records of the span that was read last.
        let mut read: Vec<(Lsn, Bytes)> = Vec::new();
        let mut open = None;
        std::iter::from_fn(move || {
            loop {
                let Some((lsn, last)) = wanted.pop_front().map(RangeInclusive::into_inner) else {
                    break None;
                };
                if lsn > last {
                    continue;
                }
                if position_of(lsn, &read).is_none() {
                    match self.read_around(lsn, &mut open) {
                        Ok(records) => read = records,
                        Err(error) => {
                            wanted.clear();
                            break Some(Err(error));
                        }
                    }
                }
                if let Some(position) = position_of(lsn, &read) {
                    wanted.push_front(lsn.next()..=last);
                    break Some(Ok(read[position].clone()));
                }
            }
        })
    }

    /// Returns an iterator that rereads and verifies the batches of a segment that is still in use. Each step reads one
    /// [`BatchSpan`], and yields its size in bytes.
    #[cfg(unix)]
    pub(crate) fn reread(
        &self,
        segment: u64,
    ) -> impl ExactSizeIterator<Item = Result<u64, WalError>> + use<> {
        let spans = self.spans();
        let first = spans.partition_point(|span| span.segment < segment);
        let wanted: Vec<_> =
            spans.range(first..).take_while(|span| span.segment == segment).cloned().collect();
        let reader = self.clone();
        wanted
            .into_iter()
            .map(move |span| reader.read_span(&span, &mut None).map(|_| span.bytes.end - span.bytes.start))
    }

    /// Reads record `lsn` together with the other records of its [`BatchSpan`]. The result is empty if the record is
    /// not in the log.
    fn read_around(&self, lsn: Lsn, open: &mut Option<OpenSegment>) -> Result<Vec<(Lsn, Bytes)>, WalError> {
        let Some(span) = self.span_of(lsn) else {
            probe!(Rare, "a record is given up while a read of it waits");
            return Ok(Vec::new());
        };
        // The segment may have been removed or recycled in the meantime. Its checksums then have another salt.
        self.read_span(&span, open).or_else(|error| self.span_of(lsn).map_or(Ok(Vec::new()), |_| Err(error)))
    }

    fn span_of(&self, lsn: Lsn) -> Option<BatchSpan> {
        let spans = self.spans();
        let span = spans.get(spans.partition_point(|span| span.records.end <= lsn))?;
        span.records.contains(&lsn).then(|| span.clone())
    }

    fn open_segment(&self, id: u64) -> Result<OpenSegment, WalError> {
        let path = segment_path(&self.dir, id);
        let file = self.disk.open(&path, OpenMode::Read).map_err(cannot("open", &path))?;
        Ok(OpenSegment { id, path, file })
    }

    /// Reads and verifies the records of a span. The span's segment stays in `open`, for the next span.
    fn read_span(
        &self,
        span: &BatchSpan,
        open: &mut Option<OpenSegment>,
    ) -> Result<Vec<(Lsn, Bytes)>, WalError> {
        let segment = match open.take().filter(|segment| segment.id == span.segment) {
            Some(segment) => segment,
            None => self.open_segment(span.segment)?,
        };
        let OpenSegment { path, file, .. } = &*open.insert(segment);
        let mut buf = vec![0; (span.bytes.end - span.bytes.start) as usize];
        file.read_at(span.bytes.start, &mut buf).map_err(cannot("read", path))?;
        let buf = Bytes::from(buf);
        let mut records = Vec::new();
        let mut offset = 0;
        let mut next = span.records.start;
        while next < span.records.end {
            match parse_batch(&buf, offset, span.salt) {
                Parsed::Valid(batch) if batch.first == next => {
                    records.extend(records_of(&buf, &batch));
                    offset = batch.end();
                    next = batch.next_lsn();
                }
                _ => {
                    let offset = span.bytes.start + offset;
                    let defect = Defect::RecordUnreadable { lsn: next, offset };
                    return Err(WalError::Damaged { path: path.clone(), defect });
                }
            }
        }
        Ok(records)
    }

    fn spans(&self) -> MutexGuard<'_, VecDeque<BatchSpan>> {
        // No change of the list can panic halfway.
        self.spans.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The position of record `lsn` among consecutive `records`.
fn position_of(lsn: Lsn, records: &[(Lsn, Bytes)]) -> Option<usize> {
    let (first, _) = records.first()?;
    let position = lsn.0.checked_sub(first.0)? as usize;
    (position < records.len()).then_some(position)
}
