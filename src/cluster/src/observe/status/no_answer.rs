//! [`NoAnswer`]: why a node has not told its status.

use consensusctl_telemetry::TlsProblem;

use crate::roster::WrongNode;

/// Why a node that was asked has not told its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct NoAnswer {
    pub(super) silence: Silence,
    /// Why the TLS handshake with the node has failed, if the handshake is the cause.
    pub tls: Option<TlsProblem>,
    /// Whether another node has answered at the node's address.
    pub is_wrong_node: bool,
    pub(super) message: String,
}

impl NoAnswer {
    /// Creates a `NoAnswer` for a status request that got a response other than the node's status, such as a refusal.
    pub fn denied(message: String) -> Self {
        Self { silence: Silence::Denied, tls: None, is_wrong_node: false, message }
    }
}

impl From<WrongNode> for NoAnswer {
    fn from(node: WrongNode) -> Self {
        Self { is_wrong_node: true, ..Self::denied(node.to_string()) }
    }
}

/// The way in which a node failed to answer a status request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// The node's host refuses connections to the port.
    Closed,
    /// The node's host does not respond.
    Unreachable,
    /// The node's host accepts connections, but nothing answers on them.
    Frozen,
    /// Something answers, but not with the status, for example because the asker has no certificate.
    Denied,
}
