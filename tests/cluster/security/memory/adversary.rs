//! [`Adversary`]: has a member's certificate and address, and attacks as a caller or as a server.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, Request, Response};
use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use consensusctl_net::tls::ClientPolicy;
use consensusctl_net::tls::Credentials;
use consensusctl_net::transport::{Acceptor, serve_peers};
use consensusctl_telemetry::WireVersions;
use futures_util::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::MethodDescriptor;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::attack::{Attack, framed};
use super::{Audience, path_of};

/// The number of bytes after which an attack ends. It is more than a victim may keep.
const ENOUGH_BYTES: usize = 384 << 20;

/// An attack ends once the attacked processes have accepted no bytes for this long.
const STALL: Duration = Duration::from_millis(200);

/// The sizes of the attacker's responses to successive calls of a method, in bytes. Each is just below a different size
/// limit of the clients.
const RESPONSE_SIZES: [usize; 4] = [20 << 20, 59 << 20, 3 << 20, 250 << 20];

#[derive(Clone)]
pub(super) struct Adversary {
    pub(super) id: u64,
    pub(super) address: String,
    pub(super) pem: String,
    pub(super) cluster_id: u64,
    pub(super) protocol: &'static str,
}

/// An attack in progress. Dropping it closes all its connections.
pub(super) struct Round {
    runtime: Runtime,
    sent: Arc<AtomicUsize>,
    /// How many calls of each path the victims have accepted, or made.
    calls: Arc<Mutex<BTreeMap<String, usize>>>,
    is_cut_off: Arc<AtomicBool>,
}

impl Round {
    fn new() -> Self {
        Self {
            runtime: Runtime::new().unwrap(),
            sent: Arc::default(),
            calls: Arc::default(),
            is_cut_off: Arc::default(),
        }
    }

    pub(super) fn has_reached(&self, path: &str) -> bool {
        self.calls.lock().unwrap().contains_key(path)
    }

    /// Whether a call has lost its connection before it had an answer.
    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    /// Lets the attack run until [`ENOUGH_BYTES`] are sent, nothing is sent for [`STALL`], or `max_time` has passed.
    /// Both durations are multiplied by `patience`.
    pub(super) fn exhaust(&self, max_time: Duration, patience: u32) {
        let began = Instant::now();
        let mut before = None;
        loop {
            let sent = self.sent.load(Ordering::Relaxed);
            if before.replace(sent) == Some(sent)
                || sent >= ENOUGH_BYTES
                || began.elapsed() >= max_time * patience
            {
                return;
            }
            std::thread::sleep(STALL * patience);
        }
    }
}

impl Adversary {
    /// Starts an attack by calling `methods` at `url`, which is node 1 or a gateway. All methods must have the same
    /// [`Audience`].
    pub(super) fn call(&self, url: &str, methods: &[MethodDescriptor], attack: Attack) -> Round {
        let round = Round::new();
        let audience = Audience::of(&methods[0]);
        let (connections, calls) = match (attack, audience) {
            (Attack::Silent, _) => (12, 1000),
            // One stream for each lane, because a new stream would replace it.
            (_, Audience::Protocol) => (methods.len().min(7), methods.len().div_ceil(7)),
            _ => (8, 100),
        };
        let prepare = |method| (path_of(method), attack.payload(&method.input(), audience.request_size()));
        let payloads: Vec<_> = methods.iter().map(prepare).collect();
        let mut payloads = payloads.into_iter().cycle();
        let headers = self.introduced(attack.headers());
        let channels: Vec<_> = (0..connections).map(|_| round.runtime.block_on(self.connect(url))).collect();
        for channel in channels {
            for (path, payload) in payloads.by_ref().take(calls) {
                let mut request = Request::post(&path).body(payload.body(Arc::clone(&round.sent))).unwrap();
                *request.headers_mut() = headers.clone();
                let mut channel = channel.clone();
                let sent = Arc::clone(&round.sent);
                let calls = Arc::clone(&round.calls);
                let is_cut_off = Arc::clone(&round.is_cut_off);
                round.runtime.spawn(async move {
                    let note_loss = |_| is_cut_off.store(true, Ordering::Relaxed);
                    poll_fn(|context| channel.poll_ready(context)).await.map_err(note_loss).ok()?;
                    sent.fetch_add(path.len(), Ordering::Relaxed);
                    let unread = channel.call(request).await.map_err(note_loss).ok()?;
                    if !unread.headers().contains_key("grpc-status") {
                        *calls.lock().unwrap().entry(path).or_default() += 1;
                    }
                    pending::<Option<()>>().await
                });
            }
        }
        round
    }

    async fn connect(&self, url: &str) -> Channel {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&self.pem))
            .identity(Identity::from_pem(&self.pem, &self.pem));
        let channel =
            Endpoint::from_shared(url.to_owned()).unwrap().tls_config(tls).unwrap().connect().await.unwrap();
        // A connection is read slowly until it has had an answer, such as the error for an unknown name.
        let request = HealthCheckRequest { service: "unknown".to_owned() };
        drop(HealthClient::new(channel.clone()).check(request).await);
        channel
    }

    /// Adds the metadata with which node 1 accepts a link.
    fn introduced(&self, mut headers: HeaderMap) -> HeaderMap {
        headers.insert("cluster-id", self.cluster_id.into());
        headers.insert("protocol", self.protocol.parse().unwrap());
        headers.insert("node-id", self.id.into());
        for name in ["peer-id", "instance", "process-id"] {
            headers.insert(name, 1.into());
        }
        headers
    }

    /// Starts a server at the attacking member's address, which answers calls of `methods` with `attack`. It answers
    /// handshakes normally, unless `methods` includes the handshake.
    pub(super) fn serve(&self, methods: &[MethodDescriptor], attack: Attack) -> Round {
        let round = Round::new();
        let methods: Arc<BTreeMap<_, _>> =
            Arc::new(methods.iter().map(|method| (path_of(method), method.clone())).collect());
        let sent = Arc::clone(&round.sent);
        let calls = Arc::clone(&round.calls);
        let respond = async move |request: axum::extract::Request| {
            let path = request.uri().path().to_owned();
            let Some(method) = methods.get(&path) else {
                return if path.ends_with("/Greet") { greeting(request).await } else { pending().await };
            };
            tokio::spawn(request.into_body().collect());
            let earlier = *calls.lock().unwrap().entry(path).and_modify(|count| *count += 1).or_insert(1) - 1;
            let size = match Audience::of(method) {
                Audience::Clients => RESPONSE_SIZES[earlier % RESPONSE_SIZES.len()],
                peers => peers.request_size(),
            };
            let mut response = Response::new(attack.payload(&method.output(), size).body(Arc::clone(&sent)));
            *response.headers_mut() = attack.headers();
            response
        };
        let credentials = Credentials::of(Subject::Node(NodeId(self.id)), &self.pem).unwrap();
        let listener = round.runtime.block_on(TcpListener::bind(&self.address)).unwrap();
        let routes = axum::Router::new().fallback(respond).into();
        round.runtime.spawn(serve_peers(
            listener,
            Acceptor::new(credentials.server()),
            routes,
            ClientPolicy::Optional,
        ));
        round
    }
}

/// Answers a handshake with nothing but the wire versions.
async fn greeting(request: axum::extract::Request) -> Response<Body> {
    drop(request.into_body().collect().await);
    let mut message = Vec::new();
    prost::encoding::uint32::encode(1, &WireVersions::OURS.oldest, &mut message);
    prost::encoding::uint32::encode(2, &WireVersions::OURS.newest, &mut message);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    let frames =
        framed(false, vec![message.into()]).into_iter().map(Frame::data).chain([Frame::trailers(trailers)]);
    Response::new(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, !>)))))
}
