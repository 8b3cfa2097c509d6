//! Which messages a link drops, and how long messages wait. Real links and the simulator both decide with this code.

use std::time::Duration;

/// The largest message that is accepted, in bytes. This is far above what protocols send in one message, and limits how
/// much memory a forged length can make a replica reserve.
pub const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

/// The limits of each lane's queue of messages to a peer.
///
/// The limits are higher than what a protocol keeps in flight, so the queue fills up only if the peer stops reading.
pub const PEER_QUEUE: QueueLimits = QueueLimits { messages: 16 * 1024, bytes: MAX_MESSAGE_BYTES };

/// The reduced byte limit for each lane's queue. It applies while the queues of a peer together exceed the byte limit
/// of [`PEER_QUEUE`].
const SHARED_QUEUE_BYTES: usize = 1 << 20;

/// How many incoming messages a link validates before the other links and the protocol have their turn.
///
/// Validating a message takes about 50 microseconds, so a link that never yielded would delay all other work.
pub const CHECKS_PER_TURN: usize = 16;

/// The limits of an outgoing queue while its receiver is connected.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    /// The maximum number of waiting messages.
    pub messages: usize,
    /// The maximum size of the waiting messages. A single message may exceed this limit, up to [`MAX_MESSAGE_BYTES`].
    pub bytes: usize,
}

impl QueueLimits {
    /// Whether a queue takes another message of `size` bytes.
    #[inline]
    pub const fn admits(self, queued_messages: usize, queued_bytes: usize, size: usize) -> bool {
        let fits = queued_bytes + size <= self.bytes || queued_messages == 0;
        fits && queued_messages < self.messages && size <= MAX_MESSAGE_BYTES
    }
}

/// Whether the budget that all queues of a peer share has room for a message of `size` bytes.
///
/// `lane_bytes` are waiting on the message's own lane. `peer_bytes` counts the bytes on all lanes of the peer, and is
/// called only if the message's lane is long.
pub fn fits_peer_budget(size: usize, lane_bytes: usize, peer_bytes: impl FnOnce() -> usize) -> bool {
    lane_bytes + size <= SHARED_QUEUE_BYTES || peer_bytes() < PEER_QUEUE.bytes
}

/// How long a message of `size` bytes occupies a throttled stream. A rate of 0 counts as 1.
pub fn throttle_time(size: usize, bytes_per_second: u64) -> Duration {
    Duration::from_nanos((size as u64).saturating_mul(1_000_000_000) / bytes_per_second.max(1))
}
