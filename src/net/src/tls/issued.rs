//! [`Issued`]: the hosts and the expiry of a certificate.

use std::net::IpAddr;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The hosts and the expiry of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The names and addresses for which it is valid.
    pub hosts: Vec<String>,
    expires: OffsetDateTime,
}

impl Issued {
    /// Reads the first certificate in a PEM file.
    pub fn read(text: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let names = certificate.subject_alternative_name().ok()?;
        let hosts = names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();
        Some(Self { hosts, expires: certificate.validity().not_after.to_datetime() })
    }

    /// The time until it expires; zero afterwards.
    pub fn time_left(&self) -> Duration {
        (self.expires - OffsetDateTime::now_utc()).try_into().unwrap_or_default()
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
