//! Exchanges handshake messages between peers: when they connect, and then as probes.
//!
//! A probe is a small call on the connection that carries the protocol's messages. Faults for all kinds of messages also
//! delay and lose probes. They are neither counted nor recorded as messages.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{Introduction, Wire};
use consensusctl_engine::HandshakeError;
use consensusctl_telemetry::Advertised;
use futures_util::{Stream, StreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::server::{SharedLinks, host_of};
use crate::tls::PeerIdentity;
use crate::transport::faults::Direction;
use crate::transport::faults::filter::LinkContext;
use crate::transport::faults::probes::apply_faults;
use crate::transport::handshake::metadata::write_introduction;
use crate::transport::handshake::metadata::{founding, refusal};
use crate::transport::handshake::pb::link_service_client::LinkServiceClient;
use crate::transport::handshake::pb::link_service_server::{LinkService, LinkServiceServer};
use crate::transport::handshake::pb::{BeatResponse, Greeting, Heartbeat};
use crate::transport::handshake::{SharedHandshake, pack, unpack};
use crate::transport::is_valid_address;

/// The time between two probes. A probe repeats the handshake on an open connection to a peer.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for a peer's answer to a probe (a repeated handshake).
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The size limit for handshake messages and heartbeats in bytes, which leaves room for fields of later versions.
const MAX_BYTES: usize = Advertised::MAX_BYTES + 1024;

/// Sends handshakes and heartbeats on a connection that this replica has opened to a peer. If this replica refuses the
/// peer, the error code is `Unauthenticated`.
pub(crate) struct Prober<'a> {
    client: LinkServiceClient<Channel>,
    introduction: Introduction,
    handshake: &'a SharedHandshake,
    /// The peer's host.
    host: &'a str,
}

impl<'a> Prober<'a> {
    /// Performs the handshake on a new connection.
    pub(crate) async fn greet(
        channel: Channel,
        host: &'a str,
        introduction: Introduction,
        handshake: &'a SharedHandshake,
    ) -> Result<Self, Status> {
        let client = LinkServiceClient::new(channel).max_decoding_message_size(MAX_BYTES);
        let mut prober = Self { client, introduction, handshake, host };
        for is_first in [true, false] {
            let answer = prober.client.greet(prober.request(is_first)).await?;
            prober.verify(answer)?;
        }
        Ok(prober)
    }

    /// Streams `heartbeats` to the peer in one gRPC call.
    ///
    /// The future resolves to the status with which that call ends. Dropping the future stops the heartbeats.
    pub(crate) fn beat<S>(&self, heartbeats: S) -> impl Future<Output = Status> + use<S>
    where
        S: Stream<Item = Heartbeat> + Send + 'static,
    {
        let (guard, dropped) = tokio::sync::oneshot::channel::<()>();
        let mut client = self.client.clone();
        let mut request = Request::new(heartbeats.take_until(dropped));
        write_introduction(&self.introduction, request.metadata_mut());
        async move {
            let _guard = guard;
            client
                .beat(request)
                .await
                .err()
                .unwrap_or_else(|| Status::unavailable("the peer ended the stream"))
        }
    }

    /// Repeats the handshake periodically until one end no longer accepts the other, and returns the reason. Other
    /// failures, such as timeouts, are ignored.
    pub(crate) async fn probe(mut self, link: &LinkContext) -> Status {
        loop {
            sleep(PROBE_INTERVAL).await;
            link.run_state.wait_until_running().await;
            let probe = async {
                apply_faults(link, Direction::Out).await?;
                let answer = self.client.probe(self.request(false)).await?;
                apply_faults(link, Direction::In).await.map(|()| answer)
            };
            let answer = match timeout(PROBE_TIMEOUT, probe).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(refusal)) if refusal.code() == Code::FailedPrecondition => return refusal,
                _ => continue,
            };
            if let Err(refusal) = self.verify(answer) {
                return refusal;
            }
        }
    }

    fn request(&self, is_first: bool) -> Request<Greeting> {
        let peer = self.introduction.callee;
        let mut request = Request::new(pack(self.handshake.with(|it, now| it.greeting(peer, now, is_first))));
        write_introduction(&self.introduction, request.metadata_mut());
        request
    }

    fn verify(&self, answer: Response<Greeting>) -> Result<(), Status> {
        let peer = self.introduction.callee;
        let answer = unpack(answer.into_inner());
        self.handshake.with(|it, now| it.verify(peer, self.host, &answer, now)).map_err(|error| match error {
            HandshakeError::Waiting => founding(error),
            HandshakeError::Refused(reason) => Status::unauthenticated(reason),
        })
    }
}

/// Answers the handshake messages of peers.
pub(crate) struct ProbeService<P: Wire>(Arc<SharedLinks<P>>);

impl<P: Wire> ProbeService<P> {
    pub(crate) fn server(shared: Arc<SharedLinks<P>>) -> LinkServiceServer<Self> {
        LinkServiceServer::new(Self(shared)).max_decoding_message_size(MAX_BYTES)
    }

    fn answer(
        &self,
        peer: NodeId,
        request: &Request<Greeting>,
    ) -> Result<Response<Greeting>, HandshakeError> {
        let host = host_of(request);
        let greeting = unpack(request.get_ref().clone());
        let answer = self.0.handshake.with(|it, now| it.answer(peer, &host, &greeting, now))?;
        self.0.peers.add(peer).replace_address(Some(greeting.address));
        Ok(Response::new(pack(answer)))
    }
}

#[tonic::async_trait]
impl<P: Wire> LinkService for ProbeService<P> {
    async fn greet(&self, request: Request<Greeting>) -> Result<Response<Greeting>, Status> {
        if let Some(caller) = self.0.member_of_other_cluster(&request)
            && is_valid_address(&request.get_ref().address)
        {
            let greeting = unpack(request.get_ref().clone());
            self.0.handshake.with(|it, _| it.on_other_cluster(caller, &greeting));
        }
        let peer = self.0.peer(&request)?.context().peer;
        self.answer(peer, &request).map_err(|error| match error {
            HandshakeError::Waiting => founding(error),
            HandshakeError::Refused(reason) => {
                self.0.report_refusal(&request, peer, &reason);
                refusal(reason)
            }
        })
    }

    async fn beat(&self, request: Request<Streaming<Heartbeat>>) -> Result<Response<BeatResponse>, Status> {
        let peer = self.0.peer(&request)?;
        let socket =
            request.extensions().get::<PeerIdentity>().map_or_default(|caller| caller.socket.clone());
        peer.heartbeats.receive(peer.context(), request.into_inner(), socket).await?;
        Ok(Response::new(BeatResponse {}))
    }

    async fn probe(&self, request: Request<Greeting>) -> Result<Response<Greeting>, Status> {
        let peer = self.0.peer(&request)?;
        apply_faults(peer.context(), Direction::In).await?;
        apply_faults(peer.context(), Direction::Out).await?;
        // A refusal is not reported: a process's last probe can arrive after its successor's first.
        self.answer(peer.context().peer, &request).map_err(|error| refusal(error.to_string()))
    }
}
