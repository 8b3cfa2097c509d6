//! [`problem`]: classifies why a handshake failed.

use std::error::Error;
use std::io;

use consensusctl_core::text::excerpt;
use consensusctl_core::transport::SUBJECT_DOMAIN;
use consensusctl_telemetry::TlsProblem;
use rustls::{AlertDescription, CertificateError};

/// What is wrong with the other end of a connection, if `error` is about TLS.
pub fn problem(error: &(dyn Error + 'static)) -> Option<TlsProblem> {
    let mut next = Some(error);
    while let Some(error) = next {
        // An I/O error contains its cause, but names only the cause's own cause as its source.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let tls = inner.and_then(|inner| inner.downcast_ref()).or_else(|| error.downcast_ref());
        if let Some(tls) = tls {
            return Some(classify(tls));
        }
        if let Some(alert) = error.downcast_ref::<io::Error>().and_then(flattened_alert) {
            return Some(classify(&alert));
        }
        next = error.source();
    }
    None
}

/// Recovers a TLS alert from an I/O error that has passed through h2, which keeps only an error's kind and text.
///
/// In TLS 1.3, the alert that refuses a client's certificate arrives after the handshake, when h2 owns the connection.
fn flattened_alert(error: &io::Error) -> Option<rustls::Error> {
    if error.kind() != io::ErrorKind::InvalidData {
        return None;
    }
    let text = error.to_string();
    let mut alerts = (0..=u8::MAX).map(AlertDescription::from).map(rustls::Error::AlertReceived);
    alerts.find(|alert| alert.to_string() == text)
}

pub(super) fn classify(error: &rustls::Error) -> TlsProblem {
    match error {
        rustls::Error::InvalidCertificate(error) => of_certificate(error),
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError,
        ) => TlsProblem::OwnRejected,
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => TlsProblem::OwnExpired,
        rustls::Error::AlertReceived(AlertDescription::CertificateRevoked) => TlsProblem::OwnRevoked,
        rustls::Error::InvalidMessage(_) => TlsProblem::Plaintext,
        other => TlsProblem::Protocol { reason: excerpt(other) },
    }
}

fn of_certificate(error: &CertificateError) -> TlsProblem {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => TlsProblem::UnknownCa,
        CertificateError::NotValidForNameContext { presented, .. } => {
            // The names are quoted, with their types.
            let mut names =
                presented.iter().filter_map(|name| name.split('"').nth(1)?.strip_suffix(SUBJECT_DOMAIN));
            match names.next_back() {
                Some(subject) => TlsProblem::OtherSubject { subject: excerpt(subject) },
                None => TlsProblem::WrongName,
            }
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => TlsProblem::Expired,
        CertificateError::Revoked => TlsProblem::Revoked,
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::InvalidCertValidity) => TlsProblem::CaExpired,
            Some(webpki::Error::EndEntityUsedAsCa | webpki::Error::PathLenConstraintViolated) => {
                TlsProblem::UnauthorizedIssuer
            }
            _ => TlsProblem::InvalidCertificate { reason: excerpt(other) },
        },
        other => TlsProblem::InvalidCertificate { reason: excerpt(other) },
    }
}
