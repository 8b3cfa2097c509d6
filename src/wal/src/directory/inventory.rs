//! The inventory: the names of the files that a node had when it last ran.
//!
//! A missing file often leaves a directory that looks complete: the log begins later or ends earlier, or an optional
//! file seems never to have existed. The inventory exposes such a loss, and gives the name of the file.
//!
//! The inventory is the content of the lock file. It is overwritten in place, because a full disk must not keep a node
//! from removing a segment. An inventory that is torn or missing lists nothing.
//!
//! # Invariants
//!
//! 1. A file is listed only after its name is durable.
//! 2. A file is durably delisted before it is removed or renamed. The exception is a snapshot that a newer one replaces.

use std::path::{Path, PathBuf};

use super::small_file::ChecksummedFile;
use super::{LOCK, SNAPSHOTS};
use crate::disk::{Disk, OpenMode};
use crate::error::{WalError, cannot};
use crate::snapshot::{snapshot_index, snapshot_indices};

/// The key of the inventory's `key = value` lines that list a file. The value is a path relative to the data directory.
pub(crate) const FILE_KEY: &str = "file";

/// Fails if a file is missing that the inventory, the directory's list of expected files, names. The node may be
/// running.
pub(crate) fn check(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for path in listed_files(disk, dir) {
        let exists = disk.exists(&path).map_err(cannot("access", &path))?;
        // A running node may have delisted the file in the meantime.
        if !exists && !is_replaced_snapshot(disk, dir, &path) && listed_files(disk, dir).contains(&path) {
            return Err(WalError::FileMissing { path });
        }
    }
    Ok(())
}

/// Durably empties the inventory, the directory's list of expected files. The caller must hold the directory's lock.
pub(crate) fn clear(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let path = dir.join(LOCK);
    let file = disk.open(&path, OpenMode::Write).map_err(cannot("open", &path))?;
    if file.is_empty().map_err(cannot("read", &path))? {
        return Ok(());
    }
    file.set_len(0).map_err(cannot("write", &path))?;
    file.sync_data().map_err(cannot("sync", &path))
}

fn listed_files(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    match ChecksummedFile::read(disk, &dir.join(LOCK)) {
        Ok(Some(inventory)) => inventory.all(FILE_KEY).map(|name| dir.join(name)).collect(),
        _ => Vec::new(),
    }
}

fn is_replaced_snapshot(disk: &dyn Disk, dir: &Path, path: &Path) -> bool {
    let Some(index) = path.file_name().and_then(|name| snapshot_index(name.to_str()?)) else { return false };
    snapshot_indices(disk, &dir.join(SNAPSHOTS)).is_ok_and(|found| found.last() > Some(&index))
}
