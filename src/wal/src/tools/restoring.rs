//! Marks a data directory while a backup is written to it.
//!
//! Without its snapshot, such a directory looks like that of a new cluster, and a node would serve an empty store from
//! it. So the mark is durable before anything else is written, and is renamed last. The renamed mark still names the
//! backup, because bootstrap members with different states would agree on every command and still give different
//! answers.

use std::path::Path;

use consensusctl_core::Digest;

use super::clean::clean;
use super::owners::file_owners;
use crate::directory::small_file::{ChecksummedFile, replace_checksummed};
use crate::directory::{RESTORED, RESTORING, create_with_parents};
use crate::disk::Disk;
use crate::error::{WalError, cannot};
use crate::identity::Identity;

/// Runs `fill`, which restores a backup into `dir`, and marks the directory as incomplete until `fill` has succeeded.
/// The digest identifies the backup's state.
///
/// The leftovers of an [interrupted](is_partly_restored) restore for the same owner are removed first.
pub fn restore_into(
    disk: &dyn Disk,
    dir: &Path,
    owner: &Identity,
    state: Digest,
    fill: impl FnOnce() -> Result<(), WalError>,
) -> Result<(), WalError> {
    if is_partly_restored(disk, dir)? {
        file_owners(disk, dir).iter().try_for_each(|(path, found)| owner.check(path, found))?;
        clean(disk, dir)?;
    }
    create_with_parents(disk, dir)?;
    let mark = dir.join(RESTORING);
    replace_checksummed(disk, &mark, owner, &[("state", state.to_string())])?;
    fill()?;
    disk.rename(&mark, &dir.join(RESTORED)).map_err(cannot("rename", &mark))?;
    disk.sync_dir(dir).map_err(cannot("sync", dir))
}

/// The digest of the state that was restored to this directory, in hexadecimal.
pub fn restored_from(disk: &dyn Disk, dir: &Path) -> Result<Option<String>, WalError> {
    ChecksummedFile::read(disk, &dir.join(RESTORED))?.map(|file| file.get("state")).transpose()
}

/// Whether a restore into this directory was interrupted.
pub fn is_partly_restored(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    let mark = dir.join(RESTORING);
    disk.exists(&mark).map_err(cannot("access", &mark))
}
