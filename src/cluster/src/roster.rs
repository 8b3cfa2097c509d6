//! The nodes of a cluster, and what is known about them without asking them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use consensusctl_core::{Attack, NodeId};
use consensusctl_server::registry::{self, Entry};
use consensusctl_telemetry::NodeStatus;
use serde::{Deserialize, Serialize};

use crate::config::ClusterConfig;
use crate::{DiskFault, Fault, LinkFault, Partition};

/// The list of a cluster's nodes, with what is known about them without contacting them.
///
/// The details come from the cluster's supervisor process. If there is no supervisor, only the nodes' addresses are
/// known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Roster {
    /// The cluster's name.
    pub name: String,
    /// The name of the cluster's protocol in the registry.
    pub protocol: String,
    /// The cluster id that a node must report to count as part of this cluster.
    ///
    /// `None` if a supervisor manages the nodes, in which case the id is not checked.
    #[serde(skip)]
    pub cluster_id: Option<u64>,
    /// The injected partition.
    pub partition: Partition,
    /// The injected link faults.
    pub links: Vec<LinkFault>,
    /// All nodes, sorted by id.
    pub nodes: Vec<NodeInfo>,
}

impl From<&ClusterConfig> for Roster {
    fn from(config: &ClusterConfig) -> Self {
        let members = config.members.iter().map(|member| (member.id, member.address.clone()));
        Self::unsupervised(config.name.clone(), config.protocol.to_owned(), config.cluster_id, members)
    }
}

impl Roster {
    /// Creates the roster of a cluster that has no supervisor, from the id and address of each member.
    pub(crate) fn unsupervised(
        name: String,
        protocol: String,
        cluster_id: u64,
        members: impl IntoIterator<Item = (NodeId, String)>,
    ) -> Self {
        let node = |(id, address)| NodeInfo { id, address, ..NodeInfo::default() };
        let mut nodes: Vec<NodeInfo> = members.into_iter().map(node).collect();
        nodes.sort_by_key(|node| node.id);
        let cluster_id = Some(cluster_id);
        Self { name, protocol, cluster_id, partition: Partition::default(), links: Vec::new(), nodes }
    }

    /// The ids of all nodes.
    pub fn ids(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// The commands that end all faults and attacks, and let all nodes run.
    pub fn healing(&self) -> Vec<Fault> {
        let with = |is: &dyn Fn(&NodeInfo) -> bool| -> BTreeSet<NodeId> {
            self.nodes.iter().filter(|node| is(node)).map(|node| node.id).collect()
        };
        let down = |node: &NodeInfo| matches!(node.state, NodeState::Stopped | NodeState::Failed);
        let of_nodes = [
            (
                with(&|node| node.disk != DiskFault::Ok),
                (|ids| Fault::Disk { ids, fault: DiskFault::Ok }) as fn(_) -> _,
            ),
            (with(&|node| node.state == NodeState::Paused), |ids| Fault::Resume { ids }),
            (with(&|node| node.attack.is_some()), |ids| Fault::SetAttack { ids, attack: None }),
            (with(&down), |ids| Fault::Restart { ids, rolling: false }),
        ];
        let mut healing = Vec::new();
        if !self.partition.is_healed() {
            healing.push(Fault::Partition(Partition::default()));
        }
        if !self.links.is_empty() {
            healing.push(Fault::HealLinks);
        }
        healing.extend(of_nodes.into_iter().filter(|(ids, _)| !ids.is_empty()).map(|(ids, end)| end(ids)));
        healing
    }

    /// Checks that an answer came from node `id` of this cluster.
    pub(crate) fn recognize(&self, id: NodeId, report: NodeStatus) -> Result<NodeStatus, WrongNode> {
        match self.cluster_id {
            Some(cluster) if report.cluster_id != cluster => {
                Err(WrongNode::OtherCluster { name: report.cluster_name, id: report.cluster_id })
            }
            Some(_) if report.id != id => Err(WrongNode::OtherMember(report.id)),
            _ => Ok(report),
        }
    }
}

/// The unexpected node that has answered at a member's address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrongNode {
    /// A node of another cluster.
    #[error("its address is used by another cluster: {name} (id {id:016x})")]
    OtherCluster {
        /// The other cluster's name.
        name: String,
        /// The other cluster's id.
        id: u64,
    },
    /// Another member of the same cluster.
    #[error("its address is used by node {0}")]
    OtherMember(NodeId),
}

/// Looks up a protocol in the registry, and falls back to the default protocol if the name is unknown.
///
/// A name can be unknown if the cluster's supervisor runs a different version of this program.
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
    pub attack: Option<Attack>,
}
