//! The errors of a client.

use consensusctl_engine::QuorumError;
use std::fmt;

use consensusctl_core::RejectReason;
use consensusctl_kv::KvError;

use crate::proto::{Reason, etcd_texts};

/// The placeholder for the `endpoint` of an error that the client raised itself, rather than received from a node.
pub(crate) const THIS_CLIENT: &str = "this client";

/// Why a call failed. The variant tells whether the request was refused, may have been executed, or reached no node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request was refused. It was not executed and will not be.
    #[error("{message}")]
    Refused {
        /// The reason; `None` for reasons that only the message describes.
        reason: Option<Reason>,
        /// The reason, as text.
        message: String,
        /// The node that refused the request.
        endpoint: String,
    },
    /// The request may have been executed, or may be later. Repeating it is not safe.
    #[error("the outcome is unknown: {message}")]
    Unknown {
        /// What happened to the last attempt.
        message: String,
    },
    /// No node could be reached.
    #[error("no node could be reached: {message}")]
    Unreachable {
        /// What happened at each endpoint.
        message: String,
    },
}

impl Error {
    /// Converts this error for a read. An unanswered read has changed nothing, so its outcome is never unknown.
    #[must_use]
    pub fn of_read(self) -> Self {
        match self {
            Self::Unknown { message } => Self::Unreachable { message },
            other => other,
        }
    }

    /// Converts this error for a write. A write whose result was withheld has taken effect, and so is not refused.
    pub(crate) fn of_write(self) -> Self {
        match self {
            Self::Refused { reason: Some(Reason::Store(KvError::ResultWithheld)), message, .. } => {
                Self::Unknown { message }
            }
            other => other,
        }
    }

    /// Creates an [`Error::Refused`] whose message is the text of `reason`.
    pub fn refused(endpoint: &str, reason: impl Into<Reason> + fmt::Display) -> Self {
        let message = reason.to_string();
        Self::Refused { reason: Some(reason.into()), message, endpoint: endpoint.to_owned() }
    }

    /// A refusal by this client itself, for a reason that only the message describes.
    pub(crate) fn refused_locally(message: String) -> Self {
        Self::Refused { reason: None, message, endpoint: THIS_CLIENT.to_owned() }
    }

    /// The error of a call that was not sent because too many other calls of this client were ahead of it.
    pub(crate) fn too_many_requests() -> Self {
        Self::Refused {
            reason: Some(RejectReason::TooManyRequests.into()),
            message: "too many requests from this client are already waiting".to_owned(),
            endpoint: THIS_CLIENT.to_owned(),
        }
    }

    /// The error with which the store has refused the request, at a node or at etcd itself.
    pub fn store_error(&self) -> Option<KvError> {
        match self {
            Self::Refused { reason: Some(Reason::Store(error)), .. } => Some(*error),
            Self::Refused { reason: None, message, .. } => etcd_texts::store_error(message),
            _ => None,
        }
    }

    /// Whether the request certainly had no effect.
    pub fn never_executed(&self) -> bool {
        !matches!(self, Self::Unknown { .. })
    }

    /// Formats the error for a call that went to a single node, leaving out the prefix `no node could be reached`.
    pub fn of_one_node(self) -> String {
        match self {
            Self::Unreachable { message } => message,
            error => error.to_string(),
        }
    }
}

impl From<QuorumError> for Error {
    fn from(error: QuorumError) -> Self {
        let refused = |reason, message| Self::Refused {
            reason: Some(reason),
            message,
            endpoint: THIS_CLIENT.to_owned(),
        };
        match error {
            QuorumError::Unknown(message) => Self::Unknown { message },
            QuorumError::AnswerLost => {
                Self::Unknown { message: "the answer was lost, and the replicas have not kept it".to_owned() }
            }
            QuorumError::Unreachable(message) => Self::Unreachable { message },
            QuorumError::TooFewReplicas(message) => refused(Reason::Unreachable, message),
            QuorumError::TooManyCalls => Self::too_many_requests(),
            QuorumError::Rejected(reason, message) => refused(reason.into(), message),
            QuorumError::Distrusted(why) => Self::refused_locally(why.to_string()),
        }
    }
}
