//! [`accept`]: the called node's side of a connection, with or without TLS.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use consensusctl_core::transport::Subject;
use rustls::{CertificateError, OtherError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::credentials::Admitted;
use super::members::claimed_id;
use super::trust::{Certified, Presenter};
use super::{Roles, ServerTls};
use crate::Socket;
use crate::socket::{SocketStatistics, limit_unsent_bytes};

/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, 5.1). HTTP never begins with this
/// byte.
const HANDSHAKE_RECORD: u8 = 22;

/// A member has called from an address that its certificate does not name.
#[derive(Debug, thiserror::Error)]
#[error("it lacks the caller's address; add that, or pass --peer-skip-client-san-verification")]
struct ForeignAddress;

/// An accepted connection.
#[derive(Debug)]
pub struct ServerStream {
    stream: Either<Socket, Box<tokio_rustls::server::TlsStream<Socket>>>,
    caller: PeerIdentity,
    /// The caller's certificate, if it has one.
    trusted: Option<Admitted>,
    _statistics: Option<Arc<OwnedFd>>,
    /// The place of the connection within a limit.
    slot: Option<OwnedSemaphorePermit>,
}

/// The identity of the caller that opened a connection. It is attached to each of the connection's requests as an
/// extension.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    /// The addresses of both ends, unless the connection is a Unix socket.
    pub addresses: TcpConnectInfo,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The holder of the caller's certificate, if the certificate identifies a member, an operator or a client.
    certificate: Option<Arc<Certified>>,
    /// The statistics of the connection's socket, which are kept only for members.
    pub(crate) socket: SocketStatistics,
}

impl PeerIdentity {
    /// Whether the caller has a certificate that is accepted, in any role.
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

/// Waits for the caller's first byte, and performs the handshake if the caller wants TLS.
pub async fn accept(stream: Socket, tls: &ServerTls, roles: Roles) -> io::Result<ServerStream> {
    if stream.first_byte().await? != Some(HANDSHAKE_RECORD) {
        return Ok(stream.into());
    }
    let addresses = stream.addresses();
    let stream = TlsAcceptor::from(tls.config(roles)).accept(stream).await?;
    let (socket, connection) = stream.get_ref();
    let presenter = Presenter::Caller { roles, claimed: claimed_id(connection.server_name()) };
    if let Some(chain) = connection.peer_certificates() {
        tls.wait_for_revocations(chain, &presenter).await;
    }
    // Also for a resumed session, whose certificate the library does not check again.
    let trusted = connection
        .peer_certificates()
        .map(|chain| tls.admit(chain.to_vec(), presenter))
        .transpose()
        .map_err(io::Error::other)?;
    let certificate = trusted.as_ref().and_then(|admitted| admitted.holder.clone()).map(Arc::new);
    let is_member = certificate.as_ref().is_some_and(|it| matches!(it.subject, Some(Subject::Node(_))));
    if let Some(member) = trusted.as_ref().filter(|_| is_member && roles != Roles::AnyoneAsMember)
        && let Some(stream) = socket.tcp()
        && !member.may_call_from(stream.peer_addr()?.ip().to_canonical()).await
    {
        let refusal = CertificateError::Other(OtherError(Arc::new(ForeignAddress)));
        return Err(io::Error::other(rustls::Error::from(refusal)));
    }
    if is_member {
        limit_unsent_bytes(socket);
    }
    let (socket, guard) = if is_member { SocketStatistics::of(socket) } else { Default::default() };
    let caller = PeerIdentity { addresses, is_encrypted: true, certificate, socket };
    Ok(ServerStream {
        stream: Either::Right(Box::new(stream)),
        caller,
        trusted,
        _statistics: guard,
        slot: None,
    })
}

impl ServerStream {
    /// Keeps `slot` for as long as the connection is open.
    pub(crate) fn holding(mut self, slot: OwnedSemaphorePermit) -> Self {
        self.slot = Some(slot);
        self
    }

    /// Who opened the connection.
    pub fn caller(&self) -> &PeerIdentity {
        &self.caller
    }

    /// Completes when the port no longer accepts the caller's certificate.
    pub fn distrusted(&self) -> impl Future<Output = ()> + use<> {
        let trusted = self.trusted.clone();
        async move {
            match trusted {
                Some(admitted) => admitted.distrusted().await,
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
        socket.tcp().map_or(Ok(()), |stream| stream.peer_addr().map(drop))
    }

    /// Registers the socket with another tokio runtime. After an error, the connection works as before.
    ///
    /// Without the move, incoming data would wake a thread of the accepting runtime, only for that thread to wake
    /// `runtime`.
    pub fn move_to(&mut self, runtime: &Handle) -> io::Result<()> {
        let socket = match &mut self.stream {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_mut().0,
        };
        socket.move_to(runtime)
    }
}

impl From<Socket> for ServerStream {
    /// A connection without TLS.
    fn from(stream: Socket) -> Self {
        let caller = PeerIdentity {
            addresses: stream.addresses(),
            is_encrypted: false,
            certificate: None,
            socket: SocketStatistics::default(),
        };
        Self { stream: Either::Left(stream), caller, trusted: None, _statistics: None, slot: None }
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
