//! The end of a primary's turn: connects [`Turn`](crate::state::views::Turn) with the view change.

use consensusctl_core::probe;

use super::Replica;
use crate::state::context::Out;
use crate::state::observers::Symptom;
use crate::state::views::Departure;

impl Replica {
    /// Makes this replica keep the primary's role after its turn, as every attacker does.
    pub(crate) fn set_overstays(&mut self, overstays: bool) {
        self.overstays = overstays;
    }

    /// Whether this primary's next slot should be the closing slot of its turn.
    pub(super) fn should_close_turn(&self) -> bool {
        !self.overstays && self.turn.should_close(self.adapted_timeout(), &self.ctx)
    }

    /// Resigns at the end of this replica's own turn, or leaves a primary that has not resigned.
    pub(super) fn end_turn(&mut self, out: &mut Out) {
        // A membership change is about to end the view anyway.
        if self.ctx.successor.is_some() {
            return;
        }
        let next = self.view().next();
        if self.is_primary() {
            let stable = self.checkpoints.low_water_mark();
            let is_due = self.turn.should_resign(stable, self.adapted_timeout(), &self.ctx);
            if is_due && !self.overstays && self.peers.hears_a_quorum(&self.ctx) {
                probe!(Trigger, "a primary ends its turn");
                self.leave_view(next, Departure::Planned, "its turn as primary is over", out);
            }
        } else if self.judges_since().is_some() && self.turn.is_overstayed(self.adapted_timeout(), &self.ctx)
        {
            probe!(Rare, "a primary overstays its turn");
            self.suspicions.suspect(self.primary(), Symptom::Overstays, &self.ctx);
            self.start_view_change(next, "the primary has overstayed its turn", out);
        }
    }

    /// Asks for the next view at once if this replica's turn is due, but its last turn has failed.
    pub(super) fn pass_own_turn(&mut self, out: &mut Out) {
        let is_due = self.turn.handover().is_some() && self.primary() == self.ctx.id;
        if is_due && !self.overstays && self.passes.try_pass(&self.ctx) {
            probe!(Rare, "a replica passes its turn");
            self.leave_view(
                self.view().next(),
                Departure::Planned,
                "its last turn as primary has failed",
                out,
            );
        }
    }

    /// Skips a successor that has passed, or is silent or far behind, without waiting for the view change to time out.
    ///
    /// Each replica decides this for itself. If the resigning primary could name its successor, two faulty replicas
    /// could pass the role back and forth. A quorum must want the view first, so that no replica runs ahead alone.
    pub(super) fn skip_unfit_successor(&mut self, out: &mut Out) {
        let has_quorum = self.views.deadline().is_some();
        if self.turn.handover().is_none() || !has_quorum {
            return;
        }
        if self.views.has_successor_passed(&self.ctx) {
            self.leave_view(self.view().next(), Departure::Planned, "the next primary passes its turn", out);
        } else if !self.peers.could_lead(self.primary(), &self.ctx) {
            probe!(Rare, "a replica misses its turn");
            self.leave_view(
                self.view().next(),
                Departure::Planned,
                "the next primary is silent or far behind",
                out,
            );
        }
    }

    /// Whether a view change that other replicas have begun looks planned to this replica.
    pub(super) fn departure_of_others(&self) -> Departure {
        let timeout = self.adapted_timeout();
        let is_planned = if self.views.is_active() {
            let is_overdue = self.request_deadline().is_some_and(|due| due.since(self.ctx.now) < timeout / 4);
            let has_complaint = is_overdue || self.pace.is_suspicious(&self.ctx);
            !self.is_primary() && !has_complaint && self.turn.is_ending(timeout, &self.ctx)
        } else {
            self.is_handing_over()
        };
        if is_planned { Departure::Planned } else { Departure::Unplanned }
    }

    /// Whether a planned view change is under way, however long it has taken. Used by the simulator.
    pub(crate) fn has_left_as_planned(&self) -> bool {
        self.turn.handover().is_some()
    }

    /// Whether a planned view change is under way and on time. The replica then reports itself as healthy.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.turn.handover().is_some_and(|since| self.ctx.now.since(since) < self.adapted_timeout())
    }
}
