//! [`Acceptor`]: accepts the connections to a port.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::Socket;
use crate::log_throttle::RepeatedWarning;
use crate::tls::{self, ClientPolicy, HANDSHAKE_TIMEOUT, Roles, ServerStream, ServerTls};
use crate::transport::MAX_MESSAGE_BYTES;
use crate::transport::endpoint::{
    CONNECT_TIMEOUT, CONNECTION_WINDOW_BYTES, MAX_MEMBER_CALLS, stream_window_bytes,
};

/// How many connections may wait for their TLS handshake. A further one ends the oldest, so that strangers who only
/// connect cannot keep members out.
const MAX_HANDSHAKES: usize = 256;

/// How many connections one caller may have: enough for all processes that can share a client's key.
const MAX_CALLER_CONNECTIONS: usize = 128;

/// How often a connection is pinged, so that the connections of a host that has vanished stop counting.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(30);

/// Accepts connections to a port, with or without TLS.
#[derive(Clone, Debug)]
pub struct Acceptor {
    tls: ServerTls,
    roles: Roles,
    /// Limits how often failed TLS handshakes are logged.
    warning: Arc<Mutex<RepeatedWarning>>,
}

impl Acceptor {
    /// Creates an acceptor with these TLS settings.
    pub fn new(tls: ServerTls) -> Self {
        Self { tls, roles: Roles::All, warning: Arc::default() }
    }

    /// Restricts the roles that this acceptor recognises in callers to `roles`.
    #[must_use]
    pub fn recognising(self, roles: Roles) -> Self {
        Self { roles, ..self }
    }

    /// Waits for the first byte, and performs the TLS handshake if the caller starts one.
    pub async fn accept(&self, stream: Socket) -> io::Result<ServerStream> {
        let from = stream.addresses().remote_addr.map(|address| tracing::field::display(address.ip()));
        let accepted = tls::accept(stream, &self.tls, self.roles).await;
        // Anyone can cause this, and the caller learns the reason, so it is not part of the replica's status. A caller
        // that is cut off in the middle has no problem with TLS.
        if let Some(problem) = accepted.as_ref().err().and_then(|error| tls::problem(error)) {
            let mut warning = self.warning.lock().unwrap_or_else(PoisonError::into_inner);
            if warning.record(Instant::now()).is_some() {
                tracing::warn!(target: crate::transport::LOG, from, reason = problem.to_string(), "a TLS handshake failed");
            }
        }
        accepted
    }
}

/// Serves these routes to a replica's peers, and to the clients that `policy` accepts, until the future is dropped.
///
/// The number of handshakes is limited, and so is the number of connections of each caller.
pub async fn serve_peers(listener: TcpListener, acceptor: Acceptor, routes: Routes, policy: ClientPolicy) {
    let (accepted, connections) = mpsc::channel(1);
    let mut open = OpenConnections::default();
    let incoming = ReceiverStream::new(connections).filter_map(move |stream| open.admit(stream));
    let server = Server::builder()
        .max_concurrent_streams(MAX_MEMBER_CALLS)
        .initial_stream_window_size(stream_window_bytes(MAX_MESSAGE_BYTES))
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(IDLE_PING_INTERVAL))
        .add_routes(routes);
    // The server runs until `connections` is closed, and then asks its peers to close theirs.
    let incoming = incoming.map(Ok::<_, io::Error>);
    tokio::spawn(server.serve_with_incoming_shutdown(incoming, std::future::pending()));
    let mut handshakes = JoinSet::new();
    let mut oldest_first = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Probably no file descriptor is free.
            tokio::time::sleep(CONNECT_TIMEOUT).await;
            continue;
        };
        let acceptor = acceptor.clone();
        let accepted = accepted.clone();
        oldest_first.push_back(handshakes.spawn(async move {
            if stream.set_nodelay(true).is_ok()
                && let Ok(Ok(stream)) = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream.into())).await
                && policy.check(stream.caller()).is_ok()
            {
                let _ = accepted.send(stream).await;
            }
        }));
        while handshakes.try_join_next().is_some() {}
        oldest_first.retain(|handshake| !handshake.is_finished());
        if oldest_first.len() > MAX_HANDSHAKES
            && let Some(oldest) = oldest_first.pop_front()
        {
            oldest.abort();
        }
    }
}

/// Counts the open connections of each name in a certificate. All callers without a name count as one.
#[derive(Default)]
struct OpenConnections(BTreeMap<Option<String>, Arc<Semaphore>>);

impl OpenConnections {
    /// Returns the stream, unless its caller has too many connections.
    fn admit(&mut self, stream: ServerStream) -> Option<ServerStream> {
        let name = stream.caller().name().map(str::to_owned);
        let slots = self.0.entry(name).or_insert_with(|| Arc::new(Semaphore::new(MAX_CALLER_CONNECTIONS)));
        let slot = Arc::clone(slots).try_acquire_owned().ok()?;
        Some(stream.holding(slot))
    }
}
