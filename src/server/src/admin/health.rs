//! Health checks for load balancers and supervisors: `/health` and `/version` over plain HTTP, in etcd's format, and
//! gRPC's standard health service.
//!
//! A node or gateway is healthy if a linearizable read through it succeeds. This means that it is running, and that a
//! quorum responds.

use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::corruption_check::CorruptionFlag;
use super::exposition::Metrics;
use super::metrics::{add_gateway, add_node};
use crate::backend::Backend;
use crate::backend::upstream::Upstream;
use crate::etcd::errors::wrong_data;
use crate::etcd::json_gateway::document;
use crate::etcd::version::VERSION;

/// How long the read may take. This is less than health checkers usually wait.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether the response to a `Watch` has changed.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Checks whether a port serves requests.
#[derive(Clone)]
pub(crate) struct HealthService {
    backend: Backend,
    data: CorruptionFlag,
}

impl HealthService {
    pub(crate) fn new(backend: Backend, data: CorruptionFlag) -> Self {
        Self { backend, data }
    }

    /// gRPC's standard health service.
    pub(crate) fn service(self) -> HealthServer<Self> {
        let gzip = CompressionEncoding::Gzip;
        HealthServer::new(self).accept_compressed(gzip).send_compressed(gzip)
    }

    /// Adds the endpoints for plain HTTP.
    pub(crate) fn with_http(self, router: Router) -> Router {
        let backend = self.backend.clone();
        router
            .route("/health", get(async move || self.health().await))
            .route("/version", get(async || document(StatusCode::OK, version().to_string())))
            .route("/metrics", get(async move |headers: HeaderMap| metrics_of(&backend, &headers).await))
    }

    async fn health(&self) -> Response {
        match self.check_read().await {
            Ok(()) => document(StatusCode::OK, json!({"health": "true"}).to_string()),
            Err(reason) => {
                let body = json!({"health": "false", "reason": reason});
                document(StatusCode::SERVICE_UNAVAILABLE, body.to_string())
            }
        }
    }

    /// Tries a linearizable read. The error says why it failed.
    async fn check_read(&self) -> Result<(), String> {
        if self.data.is_wrong() {
            return Err(wrong_data().message().to_owned());
        }
        match tokio::time::timeout(READ_TIMEOUT, self.backend.read_point()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err(format!("no successful read within {READ_TIMEOUT:?}")),
        }
    }

    async fn serving(&self) -> ServingStatus {
        if self.check_read().await.is_ok() { ServingStatus::Serving } else { ServingStatus::NotServing }
    }
}

async fn metrics_of(backend: &Backend, headers: &HeaderMap) -> Response {
    let mut metrics = Metrics::for_request(headers);
    match backend.upstream() {
        Upstream::Node(node) => {
            if let Err(error) = add_node(&mut metrics, node).await {
                return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response();
            }
        }
        Upstream::Gateway(gateway) => {
            add_gateway(&mut metrics, backend.has_leader().await, gateway.requests());
        }
    }
    metrics.into_response()
}

fn version() -> serde_json::Value {
    json!({"etcdserver": VERSION, "etcdcluster": VERSION, "consensusctl": env!("CARGO_PKG_VERSION")})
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
