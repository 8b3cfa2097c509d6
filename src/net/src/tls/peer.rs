//! [`PeerVerifier`]: checks the node that a member has called.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, PeerIncompatible, SignatureScheme};
use tokio::sync::watch;

use super::credentials::{Admitted, ServerTls};
use super::trust::Presenter;

/// Verifies that a dialled server is the member that was called, by the same policy as for incoming connections.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    callee: Presenter,
    tls: ServerTls,
    algorithms: WebPkiSupportedAlgorithms,
    admitted: watch::Sender<Option<Admitted>>,
}

impl PeerVerifier {
    pub(super) fn new(callee: Presenter, tls: ServerTls) -> Self {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        Self { callee, tls, algorithms, admitted: watch::Sender::default() }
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
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = std::iter::once(own).chain(intermediates).map(|it| it.clone().into_owned());
        let admitted = self.tls.admit(chain.collect(), self.callee.clone())?;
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
