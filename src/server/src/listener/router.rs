//! [`PortRouter`]: passes the requests of a port to the fast path, or through the middleware to their services.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_net::tls::ClientPolicy;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::codegen::Service as _;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::calls::Spawner;
use super::early_response::{may_be_discarded, serve_to_the_end};
use super::fast_path::{RequestBody, encode, encode_apart, read_message, respond, respond_in_parts};
use super::middleware::{
    Offers, PortPolicy, as_in_etcd, is_answer, is_plain_grpc, not_served, serve_admitted, supervise,
};
use super::streams::limit_streams;
use crate::admin::health::HealthService;
use crate::admin::reflection::MAX_QUERY_BYTES;
use crate::admission::connection_info::ConnectionInfo;
use crate::admission::memory::call_bytes;
use crate::admission::result_queue::RoomSlot;
use crate::etcd::json_gateway::with_json;
use crate::etcd::large_reads::{LargeRead, needs_pages};
use crate::etcd::unary::UnaryCall;
use crate::service::SharedService;
use crate::service::availability::needs_of;

type Responding = BoxFuture<'static, Response>;

/// All services of a port. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PortRouter(Arc<Services>);

#[derive(Clone)]
struct Services {
    policy: PortPolicy,
    service: Arc<SharedService>,
    router: Router,
}

impl PortRouter {
    /// Serves `routes`, the health checks, and etcd's API over plain HTTP.
    pub(crate) fn new(
        policy: PortPolicy,
        routes: Routes,
        health: HealthService,
        service: Arc<SharedService>,
    ) -> Self {
        let for_calls = Arc::clone(&service);
        let answer = move |request: Request<Body>, next: Next| {
            let call = for_calls.activity.calls.begin(request.uri().path());
            let admission = Arc::clone(&for_calls.admission);
            let limited = |request| limit_streams(admission, request, next);
            supervise(call, Arc::clone(&for_calls), request, |request| as_in_etcd(request, limited))
        };
        let routes = routes.add_service(health.grpc().max_decoding_message_size(MAX_QUERY_BYTES));
        let grpc = routes.into_axum_router().layer(from_fn(answer));
        let api = if service.settings.json {
            with_json(&grpc, service.settings.max_message_bytes(), &service.admission.work)
        } else {
            grpc
        };
        let all_pages = health.with_http(api).fallback(not_served);
        Self(Arc::new(Services { policy, service, router: all_pages }))
    }

    /// A copy of this router for a port that serves what `offers` says, to the callers that `clients` admits.
    pub(crate) fn offering(&self, offers: Offers, clients: ClientPolicy) -> Self {
        Self(Arc::new(Services {
            policy: PortPolicy { clients, offers, ..self.0.policy },
            ..Services::clone(&self.0)
        }))
    }

    /// The router for the requests of one `connection`, whose calls `spawner` runs.
    pub(super) fn for_connection(
        self,
        connection: ConnectionInfo,
        spawner: Spawner,
    ) -> Arc<ConnectionRouter> {
        Arc::new(ConnectionRouter { port: self.0, connection, spawner })
    }
}

/// A port's services, and the connection whose requests they serve.
pub(super) struct ConnectionRouter {
    port: Arc<Services>,
    connection: ConnectionInfo,
    spawner: Spawner,
}

impl ConnectionRouter {
    /// Serves a request.
    pub(super) fn call(self: &Arc<Self>, request: Request<RequestBody>) -> Responding {
        let router = Arc::clone(self);
        if !may_be_discarded(&request) {
            return router.dispatch(request);
        }
        let memory = self.connection.memory.clone();
        Box::pin(async move { serve_to_the_end(request, &memory, |request| router.dispatch(request)).await })
    }

    /// Passes a request to its handler, unless this port's policy refuses it.
    ///
    /// A plain gRPC call that is a [`UnaryCall`] takes a fast path that bypasses the general router.
    fn dispatch(self: Arc<Self>, request: Request<RequestBody>) -> Responding {
        if let Some(refusal) = self.port.policy.refusal(&request, &self.connection.caller) {
            return Box::pin(std::future::ready(refusal));
        }
        let path = request.uri().path();
        if !is_plain_grpc(&request) {
            return self.route(request);
        }
        match path.strip_prefix("/etcdserverpb.") {
            Some("KV/Put") => Box::pin(self.take_fast_path::<pb::PutRequest>(request)),
            Some("KV/Range") => Box::pin(self.take_fast_path::<pb::RangeRequest>(request)),
            Some("KV/Txn") => Box::pin(self.take_fast_path::<pb::TxnRequest>(request)),
            Some("KV/DeleteRange") => Box::pin(self.take_fast_path::<pb::DeleteRangeRequest>(request)),
            Some("Lease/LeaseGrant") => Box::pin(self.take_fast_path::<pb::LeaseGrantRequest>(request)),
            Some("Lease/LeaseRevoke") => Box::pin(self.take_fast_path::<pb::LeaseRevokeRequest>(request)),
            Some("Lease/LeaseTimeToLive") => {
                Box::pin(self.take_fast_path::<pb::LeaseTimeToLiveRequest>(request))
            }
            _ => self.route(request),
        }
    }

    /// Serves a request through the middleware and the gRPC library, instead of the fast path.
    fn route(&self, request: Request<RequestBody>) -> Responding {
        let Self { port, connection, spawner } = self;
        let mut router = port.router.clone();
        let serve = move |request: Request<Body>| router.call(request).map(|Ok(response)| response);
        Box::pin(serve_admitted(
            Arc::clone(&port.service),
            connection.clone(),
            spawner.clone(),
            request.map(Body::new),
            serve,
        ))
    }

    /// Takes the [fast path](super::fast_path) if the call allows it.
    async fn take_fast_path<C: UnaryCall>(self: Arc<Self>, request: Request<RequestBody>) -> Response {
        let (mut parts, body) = request.into_parts();
        let connection = &self.connection;
        let mut held = connection.memory.hold(call_bytes(&parts.uri, &parts.headers));
        let call = match read_message::<C>(body, &mut held).await {
            Ok(call) => call,
            Err(body) => {
                drop(held);
                return self.route(Request::from_parts(parts, body)).await;
            }
        };
        let service = &self.port.service;
        let counted =
            service.activity.calls.begin(parts.uri.path()).expect("the methods of etcd are counted");
        counted.method.received_bytes.fetch_add(call.encoded_len() as u64, Relaxed);
        let needs = needs_of(parts.uri.path(), &parts.headers);
        if !service.availability.is_open_to(needs)
            && let Err(refusal) = Box::pin(service.availability.admit(needs, &parts.headers)).await
        {
            counted.end(refusal.code());
            return refuse(refusal, connection);
        }
        let metadata = MetadataMap::from_headers(std::mem::take(&mut parts.headers));
        let room_slot = RoomSlot::default();
        let caller = service.caller_with(&metadata, Some(connection)).with_room_slot(Some(room_slot.clone()));
        let range = call.as_range().cloned();
        let permit = if range.is_some() { connection.throttle.begin_range().await } else { None };
        let answer = call.execute(service, &caller, &metadata).await;
        let room = room_slot.take();
        let response = match (answer, range) {
            (Ok(response), _) => {
                let encoded = match room {
                    Some(_) => encode_apart(response, room).await,
                    None => Ok((encode(&response), None)),
                };
                encoded
                    .map(|((length, data), room)| (length, respond(data, room, (held, permit), connection)))
            }
            (Err(status), Some(range)) if needs_pages(&status, &metadata) => {
                drop(room);
                let room = Box::pin(connection.memory.reserve_for_pages()).await;
                let encoded =
                    Box::pin(async { LargeRead::new(range, service, &caller, &metadata)?.encode().await })
                        .await;
                encoded.map(|(length, parts)| {
                    (length, respond_in_parts(length, parts, room, (held, permit), connection))
                })
            }
            (Err(status), _) => Err(status),
        };
        counted.method.sent_bytes.fetch_add(response.as_ref().map_or(0, |(bytes, _)| *bytes as u64), Relaxed);
        counted.end(response.as_ref().map_or_else(Status::code, |_| Code::Ok));
        response.map_or_else(|status| refuse(status, connection), |(_, response)| response)
    }
}

fn refuse(status: Status, connection: &ConnectionInfo) -> Response {
    let response = status.into_http();
    if is_answer(&response) {
        connection.throttle.on_answer();
    }
    response
}
