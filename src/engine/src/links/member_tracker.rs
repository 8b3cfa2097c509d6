//! [`MemberTracker`]: keeps a node's links in line with the members that its protocol knows.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_core::{Configuration, FullProtocol, NodeId, Time};

use super::removals::Removals;

/// What a node must change about its links, in the order of the fields.
#[derive(Debug)]
pub struct LinkChanges {
    /// The configuration whose members the node must call from now on, if the configuration is new.
    pub configuration: Option<Arc<Configuration>>,
    /// All former members whose links the node must refuse; `None` leaves that set as it is.
    pub cut_off: Option<BTreeSet<NodeId>>,
    /// Whether the node is a former member itself, and must end.
    pub is_removed: bool,
}

/// Follows the configuration of a replica, and the removals of members.
#[derive(Debug)]
pub struct MemberTracker {
    me: NodeId,
    configuration: Arc<Configuration>,
    removals: Removals,
}

impl MemberTracker {
    /// Starts to follow a recovered replica. `listed` are the members according to the cluster file.
    pub(super) fn new<P: FullProtocol>(me: NodeId, listed: BTreeSet<NodeId>, replica: &P) -> Self {
        let removals = Removals::new(me, P::FAULT_MODEL, listed, replica.decided_configuration());
        Self { me, configuration: Arc::clone(replica.configuration()), removals }
    }

    /// The configuration for which the links were last updated.
    pub fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }

    /// Returns the changes that are due after a batch of inputs. The changes must be made before the batch's messages
    /// are sent. `reporting` must return the peers which claim that this node was removed.
    pub fn follow<P: FullProtocol>(
        &mut self,
        now: Time,
        replica: &P,
        reporting: impl FnOnce() -> BTreeSet<NodeId>,
    ) -> LinkChanges {
        let current = replica.configuration();
        let is_new = !Arc::ptr_eq(current, &self.configuration);
        if is_new {
            self.configuration = Arc::clone(current);
        }
        let cut_off = self.removals.poll(now, replica.decided_configuration(), reporting);
        let is_removed = cut_off.as_ref().is_some_and(|removed| removed.contains(&self.me));
        LinkChanges { configuration: is_new.then(|| Arc::clone(current)), cut_off, is_removed }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use consensusctl_core::testing::Toy;

    use super::*;

    #[test]
    fn a_new_configuration_is_reported_once_and_a_removal_after_a_pause() {
        let mut tracker = MemberTracker::new(NodeId(1), BTreeSet::new(), &Toy);
        tracker.configuration = Arc::new(Configuration::without_addresses([NodeId(1)]));
        assert!(tracker.configuration().is_voter(NodeId(1)));
        for (seconds, is_new, is_removed) in [(0, true, false), (1, false, true)] {
            let now = Time::from_origin(Duration::from_secs(seconds));
            let changes = tracker.follow(now, &Toy, || [NodeId(2)].into());
            assert_eq!((changes.configuration.is_some(), changes.is_removed), (is_new, is_removed));
        }
    }
}
