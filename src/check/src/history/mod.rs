//! What clients requested and which replies they got: the input of the checker.

pub(crate) mod format;
mod jepsen;
mod rebase;
pub(crate) mod record;

use consensusctl_kv::{Change, KvError, Op, Response, SessionTag, WatchRequest};
use serde::{Deserialize, Serialize};

/// A run as its clients observed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Describes the run.
    pub header: Header,
    /// All operations, in the order in which they were recorded.
    pub operations: Vec<Operation>,
    /// All watches, likewise.
    pub watches: Vec<WatchRecord>,
    /// Other events, such as faults: shown to people, but not checked.
    pub facts: Vec<Fact>,
}

/// Describes the run that a history was recorded from. All fields are for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The protocol, such as `raft`.
    pub protocol: String,
    /// Where the history comes from, such as `sim --seed 42` or `chaos/leader-failure`.
    pub source: String,
    /// When the run began, as text; empty if there was no wall clock.
    pub started: String,
    /// What the history shows.
    pub about: String,
}

/// One call of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Its line in the history file, counted from 1. Explanations refer to operations by line.
    pub line: usize,
    /// The client that made the call. A client has one call at a time; one with concurrent calls counts as several.
    pub client: u64,
    /// The session and sequence number that make it safe to retry, if it has them.
    pub session: Option<SessionTag>,
    /// What the client asked the store to do.
    pub op: Op,
    /// The consistency that a read requested.
    pub consistency: Consistency,
    /// The node that answered, or the last one that was asked.
    pub node: Option<u64>,
    /// When the call began, in microseconds since the run began.
    pub invoked: u64,
    /// When it returned; `None` if it never did.
    pub completed: Option<u64>,
    /// How it ended.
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
    /// It was executed, and returned this reply.
    Ok(Response),
    /// The store executed it and returned an error, so it changed nothing.
    Error(KvError),
    /// It was not executed and never will be, for this reason.
    Refused(String),
    /// It may be executed at any time after its call, or never. The text says why the outcome is unknown.
    Unknown(String),
}

impl CallOutcome {
    /// Whether the operation may or may not have been executed.
    pub(crate) fn is_uncertain(&self) -> bool {
        matches!(self, Self::Unknown(_)) || matches!(self, Self::Error(error) if !error.never_executed())
    }
}

/// One watch on one stream, with everything that it was sent. A client that resumes it makes a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchRecord {
    /// Its line in the history file.
    #[serde(skip)]
    pub line: usize,
    /// The node that served it, for people.
    #[serde(default)]
    pub node: Option<u64>,
    /// Its keys and options.
    pub request: WatchRequest,
    /// The revision in the response that confirmed it.
    pub created: i64,
    /// The later responses in order, with fragments joined, and without a cancellation.
    pub responses: Vec<Notification>,
}

/// A response of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Notification {
    /// Changes of its keys.
    Events(Vec<Change>),
    /// There are no others up to this revision.
    Progress(i64),
}

/// An event in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fact {
    /// When it happened, in microseconds since the run began.
    pub at: u64,
    /// When it ended, if it is a fault that lasted; `None` for a moment.
    pub until: Option<u64>,
    /// What happened, such as `kill node 3`.
    pub what: String,
}
