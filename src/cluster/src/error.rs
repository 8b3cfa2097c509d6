//! Errors of cluster operations. The supervisor sends them to its clients in this form.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use consensusctl_scenario::Invalid;
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};

/// The kind of an error. Scripts distinguish the kinds by exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorKind {
    /// The operation failed or was refused.
    Failed,
    /// The operation took effect only in part: some nodes could not be started.
    Partial,
    /// The request is invalid, for example because of an unknown target.
    Usage,
    /// No supervisor or node could be reached.
    Unreachable,
    /// The node was removed from the cluster.
    Removed,
}

impl ErrorKind {
    /// The exit code of a node that was [removed](Self::Removed). A supervisor does not start such a node again.
    pub const REMOVED_EXIT_CODE: u8 = 7;
}

/// An error: what went wrong, where, and what to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Determines the exit code.
    pub kind: ErrorKind,
    /// What went wrong, and where.
    pub message: String,
    /// What to do next, if known.
    pub hint: Option<String>,
}

/// The result of a cluster operation.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// An error for an operation that failed or was refused.
    pub fn failed(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Failed, message: message.into(), hint: None }
    }

    /// An error for an invalid request.
    pub fn usage(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Usage, message: message.into(), hint: None }
    }

    /// An error if no supervisor or node could be reached.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Unreachable, message: message.into(), hint: None }
    }

    /// Adds a hint about what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Turns the error into an [`ErrorKind::Unreachable`].
    #[must_use]
    pub(crate) fn into_unreachable(self) -> Self {
        Self { kind: ErrorKind::Unreachable, ..self }
    }

    /// An I/O error at a path. `doing` says what failed, for example "cannot write". If the path belongs to another
    /// user and access was denied, the message names that user.
    pub fn at(doing: &str, path: &Path, error: &io::Error) -> Self {
        let failed = Self::io(format!("{doing} {}", path.display()), error);
        match foreign(path).filter(|_| error.kind() == io::ErrorKind::PermissionDenied) {
            None => failed,
            Some((place, user)) => {
                Self::failed(format!("{}: {} belongs to user {user}", failed.message, place.display())).hint(
                    format!(
                        "run this as {user}, or choose another place, for local clusters with --state-dir DIR"
                    ),
                )
            }
        }
    }

    /// An I/O error. `doing` says what failed, for example "cannot write /x/y".
    pub fn io(doing: impl std::fmt::Display, error: &io::Error) -> Self {
        Self::failed(format!("{doing}: {error}"))
    }
}

impl From<Invalid> for Error {
    fn from(Invalid { message, hint }: Invalid) -> Self {
        Self { kind: ErrorKind::Usage, message, hint }
    }
}

/// The error for a command that starts, stops or signals processes, in a cluster without a supervisor.
pub fn needs_supervisor() -> Error {
    Error::usage("this needs a supervisor, and the chosen cluster has none on this machine").hint(
        "start, stop and signal its nodes on their hosts, for example with `systemctl`, and add or remove them with \
         `member`; choose a cluster of `cluster up` with --cluster NAME",
    )
}

/// The deepest existing part of a path and the name of its owner, if that is another user.
fn foreign(path: &Path) -> Option<(&Path, String)> {
    let (place, meta) =
        path.ancestors().find_map(|place| Some((place, std::fs::symlink_metadata(place).ok()?)))?;
    let uid = Uid::from_raw(meta.uid());
    let name = || User::from_uid(uid).ok()?.map(|user| user.name);
    (uid != Uid::effective()).then(|| (place, name().unwrap_or_else(|| uid.to_string())))
}
