//! [`Credentials`]: what a node uses for TLS.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};
use zeroize::Zeroizing;

use super::authorities::MAX_RECHECK_INTERVAL;
use super::peer::PeerVerifier;
use super::problem::classify;
use super::trust::{Certified, Roles, Trust};
use super::{Issued, ListProblem, REVOKED, RevocationReport, TrustPolicy, revoked_in};

/// The protocols above TLS that a port serves, in order of preference.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// How long the other end may take for a handshake. A busy machine needs a few milliseconds.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The beginning of a certificate in a PEM file.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

/// A node's TLS identity and trust settings: its private keys, their certificates, and the certificates that it
/// accepts. Clones share their state, so a replacement affects all of them.
#[derive(Clone, Debug)]
pub struct Credentials {
    subject: Subject,
    server: ServerTls,
    file: Option<PathBuf>,
}

/// The contents of the PEM files from which [`Credentials`] are made.
#[derive(Clone, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The member's private key, its certificate, and any intermediates.
    pub member: Zeroizing<String>,
    /// The private key and the certificates that the node presents to clients, if they differ from the member's.
    pub server: Option<Zeroizing<String>>,
    /// The rules that decide which certificates the node accepts.
    pub policy: TrustPolicy,
}

impl CredentialFiles {
    /// Reads a file that a [`CertificateAuthority`](super::CertificateAuthority) has issued.
    pub fn issued(text: &str) -> Result<Self, InvalidCredentials> {
        let (own, ca) = split(text)?;
        let policy = TrustPolicy {
            member_ca: ca.to_owned(),
            operator_ca: ca.to_owned(),
            client_ca: Some(ca.to_owned()),
            revoked: revoked_in(text).collect(),
            ..TrustPolicy::default()
        };
        Ok(Self { member: own.to_owned().into(), server: None, policy })
    }
}

/// The TLS settings of a listening port: its keys and certificates, and which callers it trusts.
#[derive(Clone)]
pub struct ServerTls(watch::Sender<AcceptSettings>);

struct AcceptSettings {
    config: Arc<ServerConfig>,
    /// Decides whose certificates are accepted; `None` if callers have no certificates.
    trust: Option<Arc<Trust>>,
    identity: Identity,
    /// The port's own keys and certificates as PEM text: first for connections from members, then for those from
    /// clients.
    keys: [Zeroizing<String>; 2],
    /// All certificates that this end presents.
    presented: Vec<Issued>,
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
    /// A file that should have revocation lists has none.
    #[error("{} does not contain a revocation list", .0.display())]
    NoCrl(PathBuf),
    /// The certificate was not issued to the expected subject.
    #[error("it does not contain the certificate of {0}")]
    OtherSubject(Subject),
    /// A certificate has expired, so peers would refuse it.
    #[error("a certificate in it has expired")]
    Expired,
    /// The keys and certificates do not fit together.
    #[error("{}", classify(.0))]
    Tls(rustls::Error),
}

impl From<rustls::Error> for InvalidCredentials {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(rustls::CertificateError::ExpiredContext { .. }) => {
                Self::Expired
            }
            other => Self::Tls(other),
        }
    }
}

impl From<pem::Error> for InvalidCredentials {
    fn from(_: pem::Error) -> Self {
        Self::Incomplete
    }
}

impl fmt::Debug for ServerTls {
    /// Formats the settings without the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Reads a PEM file with a private key and its certificates. Without a policy, callers are asked for no certificate.
    pub fn new(text: &str, policy: Option<TrustPolicy>) -> Result<Self, InvalidCredentials> {
        let trust = policy.map(Trust::new).transpose()?;
        Ok(Self(watch::Sender::new(AcceptSettings::new(text, text, trust)?)))
    }

    /// Uses another key and policy from now on. Connections stay open, unless the caller is no longer trusted.
    pub fn replace(&self, text: &str, policy: Option<TrustPolicy>) -> Result<(), InvalidCredentials> {
        let trust = policy.map(Trust::new).transpose()?;
        self.0.send_replace(AcceptSettings::new(text, text, trust)?);
        Ok(())
    }

    /// Waits until a gateway has learned the cluster's revoked certificates; see [`TrustPolicy::is_incomplete`].
    pub(super) async fn wait_for_policy(&self) {
        let is_complete = |settings: &AcceptSettings| {
            settings.trust.as_ref().is_none_or(|trust| !trust.policy.is_incomplete)
        };
        // This cannot fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(is_complete).await;
    }

    fn trust(&self) -> Option<Arc<Trust>> {
        self.0.borrow().trust.clone()
    }

    /// Whether the port asks callers for a certificate.
    pub fn checks_callers(&self) -> bool {
        self.0.borrow().trust.is_some()
    }

    pub(super) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.borrow().config)
    }

    /// Verifies a certificate chain with the current trust policy, and returns its holder. See [`Trust::identify`].
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        roles: Roles,
    ) -> Result<Option<Certified>, rustls::Error> {
        self.trust().map_or(Ok(None), |trust| trust.identify(chain, roles))
    }

    /// Verifies the certificate chain of a new connection, and identifies its holder. Also fails while the revocation
    /// list for the holder's role is invalid.
    pub(super) fn admit(
        &self,
        chain: Vec<CertificateDer<'static>>,
        roles: Roles,
    ) -> Result<Admitted, rustls::Error> {
        let changes = self.0.subscribe();
        let holder = self.identify(&chain, roles)?;
        if let (Some(trust), Some(holder)) = (self.trust(), &holder)
            && trust.is_suspended(holder)
        {
            return Err(rustls::CertificateError::UnknownRevocationStatus.into());
        }
        Ok(Admitted { holder, chain: chain.into(), roles, tls: self.clone(), changes })
    }
}

/// The accepted certificate chain of a connection's remote end. It is kept so that it can be checked again while the
/// connection is open.
#[derive(Clone)]
pub(super) struct Admitted {
    pub(super) holder: Option<Certified>,
    chain: Arc<[CertificateDer<'static>]>,
    roles: Roles,
    tls: ServerTls,
    changes: watch::Receiver<AcceptSettings>,
}

impl fmt::Debug for Admitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.holder.fmt(f)
    }
}

impl Admitted {
    /// Checks that this member's certificate is also valid for TLS server authentication.
    pub(super) fn check_server(&self) -> Result<(), rustls::Error> {
        self.tls.trust().map_or(Ok(()), |trust| trust.check_server(&self.chain))
    }

    /// Whether the member that presented this certificate may connect from the address `caller`.
    ///
    /// If the trust policy checks members' addresses, `caller` must match a host in the certificate, which may take DNS
    /// lookups. Otherwise, any address is allowed.
    pub(super) async fn may_call_from(&self, caller: IpAddr) -> bool {
        if !self.tls.trust().is_some_and(|trust| trust.policy.checks_member_address) {
            return true;
        }
        let is_caller = |address: IpAddr| address.to_canonical() == caller.to_canonical();
        let Some(issued) = self.chain.first().and_then(Issued::parse) else { return false };
        if issued.hosts.iter().any(|host| host.parse().is_ok_and(is_caller)) {
            return true;
        }
        for name in issued.dns_names {
            if lookup_host((name, 0)).await.into_iter().flatten().any(|found| is_caller(found.ip())) {
                return true;
            }
        }
        false
    }

    /// Completes when the certificate has expired, was revoked, or maps to another role. The connection must then be
    /// closed, so that the holder of a stolen key cannot simply stay connected.
    pub(super) async fn distrusted(mut self) {
        loop {
            let next =
                self.tls.trust().map_or(MAX_RECHECK_INTERVAL, |trust| trust.all.recheck_in(&self.chain));
            let _ = timeout(next, self.changes.changed()).await;
            if self.tls.identify(&self.chain, self.roles).as_ref() != Ok(&self.holder) {
                return;
            }
        }
    }
}

impl Credentials {
    /// Parses credentials from `text`, the contents of a file that a
    /// [`CertificateAuthority`](super::CertificateAuthority) has issued to `subject`.
    pub fn of(subject: Subject, text: &str) -> Result<Self, InvalidCredentials> {
        Self::new(subject, &CredentialFiles::issued(text)?)
    }

    /// Creates credentials from files. Fails unless the files' own policy identifies the certificate as belonging to
    /// `subject`.
    pub fn new(subject: Subject, files: &CredentialFiles) -> Result<Self, InvalidCredentials> {
        Ok(Self {
            subject,
            server: ServerTls(watch::Sender::new(AcceptSettings::of(subject, files)?)),
            file: None,
        })
    }

    /// Records the file that the credentials were read from.
    #[must_use]
    pub fn stored_in(self, file: &Path) -> Self {
        Self { file: Some(file.to_owned()), ..self }
    }

    /// The file from which the credentials were read, if the cluster's own CA has issued it.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Replaces the keys, certificates and trust policy. Connections stay open, unless the other end is no longer
    /// trusted.
    ///
    /// If the new keys cannot be used, the old keys stay and an error is returned. With an external PKI, the new trust
    /// policy still takes effect, even if it cuts this node off.
    pub fn replace(&self, files: &CredentialFiles) -> Result<(), InvalidCredentials> {
        let replace = |settings| drop(self.server.0.send_replace(settings));
        let Err(unusable) = AcceptSettings::of(self.subject, files).map(replace) else { return Ok(()) };
        if files.policy.subjects.is_some() {
            let [member, server] = self.server.0.borrow().keys.clone();
            replace(AcceptSettings::new(&member, &server, Some(Trust::new(files.policy.clone())?))?);
        }
        Err(unusable)
    }

    /// Returns the remaining time and the total validity period of the certificate that expires first, among the node's
    /// own certificates and its CAs.
    pub fn time_left(&self) -> (Duration, Duration) {
        let settings = self.server.0.borrow();
        settings
            .presented
            .iter()
            .chain(settings.trust.iter().flat_map(|trust| trust.newest_cas()))
            .map(|issued| (issued.time_left(), issued.validity()))
            .min()
            .unwrap_or_default()
    }

    /// Returns the individually revoked serial numbers, and a summary of the revocation lists. The summary has the Unix
    /// time of the latest revocation, and the number of revocations.
    pub fn revoked(&self) -> (Vec<String>, (i64, usize)) {
        self.server.0.borrow().trust.as_ref().map(|trust| trust.revoked()).unwrap_or_default()
    }

    /// What the node tells gateways about revoked certificates.
    pub fn revocation_report(&self) -> RevocationReport {
        self.server.trust().map(|trust| trust.report.clone()).unwrap_or_default()
    }

    /// Returns the first problem with the node's certificate revocation lists, if there is one.
    pub fn list_problem(&self) -> Option<ListProblem> {
        let settings = self.server.0.borrow();
        settings.trust.as_ref()?.list_problem(&settings.presented)
    }

    /// The settings for accepting connections.
    pub fn server(&self) -> ServerTls {
        self.server.clone()
    }

    /// Configures an `https` endpoint for mutual TLS, so that it accepts only the certificate of node `id`.
    ///
    /// Also returns a future that completes when the connected node's certificate is no longer trusted.
    pub fn to_node(
        &self,
        id: NodeId,
        endpoint: Endpoint,
    ) -> Result<(Endpoint, impl Future<Output = ()> + use<>), tonic::transport::Error> {
        let config = ClientTlsConfig::new()
            .identity(self.server.0.borrow().identity.clone())
            .domain_name(Subject::Node(id).name())
            .timeout(HANDSHAKE_TIMEOUT);
        let verifier = Arc::new(PeerVerifier::new(id, self.server()));
        Ok((endpoint.tls_config_with_verifier(config, verifier.clone())?, verifier.distrusted()))
    }
}

impl AcceptSettings {
    fn of(subject: Subject, files: &CredentialFiles) -> Result<Self, InvalidCredentials> {
        let trust = Trust::new(files.policy.clone())?;
        let own = certified_key(&files.member)?;
        if trust.identify(&own.cert, Roles::All)?.and_then(|holder| holder.subject) != Some(subject) {
            return Err(InvalidCredentials::OtherSubject(subject));
        }
        if let Subject::Node(_) = subject {
            trust.check_server(&own.cert)?;
        }
        Self::new(&files.member, files.server.as_ref().unwrap_or(&files.member), Some(trust))
    }

    fn new(member: &str, server: &str, trust: Option<Trust>) -> Result<Self, InvalidCredentials> {
        let keys = OwnKeys { member: certified_key(member)?, server: certified_key(server)? };
        let presented = keys.member.cert.iter().chain(&keys.server.cert).filter_map(Issued::parse).collect();
        let verifier =
            trust.as_ref().map_or_else(WebPkiClientVerifier::no_client_auth, |it| Arc::clone(&it.handshake));
        let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(keys));
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        let identity = Identity::from_pem(member, member);
        Ok(Self {
            config: Arc::new(config),
            trust: trust.map(Arc::new),
            identity,
            keys: [member, server].map(|text| text.to_owned().into()),
            presented,
        })
    }
}

/// Selects the certificate that a port presents: one for members, and one for clients.
///
/// A member is recognised by a requested server name (SNI) in [`SUBJECT_DOMAIN`], even if the certificates have other
/// names.
#[derive(Debug)]
struct OwnKeys {
    member: Arc<CertifiedKey>,
    server: Arc<CertifiedKey>,
}

impl ResolvesServerCert for OwnKeys {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_member = hello.server_name().is_some_and(|name| name.ends_with(SUBJECT_DOMAIN));
        Some(Arc::clone(if is_member { &self.member } else { &self.server }))
    }
}

pub(super) fn certified_key(text: &str) -> Result<Arc<CertifiedKey>, InvalidCredentials> {
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes())?;
    let chain: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>()?;
    if chain.is_empty() {
        return Err(InvalidCredentials::NoCertificate);
    }
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())?))
}

/// Returns a node's `new` credentials file, with the revocations from its `old` file added. This keeps a file that was
/// issued from an outdated copy of the CA from undoing a revocation.
pub fn keeping_revocations(new: &str, old: &str) -> Zeroizing<String> {
    let kept = old.split_inclusive('\n').filter(|line| line.starts_with(REVOKED) && !new.contains(line));
    Zeroizing::new(kept.collect::<String>() + new)
}

/// Splits a file that a CA has issued: into the private key with its certificate, and the CA's certificate.
pub(super) fn split(text: &str) -> Result<(&str, &str), InvalidCredentials> {
    let (ca, _) = text.match_indices(CERTIFICATE).nth(1).ok_or(InvalidCredentials::Incomplete)?;
    Ok(text.split_at(ca))
}
