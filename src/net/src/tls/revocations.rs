//! [`Revocations`]: the certificates that are no longer trusted, and the files that name them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use consensusctl_core::transport::Subject;
use rustls::CertificateError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use sha2::{Digest as _, Sha256};
use x509_parser::parse_x509_crl;

use super::issued::CaName;
use super::{InvalidCredentials, Issued, plain_pem};

/// The beginning of a line with a revoked serial number, in a file that the cluster's CA has written.
pub const REVOKED: &str = "revoked ";

/// Returns the serial numbers of the revoked certificates listed in `text`, one for each line that starts with
/// [`REVOKED`].
pub fn revoked_in(text: &str) -> impl Iterator<Item = String> {
    text.lines().filter_map(|line| line.trim().strip_prefix(REVOKED)).map(|serial| serial.trim().to_owned())
}

/// How much a port has learned of its cluster's revocations since its start.
///
/// A caller whose certificate might be among those that the port has yet to learn waits after its handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RevocationSync {
    /// The port relies on its own files alone, as etcd does. Nobody waits.
    #[default]
    Off,
    /// No node has been asked yet. Only members are let in, who have to ask each other.
    Starting,
    /// Too few nodes have answered. Operators are let in, too, who have to repair the cluster.
    NoQuorum,
    /// Enough nodes have answered. Nobody waits.
    Complete,
}

impl RevocationSync {
    /// Whether the holder of a certificate has to wait. A client is no `subject`.
    pub(super) fn delays(self, subject: Option<Subject>) -> bool {
        match subject {
            Some(Subject::Node(_)) => false,
            Some(Subject::Operator) => self == Self::Starting,
            None => matches!(self, Self::Starting | Self::NoQuorum),
        }
    }
}

/// A file with certificate revocation lists, as PEM or DER. The file is as trusted as the configuration, so neither its
/// signatures nor its dates are checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrlFile {
    /// The file's path, which is used in error messages.
    pub path: PathBuf,
    /// The file's contents, in PEM or DER format.
    pub contents: Vec<u8>,
}

/// A parsed certificate revocation list.
pub(super) struct Crl {
    pub(super) issuer: CaName,
    pub(super) serials: Vec<String>,
    /// The Unix time of the list's latest revocation.
    pub(super) latest: i64,
}

impl CrlFile {
    /// Whether the file consists of revocation lists.
    pub fn is_valid(&self) -> bool {
        self.parse().is_ok()
    }

    pub(super) fn parse(&self) -> Result<Vec<Crl>, InvalidCredentials> {
        let invalid = || InvalidCredentials::NoCrl(self.path.clone());
        let text = plain_pem(&String::from_utf8_lossy(&self.contents));
        let lists: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).collect();
        let mut lists = lists.map_err(|_| invalid())?;
        // The library skips a list whose first line is damaged.
        if lists.len() != text.matches("END X509 CRL").count() {
            return Err(invalid());
        }
        if lists.is_empty() {
            lists.push(self.contents.clone().into());
        }
        lists.iter().map(|der| Crl::parse(der).ok_or_else(invalid)).collect()
    }
}

impl Crl {
    /// The CAs to which this list applies. If a `known` CA has the issuer's full name, the list applies to that CA.
    /// Otherwise, it applies to every CA with the issuer's short name.
    pub(super) fn issuer_among(&self, known: &[Issued]) -> Scope<'_> {
        let is_known = known.iter().any(|ca| ca.subject == self.issuer);
        Scope::Issuer(if is_known { &self.issuer.full } else { &self.issuer.short })
    }

    fn parse(der: &[u8]) -> Option<Self> {
        // A second list behind the first must not be overlooked.
        let (_, list) = parse_x509_crl(der).ok().filter(|(rest, _)| rest.is_empty())?;
        let entries = || list.iter_revoked_certificates();
        Some(Self {
            issuer: CaName::of(list.issuer()),
            serials: entries().map(|entry| entry.serial().to_str_radix(16)).collect(),
            latest: entries().map(|entry| entry.revocation_date.timestamp()).max().unwrap_or(0),
        })
    }
}

/// A set of revoked certificates.
///
/// Each entry is a hash of a serial number and of the issuer or role that the revocation applies to. Hashing gives all
/// entries the same size, and lets a node share the set without revealing names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocations(BTreeSet<[u8; 32]>);

/// Which certificates a revoked serial number applies to. Different CAs can use the same serial number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scope<'a> {
    All,
    /// The revocation applies only to a certificate issued by the CA with this name.
    Issuer(&'a str),
    /// The revocation applies to certificates that are used to authenticate as a cluster member.
    Members,
    /// Certificates that are used as a client's.
    Clients,
}

fn entry(serial: &str, scope: Scope<'_>) -> [u8; 32] {
    // The names of issuers are in lowercase.
    let scope = match scope {
        Scope::All => "",
        Scope::Issuer(name) => name,
        Scope::Members => "MEMBERS",
        Scope::Clients => "CLIENTS",
    };
    Sha256::new().chain_update(serial).chain_update(" ").chain_update(scope).finalize().into()
}

impl Revocations {
    pub(super) fn add_serials<'a>(
        &mut self,
        serials: impl IntoIterator<Item = &'a String>,
        scope: Scope<'_>,
    ) {
        self.0.extend(serials.into_iter().map(|serial| entry(serial, scope)));
    }

    /// Adds the entries of another set. Returns whether any of them is new.
    pub fn merge(&mut self, other: &Self) -> bool {
        let before = self.len();
        self.0.extend(&other.0);
        self.len() > before
    }

    /// Returns the revocations that appear in at least `votes` of the `reports`.
    pub fn agreed(reports: &[Self], votes: usize) -> Self {
        let has_votes =
            |entry: &&[u8; 32]| reports.iter().filter(|report| report.0.contains(*entry)).count() >= votes;
        Self(reports.iter().flat_map(|report| &report.0).filter(has_votes).copied().collect())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn contains(&self, certificate: &Issued) -> bool {
        let CaName { full, short } = &certificate.issuer;
        let scopes = [Scope::All, Scope::Issuer(full), Scope::Issuer(short)];
        scopes.into_iter().any(|scope| self.has_entry(certificate, scope))
    }

    pub(super) fn has_entry(&self, certificate: &Issued, scope: Scope<'_>) -> bool {
        self.0.contains(&entry(&certificate.serial, scope))
    }

    /// Refuses a chain in which any certificate is revoked.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        for certificate in chain {
            if self.contains(&Issued::parse(certificate).ok_or(CertificateError::BadEncoding)?) {
                return Err(CertificateError::Revoked.into());
            }
        }
        Ok(())
    }

    /// Encodes the revoked certificates as the report that a node sends to its peers and to gateways.
    pub fn report(&self) -> RevocationReport {
        let entries: Bytes = self.0.iter().flatten().copied().collect();
        RevocationReport { digest: Bytes::copy_from_slice(&Sha256::digest(&entries)), entries }
    }

    /// Reads the [entries of a report](RevocationReport::entries).
    pub fn from_entries(entries: &[u8]) -> Self {
        Self(entries.as_chunks().0.iter().copied().collect())
    }
}

/// Encoded [`Revocations`]. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RevocationReport {
    /// One 32-byte entry for each revoked certificate, concatenated in ascending order.
    pub entries: Bytes,
    /// The SHA-256 hash of `entries`, the encoded list of revoked certificates.
    pub digest: Bytes,
}
