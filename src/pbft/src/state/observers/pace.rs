//! A minimum speed for the primary (Aardvark, NSDI'09 §4.3; Prime, TDSC'11 §V): replicas also leave a primary that
//! stays just below the request timer.
//!
//! Turns do not replace this check. They need load, and a slow primary can keep a few callers below that load.
//!
//! # The idea
//!
//! An honest primary proposes all waiting requests as soon as it has room for another slot, or as many as fit into it.
//! So a backup measures for each slot how long one of its requests was known *while there was room*. The primary is
//! responsible for this wait, whereas waiting for room is caused by load. So is waiting behind a long queue: only the
//! time since the last slot that was full counts.
//!
//! The limit is the highest of these values, which are all measured on the same machines and under the same load:
//!
//! - A multiple of the time that the replicas take to agree on a slot once it is proposed. The agreement takes two
//!   rounds of messages and two disk writes, and a request's way through the primary takes one of each. Both take
//!   longer if the network is slow, if all disks are slow, or if all replicas share two cores.
//! - A multiple of the wait under the best of the last f + 1 primaries that were replaced. One of them is honest, so
//!   this speed can be expected. If all primaries are slow for an unknown reason, the view changes end once each
//!   replica has left f + 1 primaries other than itself.
//! - The time of a message and a sync, as this replica has measured them (`patience`).
//!
//! Waits above the limit add up to a *debt*, which shorter waits and the passing of time pay off. The backup leaves a
//! primary whose debt is high. So neither a single long wait nor a few fast slots decide, and a small excess matters
//! only if it affects many requests. As in every view change, the others join only if f + 1 replicas find the primary
//! slow.
//!
//! # What a backup sees
//!
//! The requests that clients send to all replicas: the first one of each client, one every quarter of a second, and all
//! that are sent again. The same holds for the requests of this node's own callers, which are also sent to this
//! replica.
//!
//! # What a backup cannot see
//!
//! - A primary that is slow only with the requests that backups do not know. It has to guess which ones these are until
//!   the backups relay the others.
//! - A primary that fills slots with requests of a client that is its accomplice.
//! - A primary that is slow only while f other replicas are down, and also votes late. Then there is no agreement
//!   without it, so it controls how long the agreement takes.
//!
//! Turns limit the harm in all of these cases (`views::turn`). Without load, the request timer does.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::{Time, VecMap};

use crate::message::Sequence;
use crate::state::context::{Position, ReplicaContext};

/// The number of recent slots whose median is taken.
const WINDOW_SLOTS: usize = 8;
/// How long the primary may take to propose a request, as a multiple of the median time from PRE-PREPARE to decision.
///
/// Proposing takes only half as many steps as deciding, so this leaves a wide margin.
const AGREEMENT_FACTOR: u32 = 4;
/// How long the primary may take to propose a request, as a multiple of the time that the fastest recently replaced
/// primary took. The factor allows for measurements that vary.
const PREDECESSOR_FACTOR: u32 = 2;

/// How long the primary may take to propose a request, in steps: a sync and a message.
const PROPOSAL_STEPS: u32 = 2;
/// The debt at which a backup leaves the primary, in request timeouts.
const MAX_DEBT_TIMEOUTS: u32 = 2;
/// One slot adds at most the highest debt divided by this number.
const MIN_SLOW_SLOTS: u32 = 4;
/// The time between two slots, divided by this number, is forgiven. So a primary may waste a twentieth of the time.
const FORGIVENESS_DIVISOR: u32 = 20;

fn max_debt(ctx: &ReplicaContext) -> Duration {
    ctx.options.request_timer().max(ctx.patience.least_timeout()) * MAX_DEBT_TIMEOUTS
}

/// What this replica measures about the primary's speed.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// For each recent slot of this view, how long its requests waited although the primary was free to propose them.
    waits: VecDeque<Duration>,
    /// By how much the waits of this view have exceeded the limit.
    debt: Duration,
    /// When the last wait was measured.
    measured_at: Time,
    /// How long the last slots took from their PRE-PREPARE to their decision.
    agreements: VecDeque<Duration>,
    /// The time at which each undecided slot was proposed. The log window limits the number of entries.
    under_way: VecMap<Sequence, Time>,
    /// The last slot proposed in this view.
    last: Sequence,
    /// When a slot of this view was last decided.
    decided: Option<Time>,
    /// The median time that each of the last f + 1 replaced primaries took to propose a request.
    replaced: VecDeque<Duration>,
    /// When [`Pace::count_room`] last ran; `None` if the primary was not free to propose then, or was not being
    /// monitored.
    room: Option<Time>,
    /// When this replica became able to judge the primary, which requires that it hears a quorum and is not far behind.
    judges_since: Option<Time>,
    /// The grace period in which this replica catches up before it blames the primary for a delay.
    ///
    /// The period ends when the given slot is executed or the given time is reached. See [`Pace::catch_up_first`].
    catches_up: Option<(Sequence, Time)>,
}

impl Pace {
    /// Enables or disables the monitoring of the primary's speed.
    ///
    /// `can` is whether this replica is currently able to attribute delays to the primary. Even then, monitoring stays
    /// disabled while the replica is catching up after [`Pace::catch_up_first`].
    pub(crate) fn judge(&mut self, can: bool, executed: Sequence, now: Time) {
        if !can {
            self.catches_up = None;
        }
        let is_ready = self.catches_up.is_none_or(|(settled, until)| executed >= settled || now >= until);
        self.judges_since = (can && is_ready).then(|| self.judges_since.unwrap_or(now));
    }

    /// Suspends blaming the primary for delays until this replica has executed slot `settled`, or at most until the
    /// time `until`.
    ///
    /// Returns `false` if the replica has already had this pause. With repeated pauses, a primary that keeps this
    /// replica behind could ignore a request forever.
    pub(crate) fn catch_up_first(&mut self, settled: Sequence, until: Time) -> bool {
        if self.catches_up.is_some() {
            return false;
        }
        self.catches_up = Some((settled, until));
        self.judges_since = None;
        true
    }

    /// Since when this replica has been able to hold the primary responsible for delays; `None` if it currently cannot.
    pub(crate) fn judges_since(&self) -> Option<Time> {
        self.judges_since
    }

    /// Returns the time since the last call if the primary was being monitored and was free to propose another batch,
    /// and zero otherwise.
    pub(crate) fn count_room(&mut self, executed: Sequence, at: &Position, ctx: &ReplicaContext) -> Duration {
        let counted = self.room.unwrap_or(ctx.now);
        // If the number of slots follows the round trip, a backup can be sure of only one.
        let has_room = self.last.0.saturating_sub(executed.0) < ctx.options.max_inflight_batches.max(1)
            && self.last < at.high_water_mark;
        let watched = self.judges_since.is_some() && !at.is_primary(ctx);
        self.room = (has_room && watched).then_some(ctx.now);
        ctx.now.since(counted)
    }

    /// Records that this backup has accepted a PRE-PREPARE, and returns whether the primary was too slow to send it.
    ///
    /// `waited` is how long the requests waited although the primary was free to propose them.
    pub(crate) fn on_accepted(
        &mut self,
        sequence: Sequence,
        waited: Option<Duration>,
        ctx: &ReplicaContext,
    ) -> bool {
        let waited = waited.filter(|_| self.judges_since.is_some());
        self.under_way.insert(sequence, ctx.now);
        self.last = self.last.max(sequence);
        let Some(waited) = waited else { return false };
        keep(&mut self.waits, waited, WINDOW_SLOTS);
        let limit = self.limit(ctx);
        // Once a primary has proved to be fast, its slow predecessors excuse nobody.
        if self.waits.len() == WINDOW_SLOTS && median(&self.waits) <= Some(limit) {
            self.replaced.clear();
        }
        let best = self.replaced.iter().min().filter(|_| self.replaced.len() >= ctx.quorum.weak());
        let allowed = limit.max(best.copied().unwrap_or_default() * PREDECESSOR_FACTOR);
        let charged = waited.min(allowed + max_debt(ctx) / MIN_SLOW_SLOTS);
        // A long pause forgives little, so that a primary that delays rare requests is noticed too.
        let pause = ctx.now.since(self.measured_at).min(max_debt(ctx));
        self.debt = (self.debt + charged).saturating_sub(allowed + pause / FORGIVENESS_DIVISOR);
        self.measured_at = ctx.now;
        waited > allowed && self.is_suspicious(ctx)
    }

    /// Whether the primary has run up half of the debt that is allowed.
    pub(crate) fn is_suspicious(&self, ctx: &ReplicaContext) -> bool {
        self.debt > max_debt(ctx) / 2
    }

    /// Whether the primary is slower than allowed, as far as this replica can judge.
    pub(crate) fn is_primary_slow(&self, at: &Position, ctx: &ReplicaContext) -> bool {
        self.debt > max_debt(ctx) && self.judges_since.is_some() && at.active && !at.is_primary(ctx)
    }

    /// Whether a slot that the primary of this view proposed has been decided since the time `since`.
    pub(crate) fn decided_since(&self, since: Time) -> bool {
        self.decided.is_some_and(|decided| decided > since)
    }

    pub(crate) fn on_decided(&mut self, sequence: Sequence, now: Time) {
        self.decided = Some(now);
        if let Some(proposed) = self.under_way.remove(&sequence) {
            keep(&mut self.agreements, now.since(proposed), WINDOW_SLOTS);
        }
    }

    /// How long the primary may take to propose a request, unless its predecessors were slow too.
    fn limit(&self, ctx: &ReplicaContext) -> Duration {
        let agreement = median(&self.agreements).unwrap_or_default();
        (agreement * AGREEMENT_FACTOR).max(ctx.patience.step() * PROPOSAL_STEPS)
    }

    /// Resets the measurements of the primary's speed when a view ends, and remembers the speed of a slow primary.
    pub(crate) fn on_left(&mut self, ctx: &ReplicaContext) {
        if let Some(measured) = median(&self.waits).filter(|_| self.is_suspicious(ctx)) {
            keep(&mut self.replaced, measured, ctx.quorum.weak());
        }
        self.debt = Duration::ZERO;
        self.waits.clear();
        self.under_way.clear();
        self.last = Sequence::ZERO;
        self.decided = None;
        self.room = None;
    }
}

fn keep(kept: &mut VecDeque<Duration>, duration: Duration, most: usize) {
    kept.push_back(duration);
    while kept.len() > most {
        kept.pop_front();
    }
}

/// The median of at most [`WINDOW_SLOTS`] durations.
fn median(durations: &VecDeque<Duration>) -> Option<Duration> {
    let sorted = &mut [Duration::ZERO; WINDOW_SLOTS][..durations.len()];
    sorted.iter_mut().zip(durations).for_each(|(to, from)| *to = *from);
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}
