//! The errors of calls, and of everything else.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use consensusctl_engine::QuorumError;
use consensusctl_node::NodeError;

/// Why a command or a query has no reply. Each variant says whether a command has taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The command was not executed, and never will be. It is safe to send it again.
    #[error("not executed: {0}")]
    NotExecuted(String),
    /// The command may have been executed, or may still be. Sending it again could execute it twice.
    #[error("the outcome is unknown: {0}")]
    OutcomeUnknown(String),
    /// The version of the state machine that the cluster runs cannot decode the call. Nothing was changed.
    #[error("version {active_version} of the state machine, which the cluster runs, does not know this call")]
    Unsupported {
        /// The version that the cluster runs. See [`Cluster::upgrade`](crate::Cluster::upgrade).
        active_version: u32,
    },
    /// The command was executed, but its reply is too large, or the caller's type of replies cannot hold all of it.
    #[error("executed, but the reply is unusable: {0}")]
    UnusableReply(String),
    /// The state machine panicked while it answered this query. Nothing was changed, and the cluster goes on.
    #[error("the query panicked: the standard error of the members shows where")]
    QueryPanicked,
}

impl From<NodeError> for CallError {
    fn from(error: NodeError) -> Self {
        match &error {
            NodeError::Rejected(rejection) if rejection.never_executed => {
                Self::NotExecuted(error.to_string())
            }
            NodeError::Rejected(_) | NodeError::Stopped => Self::OutcomeUnknown(error.to_string()),
        }
    }
}

/// The conversion for the voting client, which is no part of the interface.
pub(crate) struct VotingError(pub(crate) CallError);

impl From<QuorumError> for VotingError {
    fn from(error: QuorumError) -> Self {
        Self(match error {
            QuorumError::Unknown(why) => CallError::OutcomeUnknown(why),
            QuorumError::AnswerLost => {
                CallError::OutcomeUnknown("the reply was lost, and the members have not kept it".to_owned())
            }
            QuorumError::Unreachable(why)
            | QuorumError::TooFewReplicas(why)
            | QuorumError::Rejected(_, why) => CallError::NotExecuted(why),
            QuorumError::TooManyCalls => CallError::NotExecuted("too many calls are in progress".to_owned()),
            QuorumError::Distrusted(why) => CallError::NotExecuted(why.to_string()),
        })
    }
}

/// Why a node, a client or the operator cannot do what was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is wrong, and would fail again. The text says what to do instead.
    #[error("{0}")]
    Invalid(String),
    /// A file or directory cannot be used.
    #[error("cannot use {path}: {why}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The directory is missing, or belongs to no member.
    #[error(
        "{0} is missing or belongs to no member: check the path. Start a new member with `Node::join`. A member that \
         has lost its directory cannot come back: replace it with `Cluster::invite` and `Cluster::change_members`"
    )]
    NotJoined(PathBuf),
    /// The node cannot start, or has stopped.
    #[error("{0}")]
    Node(String),
    /// The node was removed from its cluster. Delete its directory.
    #[error("this node was removed from the cluster")]
    Removed,
    /// The operator's change has not completed in time, and may be partly done. The same call continues it.
    #[error("the change is not complete: {0}")]
    Incomplete(String),
}

impl Error {
    pub(crate) fn file(path: &Path, why: impl Display) -> Self {
        Self::File { path: path.to_owned(), why: why.to_string() }
    }
}
