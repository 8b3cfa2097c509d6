//! Holds back an error until the request to which it responds has ended.
//!
//! HTTP/2 lets a server respond before it has the whole request, and then reset the stream (RFC 9113, §8.1). gRPC's clients
//! handle that. curl and browsers may discard the response, and report a broken stream instead of the reason.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::{Request, Version};
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::stream::poll_fn;
use http_body::Body as _;
use http_body_util::StreamBody;
use tokio::time::timeout;
use tonic::Status;

use super::fast_path::RequestBody;
use super::middleware::is_grpc;
use crate::admission::connection_slots::ConnectionMemory;
use crate::admission::memory::call_bytes;

/// The longest time that an error response is held back while the client is still sending its request. Data that
/// arrives meanwhile is discarded.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the client might discard a response that arrives before the whole request is sent, as curl and browsers may
/// do over HTTP/2.
pub(super) fn may_be_discarded(request: &Request<RequestBody>) -> bool {
    request.version() == Version::HTTP_2 && !is_grpc(request.headers()) && !request.body().is_end_stream()
}

/// Handles `request` with `serve`. Before returning an error response, reads the rest of the request body, for at most
/// `DRAIN_TIMEOUT`. Meanwhile, the call counts towards `memory`.
pub(super) async fn serve_to_the_end<F: Future<Output = Response>>(
    request: Request<RequestBody>,
    memory: &ConnectionMemory,
    serve: impl FnOnce(Request<RequestBody>) -> F,
) -> Response {
    let (parts, body) = request.into_parts();
    let bytes = call_bytes(&parts.uri, &parts.headers);
    let body = Arc::new(Mutex::new(body));
    let frames = || {
        let body = Arc::clone(&body);
        poll_fn(move |context| {
            Pin::new(&mut *body.lock().unwrap_or_else(PoisonError::into_inner)).poll_frame(context)
        })
    };
    let response = serve(Request::from_parts(parts, RequestBody::new(StreamBody::new(frames())))).await;
    if !response.status().is_success() || response.headers().contains_key(Status::GRPC_STATUS) {
        let _held = memory.hold(bytes);
        let mut rest = frames();
        let _ = timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = rest.next().await {} }).await;
    }
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use axum::http::StatusCode;
    use axum::response::IntoResponse as _;
    use futures_util::stream;
    use http_body::Frame;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::admission::connection_slots::ConnectionSlots;

    /// How long a service that ignores the body takes to respond with `status`, if the body takes `upload` to arrive.
    async fn delay(status: StatusCode, upload: Duration) -> Duration {
        let body = stream::once(async move {
            sleep(upload).await;
            Ok::<_, Status>(Frame::data(Bytes::from_static(b"{}")))
        });
        let request = Request::new(RequestBody::new(StreamBody::new(body)));
        let memory = ConnectionSlots::new(1).take([127, 0, 0, 1].into()).await.memory();
        let began = Instant::now();
        let response = serve_to_the_end(request, &memory, |_| async { status.into_response() }).await;
        assert_eq!(response.status(), status);
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_error_waits_for_the_request_and_not_for_long() {
        assert_eq!(delay(StatusCode::FORBIDDEN, DRAIN_TIMEOUT / 4).await, DRAIN_TIMEOUT / 4);
        assert_eq!(delay(StatusCode::NOT_FOUND, DRAIN_TIMEOUT * 100).await, DRAIN_TIMEOUT);
        assert_eq!(delay(StatusCode::OK, DRAIN_TIMEOUT / 4).await, Duration::ZERO);
    }
}
