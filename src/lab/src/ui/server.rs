//! The web UI's port.

use std::net::Ipv4Addr;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::middleware::from_fn;
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Cluster, ClusterDir, Error, Result, StateDir};
use consensusctl_playground::Offer;
use consensusctl_server::registry::protocols;
use futures_util::stream::{self, Stream, StreamExt};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde_json::json;
use tokio::net::TcpListener;

use super::clusters::Clusters;
use super::live::Live;
use super::peer::PeerUser;
use super::playground::PlaygroundThread;
use super::respond::respond;
use super::{actions, assets, guard, keys, playground, scene};

/// The characters of a lesson's name that are percent-encoded in an address.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Starts the web UI in the background, and returns its URL, which includes the access token.
///
/// The UI shows the cluster in `dir` and all other clusters in the same state directory. It runs until the tokio
/// runtime shuts down. `offer` has the protocols and lessons of the playground. If `port` is 0, a free port is chosen.
pub async fn serve(dir: ClusterDir, offer: Offer, port: u16) -> Result<String> {
    serve_routes(cluster_routes(Clusters { state: dir.state_dir(), other: None }), offer, port).await
}

/// Serves the web UI for a cluster without a supervisor, and for the clusters in a state directory. Returns the address
/// to open.
pub async fn serve_unsupervised(
    cluster: Cluster,
    state: StateDir,
    offer: Offer,
    port: u16,
) -> Result<String> {
    serve_routes(cluster_routes(Clusters { state, other: Some(cluster) }), offer, port).await
}

/// Serves only the playground, which needs no cluster. Returns the address that opens the lesson with this name.
pub async fn serve_playground(offer: Offer, lesson: &str, port: u16) -> Result<String> {
    let address = serve_routes(|routes, _| routes, offer, port).await?;
    Ok(format!("{address}{}#lesson={}", assets::PLAYGROUND, utf8_percent_encode(lesson, ENCODED)))
}

/// Returns a function that adds the routes for real clusters, below the path `root`.
fn cluster_routes(all: Clusters) -> impl FnOnce(Router, &str) -> Router {
    |routes, root| {
        let added = Router::new()
            .route(root, get(assets::index))
            .route(&format!("{root}api/clusters"), get(clusters))
            .route(&format!("{root}api/clusters/{{name}}/live"), get(live))
            .route(&format!("{root}api/clusters/{{name}}/do"), post(act))
            .route(&format!("{root}api/clusters/{{name}}/evidence"), get(evidence))
            .route(&format!("{root}api/clusters/{{name}}/keys"), post(list_keys));
        routes.merge(added.with_state(all))
    }
}

/// Serves the playground and the routes that `add_routes` adds, below a new token.
async fn serve_routes(
    add_routes: impl FnOnce(Router, &str) -> Router,
    offer: Offer,
    port: u16,
) -> Result<String> {
    let failed = |error: std::io::Error| {
        Error::io(format!("cannot serve the web UI on port {port}"), &error)
            .hint("choose another port with --port N")
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
    let port = listener.local_addr().map_err(failed)?.port();
    let thread =
        PlaygroundThread::start(offer).map_err(|error| Error::io("cannot start the simulator", &error))?;
    let token = format!("{:032x}", rand::random::<u128>());
    let root = format!("/{token}/");
    let routes = Router::new()
        .route(&format!("{root}{{file}}"), get(assets::file))
        .route(&format!("{root}api/playground"), post(playground::call));
    let routes = add_routes(routes, &root)
        .layer(Extension(thread))
        .fallback(guard::without_token)
        .layer(from_fn(move |request, next| guard::guard(port, request, next)));
    tokio::spawn(async move {
        let routes = routes.into_make_service_with_connect_info::<PeerUser>();
        if let Err(error) = axum::serve(listener, routes).await {
            tracing::warn!(%error, "the web UI is no longer served");
        }
    });
    Ok(format!("http://127.0.0.1:{port}/{token}/"))
}

/// A cluster in the web UI's list.
#[derive(Serialize)]
struct ClusterListing {
    name: String,
    protocol: String,
    running: bool,
}

async fn clusters(State(Clusters { state, other }): State<Clusters>) -> Response {
    let row = |dir: ClusterDir| ClusterListing {
        name: dir.name().to_owned(),
        protocol: ClusterConfig::load(&dir.config())
            .map_or_else(|_| String::new(), |config| config.protocol.to_owned()),
        running: dir.is_running(),
    };
    let protocols: Vec<_> = protocols().map(scene::protocol_info).collect();
    let listed = async {
        let mut clusters: Vec<_> = state.clusters()?.into_iter().map(row).collect();
        if let Some(other) = other {
            let roster = other.roster().await?;
            clusters.retain(|local| local.name != roster.name);
            clusters
                .insert(0, ClusterListing { name: roster.name, protocol: roster.protocol, running: true });
        }
        Ok(json!({"clusters": clusters, "protocols": protocols}))
    };
    respond(listed.await)
}

async fn live(State(all): State<Clusters>, Path(name): Path<String>) -> Response {
    match all.state.cluster(&name) {
        Ok(_) => Sse::new(updates(Live::new(all, name))).keep_alive(KeepAlive::default()).into_response(),
        Err(error) => respond::<()>(Err(error)),
    }
}

fn updates(live: Live) -> impl Stream<Item = std::result::Result<sse::Event, !>> {
    let batches = stream::unfold(live, |mut live| async {
        let updates = live.next().await;
        Some((stream::iter(updates), live))
    });
    batches.flatten().map(Ok)
}

async fn act(State(all): State<Clusters>, Path(name): Path<String>, body: Bytes) -> Response {
    let done = async { actions::act(&mut all.open(&name).await?, &body).await }.await;
    respond(done)
}

async fn evidence(State(all): State<Clusters>, Path(name): Path<String>) -> Response {
    let found = async { actions::evidence(all.open(&name).await?).await }.await;
    respond(found)
}

async fn list_keys(State(all): State<Clusters>, Path(name): Path<String>, body: Bytes) -> Response {
    let listed = async { keys::list(&mut all.open(&name).await?, &body).await }.await;
    respond(listed)
}
