//! The supervisor's metrics: what no single node can report, such as the health of the whole cluster and nodes that are
//! down.
//!
//! They have a port of their own, on loopback. The web UI's port would not do: its token changes with every run and
//! allows breaking the cluster, and it refuses other users of the machine, such as the one that runs Prometheus.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use consensusctl_server::Metrics;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use crate::{ClusterStatus, DiskFault, Error, Info, NodeInfo, NodeState, Result, Supervisor, listen};

/// Opens the port for the metrics.
pub(crate) fn bind(port: u16) -> Result<TcpListener> {
    let listener = listen("the supervisor", &format!("127.0.0.1:{port}"), "--metrics-port PORT")?;
    let listener = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener));
    listener.map_err(|error| Error::io(format!("cannot serve metrics on port {port}"), &error))
}

/// Serves the metrics until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, supervisor: Arc<Supervisor>) {
    // Scrapes are serialized, so that many callers cannot keep the nodes busy.
    let turn = Arc::new(Mutex::new(()));
    let scrape = move |headers: HeaderMap| async move {
        let _turn = turn.lock().await;
        let info = supervisor.info();
        let mut metrics = Metrics::for_request(&headers);
        // A new collector each time, because the certificates may have been replaced.
        let status = supervisor.collector().collect(&info.clone().into(), false).await;
        add_cluster(&mut metrics, &info, &status);
        metrics
    };
    let routes = Router::new()
        .route("/metrics", get(scrape))
        .fallback(async || (StatusCode::NOT_FOUND, "this port serves only GET /metrics\n"));
    if let Err(error) = axum::serve(listener, routes).await {
        tracing::warn!(%error, "metrics are no longer served");
    }
}

fn add_cluster(metrics: &mut Metrics, info: &Info, status: &ClusterStatus) {
    metrics.gauge("consensusctl_cluster_healthy", "Whether the cluster has no fault", status.healthy);
    metrics.gauge(
        "consensusctl_cluster_leader",
        "The leader that a quorum follows, or 0",
        status.leader.map_or(0, |leader| leader.0),
    );
    metrics.gauge(
        "consensusctl_cluster_available",
        "Whether the cluster is healthy or degraded",
        status.tolerates_more.is_some(),
    );
    metrics.gauge(
        "consensusctl_cluster_tolerates_more",
        "How many more faults the cluster tolerates",
        status.tolerates_more.unwrap_or(0),
    );
    let nodes = |is: &dyn Fn(&NodeInfo) -> bool| info.nodes.iter().filter(|node| is(node)).count() as u64;
    let by_state = [NodeState::Running, NodeState::Paused, NodeState::Stopped, NodeState::Failed]
        .map(|state| (state.name(), nodes(&|node| node.state == state)));
    metrics.gauges("consensusctl_cluster_nodes", "Nodes in each state", "state", &by_state);
    let faults = [
        ("partition", u64::from(!info.partition.is_healed())),
        ("link", info.links.len() as u64),
        ("disk", nodes(&|node| node.disk != DiskFault::Ok)),
        ("attack", nodes(&|node| node.malicious.is_some())),
    ];
    metrics.gauges("consensusctl_cluster_faults", "Injected faults", "kind", &faults);
}
