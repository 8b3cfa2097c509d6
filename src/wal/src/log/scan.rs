//! Scanning segments for batches, and telling a torn write from bit rot.

use std::ops::Range;
use std::path::{Path, PathBuf};

use consensusctl_core::Lsn;

use super::segment::{
    Batch, Format, HEADER_BYTES, Parsed, Salt, SegmentHeader, parse_batch, segment_id, segment_path,
};
use crate::defect::Defect;
use crate::disk::Disk;
use crate::error::{WalError, cannot};

/// An unreadable range of bytes in a segment that is followed by a valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

/// What a scan found in a segment.
#[derive(Clone, Debug)]
pub(crate) struct SegmentScan {
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    pub(crate) batches: Vec<Batch>,
    pub(crate) gaps: Vec<Gap>,
    /// The offset after the last batch.
    pub(crate) end: u64,
    /// The offset after the last byte that is not zero; `end` if the rest of the file is zero.
    pub(crate) dirty_end: u64,
    /// Whether a valid batch header of this segment is at `end`, without a matching payload.
    pub(crate) torn_head: bool,
}

impl SegmentScan {
    /// Finds every batch in a whole segment.
    pub(crate) fn of(path: &Path, buf: &[u8]) -> Result<Self, WalError> {
        Self::in_format(path, buf, Format::CURRENT)
    }

    /// Finds every batch in a whole segment, which must have this format.
    pub(crate) fn in_format(path: &Path, buf: &[u8], format: Format) -> Result<Self, WalError> {
        let header = SegmentHeader::decode(path, buf, format)?;
        if buf.len() as u64 != header.bytes {
            // The file had its full length before its first batch was durable, so a shorter file has lost data.
            let defect = Defect::SegmentLength { found: buf.len() as u64, expected: header.bytes };
            return Err(WalError::Damaged { path: path.to_owned(), defect });
        }
        let salt = Salt::of(&header);
        // Nothing after the last nonzero byte needs to be searched, which skips most of a new segment.
        let dirty_end = end_of_nonzero_bytes(buf);
        let mut batches = Vec::new();
        let mut gaps = Vec::new();
        let mut end = HEADER_BYTES;
        let torn_head = loop {
            let (is_head, search_from) = match parse_batch(buf, end, salt) {
                Parsed::Valid(batch) => {
                    end = batch.end();
                    batches.push(batch);
                    continue;
                }
                // The header is intact, so its length is valid: anything found within it is payload, not a later batch.
                Parsed::HeaderOnly { bytes } => (true, end + bytes),
                Parsed::None => (false, end + 8),
            };
            // The batch missing here is the one after the last; only a batch after that one proves damage.
            let lost = batches.last().map_or(0, |last: &Batch| last.sequence.saturating_add(1));
            let Some(next) = find_batch(buf, search_from..dirty_end, salt, lost) else { break is_head };
            gaps.push(Gap { offset: end, bytes: next - end });
            end = next;
        };
        Ok(Self {
            path: path.to_owned(),
            header,
            batches,
            gaps,
            end,
            dirty_end: dirty_end.max(end),
            torn_head,
        })
    }

    /// Whether everything after the last batch is zero.
    pub(crate) fn is_blank(&self) -> bool {
        self.dirty_end == self.end
    }
}

/// The offset after the last byte of `buf` that is not zero.
fn end_of_nonzero_bytes(mut buf: &[u8]) -> u64 {
    /// Comparing a block at a time is faster than comparing each byte.
    const BLANK_BLOCK: [u8; 64] = [0; 64];
    while let Some(rest) = buf.strip_suffix(&BLANK_BLOCK) {
        buf = rest;
    }
    buf.iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64 + 1)
}

/// Searches `range` for a valid batch whose number is above `lost`, and returns the offset of the first one. Batches
/// are aligned to eight bytes.
fn find_batch(buf: &[u8], range: Range<u64>, salt: Salt, lost: u64) -> Option<u64> {
    let later =
        |at: &u64| matches!(parse_batch(buf, *at, salt), Parsed::Valid(batch) if batch.sequence > lost);
    range.step_by(8).find(later)
}

/// The ids of a log's segments, in ascending order.
pub(crate) fn segment_ids(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, WalError> {
    let names = disk.list(dir).map_err(cannot("list", dir))?;
    Ok(names.iter().filter_map(|name| segment_id(name)).collect())
}

/// The end of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogEnd {
    /// The index, in the list of scans, of the segment with the last batch.
    pub(crate) segment: usize,
    /// The offset at which the last batch ends in its segment.
    pub(crate) offset: u64,
    /// The number of the next batch.
    pub(crate) next_batch: u64,
    /// The number of the next record.
    pub(crate) next_lsn: Lsn,
}

/// Finds the end of the log from the scans of all its segments, or proves that the log is damaged in a part that was
/// durable.
///
/// A batch is written only after the previous one is durable. So an unreadable batch is a torn write if nothing after
/// it can be read, and bit rot otherwise.
pub(crate) fn find_end(dir: &Path, scans: &[SegmentScan]) -> Result<LogEnd, WalError> {
    let Some(oldest) = scans.first() else { return Err(WalError::LogMissing { dir: dir.to_owned() }) };
    let mut end = None;
    follow(dir, scans, &mut end)?;
    // The segment with the last durable batch is never dropped, so if a log that is not new has no batch, it was lost.
    end.ok_or_else(|| WalError::Rot {
        dir: dir.to_owned(),
        file: oldest.path.clone(),
        offset: HEADER_BYTES,
        batch: 0,
        why: "no batch in the whole log can be read, although the log is not new".to_owned(),
    })
}

/// Walks through the log's batches in order, and fails at the first damage. Sets `end` to the end of the last good
/// batch; it stays `None` if there is no such batch.
pub(crate) fn follow(dir: &Path, scans: &[SegmentScan], end: &mut Option<LogEnd>) -> Result<(), WalError> {
    let Some(oldest) = scans.first() else { return Ok(()) };
    // A log begins with segment 1, batch 1 and record 1; earlier segments that were dropped are not missing.
    let first = LogEnd { segment: 0, offset: HEADER_BYTES, next_batch: 1, next_lsn: Lsn(1) };
    *end = (oldest.header.id == 1).then_some(first);
    for (position, scan) in scans.iter().enumerate() {
        check_segment(dir, scans, position)?;
        for (number, batch) in scan.batches.iter().enumerate() {
            if let Some(gap) = scan.gaps.iter().find(|gap| gap.offset < batch.offset) {
                let lost = end.as_ref().map_or(batch.sequence.saturating_sub(1), |end| end.next_batch);
                return Err(rot(dir, scan, gap.offset, lost, batch));
            }
            if let Some(end) = &end
                && (end.next_batch, end.next_lsn) != (batch.sequence, batch.first)
            {
                let (scan, offset) = missing_from(scans, end, position, number);
                return Err(rot(dir, scan, offset, end.next_batch, batch));
            }
            *end = Some(LogEnd {
                segment: position,
                offset: batch.end(),
                next_batch: batch.sequence.saturating_add(1),
                next_lsn: batch.next_lsn(),
            });
        }
    }
    Ok(())
}

/// Checks a segment's file name, and that no segment is missing before it.
fn check_segment(dir: &Path, scans: &[SegmentScan], position: usize) -> Result<(), WalError> {
    let scan = &scans[position];
    if scan.path != segment_path(dir, scan.header.id) {
        let defect = Defect::SegmentMisnamed { id: scan.header.id };
        return Err(WalError::Damaged { path: scan.path.clone(), defect });
    }
    if position > 0 && scans[position - 1].header.id + 1 != scan.header.id {
        let path = segment_path(dir, scans[position - 1].header.id + 1);
        let defect = Defect::SegmentMissing { successor: scan.path.clone() };
        return Err(WalError::Damaged { path, defect });
    }
    Ok(())
}

/// Locates a gap in the log: returns the segment and offset at which the first missing batch should be.
///
/// `end` is where the intact log ends, before the gap. `scans[position].batches[number]` is the first readable batch
/// after the gap. No unreadable bytes may precede that batch in its segment.
fn missing_from<'a>(
    scans: &'a [SegmentScan],
    end: &LogEnd,
    position: usize,
    number: usize,
) -> (&'a SegmentScan, u64) {
    let last = &scans[end.segment];
    let scan = &scans[position];
    if number > 0 {
        return (scan, scan.batches[number].offset);
    }
    if end.segment + 1 < position {
        // A whole segment between them has no readable batch.
        return (&scans[end.segment + 1], HEADER_BYTES);
    }
    (last, last.end)
}

fn rot(dir: &Path, scan: &SegmentScan, offset: u64, batch: u64, later: &Batch) -> WalError {
    let why = format!("it cannot be read, but the later batch {} can", later.sequence);
    WalError::Rot { dir: dir.to_owned(), file: scan.path.clone(), offset, batch, why }
}
