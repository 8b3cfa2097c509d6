//! Inspecting a log without changing it. No lock is taken, so this also works on the log of a running node. The log may
//! change meanwhile: a batch that looks torn may only be half written, and a segment may disappear while it is read.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use consensusctl_core::Lsn;
use serde::Serialize;

use crate::directory::LOG;
use crate::disk::{Disk, read_file};
use crate::error::{WalError, cannot};
use crate::log::recovery::torn_tail;
use crate::log::scan::{SegmentScan, find_end, segment_ids};
use crate::log::segment::{Batch, records_of, segment_path};

/// Formats a record's bytes for people.
pub type Render<'a> = &'a dyn Fn(&[u8]) -> String;

/// What to show of a log.
#[derive(Default)]
pub struct InspectOptions<'a> {
    /// The log record at which the inspection starts. Batches that end before it are skipped.
    pub from: Lsn,
    /// How to format records; if `None`, records are not shown.
    pub render: Option<Render<'a>>,
}

/// An entry of a log, in the order in which it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum InspectedEntry {
    /// A segment begins.
    Segment(SegmentReport),
    /// A batch of log records, which may be damaged.
    Batch(BatchReport),
    /// A record of the preceding batch.
    Record(RecordReport),
}

/// A segment of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SegmentReport {
    /// The segment's path, within the log's directory.
    pub file: PathBuf,
    /// The segment's id, from the file's name.
    pub id: u64,
    /// The length of the file.
    pub bytes: u64,
    /// How many bytes of the segment are in use; the rest is for future batches.
    pub used: u64,
    /// How many batches the segment has.
    pub batches: u64,
    /// Whether the segment was recycled from an older segment.
    pub recycled: bool,
    /// What is wrong with the segment's header, if anything; its batches cannot be read then.
    pub problem: Option<String>,
}

/// The state of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BatchState {
    /// The batch matches its checksum and follows the previous batch.
    Ok,
    /// A write at the end of the log that a crash interrupted: it was never durable, and is cut off when the log is
    /// opened.
    Torn,
    /// Damage in a part of the log that was durable.
    Rot,
}

/// A batch of the log, or a range of bytes that should be one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BatchReport {
    /// The segment's id.
    pub segment: u64,
    /// The batch's offset, in bytes from the start of the segment.
    pub offset: u64,
    /// The batch's length in the segment; zero if nothing is left of the batch.
    pub bytes: u64,
    /// The batch's number in the log, if known.
    pub batch: Option<u64>,
    /// The batch's first record, if known.
    pub first_lsn: Option<u64>,
    /// How many records the batch has.
    pub records: u32,
    /// Whether the batch is intact, torn or damaged.
    pub state: BatchState,
}

/// A record of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecordReport {
    /// The log sequence number.
    pub lsn: u64,
    /// The record's length in bytes, without framing.
    pub bytes: u64,
    /// The record's content, as formatted by [`InspectOptions::render`].
    pub text: String,
}

/// Returns the directory that holds the log's files.
///
/// `dir` may be a node's data directory, which has the log in a subdirectory, or the log's directory itself.
pub(crate) fn log_dir(disk: &dyn Disk, dir: &Path) -> Result<PathBuf, WalError> {
    let log = dir.join(LOG);
    let inside = disk.exists(&log).map_err(cannot("access", &log))?;
    Ok(if inside { log } else { dir.to_owned() })
}

/// Passes every segment and batch of a log to `visit`, intact or not. `dir` is a data directory or a log's directory.
/// Damage is reported as an entry; an error means that something could not be read at all.
pub fn inspect(
    disk: &dyn Disk,
    dir: &Path,
    inspection: &InspectOptions<'_>,
    visit: &mut dyn FnMut(InspectedEntry),
) -> Result<(), WalError> {
    let dir = log_dir(disk, dir)?;
    let bad = find_bad(disk, &dir)?;
    for id in segment_ids(disk, &dir)? {
        let path = segment_path(&dir, id);
        let buf = Bytes::from(read_file(disk, &path)?);
        let scan = SegmentScan::of(&path, &buf);
        visit(InspectedEntry::Segment(report_segment(&path, id, buf.len() as u64, scan.as_ref())));
        let batches = scan.map_or_default(|scan| scan.batches);
        let mut bad = bad.iter().filter(|bad| bad.segment == id).peekable();
        for batch in &batches {
            while let Some(bad) = bad.next_if(|bad| bad.offset <= batch.offset) {
                visit(InspectedEntry::Batch(bad.clone()));
            }
            if batch.next_lsn() > inspection.from {
                show_batch(id, &buf, batch, inspection, visit);
            }
        }
        bad.for_each(|bad| visit(InspectedEntry::Batch(bad.clone())));
    }
    Ok(())
}

fn report_segment(path: &Path, id: u64, bytes: u64, scan: Result<&SegmentScan, &WalError>) -> SegmentReport {
    SegmentReport {
        file: path.to_owned(),
        id,
        bytes,
        used: scan.map_or(0, |scan| scan.end),
        batches: scan.map_or(0, |scan| scan.batches.len() as u64),
        recycled: scan.is_ok_and(|scan| scan.header.recycled),
        problem: scan.err().map(ToString::to_string),
    }
}

fn show_batch(
    segment: u64,
    buf: &Bytes,
    batch: &Batch,
    inspection: &InspectOptions<'_>,
    visit: &mut dyn FnMut(InspectedEntry),
) {
    visit(InspectedEntry::Batch(BatchReport {
        segment,
        offset: batch.offset,
        bytes: batch.bytes,
        batch: Some(batch.sequence),
        first_lsn: Some(batch.first.0),
        records: batch.count,
        state: BatchState::Ok,
    }));
    let Some(render) = inspection.render else { return };
    for (lsn, record) in records_of(buf, batch) {
        let lsn = lsn.0;
        let bytes = record.len() as u64;
        visit(InspectedEntry::Record(RecordReport { lsn, bytes, text: render(&record) }));
    }
}

/// Returns a report for each torn, damaged or missing batch, in log order.
fn find_bad(disk: &dyn Disk, dir: &Path) -> Result<Vec<BatchReport>, WalError> {
    let mut scans = Vec::new();
    for id in segment_ids(disk, dir)? {
        let path = segment_path(dir, id);
        // A segment whose header is damaged is reported as a whole.
        scans.extend(SegmentScan::of(&path, &read_file(disk, &path)?).ok());
    }
    let mut bad = Vec::new();
    for scan in &scans {
        let gaps = scan.gaps.iter();
        bad.extend(gaps.map(|gap| not_a_batch(scan, gap.offset, gap.bytes, BatchState::Rot)));
    }
    match find_end(dir, &scans) {
        Ok(end) => {
            if let Some(torn) = torn_tail(&scans, &end)
                && let Some(scan) = scans.iter().find(|scan| scan.path == torn.file)
            {
                let batch = Some(torn.batch);
                let report = not_a_batch(scan, torn.offset, torn.bytes, BatchState::Torn);
                bad.push(BatchReport { batch, ..report });
            }
        }
        Err(WalError::Rot { file, offset, batch, .. }) => {
            let Some(scan) = scans.iter().find(|scan| scan.path == file) else { return Ok(bad) };
            let named = |bad: &&mut BatchReport| bad.segment == scan.header.id && bad.offset == offset;
            if let Some(gap) = bad.iter_mut().find(named) {
                gap.batch = Some(batch);
            } else {
                let report = not_a_batch(scan, offset, 0, BatchState::Rot);
                bad.push(BatchReport { batch: Some(batch), ..report });
            }
        }
        // A segment is missing or misnamed. The list of segments shows that, and `verify` reports it.
        Err(_) => {}
    }
    bad.sort_by_key(|bad| (bad.segment, bad.offset));
    Ok(bad)
}

fn not_a_batch(scan: &SegmentScan, offset: u64, bytes: u64, state: BatchState) -> BatchReport {
    let segment = scan.header.id;
    BatchReport { segment, offset, bytes, batch: None, first_lsn: None, records: 0, state }
}
