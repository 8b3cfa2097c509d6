//! View changes: connects the views with the slots, the checkpoints, and the requests.

use consensusctl_core::{Lsn, NodeId, TraceEvent, probe};

use super::Replica;
use crate::message::{NewView, Signed, View, ViewChange};
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;
use crate::state::views::{Departure, Plan};

impl Replica {
    /// Starts an unplanned view change to `view`.
    pub(super) fn start_view_change(&mut self, view: View, why: &'static str, out: &mut Out) {
        self.leave_view(view, Departure::Unplanned, why, out);
    }

    /// Starts a view change to `view`. Does nothing if this replica is not a voter, or if its disk is too far behind.
    pub(super) fn leave_view(&mut self, view: View, departure: Departure, why: &'static str, out: &mut Out) {
        if self.ctx.disk.is_behind() || !self.ctx.is_voter() {
            return;
        }
        self.note_departure(view, departure);
        if departure == Departure::Unplanned {
            self.views.back_off();
        }
        let body = ViewChange {
            view,
            stable: self.checkpoints.stable().clone(),
            prepared: self.ordering.prepared_above(self.checkpoints.low_water_mark()),
            replica: self.ctx.id,
        };
        probe!(Trigger, "a replica leaves its view");
        self.views.leave(body, why, &mut self.ctx, out);
        self.pass_own_turn(out);
        self.settle_view_change(out);
    }

    /// Ends the measurements of the current view, before the replica moves on to `view`.
    fn note_departure(&mut self, view: View, departure: Departure) {
        if self.is_primary() && self.turn.has_had_load(&self.ctx) {
            self.passes.on_own_turn_ended(self.turn.has_failed(self.checkpoints.low_water_mark()));
        }
        self.pace.on_left(&self.ctx);
        self.turn.on_left(self.views.view(), view, departure, self.ctx.now);
        self.ctx.patience.on_view_left();
    }

    /// Starts a view change in response to an operator's request to transfer leadership.
    ///
    /// The request is ignored if this replica is not the primary, or if `successor` names any replica but the primary
    /// of the next view. A free choice would let two Byzantine replicas pass the role back and forth forever.
    pub(super) fn resign(&mut self, successor: Option<NodeId>, out: &mut Out) {
        let next = self.view().next();
        if self.is_primary() && successor.is_none_or(|id| id == self.ctx.quorum.primary(next)) {
            self.start_view_change(next, "the operator wants another primary", out);
        } else {
            let why = "only the primary can hand over, and only to that of the next view";
            out.trace.push(TraceEvent::Ignored { from: self.ctx.id, kind: "TransferLeadership", why });
        }
    }

    pub(super) fn on_view_change(&mut self, view_change: Signed<ViewChange>, out: &mut Out) -> Handled {
        if view_change.body.replica != self.ctx.id {
            // With the checkpoint of a resigning primary, this replica's own VIEW-CHANGE is small.
            let stable = &view_change.body.stable;
            let is_resignation = view_change.body.replica == self.primary() && self.views.is_active();
            if is_resignation && self.ctx.successor.is_none() {
                self.follow_stable(stable.clone(), out);
            }
            self.views.on_view_change(view_change)?;
            self.settle_view_change(out);
        }
        Ok(())
    }

    /// Acts on the VIEW-CHANGEs received so far: joins a view change, announces a new view as its primary, or starts
    /// the view change timer.
    pub(super) fn settle_view_change(&mut self, out: &mut Out) {
        if let Some(view) = self.views.view_to_join(&self.ctx) {
            probe!("a replica joins a view change");
            self.leave_view(view, self.departure_of_others(), "f + 1 replicas want another view", out);
        }
        if self.views.has_primary_resigned(&self.ctx) {
            self.leave_view(self.view().next(), self.departure_of_others(), "the primary has resigned", out);
        }
        if let Some((new_view, lsn)) = self.views.try_new_view(&mut self.ctx, out) {
            probe!(Trigger, "a primary announces its view");
            self.enter_view(new_view, lsn, out);
        }
        self.views.start_timer(&self.ctx);
    }

    pub(super) fn on_view_change_timer(&mut self, out: &mut Out) {
        if self.views.is_overdue(&self.ctx) {
            self.suspicions.suspect(self.primary(), Symptom::Stalls, &self.ctx);
            probe!("a view change times out");
            self.start_view_change(self.view().next(), "the view change took too long", out);
        }
    }

    /// Leaves the view if another replica did so on its own and has waited for long enough.
    pub(super) fn follow_lone_view_change(&mut self, out: &mut Out) {
        let peers = &self.peers;
        let evidence = self.detector.evidence();
        let ctx = &self.ctx;
        let may_follow = |id| peers.hears(id, ctx) && !evidence.convicted().any(|convicted| convicted == id);
        if self.views.follows_lone_view_change(ctx, may_follow) {
            probe!("a replica follows a lone view change");
            self.start_view_change(self.view().next(), "follows a replica that left on its own", out);
        }
    }

    pub(super) fn on_new_view(&mut self, new_view: Signed<NewView>, out: &mut Out) -> Handled {
        let lsn = self.views.on_new_view(&new_view, &mut self.ctx, out)?;
        self.enter_view(new_view, lsn, out);
        Ok(())
    }

    /// Enters the view that `new_view` starts, and processes the PRE-PREPAREs in that message.
    ///
    /// They repeat every slot that may have been decided in an earlier view. A slot that was already executed is not
    /// executed again.
    fn enter_view(&mut self, new_view: Signed<NewView>, lsn: Lsn, out: &mut Out) {
        let plan = Plan::of(&new_view.body.view_changes);
        let pre_prepares = new_view.body.pre_prepares.clone();
        if new_view.body.view > self.view() {
            self.note_departure(new_view.body.view, self.departure_of_others());
        }
        self.views.enter(new_view, lsn, &self.ctx, out);
        probe!("a new view begins above the stable checkpoint", if plan.stable.sequence() > self.checkpoints.low_water_mark());
        self.become_stable(plan.stable.clone(), out);
        let at = self.position();
        self.ordering.begin_view(plan.last().max(at.low_water_mark));
        self.turn.begin();
        self.pool.restart(self.ctx.now);
        if self.is_primary() {
            self.suspicions.on_became_primary(&self.ctx);
        } else {
            self.passes.on_view_of_another();
        }
        probe!(Trigger, "a new view takes over slots", if !pre_prepares.is_empty());
        for pre_prepare in pre_prepares {
            let accepted = self.ordering.accept_again(pre_prepare, &at, &mut self.ctx, out);
            self.note_accepted(accepted);
        }
        self.accept_early(out);
        self.relay_all(out);
    }
}
