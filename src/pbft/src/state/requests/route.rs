//! [`Route`]: what a replica can tell about the way of a request to the primary, and from there to the backups.

use std::time::Duration;

use consensusctl_core::transport::{Lane, Path, ResendRule, ResendTimer, TRANSFER_PATIENCE};
use consensusctl_core::{Backoff, NodeId, Time};

use super::Pool;
use crate::message::{Request, Signed, lanes};
use crate::state::context::ReplicaContext;

const REQUESTS: Lane = Lane::Request(lanes::REQUEST);
const PROPOSALS: Lane = Lane::Request(lanes::PRE_PREPARE);

/// The longest pause between two relays of a request, as a multiple of the first pause: a few minutes.
const MAX_RELAY_FACTOR: u32 = 2048;

/// The longest silence that a round trip can explain, in retry intervals. The primary can forge its round trip.
const MAX_SILENCE_FACTOR: u32 = 4;

/// The links that a request crosses, as one replica sees them at one moment.
#[derive(Debug)]
pub(crate) struct Route<'a> {
    pub(crate) ctx: &'a ReplicaContext,
    pub(crate) primary: NodeId,
}

impl Route<'_> {
    /// The path to the primary.
    pub(crate) fn path(&self) -> &Path {
        self.ctx.paths.to(self.primary)
    }

    /// The rule for relaying a request again. The answer to a relayed request is a proposal.
    pub(crate) fn relay_rule(&self) -> ResendRule {
        let first = self.ctx.options.status_interval();
        let timeout = Backoff { first, limit: first.saturating_mul(MAX_RELAY_FACTOR) };
        ResendRule { request: REQUESTS, answer: PROPOSALS, timeout }
    }

    /// Whether a request was queued for the primary, or a proposal was arriving, within the last `period`.
    pub(crate) fn was_busy_within(&self, period: Duration) -> bool {
        let last = self.path().last_queued(REQUESTS).max(self.path().last_arriving(PROPOSALS));
        last.is_some_and(|at| self.ctx.now.since(at) < period)
    }

    /// Whether this replica's links explain why a request from the time `sent_at` has no answer yet.
    pub(crate) fn is_transferring(&self, sent_at: Time) -> bool {
        let first = self.ctx.options.client_retry();
        let timeout = Backoff { first, limit: first.saturating_mul(MAX_SILENCE_FACTOR) };
        let is_busy = |peer, request, answer| {
            let rule = ResendRule { request, answer, timeout };
            self.ctx.now < ResendTimer::start(sent_at).deadline(&rule, self.ctx.paths.to(peer))
        };
        if self.primary == self.ctx.id {
            self.ctx.others().any(|backup| is_busy(backup, PROPOSALS, Lane::Request(lanes::PREPARE)))
        } else {
            is_busy(self.primary, REQUESTS, PROPOSALS)
        }
    }

    /// Whether other backups may still be receiving the proposal that contains `request`, or a slow proposal before it.
    pub(crate) fn may_await_others(&self, request: &Signed<Request>, sent_at: Time, pool: &Pool) -> bool {
        let transfer_time = request.narrow_transfer_time(self.ctx.quorum.n());
        let waited = self.ctx.now.since(sent_at);
        let is_proposed = pool.has_slot(&request.signature) && waited < transfer_time;
        let follows_slow_slot = pool.has_open_slot() && self.was_busy_within(transfer_time);
        (is_proposed || follows_slow_slot) && waited < TRANSFER_PATIENCE.first
    }
}
