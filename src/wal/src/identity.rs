//! The owner of a data directory.

use std::fmt;
use std::path::Path;

use consensusctl_core::{Encode, NodeId};
use serde::Serialize;

use crate::error::WalError;

/// Identifies the node that owns a data directory.
///
/// The identity is stored in every file of the directory, so that other nodes can refuse these files. The fields are
/// declared in the order in which a snapshot's header stores them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Serialize)]
pub struct Identity {
    /// The cluster's id, which is the same for all members of a cluster. Shown in hexadecimal.
    #[serde(serialize_with = "as_hexadecimal")]
    pub cluster_id: u64,
    /// The id of the node that the stored data belongs to.
    #[serde(serialize_with = "node_as_number")]
    pub node: NodeId,
    /// The protocol's name: [`consensusctl_core::Protocol::NAME`], at most 32 bytes.
    pub protocol: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn node_as_number<S: serde::Serializer>(node: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(node.0)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn as_hexadecimal<S: serde::Serializer>(id: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{id:016x}"))
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of the {} cluster {:016x}", self.node, self.protocol, self.cluster_id)
    }
}

impl Identity {
    /// Refuses a file that belongs to another cluster, node or protocol.
    pub fn check(&self, path: &Path, found: &Self) -> Result<(), WalError> {
        let differs = |what, found: String, expected: String| {
            Err(WalError::OtherOwner { path: path.to_owned(), what, found, expected })
        };
        if found.cluster_id != self.cluster_id {
            let found = format!("{:016x}", found.cluster_id);
            let expected = format!("{:016x}", self.cluster_id);
            return differs("cluster", found, expected);
        }
        if found.node != self.node {
            return differs("node", found.node.to_string(), self.node.to_string());
        }
        if found.protocol != self.protocol {
            return differs("protocol", found.protocol.clone(), self.protocol.clone());
        }
        Ok(())
    }
}
