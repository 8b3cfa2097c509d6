//! Work that is cheap to ask for and takes a lot of processor time: TLS handshakes, and messages that are compressed.
//!
//! Each kind of work has its own thread, so that it delays no other work.

use std::sync::LazyLock;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::runtime::{self, Runtime};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::api::errors::stopped;

/// The thread for TLS handshakes, including those of members. All ports of this process share the thread.
pub(crate) static HANDSHAKES: LazyLock<Runtime> = LazyLock::new(|| thread("handshakes"));
/// The thread for compressed requests, which all ports of this process share.
static COMPRESSION: LazyLock<Runtime> = LazyLock::new(|| thread("compression"));

fn thread(name: &str) -> Runtime {
    let runtime =
        runtime::Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build();
    runtime.expect("the system can start a thread")
}

/// Runs `serving`, the handler of a compressed request, on the dedicated compression thread.
///
/// The request is decoded and the response body is encoded on that thread. Dropping the returned future cancels the
/// work.
pub(crate) async fn serve_offloaded(serving: impl Future<Output = Response> + Send + 'static) -> Response {
    let (mut responded, response) = oneshot::channel();
    COMPRESSION.spawn(async move {
        let response = tokio::select! {
            response = serving => response,
            () = responded.closed() => return,
        };
        if response.body().is_end_stream() {
            // An error, whose status is in the headers. Clients look for it there only if nothing follows.
            return drop(responded.send(response));
        }
        let (parts, mut body) = response.into_parts();
        let (frames, sent) = mpsc::channel(1);
        let passed = Body::new(StreamBody::new(ReceiverStream::new(sent)));
        // An error means that the caller has given up.
        let _ = responded.send(Response::from_parts(parts, passed));
        while let Some(frame) = tokio::select! {
            frame = body.frame() => frame,
            () = frames.closed() => return,
        } {
            if frames.send(frame).await.is_err() {
                return;
            }
        }
    });
    response.await.unwrap_or_else(|_| stopped().into_http())
}
