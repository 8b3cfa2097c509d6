//! Why a connection has failed: [`DialError`] and [`TlsProblem`].
//!
//! The transport classifies each failure where it occurs, by the type of the error. The result travels in a node's
//! status, so that the health model and `doctor` can decide without reading any text.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a node has no connection to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum DialError {
    /// Nothing listens on the peer's port.
    PortClosed,
    /// The TLS handshake has failed.
    Tls(TlsProblem),
    /// This node refuses the peer, for example because the peer speaks another wire version.
    PeerRejected {
        /// A human-readable explanation of why this node rejected the peer.
        reason: String,
    },
    /// The peer refuses this node, for example because the peer belongs to another cluster.
    RejectedByPeer {
        /// A human-readable explanation of why the peer rejected this node.
        reason: String,
    },
    /// The peer cannot be reached, or the connection has ended.
    Disconnected {
        /// The innermost cause of the error, for people.
        reason: String,
    },
    /// The peer answers, but a founder or an older copy opens no link until it has heard from all its peers.
    Founding,
    /// A kind of error that only a later version knows.
    #[serde(other)]
    Unknown,
}

impl DialError {
    /// Whether one end of the link refuses the other end. A refusal lasts until an operator corrects its cause.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Tls(_) | Self::PeerRejected { .. } | Self::RejectedByPeer { .. })
    }
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PortClosed => f.write_str("Connection refused"),
            Self::Tls(problem) => write!(f, "{problem}"),
            Self::PeerRejected { reason }
            | Self::RejectedByPeer { reason }
            | Self::Disconnected { reason } => f.write_str(reason),
            Self::Founding => f.write_str("a node that is new, or an older copy, waits for all its peers"),
            Self::Unknown => f.write_str("the connection has failed"),
        }
    }
}

/// Why a TLS handshake has failed. The text refers to the other end of the connection as "it".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "problem", rename_all = "kebab-case")]
pub enum TlsProblem {
    /// The other end's certificate is from a CA that this end does not trust.
    UnknownCa,
    /// The other end's certificate belongs to another member or client of the cluster.
    OtherSubject {
        /// The owner of the certificate.
        subject: String,
    },
    /// The other end's certificate lacks the host name or address that was called.
    WrongName,
    /// The other end's certificate has expired.
    Expired,
    /// The CA of the other end's certificate has expired, or is not valid yet.
    CaExpired,
    /// The other end's certificate is revoked.
    Revoked,
    /// The issuer of the other end's certificate may not issue such certificates.
    UnauthorizedIssuer,
    /// The other end's certificate is invalid for a reason that has no variant of its own.
    InvalidCertificate {
        /// The TLS library's explanation, for people.
        reason: String,
    },
    /// The other end does not accept this end's certificate.
    OwnRejected,
    /// The other end says that this end's certificate has expired.
    OwnExpired,
    /// The other end says that this end's certificate is revoked.
    OwnRevoked,
    /// The other end does not use TLS.
    Plaintext,
    /// The handshake has failed for a reason other than an invalid certificate.
    Protocol {
        /// The TLS library's explanation, for people.
        reason: String,
    },
    /// A problem that only a later version knows.
    #[serde(other)]
    Unknown,
}

impl TlsProblem {
    /// Whether one end of the connection refuses the certificate of the other end.
    pub fn is_about_certificate(&self) -> bool {
        !matches!(self, Self::Plaintext | Self::Protocol { .. } | Self::Unknown)
    }
}

impl fmt::Display for TlsProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const RENEW: &str = "check the clocks, or issue a new one with `consensusctl keys certify`";
        match self {
            Self::UnknownCa => f.write_str("its certificate is from another cluster's CA"),
            Self::OtherSubject { subject } => {
                write!(f, "its certificate is that of {subject}: check the members' addresses")
            }
            Self::WrongName => {
                f.write_str("its certificate lacks the name or address under which it is called")
            }
            Self::Expired => write!(f, "its certificate has expired: {RENEW}"),
            Self::CaExpired => f.write_str("the CA of its certificate has expired, or is not valid yet"),
            Self::Revoked => f.write_str("its certificate is revoked"),
            Self::UnauthorizedIssuer => {
                f.write_str("the issuer of its certificate may not issue such certificates")
            }
            Self::InvalidCertificate { reason } => write!(f, "its certificate is invalid: {reason}"),
            Self::OwnRejected => f.write_str("it does not accept this node's certificate"),
            Self::OwnExpired => write!(f, "it says that the certificate of this end has expired: {RENEW}"),
            Self::OwnRevoked => f.write_str("it says that the certificate of this end is revoked"),
            Self::Plaintext => f.write_str("it does not use TLS"),
            Self::Protocol { reason } => f.write_str(reason),
            Self::Unknown => f.write_str("the TLS handshake has failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_travels_as_json_and_later_kinds_are_readable() {
        let read = |json: &str| serde_json::from_str::<DialError>(json).unwrap();
        let error = DialError::Tls(TlsProblem::OtherSubject { subject: "node-2".to_owned() });
        assert_eq!(read(&serde_json::to_string(&error).unwrap()), error);
        assert_eq!(read(r#"{"kind": "new", "field": 1}"#), DialError::Unknown);
        assert_eq!(read(r#"{"kind": "tls", "problem": "new"}"#), DialError::Tls(TlsProblem::Unknown));
    }
}
