//! [`Backlog`]: admission control for narrow links.
//!
//! An entry must be replicated even after its caller has timed out. If a leader appended more than its links carry,
//! every new entry would wait behind such entries, and no call would succeed. So a server measures how fast its backlog
//! drains, and refuses large proposals that would wait too long. The same limit is a follower's window for forwarding.
//!
//! Small proposals are always admitted, so that large values do not lock out leases and membership changes.

use std::time::Duration;

use consensusctl_core::transport::{Lane, LinkEvent, Overtime};
use consensusctl_core::{Proposal, Time};

use super::Server;
use super::resend::SMALL_BYTES;
use crate::message::lanes::{APPEND_ENTRIES, FORWARD};
use crate::storage::record::proposal_size;

/// The backlog should drain within this fraction of the request timeout. The rest is for a proposal's own transfer.
const TIMEOUT_DIVISOR: u32 = 4;

/// The lowest limit in bytes. A stall says little about a link's rate, and must not close the window.
pub(crate) const MIN_LIMIT: usize = 64 * 1024;

/// The limit in bytes before the first measurement. One command of the default maximum size does not reach the limit.
const FIRST_LIMIT: usize = 2 * 1024 * 1024;

/// A sample raises the limit to at most this multiple of the sample's size, because short bursts overstate a rate.
const MAX_EXTRAPOLATION: usize = 4;

/// Measures how many bytes of proposals may wait to be committed.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// The size of the backlog after the last input.
    bytes: usize,
    limit: usize,
    sample: Option<Sample>,
    /// When a link last reported a slow transfer of proposals or entries.
    overtime: Overtime,
}

/// The backlog of one moment, which is timed until it has drained.
#[derive(Debug)]
struct Sample {
    began: Time,
    bytes: usize,
    drained: usize,
}

impl Backlog {
    pub(crate) fn new() -> Self {
        Self { bytes: 0, limit: FIRST_LIMIT, sample: None, overtime: Overtime::default() }
    }

    pub(crate) fn on_link(&mut self, now: Time, event: LinkEvent) {
        if let LinkEvent::Queued { lane } | LinkEvent::Arriving { lane, .. } = event
            && matches!(lane, Lane::Request(APPEND_ENTRIES | FORWARD))
        {
            self.overtime.on_transfer(now);
        }
    }

    /// Notes that the backlog has `bytes` now, and moves the limit towards the amount that drains within `target`.
    fn observe(&mut self, now: Time, bytes: usize, target: Duration) {
        let drained = std::mem::replace(&mut self.bytes, bytes).saturating_sub(bytes);
        if let Some(sample) = &mut self.sample {
            sample.drained += drained;
            let elapsed = now.since(sample.began);
            if elapsed > target {
                self.limit = sample.scaled(elapsed, target).min(self.limit).max(MIN_LIMIT);
            }
            if sample.drained < sample.bytes {
                return;
            }
            self.limit = self.limit.max(sample.scaled(elapsed, target));
        }
        self.sample = (bytes > 0).then_some(Sample { began: now, bytes, drained: 0 });
    }
}

impl Sample {
    /// How many bytes drain within `target`, if this sample takes `elapsed`.
    fn scaled(&self, elapsed: Duration, target: Duration) -> usize {
        let bytes = self.bytes as u128 * target.as_micros() / elapsed.as_micros().max(1);
        usize::try_from(bytes).unwrap_or(usize::MAX).min(self.bytes.saturating_mul(MAX_EXTRAPOLATION))
    }
}

impl Server {
    /// The size of the proposals behind which a new proposal would wait, as far as this server knows.
    fn backlog_bytes(&self) -> usize {
        let own = self.clients.proposals.bytes();
        if self.is_leader() {
            own.max(self.log.bytes_between(self.commit_index, self.log.last_index()))
        } else {
            own
        }
    }

    /// Updates the limit of the backlog. Called after each input.
    pub(crate) fn measure_backlog(&mut self) {
        self.backlog.observe(self.now, self.backlog_bytes(), self.clients.timeout / TIMEOUT_DIVISOR);
    }

    /// A call's `deadline`, with the [`Overtime`] for slow transfers.
    pub(crate) fn extended(&self, deadline: Time) -> Time {
        self.backlog.overtime.extend(deadline, self.clients.timeout)
    }

    /// Whether `proposal` would wait too long for a narrow link.
    pub(crate) fn would_overload(&self, proposal: &Proposal) -> bool {
        let is_congested = self.backlog.overtime.has_transfer_within(self.now, self.clients.timeout);
        is_congested && proposal_size(proposal) > SMALL_BYTES && self.backlog_bytes() >= self.backlog.limit
    }
}
