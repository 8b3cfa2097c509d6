//! The protocol between the supervisor and its clients: JSON lines over a Unix socket.
//!
//! A client sends one [`VersionedRequest`] per connection. The supervisor answers with any number of [`Reply::Progress`], followed
//! by one [`Reply::Done`] or [`Reply::Failed`].

use std::collections::BTreeSet;
use std::path::PathBuf;

use consensusctl_core::NodeId;
use consensusctl_server::registry::Entry;
use serde::{Deserialize, Serialize};

use crate::roster::entry_of;
use crate::{Error, Fault, LinkFault, NodeInfo, Partition, Roster};

/// The version of this protocol. A supervisor may outlive an update of the program, so it refuses clients of other
/// versions.
pub const RPC_VERSION: u32 = 8;

/// A request with the client's version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedRequest {
    /// The client's [`RPC_VERSION`].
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
    /// Returns the lowercase name of the phase, such as `running`, for display in tables.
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
    /// The port on which the supervisor serves its metrics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_port: Option<u16>,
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

impl From<Info> for Roster {
    fn from(info: Info) -> Self {
        let Info { name, protocol, partition, links, nodes, .. } = info;
        Self { name, protocol, cluster_id: None, partition, links, nodes }
    }
}
