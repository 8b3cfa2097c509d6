//! Reads and damages the durable files of a data directory, without the log's code.
//!
//! `docs/internals/wal-format.md` describes the files.

use std::ops::Range;
use std::path::Path;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Index, Lsn};
use consensusctl_wal::{DurableFile, FaultyDisk};
use crc_fast::{CrcAlgorithm, Digest};

/// The node's data directory on its disk.
pub(crate) const DATA_DIR: &str = "/data";
const LOG_DIR: &str = "/data/wal";
const SNAPSHOT_DIR: &str = "/data/snapshots";

/// The offset of a segment's first batch.
pub(super) const FIRST_BATCH: usize = 512;
const BATCH_HEADER_BYTES: usize = 40;
/// The offset of the byte that is 1 in a recycled segment.
const RECYCLED_FLAG: usize = 88;
/// Where a segment's header has the segment's id and salt.
const ID_AND_SALT: Range<usize> = 32..48;
/// Where a batch's header has the checksum, which covers [`ID_AND_SALT`] and the rest of the batch.
const CHECKSUM: Range<usize> = 4..8;
/// Where a batch's header has the number of the first record.
const FIRST_RECORD: Range<usize> = 16..24;
/// Where a batch's header has the length of the payload.
const PAYLOAD_LENGTH: Range<usize> = 24..28;
/// Each batch is padded to a multiple of this many bytes.
const BATCH_ALIGNMENT: usize = 8;
/// The size of the length that precedes each record.
const RECORD_LENGTH_BYTES: usize = 4;
/// The mask of the bit that is flipped in a damaged byte.
const DAMAGED_BIT: u8 = 1;

/// The number in the name of a segment or snapshot; `None` if the name has another ending.
pub(super) fn number_in(name: &str, ending: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(ending)?, 16).ok()
}

/// The segments whose names are durable, with their ids, oldest first.
pub(super) fn segments(disk: &FaultyDisk) -> Vec<(u64, DurableFile)> {
    disk.durable_files(Path::new(LOG_DIR), |name| number_in(name, ".wal"))
}

/// Whether a recovery has erased a segment from `offset` on.
///
/// The padding of a batch whose sync has failed can hide the former content of a recycled segment. A recovery cannot
/// see that content, which is harmless because its checksums belong to another segment.
pub(super) fn is_erased_from(file: &DurableFile, offset: usize) -> bool {
    let is_erased = |segment: &[u8]| segment[offset..].iter().fold(0, |bits, byte| bits | byte) == 0;
    file.read(is_erased) || file.read_cached(|segment| segment[RECYCLED_FLAG] == 1 && is_erased(segment))
}

/// The durable content of each segment.
pub(crate) fn log_content(disk: &FaultyDisk) -> Vec<Vec<u8>> {
    segments(disk).iter().map(|(_, file)| file.read(<[u8]>::to_vec)).collect()
}

/// The durable content of the snapshot file with the highest index.
pub(crate) fn snapshot_content(disk: &FaultyDisk) -> Option<Vec<u8>> {
    let files = disk.durable_files(Path::new(SNAPSHOT_DIR), |name| number_in(name, ".snap"));
    files.last().map(|(_, file)| file.read(<[u8]>::to_vec))
}

/// Damages the first batch of the newest segment that has several batches. Returns whether such a segment exists.
pub(crate) fn damage_first_batch(disk: &FaultyDisk) -> bool {
    let has_two = |segment: &[u8]| {
        Batch::at(segment, FIRST_BATCH).is_some_and(|first| Batch::at(segment, first.end).is_some())
    };
    let Some((id, _)) = segments(disk).into_iter().rfind(|(_, file)| file.read(has_two)) else {
        return false;
    };
    let path = Path::new(LOG_DIR).join(format!("{id:016x}.wal"));
    disk.rot(&path, (FIRST_BATCH + BATCH_HEADER_BYTES) as u64, DAMAGED_BIT);
    true
}

/// Flips a bit in the middle of the newest snapshot. Returns whether the disk has a snapshot.
pub(crate) fn damage_snapshot(disk: &FaultyDisk) -> bool {
    let SnapshotFile { index, bytes } = newest_snapshot(disk);
    if bytes > 0 {
        let path = Path::new(SNAPSHOT_DIR).join(format!("{:016x}.snap", index.0));
        disk.rot(&path, bytes as u64 / 2, DAMAGED_BIT);
    }
    bytes > 0
}

/// A durable snapshot. The default stands for none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SnapshotFile {
    pub(crate) index: Index,
    pub(crate) bytes: usize,
}

/// The newest snapshot of which both the name and the footer are durable.
pub(crate) fn newest_snapshot(disk: &FaultyDisk) -> SnapshotFile {
    let files = disk.durable_files(Path::new(SNAPSHOT_DIR), |name| number_in(name, ".snap"));
    let newest = files.iter().rev().find_map(|(index, file)| {
        let bytes = file.read(|content| content.ends_with(b"CCTLDONE").then_some(content.len()))?;
        Some(SnapshotFile { index: Index(*index), bytes })
    });
    newest.unwrap_or_default()
}

/// Checks that a crash would not undo the creation of the data directory, or the replacement of a small file in it.
pub(crate) fn check_directory(disk: &FaultyDisk) -> CheckResult {
    let paths =
        [DATA_DIR, LOG_DIR, SNAPSHOT_DIR, "/data/identity", "/data/boots", "/data/peers", "/data/spent-key"];
    match paths.into_iter().find(|path| !disk.is_name_durable(Path::new(path))) {
        Some(path) => {
            Err(Violation::new("durable-means-on-disk", format!("relies on {path}, which is not durable")))
        }
        None => Ok(()),
    }
}

/// A batch of records whose checksum is right.
pub(super) struct Batch<'a> {
    pub(super) first: Lsn,
    /// The offset of the next batch in the segment.
    pub(super) end: usize,
    payload: &'a [u8],
}

impl<'a> Batch<'a> {
    /// The batch at `offset` of a segment, if there is one.
    pub(super) fn at(segment: &'a [u8], offset: usize) -> Option<Self> {
        let header =
            segment.get(offset..offset + BATCH_HEADER_BYTES).filter(|header| header.starts_with(b"BTCH"))?;
        let length = little_endian(&header[PAYLOAD_LENGTH]) as usize;
        let payload = segment[offset + BATCH_HEADER_BYTES..].get(..length)?;
        let end = (offset + BATCH_HEADER_BYTES + length).next_multiple_of(BATCH_ALIGNMENT);
        let mut checksum = Digest::new(CrcAlgorithm::Crc32Iscsi);
        checksum.update(&segment[ID_AND_SALT]);
        checksum.update(segment.get(offset + CHECKSUM.end..end)?);
        let first = Lsn(little_endian(&header[FIRST_RECORD]));
        (checksum.finalize() == little_endian(&header[CHECKSUM])).then_some(Self { first, end, payload })
    }

    /// The batch's records, with their numbers.
    pub(super) fn records(&self) -> impl Iterator<Item = (Lsn, &'a [u8])> {
        let mut unread = self.payload;
        (self.first.0..).map_while(move |lsn| {
            let (length, rest) = unread.split_at_checked(RECORD_LENGTH_BYTES)?;
            let (record, rest) = rest.split_at_checked(little_endian(length) as usize)?;
            unread = rest;
            Some((Lsn(lsn), record))
        })
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
