//! [`Pipeline`]: how many slots a primary keeps in flight.
//!
//! Each slot costs signatures and syncs. On a local network, one slot at a time is therefore fastest: the next batch
//! fills while the replicas agree on the current batch. Between distant hosts, the replicas would mostly wait for the
//! network. The primary then spreads several slots evenly over the time that one slot takes. Without that spacing, a
//! burst of requests would use up all slots, and later requests would wait for a whole agreement.

use std::time::Duration;

use consensusctl_core::transport::Lane;

use crate::message::lanes;
use crate::state::context::ReplicaContext;

/// The most slots in flight. A request then waits for an eighth of an agreement at most, so more slots would gain
/// little.
const MAX_SLOTS: u32 = 8;
/// The least time between two overlapping slots, which is about the time of a slot's signatures and syncs.
const MIN_SPACING: Duration = Duration::from_millis(5);
/// A slot takes one and a half round trips, and some time on each replica.
const ROUND_TRIPS_PER_SLOT: u32 = 2;

/// The limits for proposing a slot while earlier slots are not executed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pipeline {
    pub(super) slots: u64,
    /// The size of the batches in flight from which on no slot is added. Large batches wait for bandwidth, and would
    /// only delay each other.
    pub(super) bytes: usize,
    /// The least time since the previous proposal.
    pub(super) spacing: Duration,
}

impl Pipeline {
    /// The limits for the measured round trip, unless `max_inflight_batches` fixes the number of slots.
    pub(super) fn of(ctx: &ReplicaContext) -> Self {
        if ctx.options.max_inflight_batches > 0 {
            return Self {
                slots: ctx.options.max_inflight_batches,
                bytes: usize::MAX,
                spacing: Duration::ZERO,
            };
        }
        // A queue lengthens the round trip too, but more slots would only lengthen the queue.
        let voters = ctx.others().filter(|id| ctx.quorum.contains(*id));
        let congested = voters.filter(|id| ctx.is_queued(*id, Lane::Request(lanes::PRE_PREPARE)));
        let bytes = if congested.count() > ctx.quorum.f() { 0 } else { ctx.options.max_batch_bytes / 2 };
        let slot_time = ctx.patience.distance().min(ctx.options.request_timer()) * ROUND_TRIPS_PER_SLOT;
        let slots = ((slot_time.as_micros() / MIN_SPACING.as_micros()) as u32).clamp(1, MAX_SLOTS);
        Self { slots: slots.into(), bytes, spacing: slot_time / slots }
    }
}
