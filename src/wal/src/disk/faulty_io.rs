//! [`Disk`] for the faulty disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::change::FileChange;
use super::faulty::{DirEntry, FaultyDisk, Inode, NameChange, children, is_root, lock};
use super::{Disk, DiskFile, DiskLock, OpenMode};
use crate::error::EMFILE;

impl Disk for FaultyDisk {
    /// Returns a large chunk size, so that zero-filling a segment takes few writes. A simulated power loss a few
    /// operations ahead can then hit any step of preparing a segment.
    fn fill_bytes(&self) -> u64 {
        256 << 10
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if self.state().faults.refuse_opens {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        let inode = match self.inode(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && mode == OpenMode::Create => {
                let mut state = self.state();
                state.check_dir(path.parent().unwrap_or(Path::new("/")))?;
                state.count_operation()?;
                let inode = Arc::new(Mutex::new(Inode::default()));
                state.change(NameChange::Made(path.to_owned(), DirEntry::File(Arc::clone(&inode))));
                inode
            }
            inode => inode?,
        };
        let file = FaultyFile { disk: self.clone(), inode };
        if mode == OpenMode::Create && file.len()? > 0 {
            file.set_len(0)?;
        }
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(from.parent(), to.parent(), "renames stay within a directory");
        let entry = DirEntry::File(self.inode(from)?);
        let mut state = self.state();
        state.count_operation()?;
        state.change(NameChange::Renamed(from.to_owned(), to.to_owned(), entry));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inode(path)?;
        let mut state = self.state();
        state.count_operation()?;
        state.change(NameChange::Removed(path.to_owned()));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        state.check_dir(dir)?;
        Ok(children(&state.names, dir).map(|(name, _)| name.to_owned()).collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(is_root(path) || self.state().names.contains_key(path.as_os_str()))
    }

    fn make_private(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn is_link(&self, _: &Path) -> io::Result<bool> {
        Ok(false)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_dir(dir.parent().unwrap_or(Path::new("/")))?;
        if state.names.contains_key(dir.as_os_str()) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.count_operation()?;
        state.change(NameChange::Made(dir.to_owned(), DirEntry::Dir));
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_dir(dir)?;
        if children(&state.names, dir).next().is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        state.count_operation()?;
        state.change(NameChange::Removed(dir.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_dir(dir)?;
        state.count_operation()?;
        state.counters.dir_syncs += 1;
        let state = &mut *state;
        for change in state.pending.extract_if(.., |change| change.dir() == Some(dir)) {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.open(path, if self.exists(path)? { OpenMode::Read } else { OpenMode::Create })?;
        if !self.state().locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(FaultyLock { disk: self.clone(), path: path.to_owned() }))
    }
}

#[derive(Debug)]
struct FaultyFile {
    disk: FaultyDisk,
    inode: Arc<Mutex<Inode>>,
}

impl DiskFile for FaultyFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let inode = lock(&self.inode);
        let rest = inode.content.get(offset as usize..).unwrap_or_default();
        let count = rest.len().min(buf.len());
        buf[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.disk.state();
        state.count_operation()?;
        let length = lock(&self.inode).content.len() as u64;
        state.check_capacity((offset + data.len() as u64).saturating_sub(length))?;
        let failed = std::mem::take(&mut state.faults.fail_next_write);
        // Zeros at the end do not count, or the write of a short batch would fail only in its padding.
        let half = || data.iter().rposition(|byte| *byte != 0).unwrap_or(data.len()) / 2;
        let data = if failed { &data[..half()] } else { data };
        state.counters.writes += 1;
        state.counters.bytes += data.len() as u64;
        let mut inode = lock(&self.inode);
        let change = FileChange::Write(offset, data.to_vec());
        change.apply(&mut inode.content);
        inode.pending.push(change);
        if failed { Err(io::Error::other("input/output error (injected)")) } else { Ok(()) }
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.count_operation()?;
        state.counters.syncs += 1;
        let mut inode = lock(&self.inode);
        let Inode { content, durable, pending } = &mut *inode;
        if std::mem::take(&mut state.faults.fail_next_sync) {
            pending.clear();
            return Err(io::Error::other("input/output error (injected)"));
        }
        let growth = content.len().saturating_sub(durable.len());
        durable.reserve(growth);
        for change in pending.drain(..) {
            change.apply(durable);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.inode).content.len() as u64)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.count_operation()?;
        let mut inode = lock(&self.inode);
        let grows = bytes.saturating_sub(inode.content.len() as u64);
        drop(inode);
        state.check_capacity(grows)?;
        inode = lock(&self.inode);
        let change = FileChange::SetLen(bytes);
        change.apply(&mut inode.content);
        inode.pending.push(change);
        Ok(())
    }
}

#[derive(Debug)]
struct FaultyLock {
    disk: FaultyDisk,
    path: PathBuf,
}

impl Drop for FaultyLock {
    fn drop(&mut self) {
        self.disk.state().locks.remove(&self.path);
    }
}

impl DiskLock for FaultyLock {}
