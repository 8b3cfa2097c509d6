//! [`SlotHelp`]: the slots whose votes a peer is sent in answer to its STATUS.
//!
//! * A peer that is far behind and advances gets each slot once, from one replica, the *first helper*.
//! * If that peer advances slowly, the first helper may be faulty. So every replica sends each slot once.
//! * A peer that does not advance gets its next slots from every replica, whenever a [`ResendTimer`] expires. Each
//!   timeout halves the number of slots, because the peer may be lying, or waiting for its disk or for a large batch.
//!   A peer that has lost slots in a restart always gets the full number.

use consensusctl_core::transport::{Lane, ResendRule, ResendTimer};
use consensusctl_core::{Backoff, Time};

use super::context::ReplicaContext;
use crate::message::{Sequence, Status, lanes};

/// The maximum number of slots that are resent to a peer in response to one STATUS message.
pub(crate) const SLOTS_AT_ONCE: usize = 64;
/// The number of slots by which a replica may trail others before it counts as lagging.
///
/// Some slack is needed because a STATUS is outdated when it arrives: under full load, about this many slots are
/// executed while it is in transit.
pub(super) const LAG_THRESHOLD: u64 = 8;
/// How many decided slots are resent a second time, to find out whether the earlier copies were lost.
const PROBED_SLOTS: u64 = 16;
/// A lagging peer advances slowly if it gains fewer slots between two periodic STATUS messages. If the link is the
/// cause, the batches are so large that more votes hardly matter.
const SLOW_PROGRESS: u64 = 16;
/// The longest pause in resending slots to a peer, in status intervals, unless the machines are slower.
const LONGEST_PAUSE: u32 = 16;

/// The maximum number of slots to send to a peer at once: [`SLOTS_AT_ONCE`], capped by the size of the log window.
pub(super) fn slots_at_once(ctx: &ReplicaContext) -> u64 {
    ctx.options.window.min(SLOTS_AT_ONCE as u64)
}

/// How far the helping replica has come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnProgress {
    pub(crate) stable: Sequence,
    pub(crate) executed: Sequence,
    /// The last slot of which the replica knows anything.
    pub(crate) known: Sequence,
}

/// The slots to resend: at most `count` slots that follow the slot `after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slots {
    pub(crate) after: Sequence,
    pub(crate) count: usize,
}

/// What one peer has been sent in answer to its STATUS messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlotHelp {
    /// The highest slot that the peer has reported as committed.
    furthest: Sequence,
    /// When the peer first reported `furthest`.
    advanced_at: Time,
    /// Whether the peer has been behind this replica since it last advanced.
    was_behind: bool,
    /// The last decided slot that this replica has resent.
    sent: Sequence,
    /// The last slot that a first helper should have resent.
    offered: Sequence,
    /// The last slot that was resent a second time since the peer last advanced.
    probed: Option<Sequence>,
    timer: ResendTimer,
}

impl SlotHelp {
    /// Returns the slots to resend in answer to `status`.
    pub(super) fn next(
        &mut self,
        status: &Status,
        own: OwnProgress,
        is_first_helper: bool,
        ctx: &ReplicaContext,
    ) -> Option<Slots> {
        let committed = status.committed;
        let is_behind = committed < own.executed;
        let is_far_behind =
            committed.0 + ctx.options.max_inflight_batches.max(LAG_THRESHOLD) < own.executed.0;
        let has_fallen_behind = is_behind && !self.was_behind;
        if committed > self.furthest || (has_fallen_behind && is_far_behind) {
            self.was_behind = is_behind;
            let needs_all = self.note_progress(committed, ctx);
            if !is_far_behind || status.fetching > Sequence::ZERO {
                return None;
            }
            let last = own.executed.min(Sequence(committed.0 + slots_at_once(ctx)));
            let after = committed.max(if needs_all { self.sent } else { self.offered });
            self.offered = self.offered.max(last);
            if after >= last || !(needs_all || is_first_helper) {
                return None;
            }
            self.sent = self.sent.max(last);
            return Some(Slots { after, count: (last.0 - after.0) as usize });
        }
        self.was_behind |= is_behind;
        let has_backed_off = self.timer.timeouts() > 0;
        if committed >= own.known {
            // Idle time is no sign of a loss. But only progress ends a backoff, because a liar could claim to be idle.
            if !has_backed_off {
                self.timer = ResendTimer::start(ctx.now);
            }
            return None;
        }
        if has_fallen_behind && has_backed_off {
            // The earlier copies lacked the decision.
            self.timer = ResendTimer::start(self.advanced_at);
        }
        let deadline = self
            .timer
            .deadline(&rule(is_far_behind, self.timer.timeouts(), ctx), ctx.paths.to(status.replica));
        (deadline <= ctx.now).then(|| self.repeat(status, own.executed, ctx))
    }

    /// Restarts the timer. Returns whether the peer needs more than the first helper.
    fn note_progress(&mut self, committed: Sequence, ctx: &ReplicaContext) -> bool {
        let were_copies_lost = self.probed.take().is_some_and(|probed| probed <= committed);
        if were_copies_lost {
            self.sent = committed;
        }
        let is_slow = committed < self.offered
            && committed.0 < self.furthest.0 + SLOW_PROGRESS
            && ctx.now.since(self.advanced_at) >= ctx.options.status_interval() / 2;
        self.furthest = self.furthest.max(committed);
        self.advanced_at = ctx.now;
        self.timer = ResendTimer::start(ctx.now);
        were_copies_lost || is_slow
    }

    /// Chooses the slots for a peer whose timer has expired.
    fn repeat(&mut self, status: &Status, executed: Sequence, ctx: &ReplicaContext) -> Slots {
        let after = status.committed;
        // A peer that reports less than before has restarted, and has lost the earlier copies.
        let is_probe = (self.furthest..self.sent).contains(&after);
        let most = if is_probe { PROBED_SLOTS } else { SLOTS_AT_ONCE as u64 };
        // The progress of a restarted peer ends no backoff, so halving would leave one slot for each longest pause.
        let halvings = if after < self.furthest { 0 } else { self.timer.timeouts() };
        let count = most.checked_shr(halvings).unwrap_or(0).clamp(1, slots_at_once(ctx));
        let last = executed.min(Sequence(after.0 + count));
        self.timer.back_off(ctx.now);
        self.probed = is_probe.then_some(last);
        // A peer that fetches a state gets no slots from the disk.
        if status.fetching == Sequence::ZERO {
            self.sent = self.sent.max(last);
        }
        Slots { after, count: count as usize }
    }
}

/// A lost vote must be repeated several times before a request times out. A peer that is far behind gets more time,
/// because that peer must also fetch batches.
fn rule(is_far_behind: bool, timeouts: u32, ctx: &ReplicaContext) -> ResendRule {
    let interval = ctx.options.status_interval();
    let first = match (is_far_behind, timeouts) {
        (false, _) => interval / 8,
        (true, 0) => interval,
        // The backoff begins one copy later, so that three copies leave before the peer turns to a state transfer.
        (true, _) => interval / 2,
    };
    let timeout = ctx.patience.stretch(Backoff { first, limit: interval * LONGEST_PAUSE });
    ResendRule { request: Lane::Request(lanes::COMMIT), answer: lanes::NO_ANSWER, timeout }
}
