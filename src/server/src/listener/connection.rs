//! A client's or peer's connection that this side can close.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use consensusctl_net::tls::ServerStream;
use consensusctl_net::transport::{CoalescingWriter, Gate};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::transport::server::Connected as _;

use super::calls::{TURN_BYTES, Turn};
use super::h2_authority::AuthorityRewriter;
use crate::admission::connection_info::ConnectionInfo;
use crate::admission::connection_slots::{ConnectionSlot, HeldMemory};

/// How many bytes the HTTP/1 library buffers at most, for example of headers that never end.
const HTTP1_BUFFER: usize = 408 << 10;

/// An accepted connection that the server can pause or close.
///
/// The connection closes when its shutdown signal is sent or dropped. Each connection runs in a task that outlives the
/// server, so a node that is killed in-process would otherwise keep communicating.
///
/// The connection also closes when it is evicted to make room for another connection. It has no idle timeout: a
/// client cannot tell when such a timeout strikes, and would lose a call that it sends at that moment.
///
/// While the node is paused, nothing is read or written, so that clients find it as silent as a process after SIGSTOP.
pub(crate) struct Connection {
    stream: CoalescingWriter<ServerStream>,
    gate: Gate,
    /// Completes when the paused node resumes; `None` while the node is not paused.
    paused: Option<Wakeup>,
    slot: ConnectionSlot,
    /// Completes when the connection may be read again; `None` if it need not wait.
    delay: Option<Wakeup>,
    /// The memory charged to this connection for bytes that the HTTP/1 library may have buffered since the last
    /// response.
    buffered: HeldMemory,
    rewriter: AuthorityRewriter,
    /// A future that completes when the connection must be closed; `None` once it has completed.
    cut: Option<Wakeup>,
    turn: Turn,
}

type Wakeup = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

impl Connection {
    /// Wraps `stream` so that it pauses with `gate` and closes on `shutdown`.
    pub(crate) fn new(
        stream: ServerStream,
        slot: ConnectionSlot,
        gate: Gate,
        mut shutdown: watch::Receiver<bool>,
    ) -> Self {
        let evicted = slot.evicted();
        let distrusted = stream.distrusted();
        let cut = async move {
            tokio::select! {
                // An error means that the sender, and so the server, is gone.
                _ = shutdown.wait_for(|cut| *cut) => {}
                () = evicted => {}
                () = distrusted => {}
            }
        };
        let cut: Option<Wakeup> = Some(Box::pin(cut));
        let stream = CoalescingWriter::new(stream);
        let buffered = slot.memory().hold(0);
        Self {
            stream,
            gate,
            paused: None,
            slot,
            delay: None,
            buffered,
            rewriter: AuthorityRewriter::default(),
            cut,
            turn: Turn::default(),
        }
    }

    /// Reads the bytes that have arrived. While the connection is new, and therefore throttled, reads at most
    /// [`TURN_BYTES`].
    fn poll_bytes(&mut self, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.slot.throttle().is_new() {
            return self.rewriter.poll_read(self.stream.get_mut(), context, buf);
        }
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(buf.remaining().min(TURN_BYTES)));
        ready!(self.rewriter.poll_read(self.stream.get_mut(), context, &mut part))?;
        let bytes = part.filled().len();
        buf.advance(bytes);
        Poll::Ready(Ok(()))
    }

    /// Accounts for `bytes` that were just read, and delays the next read if the connection must be throttled.
    ///
    /// A connection from a cluster member is delayed only if the member exceeds its rate limit for calls.
    fn note_read(&mut self, bytes: usize) {
        self.turn.on_read(bytes);
        self.slot.record_activity();
        let frames = self.rewriter.take_frames();
        if !self.rewriter.is_http2() {
            self.buffered.set((self.buffered.bytes() + bytes).min(HTTP1_BUFFER));
        }
        if self.slot.is_kept() {
            if let Some(pause) = self.slot.pause_after(frames.calls) {
                self.delay = Some(Box::pin(tokio::time::sleep(pause)));
            }
            return;
        }
        if self.slot.throttle().on_read(frames, bytes) {
            let throttle = Arc::clone(self.slot.throttle());
            self.delay = Some(Box::pin(async move { throttle.pay().await }));
        }
    }

    /// Polls the delay, if any, that must pass before the connection is read again.
    ///
    /// Returns an error if the client has reset the connection during the delay.
    fn poll_delay(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(delay) = &mut self.delay else { return Poll::Ready(Ok(())) };
        ready!(delay.as_mut().poll(context));
        self.delay = None;
        Poll::Ready(self.stream.get_ref().check_reset())
    }

    /// Returns `Pending` while the node is paused.
    fn poll_gate(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.paused.is_some() || self.gate.is_paused() {
            let gate = self.gate.clone();
            let paused =
                self.paused.get_or_insert_with(|| Box::pin(async move { gate.wait_until_open().await }));
            ready!(paused.as_mut().poll(context));
            self.paused = None;
        }
        Poll::Ready(())
    }

    /// Accounts for a write. With HTTP/1, a response shows that the library no longer buffers the request.
    fn note_written(&mut self, written: &Poll<io::Result<usize>>) {
        let Poll::Ready(Ok(bytes)) = written else { return };
        self.slot.throttle().on_written(*bytes);
        if self.buffered.bytes() > 0 {
            self.buffered.set(0);
        }
    }

    /// Passes on the result of polling an I/O operation, but turns `Pending` into an error if the connection must be
    /// closed.
    fn unless_cut<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match result {
            Poll::Pending => self.poll_cut(context).map(Err),
            ready @ Poll::Ready(_) => ready,
        }
    }

    /// Ready with an error once the connection must be closed.
    fn poll_cut(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if let Some(cut) = &mut self.cut {
            if cut.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            self.cut = None;
        }
        Poll::Ready(io::ErrorKind::ConnectionAborted.into())
    }
}

impl AsyncRead for Connection {
    /// Reads from the connection. The shutdown signal is checked only when there is nothing to read, or when the task
    /// yields.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.poll_gate(context).is_pending() || self.poll_delay(context)?.is_pending() {
            return self.poll_cut(context).map(Err);
        }
        if self.turn.has_read_enough() {
            context.waker().wake_by_ref();
            return self.poll_cut(context).map(Err);
        }
        let filled = buf.filled().len();
        match self.poll_bytes(context, buf) {
            Poll::Pending => {
                self.slot.throttle().on_drained();
                self.poll_cut(context).map(Err)
            }
            ready @ Poll::Ready(_) => {
                self.note_read(buf.filled().len() - filled);
                ready
            }
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.poll_gate(context).is_pending() {
            return self.poll_cut(context).map(Err);
        }
        let written = Pin::new(&mut self.stream).poll_write(context, buf);
        self.note_written(&written);
        self.unless_cut(context, written)
    }

    /// Flushes the connection, and checks the shutdown signal. Checking only in reads would not be enough, because the
    /// server may stop reading while it sends a response.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(cut) = self.poll_cut(context) {
            return Poll::Ready(Err(cut));
        }
        ready!(self.poll_gate(context));
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ended = Pin::new(&mut self.stream).poll_shutdown(context);
        self.unless_cut(context, ended)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Connection {
    /// The connection's current turn. The connection reads little until somebody begins the next one.
    pub(super) fn turn(&self) -> Turn {
        self.turn.clone()
    }

    /// What the services may know about this connection.
    pub(crate) fn info(&self) -> ConnectionInfo {
        let caller = self.stream.get_ref().connect_info();
        let memory = self.slot.memory();
        let flow = self.slot.flow().clone();
        let throttle = Arc::clone(self.slot.throttle());
        ConnectionInfo { caller, memory, flow, throttle }
    }
}
