//! Serves ports: accepts connections, does their TLS handshakes, and routes their requests to the services.

mod calls;
mod connection;
mod early_response;
mod fast_path;
pub(crate) mod h2_authority;
mod http;
pub(crate) mod middleware;
mod router;
mod streams;

use std::io;
use std::net::Ipv4Addr;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use connection::Connection;
use consensusctl_core::transport::Subject;
use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_net::tls::{ClientPolicy, ServerStream};
use consensusctl_net::transport::{Acceptor, Gate, MAX_MEMBER_CALLS};
use consensusctl_net::{Listener, Socket};
use consensusctl_node::CLIENT_THREADS;
use futures_util::future::{BoxFuture, select_all};
use http::{KEEPALIVE_INTERVAL, Windows, serve_connections};
use middleware::{Offers, PortPolicy};
use router::PortRouter;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;

use crate::admin::checks::ReplicaChecks;
use crate::admin::health::HealthService;
use crate::admission::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::admission::cpu_offload::HANDSHAKES;
use crate::admission::members::MemberAccounts;
use crate::service::SharedService;

/// How long a port that is shutting down must be free of calls before it is closed.
///
/// The delay lets the last responses be sent, and lets clients learn of the shutdown. Open streams do not count as
/// calls, because most never end by themselves.
const QUIET_PERIOD: Duration = Duration::from_millis(250);

/// How many calls one connection may have in progress. Clients put all their writers on one connection. HTTP/2's usual
/// limit of 100 or 200 would queue their calls at the client, where they cannot be batched.
const MAX_CALLS: u32 = 16_384;

/// The HTTP/2 limits for connections from cluster members.
///
/// The flow control windows are far above the default of 64 KiB, so that a batch of entries or a snapshot piece does
/// not take many round trips.
const FOR_MEMBERS: Windows = Windows { stream: 2 << 20, connection: 8 << 20, calls: MAX_MEMBER_CALLS };

const FOR_OPERATOR: Windows = Windows { calls: MAX_CALLS, ..FOR_MEMBERS };

/// The HTTP/2 limits for connections from clients.
///
/// The flow control windows are small because there can be thousands of clients, and their unread data takes memory
/// that is not yet accounted for.
const FOR_CLIENTS: Windows = Windows { stream: 256 << 10, connection: 1 << 20, calls: MAX_CALLS };

/// How many accepted connections may wait to be served.
const ACCEPT_QUEUE: usize = 64;

/// The time limit for the first byte and the TLS handshake.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait after the system refused a connection, for example because no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The maximum number of connections that wait to be accepted. The operating system may impose a lower limit.
///
/// The default of 128 is too small when hundreds of clients connect at once, because a client that finds the queue full
/// retries only after a second.
const BACKLOG: i32 = 4096;

/// The services and background tasks that all ports of a server share.
pub(crate) struct ServerParts {
    pub(crate) service: Arc<SharedService>,
    /// The gRPC services, apart from the health service.
    pub(crate) routes: Routes,
    /// The health checks of the server's own replica.
    pub(crate) replica: Arc<dyn ReplicaChecks>,
    /// The tasks that end when the ports close.
    pub(crate) tasks: JoinSet<()>,
    /// Set to `true` when the ports begin to close.
    pub(crate) stop: watch::Sender<bool>,
}

/// Serves the ports until `shutdown`. Calls in progress then have `grace` to finish.
///
/// Neither generic nor `async`, so that the HTTP/2 server is compiled only once.
pub(crate) fn serve_ports(
    shared: ServerParts,
    ports: Vec<Port>,
    shutdown: BoxFuture<'static, ()>,
    grace: Duration,
) -> BoxFuture<'static, ()> {
    let ServerParts { service, routes, replica, tasks, stop } = shared;
    Box::pin(async move {
        let cluster_id = service.upstream.cluster_id;
        let policy = PortPolicy { cluster_id, clients: ClientPolicy::Certificate, offers: Offers::All };
        let activity = Arc::clone(&service.activity);
        let health = HealthService { service: Arc::clone(&service), replica };
        let port_router = PortRouter::new(policy, routes, health, service);
        // Dropped at the end of this function, or with its future, which closes all connections.
        let (disconnect, disconnected) = watch::channel(false);
        let serve_each = |port: &Port,
                          connections: mpsc::Receiver<(ServerStream, ConnectionSlot)>,
                          windows| {
            let gate = port.gate.clone();
            let disconnected = disconnected.clone();
            let incoming = ReceiverStream::new(connections)
                .map(move |(stream, slot)| Connection::new(stream, slot, gate.clone(), disconnected.clone()));
            serve_connections(
                incoming,
                port_router.offering(port.offers, port.clients),
                windows,
                stop.subscribe(),
            )
        };
        let mut servers = JoinSet::new();
        let mut acceptors = Vec::new();
        for port in ports {
            let (members, from_members) = mpsc::channel(ACCEPT_QUEUE);
            let (operator, from_operator) = mpsc::channel(ACCEPT_QUEUE);
            let (clients, from_clients) = mpsc::channel(ACCEPT_QUEUE);
            servers.spawn(serve_each(&port, from_members, FOR_MEMBERS));
            servers.spawn(serve_each(&port, from_operator, FOR_OPERATOR));
            servers.spawn_on(serve_each(&port, from_clients, FOR_CLIENTS), CLIENT_THREADS.handle());
            acceptors.push(Box::pin(port.accept(AcceptQueues { members, operator, clients })));
        }
        let served = async {
            while let Some(end) = servers.join_next().await {
                // Any other error means that the runtime is shutting down.
                if let Err(Ok(panic)) = end.map_err(JoinError::try_into_panic) {
                    resume_unwind(panic);
                }
            }
        };
        let accepting = async move {
            tokio::select! {
                () = shutdown => {}
                _ = select_all(acceptors) => {}
            }
            stop.send_replace(true);
            let deadline = Instant::now() + grace;
            let mut busy = Instant::now();
            while Instant::now() < deadline.min(busy + QUIET_PERIOD) {
                tokio::time::sleep(QUIET_PERIOD / 10).await;
                if activity.in_progress.load(Ordering::Relaxed) > 0 {
                    busy = Instant::now();
                }
            }
        };
        tokio::select! {
            () = served => {}
            () = accepting => {}
        }
        drop((disconnect, tasks));
    })
}

/// The queues that pass accepted connections to their servers. Members and the operator have servers of their own.
#[derive(Clone)]
struct AcceptQueues {
    members: mpsc::Sender<(ServerStream, ConnectionSlot)>,
    operator: mpsc::Sender<(ServerStream, ConnectionSlot)>,
    clients: mpsc::Sender<(ServerStream, ConnectionSlot)>,
}

/// A listening port, with the settings for its connections.
pub(crate) struct Port {
    pub(crate) listener: Listener,
    /// Performs TLS handshakes; `None` if connections cannot use TLS.
    pub(crate) acceptor: Option<Acceptor>,
    pub(crate) offers: Offers,
    pub(crate) clients: ClientPolicy,
    pub(crate) accounts: MemberAccounts,
    pub(crate) gate: Gate,
}

impl Port {
    /// Accepts connections until the server no longer takes them.
    async fn accept(self, accepted: AcceptQueues) {
        if let Err(error) = SockRef::from(&self.listener).listen(BACKLOG) {
            tracing::warn!(%error, "cannot let more connections wait");
        }
        let slots = ConnectionSlots::of_this_process();
        let mut warning = RepeatedWarning::default();
        let mut opening = JoinSet::new();
        while !accepted.clients.is_closed() {
            while opening.try_join_next().is_some() {}
            match self.listener.accept().await {
                Ok(stream) => {
                    // The caller of a Unix socket is on this machine.
                    let caller =
                        stream.addresses().remote_addr.map_or(Ipv4Addr::LOCALHOST.into(), |it| it.ip());
                    let slot = slots.take(caller).await;
                    let acceptor = self.acceptor.clone();
                    let gate = self.gate.clone();
                    let opened = open(stream, slot, acceptor, self.accounts.clone(), gate, accepted.clone());
                    opening.spawn_on(opened, HANDSHAKES.handle());
                }
                Err(error) => {
                    if warning.record(Instant::now()).is_some() {
                        tracing::warn!(%error, "cannot accept connections");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Waits for a new connection's first byte, performs any TLS handshake, and queues the connection in `accepted` to be
/// served.
///
/// The connection is closed if it is not ready within `OPENING_TIMEOUT`.
async fn open(
    stream: Socket,
    slot: ConnectionSlot,
    acceptor: Option<Acceptor>,
    accounts: MemberAccounts,
    gate: Gate,
    accepted: AcceptQueues,
) {
    let opened = async {
        gate.wait_until_open().await;
        let stream = async {
            // A health check that only connects costs nothing.
            stream.first_byte().await.ok()??;
            slot.throttle().open().await;
            stream.tcp().map_or(Ok(()), prepare).ok()?;
            match acceptor {
                Some(acceptor) => acceptor.accept(stream).await.ok(),
                None => Some(stream.into()),
            }
        };
        timeout(OPENING_TIMEOUT, stream).await.ok()?
    };
    let opened = tokio::select! {
        opened = opened => opened,
        () = slot.evicted() => None,
    };
    if let Some(mut stream) = opened {
        let server = if let Some(Subject::Node(id)) = stream.caller().subject() {
            slot.keep();
            slot.charge_to(accounts.of(id));
            accepted.members
        } else if stream.caller().is(Subject::Operator) {
            slot.keep();
            accepted.operator
        } else {
            if let Err(error) = stream.move_to(CLIENT_THREADS.handle()) {
                tracing::debug!(%error, "the protocol's threads have to wait for a client's connection");
            }
            accepted.clients
        };
        // An error means that the server has stopped.
        let _ = server.send((stream, slot)).await;
    }
}

/// Enables `TCP_NODELAY` and TCP keepalive on an accepted connection.
///
/// `TCP_NODELAY` lets small responses be sent immediately. Keepalive is needed to detect vanished HTTP/1.1 clients,
/// because only HTTP/2 has pings of its own.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    // The caller may have gone by now.
    stream.take_error()?.map_or(Ok(()), Err)?;
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL))
}
