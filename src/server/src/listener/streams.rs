//! [`StreamLimits`]: a limit on the streams of each method.
//!
//! The methods come from the descriptors, so a new streaming method is limited without further code.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use consensusctl_client::proto::pb::DESCRIPTORS;
use futures_util::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use prost_reflect::DescriptorPool;
use tonic::Status;

use super::connection::ConnectionInfo;
use super::fast_path::failure;
use super::middleware::is_for_peers;
use crate::admission::stream_limit::{StreamHolder, StreamLimit};
use crate::api::errors::too_many_streams;

/// The maximum number of streams of one method on a port. Addresses share the limit fairly.
const MAX_STREAMS: usize = 4096;

/// The methods that take their share of a limit themselves, once they know the caller's user.
const LIMITED_BY_USER: [&str; 3] =
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"];

/// The limits on streams, by path. The transport limits the streams of links. Cheap to clone.
#[derive(Clone)]
pub(super) struct StreamLimits(Arc<BTreeMap<String, StreamLimit>>);

impl StreamLimits {
    pub(super) fn new() -> Self {
        let mut limits = BTreeMap::new();
        for descriptors in [
            DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            let pool = DescriptorPool::decode(descriptors).expect("the build encodes valid descriptors");
            for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
                let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
                let is_stream = method.is_client_streaming() || method.is_server_streaming();
                if is_stream && !is_for_peers(&path) && !LIMITED_BY_USER.contains(&path.as_str()) {
                    limits.insert(path, StreamLimit::new(MAX_STREAMS));
                }
            }
        }
        Self(Arc::new(limits))
    }
}

/// Serves a call. A stream holds a share of its method's limit until its response ends.
pub(super) async fn limit_streams(
    State(limits): State<StreamLimits>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let Some(limit) = limits.0.get(path) else { return next.run(request).await };
    let flow = request.extensions().get().and_then(ConnectionInfo::client_flow);
    let holder = StreamHolder::new(flow.unwrap_or_default());
    let Some(share) = limit.take(&holder, 1) else { return too_many_streams(path, MAX_STREAMS).into_http() };
    let response = tokio::select! {
        response = next.run(request) => response,
        status = holder.evicted() => status.into_http(),
    };
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response.map(|body| {
        let frames = BodyStream::new(body).map(move |frame| {
            let _held = &share;
            frame.map_err(|error| Status::from_error(error.into()))
        });
        // The library's frames hold whole messages, so the stream can end between any two.
        let frames = holder.serve(frames).map(|frame| frame.unwrap_or_else(|status| failure(&status)));
        Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))
    })
}
