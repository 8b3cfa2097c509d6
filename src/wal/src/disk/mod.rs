//! The disk operations that the log needs, with writing and syncing kept separate.
//!
//! [`RealDisk`] is the operating system's disk. [`FaultyDisk`] is in memory: it tracks which bytes would survive a
//! crash, and it can lose data, tear writes and return errors on request. [`DiskFaults`] wraps any disk and makes it
//! slow, stalled, failing or full while a node runs.
//!
//! The layer above may rely on exactly these guarantees:
//!
//! 1. Data written to a file is durable once a later [`DiskFile::sync_data`] has returned `Ok`. Before that, a crash
//!    may preserve any part of it.
//! 2. Creating, renaming or removing a name is durable once [`Disk::sync_dir`] on its directory has returned `Ok`.
//!    Before that, a crash may undo it. Syncing a file does not make its name durable.
//! 3. A rename replaces its target atomically: a crash leaves the old file or the new one, never neither.
//! 4. After a failed sync, the state of everything written since the last successful one is unknown, and a later sync
//!    that succeeds proves nothing.

mod change;
mod crash;
mod durable;
mod faulty;
mod faulty_io;
#[cfg(unix)]
mod real;
mod switch;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub use crash::Crash;
pub use durable::DurableFile;
pub use faulty::{DiskCounters, FaultyDisk};
#[cfg(unix)]
pub use real::RealDisk;
pub use switch::{DiskFault, DiskFaults};

use crate::error::{WalError, cannot};

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Read an existing file.
    Read,
    /// Read and write an existing file.
    Write,
    /// Create a file that only its owner can access, or truncate an existing one. Symbolic links are not followed.
    Create,
}

/// A file system.
pub trait Disk: Debug + Send + Sync {
    /// The size in bytes of each write that fills a new log segment with zeros: one page by default.
    ///
    /// Linux caches larger writes in larger units (folios), and every later append would then dirty a whole folio.
    fn fill_bytes(&self) -> u64 {
        4 << 10
    }

    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file within its directory, replacing any file with the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. The file stays usable where it is already open.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, in sorted order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Whether a file or directory with this name exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Creates a directory that only its owner can access. Its parent must exist.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Restricts access to a file or directory to its owner. Does nothing where there are no owners.
    fn make_private(&self, path: &Path) -> io::Result<()>;

    /// Whether the path is a symbolic link, wherever it leads.
    fn is_link(&self, path: &Path) -> io::Result<bool>;

    /// Removes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on a file, creating the file if it is missing. The lock also excludes other users in
    /// this process. Returns [`io::ErrorKind::WouldBlock`] if the lock is taken.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;
}

/// An open file. All methods take `&self`: a file can be read while it is being written.
pub trait DiskFile: Debug + Send + Sync {
    /// Fills `buf` starting at `offset`. Returns fewer bytes than requested only at the end of the file.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `data` at `offset`. After an error, any part of `data` may have been written.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Makes written data durable, along with the file's length if that is needed to read the data back.
    fn sync_data(&self) -> io::Result<()>;

    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
}

/// An exclusive lock, held until it is dropped.
pub trait DiskLock: Debug + Send + Sync {}

/// Reads a whole file.
pub(crate) fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, WalError> {
    let mut buf = Vec::new();
    read_file_into(disk, path, &mut buf)?;
    Ok(buf)
}

/// Replaces the content of `buf` with a whole file. For many large files, this is faster than a new buffer for each.
pub(crate) fn read_file_into(disk: &dyn Disk, path: &Path, buf: &mut Vec<u8>) -> Result<(), WalError> {
    let file = disk.open(path, OpenMode::Read).map_err(cannot("open", path))?;
    buf.resize(file.len().map_err(cannot("read", path))? as usize, 0);
    let read = file.read_at(0, buf).map_err(cannot("read", path))?;
    buf.truncate(read);
    Ok(())
}

/// Creates or truncates a file, and makes `content` durable in it. The file's name is not durable yet.
pub(crate) fn write_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> Result<(), WalError> {
    let file = disk.open(path, OpenMode::Create).map_err(cannot("create", path))?;
    file.write_at(0, content).map_err(cannot("write", path))?;
    file.sync_data().map_err(cannot("sync", path))
}
