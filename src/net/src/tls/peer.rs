//! [`PeerVerifier`]: checks the node that a member has called.

use std::sync::Arc;

use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerIncompatible, SignatureScheme};
use tokio::sync::watch;

use super::Roles;
use super::credentials::{Admitted, ServerTls};

/// Verifies that a dialled server is one specific member, by the same rules as for incoming connections. The default
/// verifier of rustls is not used, because it accepts wildcard certificates.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    id: NodeId,
    tls: ServerTls,
    algorithms: WebPkiSupportedAlgorithms,
    admitted: watch::Sender<Option<Admitted>>,
}

impl PeerVerifier {
    pub(super) fn new(id: NodeId, tls: ServerTls) -> Self {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        Self { id, tls, algorithms, admitted: watch::Sender::default() }
    }

    /// Completes when the certificate of the latest connection is [distrusted](Admitted::distrusted).
    pub(super) async fn distrusted(self: Arc<Self>) {
        let mut latest = self.admitted.subscribe();
        loop {
            let admitted = latest.borrow_and_update().clone();
            tokio::select! {
                Some(()) = futures_util::future::OptionFuture::from(admitted.map(Admitted::distrusted)) => return,
                _ = latest.changed() => {}
            }
        }
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        expected: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = std::iter::once(own).chain(intermediates).map(|it| it.clone().into_owned());
        let admitted = self.tls.admit(chain.collect(), Roles::All)?;
        let subject = admitted.holder.as_ref().and_then(|holder| holder.subject);
        if subject != Some(Subject::Node(self.id)) {
            let presented = subject.iter().map(|subject| format!("{:?}", subject.name())).collect();
            return Err(CertificateError::NotValidForNameContext {
                expected: expected.to_owned(),
                presented,
            }
            .into());
        }
        admitted.check_server()?;
        self.admitted.send_replace(Some(admitted));
        Ok(ServerCertVerified::assertion())
    }

    /// Not supported: members use only TLS 1.3 with each other.
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
