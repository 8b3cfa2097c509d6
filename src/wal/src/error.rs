//! Errors on disk. Each message says what failed, where, and what to do.

use std::io;
use std::path::{Path, PathBuf};

use consensusctl_core::text::shell_path;
use consensusctl_core::{Index, Shortage};

use crate::defect::Defect;
use crate::identity::Identity;

/// The error number for too many open files in the system. Like `EMFILE`, its counterpart for a process, the number has
/// no [`io::ErrorKind`] and is the same on every Unix.
const ENFILE: i32 = 23;
pub(crate) const EMFILE: i32 = 24;

/// Why an operation on disk failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum WalError {
    /// An I/O operation failed with the system's message `why`, without affecting data that was reported as durable.
    /// `shortage` is the resource that ran out, if that was the reason.
    #[error("cannot {action} {path}: {why}")]
    Io { action: &'static str, path: PathBuf, shortage: Option<Shortage>, why: String },
    /// A write or sync of the live log failed. This is permanent: every later call returns the same error.
    #[error(
        "the log failed permanently: cannot {action} {path}: {why}; anything written since the last sync may be lost, \
         and the node must stop (check the disk, then start the node again)"
    )]
    Final { action: &'static str, path: PathBuf, why: String },
    /// The log has no room for a batch of `needed` bytes, because only `room` bytes are left. The batch was not
    /// written. Retry once a new segment has been prepared.
    #[error("the disk is full: the log has {room} bytes left and needs {needed}; free some space")]
    Full { needed: u64, room: u64 },
    /// The next segment is needed now but is still being prepared. Nothing was written: wait for the preparation, pass
    /// its result to [`crate::Wal::prepared`], and write again from [`crate::Wal::next_lsn`] on.
    #[error("the next log segment is still being prepared")]
    Unprepared,
    /// The log in `dir` is damaged in a part that was durable, from `offset` of `file` on. `batch` is the first batch
    /// that cannot be read, and `why` the evidence.
    #[error(
        "the log is damaged: {file} at offset {offset}, batch {batch}: {why}. This is not a torn write: acknowledged \
         records may be lost, so the node does not start. Nothing was changed. Examine the log with `consensusctl wal \
         inspect {}`. To let the node catch up from the others, use `wal repair` or `member recover`",
        shell_path(dir)
    )]
    Rot { dir: PathBuf, file: PathBuf, offset: u64, batch: u64, why: String },
    /// The log of an initialised data directory has no segments.
    #[error(
        "{dir} contains no log segments, although the data directory was in use before. Put the segments back, or \
         let the node fetch the log from the others with `member recover`"
    )]
    LogMissing { dir: PathBuf },
    /// A file belongs to another cluster, node or protocol; `what` says which of these differs.
    #[error("{path} belongs to {what} {found}, not {expected}; point the node at its own data directory")]
    OtherOwner { path: PathBuf, what: &'static str, found: String, expected: String },
    /// The file for a node's rollback marker holds the marker of another node.
    #[error(
        "{path} is the rollback marker of {owner}; give this node another file, or move that marker aside"
    )]
    ForeignMarker { path: PathBuf, owner: Identity },
    /// A file was written by a newer version of the program.
    #[error(
        "{path} has format {found}, but this consensusctl reads only format {known}; use a newer version"
    )]
    NewerFormat { path: PathBuf, found: u32, known: u32 },
    /// A file was written by an older version of the program.
    #[error(
        "{path} has format {found}, from an older consensusctl, but this version reads only format {known}; nothing \
         was changed. Convert the data with `consensusctl cluster recover`"
    )]
    OlderFormat { path: PathBuf, found: u32, known: u32 },
    /// A snapshot holds a state that the reader does not know, so that only its checksums could be verified.
    #[error("{path} holds the state of another release, or of a program that embeds the library")]
    OtherState { path: PathBuf },
    /// Another node has the data directory open.
    #[error("{dir} is in use by a running node; stop it first, or choose another data directory")]
    InUse { dir: PathBuf },
    /// The data directory is missing or empty, and the caller did not ask to create one.
    #[error(
        "{dir} holds no data. In a new cluster, use `node --create`. A node that was in the cluster before has forgotten its \
         promises: bring it back with `member recover` or `node --join`. If the protocol does not allow that, put the \
         directory back exactly as the node left it, or start the whole cluster from scratch: with \
         `cluster up --fresh`, or with `node --create` and new data directories on all hosts, after \
         `cluster new --replace-id`"
    )]
    Missing { dir: PathBuf },
    /// The directory contains something that no node puts there.
    #[error("{dir} is not a data directory: it holds {entry}; choose an empty or new directory")]
    NotADataDirectory { dir: PathBuf, entry: String },
    /// The path to remove is a symbolic link.
    #[error("{path} is a symbolic link, which is not followed: remove its target first, then the link")]
    Link { path: PathBuf },
    /// A file that the node had is gone.
    #[error(
        "{path} is missing; nothing was changed. Put the file back, or use `member recover`. If the others have no \
         quorum, use `cluster recover`"
    )]
    FileMissing { path: PathBuf },
    /// A file in the data directory is damaged, in a way that cutting off the log does not repair.
    #[error("{path} is damaged: {defect}; nothing was changed. {}", defect.remedy())]
    Damaged { path: PathBuf, defect: Defect },
    /// The file with a node's rollback marker is damaged. The data directory may well be intact.
    #[error(
        "the rollback marker {path} is damaged: {defect}; nothing was changed. Remove the marker, and start the node \
         again. If the data directory may be an older copy, remove the marker and use `member recover` instead"
    )]
    DamagedMarker { path: PathBuf, defect: Defect },
    /// A snapshot is older than the one on disk.
    #[error("the snapshot at index {index} is older than the one on disk, at index {newest}")]
    StaleSnapshot { index: Index, newest: Index },
    /// A snapshot's piece was written out of order, or does not exist.
    #[error("snapshot at index {index}, piece {number}: {why}")]
    WrongPiece { index: Index, number: u32, why: String },
}

impl WalError {
    /// Returns the resource, such as disk space, whose exhaustion caused this error, or `None` if the cause is
    /// different.
    ///
    /// The failed operation can be retried once the resource is available again.
    pub fn shortage(&self) -> Option<Shortage> {
        match self {
            Self::Full { .. } => Some(Shortage::Disk),
            Self::Io { shortage, .. } => *shortage,
            _ => None,
        }
    }

    /// Turns this failure into a permanent one.
    pub(crate) fn into_final(self) -> Self {
        match self {
            Self::Io { action, path, why, .. } => Self::Final { action, path, why },
            other => other,
        }
    }
}

/// Adds the failed operation and its path to an error of the system.
pub(crate) fn cannot(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
    move |error| WalError::Io {
        action,
        path: path.to_owned(),
        shortage: shortage_of(&error),
        why: error.to_string(),
    }
}

fn shortage_of(error: &io::Error) -> Option<Shortage> {
    use io::ErrorKind::{FileTooLarge, OutOfMemory, QuotaExceeded, StorageFull};
    match (error.kind(), error.raw_os_error()) {
        // A process limit (`ulimit -f`) is reported as `FileTooLarge`.
        (StorageFull | QuotaExceeded | FileTooLarge, _) => Some(Shortage::Disk),
        (_, Some(EMFILE | ENFILE)) => Some(Shortage::Descriptors),
        (OutOfMemory, _) => Some(Shortage::Memory),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn shortages_are_distinguished_from_a_failing_disk() {
        let shortage = |errno: Errno| cannot("create", Path::new("x"))(errno.into()).shortage();
        assert_eq!([Errno::EMFILE, Errno::ENFILE].map(shortage), [Some(Shortage::Descriptors); 2]);
        assert_eq!([Errno::ENOSPC, Errno::EDQUOT, Errno::EFBIG].map(shortage), [Some(Shortage::Disk); 3]);
        assert_eq!(shortage(Errno::ENOMEM), Some(Shortage::Memory));
        assert_eq!([Errno::EIO, Errno::EROFS, Errno::EACCES].map(shortage), [None; 3]);
    }
}
