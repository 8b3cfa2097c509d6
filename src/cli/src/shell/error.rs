//! Errors for the user.

use std::path::Path;
use std::{fmt, io};

use crate::Exit;

/// What a command returns.
pub(crate) type CliResult<T = ()> = Result<T, CliError>;

/// An error for the user: what went wrong, where, and, if it helps, what to do next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CliError {
    /// What went wrong, and where. Printed after `error: `.
    pub(crate) message: String,
    /// What to do next. Printed after `hint: `.
    pub(crate) hint: Option<String>,
    /// The exit code of the command.
    pub(crate) exit: Exit,
}

impl CliError {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None, exit }
    }

    /// The command failed or was refused.
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// An operation on a file failed, such as `write`.
    pub(crate) fn cannot(action: &str, path: &Path, error: impl fmt::Display) -> Self {
        Self::failed(format!("cannot {action} {}: {error}", path.display()))
    }

    /// The command line is wrong.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates the error for a command that may or may not have taken effect.
    pub(crate) fn unknown(message: impl Into<String>) -> Self {
        Self::new(Exit::Unknown, message)
    }

    /// Creates the error for a cluster that cannot be reached.
    pub(crate) fn unreachable(message: impl Into<String>) -> Self {
        Self::new(Exit::Unreachable, message)
    }

    /// Adds what to do next.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// The reader of the output has closed it (`consensusctl status | head -1`): exit silently.
    pub(crate) fn closed() -> Self {
        Self::new(Exit::Done, "")
    }
}

impl From<io::Error> for CliError {
    /// Converts errors that occur while writing to standard output; other I/O errors need their own message.
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::closed();
        }
        Self::failed(format!("cannot write the output: {error}"))
    }
}
