//! [`Uplink`]: the queues between a node's protocol and the network.
//!
//! ```text
//!   send ──▶ throttle ──▶ a queue for each lane ──▶ a socket for each connection ──▶ interface ──▶ network
//!                                     HTTP/2 frames, in turns        TCP packets, in turns
//! ```
//!
//! So a small message waits for all earlier messages of its lane. Of the other lanes of its connection, the message
//! waits for what is in the socket, and for one more frame of each. Of other connections, the message waits for what is
//! in the interface's queue, and for one more packet of each.
//!
//! Nothing overtakes bytes in the interface's queue, so the time at which they leave is known when they enter. While that
//! queue has room, a message costs one division and no event.
//!
//! A receiver learns of an incomplete message frame by frame. Behind a throttle, the bytes arrive evenly instead.

mod progress;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use consensusctl_core::transport::{Lane, PEER_QUEUE, fits_peer_budget};
use progress::{Paced, Progress, REPORT_AFTER_US};

use super::pipe::Pipe;

/// The largest HTTP/2 frame, in bytes: the default of RFC 9113, which nodes do not change.
const FRAME_BYTES: usize = 16 << 10;

/// How many unsent frames a connection's socket takes. Real nodes keep this amount small with `TCP_NOTSENT_LOWAT`.
const SOCKET_FRAMES: usize = 2;

/// The payload of a TCP packet on Ethernet, in bytes.
const PACKET_BYTES: usize = 1448;

/// The bytes that gRPC (5), HTTP/2 (9) and TLS (22) add to a message.
const HEADER_BYTES: usize = 36;

/// The length of the interface's queue, in microseconds of sending.
const INTERFACE_QUEUE_US: u64 = 10_000;

/// Identifies a connection of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionId {
    peer: usize,
    /// Whether this host has opened the connection.
    is_dialed: bool,
}

/// Identifies a stream on which a host sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamId {
    connection: ConnectionId,
    rpc: usize,
}

impl StreamId {
    /// The stream that carries a lane to the node at position `peer`. Only this function decides which lanes share a
    /// connection: requests use the sender's connection, and responses the receiver's.
    pub(super) const fn of(peer: usize, lane: Lane) -> Self {
        let is_dialed = matches!(lane, Lane::Request(_));
        Self { connection: ConnectionId { peer, is_dialed }, rpc: lane.number() }
    }

    /// The position of the receiving node.
    pub(super) const fn peer(self) -> usize {
        self.connection.peer
    }

    pub(super) const fn lane(self) -> Lane {
        if self.connection.is_dialed { Lane::Request(self.rpc) } else { Lane::Response(self.rpc) }
    }
}

/// Some bytes of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) stream: StreamId,
    /// The type of the message.
    pub(super) kind: &'static str,
    pub(super) bytes: usize,
}

/// A message that a node hands to its uplink.
pub(super) struct Outgoing<M> {
    pub(super) stream: StreamId,
    pub(super) message: M,
    /// The type of the message.
    pub(super) kind: &'static str,
    /// The size of the message, in bytes.
    pub(super) size: usize,
    /// When the node's processor has finished the message.
    pub(super) ready_at: u64,
    /// How long the message occupies its stream's throttle, in microseconds; 0 if no throttle applies.
    pub(super) throttle_us: u64,
}

/// What an uplink does with a new message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission<M> {
    /// The last byte of the message leaves the host at this time.
    Leaves(u64, M),
    /// The message waits, until [`Uplink::next_packet`] returns it.
    Queued,
    /// The message is dropped, because its queue is full.
    Dropped(M),
}

/// Bytes that leave a host.
pub(super) struct Packet<M> {
    /// The position of the receiving node.
    pub(super) to: usize,
    pub(super) leaves_at: u64,
    /// The message whose last byte is in the packet, if any.
    pub(super) completes: Option<M>,
    /// What the receiver's link reports of an incomplete message when the packet arrives, if anything.
    pub(super) reports: Option<Part>,
}

/// The counts of a stream's messages that are not yet completely in the socket, and the stream's throttle.
#[derive(Clone, Copy, Default)]
struct Backlog {
    messages: usize,
    bytes: usize,
    throttled_until: u64,
}

/// The messages of a stream that wait for room in the socket.
struct Stream<M> {
    id: StreamId,
    queue: VecDeque<Outgoing<M>>,
    /// How many bytes of the first message are already in the socket, or sent.
    written: usize,
}

/// Bytes of one message in a socket.
struct Chunk<M> {
    bytes: usize,
    /// The frame that ends with these bytes, if any.
    frame: Option<Part>,
    completes: Option<M>,
}

/// Items that take turns. A turn lasts for `TURN_BYTES`, or until the item has nothing left.
struct RoundRobin<T, const TURN_BYTES: usize> {
    /// The items that have something to send. It is the first item's turn.
    items: VecDeque<T>,
    left_of_turn: usize,
}

impl<T, const TURN_BYTES: usize> RoundRobin<T, TURN_BYTES> {
    const fn new() -> Self {
        Self { items: VecDeque::new(), left_of_turn: TURN_BYTES }
    }

    /// Finds an item, or adds a new item as the last in line.
    fn find_or_add(&mut self, is_wanted: impl Fn(&T) -> bool, new: impl FnOnce() -> T) -> &mut T {
        let position = self.items.iter().position(is_wanted).unwrap_or(self.items.len());
        if position == self.items.len() {
            self.items.push_back(new());
        }
        &mut self.items[position]
    }

    /// Counts bytes that the first item has sent. Removes the item if it `is_done`.
    fn spend(&mut self, bytes: usize, is_done: bool) {
        self.left_of_turn -= bytes;
        if is_done || self.left_of_turn == 0 {
            let unfinished = self.items.pop_front().filter(|_| !is_done);
            self.items.extend(unfinished);
            self.left_of_turn = TURN_BYTES;
        }
    }
}

/// A connection that has something to send.
struct Connection<M> {
    id: ConnectionId,
    streams: RoundRobin<Stream<M>, FRAME_BYTES>,
    socket: VecDeque<Chunk<M>>,
    socket_bytes: usize,
}

impl<M> Connection<M> {
    const fn new(id: ConnectionId) -> Self {
        Self { id, streams: RoundRobin::new(), socket: VecDeque::new(), socket_bytes: 0 }
    }

    fn push(&mut self, outgoing: Outgoing<M>) {
        let id = outgoing.stream;
        let new = || Stream { id, queue: VecDeque::new(), written: 0 };
        self.streams.find_or_add(|stream| stream.id == id, new).queue.push_back(outgoing);
    }

    /// Moves frames from the streams to the socket, until the socket is full or the streams are empty.
    fn fill_socket(&mut self, backlogs: &mut BTreeMap<StreamId, Backlog>, frame_bytes: usize) {
        while self.socket_bytes < SOCKET_FRAMES * frame_bytes
            && let Some(stream) = self.streams.items.front_mut()
        {
            let unwritten = stream.queue[0].size + HEADER_BYTES - stream.written;
            let bytes = unwritten.min(self.streams.left_of_turn).min(frame_bytes);
            let frame = Some(Part { stream: stream.id, kind: stream.queue[0].kind, bytes });
            stream.written += bytes;
            let completed = stream.queue.pop_front_if(|_| bytes == unwritten);
            if let Some(completed) = &completed {
                stream.written = 0;
                let backlog = backlogs.entry(stream.id).or_default();
                backlog.messages -= 1;
                backlog.bytes -= completed.size;
            }
            let is_done = stream.queue.is_empty();
            self.streams.spend(bytes, is_done);
            self.socket.push_back(Chunk {
                bytes,
                frame,
                completes: completed.map(|outgoing| outgoing.message),
            });
            self.socket_bytes += bytes;
        }
    }

    /// Takes up to `max_bytes` of the first message out of the socket, which must not be empty.
    fn take(&mut self, max_bytes: usize) -> Chunk<M> {
        let bytes = self.socket[0].bytes.min(max_bytes);
        self.socket[0].bytes -= bytes;
        self.socket_bytes -= bytes;
        let emptied = self.socket.pop_front_if(|chunk| chunk.bytes == 0);
        let frame = emptied.as_ref().and_then(|chunk| chunk.frame);
        Chunk { bytes, frame, completes: emptied.and_then(|chunk| chunk.completes) }
    }
}

/// Everything that a host has yet to send to its peers. All times are microseconds of the run.
pub(super) struct Uplink<M> {
    pub(super) interface: Pipe,
    /// The size of the largest frame.
    pub(super) frame_bytes: usize,
    progress: BTreeMap<StreamId, Progress>,
    /// The messages that wait for the processor or a throttle, by the end of the wait and then by their number.
    held: BTreeMap<(u64, u64), Outgoing<M>>,
    /// The number of messages that were ever held.
    held_so_far: u64,
    backlogs: BTreeMap<StreamId, Backlog>,
    connections: RoundRobin<Connection<M>, PACKET_BYTES>,
}

impl<M> Uplink<M> {
    /// An idle uplink that sends `rate` bytes per second.
    pub(super) const fn new(rate: u64) -> Self {
        Self {
            interface: Pipe::new(rate),
            frame_bytes: FRAME_BYTES,
            progress: BTreeMap::new(),
            held: BTreeMap::new(),
            held_so_far: 0,
            backlogs: BTreeMap::new(),
            connections: RoundRobin::new(),
        }
    }

    /// Sends a message, queues it, or drops it.
    pub(super) fn send(&mut self, now: u64, outgoing: Outgoing<M>) -> Admission<M> {
        if !self.admits(outgoing.stream, outgoing.size) {
            return Admission::Dropped(outgoing.message);
        }
        if outgoing.throttle_us == 0 && self.next_packet_at().is_none() {
            let mut interface = self.interface;
            let leaves_at = interface.carry(outgoing.ready_at, (outgoing.size + HEADER_BYTES) as u64);
            if leaves_at <= now + INTERFACE_QUEUE_US {
                self.interface = interface;
                return Admission::Leaves(leaves_at, outgoing.message);
            }
        }
        let backlog = self.backlogs.entry(outgoing.stream).or_default();
        backlog.messages += 1;
        backlog.bytes += outgoing.size;
        let mut due = outgoing.ready_at;
        if outgoing.throttle_us > 0 {
            due = due.max(backlog.throttled_until) + outgoing.throttle_us;
            backlog.throttled_until = due;
            self.progress.entry(outgoing.stream).or_default().paced.push_back(Paced {
                whole: Part { stream: outgoing.stream, kind: outgoing.kind, bytes: outgoing.size },
                ready_at: outgoing.ready_at,
                begins_at: due - outgoing.throttle_us,
                ends_at: due,
                reported_bytes: 0,
            });
        }
        self.held_so_far += 1;
        self.held.insert((due, self.held_so_far), outgoing);
        Admission::Queued
    }

    fn admits(&self, stream: StreamId, size: usize) -> bool {
        let backlog = self.backlogs.get(&stream).copied().unwrap_or_default();
        let peer_bytes = || {
            let to_peer = self.backlogs.iter().filter(|(id, _)| id.connection.peer == stream.connection.peer);
            to_peer.map(|(_, backlog)| backlog.bytes).sum()
        };
        fits_peer_budget(size, backlog.bytes, peer_bytes)
            && PEER_QUEUE.admits(backlog.messages, backlog.bytes, size)
    }

    /// Moves the next packet into the interface's queue. Returns `None` if that queue is full, or no bytes are ready.
    pub(super) fn next_packet(&mut self, now: u64) -> Option<Packet<M>> {
        while let Some(due) = self.held.first_entry().filter(|first| first.key().0 <= now) {
            let outgoing = due.remove();
            let id = outgoing.stream.connection;
            let connection = self.connections.find_or_add(|open| open.id == id, || Connection::new(id));
            connection.push(outgoing);
            connection.fill_socket(&mut self.backlogs, self.frame_bytes);
        }
        if self.interface.busy_until() >= now + INTERFACE_QUEUE_US {
            return None;
        }
        let connection = self.connections.items.front_mut()?;
        let Chunk { bytes, frame, completes } = connection.take(self.connections.left_of_turn);
        connection.fill_socket(&mut self.backlogs, self.frame_bytes);
        let to = connection.id.peer;
        let is_done = connection.socket.is_empty();
        self.connections.spend(bytes, is_done);
        let leaves_at = self.interface.carry(now, bytes as u64);
        let reports = frame.and_then(|frame| {
            self.progress.entry(frame.stream).or_default().on_frame(leaves_at, frame, completes.is_some())
        });
        Some(Packet { to, leaves_at, completes, reports })
    }

    /// Returns the bytes of slow messages that throttles have passed since the previous call.
    pub(super) fn take_paced(&mut self, now: u64) -> Vec<Part> {
        self.progress.values_mut().filter_map(|progress| progress.take_paced(now)).collect()
    }

    /// The streams on which a message has waited long enough to be reported. A node cannot see into its sockets.
    pub(super) fn queued(&self, now: u64) -> BTreeSet<StreamId> {
        let streams = self.connections.items.iter().flat_map(|connection| &connection.streams.items);
        let unwritten = streams.map(|stream| (stream.id, stream.queue[0].ready_at));
        let throttled =
            self.progress.iter().filter_map(|(id, progress)| Some((*id, progress.throttled_since(now)?)));
        unwritten
            .chain(throttled)
            .filter(|(_, since)| since + REPORT_AFTER_US <= now)
            .map(|(id, _)| id)
            .collect()
    }

    /// Estimates how long a heartbeat for `peer` waits on this host, while all busy connections take turns.
    pub(super) fn heartbeat_wait(&self, now: u64, peer: usize) -> u64 {
        let busy = &self.connections.items;
        let to_peer = busy.iter().filter(|connection| connection.id.peer == peer);
        let ahead = to_peer.map(|connection| connection.socket_bytes).max().unwrap_or(0);
        let mut interface = self.interface;
        interface.carry(now, (ahead * busy.len()) as u64) - now
    }

    /// When to ask for packets again, so that the interface stays busy; `None` if nothing waits.
    pub(super) fn next_packet_at(&self) -> Option<u64> {
        if self.connections.items.is_empty() {
            return self.held.first_key_value().map(|((due, _), _)| *due);
        }
        Some(self.interface.busy_until().saturating_sub(INTERFACE_QUEUE_US / 2))
    }

    /// Ends the wait for throttles on each stream that holds a freed message.
    ///
    /// `is_freed` is called with the position of a message's receiver, and with the message.
    pub(super) fn release(&mut self, is_freed: impl Fn(usize, &M) -> bool) {
        let freed = self.held.values().filter(|held| is_freed(held.stream.connection.peer, &held.message));
        let streams: BTreeSet<StreamId> = freed.map(|held| held.stream).collect();
        for ((due, number), outgoing) in std::mem::take(&mut self.held) {
            let due = if streams.contains(&outgoing.stream) { outgoing.ready_at } else { due };
            self.held.insert((due, number), outgoing);
        }
        for stream in streams {
            self.backlogs.entry(stream).or_default().throttled_until = 0;
            self.progress.entry(stream).or_default().paced.clear();
        }
    }

    /// Drops everything that waits for the peers whose connections have broken.
    pub(super) fn disconnect(&mut self, is_broken: impl Fn(usize) -> bool) {
        self.held.retain(|_, outgoing| !is_broken(outgoing.stream.connection.peer));
        self.backlogs.retain(|stream, _| !is_broken(stream.connection.peer));
        self.progress.retain(|stream, _| !is_broken(stream.connection.peer));
        self.connections.items.retain(|connection| !is_broken(connection.id.peer));
    }
}

#[cfg(test)]
mod tests;
