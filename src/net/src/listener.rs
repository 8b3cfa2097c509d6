//! [`Listener`] and [`Socket`]: ports and their connections, over TCP or Unix sockets.

use std::fmt;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use nix::sys::socket::{MsgFlags, recv};
use socket2::{Domain, Type};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, lookup_host};
use tokio::runtime::Handle;
use tokio_util::either::Either;
use tonic::transport::server::TcpConnectInfo;

/// How many connections may wait to be accepted, as in the standard library.
const BACKLOG: i32 = 128;

/// Where a [`Listener`] listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListenAddress {
    /// A TCP port, as `host:port`.
    Tcp(String),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl ListenAddress {
    /// The address of a TCP port, given as `host:port`. Both wildcards give the same address, because
    /// [either](bind_tcp) stands for IPv4 and IPv6.
    pub fn tcp(address: &str) -> Self {
        Self::Tcp(
            address
                .strip_prefix("[::]:")
                .map_or_else(|| address.to_owned(), |port| format!("0.0.0.0:{port}")),
        )
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => f.write_str(address),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

/// Binds the first of `addresses` that is available. A wildcard address accepts both IPv4 and IPv6, if the host has both.
pub fn bind_tcp(addresses: &[SocketAddr]) -> io::Result<std::net::TcpListener> {
    if let [address] = addresses
        && address.ip().is_unspecified()
    {
        match bind_dual_stack(address.port()) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                tracing::debug!(%error, "cannot listen on IPv4 and IPv6 at once");
            }
            bound => return bound,
        }
    }
    std::net::TcpListener::bind(addresses)
}

fn bind_dual_stack(port: u16) -> io::Result<std::net::TcpListener> {
    let socket = socket2::Socket::new(Domain::IPV6, Type::STREAM, None)?;
    socket.set_only_v6(false)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// A listening port.
#[derive(Debug)]
pub struct Listener(Either<TcpListener, UnixListener>);

impl Listener {
    /// Listens at `address`. Replaces a Unix socket that an ended process has left behind.
    pub async fn bind(address: &ListenAddress) -> io::Result<Self> {
        match address {
            ListenAddress::Tcp(address) => {
                let resolved: Vec<_> = lookup_host(address).await?.collect();
                let listener = bind_tcp(&resolved)?;
                listener.set_nonblocking(true)?;
                TcpListener::from_std(listener).map(Self::from)
            }
            ListenAddress::Unix(path) => {
                if is_abandoned(path).await {
                    std::fs::remove_file(path)?;
                }
                Ok(Self(Either::Right(UnixListener::bind(path)?)))
            }
        }
    }

    /// The address that the listener has bound; `None` for a Unix socket.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        match &self.0 {
            Either::Left(listener) => listener.local_addr().ok(),
            Either::Right(_) => None,
        }
    }

    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<Socket> {
        Ok(Socket(match &self.0 {
            Either::Left(listener) => Either::Left(listener.accept().await?.0),
            Either::Right(listener) => Either::Right(listener.accept().await?.0),
        }))
    }
}

/// Whether `path` is a Unix socket at which nobody listens.
async fn is_abandoned(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path)
            .await
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self(Either::Left(listener))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            Either::Left(listener) => listener.as_fd(),
            Either::Right(listener) => listener.as_fd(),
        }
    }
}

/// An accepted connection, below TLS.
#[derive(Debug)]
pub struct Socket(Either<TcpStream, UnixStream>);

impl Socket {
    /// The TCP connection; `None` for a Unix socket.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match &self.0 {
            Either::Left(stream) => Some(stream),
            Either::Right(_) => None,
        }
    }

    /// The addresses of both ends. A Unix socket has none. IPv4 addresses are not mapped to IPv6.
    pub fn addresses(&self) -> TcpConnectInfo {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        TcpConnectInfo {
            local_addr: self.tcp().and_then(|stream| stream.local_addr().ok()).map(canonical),
            remote_addr: self.tcp().and_then(|stream| stream.peer_addr().ok()).map(canonical),
        }
    }

    /// Waits for the first byte, and leaves it unread. Returns `None` if the caller has closed the connection instead.
    pub async fn first_byte(&self) -> io::Result<Option<u8>> {
        use std::os::fd::AsRawFd as _;

        let mut first = [0];
        let count = match &self.0 {
            Either::Left(stream) => stream.peek(&mut first).await?,
            Either::Right(stream) => {
                let peek = || Ok(recv(stream.as_raw_fd(), &mut first, MsgFlags::MSG_PEEK)?);
                stream.async_io(Interest::READABLE, peek).await?
            }
        };
        Ok((count > 0).then_some(first[0]))
    }

    /// Registers the socket with another tokio runtime. After an error, the socket works as before.
    pub(crate) fn move_to(&mut self, runtime: &Handle) -> io::Result<()> {
        let _entered = runtime.enter();
        let descriptor = self.as_fd().try_clone_to_owned()?;
        self.0 = match self.0 {
            Either::Left(_) => Either::Left(TcpStream::from_std(descriptor.into())?),
            Either::Right(_) => Either::Right(UnixStream::from_std(descriptor.into())?),
        };
        Ok(())
    }
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Self {
        Self(Either::Left(stream))
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            Either::Left(stream) => stream.as_fd(),
            Either::Right(stream) => stream.as_fd(),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, buf)
    }

    /// Lets TLS send several records with one system call.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Either::Left(stream) => Pin::new(stream).poll_write_vectored(context, bufs),
            Either::Right(stream) => Pin::new(stream).poll_write_vectored(context, bufs),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn a_wildcard_accepts_both_families_and_shows_ipv4_callers_as_such() {
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        let listener = Listener::bind(&ListenAddress::tcp("0.0.0.0:0")).await.unwrap();
        let port = socket2::SockRef::from(&listener).local_addr().unwrap().as_socket().unwrap().port();
        for host in ["127.0.0.1"].into_iter().chain(has_ipv6.then_some("::1")) {
            let _caller = TcpStream::connect((host, port)).await.unwrap();
            let caller = listener.accept().await.unwrap().addresses().remote_addr.unwrap();
            assert_eq!(caller.ip().to_string(), host);
        }
    }

    #[tokio::test]
    async fn a_unix_socket_is_replaced_only_if_it_is_abandoned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let address = ListenAddress::Unix(path.clone());
        let first = Listener::bind(&address).await.unwrap();
        assert_eq!(Listener::bind(&address).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);

        let second = Listener::bind(&address).await.unwrap();
        UnixStream::connect(&path).await.unwrap().write_all(b"x").await.unwrap();
        assert_eq!(second.accept().await.unwrap().first_byte().await.unwrap(), Some(b'x'));

        let file = dir.path().join("file");
        std::fs::write(&file, "kept").unwrap();
        assert!(Listener::bind(&ListenAddress::Unix(file)).await.is_err());
    }
}
