//! The middleware that applies the limit on the streams of each method.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use tonic::Status;

use crate::admission::Admission;
use crate::admission::connection_info::ConnectionInfo;
use crate::admission::stream_limit::StreamHolder;
use crate::api::frames::failure;

/// Middleware that limits the number of open streams of each gRPC method.
///
/// A stream counts towards the limit until its response ends. Calls of methods without a limit pass through.
pub(super) async fn limit_streams(admission: Arc<Admission>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let Some(slots) = admission.streams.by_method.get(path) else { return next.run(request).await };
    let flow = request.extensions().get().and_then(ConnectionInfo::client_flow);
    let holder = StreamHolder::new(flow.unwrap_or_default());
    let share = match slots.take(&holder) {
        Ok(share) => share,
        Err(refusal) => return refusal.into_http(),
    };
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
        Body::new(StreamBody::new(frames.map(Ok::<_, !>)))
    })
}
