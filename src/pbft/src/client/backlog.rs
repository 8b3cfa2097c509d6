//! [`Backlog`]: keeps a client from sending more values than the links carry in time.
//!
//! A request that was sent must be ordered even after its caller has timed out, and every later request waits behind
//! it. So a client measures how fast its *bulk* commands are answered, and keeps the excess in its own queue. Other
//! commands are exempt, so that values do not lock out leases and membership changes.

use std::time::Duration;

use consensusctl_core::Proposal;

/// The size above which a command is bulk. The signatures and votes for a shorter command outweigh the command.
pub(super) const BULK_COMMAND_BYTES: usize = 512;

/// The lowest limit in bytes. A stall says little about a link's rate, and must not close the window.
const MIN_LIMIT: usize = 32 * 1024;

/// The limit in bytes before the first measurement. Three copies take 0.6 s at 5 Mbit/s.
const FIRST_LIMIT: usize = 128 * 1024;

/// A sample raises the limit to at most this multiple of the sample's size, because short bursts overstate a rate.
const MAX_EXTRAPOLATION: usize = 4;

/// The size of a bulk command, or 0 for any other command.
pub(super) fn bulk_bytes(proposal: &Proposal) -> usize {
    let length = proposal.command.len();
    if length > BULK_COMMAND_BYTES { length } else { 0 }
}

/// The place of one request in the [`Backlog`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    /// The size of the request's bulk commands.
    own: usize,
    /// The size of the backlog up to and including the request; 0 for a request without bulk commands.
    pub(super) depth: usize,
}

/// The bulk commands that a client has sent, and that have no answer yet.
#[derive(Debug)]
pub(super) struct Backlog {
    bytes: usize,
    limit: usize,
    /// How long the latest request with bulk commands has taken.
    latency: Duration,
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self { bytes: 0, limit: FIRST_LIMIT, latency: Duration::ZERO }
    }

    /// How many more bytes of bulk commands may be sent. The last command may exceed this room.
    pub(super) fn room(&self) -> usize {
        self.limit.saturating_sub(self.bytes)
    }

    /// How long the next request with bulk commands may take.
    pub(super) fn allowance(&self) -> Duration {
        self.latency.saturating_mul(2)
    }

    /// Adds a request whose bulk commands have the size `own`.
    pub(super) fn on_sent(&mut self, own: usize) -> Share {
        self.bytes += own;
        Share { own, depth: if own == 0 { 0 } else { self.bytes } }
    }

    /// Removes a request that has timed out after it had `waited`. A short wait does not show that the links are fast.
    pub(super) fn on_timed_out(&mut self, share: Share, waited: Duration, target: Duration) {
        if waited > target.max(self.latency) {
            self.on_ended(share, waited, target);
        } else {
            self.bytes -= share.own;
        }
    }

    /// Removes a request that has ended after `latency`. Moves the limit towards the bytes that drain within `target`.
    pub(super) fn on_ended(&mut self, share: Share, latency: Duration, target: Duration) {
        if share.own == 0 {
            return;
        }
        self.bytes -= share.own;
        self.latency = latency;
        let drained = share.depth as u128 * target.as_micros() / latency.as_micros().max(1);
        let drained = usize::try_from(drained).unwrap_or(usize::MAX);
        self.limit = if latency > target {
            drained.clamp(MIN_LIMIT, self.limit)
        } else {
            drained.min(share.depth.saturating_mul(MAX_EXTRAPOLATION)).max(self.limit)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_timeout_does_not_raise_the_limit() {
        let mut backlog = Backlog::new();
        let share = backlog.on_sent(FIRST_LIMIT);
        backlog.on_timed_out(share, Duration::from_millis(1), Duration::from_secs(1));
        assert_eq!(backlog.room(), FIRST_LIMIT);
    }

    #[test]
    fn the_limit_follows_the_bytes_that_drain_in_time() {
        let mut backlog = Backlog::new();
        for (case, bytes, latency_ms, room) in [
            ("no bulk commands", 0, 9000, FIRST_LIMIT),
            ("a fast link", 100_000, 1, 400_000),
            ("little load", 1000, 1, 400_000),
            ("a narrow link", 400_000, 2000, 200_000),
            ("a stall", 1000, 9000, MIN_LIMIT),
        ] {
            let share = backlog.on_sent(bytes);
            backlog.on_ended(share, Duration::from_millis(latency_ms), Duration::from_secs(1));
            assert_eq!(backlog.room(), room, "{case}");
        }
    }
}
