//! Creating a log, and recovering one after a crash.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consensusctl_core::{Lsn, probe};
use serde::Serialize;

use super::prepare::{Preparation, Segment};
use super::reader::LogReader;
use super::scan::{LogEnd, SegmentScan, find_end, segment_ids};
use super::segment::{Salt, UNFINISHED, segment_path};
use super::{FullSegment, LogCounters, Wal};
use crate::disk::{Disk, read_file, read_file_into};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::options::WalOptions;

/// The contents of a log that was opened.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The numbers of all records that are still in the log. [`Wal::reader`] reads the records.
    pub records: RangeInclusive<Lsn>,
    /// The number of the next record.
    pub next_lsn: Lsn,
    /// The torn write that was cut off, if there was one. Worth logging; nothing durable was lost.
    pub torn: Option<TornTail>,
}

/// An incomplete batch at the end of the log, left by a crash. The batch was never reported as durable, so it is safe
/// to discard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TornTail {
    /// The file of the segment that has the torn batch.
    pub file: PathBuf,
    /// Where the torn batch begins.
    pub offset: u64,
    /// How many bytes were cut off, up to the last one that is not zero.
    pub bytes: u64,
    /// The torn batch's number.
    pub batch: u64,
}

impl Wal {
    /// Creates a log with only its first segment, so that a first start is fast. Completes an earlier attempt that a
    /// crash interrupted.
    pub fn create(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        identity: &Identity,
        options: WalOptions,
    ) -> Result<(), WalError> {
        assert!(identity.protocol.len() <= 32, "a protocol's name must not exceed 32 bytes");
        remove_unfinished(&**disk, dir)?;
        if segment_ids(&**disk, dir)?.is_empty() {
            let disk = Arc::clone(disk);
            let dir = dir.to_owned();
            let identity = identity.clone();
            Preparation { disk, dir, identity, options, id: None, retired: VecDeque::new(), keep_retired: 0 }
                .create(1)?;
        }
        disk.sync_dir(dir).map_err(cannot("sync", dir))
    }

    /// Opens the log in `dir` and verifies all of it.
    ///
    /// A torn write at the end is cut off. Damage anywhere else fails with [`WalError::Rot`], and leaves the files
    /// unchanged.
    ///
    /// All records found are durable when this returns, even if the last sync before the restart failed. To ensure
    /// this, the last batch is rewritten, because the operating system may mark a page as clean after failing to write
    /// it.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: Identity,
        options: WalOptions,
    ) -> Result<(Self, Opened), WalError> {
        let found = LogContents::read(&*disk, dir, &identity)?;
        let end = find_end(dir, &found.scans)?;
        remove_unfinished(&*disk, dir)?;
        let torn = torn_tail(&found.scans, &end);
        let last = &found.scans[end.segment];
        probe!("a recovered log ends before the old batches of a recycled segment", if last.header.recycled && !last.is_blank());
        probe!(Rare, "the first batch of a segment is torn", if torn.as_ref().is_some_and(|torn| torn.file != last.path));
        probe!(Rare, "a batch is torn in a recycled segment", if last.header.recycled && last.torn_head);
        let mut segments = found.repair(&*disk, &end)?;
        disk.sync_dir(dir).map_err(cannot("sync", dir))?;
        let active = segments.pop_front().expect("the segment where the log ends was opened");
        let reader = LogReader::new(Arc::clone(&disk), dir, options.segment_bytes);
        for scan in &found.scans {
            scan.batches.iter().for_each(|batch| reader.add(scan.header.id, Salt::of(&scan.header), batch));
        }
        let first = found.scans.iter().find_map(|scan| scan.batches.first());
        let records = first.map_or(end.next_lsn, |batch| batch.first)..=end.next_lsn.prev();
        let wal = Self {
            disk,
            dir: dir.to_owned(),
            identity,
            options,
            full: full_segments(&found.scans[..end.segment]),
            retired: VecDeque::new(),
            keep_retired: 1,
            reader,
            durable_segment: active.id,
            active,
            spares: segments,
            preparing: false,
            shortage: None,
            next_batch: end.next_batch,
            next_lsn: end.next_lsn,
            durable: end.next_lsn.prev(),
            unsynced: 0,
            probing: false,
            buffer: Vec::new(),
            failed: None,
            counters: LogCounters::default(),
        };
        Ok((wal, Opened { next_lsn: end.next_lsn, torn, records }))
    }
}

/// Removes the temporary files that a crash left in a directory.
pub(crate) fn remove_unfinished(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for name in disk.list(dir).map_err(cannot("list", dir))? {
        if name.ends_with(UNFINISHED) {
            let path = dir.join(name);
            disk.remove(&path).map_err(cannot("remove", &path))?;
        }
    }
    Ok(())
}

/// What a scan of a log has found.
struct LogContents {
    scans: Vec<SegmentScan>,
    /// The bytes of the last batch.
    last_batch: Vec<u8>,
}

impl LogContents {
    /// Reads every segment, one at a time.
    fn read(disk: &dyn Disk, dir: &Path, identity: &Identity) -> Result<Self, WalError> {
        let mut found = Self { scans: Vec::new(), last_batch: Vec::new() };
        let mut buf = Vec::new();
        for id in segment_ids(disk, dir)? {
            let path = segment_path(dir, id);
            read_file_into(disk, &path, &mut buf)?;
            let scan = SegmentScan::of(&path, &buf)?;
            identity.check(&path, &scan.header.identity)?;
            if let Some(last) = scan.batches.last() {
                found.last_batch = buf[last.offset as usize..last.end() as usize].to_vec();
            }
            found.scans.push(scan);
        }
        Ok(found)
    }

    /// Makes the end of the log durable and zeroes everything after it. Returns the last segment and the segments after
    /// it, all opened.
    fn repair(&self, disk: &dyn Disk, end: &LogEnd) -> Result<VecDeque<Segment>, WalError> {
        let mut segments = VecDeque::new();
        for scan in &self.scans[end.segment..] {
            let segment = Segment::open(disk, &scan.path, &scan.header, scan.end)?;
            let write =
                |at, bytes: &[u8]| segment.file.write_at(at, bytes).map_err(cannot("write", &scan.path));
            if let Some(last) = scan.batches.last() {
                write(last.offset, &self.last_batch)?;
            }
            if !scan.is_blank() {
                write(scan.end, &vec![0; (scan.dirty_end - scan.end) as usize])?;
            }
            segment.file.sync_data().map_err(cannot("sync", &segment.path))?;
            segments.push_back(segment);
        }
        Ok(segments)
    }
}

/// Finds a partly written batch after the end of the log.
///
/// In a recycled segment, such a batch is recognised only if its header is intact, because the segment also has old
/// data. In other segments, any non-zero byte after the end counts.
pub(crate) fn torn_tail(scans: &[SegmentScan], end: &LogEnd) -> Option<TornTail> {
    let torn = |scan: &&SegmentScan| scan.torn_head || (!scan.is_blank() && !scan.header.recycled);
    scans[end.segment..].iter().find(torn).map(|scan| TornTail {
        file: scan.path.clone(),
        offset: scan.end,
        bytes: scan.dirty_end - scan.end,
        batch: end.next_batch,
    })
}

/// The segments before the one where the log ends, with the last record of each.
fn full_segments(scans: &[SegmentScan]) -> VecDeque<FullSegment> {
    let mut last = Lsn::ZERO;
    let full = |scan: &SegmentScan| {
        last = scan.batches.last().map_or(last, |batch| batch.next_lsn().prev());
        FullSegment { id: scan.header.id, last }
    };
    scans.iter().map(full).collect()
}

/// Whether a log is readable but has no batch yet, as an interrupted creation may leave it.
pub(crate) fn is_unused(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    for id in segment_ids(disk, dir)? {
        let path = segment_path(dir, id);
        let scan = SegmentScan::of(&path, &read_file(disk, &path)?)?;
        if id != 1 || !scan.batches.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}
