//! Speaks HTTP/1.1 and HTTP/2 on accepted connections.
//!
//! The gRPC library has a server of its own, but that server closes an HTTP/1.1 connection after 30 idle seconds.

use std::pin::pin;
use std::time::Duration;

use axum::http::Request;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::Status;

use super::calls::{Calls, Spawner};
use super::connection::Connection;
use super::fast_path::RequestBody;
use super::router::PortRouter;
use crate::api::deadline::caller_timeout;

/// How long a client may be silent before it is pinged, so that connections of vanished clients do not accumulate.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// The HTTP/2 limits of a connection: the flow control windows in bytes, and the maximum number of concurrent calls.
#[derive(Clone, Copy)]
pub(super) struct Windows {
    pub(super) stream: u32,
    pub(super) connection: u32,
    pub(super) calls: u32,
}

/// Serves each of `connections` in a task of its own, until `stop` turns true. Then waits until the connections have ended.
pub(super) async fn serve_connections(
    mut connections: impl Stream<Item = Connection> + Unpin,
    router: PortRouter,
    windows: Windows,
    mut stop: watch::Receiver<bool>,
) {
    // Each task holds a sender, so the channel closes when the last task has ended.
    let (running, mut ended) = mpsc::channel::<()>(1);
    loop {
        let connection = tokio::select! {
            Some(connection) = connections.next() => connection,
            _ = stop.wait_for(|stop| *stop) => break,
        };
        tokio::spawn(serve(connection, windows, router.clone(), stop.clone(), running.clone()));
    }
    drop((connections, running));
    ended.recv().await;
}

/// Serves one connection. Once `stop` is true, the connection takes no more calls.
async fn serve(
    connection: Connection,
    windows: Windows,
    router: PortRouter,
    mut stop: watch::Receiver<bool>,
    _running: mpsc::Sender<()>,
) {
    let (calls, spawner) = Calls::new();
    let turn = connection.turn();
    let builder = builder(spawner.clone(), windows);
    let router = router.for_connection(connection.info(), spawner);
    let service = service_fn(move |request: Request<Incoming>| {
        let limit = caller_timeout(request.headers());
        let responding = router.call(request.map(RequestBody::new));
        let responding = match limit {
            None => responding,
            // The caller has given up by then, but may not be able to say so.
            Some(limit) => Box::pin(timeout(limit, responding).map(|response| {
                response.unwrap_or_else(|_| Status::cancelled("Timeout expired").into_http())
            })),
        };
        responding.map(Ok::<_, !>)
    });
    let mut serving = pin!(builder.serve_connection(TokioIo::new(connection), service));
    let stopped = async { drop(stop.wait_for(|stop| *stop).await) };
    let served = async {
        tokio::select! {
            result = &mut serving => result,
            () = stopped => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        }
    };
    if let Err(error) = calls.run_with(&turn, served).await {
        tracing::debug!(%error, "a connection has failed");
    }
}

fn builder(spawner: Spawner, windows: Windows) -> Builder<Spawner> {
    let mut builder = Builder::new(spawner);
    builder.http1().header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(windows.calls)
        .initial_stream_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        // gRPC has no use for the date, which both ends would have to process for each call.
        .auto_date_header(false)
        // Otherwise, a connection would end after a thousand calls that this side has reset. Floods are throttled instead.
        .max_local_error_reset_streams(None);
    builder
}
