//! Assembles the layers to a server: [`serve`] for a node, and [`serve_gateway`] for a gateway.
//!
//! Only this module decides between node and gateway. It chooses the upstream, the limits, the health checks, the
//! additional services and the ports.

use std::sync::Arc;
use std::time::Duration;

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
use consensusctl_net::tls::{ClientPolicy, Roles, ServerTls};
use consensusctl_net::transport::{Acceptor, Gate};
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;

use crate::admin::checks::{NoReplica, NodeChecks};
use crate::admin::control::Control;
use crate::admin::reflection::with_reflection;
use crate::admission::members::MemberAccounts;
use crate::admission::queues::{MAX_EXECUTING, MAX_EXECUTING_BFT, Queues};
use crate::etcd::auth::AuthService;
use crate::etcd::election::ElectionService;
use crate::etcd::kv::KvService;
use crate::etcd::lease::LeaseService;
use crate::etcd::lock::LockService;
use crate::etcd::maintenance::MaintenanceService;
use crate::etcd::session::SessionHandler;
use crate::etcd::watch::WatchService;
use crate::listener::middleware::Offers;
use crate::listener::{Port, ServeError, ServerParts, serve_ports};
use crate::node::Node;
use crate::node::corruption_check::check_for_corruption;
use crate::service::SharedService;
use crate::upstream::gateway::GatewayUpstream;
use crate::upstream::gateway::forwarder::{GatewayConfig, follow_members};
use crate::upstream::node::NodeUpstream;

/// How long calls in progress may continue when a node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2500);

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
///
/// The limits on requests, streams and logins apply per call of this function: all of `listeners` share them.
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

    let queues = Arc::new(Queues::new(if is_bft { MAX_EXECUTING_BFT } else { MAX_EXECUTING }));
    let upstream = Arc::new(NodeUpstream::start(handle.clone(), Arc::clone(&queues)));
    let service =
        SharedService::start(upstream, queues, handle.api_settings(), Arc::clone(handle.activity()));
    let replica = Arc::new(NodeChecks::new(handle.clone(), Arc::clone(&service)));
    let tasks = JoinSet::from_iter([check_for_corruption(handle.clone())]);
    let stop = watch::Sender::new(false);
    let routes = with_clients(node.replica.peer_routes(), &service, &stop)
        .add_service(ControlServiceServer::new(Control { node: handle }));
    let monitoring = service.availability.stop_on_drop();
    let server = ServerParts { service, routes, replica, tasks, stop };
    let serving = serve_ports(server, ports, Box::pin(shutdown), DRAIN_TIMEOUT);
    Box::pin(async move {
        let result = serving.await;
        drop(monitoring);
        result
    })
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
    let _following = JoinSet::from_iter([follow_members(config.watcher.clone(), config.cluster_id)]);
    let settings = config.settings;
    let queues = Arc::new(Queues::new(MAX_EXECUTING));
    let upstream = Arc::new(GatewayUpstream::start(config, Arc::clone(&queues)));
    let service = SharedService::start(upstream, queues, settings, Arc::default());
    let _monitoring = service.availability.stop_on_drop();
    let stop = watch::Sender::new(false);
    let routes = with_clients(Routes::default(), &service, &stop);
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
    let server = ServerParts { service, routes, replica: Arc::new(NoReplica), tasks: JoinSet::new(), stop };
    serve_ports(server, ports, Box::pin(shutdown), grace).await
}

/// Adds gRPC services to `$routes`. Each service supports gzip and limits request messages to `$max_bytes`.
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
fn with_clients(routes: Routes, service: &Arc<SharedService>, stop: &watch::Sender<bool>) -> Routes {
    let maintenance = MaintenanceService { service: Arc::clone(service) };
    let routes = with_services!(
        routes,
        service.settings.max_message_bytes(),
        KvServer(KvService { service: Arc::clone(service) }),
        AuthServer(AuthService { service: Arc::clone(service) }),
        LeaseServer(LeaseService::new(Arc::clone(service))),
        LockServer(LockService { service: Arc::clone(service) }),
        ElectionServer(ElectionService::new(Arc::clone(service))),
        WatchServer(WatchService { service: Arc::clone(service), stopped: stop.subscribe() }),
        SessionServiceServer(SessionHandler { service: Arc::clone(service) }),
        MaintenanceServer(maintenance.clone()),
        ClusterServer(maintenance),
    );
    with_reflection(routes)
}
