//! Health checks for load balancers and supervisors: `/health`, `/livez` and `/readyz` in the formats of etcd 3.6, and gRPC's
//! standard health service.
//!
//! A node is *live* if it can read its own state. A node is *ready* if it also [keeps up](Availability) with the
//! cluster, reads linearizably, and counts towards a quorum, so that a rollout may stop the next node. A ready node is
//! *healthy* if there is no alarm.
//!
//! Anyone may ask. So each measurement is taken at most once a second, and all callers share it.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::RawQuery;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use consensusctl_coordination::{Availability, Obstacle};
use consensusctl_telemetry::{NodeStatus, ProblemKind};
use futures_util::stream::{BoxStream, StreamExt as _, repeat, unfold};
use serde_json::json;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::metrics::{add_node, add_port, add_requests};
use crate::admission::availability::AvailabilityMonitor;
use crate::api::version::{CLUSTER_VERSION, VERSION};
use crate::backend::Backend;
use crate::backend::upstream::Upstream;
use crate::etcd::json_gateway::document;
use crate::observe::exposition::Metrics;
use crate::observe::sampler::{Sample, Sampler};

/// How long the read of a health check may take. This is less than health checkers usually wait.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the callers of health checks share one measurement.
const INTERVAL: Duration = Duration::from_secs(1);

/// A condition for being live or ready. The first four are etcd's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    SerializableRead,
    LinearizableRead,
    DataCorruption,
    NonLearner,
    Disk,
    Certificate,
    Shutdown,
}

impl Check {
    /// The check that an obstacle makes fail.
    fn failed_by(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Corrupt => Self::DataCorruption,
            Obstacle::FullDisk | Obstacle::StalledDisk | Obstacle::Quarantined => Self::Disk,
            Obstacle::Behind | Obstacle::NoLeader | Obstacle::StalledFeed => Self::LinearizableRead,
        }
    }
}

const READY: &[(&str, Check)] = &[
    ("serializable_read", Check::SerializableRead),
    ("data_corruption", Check::DataCorruption),
    ("non_learner", Check::NonLearner),
    ("disk", Check::Disk),
    ("certificate", Check::Certificate),
    ("shutdown", Check::Shutdown),
    ("linearizable_read", Check::LinearizableRead),
];
const LIVE: &[(&str, Check)] = READY.split_at(1).0;

/// The values of a parameter in a query.
fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .filter(move |(key, _)| *key == name)
        .map(|(_, value)| value)
}

fn is_excluded(query: &str, name: &str) -> bool {
    values(query, "exclude").any(|excluded| excluded == name)
}

/// Runs a step of a check, with the time limit [`READ_TIMEOUT`].
async fn timely<T, E: ToString>(step: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    let result = tokio::time::timeout(READ_TIMEOUT, step).await;
    result
        .map_err(|_| format!("no successful read within {READ_TIMEOUT:?}"))?
        .map_err(|error| error.to_string())
}

/// The status of a node that has just read its own state, or the reason why it could not. A gateway has no status.
type OwnStatus = Result<Option<Arc<NodeStatus>>, String>;

async fn own_status(backend: &Backend) -> OwnStatus {
    let Upstream::Node(node) = backend.upstream() else { return Ok(None) };
    timely(node.inspect(|_| ())).await?;
    Ok(Some(Arc::new(timely(node.status(false)).await?)))
}

fn shared<T>(value: T) -> Sample<T> {
    Sample { value, valid_for: INTERVAL, continues: false }
}

/// Checks whether a port serves requests.
#[derive(Clone)]
pub(crate) struct HealthService {
    backend: Backend,
    monitor: Arc<AvailabilityMonitor>,
    status: Arc<Sampler<OwnStatus>>,
}

impl HealthService {
    /// Creates the health service of a port. Must be called within a tokio runtime.
    pub(crate) fn new(backend: Backend, monitor: Arc<AvailabilityMonitor>) -> Self {
        let samples =
            repeat(backend.clone()).then(|backend| async move { shared(own_status(&backend).await) });
        Self { backend, monitor, status: Arc::new(Sampler::start(samples.boxed(), false)) }
    }

    /// gRPC's standard health service.
    pub(crate) fn service(&self) -> HealthServer<GrpcHealth> {
        let samples = repeat(self.clone()).then(|health| async move { shared(health.serving().await) });
        let service = GrpcHealth(Sampler::start(samples.boxed(), false));
        let gzip = CompressionEncoding::Gzip;
        HealthServer::new(service).accept_compressed(gzip).send_compressed(gzip)
    }

    /// Adds the endpoints for plain HTTP.
    pub(crate) fn with_http(self, mut router: Router) -> Router {
        for (path, all) in [("/livez", LIVE), ("/readyz", READY)] {
            let singles = all.chunks(1).map(|one| (format!("{path}/{}", one[0].0), one));
            for (path, checks) in singles.chain([(path.to_owned(), all)]) {
                let this = self.clone();
                let probe = async move |RawQuery(query): RawQuery| {
                    this.probe(checks, &query.unwrap_or_default()).await
                };
                router = router.route(&path, get(probe));
            }
        }
        let backend = self.backend.clone();
        router
            .route(
                "/health",
                get(async move |RawQuery(query): RawQuery| self.health(&query.unwrap_or_default()).await),
            )
            .route("/version", get(async || document(StatusCode::OK, version().to_string())))
            .route("/metrics", get(async move |headers: HeaderMap| metrics_of(&backend, &headers).await))
    }

    async fn probe(&self, checks: &[(&str, Check)], query: &str) -> (StatusCode, String) {
        let status = match self.status.get().await {
            Ok(status) => status,
            Err(why) => {
                return (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{} failed: {why}\n", checks[0].0));
            }
        };
        let mut lines = String::new();
        let mut is_ok = true;
        for (name, check) in checks {
            if !is_excluded(query, name) {
                let _ = match self.run(*check, status.as_deref()).await.inspect_err(|_| is_ok = false) {
                    Ok(()) => writeln!(lines, "[+]{name} ok"),
                    Err(why) => writeln!(lines, "[-]{name} failed: {why}"),
                };
            }
        }
        match (is_ok, values(query, "verbose").next()) {
            (false, _) => (StatusCode::SERVICE_UNAVAILABLE, lines),
            (true, Some(_)) => (StatusCode::OK, lines + "ok\n"),
            (true, None) => (StatusCode::OK, "ok\n".to_owned()),
        }
    }

    async fn health(&self, query: &str) -> Response {
        let result = self.check_health(query).await;
        let code = if result.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        document(
            code,
            json!({"health": result.is_ok().to_string(), "reason": result.err().unwrap_or_default()})
                .to_string(),
        )
    }

    /// Runs the checks of `/health`. With `serializable`, `/health` is used as a liveness probe, so it leaves out what
    /// a restart would not cure.
    async fn check_health(&self, query: &str) -> Result<(), String> {
        let is_local = values(query, "serializable").next() == Some("true");
        let status = self.status.get().await?;
        if let Some(NodeStatus { id, alarms, .. }) = status.as_deref() {
            // Unlike in etcd, the alarm of another member does not affect this one.
            if let Some(alarm) = alarms
                .iter()
                .find(|it| it.member.is_none_or(|member| member == *id) && !is_excluded(query, &it.name))
            {
                return Err(format!("ALARM {}", alarm.name));
            }
            if !is_local && self.monitor.current().await.obstacles().contains(&Obstacle::NoLeader) {
                return Err("RAFT NO LEADER".to_owned());
            }
        }
        for (name, check) in if is_local { LIVE } else { READY } {
            if !matches!(check, Check::DataCorruption | Check::NonLearner) && !is_excluded(query, name) {
                let prefix = if name.ends_with("_read") { "RANGE ERROR:" } else { "" };
                self.run(*check, status.as_deref()).await.map_err(|why| format!("{prefix}{why}"))?;
            }
        }
        Ok(())
    }

    async fn run(&self, check: Check, status: Option<&NodeStatus>) -> Result<(), String> {
        if check == Check::LinearizableRead {
            return timely(self.read_cluster()).await;
        }
        let (Upstream::Node(node), Some(status)) = (self.backend.upstream(), status) else { return Ok(()) };
        let failure = match check {
            // A node that has a status has read its own state.
            Check::SerializableRead | Check::LinearizableRead => None,
            Check::DataCorruption => {
                let is_corruption = |kind| matches!(kind, ProblemKind::Corrupt | ProblemKind::DataDiffers);
                status
                    .problems()
                    .iter()
                    .any(|it| is_corruption(it.kind))
                    .then(|| "alarm activated: CORRUPT".to_owned())
            }
            Check::NonLearner => status.replica.abstains.then(|| "this node does not vote".to_owned()),
            Check::Disk => obstacle_to(check, &self.monitor.current().await),
            Check::Certificate => {
                node.credentials().time_left().0.is_zero().then(|| "its certificate has expired".to_owned())
            }
            Check::Shutdown => node.is_stopping().then(|| "this node is stopping".to_owned()),
        };
        failure.map_or(Ok(()), Err)
    }

    /// Checks that the server keeps up, and can read linearizably. A replica can often read although it does not keep
    /// up, for example while it is alone in a view change.
    async fn read_cluster(&self) -> Result<(), String> {
        if let Some(obstacle) = obstacle_to(Check::LinearizableRead, &self.monitor.current().await) {
            return Err(obstacle);
        }
        self.backend.recent_read_point().await.map(drop).map_err(|error| error.message().to_owned())
    }

    async fn serving(&self) -> ServingStatus {
        if self.probe(READY, "").await.0.is_success() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
}

/// The text of the first obstacle that makes a check fail.
fn obstacle_to(check: Check, availability: &Availability) -> Option<String> {
    availability.obstacles().iter().find(|it| Check::failed_by(**it) == check).map(Obstacle::to_string)
}

async fn metrics_of(backend: &Backend, headers: &HeaderMap) -> Response {
    let mut metrics = Metrics::for_request(headers);
    add_port(&mut metrics, backend.has_leader().await, &backend.activity);
    match backend.upstream() {
        Upstream::Node(node) => {
            if let Err(error) = add_node(&mut metrics, node).await {
                return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response();
            }
        }
        Upstream::Gateway(gateway) => add_requests(&mut metrics, gateway.requests()),
    }
    metrics.into_response()
}

fn version() -> serde_json::Value {
    json!({
        "etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION,
        "consensusctl": env!("CARGO_PKG_VERSION"),
    })
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// Refuses a health check of an unknown service. The only known names are that of etcd's KV, and the empty name for the
/// whole server. The port is healthy or not as a whole.
fn check_name(request: &HealthCheckRequest) -> Result<(), Status> {
    match request.service.as_str() {
        "" | "etcdserverpb.KV" => Ok(()),
        other => Err(Status::not_found(format!(
            "unknown service `{other}`: use an empty name or `etcdserverpb.KV`"
        ))),
    }
}

/// Serves `grpc.health.v1.Health`.
pub(crate) struct GrpcHealth(Sampler<ServingStatus>);

#[tonic::async_trait]
impl Health for GrpcHealth {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, Status> {
        check_name(request.get_ref())?;
        Ok(tonic::Response::new(answer(self.0.get().await)))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        check_name(request.get_ref())?;
        let changes = unfold((self.0.subscribe(), None), |(mut latest, sent)| async move {
            let status = (*latest.wait_for(|it| it.is_some() && *it != sent).await.ok()?)?;
            Some((Ok(answer(status)), (latest, Some(status))))
        });
        Ok(tonic::Response::new(changes.boxed()))
    }
}
