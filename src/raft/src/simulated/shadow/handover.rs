//! Leadership transfer from the leader's side (Diss. §3.10).

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Goal, Input, MemberRole, NodeId, Time, probe};

use super::leader::{Occasion, Tenure};
use super::replication::Follower;
use super::{Shadow, Step};
use crate::message::Body;
use crate::message::lanes::TIMEOUT_NOW;
use crate::server::RoleState;

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handover {
    target: NodeId,
    pub(super) deadline: Time,
    is_postponed: bool,
}

impl Handover {
    /// Moves the deadline to the end of a late leader's `grace`, but only once.
    pub(super) fn postpone(&mut self, grace: Time) {
        if !self.is_postponed && grace > self.deadline {
            self.deadline = grace;
            self.is_postponed = true;
        }
    }
}

impl Shadow {
    /// Checks that a handover begins if and only if there is a cause. Also checks the handover's target and deadline.
    pub(super) fn check_handover(
        &self,
        step: &Step<'_>,
        tenure: &mut Tenure,
        occasion: Occasion,
    ) -> CheckResult {
        let RoleState::Leader(leader) = &step.replica.state else { return Ok(()) };
        let actual = leader.transfer.map(|it| Handover {
            target: it.target,
            deadline: it.deadline,
            is_postponed: it.is_postponed,
        });
        let running = std::mem::replace(&mut tenure.handover, actual);
        let is_requested = matches!(step.input, Input::TransferLeadership(_));
        let has_disk_trouble = self.has_disk_trouble(step, occasion);
        let is_due =
            has_disk_trouble || (occasion.is_heartbeat && self.is_removed(tenure) && self.is_settled(tenure));
        probe!("a leader has a new cause for a handover during a handover", if is_due && running.is_some());
        let must_begin = (is_requested || (is_due && running.is_none()))
            && !self.is_reconfigured(step)
            && tenure.followers.keys().any(|id| self.is_right_target(step, tenure, *id));
        let begins = must_begin || actual != running;
        if begins {
            probe!(Trigger, "a leader begins a handover");
            require!(is_requested || running.is_none(), "handovers-end", "changes {running:?} to {actual:?}");
            require!(
                is_requested || has_disk_trouble || self.is_removed(tenure),
                "handovers-take-one-term",
                "passes its leadership on without a cause: {actual:?}"
            );
            require!(
                actual.is_some_and(|it| self.is_right_target(step, tenure, it.target)),
                "handovers-go-to-who-can-win",
                "must hand over to the requested or the best successor, but has {actual:?}"
            );
            require!(
                actual.is_some_and(|it| it.deadline == step.now + step.longest_timeout()),
                "handovers-end",
                "begins {actual:?} at {:?}, but the deadline must be one election timeout later",
                step.now
            );
        }
        let has_everything =
            |id: &NodeId| tenure.followers.get(id).is_some_and(|it| it.matched == self.log.last_index());
        let ready = actual.map(|handover| handover.target).filter(has_everything);
        probe!("a handover begins before its target has caught up", if begins && ready.is_none());
        let due = ready.filter(|id| begins || occasion.is_heartbeat || occasion.acknowledger() == Some(*id));
        let due = due.filter(|id| !self.links.is_queued(step, *id, TIMEOUT_NOW));
        let mut asked = None;
        for (to, _) in step.sent().filter(|(_, body)| matches!(body, Body::TimeoutNow)) {
            asked = Some(to);
            require!(
                asked == ready,
                "handovers-go-to-who-can-win",
                "asks node {to} to take over, but that node is not the target or lacks entries"
            );
        }
        require!(
            due.is_none() || step.is_due_answer(asked, due),
            "handovers-end",
            "does not ask {due:?} to take over"
        );
        Ok(())
    }

    /// Whether the leader finds in this step that its disk is stalled or full.
    ///
    /// A successor keeps the leadership in spite of a full disk, or else full disks would cost term after term.
    fn has_disk_trouble(&self, step: &Step<'_>, occasion: Occasion) -> bool {
        let is_news = self.disk.pressure != step.earlier.pressure
            || (occasion.is_elected && !self.election.is_successor);
        (is_news && self.disk.pressure.is_full()) || (occasion.is_heartbeat && step.has_stalled_disk())
    }

    /// Whether the leader has committed a configuration in which the leader does not vote.
    fn is_removed(&self, tenure: &Tenure) -> bool {
        let configuration = self.log.configuration();
        self.commit >= configuration.index.max(tenure.start) && !self.votes_in(configuration)
    }

    /// Whether no change of the voters is left for a removed leader to manage.
    fn is_settled(&self, tenure: &Tenure) -> bool {
        let configuration = self.log.configuration();
        !configuration.is_voter(self.id)
            && configuration.members().all(|(_, member)| member.votes() == (member.goal == Goal::Voter))
            && tenure.followers.values().all(|follower| follower.counts(configuration))
    }

    /// Whether `target` is the voter that the operator has named, or else a healthy voter with the longest log.
    fn is_right_target(&self, step: &Step<'_>, tenure: &Tenure, target: NodeId) -> bool {
        let configuration = self.log.configuration();
        let stays = |follower: &Follower| {
            follower.counts(configuration)
                && configuration.get(follower.id).is_some_and(|member| member.role() == MemberRole::Voter)
        };
        let Some(chosen) = tenure.followers.get(&target) else { return false };
        if let Input::TransferLeadership(Some(named)) = step.input {
            return *named == target && stays(chosen);
        }
        let is_fit = |follower: &Follower| stays(follower) && follower.is_active(step) && !follower.is_full;
        is_fit(chosen)
            && !tenure.followers.values().any(|other| is_fit(other) && other.matched > chosen.matched)
    }
}
