//! STATUS: how replicas get the messages that they lack (TOCS §5.2).
//!
//! Each replica reports its progress at regular intervals, and every other one sends it what it lacks. So messages may
//! be lost without harm, and no replica has to remember who received what. The reports also show a replica which others
//! it can hear.

use consensusctl_core::{Lsn, NodeId};

use super::Replica;
use crate::message::{Message, Status};
use crate::state::context::Out;

impl Replica {
    pub(super) fn on_status_timer(&mut self, out: &mut Out) {
        if !self.peers.begin_interval(&self.ctx) {
            return;
        }
        self.recount(out);
        self.broadcast_status(out);
        self.invite_silent_members(out);
        // A primary should detect a disk that stalls while there is nothing to order, before the first request does.
        out.probe |=
            self.is_primary() && self.ctx.disk.probe(self.ctx.now, self.ctx.options.view_change_timer());
        let is_behind = self.peers.is_behind(self.ordering.executed(), &self.ctx);
        self.suspicions.judge_traffic(self.ctx.now, &self.peers.catching_up(self.ctx.now), is_behind);
        self.accept_early(out);
        self.ordering.fetch_again(&self.position(), &self.ctx, out);
        self.consider_transfer(out);
        self.relay_neglected(out);
    }

    /// Draws the conclusions from its own records that a crash or a slow disk has cut off. Usually, a repeated message
    /// prompts them, but the only voter gets none, and all replicas may have crashed at the same point.
    fn recount(&mut self, out: &mut Out) {
        if !self.ctx.is_voter() || self.ctx.disk.is_behind() {
            return;
        }
        if self.ctx.quorum.quorum() == 1 {
            if let Some(stable) = self.checkpoints.recount_own(self.ordering.executed(), &self.ctx) {
                self.follow_stable(stable, out);
            }
            self.settle_view_change(out);
        }
        if self.ctx.successor.is_some() {
            self.follow_successor(&self.checkpoints.stable().clone(), out);
        }
    }

    pub(super) fn broadcast_status(&mut self, out: &mut Out) {
        if let Some(status) = self.report() {
            self.ctx.broadcast(&status, Lsn::ZERO, out);
        }
    }

    /// Asks for the next slots as soon as this replica has executed those that it was sent. So a replica that is far
    /// behind catches up as fast as the others can send, and not by a window per status interval.
    pub(super) fn ask_for_more(&mut self, out: &mut Out) {
        let executed = self.ordering.executed();
        if executed < self.checkpoints.low_water_mark()
            && let Some(peer) = self.peers.next_to_ask(executed, &self.ctx)
            && let Some(status) = self.report()
        {
            self.ctx.send(peer, status, Lsn::ZERO, out);
        }
    }

    /// This replica's STATUS, unless it is not a member: nobody would answer it.
    fn report(&mut self) -> Option<Message> {
        let status = Status {
            view: self.views.view(),
            active: self.views.is_active(),
            view_changes: self.views.received(&self.ctx),
            stable: self.checkpoints.low_water_mark(),
            committed: self.ordering.executed(),
            fetching: self.transfer.fetching(),
            replica: self.ctx.id,
        };
        // Do not report a view before its record is durable: after a restart, the replica may be in an earlier one. If
        // the messages waited for the record instead, they would pile up behind a disk that stalls.
        let is_durable = self.ctx.disk.is_durable(self.views.lsn());
        (is_durable && self.ctx.is_member()).then(|| {
            self.peers.report(status.committed);
            Message::Status(self.ctx.signer.sign(status))
        })
    }

    /// Sends a replica what it lacks, as far as this one has it.
    pub(super) fn on_status(&mut self, from: NodeId, status: Status, out: &mut Out) {
        if status.replica != from {
            return;
        }
        self.help_with_members(&status, out);
        let at = self.position();
        self.views.note_status(&status, &self.ctx);
        let progress = (at.low_water_mark, self.ordering.executed());
        let Some(help) = self.peers.on_status(status, progress, &self.ctx) else { return };
        if help.everything {
            self.views.help(&status, &self.ctx, out);
            self.help_with_evidence(from, status.view, out);
            self.checkpoints.help(&status, &self.ctx, out);
        }
        self.ordering.help(&status, help.slots, &at, &self.ctx, out);
    }
}
