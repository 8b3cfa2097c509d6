//! The state that a replica keeps for one peer.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use consensusctl_core::Message as _;
use consensusctl_core::transport::{Lane, PEER_QUEUE, Wire, fits_peer_budget};
use tokio::sync::Notify;

use super::inbox::InboxSender;
use super::outlet::{Outlet, UnsentChunks};
use super::queue::{Drain, Queue, StreamGuard};
use super::receiver::MessageReceiver;
use crate::transport::faults::Direction;
use crate::transport::faults::filter::{Filtered, LinkContext};
use crate::transport::handshake::heartbeats::Heartbeats;
use crate::transport::handshake::refusals::Refusals;

/// The outgoing message queues and the connection state for one peer, shared by all streams to and from that peer.
pub(crate) struct Peer<P: Wire> {
    pub(crate) receiver: MessageReceiver<P>,
    /// The indices of the RPCs (lanes) for which this side opens a stream.
    pub(crate) lanes: Vec<usize>,
    /// One queue for each of [`Wire::LANES`], for the streams that this replica opens.
    requests: Vec<Queue<P::Message>>,
    /// The queues of outgoing responses, one for each RPC. Responses travel on the streams that the peer opens.
    responses: Vec<Queue<P::Message>>,
    /// Notified when the peer has opened a stream: the peer is up, so the next attempt to connect can start now.
    pub(crate) retry_now: Notify,
    /// How many of the streams that this replica opened are up.
    open_lanes: AtomicUsize,
    pub(crate) refusals: Arc<Refusals>,
    /// Whether the peer has said that this replica was removed from the cluster.
    pub(crate) reports_removal: AtomicBool,
    /// The address that the peer announced in its last handshake. It is taken out when this node uses it to connect
    /// back.
    address: Mutex<Option<String>>,
    pub(crate) heartbeats: Arc<Heartbeats>,
    pub(crate) unsent: Arc<UnsentChunks>,
}

/// The outgoing messages of one stream.
pub(crate) type OutgoingStream<M> = Filtered<Drain<M>, M>;

impl<P: Wire> Peer<P> {
    pub(crate) fn new(
        context: LinkContext,
        lanes: Vec<usize>,
        checker: P::Checker,
        inbox: InboxSender<P::Message>,
        refusals: Arc<Refusals>,
    ) -> Self {
        let queues =
            || P::LANES.iter().map(|_| Queue::new(Arc::clone(&context.counters), PEER_QUEUE)).collect();
        Self {
            requests: queues(),
            responses: queues(),
            retry_now: Notify::new(),
            open_lanes: AtomicUsize::new(0),
            refusals,
            reports_removal: AtomicBool::new(false),
            address: Mutex::default(),
            heartbeats: Arc::new(Heartbeats::new()),
            unsent: Arc::default(),
            lanes,
            receiver: MessageReceiver::new(context, checker, inbox),
        }
    }

    pub(crate) fn context(&self) -> &LinkContext {
        &self.receiver.context
    }

    /// Replaces the address that the peer has named, and returns the previous one.
    pub(crate) fn replace_address(&self, address: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.address.lock().unwrap_or_else(PoisonError::into_inner), address)
    }

    fn queue(&self, lane: Lane) -> &Queue<P::Message> {
        match lane {
            Lane::Request(number) => &self.requests[number],
            Lane::Response(number) => &self.responses[number],
        }
    }

    pub(crate) fn send(&self, message: P::Message) {
        let queue = self.queue(P::lane(&message));
        let all_queues = self.requests.iter().chain(&self.responses);
        if !fits_peer_budget(message.size(), queue.bytes(), || all_queues.map(Queue::bytes).sum()) {
            return self.context().counters.dropped_by_full_queue();
        }
        queue.push(message);
    }

    /// Whether messages are queued for a stream that is up.
    pub(crate) fn is_sending(&self) -> bool {
        self.is_connected() && self.requests.iter().any(|queue| !queue.is_empty())
    }

    /// Opens a stream of outgoing messages to this peer on `lane`, and ends the lane's previous stream.
    ///
    /// `stream` is the number that identifies the new stream. The stream ends when the returned [`StreamGuard`] is
    /// dropped.
    pub(crate) fn open(
        &self,
        lane: Lane,
        stream: u32,
    ) -> (OutgoingStream<P::Message>, StreamGuard<P::Message>) {
        let (drain, guard) = self.queue(lane).open();
        (Filtered::new(drain, self.context().clone(), Direction::Out, lane.number(), stream), guard)
    }

    /// The outlet for the encoded messages of `lane`.
    pub(crate) fn outlet(&self, lane: Lane) -> Outlet {
        Outlet { link: self.context().clone(), lane, unsent: Arc::clone(&self.unsent) }
    }

    /// Whether all streams that this replica opens are up.
    pub(crate) fn is_connected(&self) -> bool {
        self.open_lanes.load(Ordering::Acquire) == self.lanes.len()
    }

    /// Increments the peer's count of open streams, and returns a guard that decrements it when dropped.
    pub(crate) fn count_open_lane(&self) -> OpenLane<'_> {
        self.open_lanes.fetch_add(1, Ordering::AcqRel);
        OpenLane(&self.open_lanes)
    }
}

/// A guard that counts one outgoing stream as open until it is dropped.
pub(crate) struct OpenLane<'a>(&'a AtomicUsize);

impl Drop for OpenLane<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
