//! The key with which the owner of a data directory must not sign any more.
//!
//! Only the log knows what a replica has signed. Once a part of the log is lost, each new signature could contradict a
//! forgotten one, so the key is *spent*. This is recorded before anything else changes, and stays until the node has
//! another key.

use std::path::Path;

use consensusctl_core::PublicKey;

use super::SPENT_KEY;
use super::small_file::{ChecksummedFile, replace_checksummed};
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;

/// Durably records that the node must never sign with `key` again, because it has lost log records of what it signed
/// before.
pub fn mark_spent(disk: &dyn Disk, dir: &Path, owner: &Identity, key: &PublicKey) -> Result<(), WalError> {
    replace_checksummed(disk, &dir.join(SPENT_KEY), owner, &[("key", key.to_string())])
}

/// Whether the node must no longer sign with `key`, because its data directory has lost records of what the key has
/// signed.
pub fn is_spent(disk: &dyn Disk, dir: &Path, key: &PublicKey) -> Result<bool, WalError> {
    let path = dir.join(SPENT_KEY);
    let Some(file) = ChecksummedFile::read(disk, &path)? else { return Ok(false) };
    Ok(file.get::<String>("key")? == key.to_string())
}
