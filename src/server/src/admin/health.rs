//! Health checks for load balancers and supervisors: `/health`, `/livez` and `/readyz` in the formats of etcd 3.6, and gRPC's
//! standard health service.
//!
//! A node is *live* if it can read its own state. A node is *ready* if it also keeps up with the
//! cluster, reads linearizably, and counts towards a quorum, so that a rollout may stop the next node. A ready node is
//! *healthy* if there is no alarm.
//!
//! Anyone may ask. So each measurement is taken at most once a second, and all callers share it.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::extract::RawQuery;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::get;
use futures_util::stream::{BoxStream, StreamExt as _, repeat, unfold};
use serde_json::json;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::checks::{HealthCheck, ReplicaChecks, ReplicaHealth, obstacle_to, shared, timely};
use super::metrics::metrics_of;
use crate::api::version::{CLUSTER_VERSION, VERSION};
use crate::etcd::json_gateway::document;
use crate::observe::sampler::Sampler;
use crate::service::SharedService;

const READY: &[(&str, HealthCheck)] = &[
    ("serializable_read", HealthCheck::SerializableRead),
    ("data_corruption", HealthCheck::DataCorruption),
    ("non_learner", HealthCheck::NonLearner),
    ("disk", HealthCheck::Disk),
    ("certificate", HealthCheck::Certificate),
    ("shutdown", HealthCheck::Shutdown),
    ("linearizable_read", HealthCheck::LinearizableRead),
];
const LIVE: &[(&str, HealthCheck)] = READY.split_at(1).0;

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

/// Checks whether a port serves requests.
#[derive(Clone)]
pub(crate) struct HealthService {
    pub(crate) service: Arc<SharedService>,
    pub(crate) replica: Arc<dyn ReplicaChecks>,
}

impl HealthService {
    /// gRPC's standard health service.
    pub(crate) fn grpc(&self) -> HealthServer<GrpcHealth> {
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
        let service = Arc::clone(&self.service);
        router
            .route(
                "/health",
                get(async move |RawQuery(query): RawQuery| self.health(&query.unwrap_or_default()).await),
            )
            .route("/version", get(async || document(StatusCode::OK, version().to_string())))
            .route("/metrics", get(async move |headers: HeaderMap| metrics_of(&service, &headers).await))
    }

    async fn probe(&self, checks: &[(&str, HealthCheck)], query: &str) -> (StatusCode, String) {
        let health = match self.replica.read_state().await {
            Ok(health) => health,
            Err(why) => {
                return (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{} failed: {why}\n", checks[0].0));
            }
        };
        let mut lines = String::new();
        let mut is_ok = true;
        for (name, check) in checks {
            if !is_excluded(query, name) {
                let _ = match self.run(*check, &health).await.inspect_err(|_| is_ok = false) {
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

    /// Runs the checks of `/health`.
    ///
    /// The query parameter `serializable` turns `/health` into a liveness probe. Problems that a restart would not fix
    /// are then ignored.
    async fn check_health(&self, query: &str) -> Result<(), String> {
        let is_local = values(query, "serializable").next() == Some("true");
        let health = self.replica.read_state().await?;
        if let Some(alarm) = health.alarms.iter().find(|alarm| !is_excluded(query, alarm)) {
            return Err(format!("ALARM {alarm}"));
        }
        if !is_local && self.replica.lacks_leader().await {
            return Err("RAFT NO LEADER".to_owned());
        }
        for (name, check) in if is_local { LIVE } else { READY } {
            // As in etcd, a learner is healthy. A voter that does not vote yet is not.
            let is_waived = *check == HealthCheck::NonLearner && health.is_learner;
            if *check != HealthCheck::DataCorruption && !is_waived && !is_excluded(query, name) {
                let is_read = matches!(check, HealthCheck::SerializableRead | HealthCheck::LinearizableRead);
                let prefix = if is_read { "RANGE ERROR:" } else { "" };
                self.run(*check, &health).await.map_err(|why| format!("{prefix}{why}"))?;
            }
        }
        Ok(())
    }

    async fn run(&self, check: HealthCheck, health: &ReplicaHealth) -> Result<(), String> {
        let fail_if = |fails: bool, reason: &str| if fails { Err(reason.to_owned()) } else { Ok(()) };
        match check {
            // A replica whose health is known has read its own state.
            HealthCheck::SerializableRead => Ok(()),
            HealthCheck::LinearizableRead => timely(self.read_cluster()).await,
            HealthCheck::DataCorruption => fail_if(health.is_corrupt, "alarm activated: CORRUPT"),
            HealthCheck::NonLearner => fail_if(health.abstains, "this node does not vote"),
            HealthCheck::Disk => self.replica.check_disk().await,
            HealthCheck::Certificate => {
                fail_if(self.replica.has_expired_certificate(), "its certificate has expired")
            }
            HealthCheck::Shutdown => fail_if(self.replica.is_stopping(), "this node is stopping"),
        }
    }

    /// Checks that the server keeps up with the cluster, and that a linearizable read succeeds.
    ///
    /// The read alone would not be enough. For example, a replica that is alone in a view change can often still read.
    async fn read_cluster(&self) -> Result<(), String> {
        if let Some(obstacle) =
            obstacle_to(HealthCheck::LinearizableRead, &self.service.availability.current().await)
        {
            return Err(obstacle);
        }
        self.service.upstream.read_points.recent().await.map(drop).map_err(|error| error.message().to_owned())
    }

    async fn serving(&self) -> ServingStatus {
        if self.probe(READY, "").await.0.is_success() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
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
