//! [`Credentials`]: what a node uses for TLS.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedCipherSuite};
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};
use zeroize::Zeroizing;

use super::authorities::MAX_RECHECK_INTERVAL;
use super::caller::CallerVerifier;
use super::peer::PeerVerifier;
use super::problem::classify;
use super::trust::{Certified, Presenter, Roles, Trust};
use super::{
    Issued, ListProblem, MemberProof, REVOKED, RevocationReport, RevocationSync, Revocations, TlsLimits,
    TlsVersions, TrustPolicy, revoked_in,
};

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
    /// Held while new settings are derived from the current ones, so that no revocation is lost between two updates.
    updating: Arc<Mutex<()>>,
}

/// The contents of the PEM files from which [`Credentials`] are made.
#[derive(Clone, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The member's private key, its certificate, and any intermediates.
    pub member: Zeroizing<String>,
    /// The private key and the certificates that the node presents to clients, if they differ from the member's.
    pub server: Option<Zeroizing<String>>,
    /// The private key and the certificates with which the node calls other members, if they differ from the member's.
    pub caller: Option<Zeroizing<String>>,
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
        Ok(Self { member: own.to_owned().into(), server: None, caller: None, policy })
    }
}

/// The TLS settings of a listening port: its keys and certificates, and which callers it trusts.
#[derive(Clone)]
pub struct ServerTls(watch::Sender<Arc<AcceptSettings>>);

struct AcceptSettings {
    /// The TLS configuration for each kind of port.
    configs: Vec<(Roles, Arc<ServerConfig>)>,
    /// Decides whose certificates are accepted; `None` if callers have no certificates.
    trust: Option<Arc<Trust>>,
    identity: Identity,
    keys: OwnFiles,
    /// All certificates that this end presents.
    presented: Vec<Issued>,
}

/// A node's own keys and certificates, as PEM text.
#[derive(Clone)]
struct OwnFiles {
    /// For connections from members.
    member: Zeroizing<String>,
    /// For connections from clients.
    server: Zeroizing<String>,
    /// For connections to members.
    caller: Zeroizing<String>,
}

impl OwnFiles {
    /// Uses the key and the certificates in `text` for all connections.
    fn single(text: &str) -> Self {
        let text = Zeroizing::new(text.to_owned());
        Self { member: text.clone(), server: text.clone(), caller: text }
    }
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
        Ok(Self(watch::Sender::new(AcceptSettings::new(OwnFiles::single(text), trust)?)))
    }

    /// Uses another key and policy from now on. Connections stay open, unless the caller is no longer trusted.
    pub fn replace(&self, text: &str, policy: Option<TrustPolicy>) -> Result<(), InvalidCredentials> {
        let trust = policy.map(Trust::new).transpose()?;
        self.0.send_replace(AcceptSettings::new(OwnFiles::single(text), trust)?);
        Ok(())
    }

    /// Waits until the port knows enough of its cluster's revocations to judge the holder of `chain`; see
    /// [`RevocationSync`].
    pub(super) async fn wait_for_revocations(&self, chain: &[CertificateDer<'_>], presenter: &Presenter) {
        let sync_of = |settings: &AcceptSettings| settings.trust.as_ref().map(|trust| trust.policy.sync);
        if !sync_of(&self.settings()).is_some_and(|sync| sync.delays(None)) {
            return;
        }
        let Ok(Some(holder)) = self.identify(chain, presenter) else { return };
        let is_complete = |settings: &Arc<AcceptSettings>| {
            !sync_of(settings).is_some_and(|sync| sync.delays(holder.subject))
        };
        // This cannot fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(is_complete).await;
    }

    /// Holds no lock: a second read under the lock of a first would wait forever behind a writer.
    fn settings(&self) -> Arc<AcceptSettings> {
        Arc::clone(&self.0.borrow())
    }

    fn trust(&self) -> Option<Arc<Trust>> {
        self.settings().trust.clone()
    }

    /// Whether the port asks callers for a certificate.
    pub fn checks_callers(&self) -> bool {
        self.settings().trust.is_some()
    }

    pub(super) fn config(&self, roles: Roles) -> Arc<ServerConfig> {
        let settings = self.settings();
        let found = settings.configs.iter().find(|(of, _)| *of == roles);
        Arc::clone(&found.expect("each kind of port has a configuration").1)
    }

    /// Verifies a certificate chain with the current trust policy, and returns its holder. See [`Trust::identify`].
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        presenter: &Presenter,
    ) -> Result<Option<Certified>, rustls::Error> {
        self.trust().map_or(Ok(None), |trust| trust.identify(chain, presenter))
    }

    /// Verifies the certificate chain of a new connection, and identifies its holder. Also fails while the revocation
    /// list for the holder's role is invalid.
    pub(super) fn admit(
        &self,
        chain: Vec<CertificateDer<'static>>,
        presenter: Presenter,
    ) -> Result<Admitted, rustls::Error> {
        let changes = self.0.subscribe();
        let holder = self.identify(&chain, &presenter)?;
        if let (Some(trust), Some(holder)) = (self.trust(), &holder)
            && trust.is_suspended(holder)
        {
            return Err(rustls::CertificateError::UnknownRevocationStatus.into());
        }
        Ok(Admitted { holder, chain: chain.into(), presenter, tls: self.clone(), changes })
    }
}

/// The accepted certificate chain of a connection's remote end. It is kept so that it can be checked again while the
/// connection is open.
#[derive(Clone)]
pub(super) struct Admitted {
    pub(super) holder: Option<Certified>,
    chain: Arc<[CertificateDer<'static>]>,
    presenter: Presenter,
    tls: ServerTls,
    changes: watch::Receiver<Arc<AcceptSettings>>,
}

impl fmt::Debug for Admitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.holder.fmt(f)
    }
}

impl Admitted {
    /// Whether the member that presented this certificate may connect from the address `caller`.
    ///
    /// If the trust policy checks members' addresses, etcd's rule applies: a certificate that names any hosts must name the
    /// caller's. That may take DNS lookups. Otherwise, any address is allowed.
    pub(super) async fn may_call_from(&self, caller: IpAddr) -> bool {
        if !self.tls.trust().is_some_and(|trust| trust.policy.checks_member_address) {
            return true;
        }
        let Some(issued) = self.chain.first().and_then(Issued::parse) else { return false };
        if issued.hosts.is_empty() || issued.addresses().any(|address| address == caller) {
            return true;
        }
        for name in issued.dns_names.iter().filter(|name| !name.starts_with('*')) {
            let mut found = lookup_host((name.as_str(), 0)).await.into_iter().flatten();
            if found.any(|found| found.ip().to_canonical() == caller) {
                return true;
            }
        }
        let matches = |host: String| {
            let host = host.to_ascii_lowercase();
            let covers =
                |name: &String| name.strip_prefix('*').map_or(*name == host, |end| host.ends_with(end));
            issued.dns_names.iter().any(covers)
        };
        !issued.dns_names.is_empty()
            && spawn_blocking(move || dns_lookup::lookup_addr(&caller))
                .await
                .is_ok_and(|host| host.is_ok_and(matches))
    }

    /// Completes when the certificate has expired, was revoked, or maps to another role. The connection must then be
    /// closed, so that the holder of a stolen key cannot simply stay connected.
    pub(super) async fn distrusted(mut self) {
        loop {
            let next =
                self.tls.trust().map_or(MAX_RECHECK_INTERVAL, |trust| trust.all.recheck_in(&self.chain));
            let _ = timeout(next, self.changes.changed()).await;
            if self.tls.identify(&self.chain, &self.presenter).as_ref() != Ok(&self.holder) {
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

    /// Creates credentials from files. If certificates name their members, fails unless the files' own policy
    /// identifies the certificate as belonging to `subject`.
    pub fn new(subject: Subject, files: &CredentialFiles) -> Result<Self, InvalidCredentials> {
        Ok(Self {
            subject,
            server: ServerTls(watch::Sender::new(AcceptSettings::of(subject, files)?)),
            file: None,
            updating: Arc::default(),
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
    ///
    /// A node that [shares](Self::share_revocations) its revocations keeps those that the new files lack.
    pub fn replace(&self, files: &CredentialFiles) -> Result<(), InvalidCredentials> {
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);
        let mut files = files.clone();
        if let Some(old) = self.server.trust().filter(|old| old.policy.sync != RevocationSync::Off) {
            files.policy.learned = old.all_revocations();
            files.policy.sync = old.policy.sync;
        }
        match AcceptSettings::of(self.subject, &files) {
            Ok(settings) => {
                self.server.0.send_replace(settings);
                Ok(())
            }
            Err(unusable) => {
                if files.policy.subjects.is_some() {
                    self.replace_policy(files.policy)?;
                }
                Err(unusable)
            }
        }
    }

    fn replace_policy(&self, policy: TrustPolicy) -> Result<(), InvalidCredentials> {
        let keys = self.server.settings().keys.clone();
        self.server.0.send_replace(AcceptSettings::new(keys, Some(Trust::new(policy)?))?);
        Ok(())
    }

    /// Adds the revocations that a node has `learned` from its cluster, and records how complete they are. From then on,
    /// the node forgets no revocation. Returns whether any of them is new.
    pub fn share_revocations(&self, learned: &Revocations, sync: RevocationSync) -> bool {
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(trust) = self.server.trust() else { return false };
        // Nothing revokes an operator of the cluster's own CA, so such an operator has nothing to wait for.
        let sync = if trust.policy.subjects.is_none() { sync.max(RevocationSync::NoQuorum) } else { sync };
        let mut all = trust.all_revocations();
        let has_news = all.merge(learned);
        if has_news || sync != trust.policy.sync {
            self.replace_policy(TrustPolicy { learned: all, sync, ..trust.policy.clone() })
                .expect("the same keys and files are in use");
        }
        has_news
    }

    /// How much the node has learned of its cluster's revocations.
    pub fn revocation_sync(&self) -> RevocationSync {
        self.server.trust().map_or_default(|trust| trust.policy.sync)
    }

    /// Returns the remaining time and the total validity period of the certificate that expires first, among the node's
    /// own certificates and its CAs.
    pub fn time_left(&self) -> (Duration, Duration) {
        let settings = self.server.settings();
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
        self.server.settings().trust.as_ref().map_or_default(|trust| trust.revoked())
    }

    /// What the node tells its peers and gateways about revoked certificates.
    pub fn revocation_report(&self) -> RevocationReport {
        self.server.trust().map_or_default(|trust| trust.report.clone())
    }

    /// Returns the first problem with the node's certificate revocation lists, if there is one.
    pub fn list_problem(&self) -> Option<ListProblem> {
        let settings = self.server.settings();
        settings.trust.as_ref()?.list_problem(&settings.presented)
    }

    /// What makes a caller a member.
    pub fn member_proof(&self) -> MemberProof {
        self.server.trust().map_or_default(|trust| trust.policy.member_proof.clone())
    }

    /// The settings for accepting connections.
    pub fn server(&self) -> ServerTls {
        self.server.clone()
    }

    /// Configures an `https` endpoint for mutual TLS, so that it accepts only a node that passes for the member `id`.
    ///
    /// Also returns a future that completes when the connected node's certificate is no longer trusted.
    pub fn to_node(
        &self,
        id: NodeId,
        endpoint: Endpoint,
    ) -> Result<(Endpoint, impl Future<Output = ()> + use<>), tonic::transport::Error> {
        let config = ClientTlsConfig::new()
            .identity(self.server.settings().identity.clone())
            .domain_name(self.member_proof().server_name(self.subject, id))
            .timeout(HANDSHAKE_TIMEOUT);
        let callee = Presenter::Callee { id, host: endpoint.uri().host().unwrap_or_default().to_owned() };
        let verifier = Arc::new(PeerVerifier::new(callee, self.server()));
        Ok((endpoint.tls_config_with_verifier(config, verifier.clone())?, verifier.distrusted()))
    }
}

impl AcceptSettings {
    fn of(subject: Subject, files: &CredentialFiles) -> Result<Arc<Self>, InvalidCredentials> {
        let trust = Trust::new(files.policy.clone())?;
        if files.policy.member_proof == MemberProof::OwnCertificate {
            let own = certified_key(&files.member)?;
            let caller = Presenter::Caller { roles: Roles::All, claimed: NodeId::ZERO };
            if trust.identify(&own.cert, &caller)?.and_then(|holder| holder.subject) != Some(subject) {
                return Err(InvalidCredentials::OtherSubject(subject));
            }
            if let Subject::Node(id) = subject {
                trust.identify(&own.cert, &Presenter::Callee { id, host: String::new() })?;
            }
        }
        let or_member = |file: &Option<_>| file.as_ref().unwrap_or(&files.member).clone();
        let member = files.member.clone();
        Self::new(
            OwnFiles { member, server: or_member(&files.server), caller: or_member(&files.caller) },
            Some(trust),
        )
    }

    fn new(files: OwnFiles, trust: Option<Trust>) -> Result<Arc<Self>, InvalidCredentials> {
        let keys = Arc::new(OwnKeys {
            member: certified_key(&files.member)?,
            server: certified_key(&files.server)?,
        });
        let caller = certified_key(&files.caller)?;
        let chains = [&keys.member.cert, &keys.server.cert, &caller.cert];
        let presented = chains.into_iter().flatten().filter_map(Issued::parse).collect();
        let limits = trust.as_ref().map_or_default(|trust| trust.policy.limits.clone());
        let provider = Arc::new(provider_within(&limits));
        let config = |roles: Roles| {
            let versions: &[_] = match limits.versions {
                TlsVersions::Tls13 => &[&TLS13],
                TlsVersions::Tls12 if roles == Roles::WithoutMembers => &[&TLS12],
                TlsVersions::Tls12 | TlsVersions::Both => &[&TLS13, &TLS12],
            };
            let verifier = match &trust {
                Some(trust) if trust.ignores_unknown_issuers(roles) => Arc::new(CallerVerifier::new(None)),
                Some(trust) => Arc::new(CallerVerifier::new(Some(Arc::clone(&trust.all)))),
                None => WebPkiClientVerifier::no_client_auth(),
            };
            let mut config = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(versions)?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(keys.clone());
            config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
            Ok::<_, rustls::Error>((roles, Arc::new(config)))
        };
        Ok(Arc::new(Self {
            configs: vec![
                config(Roles::All)?,
                config(Roles::WithoutMembers)?,
                config(Roles::AnyoneAsMember)?,
            ],
            trust: trust.map(Arc::new),
            identity: Identity::from_pem(&*files.caller, &*files.caller),
            keys: files,
            presented,
        }))
    }
}

/// The cryptography of a port, with only the cipher suites that `limits` allows.
fn provider_within(limits: &TlsLimits) -> CryptoProvider {
    let is_allowed = |suite: &SupportedCipherSuite| {
        // Go omits the hash in some names.
        let name = suite.suite().as_str().unwrap_or_default();
        let is_listed =
            limits.cipher_suites.iter().any(|listed| name == listed || name == format!("{listed}_SHA256"));
        is_listed || limits.cipher_suites.is_empty() || suite.tls13().is_some()
    };
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(is_allowed);
    provider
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

/// Returns the `text` of a PEM file without byte order marks and indentation, and with line feeds.
///
/// Editors add both, and the library silently skips a block whose first line has either.
pub fn plain_pem(text: &str) -> Zeroizing<String> {
    // With its final size, so that growing leaves no copy of a key behind.
    let mut plain = Zeroizing::new(String::with_capacity(text.len() + 1));
    for line in text.lines() {
        plain.extend([line.trim_start_matches('\u{feff}').trim(), "\n"]);
    }
    plain
}

/// Splits a file that a CA has issued: into the private key with its certificate, and the CA's certificate.
pub(super) fn split(text: &str) -> Result<(&str, &str), InvalidCredentials> {
    let (ca, _) = text.match_indices(CERTIFICATE).nth(1).ok_or(InvalidCredentials::Incomplete)?;
    Ok(text.split_at(ca))
}
