//! The network between nodes: gRPC links with fault injection ([`transport`]), mutual TLS with a CA for each cluster
//! ([`tls`]), the task of a [`voting`] client, and with the feature `spans`, OpenTelemetry spans.
//!
//! A node needs credentials from the CA before it can open links:
//!
//! ```
//! use consensusctl_core::{NodeId, transport::Subject};
//! use consensusctl_net::tls::{CertificateAuthority, Credentials};
//!
//! let pem = CertificateAuthority::generate()?.issue_to_node(NodeId(1), ["localhost"])?;
//! let credentials = Credentials::of(Subject::Node(NodeId(1)), &pem)?;
//! let _acceptor = consensusctl_net::transport::Acceptor::new(credentials.server());
//! assert!(Credentials::of(Subject::Node(NodeId(2)), &pem).is_err(), "a certificate is for one node");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod codec;
mod framing;
mod listener;
pub mod log_throttle;
mod phases;
mod read_ahead;
mod socket;
#[cfg(feature = "spans")]
pub mod spans;
pub mod tls;
pub mod transport;
pub mod voting;

pub use codec::ProstCodec;
pub use framing::{MessageReader, Undecoded};
pub use listener::{ListenAddress, Listener, Socket, bind_tcp};
pub use phases::Phases;
pub use read_ahead::{ReadAhead, read_ahead};
