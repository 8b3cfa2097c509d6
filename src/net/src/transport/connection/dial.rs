//! The task that keeps this replica connected to one peer.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consensusctl_core::text::excerpt;
use consensusctl_core::transport::{Identity, Lane, Wire};
use consensusctl_core::{Backoff, NodeId};
use consensusctl_telemetry::DialError;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_stream::StreamExt;
use tonic::codec::Codec as _;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Status};

use super::coalescing::Connector;
use super::probe::Prober;
use crate::framing::{Undecoded, WithBody};
use crate::socket::SocketStatistics;
use crate::tls::{self, ClientTls, Credentials};
use crate::transport::codec::LaneCodec;
use crate::transport::endpoint::{self, CONNECT_TIMEOUT};
use crate::transport::handshake::SharedHandshake;
use crate::transport::handshake::heartbeats::Sender;
use crate::transport::handshake::metadata::{
    is_founding, is_removal, write_introduction, write_stream_number,
};
use crate::transport::streams::peer::Peer;

/// The backoff between attempts to connect to a peer.
///
/// The maximum delay is short, because it slows the recovery of a restarted cluster, and because attempts are cheap.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(20), limit: Duration::from_millis(250) };

/// How long a connection must last to reset the backoff between attempts to connect.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// A member's address is not valid.
#[derive(Debug, thiserror::Error)]
#[error("the address of node {node}, {address:?}, is not a valid host and port: {error}")]
pub struct BadAddress {
    /// The member whose address is invalid.
    pub node: NodeId,
    /// The address as configured.
    pub address: String,
    /// The error from parsing the address as a URI.
    pub error: tonic::transport::Error,
}

/// A task that connects to a replica, until this is dropped.
pub(crate) type Dialing = JoinSet<()>;

/// Keeps a connection to a peer open for as long as the task runs.
pub(crate) struct Dialer<P: Wire> {
    peer: Arc<Peer<P>>,
    identity: Identity,
    /// The addresses to try, beginning with the first.
    addresses: VecDeque<(String, Endpoint)>,
    /// The number of attempts since the last good connection.
    failures: u32,
    rng: ChaCha8Rng,
    /// The TLS settings if this end is a client; `None` for a replica, or for a client without TLS.
    client_tls: Option<ClientTls>,
    /// A replica's handshake, its credentials, and the contents of its heartbeats; `None` for a client.
    replica: Option<(Arc<SharedHandshake>, Credentials, watch::Receiver<Sender>)>,
}

impl<P: Wire> Dialer<P> {
    /// Creates the dialer for a peer at one of these addresses.
    pub(crate) fn new(
        peer: &Arc<Peer<P>>,
        identity: Identity,
        addresses: &[&str],
        tls: Option<&ClientTlsConfig>,
    ) -> Result<Self, BadAddress> {
        let node = peer.context().peer;
        let window = endpoint::stream_window_bytes(peer.receiver.max_message_bytes());
        let endpoint = |address: &&str| match endpoint::dialing(address, tls.cloned()) {
            Ok(endpoint) => Ok(((*address).to_owned(), endpoint.initial_stream_window_size(window))),
            Err(error) => Err(BadAddress { node, address: (*address).to_owned(), error }),
        };
        let addresses = addresses.iter().map(endpoint).collect::<Result<_, _>>()?;
        let mut rng = ChaCha8Rng::seed_from_u64(peer.context().faults.seed() ^ identity.me.0);
        rng.set_stream(node.0);
        Ok(Self {
            peer: Arc::clone(peer),
            identity,
            addresses,
            failures: 0,
            rng,
            client_tls: None,
            replica: None,
        })
    }

    /// Connects as a client, with TLS if `client_tls` is given.
    pub(crate) fn of_client(self, client_tls: Option<ClientTls>) -> Self {
        Self { client_tls, ..self }
    }

    /// Configures this dialer to connect as a replica rather than as a client.
    ///
    /// A replica uses its latest credentials, performs the peer handshake, and sends probes and heartbeats.
    pub(crate) fn of_replica(
        self,
        handshake: Arc<SharedHandshake>,
        credentials: Credentials,
        sender: watch::Receiver<Sender>,
    ) -> Self {
        Self { replica: Some((handshake, credentials, sender)), ..self }
    }

    /// Runs the dialer as a task. Must be called within a tokio runtime.
    pub(crate) fn start(self) -> Dialing {
        JoinSet::from_iter([self.run()])
    }

    /// Connects, and reconnects whenever the connection is lost. Returns only when the links have stopped.
    async fn run(mut self) {
        loop {
            if !self.peer.context().run_state.wait_until_running().await {
                return;
            }
            let began = Instant::now();
            let (Ok(why) | Err(why)) = self.connect().await;
            if began.elapsed() >= STABLE_CONNECTION_AGE {
                self.failures = 0;
            }
            self.peer.reports_removal.fetch_or(is_removal(&why), Ordering::Relaxed);
            let error = classify(&why);
            self.report(&error, why.message());
            self.peer.heartbeats.set_dial_error(Some(error));
            self.addresses.rotate_left(1);
            self.wait().await;
        }
    }

    /// Connects, runs the connection until it ends, and returns why it ended: as `Ok` if the connection was
    /// established, and as `Err` otherwise.
    ///
    /// If one stream fails, all streams are closed, because a partly connected peer is harder to diagnose than a
    /// disconnected one.
    async fn connect(&self) -> Result<Status, Status> {
        let peer = self.peer.context().peer;
        let (address, endpoint) = &self.addresses[0];
        let connector = Connector::new(CONNECT_TIMEOUT);
        let Some((handshake, credentials, sender)) = &self.replica else {
            let channel = self.open(endpoint, connector).await?;
            return Ok(self.run_lanes(&channel, &SocketStatistics::default()).await);
        };
        let (endpoint, distrusted) =
            credentials.to_node(peer, endpoint.clone()).map_err(|error| Status::internal(explain(&error)))?;
        let socket = connector.statistics();
        let channel = self.open(&endpoint, connector).await?;
        let host = endpoint.uri().host().unwrap_or(address);
        let prober = Prober::greet(channel.clone(), host, self.identity.introduce(peer), handshake).await;
        // With TLS 1.3, a caller learns only now that its certificate was refused.
        let prober =
            prober.map_err(|why| if tls::problem(&why).is_some() { failed_to_connect(why) } else { why })?;
        // Otherwise, false reports of different peers at different times would add up.
        self.peer.reports_removal.store(false, Ordering::Relaxed);
        self.peer.heartbeats.set_dial_error(None);
        let link = self.peer.context();
        let socket = socket.borrow().clone();
        let heartbeats =
            Arc::clone(&self.peer.heartbeats).outgoing(link.clone(), sender.clone(), socket.clone());
        let beating = prober.beat(heartbeats);
        Ok(tokio::select! {
            biased;
            () = distrusted => Status::unavailable("the peer's certificate must be checked again"),
            why = self.run_lanes(&channel, &socket) => why,
            why = prober.probe(link) => why,
            why = beating => why,
            never = self.peer.unsent.watch(link) => match never {},
        })
    }

    async fn open(&self, endpoint: &Endpoint, connector: Connector) -> Result<Channel, Status> {
        let channel = connector.connect(endpoint, self.client_tls.clone()).await;
        let channel = channel.map_err(failed_to_connect)?;
        tracing::debug!(target: crate::transport::LOG, peer = %self.peer.context().peer, address = %endpoint.uri(), "connected");
        self.peer.context().counters.connected();
        Ok(channel)
    }

    /// Runs one stream (lane) for each of the protocol's RPCs. Returns as soon as any stream ends, with the reason.
    async fn run_lanes(&self, channel: &Channel, socket: &SocketStatistics) -> Status {
        let mut lanes = JoinSet::new();
        for number in self.peer.lanes.iter().copied() {
            lanes.spawn(run_lane(
                Arc::clone(&self.peer),
                self.identity.clone(),
                channel.clone(),
                socket.clone(),
                number,
            ));
        }
        match lanes.join_next().await {
            Some(Ok(why)) if why.code() == Code::Unimplemented => {
                Status::unimplemented(format!("the peer does not run {}", P::NAME))
            }
            Some(Ok(why)) => why,
            Some(Err(failure)) => Status::internal(failure.to_string()),
            None => Status::unimplemented("the protocol has no RPCs"),
        }
    }

    /// Logs why a connection ended: as a warning if one end refuses the other, which an operator must fix, and
    /// otherwise for debugging.
    fn report(&mut self, error: &DialError, reason: &str) {
        let peer = self.peer.context().peer;
        let address = &self.addresses[0].0;
        let problem = match error {
            DialError::Tls(_) | DialError::PeerRejected { .. } => {
                format!("the node at {address} is not trusted: {reason}")
            }
            DialError::RejectedByPeer { .. } => {
                format!("node {peer} at {address} refuses links from this node: {reason}")
            }
            DialError::PortClosed
            | DialError::Disconnected { .. }
            | DialError::Founding
            | DialError::Unknown => {
                tracing::debug!(target: crate::transport::LOG, %peer, address, reason, "no connection");
                return;
            }
        };
        if self.peer.refusals.outgoing(peer, problem) {
            tracing::warn!(target: crate::transport::LOG, %peer, address, reason, "a link was refused");
        }
    }

    /// Waits before the next attempt. The wait is shorter if the peer has just connected to this replica, since the
    /// peer must be back up.
    async fn wait(&mut self) {
        let jitter = self.rng.random_range(0.5..1.0);
        let pause = BACKOFF.delay(self.failures).mul_f64(jitter);
        self.failures = self.failures.saturating_add(1);
        tokio::select! {
            () = sleep(pause) => {}
            () = async {
                sleep(BACKOFF.first).await;
                self.peer.retry_now.notified().await;
            } => {}
        }
    }
}

/// Runs one stream until it ends, and returns the reason.
async fn run_lane<P: Wire>(
    peer: Arc<Peer<P>>,
    identity: Identity,
    channel: Channel,
    socket: SocketStatistics,
    number: usize,
) -> Status {
    let stream = rand::random();
    let (outgoing, _guard) = peer.open(Lane::Request(number), stream);
    let mut request = Request::new(tokio_stream::empty());
    write_introduction(&identity.introduce(peer.context().peer), request.metadata_mut());
    write_stream_number(stream, request.metadata_mut());
    let path = format!("/{}/{}", P::SERVICE, P::LANES[number]);
    let path = PathAndQuery::try_from(path).expect("the names of a service and its RPCs make a path");
    let incoming = Lane::Response(number);
    let mut codec = LaneCodec::<P>::new(incoming, Arc::clone(&peer.context().counters));
    let body = codec.encoder().body(outgoing.take_while(Result::is_ok));
    let channel = WithBody(channel, peer.outlet(Lane::Request(number)).wrap(body));
    let mut client = tonic::client::Grpc::new(Undecoded(channel));
    if let Err(error) = client.ready().await {
        return Status::unavailable(explain(&error));
    }
    match client.streaming(request, path, codec).await {
        Ok(response) => {
            peer.refusals.accepted_by(peer.context().peer);
            let _open = peer.count_open_lane();
            let (_, _, mut extensions) = response.into_parts();
            extensions.insert(socket);
            peer.receiver.read_stream(&extensions, incoming, stream, |_| {}).await
        }
        Err(status) => status,
    }
}

/// The status for a connection that could not be opened. The status keeps `error` as its source, for [`classify`].
fn failed_to_connect(error: impl Error + Send + Sync + 'static) -> Status {
    let mut status = match tls::problem(&error) {
        Some(problem) => Status::unauthenticated(problem.to_string()),
        None => Status::unavailable(explain(&error)),
    };
    status.set_source(Arc::new(error));
    status
}

/// Classifies the end of a connection, by the code of its status and the types of the causes.
fn classify(status: &Status) -> DialError {
    let reason = causes(status).last().map_or_else(|| excerpt(status.message()), excerpt);
    let is_port_closed = causes(status)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
    match status.code() {
        Code::Unauthenticated => {
            tls::problem(status).map_or(DialError::PeerRejected { reason }, DialError::Tls)
        }
        Code::FailedPrecondition | Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => {
            DialError::RejectedByPeer { reason }
        }
        _ if is_founding(status) => DialError::Founding,
        _ if is_port_closed => DialError::PortClosed,
        _ => DialError::Disconnected { reason },
    }
}

/// The causes of an error, from the outermost to the innermost.
fn causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |cause| (*cause).source())
}

/// Formats an error with its causes, since tonic's own message is only "transport error".
fn explain(error: &dyn Error) -> String {
    causes(error).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use consensusctl_telemetry::TlsProblem;

    use super::*;

    #[test]
    fn an_alert_is_recognized_after_h2_has_reduced_it_to_text() {
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::CertificateExpired);
        let flattened = io::Error::new(io::ErrorKind::InvalidData, alert.to_string());
        assert_eq!(classify(&failed_to_connect(flattened)), DialError::Tls(TlsProblem::OwnExpired));
        assert_eq!(tls::problem(&Status::unavailable(alert.to_string())), None);
    }

    #[test]
    fn errors_are_classified_by_their_types_and_not_by_their_texts() {
        let closed = io::Error::new(io::ErrorKind::ConnectionRefused, "x");
        assert_eq!(classify(&failed_to_connect(closed)), DialError::PortClosed);
        let expired = io::Error::other(rustls::Error::from(rustls::CertificateError::Expired));
        assert_eq!(classify(&failed_to_connect(expired)), DialError::Tls(TlsProblem::Expired));
        let reason = TlsProblem::Expired.to_string();
        assert_eq!(classify(&Status::unavailable(&reason)), DialError::Disconnected { reason });
    }
}
