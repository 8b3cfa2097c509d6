//! [`Passes`]: a replica that has failed as the primary passes its next turns.
//!
//! A host with a narrow uplink or a slow disk does no harm as a backup, but each of its turns would slow down the whole
//! cluster. Each replica judges only its own turns, so the replicas need not agree on who is weak.
//!
//! A faulty replica may spoil the turns of honest replicas, in order to lead more often. So a replica passes only if
//! n − f others have led since its last turn was due.

use crate::state::context::ReplicaContext;

/// By which factor each failed turn in a row multiplies the number of passes. A single failure may be bad luck.
const BACKOFF_FACTOR: u32 = 4;
/// The most passes after one failure. That is about an hour of load for four voters.
const MAX_PASSES: u32 = 256;

/// Whether this replica takes its next turn.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    /// How many passes the last turn has earned.
    earned: u32,
    remaining: u32,
    /// How many views of other primaries this replica has entered since its last turn was due.
    views_of_others: usize,
}

impl Passes {
    /// Records that this replica stops being the primary.
    pub(crate) fn on_own_turn_ended(&mut self, has_failed: bool) {
        self.earned = if has_failed { (self.earned.max(1) * BACKOFF_FACTOR).min(MAX_PASSES) } else { 0 };
        self.remaining = self.earned;
        self.views_of_others = 0;
    }

    /// Records that this replica has entered a view as a backup.
    pub(crate) fn on_view_of_another(&mut self) {
        self.views_of_others = self.views_of_others.saturating_add(1);
    }

    /// Uses up a pass for the turn that is due. Returns `false` if the replica must take the turn.
    pub(crate) fn try_pass(&mut self, ctx: &ReplicaContext) -> bool {
        if self.remaining == 0 || self.views_of_others < ctx.quorum.n() - ctx.quorum.f() {
            return false;
        }
        self.remaining -= 1;
        self.views_of_others = 0;
        true
    }
}
