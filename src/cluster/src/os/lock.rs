//! The lock that ensures one supervisor per cluster.
//!
//! This is a kernel file lock, which is released however its holder ends, and does not depend on pids. The content of
//! the file (the holder's pid and start time) is for people, and for processes that wait for the holder.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crate::{Error, ProcessId, Result};

/// How many times to retry a lock file before concluding that another process holds it.
///
/// Retries are needed for two reasons. A process that only [checks](Lock::holder) an abandoned lock takes it briefly.
/// Also, a new holder needs a moment to write its pid into the file.
const MAX_LOCK_RETRIES: u32 = 50;

/// The pause between two attempts to take a lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The lock that a supervisor holds as long as it runs. Dropping it removes the file.
#[derive(Debug)]
pub struct Lock {
    file: File,
    path: PathBuf,
}

/// The result of an attempt to lock.
#[derive(Debug)]
pub enum LockAttempt {
    /// The lock was taken.
    Locked(Lock),
    /// Another process holds the lock. The process is given if the lock file names it.
    Held(Option<ProcessId>),
}

impl Lock {
    /// Takes the lock at `path` if no other process holds it.
    #[expect(
        clippy::disallowed_methods,
        reason = "a process that only checks the lock does not signal when it is done"
    )]
    pub fn try_take(path: &Path) -> Result<LockAttempt> {
        let mut retries = MAX_LOCK_RETRIES;
        loop {
            let doing = |error: &io::Error| Error::at("cannot lock", path, error);
            let mut file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(path)
                .map_err(|error| doing(&error))?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    let holder = read_holder(&mut file);
                    if holder.as_ref().is_some_and(ProcessId::is_alive) || retries == 0 {
                        return Ok(LockAttempt::Held(holder));
                    }
                    retries -= 1;
                    thread::sleep(RETRY_INTERVAL);
                    continue;
                }
                Err(TryLockError::Error(error)) => return Err(doing(&error)),
            }
            let mut lock = Self { file, path: path.to_owned() };
            // If a holder has just removed the file, this lock is on a deleted file that no other process will see.
            if !lock.is_in_place() {
                continue;
            }
            lock.write_holder().map_err(|error| doing(&error))?;
            return Ok(LockAttempt::Locked(lock));
        }
    }

    /// The process that holds the lock at `path`, if any. Fails if the file cannot be opened, for example because it
    /// belongs to another user.
    pub fn holder(path: &Path) -> Result<Option<ProcessId>> {
        let mut file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| Error::at("cannot open", path, &error).into_unreachable())?,
        };
        Ok(match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => read_holder(&mut file),
            _ => None,
        })
    }

    /// Whether the locked file is still the file at its path. Otherwise, another process may hold a lock there.
    pub(crate) fn is_in_place(&self) -> bool {
        let (Ok(ours), Ok(at_path)) = (self.file.metadata(), fs::metadata(&self.path)) else { return false };
        ours.dev() == at_path.dev() && ours.ino() == at_path.ino()
    }

    fn write_holder(&mut self) -> io::Result<()> {
        let text = serde_json::to_string(&ProcessId::current())?;
        self.file.set_len(0)?;
        self.file.rewind()?;
        writeln!(self.file, "{text}")?;
        self.file.flush()
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Removed while still locked, so that no other process can take the lock in between.
        if self.is_in_place() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn read_holder(file: &mut File) -> Option<ProcessId> {
    let mut text = String::new();
    file.read_to_string(&mut text).ok()?;
    serde_json::from_str(&text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_whose_file_was_deleted_leaves_the_next_holders_file_alone() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("lock");
        let first = Lock::try_take(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let _second = Lock::try_take(&path).unwrap();
        drop(first);
        assert_eq!(Lock::holder(&path).unwrap(), Some(ProcessId::current()));
    }

    #[test]
    fn a_lock_has_one_holder_at_a_time_and_removes_its_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("lock");
        let LockAttempt::Locked(lock) = Lock::try_take(&path).unwrap() else {
            panic!("expected a free lock")
        };
        let LockAttempt::Held(holder) = Lock::try_take(&path).unwrap() else {
            panic!("expected a held lock")
        };
        assert_eq!(holder, Some(ProcessId::current()));
        assert_eq!(Lock::holder(&path).unwrap(), Some(ProcessId::current()));
        drop(lock);
        assert!(!path.exists());
        assert!(matches!(Lock::try_take(&path).unwrap(), LockAttempt::Locked(_)));
    }

    #[test]
    fn checking_a_lock_does_not_prevent_taking_it() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("lock");
        let gone = ProcessId { pid: u32::MAX >> 1, started: String::new() };
        fs::write(&path, serde_json::to_string(&gone).unwrap()).unwrap();
        let checker = File::open(&path).unwrap();
        checker.try_lock_shared().unwrap();
        thread::scope(|scope| {
            let taken = scope.spawn(|| Lock::try_take(&path).unwrap());
            checker.unlock().unwrap();
            assert!(matches!(taken.join().unwrap(), LockAttempt::Locked(_)));
        });
    }

    #[test]
    fn the_file_of_a_killed_holder_is_taken_over_even_if_its_pid_was_reused() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("lock");
        // As after SIGKILL: the file exists, the kernel's lock does not, and the pid belongs to another process.
        fs::write(&path, serde_json::to_string(&ProcessId::current()).unwrap()).unwrap();
        assert_eq!(Lock::holder(&path).unwrap(), None);
        assert!(matches!(Lock::try_take(&path).unwrap(), LockAttempt::Locked(_)));
    }
}
