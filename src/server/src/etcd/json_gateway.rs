//! etcd's API over plain HTTP, with JSON instead of protobuf.
//!
//! A call is a `POST` of a JSON object to the path of its method: `{"key": "Zm9v"}` to `/v3/kv/range` reads the key
//! `foo`. The call becomes a gRPC call to the same services that other clients use, so it has the same semantics and
//! limits.
//!
//! The format is that of etcd 3.4: protobuf's JSON mapping with the field names of the protos. Byte strings are in
//! base64, 64-bit integers are strings, and fields with default values are left out. An error contains its text twice,
//! and gRPC's code: `{"error": …, "message": …, "code": 3}`.
//!
//! The response of a stream has a line for each message: `{"result": …}`, or `{"error": …}` at the end. The body of
//! such a call may contain several objects, one after another. The response begins after the whole body has arrived.
//!
//! A message takes many times its size while it is translated. So only encoded messages are kept, responses are
//! limited, and large bodies and responses are translated one after the other, on a thread where they delay nothing
//! else.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, StatusCode, request};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::{Buf as _, BufMut as _, Bytes};
use consensusctl_client::proto::ONE_PAGE;
use consensusctl_client::proto::pb::DESCRIPTORS;
use prost_reflect::prost::{Message as _, decode_length_delimiter};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::value::RawValue;
use serde_json::{Deserializer, Serializer, json};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::admission::connection_info::ConnectionInfo;
use crate::admission::work::{JOB_UNITS, Work};
use crate::api::deadline::{TIMEOUT, latest_response};
use crate::api::errors::too_large;
use crate::api::flow::Flow;

/// The time limit for receiving the body of a request.
///
/// Without it, a caller could occupy a connection forever by sending the body very slowly.
const BODY_TIMEOUT: Duration = Duration::from_mins(1);

/// The size limit for a message in a JSON response, in bytes. Large ranges can be read in pages.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The size in bytes from which a message counts as large. Only one large message at a time is translated from or to
/// JSON.
const LARGE_BYTES: usize = 64 << 10;

/// The prefix of the HTTP headers that the JSON gateway forwards as gRPC metadata.
const METADATA: &str = "grpc-metadata-";

/// The prefixes of the JSON API's paths. etcd 3.4 also accepts the paths of etcd 3.3.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

/// The routes of etcd's JSON API, as (HTTP path without its prefix, gRPC service, gRPC method).
const METHODS: &[(&str, &str, &str)] = &[
    ("kv/range", "etcdserverpb.KV", "Range"),
    ("kv/put", "etcdserverpb.KV", "Put"),
    ("kv/deleterange", "etcdserverpb.KV", "DeleteRange"),
    ("kv/txn", "etcdserverpb.KV", "Txn"),
    ("kv/compaction", "etcdserverpb.KV", "Compact"),
    ("watch", "etcdserverpb.Watch", "Watch"),
    ("lease/grant", "etcdserverpb.Lease", "LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("kv/lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease", "LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("kv/lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("kv/lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("auth/enable", "etcdserverpb.Auth", "AuthEnable"),
    ("auth/disable", "etcdserverpb.Auth", "AuthDisable"),
    ("auth/status", "etcdserverpb.Auth", "AuthStatus"),
    ("auth/authenticate", "etcdserverpb.Auth", "Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth", "UserAdd"),
    ("auth/user/get", "etcdserverpb.Auth", "UserGet"),
    ("auth/user/list", "etcdserverpb.Auth", "UserList"),
    ("auth/user/delete", "etcdserverpb.Auth", "UserDelete"),
    ("auth/user/changepw", "etcdserverpb.Auth", "UserChangePassword"),
    ("auth/user/grant", "etcdserverpb.Auth", "UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth", "UserRevokeRole"),
    ("auth/role/add", "etcdserverpb.Auth", "RoleAdd"),
    ("auth/role/get", "etcdserverpb.Auth", "RoleGet"),
    ("auth/role/list", "etcdserverpb.Auth", "RoleList"),
    ("auth/role/delete", "etcdserverpb.Auth", "RoleDelete"),
    ("auth/role/grant", "etcdserverpb.Auth", "RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth", "RoleRevokePermission"),
    ("cluster/member/list", "etcdserverpb.Cluster", "MemberList"),
    ("cluster/member/add", "etcdserverpb.Cluster", "MemberAdd"),
    ("cluster/member/remove", "etcdserverpb.Cluster", "MemberRemove"),
    ("cluster/member/update", "etcdserverpb.Cluster", "MemberUpdate"),
    ("cluster/member/promote", "etcdserverpb.Cluster", "MemberPromote"),
    ("maintenance/alarm", "etcdserverpb.Maintenance", "Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance", "Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance", "Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance", "Hash"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance", "HashKV"),
    ("maintenance/snapshot", "etcdserverpb.Maintenance", "Snapshot"),
    ("maintenance/transfer-leadership", "etcdserverpb.Maintenance", "MoveLeader"),
    ("maintenance/downgrade", "etcdserverpb.Maintenance", "Downgrade"),
    ("lock/lock", "v3lockpb.Lock", "Lock"),
    ("lock/unlock", "v3lockpb.Lock", "Unlock"),
    ("election/campaign", "v3electionpb.Election", "Campaign"),
    ("election/proclaim", "v3electionpb.Election", "Proclaim"),
    ("election/leader", "v3electionpb.Election", "Leader"),
    ("election/observe", "v3electionpb.Election", "Observe"),
    ("election/resign", "v3electionpb.Election", "Resign"),
];

/// Returns each path of the JSON API, without the prefix `/v3/`, and the gRPC method that serves the path.
pub(crate) fn methods() -> impl Iterator<Item = (&'static str, MethodDescriptor)> {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build encodes valid descriptors");
    METHODS.iter().map(move |(path, service, name)| {
        let service = pool.get_service_by_name(service).expect("the service is in the protos");
        let method = service.methods().find(|method| method.name() == *name);
        (*path, method.expect("so is the method"))
    })
}

/// Adds the routes of etcd's JSON API, which translate each call and pass it to the gRPC `services`.
pub(crate) fn with_json(services: &Router, max_message_bytes: usize, work: &Work) -> Router {
    // Base64 takes four characters for three bytes, and the rest is small.
    let max_body_bytes = max_message_bytes / 3 * 4;
    let mut router = services.clone();
    for (path, descriptor) in methods() {
        let method =
            JsonMethod { descriptor, max_body_bytes, services: services.clone(), work: work.clone() };
        let method = Arc::new(method);
        for prefix in PREFIXES {
            let method = Arc::clone(&method);
            let call = post(async move |request| method.respond(request).await).fallback(not_a_post);
            router = router.route(&format!("{prefix}{path}"), call);
        }
    }
    router
}

/// Whether the body of a request to this path is read as JSON.
pub(crate) fn is_json(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

async fn not_a_post() -> Response {
    let text = "send a POST request with a JSON object\n";
    (StatusCode::METHOD_NOT_ALLOWED, text).into_response()
}

/// A method that can be called with JSON.
struct JsonMethod {
    descriptor: MethodDescriptor,
    max_body_bytes: usize,
    /// The gRPC services that serve the translated calls.
    services: Router,
    work: Work,
}

impl JsonMethod {
    async fn respond(&self, request: Request) -> Response {
        let time = latest_response(&metadata_of(request.headers()));
        let response = async { self.call(request).await.unwrap_or_else(|status| error_response(&status)) };
        match time {
            None => response.await,
            Some(time) => timeout(time, response)
                .await
                .unwrap_or_else(|_| error_response(&Status::deadline_exceeded("context deadline exceeded"))),
        }
    }

    async fn call(&self, request: Request) -> Result<Response, Status> {
        let (request::Parts { headers, extensions, .. }, body) = request.into_parts();
        let body = timeout(BODY_TIMEOUT, to_bytes(body, self.max_body_bytes)).await;
        let body = body.map_err(|_| Status::deadline_exceeded("the request did not arrive in time"))?;
        let body =
            body.map_err(|error| Status::try_from_error(error.into()).unwrap_or_else(|_| too_large()))?;
        let connection = extensions.get::<ConnectionInfo>().cloned();
        let translations = Translations { work: self.work.clone(), connection };
        let method = self.descriptor.clone();
        let requests = translations.run(body, move |body| from_json(&method, &body)).await?;
        let requests = tokio_stream::iter(split(requests));
        let mut request = tonic::Request::from_parts(metadata_of(&headers), extensions, requests);
        // A result of several pages would exceed the largest response.
        request.metadata_mut().insert(ONE_PAGE, tonic::metadata::MetadataValue::from_static("1"));
        let service = self.descriptor.parent_service().full_name();
        let path = format!("/{service}/{}", self.descriptor.name());
        let path = path.parse().map_err(|_| Status::internal(format!("{path} is not a valid path")))?;
        let mut services = Grpc::new(self.services.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let mut responses = services.streaming(request, path, BytesCodec).await?.into_inner();
        let output = self.descriptor.output();
        if !self.descriptor.is_server_streaming() {
            let message = responses.message().await?.unwrap_or_default();
            responses.trailers().await?;
            drop(responses);
            let json = translations.to_json(&output, message).await?;
            // A large body is sent in parts, so the HTTP library would not know the length.
            let length = [(CONTENT_LENGTH, json.len())];
            return Ok((length, document(StatusCode::OK, json)).into_response());
        }
        // This ends at the first error. The library would go on, and take the rest of an oversized message for messages.
        let responses = futures_util::stream::try_unfold(responses, |mut rest| async {
            Ok::<_, Status>(rest.message().await?.map(|message| (message, rest)))
        });
        let lines = responses.then(move |message| {
            let translations = translations.clone();
            let output = output.clone();
            async move {
                let json = match message {
                    Ok(message) => translations.to_json(&output, message).await,
                    Err(status) => Err(status),
                };
                Ok::<_, !>(line_of(json))
            }
        });
        Ok(document(StatusCode::OK, Body::from_stream(lines)))
    }
}

/// Translates the JSON messages in a body to length-prefixed protobuf messages.
///
/// If the method takes only one message, further messages are ignored, and a body without a JSON object means an empty
/// message.
pub(crate) fn from_json(method: &MethodDescriptor, body: &[u8]) -> Result<Bytes, Status> {
    let invalid = |error: serde_json::Error| Status::invalid_argument(error.to_string());
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut encoded = Vec::new();
    let most = if method.is_client_streaming() { usize::MAX } else { 1 };
    for object in Deserializer::from_slice(body).into_iter::<&RawValue>().take(most) {
        let mut object = Deserializer::from_str(object.map_err(invalid)?.get());
        let message = DynamicMessage::deserialize_with_options(method.input(), &mut object, &options)
            .map_err(invalid)?;
        message.encode_length_delimited(&mut encoded).expect("a vector has room for any message");
    }
    if encoded.is_empty() && !method.is_client_streaming() {
        encoded.push(0);
    }
    Ok(encoded.into())
}

/// Splits the length-delimited output of [`from_json`] into individual messages.
pub(crate) fn split(mut encoded: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let length = decode_length_delimiter(&mut encoded).ok()?;
        Some(encoded.split_to(length))
    })
}

/// Converts the requests and responses of one call between JSON and protobuf.
#[derive(Clone)]
struct Translations {
    work: Work,
    connection: Option<ConnectionInfo>,
}

impl Translations {
    async fn to_json(&self, kind: &MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
        // It may have to wait in the fair queue.
        let _held = self.connection.as_ref().map(|connection| connection.memory.hold(message.len()));
        let kind = kind.clone();
        self.run(message, |message| to_json(kind, message)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        input: Bytes,
        translate: impl FnOnce(Bytes) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if input.len() < LARGE_BYTES {
            return translate(input);
        }
        let flow = self.connection.as_ref().map_or_else(Flow::default, |connection| connection.flow.clone());
        // A message takes many times its size while it is translated, so a translation fills its lane.
        self.work.run_job(&flow, 2 * JOB_UNITS, move || translate(input)).await?
    }
}

pub(crate) fn to_json(kind: MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
    let message =
        DynamicMessage::decode(kind, message).map_err(|error| Status::internal(error.to_string()))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut json = Vec::new();
    let written = message.serialize_with_options(&mut Serializer::new(&mut json), &options);
    written.map_err(|error| Status::internal(error.to_string()))?;
    Ok(json)
}

/// Converts the HTTP headers of a JSON call to gRPC metadata. This includes the timeout, the trace context, and headers
/// with the prefix [`METADATA`].
pub(crate) fn metadata_of(headers: &HeaderMap) -> MetadataMap {
    let passed = headers.iter().filter_map(|(name, value)| {
        let name = match name.as_str() {
            name @ (TIMEOUT | "traceparent" | "tracestate") => name,
            // etcd's clients put their token here.
            "authorization" => "authorization",
            name => name.strip_prefix(METADATA)?,
        };
        Some((HeaderName::try_from(name).ok()?, value.clone()))
    });
    MetadataMap::from_headers(passed.collect())
}

/// Formats one item of a streaming response as a line of JSON, with either a `result` or an `error` field.
fn line_of(message: Result<Vec<u8>, Status>) -> Bytes {
    let line = match message {
        Ok(json) => [b"{\"result\":", &*json, b"}\n"].concat(),
        Err(status) => {
            let http = http_status(status.code());
            let error = json!({
                "grpc_code": status.code() as i32,
                "http_code": http.as_u16(),
                "message": status.message(),
                "http_status": http.canonical_reason(),
            });
            format!("{}\n", json!({ "error": error })).into_bytes()
        }
    };
    line.into()
}

/// A response with a JSON body.
pub(crate) fn document(status: StatusCode, body: impl Into<Body>) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], body.into()).into_response()
}

pub(crate) fn error_response(status: &Status) -> Response {
    let text = json!(status.message());
    let code = status.code() as i32;
    // Scripts match the text, so the keys are in etcd's order.
    let body = format!(r#"{{"error":{text},"code":{code},"message":{text}}}"#);
    let mut response = document(http_status(status.code()), body);
    response.extensions_mut().insert(status.code());
    response
}

/// The HTTP status for a code of gRPC, as in etcd.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// A codec that leaves messages as they are.
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buf.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buf.copy_to_bytes(buf.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_of_a_stream_take_less_memory_than_its_body() {
        let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
        let lease = pool.get_service_by_name("etcdserverpb.Lease").unwrap();
        let method = lease.methods().find(MethodDescriptor::is_client_streaming).unwrap();
        let body = "{}".repeat(1000) + r#"{"ID": 5}"#;
        let encoded = from_json(&method, body.as_bytes()).unwrap();
        assert!(encoded.len() < body.len());
        let messages: Vec<_> = split(encoded).collect();
        assert_eq!((messages.len(), &*messages[0], &*messages[1000]), (1001, &[][..], &[8, 5][..]));
    }
}
