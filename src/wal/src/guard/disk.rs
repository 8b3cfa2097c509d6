//! [`GuardedDisk`]: the operating system's disk, with a record of the files that belong in a data directory.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::defect::Defect;
use crate::directory::inventory::FILE_KEY;
use crate::directory::small_file::checksummed;
use crate::directory::{LOCK, LOG, SMALL_FILES, SNAPSHOTS};
use crate::disk::{Disk, DiskFile, DiskLock, OpenMode, RealDisk, read_file};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::segment::segment_id;
use crate::snapshot::snapshot_index;

/// The real disk, with checks that detect outside changes to a running node's files. Clones share state.
///
/// After [`guard`](Self::guard), an operation fails if someone else has removed, replaced or resized its file. This
/// type also maintains the inventory, the directory's list of expected files.
#[derive(Clone, Debug)]
pub struct GuardedDisk(Arc<GuardState>);

#[derive(Debug)]
struct GuardState {
    dir: PathBuf,
    owner: Identity,
    /// The data directory's lock file, which also lists the expected files.
    ///
    /// The mutex is held while files are created, renamed or removed, and while their names are checked, so that a
    /// check never sees a partial change.
    lock_file: Mutex<Option<LockFile>>,
    /// The guarded files, by path. A file is added once it has its final name.
    ///
    /// This mutex is never held during I/O, because every sync of the log needs it.
    files: Mutex<BTreeMap<PathBuf, KnownFile>>,
}

/// The kinds of files that a restart reads.
pub(super) enum FileKind {
    Small,
    Segment(u64),
    Snapshot,
}

impl FileKind {
    /// The kind of the file at `path`; `None` if a restart does not read the file, for example because it is unfinished
    /// or set aside.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        if SMALL_FILES.contains(&name) {
            return Some(Self::Small);
        }
        segment_id(name).map(Self::Segment).or(snapshot_index(name).map(|_| Self::Snapshot))
    }
}

/// Identifies a file, whatever its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// The expected identity and length of a file in the data directory.
///
/// Neither may change once the file has its final name.
#[derive(Clone, Copy, Debug)]
struct KnownFile {
    id: FileId,
    bytes: u64,
}

impl KnownFile {
    fn at(path: &Path) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        Ok(Self { id: FileId::of(&metadata), bytes: metadata.len() })
    }

    /// Fails unless `path` still leads to this file.
    fn check(self, path: &Path) -> Result<(), WalError> {
        let defect = match Self::at(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(WalError::FileMissing { path: path.to_owned() });
            }
            Err(error) => return Err(cannot("access", path)(error)),
            Ok(found) if found.id != self.id => Defect::Replaced,
            Ok(found) if found.bytes != self.bytes => {
                Defect::Resized { found: found.bytes, expected: self.bytes }
            }
            Ok(_) => return Ok(()),
        };
        Err(WalError::Damaged { path: path.to_owned(), defect })
    }
}

/// The open lock file of a data directory. The node owns the directory as long as this file remains at its path.
#[derive(Debug)]
struct LockFile {
    path: PathBuf,
    file: File,
    id: FileId,
    inventory: String,
}

impl LockFile {
    fn check(&self) -> Result<(), WalError> {
        KnownFile { id: self.id, bytes: self.inventory.len() as u64 }.check(&self.path)
    }

    fn write(&mut self, inventory: String) -> io::Result<()> {
        // An empty inventory is never wrong, and fits on a full disk.
        self.overwrite(inventory).or_else(|_| self.overwrite(String::new()))
    }

    fn overwrite(&mut self, inventory: String) -> io::Result<()> {
        self.file.write_at(0, inventory.as_bytes())?;
        self.file.set_len(inventory.len() as u64)?;
        self.inventory = inventory;
        self.file.sync_data()
    }
}

impl GuardedDisk {
    /// Creates a guarded disk for the data directory `dir`, with no files tracked yet.
    pub fn new(dir: PathBuf, owner: Identity) -> Self {
        Self(Arc::new(GuardState { dir, owner, lock_file: Mutex::default(), files: Mutex::default() }))
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// The node that owns the data directory. Every file must name this node as its owner.
    pub fn owner(&self) -> &Identity {
        &self.0.owner
    }

    /// Records the files that are now in the data directory, so that later changes from outside the node can be
    /// detected.
    ///
    /// The caller must have locked the directory and completed recovery.
    pub fn guard(&self) -> Result<(), WalError> {
        for dir in [self.dir().to_owned(), self.dir().join(LOG), self.dir().join(SNAPSHOTS)] {
            let names = RealDisk.list(&dir).map_err(cannot("list", &dir))?;
            for path in names.iter().map(|name| dir.join(name)).filter(|path| FileKind::of(path).is_some()) {
                let known = KnownFile::at(&path).map_err(cannot("access", &path))?;
                self.files().insert(path, known);
            }
        }
        let path = self.dir().join(LOCK);
        let file = RealDisk::open_file(&path, OpenMode::Write).map_err(cannot("open", &path))?;
        let id = FileId::of(&file.metadata().map_err(cannot("access", &path))?);
        let mut lock_file = LockFile { path, file, id, inventory: String::new() };
        lock_file.write(self.inventory()).map_err(cannot("write", &lock_file.path))?;
        *self.lock_file() = Some(lock_file);
        Ok(())
    }

    /// Fails if someone else has removed, replaced or resized a file, or has changed the directory's list of expected
    /// files.
    pub fn check_names(&self) -> Result<(), WalError> {
        let lock_file = self.lock_file();
        let Some(lock_file) = &*lock_file else { return Ok(()) };
        // In reverse, so that the error names the log if everything is gone.
        self.paths().iter().rev().try_for_each(|path| self.check_name(path))?;
        lock_file.check()?;
        if read_file(&RealDisk, &lock_file.path)? != lock_file.inventory.as_bytes() {
            return Err(WalError::Damaged { path: lock_file.path.clone(), defect: Defect::Overwritten });
        }
        Ok(())
    }

    /// The files that the node has now.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.files().keys().cloned().collect()
    }

    /// Whether the node still has this file.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.files().contains_key(path)
    }

    fn check_name(&self, path: &Path) -> Result<(), WalError> {
        let known = self.files().get(path).copied();
        known.map_or(Ok(()), |known| known.check(path))
    }

    /// Checks a file one last time, and takes it off the list of expected files, before the node removes or renames it.
    fn delist(&self, lock_file: &mut LockFile, path: &Path) -> io::Result<()> {
        lock_file.check().map_err(io::Error::other)?;
        self.check_name(path).map_err(io::Error::other)?;
        let was_listed = self.files().remove(path).is_some();
        if was_listed { lock_file.write(self.inventory()) } else { Ok(()) }
    }

    fn inventory(&self) -> String {
        let paths = self.paths();
        let names = paths.iter().filter_map(|path| path.strip_prefix(self.dir()).ok());
        let lines: Vec<_> = names.map(|name| (FILE_KEY, name.display().to_string())).collect();
        checksummed(self.owner(), &lines)
    }

    // No change behind these two locks can panic halfway.
    fn files(&self) -> MutexGuard<'_, BTreeMap<PathBuf, KnownFile>> {
        self.0.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_file(&self) -> MutexGuard<'_, Option<LockFile>> {
        self.0.lock_file.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for GuardedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if mode == OpenMode::Create
            && let Some(lock_file) = &*self.lock_file()
        {
            lock_file.check().map_err(io::Error::other)?;
        }
        let file = RealDisk::open_file(path, mode)?;
        let id = FileId::of(&file.metadata()?);
        Ok(Arc::new(GuardedFile { file, id, disk: self.clone() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut lock_file = self.lock_file();
        let Some(lock_file) = &mut *lock_file else { return RealDisk.rename(from, to) };
        self.check_name(to).map_err(io::Error::other)?;
        self.delist(lock_file, from)?;
        let known = KnownFile::at(from)?;
        RealDisk.rename(from, to)?;
        if FileKind::of(to).is_none() {
            return Ok(());
        }
        let is_new = !self.has(to);
        if is_new {
            RealDisk.sync_dir(to.parent().unwrap_or(self.dir()))?;
        }
        self.files().insert(to.to_owned(), known);
        if is_new { lock_file.write(self.inventory()) } else { Ok(()) }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if let Some(lock_file) = &mut *self.lock_file() {
            self.delist(lock_file, path)?;
        }
        RealDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir(dir)
    }

    fn make_private(&self, path: &Path) -> io::Result<()> {
        RealDisk.make_private(path)
    }

    fn is_link(&self, path: &Path) -> io::Result<bool> {
        RealDisk.is_link(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        RealDisk.lock(path)
    }
}

#[derive(Debug)]
struct GuardedFile {
    file: File,
    id: FileId,
    disk: GuardedDisk,
}

impl GuardedFile {
    /// Returns the path under which the guarded disk tracks this file, or `None` while the file is still temporary.
    fn final_path(&self) -> Option<PathBuf> {
        let files = self.disk.files();
        // The segment that is being written sorts near the end.
        files.iter().rfind(|(_, known)| known.id == self.id).map(|(path, _)| path.clone())
    }
}

impl DiskFile for GuardedFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()?;
        self.final_path().map_or(Ok(()), |path| self.disk.check_name(&path).map_err(io::Error::other))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }
}
