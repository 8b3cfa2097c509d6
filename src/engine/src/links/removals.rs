//! [`Removals`]: decides when a node cuts off former members, and when it ends because it was removed itself.
//!
//! A node learns of a removal from a decided configuration. A removed node may never receive that configuration,
//! because its peers no longer send it anything. So the peers tell the node when they refuse its links. Under BFT, the
//! node believes only f + 1 voters, so that no Byzantine replica can make it exit. A new replica knows only the
//! bootstrap configuration, whose f may be lower than the current one, and whose voters may have left. So the voters
//! must also be in the node's cluster file, and be f + 1 of its members.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::{Configuration, FaultModel, NodeId, Time, probe};

/// How often a node checks whether members were removed from the cluster.
///
/// The node acts on a removal one interval after it has found it. This delay gives a leader that has removed itself
/// time to answer the operator and to transfer leadership.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks the removal of members, to decide when a node disconnects from a former member, and when it exits because it
/// was removed itself.
#[derive(Debug)]
pub struct Removals {
    me: NodeId,
    fault_model: FaultModel,
    /// The members according to the cluster file.
    listed: BTreeSet<NodeId>,
    noticed: BTreeSet<NodeId>,
    next_poll: Time,
}

impl Removals {
    /// Starts to track removals. `listed` are the members according to the cluster file, and `decided` is the newest
    /// decided configuration.
    pub fn new(
        me: NodeId,
        fault_model: FaultModel,
        listed: BTreeSet<NodeId>,
        decided: &Configuration,
    ) -> Self {
        Self { me, fault_model, listed, noticed: decided.removed().clone(), next_poll: Time::ZERO }
    }

    /// Checks for removed members, and returns those that earlier polls have noticed, possibly including this node.
    /// Returns `None` if the next poll is not due yet.
    ///
    /// Removals are taken from the configuration `decided`. This node can also learn of its own removal from its peers:
    /// `reporting` must return the peers that claim so.
    pub fn poll(
        &mut self,
        now: Time,
        decided: &Configuration,
        reporting: impl FnOnce() -> BTreeSet<NodeId>,
    ) -> Option<BTreeSet<NodeId>> {
        if now < self.next_poll {
            return None;
        }
        self.next_poll = now + POLL_INTERVAL;
        let due = self.noticed.clone();
        self.noticed.extend(decided.removed());
        if self.is_credible(decided, &reporting()) {
            probe!("a node learns of its removal from its peers", if !self.noticed.contains(&self.me));
            self.noticed.insert(self.me);
        }
        Some(due)
    }

    /// Whether to believe `peers`, who say that this node was removed. At least one of them must be certain to be
    /// honest.
    fn is_credible(&self, decided: &Configuration, peers: &BTreeSet<NodeId>) -> bool {
        if self.fault_model == FaultModel::Crash {
            return !peers.is_empty();
        }
        let voters = decided.ids().filter(|id| decided.is_voter(*id)).count();
        let witnesses = peers.intersection(&self.listed).filter(|id| decided.is_voter(**id)).count();
        witnesses > self.fault_model.max_byzantine(voters.max(self.listed.len()))
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Index, MemberSpec, MembershipChange};

    use super::*;

    const ME: NodeId = NodeId(1);

    /// Nodes 1 to 4 vote, node 5 is a learner, and node 6 was removed.
    fn members() -> Configuration {
        let specs = (1..=5).map(|id| (NodeId(id), MemberSpec::new(String::new(), id < 5))).collect();
        Configuration::without_addresses((1..=6).map(NodeId))
            .after(&MembershipChange::new(Index::ZERO, specs), Index(7))
    }

    #[test]
    fn a_byzantine_replica_cannot_make_a_node_exit() {
        let exits = |fault_model, peers: &[u64]| {
            let mut removals = Removals::new(ME, fault_model, members().ids().collect(), &members());
            let mut poll =
                |now| removals.poll(now, &members(), || peers.iter().copied().map(NodeId).collect());
            poll(Time::ZERO);
            poll(Time::ZERO + POLL_INTERVAL).unwrap().contains(&ME)
        };
        assert!(!exits(FaultModel::Byzantine, &[2]));
        assert!(!exits(FaultModel::Byzantine, &[2, 5, 6, 7]), "only voters count");
        assert!(exits(FaultModel::Byzantine, &[2, 3]));
        assert!(!exits(FaultModel::Crash, &[]));
        assert!(
            exits(FaultModel::Crash, &[7]),
            "with crash faults, a member that is not known here yet is right, too"
        );
    }

    #[test]
    fn a_new_replica_does_not_rely_on_the_bootstrap_configuration() {
        let bootstrap = Configuration::without_addresses((1..=3).map(NodeId));
        let removals =
            Removals::new(NodeId(5), FaultModel::Byzantine, (2..=5).map(NodeId).collect(), &bootstrap);
        let believes =
            |peers: &[u64]| removals.is_credible(&bootstrap, &peers.iter().copied().map(NodeId).collect());
        assert!(!believes(&[2]));
        assert!(!believes(&[1, 2]), "node 1 has left");
        assert!(believes(&[2, 3]));
    }

    #[test]
    fn a_removal_takes_effect_after_a_pause() {
        let mut removals =
            Removals::new(ME, FaultModel::Byzantine, BTreeSet::new(), &Configuration::default());
        let mut poll = |after| removals.poll(Time::ZERO + after, &members(), BTreeSet::new);
        assert_eq!(poll(Duration::ZERO), Some(BTreeSet::new()));
        assert_eq!(poll(POLL_INTERVAL / 2), None);
        assert_eq!(poll(POLL_INTERVAL), Some([NodeId(6)].into()));
    }
}
