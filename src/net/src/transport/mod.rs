//! gRPC links between replicas, and between replicas and the clients that take part in a protocol. Faults can be
//! injected on the links between replicas.
//!
//! A replica keeps one connection to each peer, with one bidirectional stream, called a *lane*, for each of the
//! protocol's RPCs. Messages therefore need no round trip of their own. Requests travel on the streams that the sender
//! opened, and responses on the streams that the receiver opened. A response is matched to its request by its content,
//! not by its position.
//!
//! ```text
//!   core ── send ──▶ queue ──▶ gate, faults ──▶ HTTP/2 ──▶ decode ──▶ gate, faults ──▶ check ──▶ inbox ──▶ core
//! ```
//!
//! Messages on one lane in one direction arrive in the order they were sent, or not at all. There is no order between
//! lanes. Messages are lost while a connection is down.
//!
//! The peers follow the cluster's configuration ([`Links::follow`]). If the protocol supports reconfiguration, a
//! replica also accepts links from nodes that it does not know as members yet: they may know more than it does. Their
//! certificate still has to be from this cluster's CA. A former member's certificate opens no link
//! ([`Links::cut_off`]).
//!
//! Where clients take part in a protocol, they open some of the lanes too (`Wire::CLIENT_LANES`), using
//! [`ClientLinks`]. A client is identified by the id of a key that the replica knows; these ids are higher than those
//! of all members. Replicas never connect to clients. A message to a client is sent on the streams that the client has
//! open on the message's lane: several processes may share a key, and all of them get the message unless its receiver
//! is known (`Wire::incarnation`). If there is no such stream, the message is lost.
//!
//! Links between replicas also report slow transfers and round trips, as [`LinkEvents`]. Nothing is reported through a
//! partition, a cut or a pause.
//!
//! A protocol implements [`Wire`](consensusctl_core::transport::Wire),
//! which names its RPCs and converts messages to and from bytes. Nothing in this module
//! depends on a particular protocol.
//!
//! # Invariants
//!
//! 1. [`Links::send`] never waits. A queue is bounded in messages and bytes; messages that do not fit are dropped and
//!    counted. Consensus tolerates loss, and a replica that stops reading must not use up its peers' memory.
//! 2. The queue for a peer that is not connected is much shorter, and drops the oldest messages first: heartbeats from
//!    a minute ago help nobody.
//! 3. A message reaches the inbox only from a stream whose metadata names this cluster, this protocol, *this* replica
//!    as the receiver, and a peer as the sender (or, on a client lane, a client that has a key). If the sender has a
//!    key, it must have signed the metadata. A peer must also have presented its [certificate](crate::tls). The
//!    message must pass [`consensusctl_core::Protocol::check`].
//! 4. A peer has at most one stream per lane and direction: a new one ends the old one. A client has at most 64 per
//!    lane, each with its own small queue: one more ends the oldest.
//! 5. [`LinkFaults`] apply to each message between replicas when it leaves and again when it arrives, on connections
//!    that stay open. A partition that is set on only one side is therefore complete, and also affects messages that
//!    are already queued. A stream whose message has partly passed a throttle stalls until the partition heals.
//! 6. Each sender has its own queue of arrived messages, bounded in messages and bytes. The queues are drained
//!    round-robin, and only one message per sender is checked at a time. A sender that floods the replica delays only
//!    itself.
//! 7. While the [`Gate`] is paused, nothing is read or sent, and connections stay open.
//! 8. A replica opens streams to a peer only after each has accepted the other's [handshake](SharedHandshake), and closes them when
//!    this is no longer so.
//! 9. When [`Links`] is dropped, its tasks end and its streams break, in both directions.
//! 10. A large message is read only once its sender's budget has room for it. All streams and connections of a sender
//!     share that budget, and no other sender does.
//!
//! # Limits
//!
//! Bytes that are not valid gRPC, or not a message of the protocol, end only the stream or connection on which they
//! came, with a status that says why. A message that can be decoded but fails the protocol's check is counted and
//! skipped. The stream continues, because its other messages may be valid. A message that exceeds the
//! [inbox's limit](inbox_within) is skipped, too, without being held.
//!
//! # Left out
//!
//! Protection against replays on links to clients that do not use TLS. An attacker who listens on the network can use
//! a client's signed introduction again to receive the client's replies, which they can read anyway.

mod client_links;
mod codec;
mod connection;
mod counters;
mod endpoint;
mod events;
mod faults;
mod handshake;
mod links;
pub(crate) mod streams;

pub use client_links::{ClientLinkSetup, ClientLinks};
pub use connection::acceptor::{Acceptor, serve_peers};
pub use connection::coalescing::{CoalescingWriter, Connector};
pub use connection::dial::BadAddress;
pub use consensusctl_core::transport::MAX_MESSAGE_BYTES;
pub use endpoint::{MAX_MEMBER_CALLS, is_valid_address, is_wildcard};
pub use events::LinkEvents;
pub use faults::gate::Gate;
pub use faults::{Direction, Effect, LinkFaults, Rule};
pub use handshake::SharedHandshake;
pub use links::{LinkSetup, Links};
pub use streams::inbox::{Closed, Inbox, InboxSender, Received, inbox, inbox_within};
/// The log target for connections and links.
const LOG: &str = "consensusctl::transport";

#[cfg(test)]
mod tests;
