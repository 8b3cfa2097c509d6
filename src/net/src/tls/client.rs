//! [`ClientTls`]: what a client uses for TLS.
//!
//! A client checks a server's chain as a node checks a caller's, and then the host name. While a connection is open, the
//! client reads its files again once a second, and closes the connection if it no longer trusts the server.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use consensusctl_core::transport::Subject;
use futures_util::future::BoxFuture;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

use super::authorities::{Authorities, Purpose};
use super::credentials::{HANDSHAKE_TIMEOUT, InvalidCredentials, certified_key, split};
use super::revocations::Scope;
use super::{CrlFile, Issued, Revocations, is_due, revoked_in};

/// How often nodes, gateways and clients read their TLS files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The contents of a client's TLS files.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientFiles {
    ca: String,
    own: Option<Zeroizing<String>>,
    /// Certificate revocation lists.
    pub crls: Vec<CrlFile>,
    /// Revoked [serial numbers](Issued::serial).
    pub revoked: BTreeSet<String>,
}

impl ClientFiles {
    /// Creates the set of files from PEM text. `ca` is the trusted CA's certificate, and `own` is the client's private
    /// key with its certificate, if it has one.
    pub fn new(ca: &str, own: Option<&str>) -> Self {
        Self {
            ca: ca.to_owned(),
            own: own.map(|text| text.to_owned().into()),
            crls: Vec::new(),
            revoked: own.into_iter().chain([ca]).flat_map(revoked_in).collect(),
        }
    }

    /// Parses the contents of a credentials file that a [CA](super::CertificateAuthority) has issued.
    ///
    /// Such a file holds both the client's own credentials and the CA's certificate.
    pub fn issued(text: &str) -> Result<Self, InvalidCredentials> {
        let (own, ca) = split(text)?;
        Ok(Self::new(ca, Some(own)))
    }
}

/// A function that reads a client's TLS files, or returns an error message.
type ReadFiles = dyn Fn() -> Result<ClientFiles, String> + Send + Sync;

/// A client's TLS settings: the CA against which it verifies nodes, and optionally its own certificate.
///
/// Clones share state, so reloading the files affects all of them.
#[derive(Clone)]
pub struct ClientTls {
    state: Arc<Mutex<LoadedFiles>>,
    read_files: Option<Arc<ReadFiles>>,
    /// Who the server must be. Without it, any certificate for the server's host is accepted.
    server: Option<Subject>,
}

struct LoadedFiles {
    files: ClientFiles,
    read_at: Instant,
    /// Why the files could not be used when they were last read.
    problem: Option<String>,
    settings: Arc<ClientSettings>,
}

#[derive(Clone, Debug)]
struct ClientSettings {
    authorities: Arc<Authorities>,
    /// All revocations that this client has ever seen. A lost or outdated file thus undoes no revocation.
    revocations: Revocations,
    own: Option<Arc<CertifiedKey>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for ClientTls {
    /// Formats the settings without the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Creates a client's TLS settings from PEM text.
    ///
    /// `ca` holds the trusted CA certificate. `own`, if given, holds the client's private key and certificate.
    pub fn new(ca: &str, own: Option<&str>) -> Result<Self, InvalidCredentials> {
        Self::of(ClientFiles::new(ca, own))
    }

    /// Reads a file that a [CA](super::CertificateAuthority) has issued. The file includes the CA's certificate.
    pub fn issued(text: &str) -> Result<Self, InvalidCredentials> {
        Self::of(ClientFiles::issued(text)?)
    }

    /// Creates a client's TLS settings from the contents of its files. Fails if the files are not valid.
    pub fn of(files: ClientFiles) -> Result<Self, InvalidCredentials> {
        let settings = Arc::new(ClientSettings::new(&files, Revocations::default())?);
        let state = LoadedFiles { files, read_at: Instant::now(), problem: None, settings };
        Ok(Self { state: Arc::new(Mutex::new(state)), read_files: None, server: None })
    }

    /// Makes the client reload its TLS files periodically with `read_files`. If the new files cannot be used, the
    /// previous files stay in use.
    #[must_use]
    pub fn following(
        self,
        read_files: impl Fn() -> Result<ClientFiles, String> + Send + Sync + 'static,
    ) -> Self {
        Self { read_files: Some(Arc::new(read_files)), ..self }
    }

    /// Makes the client accept only the certificate that the cluster's own CA has issued to `server`.
    ///
    /// A certificate for the right host proves less: a gateway, another node or a former member may have one, too.
    #[must_use]
    pub fn expecting(self, server: Subject) -> Self {
        Self { server: Some(server), ..self }
    }

    /// Adds these certificates to the set that the client treats as revoked.
    pub fn revoke(&self, revocations: &Revocations) {
        let mut state = self.lock();
        let mut settings = ClientSettings::clone(&state.settings);
        if settings.revocations.merge(revocations) {
            state.settings = Arc::new(settings);
        }
    }

    /// All revocations that the client knows.
    pub async fn revocations(&self) -> Revocations {
        self.current().await.revocations.clone()
    }

    /// Returns the time until expiry if the client's or the CA's certificate is due for renewal, and `None` otherwise.
    /// If several certificates are due, returns the shortest time.
    pub fn due_in(&self) -> Option<Duration> {
        let settings = Arc::clone(&self.lock().settings);
        let own = settings.own.iter().flat_map(|own| &own.cert).filter_map(Issued::parse);
        own.chain(settings.authorities.newest().cloned())
            .filter(|it| is_due((it.time_left(), it.validity())))
            .map(|it| it.time_left())
            .min()
    }

    /// Performs the handshake with a host. The server's certificate must name the [expected](Self::expecting) server, or
    /// else the host, which can be an address.
    pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        host: &str,
        stream: S,
    ) -> io::Result<ClientStream<S>> {
        let name = self.server.map_or_else(|| host.trim_matches(['[', ']']).to_owned(), Subject::name);
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let settings = self.current().await;
        let connector = TlsConnector::from(Arc::new(settings.config().map_err(io::Error::other)?));
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake has timed out");
        let stream =
            timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await.map_err(timed_out)??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok(ClientStream { stream, trusted: Ok(Box::pin(self.distrusted(chain))) })
    }

    /// Completes when the chain of a server is no longer accepted, with the reason.
    async fn distrusted(self, chain: Vec<CertificateDer<'static>>) -> rustls::Error {
        // The handshake has just checked it, and most connections end sooner.
        sleep(RELOAD_INTERVAL).await;
        loop {
            let settings = self.current().await;
            let recheck_at = Instant::now() + settings.authorities.recheck_in(&chain);
            if let Err(error) = settings.verify(&chain) {
                return error;
            }
            while Instant::now() < recheck_at && Arc::ptr_eq(&settings, &self.current().await) {
                sleep(RELOAD_INTERVAL).await;
            }
        }
    }

    /// Returns the current TLS settings, and first reloads the files if a reload is due.
    async fn current(&self) -> Arc<ClientSettings> {
        if let Some(read_files) = self.read_files.clone().filter(|_| self.lock().begin_reload()) {
            let this = self.clone();
            let reload = move || {
                let files = read_files();
                this.lock().reload(files);
            };
            // This fails only if the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(reload).await;
        }
        Arc::clone(&self.lock().settings)
    }

    fn lock(&self) -> MutexGuard<'_, LoadedFiles> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LoadedFiles {
    /// Returns whether it is time to reload the TLS files. If so, restarts the reload interval.
    fn begin_reload(&mut self) -> bool {
        let is_due = self.read_at.elapsed() >= RELOAD_INTERVAL;
        if is_due {
            self.read_at = Instant::now();
        }
        is_due
    }

    fn reload(&mut self, files: Result<ClientFiles, String>) {
        let problem = files.and_then(|files| self.replace(files).map_err(|why| why.to_string())).err();
        if problem != self.problem
            && let Some(problem) = &problem
        {
            tracing::warn!("keeps the certificates with which it connects to the cluster: {problem}");
        }
        self.problem = problem;
    }

    fn replace(&mut self, files: ClientFiles) -> Result<(), InvalidCredentials> {
        if files != self.files {
            self.settings = Arc::new(ClientSettings::new(&files, self.settings.revocations.clone())?);
            self.files = files;
        }
        Ok(())
    }
}

impl ClientSettings {
    fn new(files: &ClientFiles, mut revocations: Revocations) -> Result<Self, InvalidCredentials> {
        let authorities = Arc::new(Authorities::new(&files.ca)?);
        if authorities.issued.is_empty() {
            return Err(InvalidCredentials::NoCertificate);
        }
        revocations.add_serials(&files.revoked, Scope::All);
        for file in &files.crls {
            for list in file.parse()? {
                revocations.add_serials(&list.serials, list.issuer_among(&authorities.issued));
            }
        }
        let own = files.own.as_ref().map(|text| certified_key(text)).transpose()?;
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        Ok(Self { authorities, revocations, own, algorithms })
    }

    fn config(self: Arc<Self>) -> Result<ClientConfig, rustls::Error> {
        let own = self.own.clone();
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(self);
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the check of the certificate.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        self.authorities.verify(chain, Purpose::Server, &self.revocations)
    }
}

impl ServerCertVerifier for ClientSettings {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(&[std::slice::from_ref(own), intermediates].concat())?;
        verify_server_name(&own.try_into()?, host)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// A client's TLS connection, whose reads fail once the server's certificate is no longer trusted. This also closes an
/// idle connection, because HTTP/2 always has a read pending.
pub(crate) struct ClientStream<S> {
    stream: TlsStream<S>,
    /// While the server is trusted, a future that completes when its certificate is no longer accepted. Afterwards, the
    /// reason as an `Err`.
    trusted: Result<BoxFuture<'static, rustls::Error>, rustls::Error>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Ok(distrusted) = &mut self.trusted
            && let Poll::Ready(reason) = distrusted.as_mut().poll(context)
        {
            self.trusted = Err(reason);
        }
        if let Err(reason) = &self.trusted {
            return Poll::Ready(Err(io::Error::other(reason.clone())));
        }
        Pin::new(&mut self.stream).poll_read(context, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
