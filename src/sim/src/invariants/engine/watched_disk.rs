//! [`WatchedDisk`]: judges each rename and each removal at the moment at which a node makes it.
//!
//! A wrong order of these operations does harm only if the power fails between two of them. The checks here need no
//! such luck (Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014).

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use consensusctl_core::simulation::Violation;
use consensusctl_wal::{Disk, DiskFile, DiskLock, FaultyDisk, OpenMode};

use super::files::{self, number_in};

/// A node's disk, as the node's engine sees it.
#[derive(Debug)]
pub(crate) struct WatchedDisk {
    pub(crate) disk: FaultyDisk,
    /// Receives the first violation.
    pub(crate) violation: Arc<OnceLock<Violation>>,
}

impl WatchedDisk {
    /// Checks a file that is about to be removed or recycled.
    fn check_disposal(&self, path: &Path) {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some(index) = number_in(name, ".snap")
            && files::newest_snapshot(&self.disk).index.0 <= index
        {
            self.report(format!("removes snapshot {index} before a newer snapshot is durable"));
        }
        if let Some(id) = number_in(name, ".wal")
            && let Some((oldest, _)) = files::segments(&self.disk).first()
            && *oldest < id
        {
            self.report(format!("drops segment {id} before segment {oldest} is durably gone"));
        }
    }

    fn report(&self, detail: String) {
        self.violation.get_or_init(|| Violation::new("files-change-in-order", detail));
    }
}

impl Disk for WatchedDisk {
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match to.extension().and_then(|ending| ending.to_str()) {
            Some("old") => {} // The node abandons an older copy of its data.
            Some("tmp") => self.check_disposal(from),
            _ if !self.disk.is_synced(from) => {
                self.report(format!("publishes {} before its content is durable", to.display()));
            }
            _ => {}
        }
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check_disposal(path);
        self.disk.remove(path)
    }

    fn fill_bytes(&self) -> u64 {
        self.disk.fill_bytes()
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path, mode)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn make_private(&self, path: &Path) -> io::Result<()> {
        self.disk.make_private(path)
    }

    fn is_link(&self, path: &Path) -> io::Result<bool> {
        self.disk.is_link(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.disk.lock(path)
    }
}
