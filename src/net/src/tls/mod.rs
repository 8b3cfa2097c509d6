//! TLS between the nodes of a cluster, and for clients that want it.
//!
//! Each cluster has its own certificate authority (CA). It issues a certificate for each node, under a name that
//! contains the node's id: `node-3.consensusctl.internal`. A node that calls node 3 accepts only a certificate for this
//! name, and presents its own. So nobody who lacks a node's private key can take part in the protocol, whatever ids and
//! addresses they claim. The operator has a certificate, too, and proves with it that a fault comes from them.
//!
//! ```text
//!          CA ── issue ──▶ Credentials ──▶ called node: accept() ──▶ ServerStream, with a PeerIdentity
//!                               └────────▶ calling node: Credentials::to_node
//! ```
//!
//! With an external PKI, a [`TrustPolicy`] names the issuers and the subjects of each role instead. Nodes, gateways
//! and clients all check chains in `authorities`, against [`Revocations`], and check open connections again.
//!
//! Under etcd's flags, members need [less proof](MemberProof).
//!
//! A port also accepts connections without TLS, which the first byte distinguishes. Their callers have no certificate,
//! and so are clients.
//!
//! Certificates are valid for years, and from long before they were issued, so that a wrong clock cuts no links. A
//! running node can get [another one](Credentials::replace). If a private key was stolen, a new CA makes all
//! certificates of the old one useless.

mod accept;
mod authorities;
mod ca;
mod caller;
mod client;
mod client_policy;
mod credentials;
mod issued;
mod members;
mod peer;
mod problem;
mod revocations;
mod trust;

pub use accept::{PeerIdentity, ServerStream, accept};
pub use ca::{CertificateAuthority, DEFAULT_VALIDITY};
pub(crate) use client::ClientStream;
pub use client::{ClientFiles, ClientTls, RELOAD_INTERVAL};
pub use client_policy::ClientPolicy;
pub(crate) use credentials::HANDSHAKE_TIMEOUT;
pub use credentials::{
    CredentialFiles, Credentials, InvalidCredentials, ServerTls, keeping_revocations, plain_pem,
};
pub use issued::{Issued, is_due};
pub use members::{AllowedNames, MemberProof};
pub use problem::problem;
pub use revocations::{CrlFile, REVOKED, RevocationReport, RevocationSync, Revocations, revoked_in};
pub use trust::{ID, ListProblem, Roles, Subjects, TlsLimits, TlsVersions, TrustPolicy};

#[cfg(test)]
mod tests;
