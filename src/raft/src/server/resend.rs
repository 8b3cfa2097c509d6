//! Everything that a server sends again, and when.
//!
//! | what | is sent again | is limited by |
//! |---|---|---|
//! | forwarded proposals | by [`Resent::Forward`] | the [`Backlog`](super::backlog::Backlog) |
//! | requests for a read point | by [`Resent::ReadIndex`] | one request for all waiting reads |
//! | snapshot pieces | by [`Resent::Piece`] | `max_inflight_pieces` |
//! | a large entry for a full disk | by [`Resent::Offer`] | one entry |
//! | other entries, including probes | only after the follower has answered | `max_inflight_bytes` |
//! | requests for votes, `TimeoutNow` | at a fixed interval, unless a copy is queued | the election timeout |
//!
//! Requests for votes and `TimeoutNow` have no backoff. Both are tiny, and the cluster serves no writes until they
//! arrive.

use consensusctl_core::transport::{Lane, ResendRule, ResendTimer};
use consensusctl_core::{Backoff, NodeId};

use super::Server;
use crate::message::lanes::{APPEND_ENTRIES, FORWARD, INSTALL_SNAPSHOT, READ_INDEX};
use crate::options::Options;

/// The size up to which entries fit into one network packet, and so cost little more than a heartbeat.
pub(crate) const SMALL_BYTES: usize = 1400;

/// The longest timeout of a request, in retry intervals. A follower waits twice as long for a snapshot's next piece.
const MAX_RETRY_INTERVALS: u32 = 4;

/// The kinds of requests that have a [`ResendTimer`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resent {
    /// A forwarded proposal. The answer is an entry from the leader.
    Forward,
    /// A request for a read point. The answer needs a round of heartbeats, which waits behind the leader's entries.
    ReadIndex,
    /// A piece of a snapshot.
    Piece,
    /// The entry that finds out whether a follower's disk has space again.
    Offer,
}

impl Resent {
    pub(crate) fn rule(self, options: &Options) -> ResendRule {
        let retry = options.retry_interval();
        let patient = Backoff { first: retry, limit: retry * MAX_RETRY_INTERVALS };
        let eager = Backoff { first: options.heartbeat_interval(), limit: retry };
        let (request, answer, timeout) = match self {
            Self::Forward => (FORWARD, Lane::Request(APPEND_ENTRIES), patient),
            Self::ReadIndex => (READ_INDEX, Lane::Request(APPEND_ENTRIES), patient),
            Self::Piece => (INSTALL_SNAPSHOT, Lane::Response(INSTALL_SNAPSHOT), patient),
            Self::Offer => (APPEND_ENTRIES, Lane::Response(APPEND_ENTRIES), eager),
        };
        ResendRule { request: Lane::Request(request), answer, timeout }
    }
}

impl Server {
    /// Whether the request to `peer` that `timer` belongs to may be sent again.
    pub(crate) fn may_resend(&self, kind: Resent, peer: NodeId, timer: ResendTimer) -> bool {
        self.now >= timer.deadline(&kind.rule(&self.options), self.paths.to(peer))
    }

    /// Whether a request for `peer` on the lane with the number `rpc` was queued within the last heartbeat interval.
    pub(crate) fn is_queued(&self, peer: NodeId, rpc: usize) -> bool {
        let queued = self.paths.to(peer).last_queued(Lane::Request(rpc));
        queued.is_some_and(|at| self.now.since(at) < self.options.heartbeat_interval())
    }
}
