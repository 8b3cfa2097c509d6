//! Membership changes under crash faults: the operator requests a change, and the cluster completes it by itself.

use consensusctl_core::{Index, MembershipRequest, NodeId, probe};
use consensusctl_telemetry::ConfigurationReport;

use super::desired::DesiredMembers;

/// The next action for an operator command that is carrying out a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestStep {
    /// Send this request to the leader.
    ///
    /// A lost answer does no harm, because the cluster's configuration shows whether the change has begun.
    Request(MembershipRequest),
    /// Look at the members again later.
    Wait,
    /// The change is complete.
    Done,
    /// The change had begun, but a later membership change has overridden it.
    Superseded,
}

/// Tracks a membership change under crash faults, from the operator's request until it is complete.
#[derive(Clone, Debug)]
pub struct RequestedChange {
    desired: DesiredMembers,
    if_index: Option<Index>,
    /// The index of the configuration in which this membership change was seen to have begun; `None` until then.
    begun: Option<u64>,
}

impl RequestedChange {
    /// Creates a request to change the membership to `desired`.
    ///
    /// If `if_index` is given, the change may begin only while the current configuration has that index.
    pub fn new(desired: DesiredMembers, if_index: Option<Index>) -> Self {
        Self { desired, if_index, begun: None }
    }

    /// Records that the leader has started this membership change. `configuration` is the one that the leader returned
    /// in its answer.
    pub fn on_begun(&mut self, configuration: &ConfigurationReport) {
        self.begun = Some(configuration.index);
    }

    /// Returns the next step of the membership change, given the configuration `now` that the leader reports.
    ///
    /// `now` may be older than in an earlier call, because it may come from a deposed leader.
    pub fn next_step(&mut self, now: &ConfigurationReport) -> RequestStep {
        let is_goal = DesiredMembers::from(now).roles() == self.desired.roles();
        if self.begun.is_none() && (!is_goal || self.desired.changes_address(now)) {
            return RequestStep::Request(self.desired.change(now, self.if_index));
        }
        if now.index < *self.begun.get_or_insert(now.index) || !now.is_settled() {
            probe!(Cft, "the operator waits until a membership change is complete");
            return RequestStep::Wait;
        }
        // Another command may have promoted a learner in the meantime.
        let has = |(id, (_, votes)): (&NodeId, &(_, bool))| {
            now.get(*id).is_some() && (!votes || now.voters().any(|voter| voter == *id))
        };
        let is_done = now.members.len() == self.desired.members.len() && self.desired.members.iter().all(has);
        if is_done { RequestStep::Done } else { RequestStep::Superseded }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::MemberRole;

    use super::*;
    use crate::membership::desired::tests::members;

    /// Returns a change that adds a second node to a cluster of node 1, and the configuration before the change.
    fn adding() -> (RequestedChange, ConfigurationReport) {
        let before = members(7, &[(1, MemberRole::Voter)]);
        let mut desired = DesiredMembers::from(&before);
        desired.add(None, Some("127.0.0.1:5002".to_owned()), true, &before).unwrap();
        (RequestedChange::new(desired, Some(Index(7))), before)
    }

    #[test]
    fn a_request_whose_answer_is_lost_is_repeated_only_if_it_has_had_no_effect() {
        let (mut change, before) = adding();
        assert!(matches!(change.next_step(&before), RequestStep::Request(_)));
        assert!(matches!(change.next_step(&before), RequestStep::Request(_)));
        assert_eq!(
            change.next_step(&members(8, &[(1, MemberRole::Voter), (2, MemberRole::Joining)])),
            RequestStep::Wait
        );
        assert_eq!(
            change.next_step(&members(9, &[(1, MemberRole::Voter), (2, MemberRole::Voter)])),
            RequestStep::Done
        );
    }

    #[test]
    fn older_members_are_ignored_and_later_ones_end_the_wait() {
        let (mut change, before) = adding();
        change.on_begun(&members(8, &[(1, MemberRole::Voter), (2, MemberRole::Joining)]));
        assert_eq!(change.next_step(&before), RequestStep::Wait);
        assert_eq!(change.next_step(&members(9, &[(1, MemberRole::Voter)])), RequestStep::Superseded);
    }

    #[test]
    fn a_change_is_superseded_if_the_new_voter_ends_up_as_a_learner() {
        let (mut change, before) = adding();
        change.on_begun(&before);
        let after = members(9, &[(1, MemberRole::Voter), (2, MemberRole::Learner)]);
        assert_eq!(change.next_step(&after), RequestStep::Superseded);
    }
}
