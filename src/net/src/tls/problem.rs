//! [`problem`]: explains why a handshake failed.

use std::error::Error;
use std::io;

use consensusctl_core::transport::SUBJECT_DOMAIN;
use rustls::{AlertDescription, CertificateError};

const RENEW: &str = "check the clocks, or issue a new one with `consensusctl keys certify`";

/// What is wrong with the other end of a connection, if `error` is about TLS. The sentence refers to that end as "it".
pub fn problem(error: &(dyn Error + 'static)) -> Option<String> {
    let mut next = Some(error);
    while let Some(error) = next {
        // An I/O error contains its cause, but names only the cause's own cause as its source.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let tls = inner.and_then(|inner| inner.downcast_ref()).or_else(|| error.downcast_ref());
        if let Some(tls) = tls {
            return Some(describe(tls));
        }
        next = error.source();
    }
    None
}

pub(super) fn describe(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "its certificate is from another cluster's CA".to_owned(),
        rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }) => {
            // The names are quoted, with their types.
            let mut names =
                presented.iter().filter_map(|name| name.split('"').nth(1)?.strip_suffix(SUBJECT_DOMAIN));
            match names.next_back() {
                Some(subject) => {
                    format!("its certificate is that of {subject}: check the members' addresses")
                }
                None => "its certificate lacks the name or address under which it is called".to_owned(),
            }
        }
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError,
        ) => "it does not accept this node's certificate".to_owned(),
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => {
            format!("its certificate has expired: {RENEW}")
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            format!("it says that the certificate of this end has expired: {RENEW}")
        }
        rustls::Error::InvalidCertificate(CertificateError::Revoked) => {
            "its certificate is revoked".to_owned()
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateRevoked) => {
            "it says that the certificate of this end is revoked".to_owned()
        }
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => match other.0.downcast_ref() {
            Some(webpki::Error::InvalidCertValidity) => {
                "the CA of its certificate has expired, or is not valid yet".to_owned()
            }
            Some(webpki::Error::EndEntityUsedAsCa | webpki::Error::PathLenConstraintViolated) => {
                "the issuer of its certificate may not issue such certificates".to_owned()
            }
            _ => format!("its certificate is invalid: {other}"),
        },
        rustls::Error::InvalidMessage(_) => "it does not use TLS".to_owned(),
        other => other.to_string(),
    }
}
