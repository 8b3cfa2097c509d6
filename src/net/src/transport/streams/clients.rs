//! [`ClientStreams`]: the streams that clients open to this replica.
//!
//! Unlike peers, clients come and go, and a replica never connects to them. Messages to a client are sent on the
//! streams that it has open at that moment.
//!
//! Several processes may share a client's key. If all of them got every reply, the work for each would grow with their
//! number. So a reply goes only to the processes whose last request was from the same [incarnation](Wire::incarnation).
//! If there is no such process, all processes get the reply, and recognise their own by the request ids.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use consensusctl_core::transport::{Lane, QueueLimits, Wire};
use consensusctl_core::{KeyChanges, NodeId};
use tokio::task::AbortHandle;
use tonic::{Extensions, Status};

use super::inbox::InboxSender;
use super::peer::OutgoingStream;
use super::queue::Queue;
use super::receiver::MessageReceiver;
use crate::transport::faults::filter::{Filtered, LinkContext};
use crate::transport::faults::{Direction, LinkFaults};

/// How many streams a client may have open for one RPC (lane). A further stream ends the oldest. The limit is above the
/// number of processes that share a client key in practice.
const CLIENT_STREAMS: usize = 64;

/// The limits for the replies that are queued on one stream to a slow client.
///
/// The byte limit fits the largest results of two log slots. Such replies should not be dropped, because replicas do
/// not keep large replies for a client that retries. The streams of one client share the buffers of their replies.
const CLIENT_QUEUE: QueueLimits = QueueLimits { messages: 4096, bytes: 128 << 20 };

/// The reduced byte limit for each stream's queue. It applies while the queues of a client together exceed the byte
/// limit of [`CLIENT_QUEUE`].
const SHARED_QUEUE_BYTES: usize = 4 << 20;

/// Identifies one client process. Several processes may share a client's id and signing key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientProcess {
    pub(crate) id: NodeId,
    /// The random number with which the process opens all its streams.
    pub(crate) instance: u64,
}

/// The clients that send signed requests directly to this replica, and their open streams.
pub(crate) struct ClientStreams<P: Wire> {
    /// The clients that the cluster started with.
    bootstrap: BTreeSet<NodeId>,
    /// The `LinkContext` that is common to the connections of all clients.
    context: LinkContext,
    checker: P::Checker,
    inbox: InboxSender<P::Message>,
    streams: Mutex<Streams<P>>,
}

struct Streams<P: Wire> {
    /// The keys that have changed since the cluster started.
    key_changes: KeyChanges,
    receivers: BTreeMap<NodeId, Arc<MessageReceiver<P>>>,
    /// How many streams were ever opened.
    opened: u64,
    /// The open streams, keyed by client id, lane (RPC) and stream number.
    ///
    /// For each client and lane, the oldest stream sorts first.
    open: BTreeMap<(NodeId, usize, u64), OpenStream<P::Message>>,
}

struct OpenStream<M> {
    queue: Queue<M>,
    reader: AbortHandle,
    /// The process that opened the stream.
    instance: u64,
    /// The client incarnation from the latest message on this stream that named one, or 0. It routes replies to the
    /// right process when several processes share a client key.
    incarnation: Arc<AtomicU64>,
}

impl<P: Wire> ClientStreams<P> {
    /// Creates an empty set of client streams, which initially accepts the clients in `bootstrap`.
    ///
    /// Incoming messages are validated by `checker` and passed to `inbox`. The injected link faults in `context` are
    /// ignored, because they apply only between members.
    pub(crate) fn new(
        bootstrap: BTreeSet<NodeId>,
        context: &LinkContext,
        checker: P::Checker,
        inbox: InboxSender<P::Message>,
    ) -> Self {
        let context = LinkContext { faults: LinkFaults::new(0), events: None, ..context.clone() };
        let streams = Streams {
            key_changes: KeyChanges::new(),
            receivers: BTreeMap::new(),
            opened: 0,
            open: BTreeMap::new(),
        };
        Self { bootstrap, context, checker, inbox, streams: Mutex::new(streams) }
    }

    /// Returns the changes made to public keys since the cluster was first started.
    pub(crate) fn key_changes(&self) -> KeyChanges {
        self.lock().key_changes.clone()
    }

    /// Updates the keys that have changed since the cluster started. Ends the streams that were opened with a replaced
    /// key, whose holder would otherwise still get replies.
    pub(crate) fn set_key_changes(&self, changes: &KeyChanges) {
        let mut streams = self.lock();
        let before = std::mem::replace(&mut streams.key_changes, changes.clone());
        for (_, stream) in streams.open.extract_if(.., |(id, ..), _| before.get(id) != changes.get(id)) {
            stream.end(Status::failed_precondition("the client's key was replaced or revoked"));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Streams<P>> {
        self.streams.lock().expect("no panic while the lock is held")
    }

    /// Whether the cluster started without clients that have a key.
    pub(crate) fn is_empty(&self) -> bool {
        self.bootstrap.is_empty()
    }

    /// Whether `id` is a client that has a key. The operator is such a client, too.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.lock().key_changes.get(&id).map_or_else(|| self.bootstrap.contains(&id), Option::is_some)
    }

    /// Sends a message to a client, on its open streams for the message's RPC (lane). Drops the message if there is no
    /// such stream.
    pub(crate) fn send(&self, to: NodeId, message: &P::Message) {
        let Lane::Response(lane) = P::lane(message) else {
            return self.context.counters.dropped_unconnected(1);
        };
        let streams = self.lock();
        let recipients = streams.recipients(to, lane, P::incarnation(message));
        let of_client = streams.open.range((to, lane, 0)..=(to, lane, u64::MAX));
        let has_room = of_client.map(|(_, stream)| stream.queue.bytes()).sum::<usize>() < CLIENT_QUEUE.bytes;
        for stream in &recipients {
            if has_room || stream.queue.bytes() < SHARED_QUEUE_BYTES {
                stream.queue.push(message.clone());
            } else {
                self.context.counters.dropped_by_full_queue();
            }
        }
        if recipients.is_empty() {
            self.context.counters.dropped_unconnected(1);
        }
    }

    /// Accepts a new stream from a known client, and returns its outgoing half.
    ///
    /// Spawns a task that reads the incoming messages.
    pub(crate) fn accept(
        self: &Arc<Self>,
        ClientProcess { id: client, instance }: ClientProcess,
        lane: usize,
        stream: u32,
        extensions: Extensions,
    ) -> OutgoingStream<P::Message> {
        let mut streams = self.lock();
        let receiver = Arc::clone(streams.receivers.entry(client).or_insert_with(|| {
            let context = LinkContext { peer: client, ..self.context.clone() };
            Arc::new(MessageReceiver::new(context, self.checker.clone(), self.inbox.clone()))
        }));
        let queue = Queue::new(Arc::clone(&self.context.counters), CLIENT_QUEUE);
        let (drain, guard) = queue.open();
        let outgoing = Filtered::new(drain, receiver.context.clone(), Direction::Out, lane, stream);
        streams.opened += 1;
        let key = (client, lane, streams.opened);
        let incarnation = Arc::new(AtomicU64::new(0));
        let last = Arc::clone(&incarnation);
        let clients = Arc::clone(self);
        let task = tokio::spawn(async move {
            let note_incarnation = move |message: &P::Message| {
                if let Some(named) = P::incarnation(message) {
                    last.store(named, Ordering::Relaxed);
                }
            };
            let why = receiver.read_stream(&extensions, Lane::Request(lane), stream, note_incarnation).await;
            tracing::debug!(target: crate::transport::LOG, %client, rpc = P::LANES[lane], reason = why.message(), "a client's stream ended");
            guard.end(why);
            clients.lock().open.remove(&key);
        });
        streams.open.insert(key, OpenStream { queue, reader: task.abort_handle(), instance, incarnation });
        streams.end_oldest(client, lane);
        outgoing
    }

    /// Ends all streams.
    pub(crate) fn close(&self) {
        for stream in std::mem::take(&mut self.lock().open).into_values() {
            stream.reader.abort();
        }
    }
}

impl<M: consensusctl_core::Message> OpenStream<M> {
    fn end(self, why: Status) {
        self.queue.close(why);
        self.reader.abort();
    }
}

impl<P: Wire> Streams<P> {
    /// Selects which of a client's streams for one RPC (lane) get a message.
    ///
    /// If the message is for a known incarnation (process) of the client, only that process's streams get it.
    /// Otherwise, all streams do.
    fn recipients(
        &self,
        client: NodeId,
        lane: usize,
        incarnation: Option<u64>,
    ) -> Vec<&OpenStream<P::Message>> {
        let on = |first, last| {
            self.open.range((client, first, 0)..=(client, last, u64::MAX)).map(|(_, stream)| stream)
        };
        let asking = on(0, usize::MAX)
            .filter(|stream| Some(stream.incarnation.load(Ordering::Relaxed)) == incarnation);
        let instances: Vec<u64> = asking.map(|stream| stream.instance).collect();
        let known: Vec<_> = on(lane, lane).filter(|stream| instances.contains(&stream.instance)).collect();
        if known.is_empty() { on(lane, lane).collect() } else { known }
    }

    /// Ends the oldest stream on a client's lane if there are too many.
    fn end_oldest(&mut self, client: NodeId, lane: usize) {
        let mut keys = self.open.range((client, lane, 0)..=(client, lane, u64::MAX)).map(|(key, _)| *key);
        let oldest = keys.next();
        if keys.count() < CLIENT_STREAMS {
            return;
        }
        if let Some(oldest) = oldest.and_then(|oldest| self.open.remove(&oldest)) {
            oldest.end(Status::resource_exhausted(format!(
                "closed for a newer stream: a client may have at most {CLIENT_STREAMS} streams for each RPC"
            )));
        }
    }
}
