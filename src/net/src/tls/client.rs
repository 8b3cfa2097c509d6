//! [`ClientTls`]: what a client uses for TLS. [`ClientPolicy`]: which clients a port accepts.

use std::fmt;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::PeerIdentity;
use super::credentials::{HANDSHAKE_TIMEOUT, InvalidCredentials, split};

/// The CA whose nodes a client accepts, and the client's own certificate if it has one.
#[derive(Clone)]
pub struct ClientTls(ClientTlsConfig);

impl fmt::Debug for ClientTls {
    /// Without the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Reads PEM files: the certificate of a CA, and a private key with its certificate.
    pub fn new(ca: &str, own: Option<&str>) -> Result<Self, InvalidCredentials> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
            roots.add(certificate?)?;
        }
        if roots.is_empty() {
            return Err(InvalidCredentials::NoCertificate);
        }
        let config =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)).timeout(HANDSHAKE_TIMEOUT);
        let Some(own) = own else { return Ok(Self(config)) };
        PrivateKeyDer::from_pem_slice(own.as_bytes())?;
        CertificateDer::from_pem_slice(own.as_bytes())?;
        Ok(Self(config.identity(Identity::from_pem(own, own))))
    }

    /// Reads a file that a [CA](super::CertificateAuthority) has issued. It includes the CA's certificate.
    pub fn issued(text: &str) -> Result<Self, InvalidCredentials> {
        let (own, ca) = split(text)?;
        Self::new(ca, Some(own))
    }

    /// The settings for connecting to a host. Its certificate must name the host, which can be an address.
    pub fn to_host(&self, host: &str) -> ClientTlsConfig {
        self.0.clone().domain_name(host.trim_matches(['[', ']']))
    }
}

/// Which clients a node accepts. Members of the cluster always use TLS, with a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientPolicy {
    /// With and without TLS.
    #[default]
    Optional,
    /// Only with TLS.
    Required,
    /// Only with a certificate that the cluster's CA has issued.
    Certificate,
}

impl ClientPolicy {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::Optional, Self::Required, Self::Certificate];

    /// The name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::Optional => "optional",
            Self::Required => "required",
            Self::Certificate => "certificate",
        }
    }

    /// Checks a caller. The error says what it needs.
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
