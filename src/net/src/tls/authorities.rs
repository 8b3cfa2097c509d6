//! [`Authorities`]: the one check of a certificate chain, for nodes, gateways and clients.
//!
//! The library checks signatures, name constraints, and most rules for the certificates that the other end presents. Of
//! a trusted CA, it takes only the name and the key. Go's library, and so etcd, holds that CA to what its certificate
//! says. This module does the same. Every issuer on a path, including the trusted one,
//!
//! 1. is a CA whose key may sign certificates, so that a pinned certificate vouches only for itself;
//! 2. is within its validity;
//! 3. allows the [`Purpose`];
//! 4. has no more CAs below it than it allows;
//! 5. has no critical extension that is not understood.
//!
//! Also, neither the trusted CA nor any presented certificate is revoked.
//!
//! The library refuses three kinds of first certificates that Go accepts: those of version 1, those of CAs, and those that
//! are trusted themselves but have another issuer. `verify_unusual` checks these without the library.

use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime,
};
use rustls::{CertificateError, OtherError, RootCertStore};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity, VerifiedPath};
use x509_parser::prelude::{ASN1Time, FromDer as _, ParsedExtension, X509Certificate, X509Version};

use super::{InvalidCredentials, Issued, Revocations};

/// The longest time between two checks of an open connection's certificate. A timer for the expiry date alone would not
/// be enough, because the wall clock can jump.
pub(super) const MAX_RECHECK_INTERVAL: Duration = Duration::from_mins(10);

/// The most intermediate CAs in a chain, as in the library.
const MAX_INTERMEDIATES: usize = 6;

/// What a certificate is used for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Client,
    Server,
}

/// The trusted certificates of a PEM file. All fields list the certificates in the same order.
#[derive(Debug, Default)]
pub(super) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    pub(super) issued: Vec<Issued>,
}

impl Authorities {
    pub(super) fn new(pem: &str) -> Result<Self, InvalidCredentials> {
        let mut all = Self::default();
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            let certificate = certificate?;
            all.issued.push(Issued::parse(&certificate).ok_or(InvalidCredentials::NoCertificate)?);
            all.anchors.push(webpki::anchor_from_trusted_cert(&certificate).map_err(tls_error)?.to_owned());
            all.certificates.push(certificate);
        }
        Ok(all)
    }

    pub(super) fn roots(&self) -> RootCertStore {
        RootCertStore { roots: self.anchors.clone() }
    }

    /// The CA that expires last. A file may still have CAs that were replaced.
    pub(super) fn newest(&self) -> Option<&Issued> {
        self.issued.iter().max_by_key(|issued| issued.time_left())
    }

    /// The time after which an accepted chain must be checked again, even if no file changes.
    pub(super) fn recheck_in(&self, chain: &[CertificateDer<'_>]) -> Duration {
        let presented: Vec<_> = chain.iter().filter_map(Issued::parse).collect();
        let times_left = presented.iter().chain(&self.issued).map(Issued::time_left);
        times_left.filter(|left| !left.is_zero()).fold(MAX_RECHECK_INTERVAL, Ord::min)
    }

    /// Verifies that the first certificate of `chain` chains up to one of these CAs, is valid for `purpose`, and is not
    /// revoked.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: Purpose,
        revocations: &Revocations,
    ) -> Result<(), rustls::Error> {
        let (own, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        revocations.check(chain)?;
        let leaf = parse(own).map_err(tls_error)?;
        if leaf.version() == X509Version::V1 || leaf.is_ca() || self.certificates.contains(own) {
            return self.verify_unusual(own, intermediates, purpose, revocations).map_err(tls_error);
        }
        let usage = match purpose {
            Purpose::Client => KeyUsage::client_auth(),
            Purpose::Server => KeyUsage::server_auth(),
        };
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
        let check_path = |path: &VerifiedPath<'_>| self.check_path(path, purpose, revocations);
        let own = EndEntityCert::try_from(own).map_err(tls_error)?;
        own.verify_for_usage(
            algorithms,
            &self.anchors,
            intermediates,
            UnixTime::now(),
            usage,
            None,
            Some(&check_path),
        )
        .map(drop)
        .map_err(tls_error)
    }

    /// Verifies a chain whose first certificate, `own`, the library would refuse. The intermediates must be in order.
    fn verify_unusual(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        revocations: &Revocations,
    ) -> Result<(), webpki::Error> {
        let leaf = parse(own)?;
        check_usable(&leaf, purpose).map_err(|error| match error {
            webpki::Error::InvalidCertValidity => outside_validity(&leaf),
            other => other,
        })?;
        if self.certificates.contains(own) {
            return Ok(());
        }
        let has_names = !matches!(leaf.subject_alternative_name(), Ok(None));
        let mut below = leaf;
        let mut intermediates = intermediates.iter().take(MAX_INTERMEDIATES);
        let mut cas_below = 0;
        loop {
            let vouches = |der: &CertificateDer<'_>| {
                // Only the library can check names against constraints.
                let may_issue = |issuer: &X509Certificate<'_>| {
                    !has_names || matches!(issuer.name_constraints(), Ok(None))
                };
                parse(der).is_ok_and(|issuer| has_issued(&issuer, &below) && may_issue(&issuer))
                    && check_issuer(der, purpose, cas_below).is_ok()
            };
            let mut trusted = self.certificates.iter().zip(&self.issued);
            if trusted.any(|(der, issued)| !revocations.contains(issued) && vouches(der)) {
                return Ok(());
            }
            let next = intermediates.next().filter(|der| vouches(der)).ok_or(webpki::Error::UnknownIssuer)?;
            below = parse(next)?;
            if !below.is_ca() {
                // Only a trusted root can be a CA without saying so.
                return Err(webpki::Error::EndEntityUsedAsCa);
            }
            cas_below += 1;
        }
    }

    /// Checks each issuer on a candidate certification path. If this fails, webpki tries other paths.
    fn check_path(
        &self,
        path: &VerifiedPath<'_>,
        purpose: Purpose,
        revocations: &Revocations,
    ) -> Result<(), webpki::Error> {
        // By address, because a renewed CA has the same name and key as the expired one.
        let position = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let position = position.ok_or(webpki::Error::UnknownIssuer)?;
        if revocations.contains(&self.issued[position]) {
            return Err(webpki::Error::CertRevoked);
        }
        let mut cas_below = 0;
        for intermediate in path.intermediate_certificates() {
            check_issuer(&intermediate.der(), purpose, cas_below)?;
            cas_below += 1;
        }
        check_issuer(&self.certificates[position], purpose, cas_below)
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, webpki::Error> {
    X509Certificate::from_der(der).map(|(_, certificate)| certificate).map_err(|_| webpki::Error::BadDer)
}

/// Whether `issuer` has signed `certificate`.
fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    let signed = certificate.tbs_certificate.as_ref();
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && is_signed_by(
            &issuer.public_key().raw.into(),
            algorithms,
            signed,
            &certificate.signature_value.data,
        )
}

/// Whether the owner of `key` has signed `message` with one of the `algorithms`.
pub(super) fn is_signed_by(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

/// The error for a first certificate that has expired, or is not valid yet.
fn outside_validity(certificate: &X509Certificate<'_>) -> webpki::Error {
    let unix =
        |time: ASN1Time| UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().max(0) as u64));
    let time = UnixTime::now();
    let not_before = unix(certificate.validity().not_before);
    if time < not_before {
        return webpki::Error::CertNotValidYet { time, not_before };
    }
    webpki::Error::CertExpired { time, not_after: unix(certificate.validity().not_after) }
}

/// Checks that a certificate is valid now, allows `purpose`, and has no unknown critical extension.
fn check_usable(certificate: &X509Certificate<'_>, purpose: Purpose) -> Result<(), webpki::Error> {
    if !certificate.validity().is_valid() {
        return Err(webpki::Error::InvalidCertValidity);
    }
    for extension in certificate.extensions() {
        match (extension.parsed_extension(), purpose) {
            (ParsedExtension::ExtendedKeyUsage(usage), Purpose::Client) if usage.any || usage.client_auth => {
            }
            (ParsedExtension::ExtendedKeyUsage(usage), Purpose::Server) if usage.any || usage.server_auth => {
            }
            (ParsedExtension::ExtendedKeyUsage(_), _) => return Err(webpki::Error::EndEntityUsedAsCa),
            (
                ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::NameConstraints(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::CRLDistributionPoints(_),
                _,
            ) => {}
            _ if extension.critical => return Err(webpki::Error::UnsupportedCriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

/// Checks that the certificate `der` may act as an issuer for `purpose`, with `cas_below` intermediate CAs below it.
///
/// It must be [usable](check_usable), and be the certificate of a CA that may sign certificates.
fn check_issuer(der: &[u8], purpose: Purpose, cas_below: u32) -> Result<(), webpki::Error> {
    let issuer = parse(der)?;
    check_usable(&issuer, purpose)?;
    // Roots of version 1 have no extension with which to say so.
    let mut is_ca = issuer.version() == X509Version::V1 && issuer.subject() == issuer.issuer();
    let mut may_sign = true;
    for extension in issuer.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => {
                is_ca = constraints.ca;
                if constraints.path_len_constraint.is_some_and(|limit| cas_below > limit) {
                    return Err(webpki::Error::PathLenConstraintViolated);
                }
            }
            ParsedExtension::KeyUsage(usage) => may_sign &= usage.key_cert_sign(),
            _ => {}
        }
    }
    if is_ca && may_sign { Ok(()) } else { Err(webpki::Error::EndEntityUsedAsCa) }
}

/// Converts the errors that [`problem`](super::problem()) explains, and wraps the others.
fn tls_error(error: webpki::Error) -> rustls::Error {
    rustls::Error::InvalidCertificate(match error {
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::CertRevoked => CertificateError::Revoked,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}
