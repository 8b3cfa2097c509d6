//! [`Trust`]: decides who the holder of a certificate is. `docs/how-to/pki.md` says who is trusted with what.
//!
//! The same decision is made at both ends of a link, and again for open connections whenever its result may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, RootCertStore};
use x509_parser::parse_x509_crl;

use super::{InvalidCredentials, Issued};

/// What stands for a member's id in a pattern.
pub const ID: &str = "{id}";

/// The issuers and subjects that a node accepts. CAs and lists are the contents of PEM files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustPolicy {
    /// The issuers of members' certificates.
    pub member_ca: String,
    /// The issuers of operators' certificates.
    pub operator_ca: String,
    /// The issuers of clients' certificates, if clients can have any.
    pub client_ca: Option<String>,
    /// `None` if the CA is the cluster's own, whose certificates are all accepted.
    pub subjects: Option<Subjects>,
    /// Certificate revocation lists.
    pub crls: Vec<String>,
    /// Revoked [serial numbers](Issued::serial).
    pub revoked: BTreeSet<String>,
}

/// The subjects of each role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subjects {
    /// The DNS name of a member, with [`ID`] in it.
    pub member_pattern: Option<String>,
    /// The members that have other DNS names, or IP addresses.
    pub members: BTreeMap<NodeId, String>,
    /// `dns:NAME`, `uri:URI`, or a common name.
    pub operators: BTreeSet<String>,
    /// Likewise. `*` admits all others, too, but as no user, and `cn:*` as that of their common name.
    pub clients: BTreeSet<String>,
}

/// The holder of an accepted certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Certified {
    /// `None` for a client.
    pub(super) subject: Option<Subject>,
    /// Its name, unless that proves nothing.
    pub(super) name: Option<String>,
}

/// A policy that is ready for use.
#[derive(Debug)]
pub(super) struct Trust {
    policy: TrustPolicy,
    /// From all lists. The library would consult only the first list of an issuer.
    listed: Listed,
    /// `None` if a role has no issuer that is not revoked.
    members: Option<Verifier>,
    operators: Option<Verifier>,
    clients: Option<Verifier>,
    /// For the handshake, which accepts the issuers of all roles, and callers without a certificate.
    pub(super) any: Verifier,
}

/// The Unix times of revocations, by issuer and serial number.
type Listed = BTreeMap<(String, String), i64>;
type Verifier = Arc<dyn ClientCertVerifier>;

impl Trust {
    /// See [`Credentials::revoked`](super::Credentials::revoked).
    pub(super) fn revoked(&self) -> (Vec<String>, (i64, usize)) {
        let latest = self.listed.values().max().copied().unwrap_or_default();
        (self.policy.revoked.iter().cloned().collect(), (latest, self.listed.len()))
    }

    pub(super) fn new(policy: TrustPolicy) -> Result<Self, InvalidCredentials> {
        let lists: Option<Vec<_>> = policy.crls.iter().map(|text| read_crls(text)).collect();
        let listed = lists.ok_or(InvalidCredentials::NoCrl)?.into_iter().flatten().collect();
        let cas = [&*policy.member_ca, &policy.operator_ca, policy.client_ca.as_deref().unwrap_or_default()];
        let [members, operators, clients] =
            cas.map(|ca| verifier(ca, |issued| !is_revoked(issued, &policy, &listed)));
        let any = verifier(&cas.join("\n"), |_| true)?.ok_or(InvalidCredentials::NoCertificate)?;
        Ok(Self { policy, listed, members: members?, operators: operators?, clients: clients?, any })
    }

    /// The holder of the first certificate of a chain; `None` if it is valid, but has no role.
    pub(super) fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<Option<Certified>, rustls::Error> {
        let (own, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let issued: Vec<_> =
            chain.iter().map(Issued::parse).collect::<Option<_>>().ok_or(CertificateError::BadEncoding)?;
        if issued.iter().any(|issued| is_revoked(issued, &self.policy, &self.listed)) {
            return Err(CertificateError::Revoked.into());
        }
        let verify = |by: &Verifier| by.verify_client_cert(own, intermediates, UnixTime::now());
        let is_from = |ca: &Option<Verifier>| ca.as_ref().is_some_and(|ca| verify(ca).is_ok());
        let (issued, name) = (&issued[0], issued[0].common_name.clone());
        let (operator, user, admits_all) = match &self.policy.subjects {
            None => (
                name.clone().filter(|_| issued.dns_names.contains(&Subject::Operator.name())),
                name.clone(),
                true,
            ),
            Some(Subjects { operators, clients, .. }) => {
                let user =
                    name_among(clients, issued).or_else(|| name.clone().filter(|_| clients.contains("cn:*")));
                (name_among(operators, issued), user, clients.contains("*"))
            }
        };
        let ids: BTreeSet<_> =
            issued.hosts.iter().filter_map(|name| self.member_named(&name.to_ascii_lowercase())).collect();
        if let Some(id) = ids.first().filter(|_| is_from(&self.members)) {
            Ok((ids.len() == 1).then_some(Certified { subject: Some(Subject::Node(*id)), name }))
        } else if operator.is_some() && is_from(&self.operators) {
            Ok(Some(Certified { subject: Some(Subject::Operator), name: operator }))
        } else if (user.is_some() || admits_all) && is_from(&self.clients) {
            Ok(Some(Certified { subject: None, name: user }))
        } else {
            verify(&self.any).map(|_| None)
        }
    }

    fn member_named(&self, name: &str) -> Option<NodeId> {
        let between = |(before, after): (&str, &str)| {
            let digits = name.strip_prefix(before)?.strip_suffix(after)?;
            digits.parse().ok().filter(|id: &u64| *id > 0 && id.to_string() == digits).map(NodeId)
        };
        let Some(Subjects { member_pattern, members, .. }) = &self.policy.subjects else {
            return between(("node-", SUBJECT_DOMAIN));
        };
        let listed = members.iter().find(|(_, listed)| listed.eq_ignore_ascii_case(name)).map(|(id, _)| *id);
        listed.or_else(|| {
            between(member_pattern.as_ref()?.to_ascii_lowercase().split_once(ID)?)
                .filter(|id| *id < NodeId::FIRST_CLIENT && !members.contains_key(id))
        })
    }
}

/// The name of the first of these subjects that a certificate has.
fn name_among(subjects: &BTreeSet<String>, issued: &Issued) -> Option<String> {
    let name = |subject: &String| match subject.split_once(':') {
        Some(("dns", name)) => issued.dns_names.iter().find(|it| it.eq_ignore_ascii_case(name)),
        Some(("uri", uri)) => issued.uris.iter().find(|it| *it == uri),
        _ => issued.common_name.as_ref().filter(|it| *it == subject && subject != "*"),
    };
    subjects.iter().find_map(name).cloned()
}

fn is_revoked(issued: &Issued, policy: &TrustPolicy, listed: &Listed) -> bool {
    policy.revoked.contains(&issued.serial)
        || listed.contains_key(&(issued.issuer.clone(), issued.serial.clone()))
}

/// The issuers and serial numbers in a PEM file. Its signatures are not checked: it is as trusted as the configuration.
fn read_crls(text: &str) -> Option<Listed> {
    let mut revoked = None::<Listed>;
    for der in CertificateRevocationListDer::pem_slice_iter(text.as_bytes()) {
        let der = der.ok()?;
        let (_, list) = parse_x509_crl(&der).ok()?;
        revoked.get_or_insert_default().extend(list.iter_revoked_certificates().map(|entry| {
            ((list.issuer().to_string(), entry.serial().to_str_radix(16)), entry.revocation_date.timestamp())
        }));
    }
    revoked
}

/// Accepts the certificates of those CAs in a PEM file that are `trusted`, if there are any.
fn verifier(ca: &str, trusted: impl Fn(&Issued) -> bool) -> Result<Option<Verifier>, InvalidCredentials> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
        let certificate = certificate?;
        if trusted(&Issued::parse(&certificate).ok_or(InvalidCredentials::NoCertificate)?) {
            roots.add(certificate)?;
        }
    }
    let builder =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(aws_lc_rs::default_provider()));
    Ok(builder.allow_unauthenticated().build().ok())
}
