//! [`CoalescingWriter`]: a connection that sends what several tasks write to it together.
//!
//! The HTTP/2 library flushes a connection as soon as one task has written to it. Other tasks often have more to send
//! on the same connection: callers make calls at the same time, a change goes to many watches, and a batch of commands
//! ends with many answers. A system call and a packet for each of them would take longer than everything else that is
//! done to send them. So writes are coalesced in a buffer, and leave the buffer only after the other tasks have had a
//! turn.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::socket::{SocketStatistics, limit_unsent_bytes};

/// How many bytes may be buffered before they are sent: about two of the largest frames that the HTTP/2 library sends.
const BUFFER_BYTES: usize = 32 << 10;

/// A connection wrapper that combines small writes into larger ones.
///
/// Before it sends the buffer, a flush yields to other tasks for as long as they keep adding data.
#[derive(Debug)]
pub struct CoalescingWriter<S: AsyncWrite + Unpin> {
    stream: BufWriter<S>,
    /// The length of the buffer when a flush last yielded to other tasks. It shows whether they have written more
    /// since.
    before: usize,
    /// Whether dropping this writer sends the remaining buffered data, as far as that is possible without waiting.
    flushes_on_drop: bool,
    /// A file descriptor for the socket, held so that the connection's [`SocketStatistics`] stay readable.
    statistics: Option<Arc<OwnedFd>>,
}

impl<S: AsyncWrite + Unpin> CoalescingWriter<S> {
    /// Coalesces what is written to `stream`. What has not been flushed when this is dropped is lost.
    pub fn new(stream: S) -> Self {
        let stream = BufWriter::with_capacity(BUFFER_BYTES, stream);
        Self { stream, before: 0, flushes_on_drop: false, statistics: None }
    }

    /// Wraps an outgoing connection. Unlike with `new`, buffered data is sent on drop if possible.
    ///
    /// A TLS client that rejects a certificate writes an alert, and then drops the connection without a flush.
    fn dialed(stream: S) -> Self {
        let mut buffered = Self::new(stream);
        buffered.flushes_on_drop = true;
        buffered
    }

    /// Returns a reference to the underlying stream.
    pub fn get_ref(&self) -> &S {
        self.stream.get_ref()
    }

    /// The connection itself, to read from it.
    pub fn get_mut(&mut self) -> &mut S {
        self.stream.get_mut()
    }
}

impl<S: AsyncWrite + Unpin> Drop for CoalescingWriter<S> {
    fn drop(&mut self) {
        if self.flushes_on_drop {
            // Continues after what was already sent. An error means that the other end is gone.
            let _ = Pin::new(&mut self.stream).poll_flush(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingWriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_read(context, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, buf)
    }

    /// Buffers all of `bufs` in one call, not only the first slice.
    ///
    /// This is needed because a TLS client that rejects a certificate writes only once more, with its alert in the last
    /// slice.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bufs)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let buffered = self.stream.buffer().len();
        if buffered > std::mem::replace(&mut self.before, buffered) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        // While the socket is full, further flushes must wait for the socket instead of waking the task.
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(context));
        self.before = 0;
        Poll::Ready(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    /// Always `false`. Without TLS, that lets the HTTP/2 library put more frames into one write.
    fn is_write_vectored(&self) -> bool {
        false
    }
}

/// Opens connections that coalesce their writes, for a channel to a server.
#[derive(Clone, Debug)]
pub struct Connector(HttpConnector, watch::Sender<SocketStatistics>);

impl Connector {
    /// A connector that gives up after `timeout`. The time for a TLS handshake comes on top of the timeout.
    pub fn new(timeout: Duration) -> Self {
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(timeout));
        Self(connector, watch::Sender::default())
    }

    /// The statistics of the connector's latest connection. While the receiver lives, new connections count as links
    /// between replicas, whose unsent bytes are limited.
    pub(crate) fn statistics(&self) -> watch::Receiver<SocketStatistics> {
        self.1.subscribe()
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<CoalescingWriter<TcpStream>>;
    type Error = <HttpConnector as Service<Uri>>::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.0.call(uri);
        let watched = self.1.clone();
        Box::pin(async move {
            let mut stream = CoalescingWriter::dialed(connecting.await?.into_inner());
            if !watched.is_closed() {
                limit_unsent_bytes(stream.get_ref());
                let statistics;
                (statistics, stream.statistics) = SocketStatistics::of(stream.get_ref());
                watched.send_replace(statistics);
            }
            Ok(TokioIo::new(stream))
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};

    use super::*;

    #[tokio::test]
    async fn what_other_tasks_write_in_the_meantime_is_sent_together() {
        let (near, mut far) = duplex(BUFFER_BYTES);
        let (_, mut near) = split(CoalescingWriter::new(near));
        near.write_all(b"one").await.unwrap();
        assert!(near.flush().now_or_never().is_none(), "it is the turn of others");
        near.write_all(b", two").await.unwrap();
        near.flush().await.unwrap();
        let mut sent = [0; 100];
        let length = far.read(&mut sent).await.unwrap();
        assert_eq!(&sent[..length], b"one, two");
    }

    #[tokio::test]
    async fn a_dialed_connection_is_flushed_when_it_is_dropped() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        let mut near = CoalescingWriter::dialed(near);
        let words = [&b"no, "[..], b"never"].map(IoSlice::new);
        assert_eq!(near.write_vectored(&words).await.unwrap(), 9);
        drop(near);
        let mut heard = String::new();
        far.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "no, never");
    }

    #[tokio::test]
    async fn nothing_is_sent_twice_if_a_connection_is_dropped_during_a_flush() {
        let (near, mut far) = duplex(4);
        let mut near = CoalescingWriter::dialed(near);
        near.write_all(b"0123456789").await.unwrap();
        for _ in 0..2 {
            assert!(near.flush().now_or_never().is_none(), "other tasks have a turn, then there is no room");
        }
        let mut sent = [0; 4];
        far.read_exact(&mut sent).await.unwrap();
        drop(near);
        let mut rest = String::new();
        far.read_to_string(&mut rest).await.unwrap();
        assert_eq!((&sent, &*rest), (b"0123", "4567"));
    }
}
