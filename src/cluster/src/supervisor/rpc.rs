//! The protocol between the supervisor and its clients: JSON lines over a Unix socket.
//!
//! A client sends one [`Call`] per connection. The supervisor answers with any number of [`Reply::Progress`], followed
//! by one [`Reply::Done`] or [`Reply::Failed`].

use std::collections::BTreeSet;
use std::path::PathBuf;

use consensusctl_core::{Attack, NodeId};
use consensusctl_server::registry::{self, Entry};
use serde::{Deserialize, Serialize};

use crate::{DiskFault, Error, Fault, LinkFault, Partition};

/// The version of this protocol. A supervisor may outlive an update of the program, so it refuses clients of other
/// versions.
pub const VERSION: u32 = 8;

/// A request with the client's version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The client's [`VERSION`].
    pub version: u32,
    /// The request, as JSON that every version can parse.
    pub request: serde_json::Value,
}

/// A request to a supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Request {
    /// Return information about the cluster. Answered immediately.
    Info,
    /// Serve the web UI on `port` (0 for any), unless the supervisor does so already. [`Info::page`] then says where.
    Page { port: u16 },
    /// Restart these nodes with another program, given by its absolute path; one at a time if `rolling`.
    Upgrade { ids: BTreeSet<NodeId>, program: PathBuf, rolling: bool },
    /// Start new nodes, given by id and address, which wait until the cluster adds them. A node without an address gets
    /// the next free port.
    AddNodes { nodes: Vec<(NodeId, Option<String>)> },
    /// Stop nodes that are no longer members, and delete their data.
    RemoveNodes { ids: BTreeSet<NodeId> },
    /// Restart a node that has lost its data, with an empty data directory.
    Recover { id: NodeId },
    /// Stop the cluster and the supervisor. The data is kept.
    Down,
    /// Inject a fault, or end one.
    #[serde(untagged)]
    Fault(Fault),
}

/// A reply of a supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Reply {
    /// A step of the operation was completed.
    Progress { text: String },
    /// The whole request has taken effect. `info` is the resulting state of the cluster.
    Done { info: Info },
    /// The request failed, or took effect only in part.
    Failed { error: Error },
}

/// The phase of a supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The supervisor is starting the cluster.
    Starting,
    /// The cluster is up.
    Running,
    /// The supervisor is taking the cluster down.
    Stopping,
}

impl Phase {
    /// The word that tables show.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
        }
    }
}

/// What the supervisor knows about its cluster. The rest is known only to the nodes themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Info {
    /// The cluster's name.
    pub name: String,
    /// The name of the cluster's protocol in the registry.
    pub protocol: String,
    /// The supervisor's pid.
    pub pid: u32,
    /// The supervisor's current phase.
    pub phase: Phase,
    /// Whether nodes run as tasks in the supervisor instead of as processes.
    pub in_process: bool,
    /// The cluster's directory.
    pub directory: PathBuf,
    /// The address of the web UI, if it is served. It contains the access token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<String>,
    /// The current partition.
    pub partition: Partition,
    /// The current link faults.
    pub links: Vec<LinkFault>,
    /// All nodes, sorted by id.
    pub nodes: Vec<NodeInfo>,
}

impl Info {
    /// The registry entry of the cluster's protocol.
    pub fn entry(&self) -> &'static Entry {
        entry_of(&self.protocol)
    }
}

/// The registry entry of a protocol, or of the default protocol if it is unknown because the supervisor has another
/// version.
pub(crate) fn entry_of(protocol: &str) -> &'static Entry {
    registry::find(protocol).unwrap_or_else(registry::default_protocol)
}

/// The state of a node as seen from outside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// The node is running.
    Running,
    /// The node is paused.
    Paused,
    /// The node was stopped on purpose.
    Stopped,
    /// The node exited by itself, or could not start.
    Failed,
    /// The node has no supervisor. Whether it is running is known only if it answers.
    #[default]
    Unknown,
}

impl NodeState {
    /// The word that tables show.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the node may answer requests.
    pub(crate) const fn may_answer(self) -> bool {
        matches!(self, Self::Running | Self::Unknown)
    }
}

/// What the supervisor knows about a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The member id, starting at 1.
    pub id: NodeId,
    /// Where the node listens.
    pub address: String,
    /// The pid of the node's process, if it has one.
    pub pid: Option<u32>,
    /// The node's state as seen by the supervisor.
    pub state: NodeState,
    /// When the node entered its current state, in microseconds since the Unix epoch, if it is known.
    pub(crate) since_us: Option<u64>,
    /// Why the node is not running.
    pub why: Option<String>,
    /// The node's log file, if known.
    pub log: Option<PathBuf>,
    /// The injected disk fault.
    pub disk: DiskFault,
    /// The name of the node's attack, if it is an injected adversary.
    pub malicious: Option<String>,
    /// All settings of the node's attack.
    #[serde(rename = "misbehaviour")]
    pub attack: Option<Attack>,
}
