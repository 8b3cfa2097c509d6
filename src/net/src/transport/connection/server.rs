//! The service that peers connect to.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use consensusctl_core::NodeId;
use consensusctl_core::transport::{Identity, Introduction, Lane, Subject, Wire};
use tokio::task::AbortHandle;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};

use crate::framing::divert;
use crate::tls;
use crate::transport::codec::LaneCodec;
use crate::transport::handshake::SharedHandshake;
use crate::transport::handshake::metadata::{read_introduction, read_stream_number, refusal, removal};
use crate::transport::streams::clients::{ClientProcess, ClientStreams};
use crate::transport::streams::outlet::Outlet;
use crate::transport::streams::peer::{OutgoingStream, Peer};
use crate::transport::streams::peers::Peers;

/// State shared by all tasks of a replica's links.
pub(crate) struct SharedLinks<P: Wire> {
    pub(crate) identity: Identity,
    /// See [`LinkSetup::replaced_cluster`](crate::transport::LinkSetup::replaced_cluster).
    pub(crate) replaced_cluster: Option<u64>,
    pub(crate) peers: Peers<P>,
    pub(crate) clients: Arc<ClientStreams<P>>,
    pub(crate) handshake: Arc<SharedHandshake>,
}

impl<P: Wire> SharedLinks<P> {
    /// Identifies the peer that makes a call.
    pub(crate) fn peer<T>(&self, request: &Request<T>) -> Result<Arc<Peer<P>>, Status> {
        match self.caller(request)? {
            StreamOrigin::Peer(peer) => Ok(peer),
            StreamOrigin::Client(ClientProcess { id, .. }) => {
                Err(refusal(format!("{id} is a client, but this is only for replicas")))
            }
        }
    }

    /// The caller, if its certificate shows a member and it belongs to a cluster with another id. A cluster that was replaced
    /// on purpose has no say.
    pub(crate) fn member_of_other_cluster<T>(&self, request: &Request<T>) -> Option<NodeId> {
        let Introduction { cluster_id, caller, .. } = read_introduction(request.metadata()).ok()?;
        let proved = request.extensions().get::<tls::PeerIdentity>()?.subject();
        let is_other = cluster_id != self.identity.cluster_id && Some(cluster_id) != self.replaced_cluster;
        (proved == Some(Subject::Node(caller)) && is_other).then_some(caller)
    }

    /// Identifies who makes a call.
    fn caller<T>(&self, request: &Request<T>) -> Result<StreamOrigin<P>, Status> {
        let caller =
            read_introduction(request.metadata()).and_then(|introduction| self.admit(request, &introduction));
        caller.inspect_err(|status| {
            self.peers.context.counters.refused();
            tracing::debug!(target: crate::transport::LOG, from = host_of(request), reason = status.message(), "refused a stream");
        })
    }

    fn admit<T>(&self, request: &Request<T>, introduction: &Introduction) -> Result<StreamOrigin<P>, Status> {
        let me = self.identity.me;
        let id = introduction.caller;
        let refuse = |why: &str| {
            self.report_refusal(request, id, why);
            refusal(why)
        };
        let proved = request.extensions().get::<tls::PeerIdentity>().and_then(tls::PeerIdentity::subject);
        if proved == Some(Subject::Node(id)) && self.replaced_cluster == Some(introduction.cluster_id) {
            return Err(removal(id));
        }
        let is_new =
            P::RECONFIGURABLE && proved == Some(Subject::Node(id)) && ![me, NodeId::ZERO].contains(&id);
        let is_peer = is_new || self.peers.get(id).is_some() || self.peers.is_removed(id);
        let identity =
            Identity { keys: self.identity.keys.with(&self.clients.key_changes()), ..self.identity };
        identity.admit(introduction, proved, is_peer).map_err(|why| refuse(&why))?;
        if is_peer {
            // Not reported: nothing is wrong with this replica.
            if self.peers.is_removed(id) {
                return Err(removal(id));
            }
            return Ok(StreamOrigin::Peer(self.peers.add(id)));
        }
        if let Some(Subject::Node(holder)) = proved
            && holder != me
            && (self.peers.get(holder).is_none() || self.peers.is_removed(holder))
        {
            return Err(refuse(&format!(
                "the client has the certificate of node {holder}, which is no member"
            )));
        }
        if self.clients.knows(id) {
            return Ok(StreamOrigin::Client(ClientProcess { id, instance: introduction.instance }));
        }
        Err(refusal(if self.clients.is_empty() {
            format!("replica {id} is not a peer of replica {me}")
        } else {
            format!("{id} is neither a peer of replica {me} nor a client with a key")
        }))
    }

    /// Records and logs that a link from a caller who claims to be node `claimed` was refused. This usually indicates a
    /// misconfiguration.
    ///
    /// Callers without a certificate are ignored, so that strangers cannot make this node report a problem.
    pub(crate) fn report_refusal<T>(&self, request: &Request<T>, claimed: NodeId, why: &str) {
        if !request.extensions().get::<tls::PeerIdentity>().is_some_and(tls::PeerIdentity::has_certificate) {
            return;
        }
        let caller = format!("{}, which claims to be node {claimed}", host_of(request));
        if self.peers.refusals.refused(caller.clone(), why) {
            tracing::warn!(target: crate::transport::LOG, from = caller, reason = why, "refused a link");
        }
    }
}

/// The receiving end of a replica's links: the gRPC service of its protocol, which accepts the streams that peers and
/// clients open. Cheap to clone.
pub(crate) struct PeerServer<P: Wire> {
    shared: Arc<SharedLinks<P>>,
    readers: Arc<Mutex<Readers>>,
}

/// The tasks that read the streams opened by peers. The key is the peer's id and the index of the RPC (lane).
type Readers = BTreeMap<(NodeId, usize), AbortHandle>;

impl<P: Wire> Clone for PeerServer<P> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), readers: Arc::clone(&self.readers) }
    }
}

impl<P: Wire> PeerServer<P> {
    pub(crate) fn new(shared: Arc<SharedLinks<P>>) -> Self {
        Self { shared, readers: Arc::default() }
    }

    /// Accepts a stream, and starts a task that reads its incoming messages. Returns the outgoing messages. A peer's
    /// new stream replaces its previous stream for the same RPC.
    async fn accept(
        self,
        lane: usize,
        request: Request<Body>,
    ) -> Result<Response<OutgoingStream<P::Message>>, Status> {
        self.shared.peers.context.run_state.wait_until_running().await;
        let peer = match self.shared.caller(&request)? {
            StreamOrigin::Peer(peer) => peer,
            StreamOrigin::Client(client) => return self.accept_client(client, lane, &request),
        };
        let mut readers = self.readers.lock().expect("no panic while the lock is held");
        if self.shared.peers.context.run_state.is_stopped() {
            return Err(Status::unavailable("the replica has stopped"));
        }
        // `cut_off` takes the same lock, and may have run since the caller was admitted.
        if self.shared.peers.is_removed(peer.context().peer) {
            return Err(removal(peer.context().peer));
        }
        let stream = read_stream_number(request.metadata());
        let (outgoing, guard) = peer.open(Lane::Response(lane), stream);
        let reader = Arc::clone(&peer);
        let (_, extensions, _) = request.into_parts();
        let task = tokio::spawn(async move {
            let why = reader.receiver.read_stream(&extensions, Lane::Request(lane), stream, |_| {}).await;
            tracing::debug!(target: crate::transport::LOG, peer = %reader.context().peer, rpc = P::LANES[lane], reason = why.message(), "stream ended");
            guard.end(why);
        });
        let older = readers.insert((peer.context().peer, lane), task.abort_handle());
        if let Some(older) = older {
            older.abort();
        }
        peer.retry_now.notify_one();
        let mut response = Response::new(outgoing);
        response.extensions_mut().insert(peer.outlet(Lane::Response(lane)));
        Ok(response)
    }

    fn accept_client(
        &self,
        client: ClientProcess,
        lane: usize,
        request: &Request<Body>,
    ) -> Result<Response<OutgoingStream<P::Message>>, Status> {
        if !P::CLIENT_LANES.contains(&lane) {
            self.shared.peers.context.counters.refused();
            return Err(refusal(format!(
                "{} is a client, but {} is only for replicas",
                client.id,
                P::LANES[lane]
            )));
        }
        // `close` takes the same lock, so no stream can be opened after it.
        let _readers = self.readers.lock().expect("no panic while the lock is held");
        if self.shared.peers.context.run_state.is_stopped() {
            return Err(Status::unavailable("the replica has stopped"));
        }
        let stream = read_stream_number(request.metadata());
        Ok(Response::new(self.shared.clients.accept(client, lane, stream, request.extensions().clone())))
    }

    /// Ends the streams of former members, and accepts no new ones from them.
    pub(crate) fn cut_off(&self, removed: &BTreeSet<NodeId>) {
        let mut readers = self.readers.lock().expect("no panic while the lock is held");
        self.shared.peers.note_removed(removed);
        for (_, reader) in readers.extract_if(.., |(peer, _), _| removed.contains(peer)) {
            reader.abort();
        }
    }

    /// Ends all streams and accepts no new ones.
    pub(crate) fn close(&self) {
        let mut readers = self.readers.lock().expect("no panic while the lock is held");
        self.shared.peers.context.run_state.stop();
        self.shared.clients.close();
        for reader in std::mem::take(&mut *readers).into_values() {
            reader.abort();
        }
    }
}

/// The host that a request came from.
pub(crate) fn host_of<T>(request: &Request<T>) -> String {
    let caller = request.extensions().get::<tls::PeerIdentity>();
    let address = caller.and_then(|caller| caller.addresses.remote_addr());
    address.map_or_else(|| "an unknown address".to_owned(), |address| address.ip().to_string())
}

/// The peer or client that opened a stream.
enum StreamOrigin<P: Wire> {
    Peer(Arc<Peer<P>>),
    Client(ClientProcess),
}

impl<P: Wire> NamedService for PeerServer<P> {
    const NAME: &'static str = P::SERVICE;
}

impl<P: Wire> Service<http::Request<Body>> for PeerServer<P> {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let rpc = request.uri().path().rsplit('/').next().unwrap_or_default();
        let Some(number) = P::LANES.iter().position(|lane| *lane == rpc) else {
            let status = Status::unimplemented(format!("{} has no RPC {rpc:?}", P::SERVICE));
            return Box::pin(async move { Ok(status.into_http()) });
        };
        let server = self.clone();
        let codec =
            LaneCodec::<P>::new(Lane::Request(number), Arc::clone(&server.shared.peers.context.counters));
        let (mut parts, body) = request.into_parts();
        let empty = divert(body, &mut parts.extensions);
        let request = Request::from_http(http::Request::from_parts(parts, empty));
        Box::pin(async move {
            let (_, messages, mut extensions) = match server.accept(number, request).await {
                Ok(accepted) => accepted.into_parts(),
                Err(status) => return Ok(status.into_http()),
            };
            let mut body = codec.body(messages);
            if let Some(outlet) = extensions.remove::<Outlet>() {
                body = outlet.wrap(body);
            }
            let mut response = http::Response::new(body);
            response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
            Ok(response)
        })
    }
}
