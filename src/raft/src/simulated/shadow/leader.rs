//! A leader's term: membership changes, rounds for reads, and handovers (Diss. §3.10).

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Index, Input, NodeId, probe};

use super::{Shadow, Step};
use crate::message::Body;
use crate::server::leader::Leader;
use crate::server::transfer::LeadershipTransfer;

/// What a server must know while it leads one term.
#[derive(Debug, Default)]
pub(super) struct Tenure {
    /// The index of the term's first entry.
    start: Index,
    /// The handover that was in progress after the last step.
    handover: Option<LeadershipTransfer>,
    /// The newest round of read confirmation.
    round: u64,
    /// Whether the leader may have dropped messages because of its disk, so that a round may have begun unseen.
    had_slow_disk: bool,
}

/// The highest index that the follower `id` has acknowledged. The invariant `matched-is-confirmed` judges this claim.
fn matched(leader: &Leader, id: NodeId) -> Option<Index> {
    leader.peers.get(&id).map(|peer| peer.match_index)
}

impl Shadow {
    pub(super) fn check_leading(&mut self, step: &Step<'_>) -> CheckResult {
        let tenure = self.tenure.take().filter(|_| self.term == step.earlier.term);
        let Some(leader) = step.leader() else { return Ok(()) };
        let is_elected = tenure.is_none();
        let mut tenure =
            tenure.unwrap_or_else(|| Tenure { start: step.earlier.last.next(), ..Tenure::default() });
        probe!(
            "a leader inherits an uncommitted configuration",
            if is_elected && step.earlier.configuration > self.commit
        );
        probe!(
            Trigger, "a leader appends to a committed log",
            if !is_elected && self.log.last_index() > step.earlier.last && self.commit == step.earlier.last
        );
        if self.is_reconfigured(step) {
            self.check_new_members(&tenure, leader)?;
        }
        if leader.transfer.is_none() && (is_elected || tenure.handover.is_some()) {
            self.check_waiting_proposals()?;
        }
        self.check_rounds(step, &mut tenure)?;
        self.check_handover(step, &mut tenure, leader)?;
        self.tenure = Some(tenure);
        Ok(())
    }

    /// Whether the step has appended a configuration.
    fn is_reconfigured(&self, step: &Step<'_>) -> bool {
        self.log.configuration().index != step.earlier.configuration
    }

    /// Checks that the leader was allowed to append its newest configuration (invariant 9).
    fn check_new_members(&self, tenure: &Tenure, leader: &Leader) -> CheckResult {
        let configuration = self.log.configuration();
        if configuration.index <= tenure.start {
            return Ok(());
        }
        let previous = &self.log.configurations_since(configuration.index.prev())[0];
        require!(
            self.commit >= previous.index.max(tenure.start),
            "changes-wait-their-turn",
            "appends configuration {} with commit index {}",
            configuration.index,
            self.commit
        );
        for id in configuration.ids().filter(|id| configuration.is_voter(*id) && !previous.is_voter(*id)) {
            require!(
                matched(leader, id).is_none_or(|matched| matched >= previous.index),
                "changes-wait-their-turn",
                "gives node {id} a vote before that node has configuration {}",
                previous.index
            );
        }
        Ok(())
    }

    /// Checks that the leader has appended the proposals that have waited for its election, or for the end of a handover.
    fn check_waiting_proposals(&self) -> CheckResult {
        for id in self.requests.commands() {
            require!(
                self.log.entries_after(self.commit).any(|entry| entry.id() == Some(id)),
                "proposals-move-on",
                "leads, but neither appends nor refuses {id}"
            );
        }
        Ok(())
    }

    /// Checks that read points are committed in the leader's term, and that a new round goes to every other voter.
    fn check_rounds(&self, step: &Step<'_>, tenure: &mut Tenure) -> CheckResult {
        tenure.had_slow_disk |= step.has_slow_disk();
        let earlier_round = tenure.round;
        for (to, body) in step.sent() {
            match body {
                Body::AppendEntries(append) => tenure.round = tenure.round.max(append.round),
                Body::ReadIndexResponse(response) => require!(
                    (tenure.start..=self.commit).contains(&response.index),
                    "read-points-are-fresh",
                    "gives node {to} the read point {}, which it has not committed in its term",
                    response.index
                ),
                _ => {}
            }
        }
        let round = tenure.round;
        if round == earlier_round || tenure.had_slow_disk || self.is_reconfigured(step) {
            return Ok(());
        }
        let asks = |body: &Body| matches!(body, Body::AppendEntries(it) if it.reply && it.round == round);
        for (id, member) in self.log.configuration().members() {
            require!(
                id == self.id || !member.votes() || step.sends(id, asks),
                "reads-move-on",
                "does not ask node {id} to confirm round {round}"
            );
        }
        Ok(())
    }

    /// Checks that a handover keeps its deadline, and that the leader asks only a target that has all entries.
    fn check_handover(&self, step: &Step<'_>, tenure: &mut Tenure, leader: &Leader) -> CheckResult {
        let earlier = std::mem::replace(&mut tenure.handover, leader.transfer);
        let Some(handover) = leader.transfer else { return Ok(()) };
        let is_requested = matches!(step.input, Input::TransferLeadership(_));
        if let Some(earlier) = earlier.filter(|earlier| !is_requested && step.now < earlier.deadline) {
            require!(
                handover.deadline == earlier.deadline || handover.is_postponed && !earlier.is_postponed,
                "handovers-end",
                "changes {earlier:?} to {handover:?}"
            );
        } else {
            probe!(Trigger, "a leader begins a handover");
        }
        for (to, _) in step.sent().filter(|(_, body)| matches!(body, Body::TimeoutNow)) {
            require!(
                to == handover.target && matched(leader, to) == Some(self.log.last_index()),
                "handovers-go-to-who-can-win",
                "asks node {to} to take over, but that node is not the target or lacks entries"
            );
        }
        Ok(())
    }
}
