//! The view change (§4.2).

use consensusctl_core::{NodeId, Role, Time, TraceEvent, probe};

use super::{CurrentView, Replica};
use crate::{Body, LogRank, OpNumber, Out, View};

impl Replica {
    /// Whether the primary has been silent for too long, or the view change takes too long.
    pub(super) fn has_timed_out(&self) -> bool {
        !self.is_recent(self.current.heard_at)
    }

    pub(super) fn is_recent(&self, time: Time) -> bool {
        self.now.since(time) < self.options.view_timeout()
    }

    /// Whether a backup knows that the primary has chosen the view's log.
    pub(super) fn has_view_begun(&self) -> bool {
        self.is_normal() || (self.current.transfer.is_some() && self.primary() != self.id)
    }

    /// Whether the primary has heard from a backup lately.
    pub(super) fn is_following(&self, id: NodeId) -> bool {
        self.current.acknowledged.get(&id).is_some_and(|(_, at)| self.is_recent(*at))
    }

    /// Sends a heartbeat, or leaves the view if this primary cannot commit. Heartbeats from such a primary would keep
    /// the backups from replacing it.
    pub(super) fn lead_or_resign(&mut self, out: &mut Out) {
        let has_quorum = self.configuration.has_quorum(|id| id == self.id || self.is_following(id));
        if !self.is_disk_working() {
            self.enter_view(self.view.next(), "its disk takes no writes", out);
        } else if self.has_timed_out() && !has_quorum {
            self.enter_view(self.view.next(), "no quorum follows it", out);
        } else {
            self.broadcast_commit(out);
        }
    }

    /// Votes for a view change (§4.2, step 1). The vote is not binding: if the replica hears from the primary again, it
    /// continues as a backup.
    pub(super) fn vote_for_next_view(&mut self, out: &mut Out) {
        // Each view takes a record, so a cluster of full disks must not run through views.
        if self.is_disk_working() {
            self.broadcast(&Body::StartViewChange, out);
            self.on_start_view_change(self.id, out);
        }
    }

    /// Counts a vote for a view change, and moves to the next view once a quorum has voted recently (§4.2, step 2).
    pub(super) fn on_start_view_change(&mut self, from: NodeId, out: &mut Out) {
        self.current.votes.insert(from, self.now);
        let has_voted = |id| self.current.votes.get(&id).is_some_and(|at| self.is_recent(*at));
        if self.configuration.has_quorum(has_voted) {
            self.enter_view(self.view.next(), "a quorum has voted for a view change", out);
        }
    }

    /// Moves to `view`, never to return to an earlier one. At this point, only the committed part of the replica's log
    /// is known to match the new view's log.
    pub(super) fn enter_view(&mut self, view: View, why: &'static str, out: &mut Out) {
        probe!(Trigger, "a replica enters a view");
        self.view = view;
        self.current =
            CurrentView { heard_at: self.now, matched: self.commit_number, ..CurrentView::default() };
        self.write_view(out);
        out.trace.push(TraceEvent::Became { role: Role::Candidate, epoch: view, why });
        self.send_do_view_change(out);
    }

    /// Step 2: sends `DoViewChange` to all replicas, so that they learn of the view even if its primary is down.
    pub(super) fn send_do_view_change(&mut self, out: &mut Out) {
        self.broadcast(&Body::DoViewChange(self.rank()), out);
        self.choose_log(out);
    }

    pub(super) fn on_do_view_change(&mut self, from: NodeId, rank: LogRank, out: &mut Out) {
        if self.is_primary() {
            self.send(from, self.start_view(), out);
        } else if self.primary() == self.id {
            self.current.ranks.insert(from, rank);
            self.choose_log(out);
        }
    }

    /// Step 3: the new primary takes over the most recent log of a quorum.
    fn choose_log(&mut self, out: &mut Out) {
        let CurrentView { ranks, transfer, .. } = &self.current;
        let has_quorum = self.configuration.has_quorum(|id| id == self.id || ranks.contains_key(&id));
        if self.primary() != self.id || transfer.is_some() || !has_quorum || !self.is_disk_working() {
            return;
        }
        let best = ranks.iter().map(|(id, rank)| (*rank, *id)).max();
        if let Some((rank, source)) = best.filter(|(rank, _)| *rank > self.rank()) {
            probe!(Trigger, "a new primary needs the log of another replica");
            self.start_transfer(source, rank.op_number, out);
        } else {
            self.current.matched = self.log.op_number();
            self.become_normal(out);
        }
    }

    /// Handles the log position in a message from the primary. Any such message shows that the view has begun (§4.2,
    /// step 5; §5.2).
    pub(super) fn follow_primary(&mut self, op_number: OpNumber, commit_number: OpNumber, out: &mut Out) {
        self.current.heard_at = self.now;
        self.known_commit = self.known_commit.max(commit_number);
        if self.current.transfer.is_some() || (self.is_normal() && op_number <= self.log.op_number()) {
            return;
        }
        if !self.is_normal() {
            let has_tail = self.log.op_number() > self.commit_number;
            probe!(Trigger, "a backup with unexecuted operations joins a view", if has_tail);
            if self.options.truncate_before_transfer {
                // The deliberate bug, which breaks invariant 3.
                self.log.truncate(self.commit_number);
            }
        }
        self.start_transfer(self.primary(), op_number, out);
    }

    /// Completes the view change, once the replica has the log with which the view begins (§4.2, steps 3 and 5).
    ///
    /// One record drops the operations beyond that log, and makes the replica's status normal (invariants 3 and 4).
    pub(super) fn become_normal(&mut self, out: &mut Out) {
        probe!("a view change drops operations", if self.log.op_number() > self.current.matched);
        self.log.truncate(self.current.matched);
        self.last_normal_view = self.view;
        self.current.heard_at = self.now;
        self.write_view(out);
        let epoch = self.view;
        let why = "it has the log of the view";
        if self.is_primary() {
            probe!(Trigger, "a primary starts its view");
            out.trace.push(TraceEvent::Became { role: Role::Leader, epoch, why });
            self.broadcast(&self.start_view(), out);
        } else {
            out.trace.push(TraceEvent::Became { role: Role::Follower, epoch, why });
            out.trace.push(TraceEvent::Follows { leader: self.primary(), epoch });
        }
        self.submit_all(out);
    }

    fn start_view(&self) -> Body {
        Body::StartView { op_number: self.log.op_number(), commit_number: self.commit_number }
    }

    fn rank(&self) -> LogRank {
        LogRank { last_normal_view: self.last_normal_view, op_number: self.log.op_number() }
    }
}
