//! [`CallerVerifier`]: checks a caller's certificate during the TLS handshake.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

use super::Revocations;
use super::authorities::{Authorities, Purpose, is_signed_by};

/// Checks that a caller owns the key of its certificate, and refuses unknown issuers with an alert that tells the caller
/// why. [`Trust::identify`](super::trust::Trust::identify) makes the final decision after the handshake.
#[derive(Debug)]
pub(super) struct CallerVerifier {
    /// The accepted issuers; `None` if a certificate from any issuer may pass.
    issuers: Option<Arc<Authorities>>,
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CallerVerifier {
    pub(super) fn new(issuers: Option<Arc<Authorities>>) -> Self {
        let hints = issuers.as_ref().map_or_default(|issuers| issuers.roots().subjects());
        Self { issuers, hints, algorithms: aws_lc_rs::default_provider().signature_verification_algorithms }
    }
}

/// The public key of a version 1 certificate, which the TLS library cannot read. Returns `None` for later versions.
fn key_of_version_1<'a>(certificate: &'a CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'a>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    (certificate.version() == X509Version::V1).then(|| certificate.tbs_certificate.subject_pki.raw.into())
}

impl ClientCertVerifier for CallerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(issuers) = &self.issuers {
            let chain = [std::slice::from_ref(own), intermediates].concat();
            issuers.verify(&chain, Purpose::Client, &Revocations::default())?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = key_of_version_1(certificate) else {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        };
        let mut schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        if schemes.any(|(_, algorithms)| is_signed_by(&key, algorithms, message, signature.signature())) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match key_of_version_1(certificate) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms),
            None => verify_tls13_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
