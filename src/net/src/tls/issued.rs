//! [`Issued`]: what a certificate says.

use std::net::IpAddr;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Name};

/// How long before its expiry a certificate counts as due for renewal.
///
/// For short-lived certificates, the period is capped at a quarter of their validity. cert-manager renews earlier than
/// that, so its certificates never become due.
const RENEWAL_TIME: Duration = Duration::from_hours(180 * 24);

/// Whether a certificate is due for renewal.
///
/// `left` is the time until it expires, and `validity` is its total lifetime.
pub fn is_due((left, validity): (Duration, Duration)) -> bool {
    left < RENEWAL_TIME.min(validity / 4)
}

/// The parsed fields of an X.509 certificate from any issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The names and addresses for which the certificate is valid.
    pub hosts: Vec<String>,
    /// The certificate's serial number, in lowercase hexadecimal without leading zeros.
    pub serial: String,
    /// The certificate's DNS names, in lowercase.
    pub(super) dns_names: Vec<String>,
    pub(super) uris: Vec<String>,
    pub(super) issuer: CaName,
    /// The certificate's subject name. For a CA, this is the issuer name in the certificates that it signs.
    pub(super) subject: CaName,
    /// The common name; `None` unless the certificate has exactly one.
    pub(super) common_name: Option<String>,
    begins: OffsetDateTime,
    expires: OffsetDateTime,
}

impl Issued {
    /// Reads the first certificate in a PEM file.
    pub fn read(text: &str) -> Option<Self> {
        Self::parse(&CertificateDer::from_pem_slice(text.as_bytes()).ok()?)
    }

    pub(super) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let names = certificate.subject_alternative_name().ok()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let dns_names = names.clone().filter(|name| matches!(name, GeneralName::DNSName(_))).filter_map(host);
        let mut common_names = certificate.subject().iter_common_name();
        let common_name = common_names.next().filter(|_| common_names.next().is_none());
        Some(Self {
            uris: names
                .clone()
                .filter_map(
                    |name| if let GeneralName::URI(uri) = name { Some((*uri).to_owned()) } else { None },
                )
                .collect(),
            issuer: CaName::of(certificate.issuer()),
            subject: CaName::of(certificate.subject()),
            hosts: names.filter_map(host).collect(),
            serial: certificate.serial.to_str_radix(16),
            dns_names: dns_names.map(|name| name.to_ascii_lowercase()).collect(),
            common_name: common_name.and_then(|name| name.as_str().ok()).map(str::to_owned),
            begins: certificate.validity().not_before.to_datetime(),
            // It is valid throughout its last second.
            expires: certificate.validity().not_after.to_datetime().saturating_add(time::Duration::SECOND),
        })
    }

    /// Whether the certificate is valid for a host name or an IP address. A wildcard stands for the first label of a name.
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.addresses().any(|own| own == address.to_canonical());
        }
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        self.dns_names.iter().any(|name| *name == host || Some(name) == wildcard.as_ref())
    }

    /// The IP addresses for which the certificate is valid.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let others = self.hosts.iter().filter(|host| !self.dns_names.contains(&host.to_ascii_lowercase()));
        others.filter_map(|host| host.parse::<IpAddr>().ok()).map(|address| address.to_canonical())
    }

    pub(super) fn validity(&self) -> Duration {
        (self.expires - self.begins).try_into().unwrap_or_default()
    }

    /// The time until the certificate expires; zero afterwards.
    pub fn time_left(&self) -> Duration {
        (self.expires - OffsetDateTime::now_utc()).try_into().unwrap_or_default()
    }
}

/// The name by which a revocation list is matched with a CA, in lowercase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CaName {
    /// The CA's name with all its attributes, in lower case.
    ///
    /// Different tools may write different full names for the same CA. For example, Go drops the attributes that it
    /// does not know.
    pub(super) full: String,
    /// The common name, or else the full name. Several CAs may share a common name.
    pub(super) short: String,
}

impl CaName {
    pub(super) fn of(name: &X509Name<'_>) -> Self {
        let full = name.to_string().to_lowercase();
        let common_name = name.iter_common_name().next().and_then(|name| name.as_str().ok());
        Self { short: common_name.map_or_else(|| full.clone(), str::to_lowercase), full }
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    }
}
