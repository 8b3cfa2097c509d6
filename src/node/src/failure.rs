//! [`NodeFailure`]: why a node stops by itself.

use consensusctl_core::NodeId;

/// Why a node stopped by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeFailure {
    /// An invariant is broken, a command cannot be decoded, or a part of the node has ended.
    #[error("{0}")]
    Broken(String),
    /// This peer has shown that the data directory is an older copy. The node can restart at once, and then knows that
    /// its directory is an older copy.
    #[error("node {0} remembers more about this node than its data directory does")]
    OldCopy(NodeId),
    /// The cluster ignores this incarnation, because it knows a higher incarnation. The node can restart at once, with
    /// an incarnation that is higher still.
    #[error("the cluster knows a higher incarnation of this node, so a clock is or was wrong")]
    Superseded,
    /// The node is no longer a member, and never will be again.
    #[error("this node was removed from the cluster")]
    Removed,
}

impl NodeFailure {
    /// The word that precedes the message of a panic, in a failure as in Rust's own report. The message may quote data,
    /// so whoever shares a log or a status cuts the text at this word.
    pub const PANIC_MARKER: &str = "panicked";
}
