//! [`accept`]: the called node's side of a connection, with or without TLS.

use std::io;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tonic::transport::server::{Connected, TcpConnectInfo};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::ServerTls;
use super::credentials::{TrustMonitor, certifies};

/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, 5.1). HTTP never begins with it.
const HANDSHAKE: u8 = 22;

/// An accepted connection.
#[derive(Debug)]
pub struct ServerStream {
    stream: Either<TcpStream, Box<tokio_rustls::server::TlsStream<TcpStream>>>,
    caller: PeerIdentity,
    /// The caller's certificate, if it has one.
    trusted: Option<(CertificateDer<'static>, TrustMonitor)>,
}

/// Who opened a connection: an extension of each request on it.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    /// The addresses of both ends.
    pub addresses: TcpConnectInfo,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The caller's certificate, which the cluster's CA has issued.
    certificate: Option<Arc<Certified>>,
}

/// Who a certificate was issued to.
#[derive(Debug)]
struct Certified {
    /// The member or operator that the certificate is for.
    subject: Option<Subject>,
    /// The common name.
    name: Option<String>,
}

impl PeerIdentity {
    /// Whether the caller has a certificate that the cluster's CA has issued, whatever its subject.
    pub fn has_certificate(&self) -> bool {
        self.certificate.is_some()
    }

    /// Whether the caller has proved to be this subject.
    pub fn is(&self, subject: Subject) -> bool {
        self.subject() == Some(subject)
    }

    /// The member or operator that the caller has proved to be.
    pub fn subject(&self) -> Option<Subject> {
        self.certificate.as_ref()?.subject
    }

    /// The common name in the caller's certificate.
    pub fn name(&self) -> Option<&str> {
        self.certificate.as_ref()?.name.as_deref()
    }
}

impl Certified {
    fn new(certificate: &CertificateDer<'_>) -> Self {
        let name = X509Certificate::from_der(certificate).ok().and_then(|(_, parsed)| {
            let mut names = parsed.subject().iter_common_name();
            names.next()?.as_str().ok().map(str::to_owned)
        });
        let id = name.as_deref().and_then(|name| name.strip_prefix("node-")?.parse().ok());
        let subject = id.map_or(Subject::Operator, |id| Subject::Node(NodeId(id)));
        Self { subject: certifies(certificate, subject).then_some(subject), name }
    }
}

/// Waits for the caller's first byte, and performs the handshake if it wants TLS.
pub async fn accept(stream: TcpStream, tls: &ServerTls) -> io::Result<ServerStream> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 || first != [HANDSHAKE] {
        return Ok(stream.into());
    }
    let (addresses, trust_monitor) = (stream.connect_info(), tls.trust_monitor());
    let stream = TlsAcceptor::from(tls.config()).accept(stream).await?;
    let (_, connection) = stream.get_ref();
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let trusted = certificate.map(|certificate| (certificate.clone(), trust_monitor));
    let certificate = certificate.map(|certificate| Arc::new(Certified::new(certificate)));
    let caller = PeerIdentity { addresses, is_encrypted: true, certificate };
    Ok(ServerStream { stream: Either::Right(Box::new(stream)), caller, trusted })
}

impl ServerStream {
    /// Who opened the connection.
    pub fn caller(&self) -> &PeerIdentity {
        &self.caller
    }

    /// Completes when the port no longer accepts the caller's certificate. Otherwise, the holder of a stolen key could
    /// simply stay connected while the CA is replaced.
    pub fn distrusted(&self) -> impl Future<Output = ()> + use<> {
        let trusted = self.trusted.clone();
        async move {
            match trusted {
                Some((certificate, trust_monitor)) => trust_monitor.of(certificate).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Fails if the other end has reset the connection, even while there is something left to read.
    pub fn check_reset(&self) -> io::Result<()> {
        let socket = match &self.stream {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_ref().0,
        };
        socket.peer_addr().map(drop)
    }

    /// Lets another runtime wait for the socket. Otherwise, everything that arrives would wake a thread of the runtime
    /// that accepted the connection, only to wake one of `runtime`. After an error, the connection works as before.
    pub fn move_to(&mut self, runtime: &Handle) -> io::Result<()> {
        let socket = match &mut self.stream {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_mut().0,
        };
        let _entered = runtime.enter();
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }
}

impl From<TcpStream> for ServerStream {
    /// A connection without TLS.
    fn from(stream: TcpStream) -> Self {
        let caller =
            PeerIdentity { addresses: stream.connect_info(), is_encrypted: false, certificate: None };
        Self { stream: Either::Left(stream), caller, trusted: None }
    }
}

impl Connected for ServerStream {
    type ConnectInfo = PeerIdentity;

    fn connect_info(&self) -> PeerIdentity {
        self.caller.clone()
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buf)
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
