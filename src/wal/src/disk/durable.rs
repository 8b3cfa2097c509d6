//! A view of what a [`FaultyDisk`] would keep in any crash. No fault affects the view, and looking is no operation.

use std::path::Path;
use std::sync::{Arc, Mutex};

use super::faulty::{DirEntry, FaultyDisk, Inode, children, lock};

/// A file of a [`FaultyDisk`] whose name is durable.
#[derive(Clone, Debug)]
pub struct DurableFile(Arc<Mutex<Inode>>);

impl DurableFile {
    /// Calls `read` with the content that is durable now.
    pub fn read<T>(&self, read: impl FnOnce(&[u8]) -> T) -> T {
        read(&lock(&self.0).durable)
    }

    /// Calls `read` with the content that a process would see now, durable or not.
    pub fn read_cached<T>(&self, read: impl FnOnce(&[u8]) -> T) -> T {
        read(&lock(&self.0).content)
    }
}

impl FaultyDisk {
    /// The files in `dir` whose names are durable, in the order of their names. `select` returns a key for each name
    /// that is wanted.
    pub fn durable_files<K>(&self, dir: &Path, select: impl Fn(&str) -> Option<K>) -> Vec<(K, DurableFile)> {
        let mut files = Vec::new();
        let state = self.state();
        for (name, entry) in children(&state.durable_names, dir) {
            if let DirEntry::File(inode) = entry
                && let Some(key) = select(name)
            {
                files.push((key, DurableFile(Arc::clone(inode))));
            }
        }
        files
    }

    /// Whether all of a file's content is durable. The file's name need not be durable.
    pub fn is_synced(&self, path: &Path) -> bool {
        self.inode(path).is_ok_and(|inode| {
            let inode = lock(&inode);
            inode.content == inode.durable
        })
    }

    /// Whether a crash would leave the name `path` as it is now: absent, a directory, or the same file.
    pub fn is_name_durable(&self, path: &Path) -> bool {
        let state = self.state();
        match (state.names.get(path.as_os_str()), state.durable_names.get(path.as_os_str())) {
            (None, None) | (Some(DirEntry::Dir), Some(DirEntry::Dir)) => true,
            (Some(DirEntry::File(current)), Some(DirEntry::File(durable))) => Arc::ptr_eq(current, durable),
            _ => false,
        }
    }
}
