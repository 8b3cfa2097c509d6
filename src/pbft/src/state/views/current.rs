//! [`Views`]: the view that a replica is in, or wants to enter.

use std::time::Duration;

use consensusctl_core::{Lsn, MessagePhase, NodeId, QuorumReached, Role, Time, TraceEvent};

use super::lone_view_changes::LoneViewChanges;
use super::new_view::Plan;
use super::view_changes::ViewChanges;
use crate::message::{Message, NewView, PrePrepare, Sequence, Signed, Status, View, ViewChange};
use crate::options::Options;
use crate::state::context::{Handled, Out, OwnVote, ReplicaContext};
use crate::state::record::Record;

/// The view of a replica, and the messages of the view change.
#[derive(Debug)]
pub(crate) struct Views {
    view: View,
    /// Whether the view is installed. If not, the replica has left the previous one and waits for the NEW-VIEW.
    active: bool,
    /// The first view of the current membership configuration, and the log position of the certificate that proves this
    /// configuration.
    ///
    /// This view starts without a NEW-VIEW.
    first: (View, Lsn),
    changes: ViewChanges,
    /// The NEW-VIEW of the last installed view, and the position of its log record; `None` in the first view.
    ///
    /// The message is kept so that it can be resent to replicas that missed it.
    new_view: Option<(Signed<NewView>, Lsn)>,
    lone_view_changes: LoneViewChanges,
}

impl Views {
    /// Restores the view state from the log after a restart.
    ///
    /// `new_view` is the last logged NEW-VIEW. `own` is this replica's VIEW-CHANGE, if the replica stopped in the
    /// middle of a view change. Each comes with the number of its log record.
    pub(crate) fn recover(
        first: (View, Lsn),
        view: View,
        own: Option<(Signed<ViewChange>, Lsn)>,
        new_view: Option<(Signed<NewView>, Lsn)>,
    ) -> Self {
        let active = own.is_none();
        let changes = own.map_or_else(ViewChanges::default, |(own, lsn)| ViewChanges::recover(own, lsn));
        Self { view, active, first, changes, new_view, lone_view_changes: LoneViewChanges::default() }
    }

    /// Enters the first view of a new configuration.
    pub(crate) fn reconfigure(
        &mut self,
        first: (View, Lsn),
        why: &'static str,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) {
        *self = Self::recover(first, first.0, None, None);
        let role = self.role(ctx);
        let epoch = self.view.into();
        out.trace.push(TraceEvent::Became { role, epoch, why });
        out.trace.push(TraceEvent::Follows { leader: ctx.quorum.primary(self.view), epoch });
    }

    /// The view that this replica is in, or wants to enter.
    pub(crate) fn view(&self) -> View {
        self.view
    }

    /// Whether the replica has entered its view, as opposed to waiting for the NEW-VIEW.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// The number of the log record that holds the current configuration's certificate.
    pub(crate) fn configuration_lsn(&self) -> Lsn {
        self.first.1
    }

    /// The NEW-VIEW of the last installed view; `None` in the first view.
    pub(crate) fn new_view(&self) -> Option<&Signed<NewView>> {
        self.new_view.as_ref().map(|(new_view, _)| new_view)
    }

    /// The last view that was installed here.
    pub(crate) fn installed_view(&self) -> View {
        self.new_view().map_or(self.first.0, |new_view| new_view.body.view)
    }

    /// Returns the number of the log record that moved this replica to its current view.
    pub(crate) fn lsn(&self) -> Lsn {
        match (&self.new_view, self.active) {
            (_, false) => self.changes.own_lsn(),
            (Some((_, lsn)), true) => *lsn,
            (None, true) => self.first.1,
        }
    }

    /// This replica's signed VIEW-CHANGE for the view that it is waiting for.
    pub(crate) fn own_view_change(&self) -> Option<&Signed<ViewChange>> {
        if self.active { None } else { self.changes.own() }
    }

    /// The VIEW-CHANGEs from a replica that are kept.
    pub(crate) fn view_changes_of(&self, id: NodeId) -> impl Iterator<Item = &Signed<ViewChange>> + '_ {
        let installed = self.new_view().into_iter().flat_map(|new_view| &new_view.body.view_changes);
        self.changes.all_of(id).chain(installed.filter(move |view_change| view_change.body.replica == id))
    }

    /// The highest number of VIEW-CHANGEs that are kept from any one replica.
    pub(crate) fn most_kept(&self) -> usize {
        self.changes.most_kept()
    }

    /// The number of replicas that have sent a VIEW-CHANGE for this replica's current view number.
    pub(crate) fn view_changes(&self) -> usize {
        self.changes.for_view(self.view).count()
    }

    /// The replicas whose VIEW-CHANGEs this replica has for the view that it is waiting for, as a set of bits.
    pub(crate) fn received(&self, ctx: &ReplicaContext) -> u64 {
        let view_changes = self.changes.for_view(self.view).filter(|_| !self.active);
        view_changes.fold(0, |received, signed| received | ctx.quorum.bit(signed.body.replica))
    }

    /// The replica's role, as the protocol-independent [`Role`].
    pub(crate) fn role(&self, ctx: &ReplicaContext) -> Role {
        match (self.active, ctx.quorum.primary(self.view) == ctx.id && !ctx.is_recovering()) {
            (false, _) => Role::Candidate,
            (true, true) => Role::Leader,
            (true, false) => Role::Follower,
        }
    }

    /// Logs this replica's own VIEW-CHANGE again, or else the current NEW-VIEW, so that it survives log truncation.
    pub(crate) fn write_again(&self, ctx: &mut ReplicaContext, out: &mut Out) {
        if let Some(view_change) = self.own_view_change() {
            ctx.write_again(Record::ViewChange(view_change.clone()), out);
        } else if let Some(new_view) = self.new_view() {
            ctx.write_again(Record::NewView(new_view.clone()), out);
        }
    }
}

/// The timers that start a view change.
impl Views {
    /// The replica's current timeout for pending client requests.
    pub(crate) fn request_timeout(&self, options: &Options) -> Duration {
        self.changes.request_timeout(options)
    }

    /// When the view change times out.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.changes.deadline()
    }

    /// Lengthens the timeouts, because a view has failed.
    pub(crate) fn back_off(&mut self) {
        self.changes.back_off();
    }

    /// Moves the deadline of the view change by `time` that does not count against the next primary.
    pub(crate) fn postpone(&mut self, time: Duration) {
        self.changes.postpone(time);
    }

    /// Notes that a slot of the installed view has been handed to the store.
    pub(crate) fn await_progress(&mut self, sequence: Sequence) {
        self.changes.await_progress(sequence);
    }

    /// Records that the oldest pending request has been waiting since `since`, so that the timeouts can adapt to the
    /// cluster's speed.
    pub(crate) fn note_wait(&mut self, since: Time, ctx: &ReplicaContext) {
        self.changes.note_wait(since, ctx.now, &ctx.options);
    }

    /// Records that the store has executed all slots up to `applied`.
    ///
    /// `is_idle` says that no more requests are waiting to be executed.
    pub(crate) fn on_applied(&mut self, applied: Sequence, is_idle: bool, ctx: &ReplicaContext) {
        self.changes.on_applied(applied, ctx.now, is_idle, &ctx.options);
    }

    /// Whether the current view change has timed out.
    ///
    /// If this replica's own disk has a backlog, restarts the expired timer and returns `false`, because the new
    /// primary is not to blame for the delay.
    pub(crate) fn is_overdue(&mut self, ctx: &ReplicaContext) -> bool {
        let due = self.changes.deadline().is_some_and(|deadline| deadline <= ctx.now);
        if due && ctx.disk.is_behind() {
            self.changes.restart_timer(ctx);
            return false;
        }
        due
    }

    /// Starts the view-change timer if a quorum has asked for the pending view or a later one.
    ///
    /// The PBFT paper counts only requests for the same view. Later views count here because, after message loss,
    /// replicas could otherwise wait for different views forever with no timer running.
    pub(crate) fn start_timer(&mut self, ctx: &ReplicaContext) {
        let quorum_left = self.changes.wanting(self.view) >= ctx.quorum.quorum();
        if !self.active && quorum_left {
            self.changes.start_timer(ctx);
        }
    }
}

/// Handling of peers that have started a view change alone.
impl Views {
    /// Notes from its STATUS whether a replica is waiting for a later view.
    pub(crate) fn note_status(&mut self, status: &Status, ctx: &ReplicaContext) {
        self.lone_view_changes.note(status, self.view, ctx.now);
    }

    /// Whether this replica should join a view change that a peer has started alone.
    ///
    /// The peer must have waited long enough, and `may_follow` must return `true` for it.
    pub(crate) fn follows_lone_view_change(
        &mut self,
        ctx: &ReplicaContext,
        may_follow: impl Fn(NodeId) -> bool,
    ) -> bool {
        self.active
            && !ctx.disk.is_behind()
            && self.lone_view_changes.follow(ctx.now, &ctx.options, may_follow)
    }
}

/// Methods that carry out a view change.
impl Views {
    /// Leaves the current view for `body.view`. Logs a signed VIEW-CHANGE, and broadcasts it once the log record is
    /// durable.
    pub(crate) fn leave(
        &mut self,
        body: ViewChange,
        why: &'static str,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        assert!(body.view > self.view, "views never go back, and no view is left twice");
        self.view = body.view;
        self.active = false;
        out.trace.push(TraceEvent::Became { role: self.role(ctx), epoch: self.view.into(), why });
        let view_change = ctx.signer.sign(body);
        let lsn = ctx.write(Record::ViewChange(view_change.clone()), out);
        self.changes.leave(view_change.clone(), lsn);
        ctx.broadcast(&Message::ViewChange(view_change), lsn, out);
        ctx.count_once_durable(lsn, OwnVote::ViewChange(self.view));
    }

    /// Counts this replica's own VIEW-CHANGE for `view`, now that it is durable. Returns `false` if the VIEW-CHANGE is
    /// out of date.
    pub(crate) fn count_own(&mut self, view: View) -> bool {
        let own = self.own_view_change().filter(|own| own.body.view == view).cloned();
        own.map(|own| self.changes.keep(own, view)).is_some()
    }

    pub(crate) fn on_view_change(&mut self, view_change: Signed<ViewChange>) -> Handled {
        let view = view_change.body.view;
        if view < self.view || self.active && view == self.view {
            // The sender learns of the current view from this replica's STATUS.
            return Err("its view is not later than the current one");
        }
        self.changes.keep(view_change, self.view);
        Ok(())
    }

    /// Returns the view to change to, if at least f + 1 other replicas have asked for views above the current one.
    ///
    /// At least one of them is honest, so this replica need not wait for its own timer. The result is the lowest of the
    /// requested views, because the higher ones may come from Byzantine replicas.
    pub(crate) fn view_to_join(&self, ctx: &ReplicaContext) -> Option<View> {
        let others = self.changes.wanted().filter(|(id, _)| *id != ctx.id);
        let above: Vec<View> = others.map(|(_, view)| view).filter(|view| *view > self.view).collect();
        above.iter().copied().min().filter(|_| above.len() >= ctx.quorum.weak())
    }

    /// Returns whether the current primary has sent a VIEW-CHANGE for the next view.
    ///
    /// This one message is enough reason to leave the view. That gives the primary no extra power, because it could
    /// also force a view change by staying silent.
    pub(crate) fn has_primary_resigned(&self, ctx: &ReplicaContext) -> bool {
        let resignation = (ctx.quorum.primary(self.view), self.view.next());
        self.active && self.changes.wanted().any(|wanted| wanted == resignation)
    }

    /// Whether the primary of the pending view has asked for a later view, and so will not lead.
    pub(crate) fn has_successor_passed(&self, ctx: &ReplicaContext) -> bool {
        self.changes.wanted().any(|(id, view)| id == ctx.quorum.primary(self.view) && view > self.view)
    }

    /// Creates, logs and broadcasts the NEW-VIEW for the pending view. Returns it with the number of its log record.
    ///
    /// Returns `None` unless this replica is the primary of that view, has VIEW-CHANGEs from a quorum, and its disk is
    /// keeping up.
    pub(crate) fn try_new_view(
        &self,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Option<(Signed<NewView>, Lsn)> {
        if self.active || ctx.quorum.primary(self.view) != ctx.id || ctx.disk.is_behind() {
            return None;
        }
        let view = self.view;
        let replica = ctx.id;
        let view_changes = self.quorum_of_view_changes(ctx)?;
        out.trace.push(TraceEvent::Quorum(QuorumReached {
            phase: MessagePhase::Election,
            votes: "VIEW-CHANGEs",
            voters: view_changes.iter().map(|signed| signed.body.replica).collect(),
            of: ctx.quorum.n(),
            effect: "becomes the primary of",
            elects: true,
            epoch: view.into(),
            index: None,
        }));
        let plan = Plan::of(&view_changes);
        let sign = |(sequence, digest): &(Sequence, _)| {
            ctx.signer.sign(PrePrepare { view, sequence: *sequence, digest: *digest, replica })
        };
        let pre_prepares = plan.pre_prepares.iter().map(sign).collect();
        let new_view = ctx.signer.sign(NewView { view, view_changes, pre_prepares, replica });
        let lsn = ctx.write(Record::NewView(new_view.clone()), out);
        ctx.broadcast(&Message::NewView(new_view.clone()), lsn, out);
        Some((new_view, lsn))
    }

    /// Selects a quorum of VIEW-CHANGEs for the current view, including this replica's own (the set V of a NEW-VIEW).
    ///
    /// Returns `None` if there are too few, or if the replica's own is missing.
    fn quorum_of_view_changes(&self, ctx: &ReplicaContext) -> Option<Vec<Signed<ViewChange>>> {
        let quorum = ctx.quorum.quorum();
        let own = self.changes.for_view(self.view).find(|signed| signed.body.replica == ctx.id)?;
        let others = self.changes.for_view(self.view).filter(|signed| signed.body.replica != ctx.id);
        let mut chosen: Vec<_> = others.take(quorum - 1).chain([own]).cloned().collect();
        chosen.sort_by_key(|signed| signed.body.replica);
        (chosen.len() == quorum).then_some(chosen)
    }

    /// Logs the NEW-VIEW of a later view, and returns the record's number. A NEW-VIEW contains its own proof, so even a
    /// replica that missed the view change accepts it.
    pub(crate) fn on_new_view(
        &self,
        new_view: &Signed<NewView>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Handled<Lsn> {
        let view = new_view.body.view;
        if view < self.view || view == self.view && self.active {
            return Err("its view is not later than the current one");
        }
        if ctx.disk.is_behind() {
            return Err("the disk does not keep up");
        }
        Ok(ctx.write(Record::NewView(new_view.clone()), out))
    }

    pub(crate) fn enter(&mut self, new_view: Signed<NewView>, lsn: Lsn, ctx: &ReplicaContext, out: &mut Out) {
        self.view = new_view.body.view;
        self.active = true;
        self.changes.installed(self.view, ctx.now);
        self.lone_view_changes.installed(self.view);
        self.new_view = Some((new_view, lsn));
        let role = self.role(ctx);
        let epoch = self.view.into();
        out.trace.push(TraceEvent::Became { role, epoch, why: "the view is installed" });
        out.trace.push(TraceEvent::Follows { leader: ctx.quorum.primary(self.view), epoch });
    }

    /// Sends a replica the NEW-VIEW or the VIEW-CHANGEs that it lacks.
    pub(crate) fn help(&self, status: &Status, ctx: &ReplicaContext, out: &mut Out) {
        let to = status.replica;
        let waits = status.view == self.view && !status.active;
        if !waits && status.view >= self.view {
            return;
        }
        if self.active {
            if let Some((new_view, lsn)) = &self.new_view {
                ctx.send_again(to, Message::NewView(new_view.clone()), *lsn, out);
            }
            return;
        }
        // A replica in an earlier view needs only enough of them to join.
        let (received, most) = if waits { (status.view_changes, usize::MAX) } else { (0, ctx.quorum.f()) };
        let lacks = |signed: &Signed<ViewChange>| received & ctx.quorum.bit(signed.body.replica) == 0;
        if let Some(own) = self.own_view_change().filter(|own| lacks(own)) {
            ctx.send_again(to, Message::ViewChange(own.clone()), self.changes.own_lsn(), out);
        }
        // Include those of the others, because it may not hear them.
        let others = self.changes.for_view(self.view).filter(|other| lacks(other));
        for other in others.filter(|other| ![ctx.id, to].contains(&other.body.replica)).take(most) {
            ctx.send(to, Message::ViewChange(other.clone()), Lsn::ZERO, out);
        }
    }
}
