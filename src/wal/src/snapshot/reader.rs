//! Reading a snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::available_parallelism;

use bytes::{Buf, Bytes};
use consensusctl_core::text::counted;
use consensusctl_core::{Decode, DecodeError, NodeId, Reader, SnapshotMeta};

use super::parallel::map_in_order;
use super::{END_MAGIC, FIXED_BYTES, FOOTER_BYTES, MAGIC, PIECE_HEADER_BYTES, snapshot_index};
use crate::defect::Defect;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::segment::{Format, crc32c};

/// A snapshot is read with one thread for every `BYTES_PER_THREAD` bytes, up to the number of cores.
const BYTES_PER_THREAD: u64 = 4 << 20;

/// An open snapshot. The snapshot stays readable after its file has been replaced or removed.
#[derive(Clone, Debug)]
pub struct SnapshotReader {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    identity: Identity,
    meta: SnapshotMeta,
    /// The offset of each piece.
    table: Vec<u64>,
    /// The offset at which the pieces end.
    end: u64,
}

impl SnapshotReader {
    /// Opens a snapshot of `identity` and checks its header and footer.
    pub fn open(disk: &dyn Disk, path: &Path, identity: &Identity) -> Result<Self, WalError> {
        let reader = Self::open_any(disk, path, Format::CURRENT)?;
        identity.check(path, &reader.identity)?;
        Ok(reader)
    }

    /// Opens a snapshot of any owner and checks its header and footer.
    pub(crate) fn open_any(disk: &dyn Disk, path: &Path, format: Format) -> Result<Self, WalError> {
        let file = disk.open(path, OpenMode::Read).map_err(cannot("open", path))?;
        let frame = Frame { path, file: &*file, bytes: file.len().map_err(cannot("read", path))? };
        let (body, body_crc) = frame.body(format)?;
        let (identity, meta) = decode_body(body, format)
            .map_err(|error| frame.damaged(Defect::SnapshotHeaderMalformed(error)))?;
        let name = path.file_name().map_or_default(|name| name.to_string_lossy());
        if snapshot_index(&name) != Some(meta.index) {
            return Err(frame.damaged(Defect::SnapshotMisnamed { index: meta.index }));
        }
        let (table, end) = frame.table(body_crc, meta.pieces)?;
        Ok(Self { path: path.to_owned(), identity, meta, table, end, file })
    }

    /// Reads the identity of the owning node from a snapshot file's header; `None` if the header cannot be read.
    ///
    /// The rest of the file need not be complete or intact.
    pub(crate) fn owner_of(disk: &dyn Disk, path: &Path) -> Option<Identity> {
        let file = disk.open(path, OpenMode::Read).ok()?;
        let frame = Frame { path, file: &*file, bytes: file.len().ok()? };
        let (body, _) = frame.body(Format::CURRENT).ok()?;
        decode_body(body, Format::CURRENT).ok().map(|(owner, _)| owner)
    }

    /// The size of the snapshot's file, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.end + 8 * self.table.len() as u64 + FOOTER_BYTES
    }

    /// The snapshot's metadata.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Reads all pieces, and passes what `decode` makes of them to `take`, in order. A large snapshot is read and
    /// decoded on all cores. Ends at the first error.
    pub fn read_all<T: Send, E: From<WalError>>(
        &self,
        decode: impl Fn(u32, Bytes) -> T + Sync,
        mut take: impl FnMut(T) -> Result<(), E>,
    ) -> Result<(), E> {
        let threads = match (self.end / BYTES_PER_THREAD) as usize {
            0 | 1 => 1,
            wanted => available_parallelism().map_or(1, |cores| wanted.min(cores.get())),
        };
        let read = |number| self.piece(number).map(|piece| decode(number, piece));
        map_in_order(self.meta.pieces, threads, read, |piece| take(piece?))
    }

    /// The error for a piece that passes its checksum, but differs from what the snapshot's digests describe.
    pub fn contradicts_digests(&self, number: u32) -> WalError {
        WalError::Damaged { path: self.path.clone(), defect: Defect::SnapshotPieceDigest { number } }
    }

    /// The snapshot's owner.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Reads and checks a piece.
    pub fn piece(&self, number: u32) -> Result<Bytes, WalError> {
        let Some(&offset) = self.table.get(number as usize) else {
            let why = format!("the snapshot has {}", counted(self.meta.pieces.into(), "piece", "pieces"));
            return Err(WalError::WrongPiece { index: self.meta.index, number, why });
        };
        let end = self.table.get(number as usize + 1).copied().unwrap_or(self.end);
        let frame = Frame { path: &self.path, file: &*self.file, bytes: self.end };
        let mut piece = Bytes::from(frame.read(offset, end.saturating_sub(offset))?);
        let damaged = || frame.damaged(Defect::SnapshotPieceChecksum { number, offset });
        if piece.len() < PIECE_HEADER_BYTES as usize {
            return Err(damaged());
        }
        let head = piece.slice(..8);
        let found = piece.get_u32_le();
        let length = piece.get_u32_le();
        let crc = piece.get_u32_le();
        if found != number || length as usize != piece.len() || crc != crc32c(&[&head, &piece]) {
            return Err(damaged());
        }
        Ok(piece)
    }
}

/// A snapshot's file while its header and footer are read.
struct Frame<'a> {
    path: &'a Path,
    file: &'a dyn DiskFile,
    bytes: u64,
}

impl Frame<'_> {
    fn damaged(&self, defect: Defect) -> WalError {
        WalError::Damaged { path: self.path.to_owned(), defect }
    }

    fn read(&self, offset: u64, count: u64) -> Result<Vec<u8>, WalError> {
        if offset.checked_add(count).is_none_or(|end| end > self.bytes) {
            return Err(self.damaged(Defect::SnapshotTruncated));
        }
        let mut buf = vec![0; count as usize];
        let read = self.file.read_at(offset, &mut buf).map_err(cannot("read", self.path))?;
        if read < buf.len() { Err(self.damaged(Defect::SnapshotTruncated)) } else { Ok(buf) }
    }

    /// Reads and verifies the header of the snapshot file. Returns the header's variable-length body and that body's
    /// checksum.
    fn body(&self, format: Format) -> Result<(Bytes, u32), WalError> {
        let mut fixed = Bytes::from(self.read(0, FIXED_BYTES)?);
        if &fixed.split_to(8)[..] != MAGIC {
            return Err(self.damaged(Defect::NotASnapshot));
        }
        let found = fixed.get_u32_le();
        let crc = fixed.get_u32_le();
        let length = fixed.get_u32_le();
        format.check(self.path, found)?;
        let body = self.read(FIXED_BYTES, length.into())?;
        if crc32c(&[&body]) != crc {
            return Err(self.damaged(Defect::SnapshotHeaderChecksum));
        }
        Ok((body.into(), crc))
    }

    /// The offset of each piece, and the offset at which the pieces end.
    fn table(&self, body_crc: u32, pieces: u32) -> Result<(Vec<u64>, u64), WalError> {
        let mut footer = Bytes::from(self.read(self.bytes.saturating_sub(FOOTER_BYTES), FOOTER_BYTES)?);
        let end = footer.get_u64_le();
        let count = footer.get_u32_le();
        let crc = footer.get_u32_le();
        let bytes = footer.get_u64_le();
        let table_bytes = u64::from(count) * 8;
        let whole = &footer[..] == END_MAGIC
            && bytes == self.bytes
            && count == pieces
            && end.checked_add(table_bytes + FOOTER_BYTES) == Some(bytes);
        if !whole {
            return Err(self.damaged(Defect::SnapshotFooter));
        }
        let mut table = Bytes::from(self.read(end, table_bytes)?);
        if crc32c(&[&table, &body_crc.to_le_bytes()]) != crc {
            return Err(self.damaged(Defect::SnapshotTableChecksum));
        }
        Ok(((0..count).map(|_| table.get_u64_le()).collect(), end))
    }
}

fn decode_body(body: Bytes, format: Format) -> Result<(Identity, SnapshotMeta), DecodeError> {
    let mut reader = Reader::new(body);
    let cluster_id = reader.u64()?;
    let node = NodeId::decode(&mut reader)?;
    let protocol = String::from_utf8_lossy(&reader.bytes()?).into_owned();
    let meta = (format.decode_meta)(&mut reader)?;
    reader.finish()?;
    Ok((Identity { cluster_id, node, protocol }, meta))
}
