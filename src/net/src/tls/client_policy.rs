//! [`ClientPolicy`]: which clients a port accepts.

use super::PeerIdentity;

/// Which clients a node accepts. Members of the cluster always use TLS, with a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientPolicy {
    /// Accepts clients with and without TLS.
    #[default]
    Optional,
    /// Accepts only clients with TLS.
    Required,
    /// Accepts only clients with a certificate that the cluster's CA has issued.
    Certificate,
}

impl ClientPolicy {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::Optional, Self::Required, Self::Certificate];

    /// Returns this policy's name, as written in the configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Optional => "optional",
            Self::Required => "required",
            Self::Certificate => "certificate",
        }
    }

    /// Checks that `caller` uses TLS and has a client certificate, where this policy requires them. The error message
    /// explains what is missing.
    pub fn check(self, caller: &PeerIdentity) -> Result<(), &'static str> {
        match self {
            Self::Required | Self::Certificate if !caller.is_encrypted => Err(
                "this port accepts only clients that use TLS: connect to https://, and check the node with the \
                 cluster's CA certificate, keys/authority.crt",
            ),
            Self::Certificate if !caller.has_certificate() => Err(
                "this port accepts only clients with a certificate from the cluster's CA: `consensusctl keys \
                 certify --client` issues them. With [pki], its issuer and subject must be in [pki.clients]",
            ),
            _ => Ok(()),
        }
    }
}
