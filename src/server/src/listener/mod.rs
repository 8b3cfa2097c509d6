//! Serves a port: a node's port, for peers, clients and control, or a gateway's, for clients.

pub(crate) mod connection;
mod early_response;
mod fast_path;
pub(crate) mod h2_authority;
mod middleware;
mod router;
mod streams;

use std::convert::Infallible;
use std::io;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use connection::Connection;
use consensusctl_client::proto::pb::control::control_service_server::ControlServiceServer;
use consensusctl_client::proto::pb::etcdserverpb::auth_server::AuthServer;
use consensusctl_client::proto::pb::etcdserverpb::cluster_server::ClusterServer;
use consensusctl_client::proto::pb::etcdserverpb::kv_server::KvServer;
use consensusctl_client::proto::pb::etcdserverpb::lease_server::LeaseServer;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_server::MaintenanceServer;
use consensusctl_client::proto::pb::etcdserverpb::watch_server::WatchServer;
use consensusctl_client::proto::pb::session::session_service_server::SessionServiceServer;
use consensusctl_client::proto::pb::v3electionpb::election_server::ElectionServer;
use consensusctl_client::proto::pb::v3lockpb::lock_server::LockServer;
use consensusctl_core::FaultModel;
use consensusctl_core::transport::Subject;
use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_net::tls::{ClientPolicy, Roles, ServerStream, ServerTls};
use consensusctl_net::transport::{Acceptor, Gate, MAX_MEMBER_CALLS};
use consensusctl_node::CLIENT_THREADS;
use futures_util::future::{BoxFuture, select_all};
use middleware::{Offers, PortPolicy};
use router::PortRouter;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::admin::control::Control;
use crate::admin::reflection::with_reflection;
use crate::admission::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::admission::cpu_offload::HANDSHAKES;
use crate::admission::members::MemberAccounts;
use crate::backend::Backend;
use crate::backend::gateway::{Gateway, GatewayConfig};
use crate::backend::session::SessionHandler;
use crate::etcd::auth::AuthService;
use crate::etcd::election::ElectionService;
use crate::etcd::kv::KvService;
use crate::etcd::lease::LeaseService;
use crate::etcd::lock::LockService;
use crate::etcd::maintenance::MaintenanceService;
use crate::etcd::watch::WatchService;
use crate::node::Node;
use crate::node::corruption_check::check_for_corruption;

/// How long calls in progress may continue when a node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long a closing port must have no call in progress before it counts as drained. In this time, clients learn that
/// the port closes, and responses leave. Streams are not waited for, because most never end by themselves.
const QUIET_PERIOD: Duration = Duration::from_millis(250);

/// How many calls one connection may have in progress. Clients put all their writers on one connection. HTTP/2's usual
/// limit of 100 or 200 would queue their calls at the client, where they cannot be batched.
const MAX_CALLS: u32 = 16_384;

/// How much a sender may send ahead on one stream and on one connection, and how many calls it may have there.
#[derive(Clone, Copy)]
struct Windows {
    stream: u32,
    connection: u32,
    calls: u32,
}

/// The flow control windows for members. A batch of entries or a piece of a snapshot should not need a round trip for
/// every 64 KiB, HTTP/2's default.
const FOR_MEMBERS: Windows = Windows { stream: 2 << 20, connection: 8 << 20, calls: MAX_MEMBER_CALLS };

const FOR_OPERATOR: Windows = Windows { calls: MAX_CALLS, ..FOR_MEMBERS };

/// The flow control windows for clients. What clients send ahead takes memory before it can be counted, and there can
/// be thousands of clients.
const FOR_CLIENTS: Windows = Windows { stream: 256 << 10, connection: 1 << 20, calls: MAX_CALLS };

/// How long a client may be silent before it is pinged, so that connections of vanished clients do not accumulate.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// How many accepted connections may wait to be served.
const ACCEPT_QUEUE: usize = 64;

/// The time limit for the first byte and the TLS handshake.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait after the system refused a connection, for example because no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How many connections may wait to be accepted; the system may have a lower limit. If there are more, clients try
/// again only after a second. The default of 128 is not enough for hundreds of clients that arrive at the same time.
const BACKLOG: i32 = 4096;

/// Why a port is no longer served.
#[derive(Debug, thiserror::Error)]
#[error("cannot serve: {0}")]
pub struct ServeError(#[from] tonic::transport::Error);

/// The ports of a node.
#[derive(Debug)]
pub struct Listeners {
    /// The listeners at the member's address; at least one. If clients have a port of their own, these listeners refuse
    /// clients. The exception is BFT, where clients take part in the protocol.
    pub member: Vec<TcpListener>,
    /// The listeners that are only for clients and the operator.
    pub clients: Vec<TcpListener>,
    /// The listeners for the metrics and the health checks, without TLS.
    pub metrics: Vec<TcpListener>,
}

impl From<TcpListener> for Listeners {
    fn from(member: TcpListener) -> Self {
        Self { member: vec![member], clients: Vec::new(), metrics: Vec::new() }
    }
}

/// Serves peers, clients and control until `shutdown`. Calls in progress then have a moment to finish. If
/// the future is dropped instead, all connections break immediately. The future does not borrow the node, which may be
/// stopped or killed in the meantime.
pub fn serve(
    node: &Node,
    clients: ClientPolicy,
    listeners: impl Into<Listeners>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServeError>> {
    let handle = node.handle.clone();
    let listeners = listeners.into();
    let is_bft = handle.fault_model() == FaultModel::Byzantine;
    let is_shared = listeners.clients.is_empty() || is_bft;
    let accounts = MemberAccounts::default();
    let port = |listener, offers| {
        let is_client_url = offers == Offers::Clients && handle.is_static();
        let roles = if is_client_url { Roles::WithoutMembers } else { Roles::All };
        let acceptor = (offers != Offers::Metrics).then(|| node.replica.acceptor().recognising(roles));
        Port { listener, acceptor, offers, clients, accounts: accounts.clone(), gate: node.replica.gate() }
    };
    let kinds = [
        (listeners.member, if is_shared { Offers::All } else { Offers::Peers }),
        (listeners.clients, Offers::Clients),
        (listeners.metrics, Offers::Metrics),
    ];
    let ports =
        kinds.into_iter().flat_map(|(all, offers)| all.into_iter().map(move |it| port(it, offers))).collect();
    let backend = Backend::new(upstream::Upstream::Node(handle.clone()));
    let tasks = JoinSet::from_iter([check_for_corruption(handle.clone())]);
    let stop = watch::Sender::new(false);
    let routes = with_clients(node.replica.peer_routes(), &backend, &stop)
        .add_service(ControlServiceServer::new(Control { node: handle }));
    serve_routes(routes, backend, tasks, ports, stop, Box::pin(shutdown), DRAIN_TIMEOUT)
}

/// Serves the clients of a gateway until `shutdown`. Calls in progress then have `grace` to finish. Clients can use TLS
/// if `tls` is given.
pub async fn serve_gateway(
    config: GatewayConfig,
    tls: Option<ServerTls>,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
    grace: Duration,
) -> Result<(), ServeError> {
    let gateway = Gateway::new(config);
    let _following = JoinSet::from_iter([gateway.clone().follow_members()]);
    let backend = Backend::new(upstream::Upstream::Gateway(gateway));
    let stop = watch::Sender::new(false);
    let routes = with_clients(Routes::default(), &backend, &stop);
    let clients = if tls.as_ref().is_some_and(ServerTls::checks_callers) {
        ClientPolicy::Certificate
    } else {
        ClientPolicy::default()
    };
    let acceptor = tls.map(Acceptor::new);
    let ports = vec![Port {
        listener,
        acceptor,
        offers: Offers::All,
        clients,
        accounts: MemberAccounts::default(),
        gate: Gate::default(),
    }];
    serve_routes(routes, backend, JoinSet::new(), ports, stop, Box::pin(shutdown), grace).await
}

/// Adds services with etcd's limit for requests, and with gzip for clients that use it.
macro_rules! with_services {
    ($routes:expr, $max_bytes:expr, $($server:ident($service:expr)),+ $(,)?) => {
        $routes$(.add_service(
            $server::new($service)
                .max_decoding_message_size($max_bytes)
                .accept_compressed(CompressionEncoding::Gzip)
                .send_compressed(CompressionEncoding::Gzip)
        ))+
    };
}

/// Adds the services for clients. Streams of watches end when `stop` turns true.
fn with_clients(routes: Routes, backend: &Backend, stop: &watch::Sender<bool>) -> Routes {
    let maintenance = MaintenanceService::new(backend.clone());
    let routes = with_services!(
        routes,
        backend.settings.max_message_bytes(),
        KvServer(KvService { backend: backend.clone() }),
        AuthServer(AuthService { backend: backend.clone() }),
        LeaseServer(LeaseService::new(backend.clone())),
        LockServer(LockService { backend: backend.clone() }),
        ElectionServer(ElectionService::new(backend.clone())),
        WatchServer(WatchService::new(backend.clone(), stop.subscribe())),
        SessionServiceServer(SessionHandler { backend: backend.clone() }),
        MaintenanceServer(maintenance.clone()),
        ClusterServer(maintenance),
    );
    with_reflection(routes)
}

/// Serves the ports, and ends `tasks` when the ports close.
///
/// Neither generic nor `async`, so that the HTTP/2 server is compiled once, and with this crate's optimisation level.
fn serve_routes(
    routes: Routes,
    backend: Backend,
    tasks: JoinSet<()>,
    ports: Vec<Port>,
    stop: watch::Sender<bool>,
    shutdown: BoxFuture<'static, ()>,
    grace: Duration,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        let policy =
            PortPolicy { cluster_id: backend.cluster_id(), clients: ports[0].clients, offers: Offers::All };
        let activity = Arc::clone(&backend.activity);
        let port_router = PortRouter::new(policy, routes, backend);
        // Dropped at the end of this function, or with its future, which closes all connections.
        let (disconnect, disconnected) = watch::channel(false);
        let serve_each = |port: &Port,
                          connections: mpsc::Receiver<(ServerStream, ConnectionSlot)>,
                          windows| {
            let gate = port.gate.clone();
            let disconnected = disconnected.clone();
            let incoming = ReceiverStream::new(connections)
                .map(move |(stream, slot)| Connection::new(stream, slot, gate.clone(), disconnected.clone()))
                .map(Ok::<_, Infallible>);
            let mut stop = stop.subscribe();
            let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
            builder(windows).serve_with_incoming_shutdown(
                port_router.offering(port.offers),
                incoming,
                stopped,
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
                match end.map_err(JoinError::try_into_panic) {
                    Ok(end) => end?,
                    Err(Ok(panic)) => resume_unwind(panic),
                    // The runtime is shutting down.
                    Err(Err(_)) => {}
                }
            }
            Ok::<_, tonic::transport::Error>(())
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
        let end = tokio::select! {
            end = served => end,
            () = accepting => Ok(()),
        };
        drop((disconnect, tasks));
        Ok(end?)
    })
}

fn builder(windows: Windows) -> Server {
    Server::builder()
        // For calls over plain HTTP.
        .accept_http1(true)
        .max_concurrent_streams(windows.calls)
        .initial_stream_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
}

/// The queues that pass accepted connections to their servers. Members and the operator have servers of their own.
#[derive(Clone)]
struct AcceptQueues {
    members: mpsc::Sender<(ServerStream, ConnectionSlot)>,
    operator: mpsc::Sender<(ServerStream, ConnectionSlot)>,
    clients: mpsc::Sender<(ServerStream, ConnectionSlot)>,
}

/// A listening port, with the settings for its connections.
struct Port {
    listener: TcpListener,
    /// Performs TLS handshakes; `None` if connections cannot use TLS.
    acceptor: Option<Acceptor>,
    offers: Offers,
    clients: ClientPolicy,
    accounts: MemberAccounts,
    gate: Gate,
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
                Ok((stream, caller)) => {
                    let slot = slots.take(caller.ip()).await;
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

/// Passes a connection on after the first byte and any TLS handshake. If this takes too long, the connection is closed.
async fn open(
    stream: TcpStream,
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
            stream.peek(&mut [0]).await.ok().filter(|bytes| *bytes > 0)?;
            slot.throttle().open().await;
            let stream = prepare(stream).ok()?;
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

/// Disables batching of small packets, because responses are small and should be sent immediately. Lets the system find
/// out whether the other end still exists: HTTP/1.1, unlike HTTP/2, has no pings.
fn prepare(stream: TcpStream) -> io::Result<TcpStream> {
    // The caller may have gone by now.
    stream.take_error()?.map_or(Ok(()), Err)?;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL))?;
    Ok(stream)
}
