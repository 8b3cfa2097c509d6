//! Assembles the layers to a server: [`serve`] for a node, and [`serve_gateway`] for a gateway.
//!
//! Only this module decides between node and gateway. It chooses the upstream, the limits, the health checks, the
//! additional services and the ports.

use std::sync::Arc;
use std::time::Duration;

use axum::routing::any;
use consensusctl_client::proto::pb::control::control_service_server::ControlServiceServer;
use consensusctl_client::proto::pb::etcdserverpb::auth_server::AuthServer;
use consensusctl_client::proto::pb::etcdserverpb::cluster_server::ClusterServer;
use consensusctl_client::proto::pb::etcdserverpb::kv_server::KvServer;
use consensusctl_client::proto::pb::etcdserverpb::lease_server::LeaseServer;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_server::MaintenanceServer;
use consensusctl_client::proto::pb::session::session_service_server::SessionServiceServer;
use consensusctl_client::proto::pb::v3electionpb::election_server::ElectionServer;
use consensusctl_client::proto::pb::v3lockpb::lock_server::LockServer;
use consensusctl_core::FaultModel;
use consensusctl_net::Listener;
use consensusctl_net::tls::{ClientPolicy, Roles, ServerTls};
use consensusctl_net::transport::{Acceptor, Gate};
use consensusctl_telemetry::Sockets;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;

use crate::admin::checks::{NoReplica, NodeChecks};
use crate::admin::control::Control;
use crate::admin::reflection::with_reflection;
use crate::admission::Admission;
use crate::admission::connection_slots::call_memory;
use crate::admission::members::MemberAccounts;
use crate::admission::work::{MAX_CALLS, MAX_CALLS_BFT, Work};
use crate::api::settings::ApiSettings;
use crate::etcd::auth::AuthService;
use crate::etcd::election::ElectionService;
use crate::etcd::kv::KvService;
use crate::etcd::lease::LeaseService;
use crate::etcd::lock::LockService;
use crate::etcd::maintenance::MaintenanceService;
use crate::etcd::session::SessionHandler;
use crate::etcd::watch::WatchService;
use crate::listener::middleware::Offers;
use crate::listener::{Port, ServerParts, serve_ports};
use crate::node::Node;
use crate::node::lost_writes::report_lost_writes;
use crate::node::revocations::share_revocations;
use crate::service::SharedService;
use crate::upstream::gateway::GatewayUpstream;
use crate::upstream::gateway::forwarder::{GatewayConfig, follow_members};
use crate::upstream::node::NodeUpstream;

/// How long calls in progress may continue when a node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2500);

/// The ports of a node. `L` is a listener, or its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listeners<L = Listener>(pub Vec<(PortKind, L)>);

fn sockets_of(listeners: &[(PortKind, Listener)]) -> Sockets {
    let of = |kinds: [PortKind; 2]| {
        listeners
            .iter()
            .filter(|(kind, _)| kinds.contains(kind))
            .filter_map(|(_, it)| it.tcp_address())
            .collect()
    };
    Sockets {
        peers: of([PortKind::Member, PortKind::OpenMember]),
        clients: of([PortKind::Clients, PortKind::PlainClients]),
    }
}

/// Whom a port of a node serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortKind {
    /// The member's address. If clients have a port of their own, this port refuses clients. The exception is BFT, where
    /// clients take part in the protocol.
    Member,
    /// A member's address at which every caller counts as a member, as at an `http` peer URL of etcd.
    OpenMember,
    /// Clients and the operator, subject to the node's [`ClientPolicy`].
    Clients,
    /// Clients and the operator, who need no TLS.
    PlainClients,
    /// The metrics and the health checks, subject to the node's [`ClientPolicy`].
    Metrics,
    /// The metrics and the health checks, without TLS.
    PlainMetrics,
}

impl From<TcpListener> for Listeners {
    fn from(member: TcpListener) -> Self {
        Self(vec![(PortKind::Member, member.into())])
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
) -> BoxFuture<'static, ()> {
    let handle = node.handle.clone();
    let Listeners(listeners) = listeners.into();
    handle.report_sockets(sockets_of(&listeners));
    let is_bft = handle.fault_model() == FaultModel::Byzantine;
    let has_client_port =
        listeners.iter().any(|(kind, _)| matches!(kind, PortKind::Clients | PortKind::PlainClients));
    let at_member = if has_client_port && !is_bft { Offers::Peers } else { Offers::All };
    let client_roles = if handle.etcd_mode().is_some() { Roles::WithoutMembers } else { Roles::All };
    let accounts = MemberAccounts::default();
    let port = |(kind, listener)| {
        let (offers, roles, clients) = match kind {
            PortKind::Member => (at_member, Some(Roles::All), clients),
            PortKind::OpenMember => (at_member, Some(Roles::AnyoneAsMember), clients),
            PortKind::Clients => (Offers::Clients, Some(client_roles), clients),
            PortKind::PlainClients => (Offers::Clients, Some(client_roles), ClientPolicy::Optional),
            PortKind::Metrics => (Offers::Metrics, Some(client_roles), clients),
            PortKind::PlainMetrics => (Offers::Metrics, None, ClientPolicy::Optional),
        };
        let acceptor = roles.map(|roles| node.replica.acceptor().recognising(roles));
        Port { listener, acceptor, offers, clients, accounts: accounts.clone(), gate: node.replica.gate() }
    };
    let ports = listeners.into_iter().map(port).collect();

    let work = if is_bft {
        copying_values(Work::new(MAX_CALLS_BFT, false), &handle.api_settings())
    } else {
        Work::new(MAX_CALLS, false)
    };
    let admission = Arc::new(Admission::new(work));
    handle.report_usage_of(&admission);
    let upstream = Arc::new(NodeUpstream::start(handle.clone(), admission.work.clone()));
    let service =
        SharedService::start(upstream, admission, handle.api_settings(), Arc::clone(handle.activity()));
    let replica = Arc::new(NodeChecks::new(handle.clone(), Arc::clone(&service)));
    let mut tasks = JoinSet::from_iter([report_lost_writes(handle.clone())]);
    if handle.etcd_mode().is_none() {
        tasks.spawn(share_revocations(handle.clone()));
    }
    let stop = watch::Sender::new(false);
    let routes = with_clients(node.replica.peer_routes(), &service, &stop)
        .add_service(ControlServiceServer::new(Control { node: handle }));
    let monitoring = service.availability.stop_on_drop();
    let server = ServerParts { service, routes, replica, tasks, stop };
    let serving = serve_ports(server, ports, Box::pin(shutdown), DRAIN_TIMEOUT);
    Box::pin(async move {
        serving.await;
        drop(monitoring);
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
) {
    let _following = JoinSet::from_iter([follow_members(config.watcher.clone(), config.cluster_id)]);
    let settings = config.settings;
    let admission =
        Arc::new(Admission::new(copying_values(Work::new(MAX_CALLS, config.orders_reads()), &settings)));
    let upstream = Arc::new(GatewayUpstream::start(config, admission.work.clone()));
    let service = SharedService::start(upstream, admission, settings, Arc::default());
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
        listener: listener.into(),
        acceptor,
        offers: Offers::All,
        clients,
        accounts: MemberAccounts::default(),
        gate: Gate::default(),
    }];
    let server = ServerParts { service, routes, replica: Arc::new(NoReplica), tasks: JoinSet::new(), stop };
    serve_ports(server, ports, Box::pin(shutdown), grace).await;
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
        SessionServiceServer(SessionHandler { service: Arc::clone(service) }),
        MaintenanceServer(maintenance.clone()),
        ClusterServer(maintenance),
    );
    let watches = WatchService { service: Arc::clone(service), stopped: stop.subscribe() };
    let watch = any(move |request| watches.serve(request));
    with_reflection(routes.into_axum_router().route(WatchService::PATH, watch).into())
}

/// The lanes of a server whose commands return copies of values, which can be as large as requests.
fn copying_values(work: Work, settings: &ApiSettings) -> Work {
    work.copying_values(settings.max_request_bytes, call_memory())
}
