//! [`MemberProof`]: what makes a caller a member, and how a member says which one it is.
//!
//! By default, a member's certificate names the member. Under etcd's flags, a certificate at most proves that its holder
//! is *some* member. The caller then *claims* its id in the server name of its TLS handshake, as in
//! `as-3.node-1.consensusctl.internal`. Believing the claim gives a member no new power on Raft, where any member can
//! take the cluster over. Under BFT it would, so a BFT node refuses such credentials.

use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;

use super::Issued;

/// The beginning of a server name that has a claim.
const CLAIM_PREFIX: &str = "as-";

/// What a node must show to count as a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum MemberProof {
    /// A certificate from the members' CA that names this member, and no other.
    #[default]
    OwnCertificate,
    /// A certificate from the members' CA that has one of these names. The caller says which member it is.
    AnyCertificate(AllowedNames),
    /// Nothing: whoever answers at a member's address is that member. Callers count as members only at ports that take
    /// [anyone](super::Roles::AnyoneAsMember).
    Nothing,
}

/// The names of which a certificate must have one. An empty list allows all certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedNames {
    /// The allowed common names.
    pub common_names: Vec<String>,
    /// The hosts for one of which the certificate must be valid.
    pub hosts: Vec<String>,
}

impl AllowedNames {
    pub(super) fn admits(&self, certificate: &Issued) -> bool {
        let has_common_name =
            certificate.common_name.as_ref().is_some_and(|name| self.common_names.contains(name));
        let has_host = self.hosts.iter().any(|host| certificate.is_valid_for(host));
        (has_common_name || self.common_names.is_empty()) && (has_host || self.hosts.is_empty())
    }
}

impl MemberProof {
    /// The server name with which `caller` calls `member`.
    pub(super) fn server_name(&self, caller: Subject, member: NodeId) -> String {
        let name = Subject::Node(member).name();
        match (self, caller) {
            (Self::OwnCertificate, _) | (_, Subject::Operator) => name,
            (_, Subject::Node(id)) => format!("{CLAIM_PREFIX}{id}.{name}"),
        }
    }
}

/// The id that a caller claims in its server name. Returns [`NodeId::ZERO`] if there is no claim, as for a node that is
/// about to join. No member has that id.
pub(super) fn claimed_id(server_name: Option<&str>) -> NodeId {
    let claim = || server_name?.strip_prefix(CLAIM_PREFIX)?.split_once('.')?.0.parse().ok();
    claim().unwrap_or(NodeId::ZERO)
}
