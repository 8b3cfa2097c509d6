//! [`Window`]: keeps a client from sending more values than the cluster orders in time.
//!
//! A request that was sent must be ordered even after its caller has timed out, and every later request waits behind
//! it. So a client measures how fast its *bulk* commands are answered, and keeps the excess in its own queue. There,
//! no backup can mistake the wait for a fault of the primary.
//!
//! Other commands are exempt, so that values do not lock out leases and membership changes. Their number is limited by
//! [`REQUEST_SPAN`](crate::message::REQUEST_SPAN).

use std::time::Duration;

use consensusctl_core::Proposal;

use crate::message::REQUEST_BYTES;

/// The size above which a command is bulk. The signatures and votes for a shorter command outweigh the command.
const BULK_COMMAND_BYTES: usize = 512;

/// The lowest limit in bytes. A stall says little about a link's rate, and must not close the window.
const MIN_LIMIT: usize = 32 * 1024;

/// The limit in bytes before the first measurement. Three copies take 0.6 s at 5 Mbit/s.
const FIRST_LIMIT: usize = 128 * 1024;

/// The highest limit in bytes. More would only wait in the primary's pool, because this fills several batches.
const MAX_LIMIT: usize = 16 * REQUEST_BYTES;

/// A sample raises the limit to at most this multiple of the sample's size, because short bursts overstate a rate.
const MAX_EXTRAPOLATION: usize = 4;

/// The size of a bulk command, or 0 for any other command.
pub(super) fn bulk_bytes(proposal: &Proposal) -> usize {
    let length = proposal.command.len();
    if length > BULK_COMMAND_BYTES { length } else { 0 }
}

/// How long the commands in a [`Window`] should take at most.
#[derive(Clone, Copy, Debug)]
pub(super) struct Targets {
    /// The latency above which the window shrinks towards one full request.
    pub(super) queueing: Duration,
    /// The latency above which the window shrinks further. This latency is longer, because small requests waste
    /// signatures and syncs.
    pub(super) overload: Duration,
}

/// The place of one request in the [`Window`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    /// The size of the request's bulk commands.
    own: usize,
    /// The bytes in the window up to and including the request; 0 for a request without bulk commands.
    pub(super) depth: usize,
}

impl Share {
    /// How many bytes drain within the `targets`, if the request has taken `latency`.
    fn bytes_in_time(self, latency: Duration, targets: Targets) -> usize {
        let drained_within = |time: Duration| {
            let bytes = self.depth as u128 * time.as_micros() / latency.as_micros().max(1);
            usize::try_from(bytes).unwrap_or(usize::MAX)
        };
        let one_request = drained_within(targets.overload).min(REQUEST_BYTES);
        drained_within(targets.queueing).max(one_request)
    }
}

/// The congestion window: the bulk commands that a client has sent and that have no answer yet, and their limit.
#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    limit: usize,
    /// How long the latest request with bulk commands has taken.
    latency: Duration,
}

impl Window {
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
    pub(super) fn on_timed_out(&mut self, share: Share, waited: Duration, targets: Targets) {
        if waited > targets.overload.max(self.latency) {
            self.on_answered(share, waited, targets);
        } else {
            self.bytes -= share.own;
        }
    }

    /// Removes a request that was answered after `latency`, and moves the limit towards the bytes that drain in time.
    pub(super) fn on_answered(&mut self, share: Share, latency: Duration, targets: Targets) {
        if share.own == 0 {
            return;
        }
        self.bytes -= share.own;
        self.latency = latency;
        let in_time = share.bytes_in_time(latency, targets);
        let limit = if in_time < share.depth {
            self.limit.min(in_time)
        } else {
            self.limit.max(in_time.min(share.depth.saturating_mul(MAX_EXTRAPOLATION)))
        };
        self.limit = limit.clamp(MIN_LIMIT, MAX_LIMIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGETS: Targets =
        Targets { queueing: Duration::from_millis(100), overload: Duration::from_secs(1) };

    #[test]
    fn an_early_timeout_does_not_raise_the_limit() {
        let mut window = Window::new();
        let share = window.on_sent(FIRST_LIMIT);
        window.on_timed_out(share, Duration::from_millis(1), TARGETS);
        assert_eq!(window.room(), FIRST_LIMIT);
    }

    #[test]
    fn the_limit_follows_the_bytes_that_drain_in_time() {
        let mut window = Window::new();
        for (case, bytes, latency_ms, room) in [
            ("no bulk commands", 0, 9000, FIRST_LIMIT),
            ("a fast link", 100_000, 1, 400_000),
            ("little load", 1000, 1, 400_000),
            ("much load", 2_000_000, 1, MAX_LIMIT),
            ("a short queue", 2_000_000, 200, 1_000_000),
            ("a long queue", 1_000_000, 900, REQUEST_BYTES),
            ("a narrow link", 400_000, 2000, 200_000),
            ("a wider link", 200_000, 500, REQUEST_BYTES),
            ("a stall", 1000, 9000, MIN_LIMIT),
        ] {
            let share = window.on_sent(bytes);
            window.on_answered(share, Duration::from_millis(latency_ms), TARGETS);
            assert_eq!(window.room(), room, "{case}");
        }
    }
}
