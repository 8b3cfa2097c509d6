//! Removing a data directory that is not in use.

use std::io::ErrorKind::{DirectoryNotEmpty, NotFound, PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::directory::{IDENTITY, LOCK, LOG, SNAPSHOTS, is_data, is_known, lock, read_identity};
use crate::disk::{Disk, OpenMode};
use crate::error::{WalError, cannot};
use crate::identity::Identity;

/// The contents of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DataDirContents {
    /// The path that was listed.
    pub dir: PathBuf,
    /// The directory's owner, if it can be read.
    pub identity: Option<Identity>,
    /// The directory's files, in the order in which [`clean`] removes them.
    pub files: Vec<DataDirFile>,
    /// The total length of the files, in bytes.
    pub bytes: u64,
}

/// A file in a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DataDirFile {
    /// The file's path, which begins with that of the data directory.
    pub path: PathBuf,
    /// The file's length, in bytes.
    pub bytes: u64,
}

/// Whether a running node has the data directory open. This takes the lock for a moment.
pub fn in_use(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    let path = dir.join(LOCK);
    if !disk.exists(&path).map_err(cannot("access", &path))? {
        return Ok(false);
    }
    match lock(disk, dir) {
        Ok(_) => Ok(false),
        Err(WalError::InUse { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Lists the files that [`clean`] would remove. Returns an error if the directory contains anything that no node puts
/// there, or if it is a symbolic link or contains one.
pub fn list_data_dir(disk: &dyn Disk, dir: &Path) -> Result<DataDirContents, WalError> {
    let mut files = Vec::new();
    for part in [dir.to_owned(), dir.join(LOG), dir.join(SNAPSHOTS)] {
        if disk.is_link(&part).map_err(cannot("access", &part))? {
            return Err(WalError::Link { path: part });
        }
    }
    for part in [dir.join(LOG), dir.join(SNAPSHOTS)] {
        if disk.exists(&part).map_err(cannot("access", &part))? {
            list_files(disk, &part, is_data, &mut files)?;
        }
    }
    list_files(disk, dir, is_known, &mut files)?;
    // The identity goes first, so that a partly removed directory is never opened again; the lock goes last.
    files.sort_by_key(|file| (file.path != dir.join(IDENTITY), file.path == dir.join(LOCK)));
    let identity = read_identity(disk, dir).ok().flatten();
    let bytes = files.iter().map(|file| file.bytes).sum();
    Ok(DataDirContents { dir: dir.to_owned(), identity, files, bytes })
}

/// Removes a data directory with all its contents, and returns what was removed. This fails while a node is running. If
/// a crash interrupts the call, the call can be repeated.
pub fn clean(disk: &dyn Disk, dir: &Path) -> Result<DataDirContents, WalError> {
    list_data_dir(disk, dir)?;
    let lock = lock(disk, dir)?;
    let contents = list_data_dir(disk, dir)?;
    for file in &contents.files {
        disk.remove(&file.path).map_err(cannot("remove", &file.path))?;
        if file.path == dir.join(IDENTITY) {
            disk.sync_dir(dir).map_err(cannot("sync", dir))?;
        }
    }
    for part in [dir.join(LOG), dir.join(SNAPSHOTS), dir.to_owned()] {
        match disk.remove_dir(&part) {
            Err(error) if error.kind() == NotFound => {}
            // It has entries of the system, or is a mount point.
            Err(error)
                if matches!(
                    error.kind(),
                    DirectoryNotEmpty | ResourceBusy | PermissionDenied | ReadOnlyFilesystem
                ) =>
            {
                disk.sync_dir(&part).map_err(cannot("sync", &part))?;
            }
            removed => removed.map_err(cannot("remove", &part))?,
        }
    }
    drop(lock);
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    disk.sync_dir(parent).map_err(cannot("sync", parent))?;
    Ok(contents)
}

/// Appends the files in `dir` to `files`, skipping the log and snapshot subdirectories.
///
/// Fails if `known` rejects the name of any entry.
fn list_files(
    disk: &dyn Disk,
    dir: &Path,
    known: fn(&str) -> bool,
    files: &mut Vec<DataDirFile>,
) -> Result<(), WalError> {
    for name in disk.list(dir).map_err(cannot("list", dir))? {
        if !known(&name) {
            return Err(WalError::NotADataDirectory { dir: dir.to_owned(), entry: name });
        }
        if name != LOG && name != SNAPSHOTS {
            let path = dir.join(name);
            let file = disk.open(&path, OpenMode::Read).map_err(cannot("open", &path))?;
            let bytes = file.len().map_err(cannot("read", &path))?;
            files.push(DataDirFile { path, bytes });
        }
    }
    Ok(())
}
