//! An in-memory disk that tracks what a crash would leave, and fails on request.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::Serialize;

use super::change::FileChange;
use super::crash::{Crash, survivors};

/// A deterministic in-memory disk. Clones are handles to the same disk; [`crash`](Self::crash) makes a new disk from
/// what would be left after a crash.
///
/// The disk compares paths byte by byte, so a path must be absolute, without a redundant slash or dot.
#[derive(Clone, Debug, Default)]
pub struct FaultyDisk(Arc<Mutex<DiskState>>);

/// The operations that a disk has performed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DiskCounters {
    /// All operations that change the disk or make changes durable; see [`FaultyDisk::power_off_after`].
    pub operations: u64,
    /// Writes to files.
    pub writes: u64,
    /// The number of bytes written to files.
    pub bytes: u64,
    /// Syncs of files.
    pub syncs: u64,
    /// Syncs of directories.
    pub dir_syncs: u64,
}

/// Files and directories by their paths. The keys are strings, because each comparison of a `Path` parses the path.
pub(super) type Names = BTreeMap<OsString, DirEntry>;

#[derive(Debug, Default)]
pub(super) struct DiskState {
    /// The current names of files and directories.
    pub(super) names: Names,
    /// The directory entries that have been synced, and so survive a crash that loses all unsynced changes.
    pub(super) durable_names: Names,
    /// The changes to directory entries that are not durable yet, oldest first.
    pub(super) pending: Vec<NameChange>,
    pub(super) locks: BTreeSet<PathBuf>,
    pub(super) counters: DiskCounters,
    pub(super) faults: Faults,
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) fail_next_write: bool,
    pub(super) fail_next_sync: bool,
    capacity: Option<u64>,
    pub(super) refuse_opens: bool,
    power_off_after: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) enum DirEntry {
    Dir,
    File(Arc<Mutex<Inode>>),
}

#[derive(Clone, Debug)]
pub(super) enum NameChange {
    Made(PathBuf, DirEntry),
    Renamed(PathBuf, PathBuf, DirEntry),
    Removed(PathBuf),
}

impl NameChange {
    pub(super) fn dir(&self) -> Option<&Path> {
        match self {
            Self::Made(path, _) | Self::Renamed(path, ..) | Self::Removed(path) => path.parent(),
        }
    }

    pub(super) fn apply(&self, names: &mut Names) {
        match self {
            Self::Made(path, entry) => drop(names.insert(path.into(), entry.clone())),
            Self::Renamed(from, to, entry) => {
                names.remove(from.as_os_str());
                names.insert(to.into(), entry.clone());
            }
            Self::Removed(path) => drop(names.remove(path.as_os_str())),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Inode {
    pub(super) content: Vec<u8>,
    pub(super) durable: Vec<u8>,
    pub(super) pending: Vec<FileChange>,
}

impl FaultyDisk {
    /// An empty disk with a root directory.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a separate disk, without faults, with what is left after a crash. This disk does not change.
    #[must_use]
    pub fn crash(&self, crash: &Crash) -> Self {
        let state = self.state();
        let mut rng = crash.rng();
        let mut names = state.durable_names.clone();
        let mut budget = crash.budget();
        for (number, change) in state.pending.iter().enumerate() {
            if crash.keeps(number, &mut rng) {
                change.apply(&mut names);
            }
        }
        let by_path: BTreeMap<_, _> = names.iter().map(|(path, entry)| (Path::new(path), entry)).collect();
        let mut left = Names::new();
        for (path, entry) in by_path {
            // The contents of a lost directory are lost with it. Directories come before their contents.
            if path.parent().is_some_and(|parent| !is_root(parent) && !left.contains_key(parent.as_os_str()))
            {
                continue;
            }
            let entry = match entry {
                DirEntry::Dir => DirEntry::Dir,
                DirEntry::File(inode) => {
                    let inode = lock(inode);
                    let content = survivors(&inode.durable, &inode.pending, crash, &mut budget, &mut rng);
                    DirEntry::File(Arc::new(Mutex::new(Inode {
                        durable: content.clone(),
                        content,
                        pending: Vec::new(),
                    })))
                }
            };
            left.insert(path.into(), entry);
        }
        let left = DiskState { durable_names: left.clone(), names: left, ..DiskState::default() };
        Self(Arc::new(Mutex::new(left)))
    }

    /// Makes the next write to a file fail after part of it was written.
    pub fn fail_next_write(&self) {
        self.state().faults.fail_next_write = true;
    }

    /// Makes the next sync of a file fail. The data that the sync should have made durable will not survive a crash,
    /// although the data can be read until then and a second sync succeeds.
    pub fn fail_next_sync(&self) {
        self.state().faults.fail_next_sync = true;
    }

    /// Limits the total length of all files; writes beyond the limit fail as on a full disk. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().faults.capacity = bytes;
    }

    /// Sets whether opening files fails, as when a process is out of file descriptors. Open files stay usable.
    pub fn refuse_opens(&self, refuse: bool) {
        self.state().faults.refuse_opens = refuse;
    }

    /// Makes all operations fail after `operations` more operations: the power is off. [`crash`](Self::crash) returns
    /// what is left.
    pub fn power_off_after(&self, operations: u64) {
        let mut state = self.state();
        state.faults.power_off_after = Some(state.counters.operations + operations);
    }

    /// Flips the bits of `mask` in the byte at `offset` of a file, as bit rot on the medium would.
    ///
    /// # Panics
    ///
    /// If the file has no such byte.
    pub fn rot(&self, path: &Path, offset: u64, mask: u8) {
        let inode = self.inode(path).expect("the file to damage exists");
        let mut inode = lock(&inode);
        inode.content[offset as usize] ^= mask;
        if let Some(byte) = inode.durable.get_mut(offset as usize) {
            *byte ^= mask;
        }
    }

    /// The operations that the disk has performed so far.
    pub fn counters(&self) -> DiskCounters {
        self.state().counters
    }

    /// The total length of all files, in bytes.
    pub fn used(&self) -> u64 {
        self.state().used()
    }

    pub(super) fn inode(&self, path: &Path) -> io::Result<Arc<Mutex<Inode>>> {
        match self.state().names.get(path.as_os_str()) {
            Some(DirEntry::File(inode)) => Ok(Arc::clone(inode)),
            Some(DirEntry::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.0)
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn is_root(path: &Path) -> bool {
    path.parent().is_none() || path.as_os_str() == "."
}

/// The files and directories that are directly in `dir`, in the order of their names.
pub(super) fn children<'a>(names: &'a Names, dir: &'a Path) -> impl Iterator<Item = (&'a str, &'a DirEntry)> {
    let dir = dir.as_os_str().as_encoded_bytes();
    let dir = dir.strip_suffix(b"/").unwrap_or(dir);
    names.iter().filter_map(move |(path, entry)| {
        let below = path.as_encoded_bytes().strip_prefix(dir)?;
        let name = below.strip_prefix(b"/").filter(|name| !name.contains(&b'/'))?;
        Some((std::str::from_utf8(name).ok()?, entry))
    })
}

impl DiskState {
    /// Counts an operation, or fails if the power is off.
    pub(super) fn count_operation(&mut self) -> io::Result<()> {
        if self.faults.power_off_after.is_some_and(|limit| self.counters.operations >= limit) {
            return Err(io::Error::other("the power is off"));
        }
        self.counters.operations += 1;
        Ok(())
    }

    pub(super) fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    fn used(&self) -> u64 {
        let bytes = |entry: &DirEntry| match entry {
            DirEntry::Dir => 0,
            DirEntry::File(inode) => lock(inode).content.len() as u64,
        };
        self.names.values().map(bytes).sum()
    }

    /// Fails if the files cannot grow by `bytes` without exceeding the capacity.
    pub(super) fn check_capacity(&self, bytes: u64) -> io::Result<()> {
        match self.faults.capacity {
            Some(capacity) if bytes > 0 && self.used() + bytes > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    /// Fails if `dir` is not an existing directory.
    pub(super) fn check_dir(&self, dir: &Path) -> io::Result<()> {
        match self.names.get(dir.as_os_str()) {
            Some(DirEntry::Dir) => Ok(()),
            None if is_root(dir) => Ok(()),
            Some(DirEntry::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }
}
