//! The file with the certificates that a node's cluster has revoked.
//!
//! The file does not count as data, because a node learns the revocations from its peers again. But a damaged file must
//! not pass for a shorter list.

use std::path::Path;

use bytes::Bytes;

use super::REVOCATIONS;
use super::small_file::{ChecksummedFile, replace_checksummed};
use crate::defect::Defect;
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;

const KEY: &str = "revoked";

/// Durably replaces the revocations in the data directory `dir`, whose lock the caller must hold.
pub fn write_revocations(
    disk: &dyn Disk,
    dir: &Path,
    owner: &Identity,
    entries: &[u8],
) -> Result<(), WalError> {
    replace_checksummed(disk, &dir.join(REVOCATIONS), owner, &[(KEY, hex::encode(entries))])
}

/// Reads the revocations in the data directory `dir`. Without the file, there are none.
pub fn read_revocations(disk: &dyn Disk, dir: &Path) -> Result<Bytes, WalError> {
    let path = dir.join(REVOCATIONS);
    let Some(file) = ChecksummedFile::read(disk, &path)? else { return Ok(Bytes::new()) };
    let entries = hex::decode(file.get::<String>(KEY)?);
    let invalid = |_| WalError::Damaged { path, defect: Defect::InvalidValue { key: KEY.to_owned() } };
    entries.map(Bytes::from).map_err(invalid)
}
