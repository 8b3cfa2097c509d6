//! [`CertificateAuthority`]: issues the certificates of one cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, Error, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use time::OffsetDateTime;

use super::Issued;

/// The default validity of certificates: five years. The CA's own certificate does not expire.
pub const DEFAULT_VALIDITY: Duration = Duration::from_hours(5 * 365 * 24);

/// How the common name of a CA begins.
const NAME: &str = "consensusctl authority";

/// The loopback names and addresses, for the certificates of nodes that are reachable only from this machine.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Generates a key pair with an algorithm that signs forty times faster than the library's default, P-384.
///
/// The speed matters because anyone can make a node sign, by beginning a TLS handshake.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// A cluster's CA. Only its private key is stored; its certificate is derived from the key.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    /// The CA certificates that are included in each issued file for its holder to trust. This CA's own certificate
    /// comes first.
    trusted: String,
    validity: Duration,
}

impl CertificateAuthority {
    /// Generates a CA with a new key.
    pub fn generate() -> Result<Self, Error> {
        Self::new(new_key()?)
    }

    /// Restores a CA from its private key.
    pub fn from_pem(key: &str) -> Result<Self, Error> {
        Self::new(KeyPair::from_pem(key)?)
    }

    fn new(key: KeyPair) -> Result<Self, Error> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Different CAs need different names: tools choose the one to check a certificate with by its name.
        let id = params.key_identifier(&key).first_chunk().copied().map_or(0, u32::from_be_bytes);
        params.distinguished_name.push(DnType::CommonName, format!("{NAME} {id:08x}"));
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            trusted: certificate.clone(),
            certificate,
            validity: DEFAULT_VALIDITY,
        })
    }

    /// Whether all certificates in a PEM file have the kind of name that this type gives to its CAs. This only guards
    /// against accidents, because anyone can choose such a name.
    pub fn has_made(file: &[u8]) -> bool {
        let name = |der| Issued::parse(&der)?.common_name;
        CertificateDer::pem_slice_iter(file)
            .all(|der| der.ok().and_then(name).is_some_and(|it| it.starts_with(NAME)))
    }

    /// Adds the CA certificates in `others` to those that the holders of this CA's certificates will trust.
    #[must_use]
    pub fn trusting(mut self, others: &str) -> Self {
        self.trusted.push_str(others);
        self
    }

    /// Sets how long the certificates that this CA issues are valid.
    #[must_use]
    pub fn valid_for(self, validity: Duration) -> Self {
        Self { validity, ..self }
    }

    /// The certificates of this CA and of the others that are [trusted](Self::trusting), as a PEM file.
    pub fn trusted(&self) -> &str {
        &self.trusted
    }

    /// The private key, as a PEM file.
    pub fn to_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The CA's own certificate, as a PEM file. It is public: clients use it to check nodes.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Issues a certificate for a new key of a node. `hosts` are the names and addresses under which clients reach the
    /// node. Returns a PEM file with the key, the certificate and the CA's own, which
    /// [`Credentials`](super::Credentials) reads.
    pub fn issue_to_node<'a>(
        &self,
        node: NodeId,
        hosts: impl IntoIterator<Item = &'a str>,
    ) -> Result<String, Error> {
        let mut names = BTreeSet::new();
        for host in hosts {
            let host = host.trim_matches(['[', ']']);
            let ip = host.parse::<IpAddr>();
            if host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified()) {
                names.extend(LOCAL_NAMES.map(str::to_owned));
            }
            // A host that is named like another node must not get the rights of that node.
            if !is_subject(host) {
                names.insert(host.to_owned());
            }
        }
        self.issue_to(Subject::Node(node), names.into_iter().collect())
    }

    /// Issues a certificate for a new key of the operator. Returns a PEM file with the key and the certificates.
    pub fn issue_to_operator(&self) -> Result<String, Error> {
        self.issue_to(Subject::Operator, Vec::new())
    }

    /// Issues a certificate for a new key of the client `name`, as a PEM file. A client can also be a server, as a
    /// gateway is. `hosts` are then the names and addresses under which its callers reach it.
    pub fn issue_to_client(&self, name: &str, mut hosts: Vec<String>) -> Result<String, Error> {
        // Only members and the operator have names in this domain.
        hosts.retain(|host| !is_subject(host));
        self.issue(name, hosts)
    }

    fn issue_to(&self, subject: Subject, mut names: Vec<String>) -> Result<String, Error> {
        names.push(subject.name());
        self.issue(&subject.to_string(), names)
    }

    fn issue(&self, common_name: &str, names: Vec<String>) -> Result<String, Error> {
        let key = new_key()?;
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.not_after =
            OffsetDateTime::now_utc().saturating_add(self.validity.try_into().unwrap_or(time::Duration::MAX));
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok([key.serialize_pem(), certificate, self.trusted.clone()].concat())
    }
}

/// Whether `host` has the form of the names that identify members and the operator. A certificate with such a host name
/// would give its holder their rights.
fn is_subject(host: &str) -> bool {
    host.to_ascii_lowercase().trim_end_matches('.').ends_with(SUBJECT_DOMAIN)
}
