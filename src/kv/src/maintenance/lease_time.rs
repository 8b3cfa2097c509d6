//! [`LeaseTimePoll`]: determines how much time a lease has left, from the clocks of the nodes.

use std::time::Duration;

use consensusctl_core::{Configuration, FaultModel, NodeId};

/// Determines a lease's remaining time by asking the nodes that vote on its expiry.
///
/// Under crash faults, only the leader votes. Under BFT, a lease expires once f + 1 replicas have voted, so the result
/// is the (f + 1)th shortest reported time. With at least 2f + 1 answers, this result lies between the times of two
/// honest replicas.
#[derive(Clone, Debug)]
pub struct LeaseTimePoll {
    deciders: Vec<NodeId>,
    max_liars: usize,
    /// The remaining times that nodes have reported, in ascending order.
    answers: Vec<Duration>,
}

impl LeaseTimePoll {
    /// Starts a poll of the nodes for a lease's remaining time. Only the leader's answer counts under crash faults, and
    /// the voters' answers under BFT.
    pub fn new(fault_model: FaultModel, members: &Configuration, leader: Option<NodeId>) -> Self {
        let deciders: Vec<NodeId> = match fault_model {
            FaultModel::Crash => leader.into_iter().collect(),
            FaultModel::Byzantine => members.ids().filter(|id| members.is_voter(*id)).collect(),
        };
        Self { max_liars: fault_model.max_byzantine(deciders.len()), deciders, answers: Vec::new() }
    }

    /// Returns the nodes that vote on the lease's expiry. Ask each of them once for the lease's remaining time.
    pub fn deciders(&self) -> &[NodeId] {
        &self.deciders
    }

    /// Records one node's report of how much time the lease has left.
    pub fn on_answer(&mut self, remaining: Duration) {
        self.answers.push(remaining);
        self.answers.sort_unstable();
    }

    /// The remaining time; `None` while there are too few answers. Further answers can only shorten the time.
    pub fn remaining(&self) -> Option<Duration> {
        (self.answers.len() > 2 * self.max_liars).then(|| self.answers[self.max_liars])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remaining(answers: &[u64]) -> Option<u64> {
        let members = Configuration::without_addresses((1..=4).map(NodeId));
        let mut poll = LeaseTimePoll::new(FaultModel::Byzantine, &members, None);
        for seconds in answers {
            poll.on_answer(Duration::from_secs(*seconds));
        }
        poll.remaining().map(|time| time.as_secs())
    }

    #[test]
    fn neither_a_liar_nor_a_restarted_replica_decides_the_time() {
        assert_eq!(remaining(&[100, 9999]), None);
        assert_eq!(remaining(&[100, 9999, 80, 81]), Some(81));
        assert_eq!(remaining(&[100, 0, 80]), Some(80));
    }

    #[test]
    fn the_leader_is_asked_under_crash_faults_and_all_voters_under_bft() {
        let voters = [1, 2, 3, 4].map(NodeId);
        let members = Configuration::without_addresses(voters);
        let poll = |fault_model| LeaseTimePoll::new(fault_model, &members, Some(NodeId(2)));
        assert_eq!(poll(FaultModel::Crash).deciders(), [NodeId(2)]);
        assert_eq!(poll(FaultModel::Byzantine).deciders(), voters);
    }
}
