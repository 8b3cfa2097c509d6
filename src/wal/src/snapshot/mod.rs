//! Snapshots on disk: one file each, written piece by piece, and either complete or absent.
//!
//! `docs/internals/wal-format.md` describes the file format.
//!
//! A snapshot is written to a temporary file, synced, and renamed; then the directory is synced, and only then are
//! older snapshots removed. So a crash leaves the old one, both, or the new one: [`Snapshots::open`] uses the newest
//! and removes the rest. If the newest is damaged, that is an error; an older one is never used instead, because the
//! log may already have been truncated up to the newest.

mod parallel;
mod reader;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensusctl_core::{Index, SnapshotMeta, SnapshotSize, probe};
pub use reader::SnapshotReader;
pub use writer::SnapshotWriter;

use crate::disk::Disk;
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::recovery::remove_unfinished;
use crate::log::segment::UNFINISHED;

const MAGIC: &[u8; 8] = b"CCTLSNAP";
const END_MAGIC: &[u8; 8] = b"CCTLDONE";
const FIXED_BYTES: u64 = 20;
const PIECE_HEADER_BYTES: u64 = 12;
const FOOTER_BYTES: u64 = 32;
const NAME_ENDING: &str = ".snap";

/// A node's snapshots, of which only the newest is kept. Clones share state and can be used from any thread.
#[derive(Clone, Debug)]
pub struct Snapshots(Arc<SharedSnapshots>);

#[derive(Debug)]
struct SharedSnapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Identity,
    newest: Mutex<Option<SnapshotMeta>>,
    /// The size of the newest snapshot's file, in bytes.
    bytes: AtomicU64,
    /// Gives each writer's temporary file a unique name.
    writers: AtomicU64,
}

impl Snapshots {
    /// Opens the snapshot directory. Removes unfinished files and all but the newest snapshot. This checks the newest
    /// snapshot's header and footer; its pieces are checked when they are read.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, identity: Identity) -> Result<Self, WalError> {
        let newest = match snapshot_indices(&*disk, dir)?.last() {
            Some(&index) => Some(SnapshotReader::open(&*disk, &snapshot_path(dir, index), &identity)?),
            None => None,
        };
        probe!("a node restarts with two snapshots", if snapshot_indices(&*disk, dir).is_ok_and(|all| all.len() > 1));
        remove_unfinished(&*disk, dir)?;
        let bytes = AtomicU64::new(newest.as_ref().map_or(0, SnapshotReader::bytes));
        let newest = newest.map(|reader| reader.meta().clone());
        // A crash between a rename and the sync of its directory may have left the new name visible but not durable.
        disk.sync_dir(dir).map_err(cannot("sync", dir))?;
        if let Some(newest) = &newest {
            remove_older(&*disk, dir, &identity, newest.index)?;
        }
        let newest = Mutex::new(newest);
        Ok(Self(Arc::new(SharedSnapshots {
            disk,
            dir: dir.to_owned(),
            identity,
            newest,
            bytes,
            writers: AtomicU64::new(0),
        })))
    }

    /// Metadata of the newest durable snapshot.
    pub fn newest(&self) -> Option<SnapshotMeta> {
        self.lock().clone()
    }

    /// The size of the newest durable snapshot.
    pub fn size(&self) -> SnapshotSize {
        SnapshotSize(self.0.bytes.load(Ordering::Relaxed) as usize)
    }

    /// Opens the newest durable snapshot. The reader keeps working after a newer snapshot has replaced it.
    pub fn reader(&self) -> Result<Option<SnapshotReader>, WalError> {
        let newest = self.lock();
        let Some(meta) = &*newest else { return Ok(None) };
        let path = snapshot_path(&self.0.dir, meta.index);
        SnapshotReader::open(&*self.0.disk, &path, &self.0.identity).map(Some)
    }

    /// Starts writing a snapshot, which must not be older than the newest. A snapshot with the same index is replaced.
    pub fn begin(&self, meta: SnapshotMeta) -> Result<SnapshotWriter, WalError> {
        refuse_stale(&meta, self.lock().as_ref())?;
        let number = self.0.writers.fetch_add(1, Ordering::Relaxed);
        let path = self.0.dir.join(format!("{:016x}.{number}{UNFINISHED}", meta.index.0));
        SnapshotWriter::begin(self.clone(), path, meta)
    }

    /// Renames a finished and synced file to its final name, and removes the snapshots it replaces.
    fn publish(&self, unfinished: &Path, meta: &SnapshotMeta, bytes: u64) -> Result<(), WalError> {
        let shared = &*self.0;
        let mut newest = self.lock();
        refuse_stale(meta, newest.as_ref())?;
        let path = snapshot_path(&shared.dir, meta.index);
        shared.disk.rename(unfinished, &path).map_err(cannot("rename", unfinished))?;
        shared.disk.sync_dir(&shared.dir).map_err(cannot("sync", &shared.dir))?;
        *newest = Some(meta.clone());
        shared.bytes.store(bytes, Ordering::Relaxed);
        remove_older(&*shared.disk, &shared.dir, &shared.identity, meta.index)
    }

    fn lock(&self) -> MutexGuard<'_, Option<SnapshotMeta>> {
        // The value is always replaced as a whole, so a panic elsewhere cannot have left it half changed.
        self.0.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The file of the snapshot at `index`.
pub(crate) fn snapshot_path(dir: &Path, index: Index) -> PathBuf {
    dir.join(format!("{:016x}{NAME_ENDING}", index.0))
}

/// The index in a snapshot's file name; `None` for other files.
pub(crate) fn snapshot_index(name: &str) -> Option<Index> {
    let digits = name.strip_suffix(NAME_ENDING).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok().map(Index)
}

/// The indices of the snapshots in a directory, in ascending order.
pub(crate) fn snapshot_indices(disk: &dyn Disk, dir: &Path) -> Result<Vec<Index>, WalError> {
    let names = disk.list(dir).map_err(cannot("list", dir))?;
    Ok(names.iter().filter_map(|name| snapshot_index(name)).collect())
}

fn refuse_stale(meta: &SnapshotMeta, newest: Option<&SnapshotMeta>) -> Result<(), WalError> {
    match newest {
        Some(newest) if newest.index > meta.index => {
            Err(WalError::StaleSnapshot { index: meta.index, newest: newest.index })
        }
        _ => Ok(()),
    }
}

fn remove_older(disk: &dyn Disk, dir: &Path, owner: &Identity, newest: Index) -> Result<(), WalError> {
    for index in snapshot_indices(disk, dir)? {
        let path = snapshot_path(dir, index);
        if index < newest && SnapshotReader::owner_of(disk, &path).is_none_or(|found| found == *owner) {
            disk.remove(&path).map_err(cannot("remove", &path))?;
        }
    }
    Ok(())
}
