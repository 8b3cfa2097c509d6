//! Health checks for load balancers and supervisors: `/health`, `/livez` and `/readyz` in the formats of etcd 3.6, and gRPC's
//! standard health service.
//!
//! A node is *live* if it can read its own state. It is *ready* if it can also read linearizably, and counts towards a quorum,
//! so that a rollout may stop the next one. It is *healthy* if there is no alarm, either.

use std::fmt::Write as _;
use std::time::Duration;

use axum::Router;
use axum::extract::RawQuery;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use consensusctl_telemetry::{NodeStatus, ProblemKind};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::exposition::Metrics;
use super::metrics::{add_node, add_port, add_requests};
use crate::backend::Backend;
use crate::backend::upstream::Upstream;
use crate::etcd::json_gateway::document;
use crate::etcd::version::{CLUSTER_VERSION, VERSION};

/// How long the read may take. This is less than health checkers usually wait.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether the response to a `Watch` has changed.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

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

/// Runs a step of a check, which has [`READ_TIMEOUT`].
async fn timely<T, E: ToString>(step: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    let result = tokio::time::timeout(READ_TIMEOUT, step).await;
    result
        .map_err(|_| format!("no successful read within {READ_TIMEOUT:?}"))?
        .map_err(|error| error.to_string())
}

/// Checks whether a port serves requests.
#[derive(Clone)]
pub(crate) struct HealthService {
    backend: Backend,
}

impl HealthService {
    pub(crate) fn new(backend: Backend) -> Self {
        Self { backend }
    }

    /// gRPC's standard health service.
    pub(crate) fn service(self) -> HealthServer<Self> {
        let gzip = CompressionEncoding::Gzip;
        HealthServer::new(self).accept_compressed(gzip).send_compressed(gzip)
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

    /// The status of the node; `None` for a gateway.
    async fn status(&self) -> Result<Option<NodeStatus>, String> {
        let Upstream::Node(node) = self.backend.upstream() else { return Ok(None) };
        let status = timely(node.status(false)).await?;
        Ok(Some(NodeStatus { measurements: timely(node.measurements()).await?, ..status }))
    }

    async fn probe(&self, checks: &[(&str, Check)], query: &str) -> (StatusCode, String) {
        let status = match self.status().await {
            Ok(status) => status,
            Err(why) => {
                return (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{} failed: {why}\n", checks[0].0));
            }
        };
        let (mut lines, mut is_ok) = (String::new(), true);
        for (name, check) in checks {
            if !is_excluded(query, name) {
                let _ = match self.run(*check, status.as_ref()).await.inspect_err(|_| is_ok = false) {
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

    /// With `serializable`, `/health` is used as a liveness probe, so it leaves out what a restart would not cure.
    async fn check_health(&self, query: &str) -> Result<(), String> {
        let is_local = values(query, "serializable").next() == Some("true");
        let status = self.status().await?;
        if let Some(NodeStatus { id, alarms, replica, .. }) = &status {
            // Unlike in etcd, the alarm of another member does not affect this one.
            if let Some(alarm) = alarms
                .iter()
                .find(|it| it.member.is_none_or(|member| member == *id) && !is_excluded(query, &it.name))
            {
                return Err(format!("ALARM {}", alarm.name));
            }
            if !is_local && replica.leader.is_none() {
                return Err("RAFT NO LEADER".to_owned());
            }
        }
        for (name, check) in if is_local { LIVE } else { READY } {
            if !matches!(check, Check::DataCorruption | Check::NonLearner) && !is_excluded(query, name) {
                let prefix = if name.ends_with("_read") { "RANGE ERROR:" } else { "" };
                self.run(*check, status.as_ref()).await.map_err(|why| format!("{prefix}{why}"))?;
            }
        }
        Ok(())
    }

    async fn run(&self, check: Check, status: Option<&NodeStatus>) -> Result<(), String> {
        if check == Check::LinearizableRead {
            return timely(async { self.backend.read_point().await.map_err(|why| why.message().to_owned()) })
                .await
                .map(drop);
        }
        let (Upstream::Node(node), Some(status)) = (self.backend.upstream(), status) else { return Ok(()) };
        let problem = |kinds: &[ProblemKind]| {
            status.problems().into_iter().find(|it| kinds.contains(&it.kind)).map(|it| it.text)
        };
        let failure = match check {
            Check::SerializableRead | Check::LinearizableRead => timely(node.inspect(|_| ())).await.err(),
            Check::DataCorruption => problem(&[ProblemKind::Corrupt, ProblemKind::DataDiffers])
                .map(|_| "alarm activated: CORRUPT".to_owned()),
            Check::NonLearner => status.replica.abstains.then(|| "this node does not vote".to_owned()),
            Check::Disk => problem(&[ProblemKind::StalledDisk, ProblemKind::FullDisk]),
            Check::Certificate => {
                node.credentials().time_left().0.is_zero().then(|| "its certificate has expired".to_owned())
            }
            Check::Shutdown => node.is_stopping().then(|| "this node is stopping".to_owned()),
        };
        failure.map_or(Ok(()), Err)
    }

    async fn serving(&self) -> ServingStatus {
        if self.probe(READY, "").await.0.is_success() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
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

/// The port is healthy or not as a whole. The only known names are the empty one, which means the whole server, and
/// that of etcd's KV.
fn check_name(request: &HealthCheckRequest) -> Result<(), Status> {
    match request.service.as_str() {
        "" | "etcdserverpb.KV" => Ok(()),
        other => Err(Status::not_found(format!(
            "unknown service `{other}`: use an empty name or `etcdserverpb.KV`"
        ))),
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, Status> {
        check_name(request.get_ref())?;
        Ok(tonic::Response::new(answer(self.serving().await)))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        check_name(request.get_ref())?;
        let (changes, stream) = mpsc::channel(1);
        let health = self.clone();
        tokio::spawn(async move {
            let mut last_sent = None;
            loop {
                let status = health.serving().await;
                if last_sent != Some(status) && changes.send(Ok(answer(status))).await.is_err() {
                    return;
                }
                last_sent = Some(status);
                tokio::select! {
                    () = tokio::time::sleep(WATCH_INTERVAL) => {}
                    () = changes.closed() => return,
                }
            }
        });
        Ok(tonic::Response::new(ReceiverStream::new(stream)))
    }
}
