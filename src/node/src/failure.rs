//! [`NodeFailure`]: why a node stops by itself.

use consensusctl_core::NodeId;
use consensusctl_engine::Objection;

/// Why a node stopped by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeFailure {
    /// An invariant is broken, a command cannot be decoded, or a part of the node has ended.
    #[error("{0}")]
    Broken(String),
    /// The given peer has shown that this node's data directory was replaced by an older copy. The finding is saved, so
    /// the node can restart at once and take it into account.
    #[error("node {0} remembers more about this node than its data directory does")]
    OldCopy(NodeId),
    /// The cluster ignores this node, because it has seen the node with a higher incarnation (a number that must grow
    /// with every start).
    ///
    /// The node can restart at once, and then uses a number that is high enough.
    #[error("the cluster knows a higher incarnation of this node, so a clock is or was wrong")]
    Superseded,
    /// The node is a founder, but has taken the place of a member of another cluster.
    #[error("the cluster of the member at {} has this node as a member already", .0.address)]
    ClusterExists(Objection),
    /// The node is no longer a member, and never will be again.
    #[error("this node was removed from the cluster")]
    Removed,
}

impl NodeFailure {
    /// The word that precedes a panic message, both in the text of a `NodeFailure` and in Rust's own panic output.
    ///
    /// A panic message may contain stored data, so logs and statuses are cut off at this word before they are shared.
    pub const PANIC_MARKER: &str = "panicked";
}
