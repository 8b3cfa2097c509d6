//! The requests of clients, and their answers.

use std::fmt;

use consensusctl_core::machine::OperationSummary;
use consensusctl_core::text::joined;
use consensusctl_core::{NodeId, ReadId, Ticket};
use serde::{Deserialize, Serialize};

/// The name of a command or a read. All events about one request have the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestName {
    /// Whether the request is a read, which never enters the log.
    pub is_read: bool,
    /// The request's id in the cluster, such as `2.1.7` for a command and `2.7` for a read.
    pub id: String,
}

impl RequestName {
    /// The name of a request that `node` has accepted.
    pub(crate) fn new(node: NodeId, ticket: Ticket) -> Self {
        match ticket {
            Ticket::Command(id) => Self { is_read: false, id: id.to_string() },
            Ticket::Read(id) => Self { is_read: true, id: format!("{node}.{id}") },
        }
    }
}

impl fmt::Display for RequestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.is_read { "read" } else { "command" };
        write!(f, "{noun} {}", self.id)
    }
}

/// A request that a node accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum RequestFact {
    /// The node accepts a client request. `operation` summarizes the request, and is `None` for a large command.
    Accepted { request: RequestName, operation: Option<OperationSummary> },
    /// A simulated node passes the commands with these ids to its protocol.
    CommandsAccepted { commands: Vec<String> },
    /// A simulated node passes reads to its protocol.
    ReadsAccepted { reads: Vec<ReadId> },
    /// A simulated node is asked to transfer the leadership, to a certain node or to any.
    TransferRequested { to: Option<NodeId> },
}

impl fmt::Display for RequestFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accepted { request, operation: Some(operation) } => {
                write!(f, "accepts {request}: {}", operation.text)
            }
            Self::Accepted { request, operation: None } => write!(f, "accepts {request}, which is long"),
            Self::CommandsAccepted { commands } => write!(f, "accepts commands {}", joined(commands)),
            Self::ReadsAccepted { reads } => write!(f, "accepts reads {}", joined(reads)),
            Self::TransferRequested { to: Some(to) } => {
                write!(f, "is asked to transfer the leadership to n{to}")
            }
            Self::TransferRequested { to: None } => f.write_str("is asked to transfer the leadership"),
        }
    }
}

/// Something that a client does, or is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum ClientFact {
    /// A node sends the state machine's reply, which may be an error.
    Answered { request: RequestName },
    /// A node gives up on a request.
    Rejected { request: RequestName },
    /// A simulated node sends a response to the watch with this id.
    WatchNotified { watch: i64, summary: String },
    /// A simulated client sends a request to a node.
    Called { to: NodeId, summary: String },
    /// The store has executed a simulated client's request.
    Succeeded { revision: i64 },
    /// The store has answered a simulated client with an error.
    Failed { error: String },
    /// A simulated client knows that its request is never executed.
    NotExecuted { reason: String },
    /// A simulated client cannot know whether its request was executed.
    OutcomeUnknown { reason: String },
    /// The call numbered `call` of a simulated client process has ended. `error` is `None` if the call got an answer.
    CallEnded { call: u64, error: Option<String> },
}

impl fmt::Display for ClientFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Answered { request } => write!(f, "answers {request}"),
            Self::Rejected { request } => write!(f, "rejects {request}"),
            Self::WatchNotified { watch, summary } => write!(f, "tells watch {watch}: {summary}"),
            Self::Called { to, summary } => write!(f, "→ n{to} {summary}"),
            Self::Succeeded { revision } => write!(f, "done, at revision {revision}"),
            Self::Failed { error } => write!(f, "error: {error}"),
            Self::NotExecuted { reason } => write!(f, "not done: {reason}"),
            Self::OutcomeUnknown { reason } => write!(f, "unknown: {reason}"),
            Self::CallEnded { call, error } => {
                write!(f, "call {call}: {}", error.as_deref().unwrap_or("answered"))
            }
        }
    }
}
