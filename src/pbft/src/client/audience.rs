//! [`Audience`]: decides when the backups get to see a request that the primary alone could order.
//!
//! Backups can hold the primary responsible only for the requests that they know. But each copy costs bandwidth.

use std::time::Duration;

use consensusctl_core::Time;

/// How often the client sends a small request to all replicas instead of only to the primary.
///
/// Such requests let the backups measure how long the primary takes to order them (see `observers::pace`). The interval
/// is short enough to detect a slow primary within seconds, yet adds little load.
pub(super) const BROADCAST_INTERVAL: Duration = Duration::from_millis(250);

/// The copies of such requests may occupy a narrow link for one part in this many of the time.
const BROADCAST_COST_FACTOR: u32 = 16;

/// After this many rounds of retries in a row, the primary seems to ignore the client. Any pause causes one round.
const IGNORED_ROUNDS: u32 = 2;

/// For how long an ignored client sends every small request to all replicas. The next attempt with the primary alone
/// may cost a retry timeout, which is short in comparison.
pub(super) const IGNORED_PERIOD: Duration = Duration::from_secs(5);

/// For how long heavy requests may time out before one is sent to all replicas, although a transfer is under way.
///
/// A call can end before its retry is due, so a primary that feigns transfers could otherwise hide its censorship
/// forever. The period is long, because the copies burden a link that is really overloaded.
pub(super) const UNSEEN_PERIOD: Duration = Duration::from_secs(30);

/// What a client remembers about its private requests, which are the requests that went only to the primary.
#[derive(Debug, Default)]
pub(super) struct Audience {
    /// When a new request was last sent to all replicas.
    last_broadcast: Option<Time>,
    /// How many rounds of private requests in a row have needed a retry.
    retried_rounds: u32,
    /// When the latest of these rounds needed its first retry.
    last_retried: Time,
    /// When a heavy private request first timed out, since a heavy request last went to all replicas.
    unseen_since: Option<Time>,
}

impl Audience {
    /// Whether a new small request should go to all replicas, whose copies would occupy a narrow link for `cost`.
    pub(super) fn wants_broadcast(&self, now: Time, cost: Duration) -> bool {
        let interval = BROADCAST_INTERVAL.max(cost.saturating_mul(BROADCAST_COST_FACTOR));
        let is_ignored =
            self.retried_rounds >= IGNORED_ROUNDS && now.since(self.last_retried) < IGNORED_PERIOD;
        is_ignored || self.last_broadcast.is_none_or(|last| now.since(last) >= interval)
    }

    pub(super) fn on_broadcast(&mut self, now: Time) {
        self.last_broadcast = Some(now);
    }

    /// Records the retry of a small private request. Requests that were unanswered together form one round.
    pub(super) fn on_private_retry(&mut self, now: Time, sent_at: Time) {
        if sent_at >= self.last_retried {
            self.retried_rounds = self.retried_rounds.saturating_add(1);
            self.last_retried = now;
        }
    }

    /// Relies on the primary again, because the primary is new or has ordered a private request.
    pub(super) fn rely_on_primary(&mut self) {
        self.retried_rounds = 0;
    }

    /// Records that a heavy private request has timed out.
    pub(super) fn on_unseen_timeout(&mut self, now: Time) {
        self.unseen_since.get_or_insert(now);
    }

    /// Whether the retry of a heavy request may wait for a transfer.
    pub(super) fn may_hold(&self, now: Time) -> bool {
        self.unseen_since.is_none_or(|since| now.since(since) < UNSEEN_PERIOD)
    }

    pub(super) fn on_heavy_retry(&mut self) {
        self.unseen_since = None;
    }
}
