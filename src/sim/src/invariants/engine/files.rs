//! Reads the durable files of a data directory as `docs/reference/wal-format.md` describes them, without the log's code.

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

/// Damages the first batch of the newest segment in which another batch follows. Returns whether there is such a segment.
pub(crate) fn damage_first_batch(disk: &FaultyDisk) -> bool {
    let has_two = |segment: &[u8]| {
        Batch::at(segment, FIRST_BATCH).is_some_and(|first| Batch::at(segment, first.end).is_some())
    };
    let Some((id, _)) = segments(disk).into_iter().rfind(|(_, file)| file.read(has_two)) else {
        return false;
    };
    disk.rot(
        &Path::new(LOG_DIR).join(format!("{id:016x}.wal")),
        (FIRST_BATCH + BATCH_HEADER_BYTES) as u64,
        1,
    );
    true
}

/// Flips a bit in the middle of the newest snapshot. Returns whether the disk has a snapshot.
pub(crate) fn damage_snapshot(disk: &FaultyDisk) -> bool {
    let SnapshotFile { index, bytes } = newest_snapshot(disk);
    if bytes > 0 {
        disk.rot(&Path::new(SNAPSHOT_DIR).join(format!("{:016x}.snap", index.0)), bytes as u64 / 2, 1);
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
        let payload =
            segment[offset + BATCH_HEADER_BYTES..].get(..little_endian(&header[24..28]) as usize)?;
        let end = (offset + BATCH_HEADER_BYTES + payload.len()).next_multiple_of(8);
        let mut checksum = Digest::new(CrcAlgorithm::Crc32Iscsi);
        checksum.update(&segment[32..48]); // The segment's id and salt.
        checksum.update(segment.get(offset + 8..end)?);
        let first = Lsn(little_endian(&header[16..24]));
        (checksum.finalize() == little_endian(&header[4..8])).then_some(Self { first, end, payload })
    }

    /// The batch's records, with their numbers.
    pub(super) fn records(&self) -> impl Iterator<Item = (Lsn, &'a [u8])> {
        let mut unread = self.payload;
        (self.first.0..).map_while(move |lsn| {
            let (length, rest) = unread.split_at_checked(4)?;
            let (record, rest) = rest.split_at_checked(little_endian(length) as usize)?;
            unread = rest;
            Some((Lsn(lsn), record))
        })
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
