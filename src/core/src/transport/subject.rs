//! [`Subject`]: the identity in a certificate of the cluster's CA.

use std::fmt;

use crate::NodeId;

/// The domain suffix that turns a `Subject` into a DNS name for its certificate.
///
/// The domain cannot be registered, so these names do not collide with real host names.
pub const SUBJECT_DOMAIN: &str = ".consensusctl.internal";

/// The owner of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A member of the cluster.
    Node(NodeId),
    /// The operator, who may inject faults.
    Operator,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node-{id}"),
            Self::Operator => f.write_str("operator"),
        }
    }
}

impl Subject {
    /// The name in the subject's certificate.
    pub fn name(self) -> String {
        format!("{self}{SUBJECT_DOMAIN}")
    }
}
