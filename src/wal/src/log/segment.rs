//! The byte format of a segment: its header and its batches. The [crate] documents the layout.

use std::cmp::Ordering;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use consensusctl_core::{Decode as _, DecodeError, Lsn, NodeId, Reader, SnapshotMeta};

use crate::defect::Defect;
use crate::disk::{Disk, OpenMode};
use crate::error::{WalError, cannot};
use crate::identity::Identity;

/// The size of a segment's header, in bytes. The header fills its own sector, so that a torn first batch cannot damage
/// it.
pub(crate) const HEADER_BYTES: u64 = 512;
/// Length of a batch without its payload.
pub(crate) const BATCH_HEADER_BYTES: u64 = 40;
/// Length of the field before each record that holds the record's length.
pub(crate) const RECORD_HEADER_BYTES: u64 = 4;
/// The version of the on-disk format of segments, snapshots and data directories. It must also change if replaying an
/// existing log would produce a different state.
pub const FORMAT: u32 = 8;

/// What a reader must know about a version of the on-disk format whose files are framed like those of [`FORMAT`].
#[derive(Clone, Copy, Debug)]
pub struct Format {
    /// The version that the files must have.
    pub number: u32,
    /// Decodes the metadata in the header of a snapshot.
    pub decode_meta: fn(&mut Reader) -> Result<SnapshotMeta, DecodeError>,
}

impl Format {
    /// The format that this program writes.
    pub(crate) const CURRENT: Self = Self { number: FORMAT, decode_meta: SnapshotMeta::decode };

    /// Checks that `found`, the format version of the file at `path`, is this version.
    pub(crate) fn check(self, path: &Path, found: u32) -> Result<(), WalError> {
        let path = path.to_owned();
        let known = self.number;
        match found.cmp(&known) {
            Ordering::Less => Err(WalError::OlderFormat { path, found, known }),
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(WalError::NewerFormat { path, found, known }),
        }
    }
}

/// Checks that `found`, the format version of the file at `path`, is the version that this program uses.
pub(crate) fn check_format(path: &Path, found: u32) -> Result<(), WalError> {
    Format::CURRENT.check(path, found)
}

const SEGMENT_MAGIC: &[u8; 8] = b"CCTL-WAL";
const BATCH_MAGIC: &[u8; 4] = b"BTCH";
const PROTOCOL_BYTES: usize = 32;
const NAME_ENDING: &str = ".wal";
/// The suffix of unfinished files; they are removed when the directory is opened.
pub(crate) const UNFINISHED: &str = ".tmp";

/// CRC32C over several parts as if they were one.
pub(crate) fn crc32c(parts: &[&[u8]]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    for part in parts {
        digest.update(part);
    }
    digest.finalize() as u32
}

/// The file of segment `id`.
pub(crate) fn segment_path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}{NAME_ENDING}"))
}

/// The id in a segment's file name; `None` for other files.
pub(crate) fn segment_id(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(NAME_ENDING)?;
    if digits.len() == 16 { u64::from_str_radix(digits, 16).ok() } else { None }
}

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) identity: Identity,
    pub(crate) id: u64,
    /// A secret number that is mixed into the checksums of this segment's batches; see [`Salt`].
    pub(crate) salt: u64,
    /// The file's length.
    pub(crate) bytes: u64,
    /// Whether old batches of another segment may follow this segment's batches.
    pub(crate) recycled: bool,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut buf = vec![0; HEADER_BYTES as usize];
        buf[..8].copy_from_slice(SEGMENT_MAGIC);
        buf[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        let fields = [self.identity.cluster_id, self.identity.node.0, self.id, self.salt, self.bytes];
        for (at, field) in (16..).step_by(8).zip(fields) {
            buf[at..at + 8].copy_from_slice(&field.to_le_bytes());
        }
        let protocol = self.identity.protocol.as_bytes();
        buf[56..56 + protocol.len()].copy_from_slice(protocol);
        buf[88] = u8::from(self.recycled);
        let crc = crc32c(&[&buf]);
        buf[12..16].copy_from_slice(&crc.to_le_bytes());
        buf
    }

    /// Reads only the header of a segment.
    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> Result<Self, WalError> {
        let file = disk.open(path, OpenMode::Read).map_err(cannot("open", path))?;
        let mut buf = [0; HEADER_BYTES as usize];
        let read = file.read_at(0, &mut buf).map_err(cannot("read", path))?;
        Self::decode(path, &buf[..read], Format::CURRENT)
    }

    /// Parses the header at the start of `buf`, which was read from `path`.
    pub(crate) fn decode(path: &Path, buf: &[u8], format: Format) -> Result<Self, WalError> {
        let damaged = |defect| WalError::Damaged { path: path.to_owned(), defect };
        let Some(header) = buf.get(..HEADER_BYTES as usize) else {
            return Err(damaged(Defect::SegmentHeaderTruncated));
        };
        if &header[..8] != SEGMENT_MAGIC {
            return Err(damaged(Defect::NotASegment));
        }
        let found = u32_at(header, 8);
        if crc32c(&[&header[..12], &[0; 4], &header[16..]]) != u32_at(header, 12) {
            return Err(damaged(Defect::SegmentHeaderChecksum));
        }
        format.check(path, found)?;
        let name = &header[56..56 + PROTOCOL_BYTES];
        let name = &name[..name.iter().position(|&byte| byte == 0).unwrap_or(PROTOCOL_BYTES)];
        let identity = Identity {
            cluster_id: u64_at(header, 16),
            node: NodeId(u64_at(header, 24)),
            protocol: String::from_utf8_lossy(name).into_owned(),
        };
        Ok(Self {
            identity,
            id: u64_at(header, 32),
            salt: u64_at(header, 40),
            bytes: u64_at(header, 48),
            recycled: header[88] != 0,
        })
    }
}

/// The bytes that are mixed into a batch's checksums: the segment's id, and a secret number.
///
/// The id keeps the old batches of a recycled segment from being mistaken for new ones. The secret keeps clients from
/// storing a value that passes for a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Salt([u8; 16]);

impl Salt {
    pub(crate) fn of(header: &SegmentHeader) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&header.id.to_le_bytes());
        bytes[8..].copy_from_slice(&header.salt.to_le_bytes());
        Self(bytes)
    }
}

/// A readable batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Batch {
    /// Where the batch begins in its segment.
    pub(crate) offset: u64,
    /// The batch's length in the segment, including padding.
    pub(crate) bytes: u64,
    pub(crate) sequence: u64,
    pub(crate) first: Lsn,
    pub(crate) count: u32,
}

impl Batch {
    pub(crate) const fn end(&self) -> u64 {
        self.offset + self.bytes
    }

    /// The number of the first record after this batch.
    pub(crate) const fn next_lsn(&self) -> Lsn {
        Lsn(self.first.0.saturating_add(self.count as u64))
    }
}

/// The length of a batch of these records in a segment.
pub(crate) fn batch_bytes(records: &[(Lsn, Bytes)]) -> u64 {
    let payload: u64 = records.iter().map(|(_, record)| RECORD_HEADER_BYTES + record.len() as u64).sum();
    (BATCH_HEADER_BYTES + payload).next_multiple_of(8)
}

/// Encodes these records, which are numbered consecutively, as a batch into `buf`.
pub(crate) fn encode_batch(buf: &mut Vec<u8>, salt: Salt, sequence: u64, records: &[(Lsn, Bytes)]) {
    buf.clear();
    buf.resize(BATCH_HEADER_BYTES as usize, 0);
    for (_, record) in records {
        buf.extend_from_slice(&(record.len() as u32).to_le_bytes());
        buf.extend_from_slice(record);
    }
    let payload = buf.len() - BATCH_HEADER_BYTES as usize;
    buf.resize(buf.len().next_multiple_of(8), 0);
    buf[..4].copy_from_slice(BATCH_MAGIC);
    buf[8..16].copy_from_slice(&sequence.to_le_bytes());
    buf[16..24].copy_from_slice(&records[0].0.0.to_le_bytes());
    buf[24..28].copy_from_slice(&(payload as u32).to_le_bytes());
    buf[28..32].copy_from_slice(&(records.len() as u32).to_le_bytes());
    let header_crc = crc32c(&[&salt.0, &buf[8..32]]);
    buf[32..36].copy_from_slice(&header_crc.to_le_bytes());
    let crc = crc32c(&[&salt.0, &buf[8..]]);
    buf[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// What was found at an offset of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parsed {
    Valid(Batch),
    /// A valid batch header of this segment, followed by data that does not match it.
    HeaderOnly {
        bytes: u64,
    },
    None,
}

/// Looks for a batch at `offset` of a segment that was read in full.
pub(crate) fn parse_batch(segment: &[u8], offset: u64, salt: Salt) -> Parsed {
    let Some(rest) = segment.get(offset as usize..) else { return Parsed::None };
    let Some(header) = rest.get(..BATCH_HEADER_BYTES as usize) else { return Parsed::None };
    // The magic bytes reject nearly every offset, which keeps the search for later batches cheap.
    if &header[..4] != BATCH_MAGIC || crc32c(&[&salt.0, &header[8..32]]) != u32_at(header, 32) {
        return Parsed::None;
    }
    let payload = u64::from(u32_at(header, 24));
    let count = u32_at(header, 28);
    let bytes = (BATCH_HEADER_BYTES + payload).next_multiple_of(8);
    let Some(batch) = rest.get(..bytes as usize) else { return Parsed::None };
    if crc32c(&[&salt.0, &batch[8..]]) != u32_at(header, 4) {
        return Parsed::HeaderOnly { bytes };
    }
    if !is_framed(&batch[BATCH_HEADER_BYTES as usize..][..payload as usize], count) {
        return Parsed::None;
    }
    let first = Lsn(u64_at(header, 16));
    Parsed::Valid(Batch { offset, bytes, sequence: u64_at(header, 8), first, count })
}

/// Whether a payload consists of exactly `count` records. A batch with valid checksums does, unless it was forged.
fn is_framed(mut payload: &[u8], count: u32) -> bool {
    for _ in 0..count {
        let Some((length, rest)) = payload.split_at_checked(RECORD_HEADER_BYTES as usize) else {
            return false;
        };
        let Some(rest) = rest.get(u32_at(length, 0) as usize..) else { return false };
        payload = rest;
    }
    count > 0 && payload.is_empty()
}

/// The records of a batch that [`parse_batch`] found valid. They share the memory of `segment`.
pub(crate) fn records_of(segment: &Bytes, batch: &Batch) -> impl Iterator<Item = (Lsn, Bytes)> {
    let mut offset = (batch.offset + BATCH_HEADER_BYTES) as usize;
    (batch.first.0..batch.next_lsn().0).map(move |lsn| {
        let start = offset + RECORD_HEADER_BYTES as usize;
        offset = start + u32_at(segment, offset) as usize;
        (Lsn(lsn), segment.slice(start..offset))
    })
}

fn u32_at(buf: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(buf[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(buf: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(buf[at..at + 8].try_into().expect("eight bytes"))
}
