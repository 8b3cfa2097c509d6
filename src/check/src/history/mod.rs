//! What clients requested and which replies they got: the input of the checker.

pub(crate) mod calls;
pub(crate) mod format;
mod jepsen;
pub(crate) mod rebase;
pub(crate) mod record;

use consensusctl_core::NodeId;
use consensusctl_kv::{Change, KvError, Op, Response, SessionTag, WatchRequest};
use serde::{Deserialize, Serialize};

/// The record of a test from the clients' point of view: every request, its outcome and its timing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Metadata about the run in which this history was recorded.
    pub header: Header,
    /// All operations, in the order in which they were recorded.
    pub operations: Vec<Operation>,
    /// All watches, in the order in which they were recorded.
    pub watches: Vec<WatchRecord>,
    /// Other events, such as faults: shown to people, but not checked.
    pub facts: Vec<Fact>,
}

/// Describes where a history comes from. The fields are only displayed, and do not affect the verdict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The protocol, such as `raft`.
    pub protocol: String,
    /// Where the history comes from, such as `sim --seed 42` or `chaos/leader-failure`.
    pub source: String,
    /// When the run began, as text; empty if there was no wall clock.
    pub started: String,
    /// A free-text description of what this history demonstrates.
    pub about: String,
}

/// One call of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The operation's line in the history file, counted from 1. Explanations refer to operations by line.
    pub line: usize,
    /// The client that made the call. A client has one call at a time; a client with concurrent calls counts as
    /// several.
    pub client: u64,
    /// The session and sequence number that make the call safe to retry, if it has them.
    pub session: Option<SessionTag>,
    /// What the client asked the store to do.
    pub op: Op,
    /// The consistency that a read requested.
    pub consistency: Consistency,
    /// The node that answered, or the last one that was asked.
    pub node: Option<NodeId>,
    /// When the call began, in microseconds since the run began.
    pub invoked: u64,
    /// When the call returned; `None` if it never did.
    pub completed: Option<u64>,
    /// How the call ended.
    pub outcome: CallOutcome,
}

impl Operation {
    /// The reply, if there was one.
    pub fn response(&self) -> Option<&Response> {
        match &self.outcome {
            CallOutcome::Ok(response) => Some(response),
            _ => None,
        }
    }
}

/// The consistency that a read requested. Writes are always linearizable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees everything that was acknowledged before it began.
    #[default]
    Linearizable,
    /// The read sees some past or current state: that of one node, which may lag behind.
    Serializable,
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CallOutcome {
    /// The operation was executed, and returned this reply.
    Ok(Response),
    /// The store executed the operation and returned an error, so nothing changed.
    Error(KvError),
    /// The operation was not executed and never will be, for this reason.
    Refused(String),
    /// The operation may be executed at any time after its call, or never. The text says why the outcome is unknown.
    Unknown(String),
}

impl CallOutcome {
    /// Whether the operation may or may not have been executed.
    pub(crate) fn is_uncertain(&self) -> bool {
        matches!(self, Self::Unknown(_)) || matches!(self, Self::Error(error) if !error.never_executed())
    }
}

/// One watch on one stream, with everything that it was sent. A client that resumes a watch starts a new record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchRecord {
    /// The watch's line in the history file.
    #[serde(skip)]
    pub line: usize,
    /// The node that served the watch, if known. It is used only for display, not for checking.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// The watch's keys and options.
    pub request: WatchRequest,
    /// The revision in the response that confirmed the watch.
    pub created: i64,
    /// The responses that arrived after the server confirmed the watch, in order.
    ///
    /// Fragments are joined into whole responses. A response that cancels the watch is not included.
    pub responses: Vec<Notification>,
}

/// A response of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Notification {
    /// Changes of the watched keys.
    Events(Vec<Change>),
    /// There are no further changes up to this revision.
    Progress(i64),
}

/// An event in the cluster, such as an injected fault. Reports show it, but it does not affect the verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fact {
    /// When the event happened, in microseconds since the run began.
    pub at: u64,
    /// When the event ended, if it is a fault that lasted; `None` for an event without a duration.
    pub until: Option<u64>,
    /// What happened, such as `kill node 3`.
    pub what: String,
}
