//! Writing a snapshot piece by piece.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Encode, SnapshotMeta};

use super::{END_MAGIC, FIXED_BYTES, FOOTER_BYTES, MAGIC, Snapshots};
use crate::disk::{DiskFile, OpenMode};
use crate::error::{WalError, cannot};
use crate::log::segment::{FORMAT, crc32c};

/// The number of bytes written between two syncs of a snapshot. Frequent syncs matter because a sync of the log waits
/// for everything that the device was given earlier.
const SYNC_BYTES: u64 = 1 << 20;

/// A snapshot that is being written. If dropped before [`finish`](Self::finish), the writer leaves nothing behind.
#[derive(Debug)]
pub struct SnapshotWriter {
    snapshots: Snapshots,
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    meta: SnapshotMeta,
    /// The CRC32C of the body of the snapshot file's header. The footer's checksum covers it too.
    body_crc: u32,
    /// The offset of each piece.
    table: Vec<u64>,
    end: u64,
    /// The offset up to which the file is synced.
    synced: u64,
    finished: bool,
}

impl SnapshotWriter {
    pub(super) fn begin(snapshots: Snapshots, path: PathBuf, meta: SnapshotMeta) -> Result<Self, WalError> {
        let file = snapshots.0.disk.open(&path, OpenMode::Create).map_err(cannot("create", &path))?;
        let mut body = BytesMut::new();
        snapshots.0.identity.encode(&mut body);
        meta.encode(&mut body);
        let body_crc = crc32c(&[&body]);
        let mut header = BytesMut::with_capacity(FIXED_BYTES as usize + body.len());
        header.put_slice(MAGIC);
        header.put_u32_le(FORMAT);
        header.put_u32_le(body_crc);
        header.put_u32_le(body.len() as u32);
        header.put_slice(&body);
        let mut writer = Self {
            snapshots,
            file,
            path,
            meta,
            body_crc,
            table: Vec::new(),
            end: 0,
            synced: 0,
            finished: false,
        };
        writer.append(&header)?;
        Ok(writer)
    }

    /// The number of the next piece.
    pub fn next(&self) -> u32 {
        self.table.len() as u32
    }

    /// The size of the file so far.
    pub const fn bytes(&self) -> u64 {
        self.end
    }

    /// Writes a piece. Pieces must be written in order. Nothing is durable before [`finish`](Self::finish).
    pub fn put(&mut self, number: u32, content: &[u8]) -> Result<(), WalError> {
        if number != self.next() || number >= self.meta.pieces {
            let why = format!("expected piece {} of {}", self.next(), self.meta.pieces);
            return Err(WalError::WrongPiece { index: self.meta.index, number, why });
        }
        let offset = self.end;
        let mut header = BytesMut::with_capacity(super::PIECE_HEADER_BYTES as usize);
        header.put_u32_le(number);
        header.put_u32_le(content.len() as u32);
        header.put_u32_le(crc32c(&[&header, content]));
        // The end moves only once both are written, so that the piece can be tried again.
        let start = offset + super::PIECE_HEADER_BYTES;
        let written = self.file.write_at(offset, &header).and_then(|()| self.file.write_at(start, content));
        written.map_err(cannot("write", &self.path))?;
        self.end = start + content.len() as u64;
        self.table.push(offset);
        if self.end - self.synced >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes the snapshot durable, publishes it as the newest snapshot, and removes the previous snapshot.
    pub fn finish(mut self) -> Result<SnapshotMeta, WalError> {
        if self.next() != self.meta.pieces {
            let why = format!("missing; expected {} in all", self.meta.pieces);
            let number = self.next();
            return Err(WalError::WrongPiece { index: self.meta.index, number, why });
        }
        let footer = self.footer();
        self.append(&footer)?;
        self.sync()?;
        self.snapshots.publish(&self.path, &self.meta, self.end)?;
        self.finished = true;
        Ok(self.meta.clone())
    }

    fn footer(&self) -> BytesMut {
        let mut footer = BytesMut::new();
        self.table.iter().for_each(|offset| footer.put_u64_le(*offset));
        let crc = crc32c(&[&footer, &self.body_crc.to_le_bytes()]);
        let bytes = self.end + footer.len() as u64 + FOOTER_BYTES;
        footer.put_u64_le(self.end);
        footer.put_u32_le(self.meta.pieces);
        footer.put_u32_le(crc);
        footer.put_u64_le(bytes);
        footer.put_slice(END_MAGIC);
        footer
    }

    fn sync(&mut self) -> Result<(), WalError> {
        self.file.sync_data().map_err(cannot("sync", &self.path))?;
        self.synced = self.end;
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), WalError> {
        self.file.write_at(self.end, bytes).map_err(cannot("write", &self.path))?;
        self.end += bytes.len() as u64;
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished {
            // This only frees the space early: a file that cannot be removed now is removed when the directory is next
            // opened.
            let _ = self.snapshots.0.disk.remove(&self.path);
        }
    }
}
