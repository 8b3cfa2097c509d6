//! [`Credentials`]: what a node or the operator uses for TLS.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{RootCertStore, ServerConfig};
use tokio::sync::watch;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::Issued;

/// The protocols above TLS that a port serves, in order of preference.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// How long the other end may take for a handshake. A busy machine needs a few milliseconds.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The beginning of a certificate in a PEM file.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

/// A private key with its certificate, and the CA of all nodes. All clones change together.
#[derive(Clone)]
pub struct Credentials {
    subject: Subject,
    server: ServerTls,
    client: watch::Sender<ClientSettings>,
    file: Option<PathBuf>,
}

struct ClientSettings {
    config: ClientTlsConfig,
    cas: Vec<TrustAnchor<'static>>,
    certificate: Issued,
}

/// What a port uses for TLS.
#[derive(Clone)]
pub struct ServerTls(watch::Sender<ServerSettings>);

#[derive(Debug)]
struct ServerSettings {
    config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// Credentials that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCredentials {
    /// The file is not complete, or not a PEM file.
    #[error("it does not contain a private key, its certificate, and the CA's certificate")]
    Incomplete,
    /// There is no certificate.
    #[error("it does not contain a certificate")]
    NoCertificate,
    /// The certificate is for someone else.
    #[error("it does not contain the certificate of {0}")]
    OtherSubject(Subject),
    /// The parts do not fit together.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

impl From<pem::Error> for InvalidCredentials {
    fn from(_: pem::Error) -> Self {
        Self::Incomplete
    }
}

impl fmt::Debug for ServerTls {
    /// Without the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Reads a PEM file with a private key and its certificates. Callers need no certificate.
    pub fn new(text: &str) -> Result<Self, InvalidCredentials> {
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())?;
        let chain = certificates(text)?;
        if chain.is_empty() {
            return Err(InvalidCredentials::NoCertificate);
        }
        Ok(Self(watch::Sender::new(server(None, chain, key)?)))
    }

    pub(super) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.borrow().config)
    }

    pub(super) fn trust_monitor(&self) -> TrustMonitor {
        TrustMonitor(self.0.subscribe())
    }
}

/// Notices when a port no longer accepts a certificate that it once did.
#[derive(Clone, Debug)]
pub(super) struct TrustMonitor(watch::Receiver<ServerSettings>);

impl TrustMonitor {
    /// Completes when the credentials have been replaced by ones that do not accept this certificate.
    pub(super) async fn of(mut self, certificate: CertificateDer<'static>) {
        while self.0.changed().await.is_ok() {
            if self.0.borrow().verifier.verify_client_cert(&certificate, &[], UnixTime::now()).is_err() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

impl fmt::Debug for Credentials {
    /// Without the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads a file that a [`CertificateAuthority`](super::CertificateAuthority) has issued to this subject.
    pub fn of(subject: Subject, text: &str) -> Result<Self, InvalidCredentials> {
        let (server, client) = Self::parse(subject, text)?;
        Ok(Self {
            subject,
            server: ServerTls(watch::Sender::new(server)),
            client: watch::Sender::new(client),
            file: None,
        })
    }

    /// Records the file that they were read from.
    #[must_use]
    pub fn stored_in(self, file: &Path) -> Self {
        Self { file: Some(file.to_owned()), ..self }
    }

    /// The file from which they were read.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Uses the contents of another file from now on. Connections stay open, unless the other end is no longer trusted.
    pub fn replace(&self, text: &str) -> Result<(), InvalidCredentials> {
        let (server, client) = Self::parse(self.subject, text)?;
        self.client.send_replace(client);
        self.server.0.send_replace(server);
        Ok(())
    }

    /// The time until the certificate expires.
    pub fn time_left(&self) -> Duration {
        self.client.borrow().certificate.time_left()
    }

    /// Completes when one of the CAs that are trusted now no longer is.
    pub(crate) fn ca_dropped(&self) -> impl Future<Output = ()> + use<> {
        let (client, before) = (self.client.clone(), self.client.borrow().cas.clone());
        async move {
            // The sender is still there, so this cannot fail.
            let _ = client.subscribe().wait_for(|now| before.iter().any(|one| !now.cas.contains(one))).await;
        }
    }

    fn parse(subject: Subject, text: &str) -> Result<(ServerSettings, ClientSettings), InvalidCredentials> {
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())?;
        let (own, ca) = split(text)?;
        let (chain, mut roots) = (certificates(own)?, RootCertStore::empty());
        if !chain.first().is_some_and(|certificate| certifies(certificate, subject)) {
            return Err(InvalidCredentials::OtherSubject(subject));
        }
        for certificate in certificates(ca)? {
            roots.add(certificate)?;
        }
        let config = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca))
            .identity(Identity::from_pem(own, own))
            .timeout(HANDSHAKE_TIMEOUT);
        let certificate = Issued::read(own).ok_or(InvalidCredentials::NoCertificate)?;
        let client = ClientSettings { config, cas: roots.roots.clone(), certificate };
        Ok((server(Some(roots), chain, key)?, client))
    }

    /// The settings for accepting connections.
    pub fn server(&self) -> ServerTls {
        self.server.clone()
    }

    /// The settings for connecting to a node. Any other node is refused.
    pub fn to_node(&self, id: NodeId) -> ClientTlsConfig {
        self.client.borrow().config.clone().domain_name(Subject::Node(id).name())
    }
}

/// Splits a file that a CA has issued: into the private key with its certificate, and the CA's certificate.
pub(super) fn split(text: &str) -> Result<(&str, &str), InvalidCredentials> {
    let (ca, _) = text.match_indices(CERTIFICATE).nth(1).ok_or(InvalidCredentials::Incomplete)?;
    Ok(text.split_at(ca))
}

fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    CertificateDer::pem_slice_iter(text.as_bytes()).collect()
}

/// Accepts callers without a certificate, who are clients, and callers with one from a CA among the roots.
fn server(
    roots: Option<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerSettings, rustls::Error> {
    let provider: Arc<CryptoProvider> = Arc::new(aws_lc_rs::default_provider());
    let verifier = match roots {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(roots) => WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .allow_unauthenticated()
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?,
    };
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
    let mut config = builder.with_client_cert_verifier(Arc::clone(&verifier)).with_single_cert(chain, key)?;
    config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    Ok(ServerSettings { config: Arc::new(config), verifier })
}

/// Whether a certificate names this subject. It does not check who has issued the certificate.
pub(super) fn certifies(certificate: &CertificateDer<'_>, subject: Subject) -> bool {
    let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return false };
    ServerName::try_from(subject.name()).is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
}
