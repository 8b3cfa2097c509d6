//! Middleware: the checks before a service, and etcd's form of the response after it. The fast path passes only
//! through [`PortPolicy`].

use std::future::pending;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, ready};

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST, HeaderMap, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use consensusctl_client::proto::CLUSTER;
use consensusctl_core::transport::Subject;
use consensusctl_net::tls::{ClientPolicy, PeerIdentity};
use futures_util::stream::poll_fn;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::calls::Spawner;
use crate::admission::connection_info::ConnectionInfo;
use crate::admission::cpu_offload::serve_offloaded;
use crate::admission::memory::{count_backlog, count_link, count_request, count_response, may_be_shed};
use crate::admission::result_queue::RoomSlot;
use crate::api::errors::{invalid_message, other_cluster};
use crate::api::frames::{ENCODING, failure};
use crate::api::is_for_peers;
use crate::etcd::json_gateway::{error_response, is_json, metadata_of};
use crate::observe::calls::{CountedCall, UNARY};
use crate::service::SharedService;
use crate::service::availability::needs_of;

/// The header that names the compressions which a caller accepts for responses.
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";

/// The health checks, which need no client certificate.
const OPEN_TO_ALL: [&str; 5] = ["/health", "/livez", "/readyz", "/version", "/grpc.health.v1.Health/"];

/// The beginning of the paths of handshakes, probes and heartbeats.
const LINK_SERVICE: &str = "/consensusctl.link.";

/// The call with which a gateway asks a node for the revoked certificates.
const GET_REVOCATIONS: &str = "/consensusctl.control.v1.ControlService/GetRevocations";

/// The limit on unread request data buffered for one stream, as a multiple of the maximum message size.
const BACKLOG_MESSAGES: usize = 4;

/// Which services a listening port offers, and to whom.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offers {
    All,
    /// The port offers all services, but only to cluster members and the operator.
    Peers,
    /// The port offers all services except those that carry the consensus protocol's messages.
    Clients,
    /// The metrics and the health checks.
    Metrics,
}

/// The rules that decide whose requests a port accepts.
#[derive(Clone, Copy)]
pub(crate) struct PortPolicy {
    /// The cluster that the port belongs to; 0 if that is unknown.
    pub(crate) cluster_id: u64,
    pub(crate) clients: ClientPolicy,
    pub(crate) offers: Offers,
}

impl PortPolicy {
    /// Checks who sends a request and to whom. Returns the response if the request is refused.
    pub(crate) fn refusal<B>(self, request: &Request<B>, caller: &PeerIdentity) -> Option<Response> {
        let Self { cluster_id, clients, offers } = self;
        if !is_from_here(request.headers()) {
            let text = "requests from web pages are accepted only if the page was loaded from this port, at an IP address \
                         or at localhost\n";
            return Some((StatusCode::FORBIDDEN, text).into_response());
        }
        // A client's configuration may contain a wrong address.
        let meant =
            request.headers().get(CLUSTER).and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
        if let Some(meant) = meant.filter(|id| *id != cluster_id && cluster_id != 0) {
            return Some(other_cluster(cluster_id, meant).into_http());
        }
        let why = match (offers, request.uri().path()) {
            (Offers::Metrics, path) if path != "/metrics" => {
                "this port serves only /metrics, /health, /livez, /readyz and /version"
            }
            (Offers::Peers, _) if caller.subject().is_none() => {
                "this port is for peers: connect to the member's client_address"
            }
            (Offers::Clients, path) if is_for_peers(path) => {
                "this port is for clients: connect to the member's address"
            }
            _ => clients.check(caller).err()?,
        };
        let is_open = OPEN_TO_ALL.iter().any(|path| request.uri().path().starts_with(path));
        (!is_open).then(|| refuse(why, request.headers()))
    }
}

/// Serves a request unless it is refused for lack of memory, and counts the memory of the request and its response towards
/// their connection. Also tells the service which connection the request came from.
///
/// The path decides whether the body is measured as gRPC or as JSON. The content type is not trusted for that.
pub(super) async fn serve_admitted<F>(
    service: Arc<SharedService>,
    connection: ConnectionInfo,
    spawner: Spawner,
    mut request: Request,
    serve: impl FnOnce(Request) -> F,
) -> Response
where
    F: Future<Output = Response> + Send + 'static,
{
    request.extensions_mut().insert(connection.clone());
    // The library looks for this type when it is asked for the caller's address.
    request.extensions_mut().insert(connection.caller.addresses.clone());
    request.extensions_mut().insert(connection.caller.clone());
    let is_json = is_json(request.uri().path());
    let is_for_peers = is_for_peers(request.uri().path());
    if may_be_shed(&request)
        && (is_json || is_grpc(request.headers()))
        && let Err(refusal) = connection.memory.admit_call(0)
    {
        if let Some(counted) = service.activity.calls.begin(request.uri().path()) {
            counted.end(refusal.code());
        }
        return if is_json { error_response(&refusal) } else { refusal.into_http() };
    }
    let max_bytes = service.settings.max_message_bytes();
    // The transport limits the backlog of its lanes.
    let is_lane = is_for_peers && !request.uri().path().starts_with(LINK_SERVICE);
    if !is_lane {
        request = count_backlog(request, BACKLOG_MESSAGES * max_bytes, &connection.memory, &spawner);
    }
    if is_for_peers && matches!(connection.caller.subject(), Some(Subject::Node(_))) {
        return count_link(request, &connection.memory, serve).await;
    }
    let headers = request.headers();
    let metadata = if is_json { metadata_of(headers) } else { MetadataMap::from_headers(headers.clone()) };
    let caller = service.caller_with(&metadata, Some(&connection));
    // A PBFT client proves its key before its stream is read.
    let is_known = is_for_peers || connection.caller.is(Subject::Operator);
    let authenticated =
        async move { if is_known { Ok(()) } else { service.identify(&caller).await.map(drop) } };
    let room_slot = RoomSlot::default();
    request.extensions_mut().insert(room_slot.clone());
    let (request, call) = count_request(request, !is_json, max_bytes, &connection.memory, authenticated);
    if is_compressed(&request) {
        connection.throttle.on_compressed_call();
    }
    let response =
        if is_compressed(&request) { serve_offloaded(serve(request)).await } else { serve(request).await };
    if is_answer(&response) {
        connection.throttle.on_answer();
    }
    response.map(|body| count_response(body, room_slot.take(), call, &connection))
}

/// Whether a response shows that the call was legitimate, so that its connection need no longer be throttled.
///
/// This is true for a successful plain HTTP response, and for an error about the cluster's state. A successful gRPC
/// call counts later instead, when the client receives its messages.
pub(crate) fn is_answer(response: &Response) -> bool {
    if !is_grpc(response.headers()) {
        return response.status().is_success()
            || response.extensions().get().is_some_and(|code| is_outcome(*code));
    }
    code_in(response.headers()).is_some_and(is_outcome)
}

/// Whether an error is about the state of the cluster, and not about the call or its caller.
fn is_outcome(code: Code) -> bool {
    use Code::{AlreadyExists, NotFound, OutOfRange, Unavailable, Unknown};
    matches!(code, NotFound | AlreadyExists | OutOfRange | Unavailable | Unknown)
}

/// Whether a request passes the cross-origin check, which keeps foreign web pages from using a browser to reach this
/// port.
///
/// A request without an `Origin` header passes. Otherwise, the origin must match the `Host` header, and must be
/// `localhost` or an IP address. Other names are refused to prevent DNS rebinding.
fn is_from_here(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(ORIGIN) else { return true };
    let page = origin.to_str().ok().and_then(|origin| origin.split_once("://")).map(|(_, page)| page);
    let here = headers.get(HOST).and_then(|host| host.to_str().ok());
    let Some(page) = page.filter(|page| Some(*page) == here) else { return false };
    page.parse::<Authority>().is_ok_and(|page| {
        let host = page.host().trim_start_matches('[').trim_end_matches(']');
        host == "localhost" || host.parse::<IpAddr>().is_ok()
    })
}

/// Serves a client's call, and records its outcome in the metrics. Refuses or ends the call if this server does not
/// keep up with the cluster.
pub(crate) async fn supervise<F: Future<Output = Response>>(
    call: Option<CountedCall>,
    service: Arc<SharedService>,
    request: Request,
    serve: impl FnOnce(Request) -> F,
) -> Response {
    let Some(call) = call else { return serve(request).await };
    let monitor = &service.availability;
    let needs = needs_of(request.uri().path(), request.headers());
    let (mut parts, body) = request.into_parts();
    if let Err(refusal) = monitor.admit(needs, &parts.headers).await {
        call.end(refusal.code());
        return refusal.into_http();
    }
    let is_stream = call.method.kind != UNARY;
    if is_stream || needs.kind.is_open_ended() {
        // Such a call would keep the room of an early result for as long as the call lasts.
        parts.extensions.remove::<RoomSlot>();
    }
    let tracked = is_stream.then(|| {
        let connection = parts.extensions.get::<ConnectionInfo>();
        let name = parts.uri.path().rsplit('/').next().unwrap_or_default();
        service.activity.backlog.track(name, connection.and_then(|it| it.caller.addresses.remote_addr()))
    });
    let method = Arc::clone(&call.method);
    let count = move |frame: Frame<Bytes>| {
        method.received_bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, Relaxed);
        frame
    };
    let mut end = if needs.kind.is_open_ended() { monitor.end_of(needs) } else { Box::pin(pending()) };
    let response = tokio::select! {
        biased;
        response = serve(Request::from_parts(parts, Body::new(body.map_frame(count)))) => response,
        error = &mut end => error.into_http(),
    };
    if let Some(code) = code_in(response.headers()) {
        call.end(code);
        return response;
    }
    let mut call = Some(call);
    response.map(|mut body| {
        Body::new(StreamBody::new(poll_fn(move |context| {
            let Some(method) = call.as_ref().map(|call| &call.method) else { return Poll::Ready(None) };
            if let Some(stream) = &tracked {
                stream.on_polled();
            }
            // This may cut a message short. Clients continue on another stream all the same.
            let frame = match is_stream.then(|| end.as_mut().poll(context)) {
                Some(Poll::Ready(error)) => Some(Ok(failure(&error))),
                _ => ready!(Pin::new(&mut body).poll_frame(context)),
            };
            if let Some(Ok(frame)) = &frame {
                if let Some(stream) = tracked.as_ref().filter(|_| frame.is_data()) {
                    stream.on_response();
                }
                method.sent_bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, Relaxed);
                if let Some(code) = frame.trailers_ref().and_then(code_in)
                    && let Some(call) = call.take()
                {
                    call.end(code);
                }
            }
            Poll::Ready(frame)
        })))
    })
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// Adjusts the gRPC library's responses to match etcd's.
///
/// A response is compressed only if its request is, because many clients accept compression by default. The error for
/// an unknown method gets a text, and the error for an oversized message gets etcd's code.
pub(crate) async fn as_in_etcd<F: Future<Output = Response>>(
    mut request: Request,
    serve: impl FnOnce(Request) -> F,
) -> Response {
    if !is_compressed(&request) {
        request.headers_mut().remove(ACCEPT_ENCODING);
    }
    let uri = request.uri().clone();
    let response = serve(request).await;
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    match status.code() {
        Code::Unimplemented if status.message().is_empty() => unimplemented(&uri),
        Code::OutOfRange | Code::Internal | Code::ResourceExhausted => match invalid_message(&status) {
            Some(status) => status.into_http(),
            None => response,
        },
        _ => response,
    }
}

/// Whether the messages of a request may be compressed.
fn is_compressed<B>(request: &Request<B>) -> bool {
    request.headers().get(ENCODING).is_some_and(|encoding| encoding != "identity")
}

/// Whether a request is a gRPC call without compression.
pub(crate) fn is_plain_grpc<B>(request: &Request<B>) -> bool {
    request.method() == Method::POST && is_grpc(request.headers()) && !is_compressed(request)
}

/// Builds a refusal with the message `why`: `UNAUTHENTICATED` for a gRPC request, and HTTP 403 otherwise.
fn refuse(why: &str, headers: &HeaderMap) -> Response {
    if is_grpc(headers) {
        Status::unauthenticated(why).into_http()
    } else {
        (StatusCode::FORBIDDEN, format!("{why}\n")).into_response()
    }
}

/// Responds to requests for unknown services with an explanation, which the library's own response lacks.
pub(crate) async fn not_served(request: Request) -> Response {
    if !is_grpc(request.headers()) {
        let text = "this port serves etcd's API over gRPC and, unless that is switched off, as JSON over HTTP, \
                     for example POST /v3/kv/range; there is also GET /health, /livez, /readyz, /version and /metrics\n";
        return (StatusCode::NOT_FOUND, text).into_response();
    }
    if request.uri().path() == GET_REVOCATIONS {
        // `Unimplemented` would say that nothing is revoked.
        return Status::failed_precondition("only nodes report revocations, and this is a gateway")
            .into_http();
    }
    unimplemented(request.uri())
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|content| content.as_bytes().starts_with(b"application/grpc"))
}

fn unimplemented(uri: &Uri) -> Response {
    Status::unimplemented(format!(
        "{:.200} is not supported: the supported services are KV, Watch, Lease, Lock, Election, Auth, Maintenance and \
         Cluster",
        uri.path()
    ))
    .into_http()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn only_pages_from_this_port_are_accepted() {
        let accepts = |origin: &'static str, host: &'static str| {
            let headers = [(ORIGIN, origin), (HOST, host)];
            let headers = headers.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value)));
            is_from_here(&headers.collect())
        };
        assert!(is_from_here(&HeaderMap::new()), "no browser");
        for host in ["127.0.0.1:5001", "localhost:5001", "[::1]:5001", "10.0.0.1"] {
            assert!(accepts(String::leak(format!("http://{host}")), host), "{host}");
        }
        assert!(!accepts("http://example.org", "127.0.0.1:5001"));
        assert!(!accepts("http://127.0.0.1:8000", "127.0.0.1:5001"));
        assert!(!accepts("null", "127.0.0.1:5001"));
        assert!(!accepts("http://example.org:5001", "example.org:5001"), "the name may have been redirected");
    }
}
