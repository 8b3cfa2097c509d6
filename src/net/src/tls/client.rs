//! [`ClientTls`]: what a client uses for TLS. [`ClientPolicy`]: which clients a port accepts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::credentials::{HANDSHAKE_TIMEOUT, InvalidCredentials, split};
use super::{Issued, PeerIdentity, is_due};

/// The CA whose nodes a client accepts, and the client's own certificate if it has one.
#[derive(Clone)]
pub struct ClientTls {
    config: ClientTlsConfig,
    certificates: Arc<[Issued]>,
}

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
        let read = |text: &str| -> Vec<_> {
            CertificateDer::pem_slice_iter(text.as_bytes())
                .flatten()
                .filter_map(|der| Issued::parse(&der))
                .collect()
        };
        // A bundle may still have CAs that were replaced.
        let newest_ca = read(ca).into_iter().max_by_key(Issued::time_left);
        let certificates = own.into_iter().flat_map(read).chain(newest_ca).collect();
        let Some(own) = own else { return Ok(Self { config, certificates }) };
        PrivateKeyDer::from_pem_slice(own.as_bytes())?;
        CertificateDer::from_pem_slice(own.as_bytes())?;
        Ok(Self { config: config.identity(Identity::from_pem(own, own)), certificates })
    }

    /// Reads a file that a [CA](super::CertificateAuthority) has issued. It includes the CA's certificate.
    pub fn issued(text: &str) -> Result<Self, InvalidCredentials> {
        let (own, ca) = split(text)?;
        Self::new(ca, Some(own))
    }

    /// The time left of the first of its certificates, including the CA's, that should have been renewed.
    pub fn due_in(&self) -> Option<Duration> {
        self.certificates
            .iter()
            .filter(|it| is_due((it.time_left(), it.validity())))
            .map(Issued::time_left)
            .min()
    }

    /// The settings for connecting to a host. Its certificate must name the host, which can be an address.
    pub fn to_host(&self, host: &str) -> ClientTlsConfig {
        self.config.clone().domain_name(host.trim_matches(['[', ']']))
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
