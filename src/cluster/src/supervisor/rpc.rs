//! The protocol between the supervisor and its clients: JSON lines over a Unix socket.
//!
//! A client sends one [`Call`] per connection. The supervisor answers with any number of [`Reply::Progress`], followed
//! by one [`Reply::Done`] or [`Reply::Failed`].

use std::collections::BTreeSet;
use std::path::PathBuf;

use consensusctl_core::Attack;
use consensusctl_server::registry::{self, Entry};
use serde::{Deserialize, Serialize};

use crate::{AttackSpec, DiskFault, Error, LinkFault, Partition};

/// The version of this protocol. A supervisor may outlive an update of the program, so it refuses clients of other
/// versions.
pub const VERSION: u32 = 8;

/// A request with the client's version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// [`VERSION`].
    pub version: u32,
    /// The request, as JSON that every version can parse.
    pub request: serde_json::Value,
}

/// A request to a supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Request {
    /// Return information about the cluster. Answered immediately.
    Info,
    /// Serve the [page](consensusctl_lab::ui), unless the supervisor does so already. [`Info::page`] then says where.
    Page {
        /// The port; 0 for any.
        port: u16,
    },
    /// Stop these nodes and leave them down.
    Kill {
        /// Their ids.
        ids: BTreeSet<u64>,
        /// How to stop them.
        signal: KillSignal,
    },
    /// Freeze these nodes.
    Pause {
        /// Their ids.
        ids: BTreeSet<u64>,
    },
    /// Resume these paused nodes.
    Resume {
        /// Their ids.
        ids: BTreeSet<u64>,
    },
    /// Stop these nodes if they are running, then start them.
    Restart {
        /// Their ids.
        ids: BTreeSet<u64>,
        /// Restart one node at a time, each only once the previous one is healthy again.
        rolling: bool,
    },
    /// Restart these nodes with another program.
    Upgrade {
        /// Their ids.
        ids: BTreeSet<u64>,
        /// The absolute path of the program.
        program: PathBuf,
        /// Restart one node at a time.
        rolling: bool,
    },
    /// Replace the partition.
    Partition(Partition),
    /// Add a link fault.
    Link(LinkFault),
    /// Remove all link faults.
    HealLinks,
    /// Replace the disk fault of these nodes.
    Disk {
        /// Their ids.
        ids: BTreeSet<u64>,
        /// The new fault.
        fault: DiskFault,
    },
    /// Make these nodes lie to the others, or make them honest.
    #[serde(rename = "lie")]
    SetAttack {
        /// Their ids.
        ids: BTreeSet<u64>,
        /// How to lie; `None` makes them honest.
        #[serde(rename = "lie")]
        attack: Option<AttackSpec>,
    },
    /// Start new nodes, which wait until the cluster adds them.
    AddNodes {
        /// Their ids and addresses. Without an address, a node gets the next free port.
        nodes: Vec<(u64, Option<String>)>,
    },
    /// Stop nodes that are no longer members, and delete their data.
    RemoveNodes {
        /// Their ids.
        ids: BTreeSet<u64>,
    },
    /// Restart a node that has lost its data, with an empty data directory.
    Recover {
        /// Its id.
        id: u64,
    },
    /// Stop the cluster and the supervisor. The data is kept.
    Down,
}

/// How to stop a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum KillSignal {
    /// Like a crash: the node has no time to react (SIGKILL).
    Kill,
    /// With a clean shutdown (SIGTERM).
    Term,
}

/// A reply of a supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "kebab-case")]
pub enum Reply {
    /// A step of the operation was completed.
    Progress {
        /// A description of the step.
        text: String,
    },
    /// The whole request has taken effect.
    Done {
        /// The current state of the cluster.
        info: Info,
    },
    /// The request failed, or took effect only in part.
    Failed {
        /// The reason.
        error: Error,
    },
}

/// The phase of a supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// It is starting the cluster.
    Starting,
    /// The cluster is up.
    Running,
    /// It is taking the cluster down.
    Stopping,
}

impl Phase {
    /// Its name in tables.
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
    /// Its protocol.
    pub protocol: String,
    /// The supervisor's pid.
    pub pid: u32,
    /// The phase it is in.
    pub phase: Phase,
    /// Whether nodes run as tasks in the supervisor instead of as processes.
    pub in_process: bool,
    /// The cluster's directory.
    pub directory: PathBuf,
    /// The address of the page, if it is served. Whoever knows it can use the page.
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
    /// The requests that end all faults and lies, and let all nodes run.
    pub fn healing(&self) -> Vec<Request> {
        let with = |is: &dyn Fn(&NodeInfo) -> bool| -> BTreeSet<u64> {
            self.nodes.iter().filter(|node| is(node)).map(|node| node.id).collect()
        };
        let down = |node: &NodeInfo| matches!(node.state, NodeState::Stopped | NodeState::Failed);
        let of_nodes = [
            (
                with(&|node| node.disk != DiskFault::Ok),
                (|ids| Request::Disk { ids, fault: DiskFault::Ok }) as fn(_) -> _,
            ),
            (with(&|node| node.state == NodeState::Paused), |ids| Request::Resume { ids }),
            (with(&|node| node.malicious.is_some()), |ids| Request::SetAttack { ids, attack: None }),
            (with(&down), |ids| Request::Restart { ids, rolling: false }),
        ];
        let mut requests = Vec::new();
        if !self.partition.is_healed() {
            requests.push(Request::Partition(Partition::default()));
        }
        if !self.links.is_empty() {
            requests.push(Request::HealLinks);
        }
        requests.extend(
            of_nodes.into_iter().filter(|(ids, _)| !ids.is_empty()).map(|(ids, request)| request(ids)),
        );
        requests
    }

    /// The registry entry of its protocol.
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
    /// It is running.
    Running,
    /// It is paused.
    Paused,
    /// It was stopped on purpose.
    Stopped,
    /// It exited by itself, or could not start.
    Failed,
    /// It has no supervisor. Whether it is running is known only if it answers.
    #[default]
    Unknown,
}

impl NodeState {
    /// Its name in tables.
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
    /// Its id.
    pub id: u64,
    /// Where it listens.
    pub address: String,
    /// The pid of its process, if it has one.
    pub pid: Option<u32>,
    /// Its state.
    pub state: NodeState,
    /// When it got into this state, in microseconds since the Unix epoch, if it is known.
    pub(crate) since_us: Option<u64>,
    /// Why it is not running.
    pub why: Option<String>,
    /// Its log file, if known.
    pub log: Option<PathBuf>,
    /// The injected disk fault.
    pub disk: DiskFault,
    /// The name of its behaviour, if it was made to lie.
    pub malicious: Option<String>,
    /// All settings of that behaviour.
    #[serde(rename = "misbehaviour")]
    pub attack: Option<Attack>,
}
