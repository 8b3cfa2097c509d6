//! Exit codes, which scripts rely on.

use std::process::ExitCode;

use consensusctl_cluster::ErrorKind;

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The command succeeded.
    Done,
    /// The command failed or was refused, with a certain outcome.
    Failed,
    /// The command line, or a file that it names, is invalid.
    Usage,
    /// A check found that a guarantee was broken.
    Violated,
    /// It is unknown whether the command took effect, or whether a guarantee was broken.
    Unknown,
    /// The cluster, or its supervisor, could not be reached.
    Unreachable,
    /// Partly done: some nodes could not be started or reached, so the result is incomplete.
    Partial,
    /// The node was removed from the cluster, so there is no point in starting it again.
    Removed,
    /// The exit code of a program that the command has run.
    Program(u8),
}

impl Exit {
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Violated => 3,
            Self::Unknown => 4,
            Self::Unreachable => 5,
            Self::Partial => 6,
            Self::Removed => ErrorKind::REMOVED_EXIT_CODE,
            Self::Program(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
