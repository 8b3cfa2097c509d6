//! Sends and receives the heartbeats of a [`LinkMonitor`].
//!
//! Faults for all kinds of messages also delay and lose heartbeats, so that an injected fault looks like a real one. Heartbeats
//! are neither counted nor recorded as messages.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use consensusctl_core::text::one_line;
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{NodeId, Time, WallTime};
use consensusctl_telemetry::{Advertised, DialError, Histogram, LinkReport};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Status, Streaming};

use super::pb;
use crate::socket::SocketStatistics;
use crate::transport::faults::filter::LinkContext;
use crate::transport::faults::probes::apply_faults;
use crate::transport::handshake::monitor::{Heartbeat, LinkMonitor};
use crate::transport::{Direction, is_valid_address};

/// The time between two heartbeats in a small cluster. It is short enough to detect a message loss of 10 % within a few
/// seconds.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The heartbeat interval per member. In a large cluster, the interval is this duration times the number of members.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(20);
/// The upper limit for the heartbeat interval, which grows with the number of members.
///
/// The limit keeps heartbeats frequent enough to detect a silent peer.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// How many heartbeats an injected delay can hold back.
const MAX_DELAYED: usize = 128;
/// How many heartbeats of a peer are read before a pause, which limits what a flood costs.
const MAX_BURST: u64 = 64;
/// The size limit of a peer's results, in bytes. An honest peer's are far smaller.
const MAX_RESULTS_BYTES: usize = 1024;

/// The information about this node that its heartbeats carry, and the cluster's size, which determines their interval.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sender {
    pub(crate) advertised: Advertised,
    pub(crate) applied: u64,
    pub(crate) results: Bytes,
    pub(crate) has_diverged: bool,
    pub(crate) members: u32,
}

/// The heartbeats between this node and one peer.
#[derive(Debug)]
pub(crate) struct Heartbeats {
    origin: Instant,
    state: Mutex<HeartbeatState>,
    /// The socket statistics of the peer's current stream. Each new stream replaces them, which ends the old stream.
    incoming: watch::Sender<SocketStatistics>,
    pub(crate) round_trips: Arc<Histogram>,
}

#[derive(Debug, Default)]
struct HeartbeatState {
    monitor: LinkMonitor,
    dial_error: Option<DialError>,
    dial_failures: u64,
    applied: u64,
    results: Bytes,
    has_diverged: bool,
    advertised: Advertised,
}

impl Heartbeats {
    pub(crate) fn new() -> Self {
        Self {
            origin: Instant::now(),
            state: Mutex::default(),
            incoming: watch::Sender::default(),
            round_trips: Arc::default(),
        }
    }

    fn lock(&self) -> (MutexGuard<'_, HeartbeatState>, Time) {
        (self.state.lock().unwrap_or_else(PoisonError::into_inner), Time::from_origin(self.origin.elapsed()))
    }

    pub(crate) fn set_dial_error(&self, error: Option<DialError>) {
        let (mut state, _) = self.lock();
        state.dial_failures += u64::from(error.is_some());
        state.dial_error = error;
    }

    pub(crate) fn report(&self, peer: NodeId) -> LinkReport {
        let (state, now) = self.lock();
        LinkReport {
            peer,
            dial_error: state.dial_error.clone(),
            dial_failures: state.dial_failures,
            applied: state.applied,
            has_diverged: state.has_diverged,
            advertised: state.advertised.clone(),
            ..state.monitor.report(now)
        }
    }

    /// The results in the peer's last heartbeat.
    pub(crate) fn results(&self) -> Bytes {
        self.lock().0.results.clone()
    }

    /// The heartbeats for a new connection, whose socket is `socket`.
    pub(crate) fn outgoing(
        self: Arc<Self>,
        link: LinkContext,
        sender: watch::Receiver<Sender>,
        socket: SocketStatistics,
    ) -> impl Stream<Item = pb::Heartbeat> + Send + 'static {
        let run_state = link.run_state.clone();
        let heartbeats = stream::unfold((self, 0), move |(this, number)| {
            let sender = sender.borrow().clone();
            let run_state = run_state.clone();
            let socket = socket.clone();
            async move {
                if number > 0 {
                    let interval =
                        (INTERVAL_PER_MEMBER * sender.members).clamp(HEARTBEAT_INTERVAL, MAX_INTERVAL);
                    sleep_until(this.next_beat(interval)).await;
                }
                run_state
                    .wait_until_running()
                    .await
                    .then(|| (this.next(number, sender, &socket), (this, number + 1)))
            }
        });
        let deliver = move |heartbeat| {
            let link = link.clone();
            async move { apply_faults(&link, Direction::Out).await.ok().map(|()| heartbeat) }
        };
        heartbeats.map(deliver).buffered(MAX_DELAYED).filter_map(std::future::ready)
    }

    /// The next multiple of `interval` since the link was created.
    ///
    /// Links that were created together thus beat together, which wakes an idle node once instead of once for each peer.
    fn next_beat(&self, interval: Duration) -> Instant {
        let beats = self.origin.elapsed().as_millis() / interval.as_millis();
        self.origin + Duration::from_millis(((beats + 1) * interval.as_millis()) as u64)
    }

    fn next(&self, number: u64, sender: Sender, socket: &SocketStatistics) -> pb::Heartbeat {
        let segments = socket.read().unwrap_or_default();
        let (mut state, now) = self.lock();
        state
            .monitor
            .watch_packets(now, || self.incoming.borrow().read().map(|it| (it.received, it.received_bytes)));
        let micros = |time: Time| time.since_origin().as_micros() as u64;
        pb::Heartbeat {
            number,
            sent_us: micros(now),
            wall_ms: wall_time().0,
            echo_us: state.monitor.echo(now).map(micros),
            segments: segments.sent,
            lost_segments: segments.lost,
            name: sender.advertised.name,
            client_address: sender.advertised.client_address,
            client_urls: sender.advertised.client_urls,
            peer_urls: sender.advertised.peer_urls,
            applied: sender.applied,
            results: sender.results,
            has_diverged: sender.has_diverged,
        }
    }

    /// Reads the heartbeats of the peer until they end, or the peer opens another stream.
    pub(crate) async fn receive(
        &self,
        link: &LinkContext,
        stream: Streaming<pb::Heartbeat>,
        socket: SocketStatistics,
    ) -> Result<(), Status> {
        self.incoming.send_replace(socket);
        let mut replaced = self.incoming.subscribe();
        self.lock().0.monitor.on_connected();
        let mut arriving = with_faults(stream, link);
        for count in 1.. {
            let heartbeat = tokio::select! {
                heartbeat = arriving.next() => heartbeat.transpose()?,
                _ = replaced.changed() => None,
            };
            let (Some(heartbeat), true) = (heartbeat, link.run_state.wait_until_running().await) else {
                break;
            };
            if let Some(heartbeat) = heartbeat {
                self.note(link, heartbeat);
            }
            if count % MAX_BURST == 0 {
                sleep(HEARTBEAT_INTERVAL / 4).await;
            }
        }
        Ok(())
    }

    fn note(&self, link: &LinkContext, heartbeat: pb::Heartbeat) {
        let pb::Heartbeat {
            number,
            sent_us,
            wall_ms,
            echo_us,
            segments,
            lost_segments,
            name,
            client_address,
            client_urls,
            peer_urls,
            applied,
            results,
            has_diverged,
        } = heartbeat;
        let time = |micros| Time::from_origin(Duration::from_micros(micros));
        let heartbeat = Heartbeat {
            number,
            sent: time(sent_us),
            wall: WallTime(wall_ms),
            echo: echo_us.map(time),
            segments,
            lost_segments,
        };
        let (mut state, now) = self.lock();
        if let Some(round_trip) = state.monitor.on_heartbeat(now, wall_time(), heartbeat) {
            self.round_trips.add(round_trip);
        }
        if let Some(round_trip) = state.monitor.take_changed_round_trip(now) {
            link.report(LinkEvent::RoundTrip(round_trip));
        }
        state.applied = applied;
        if results != state.results && results.len() <= MAX_RESULTS_BYTES {
            // A slice would keep the buffer of the whole message.
            state.results = Bytes::copy_from_slice(&results);
        }
        state.has_diverged = has_diverged;
        state.advertised = Advertised {
            name: name.as_deref().map(one_line),
            client_address: client_address.filter(|it| is_valid_address(it)),
            client_urls: client_urls.iter().map(|url| one_line(url)).collect(),
            peer_urls: peer_urls.iter().map(|url| one_line(url)).collect(),
        };
    }
}

/// Applies the injected faults to incoming heartbeats. A lost heartbeat becomes `None`.
///
/// The delays run concurrently. Otherwise, delays that exceed the interval between heartbeats would add up.
fn with_faults(
    heartbeats: Streaming<pb::Heartbeat>,
    link: &LinkContext,
) -> BoxStream<'_, Result<Option<pb::Heartbeat>, Status>> {
    let deliver = move |heartbeat: Result<pb::Heartbeat, Status>| async move {
        let arrives = apply_faults(link, Direction::In).await.is_ok();
        heartbeat.map(|heartbeat| arrives.then_some(heartbeat))
    };
    heartbeats.map(deliver).buffered(MAX_DELAYED).boxed()
}

fn wall_time() -> WallTime {
    WallTime(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64)
}
