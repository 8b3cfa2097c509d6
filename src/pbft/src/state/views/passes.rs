//! [`Passes`]: a replica that has failed as the primary passes its next turns.
//!
//! A host with a narrow uplink or a slow disk does no harm as a backup, but each of its turns would slow down the whole
//! cluster. Each replica judges only its own turns, so the replicas need not agree on who is weak.
//!
//! A faulty replica may spoil the turns of honest replicas, in order to lead more often. So a replica passes only if
//! n − f others have led since its last turn was due.

use crate::state::context::ReplicaContext;

/// How many turns a replica passes after a failed turn. That is about a quarter of an hour of load for four voters.
const PASSES_AFTER_FAILURE: u32 = 64;

/// Whether this replica takes its next turn.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    remaining: u32,
    /// How many views of other primaries this replica has entered since its last turn was due.
    views_of_others: usize,
}

impl Passes {
    /// Records that this replica stops being the primary.
    pub(crate) fn on_own_turn_ended(&mut self, has_failed: bool) {
        self.remaining = if has_failed { PASSES_AFTER_FAILURE } else { 0 };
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
