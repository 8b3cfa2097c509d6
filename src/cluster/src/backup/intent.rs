//! [`RestoreIntent`]: marks a new cluster as being restored before its backup is read.

use std::fs;

use crate::os::files::replace;
use crate::{ClusterDir, Result};

/// Keeps clusters from starting empty if this process is killed while it reads a backup for one of them.
///
/// Each cluster gets an empty [`restoring`](ClusterDir::restoring) file, which a supervisor fills once it restores that
/// cluster. Dropping this value removes the files that are still empty.
#[derive(Debug)]
pub struct RestoreIntent(Vec<ClusterDir>);

impl RestoreIntent {
    /// Marks those of `candidates` that do not exist yet.
    pub fn announce(candidates: Vec<ClusterDir>) -> Result<Self> {
        let intent = Self(candidates);
        for dir in intent.0.iter().filter(|dir| !dir.path().exists()) {
            dir.create()?;
            replace(&dir.restoring(), "")?;
        }
        Ok(intent)
    }
}

impl Drop for RestoreIntent {
    fn drop(&mut self) {
        for dir in self.0.iter().filter(|dir| dir.restoring().metadata().is_ok_and(|file| file.len() == 0)) {
            // A mark that stays only makes `cluster up` ask for `--fresh`. A directory with other files stays.
            let _ = fs::remove_file(dir.restoring()).and_then(|()| fs::remove_dir(dir.path()));
        }
    }
}
