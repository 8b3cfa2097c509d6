//! [`ResultsFile`]: the records in which a node notes what its commands have computed.
//!
//! Nothing is promised on the strength of these records, so they are not synced as they are written. The file ends at
//! its first record that is torn, damaged or foreign.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::small_file::replace_locked;
use super::{DataDir, RESULTS};
use crate::disk::{Disk, OpenMode, read_file};
use crate::error::{WalError, cannot};
use crate::log::segment::crc32c;

/// The file `results` of a data directory. The caller must keep the directory locked while it writes.
#[derive(Debug)]
pub struct ResultsFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The owner and the format of the records, which each checksum covers.
    salt: Vec<u8>,
    /// Where the last intact record ends.
    end: u64,
}

impl ResultsFile {
    /// Returns the file of `dir` with its records, and changes nothing. Records of another `format` are left out.
    pub fn open(dir: &DataDir, format: u32) -> (Self, Vec<Bytes>) {
        let salt =
            [dir.identity.cluster_id, dir.identity.node.0, format.into()].map(u64::to_le_bytes).concat();
        let mut file = Self { disk: Arc::clone(&dir.disk), path: dir.path.join(RESULTS), salt, end: 0 };
        let records = file.read();
        (file, records)
    }

    /// Reads the intact records. The next record is appended after these.
    pub fn read(&mut self) -> Vec<Bytes> {
        let mut rest = Bytes::from(read_file(&*self.disk, &self.path).unwrap_or_default());
        let length = rest.len();
        let mut records = Vec::new();
        self.end = 0;
        while let Some(record) = self.take_record(&mut rest) {
            records.push(record);
            self.end = (length - rest.len()) as u64;
        }
        records
    }

    fn take_record(&self, rest: &mut Bytes) -> Option<Bytes> {
        let length = rest.try_get_u32_le().ok()? as usize;
        let checksum = rest.try_get_u32_le().ok()?;
        let is_intact = crc32c(&[&self.salt, rest.get(..length)?]) == checksum;
        is_intact.then(|| rest.split_to(length))
    }

    fn framed(&self, record: &[u8]) -> Vec<u8> {
        let header = [record.len() as u32, crc32c(&[&self.salt, record])].map(u32::to_le_bytes);
        [header.as_flattened(), record].concat()
    }

    /// Appends a record. A power loss may undo this.
    pub fn append(&mut self, record: &[u8]) -> Result<(), WalError> {
        let path = &self.path;
        let file = self.disk.open(path, OpenMode::Write).or_else(|_| self.disk.open(path, OpenMode::Create));
        let file = file.map_err(cannot("open", path))?;
        let length = file.len().map_err(cannot("read", path))?;
        if length < self.end {
            self.read();
        }
        let path = &self.path;
        if length > self.end {
            // Intact records may follow a damaged one, and must not come back to life.
            file.set_len(self.end).map_err(cannot("write", path))?;
        }
        let framed = self.framed(record);
        file.write_at(self.end, &framed).map_err(cannot("write", path))?;
        self.end += framed.len() as u64;
        Ok(())
    }

    /// Durably replaces all records with one.
    pub fn replace(&mut self, record: &[u8]) -> Result<(), WalError> {
        let framed = self.framed(record);
        replace_locked(&*self.disk, &self.path, &framed)?;
        self.end = framed.len() as u64;
        Ok(())
    }
}
