//! Marks a data directory while a backup is written to it.
//!
//! Without its snapshot, such a directory looks like that of a new cluster, and a node would serve an empty store from it. So the
//! mark is durable before anything else is written, and is removed last.

use std::path::Path;

use super::clean::clean;
use super::data_dir::{RESTORING, create_with_parents};
use super::disk::Disk;
use super::error::{WalError, cannot};
use super::small_file::replace_checksummed;

/// Runs `fill`, which creates a data directory in `dir`. What an [interrupted](is_partly_restored) call has left is removed first.
pub fn restore_into(
    disk: &dyn Disk,
    dir: &Path,
    fill: impl FnOnce() -> Result<(), WalError>,
) -> Result<(), WalError> {
    if is_partly_restored(disk, dir)? {
        clean(disk, dir)?;
    }
    create_with_parents(disk, dir)?;
    let mark = dir.join(RESTORING);
    replace_checksummed(disk, &mark, &[])?;
    fill()?;
    disk.remove(&mark).map_err(cannot("remove", &mark))?;
    disk.sync_dir(dir).map_err(cannot("sync", dir))
}

/// Whether a restore into this directory was interrupted.
pub fn is_partly_restored(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    let mark = dir.join(RESTORING);
    disk.exists(&mark).map_err(cannot("access", &mark))
}
