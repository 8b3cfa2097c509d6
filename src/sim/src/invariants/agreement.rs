//! The invariants of any protocol: the order of slots, the replicas' states, and read points.

use std::collections::BTreeMap;

use consensusctl_core::simulation::{CheckResult, Fingerprint, Violation};
use consensusctl_core::{Committed, Configuration, Digest, Encode as _, Epoch, Index, NodeId};

/// A hash of a slot's commands and configuration.
pub(crate) fn fingerprint(slot: &Committed) -> u64 {
    let mut print = Fingerprint::of(&slot.proposals);
    slot.configuration.iter().for_each(|configuration| print.bytes(&configuration.to_bytes()));
    print.value()
}

/// The reference against which all nodes are compared. For each index, it holds what the first node to get there
/// reported.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    /// For each executed slot: its epoch, its fingerprint, and the first node that executed it.
    ///
    /// The slot with log index `i` is at position `i - 1`.
    slots: Vec<(Epoch, u64, NodeId)>,
    /// The agreed slots, in order.
    order: Vec<Committed>,
    digests: BTreeMap<Index, (Digest, NodeId)>,
    pub(crate) compared: u64,
}

impl Agreement {
    /// State machine safety: no two nodes execute different slots at the same index.
    pub(crate) fn slot(&mut self, node: NodeId, slot: &Committed) -> CheckResult {
        let found = (slot.epoch, fingerprint(slot));
        let position = slot.index.prev().0 as usize;
        match self.slots.get(position) {
            Some((epoch, print, _)) if (*epoch, *print) == found => Ok(()),
            Some((epoch, _, first)) => Err(Violation::new(
                "state-machine-safety",
                format!(
                    "at index {} node {node} executes a slot of epoch {}, node {first} had executed another one, of \
                     epoch {epoch}",
                    slot.index, slot.epoch
                ),
            ).at(slot.index)),
            None if position == self.slots.len() => {
                self.slots.push((found.0, found.1, node));
                self.order.push(slot.clone());
                Ok(())
            }
            None => Err(Violation::new(
                "order-without-gaps",
                format!(
                    "node {node} executes index {}, but no node executed index {}",
                    slot.index,
                    self.slots.len() + 1
                ),
            ).at(slot.index)),
        }
    }

    /// The last index that any node has executed or is about to execute.
    pub(crate) fn last(&self) -> Index {
        Index(self.slots.len() as u64)
    }

    /// The agreed slots, from index 1 on.
    pub(crate) fn order(&self) -> &[Committed] {
        &self.order
    }

    /// Checks that a linearizable read is not stale: the index `at` which it is served must be at least `committed`,
    /// the highest committed index when the read was requested.
    pub(crate) fn read_point(node: NodeId, at: Index, committed: Index) -> CheckResult {
        if at >= committed {
            return Ok(());
        }
        Err(Violation::new(
            "read-points-are-fresh",
            format!(
                "node {node} reads at index {at}, though {committed} was committed when the read was requested"
            ),
        ).at(at))
    }

    /// Checks that a state or snapshot at `index` has the configuration that was in effect at that index.
    pub(crate) fn members(&self, node: NodeId, index: Index, configuration: &Configuration) -> CheckResult {
        let covered = self.order.iter().take(index.0 as usize);
        let applies = covered.rev().find_map(|slot| slot.configuration.as_deref());
        if applies.map_or(configuration.index == Index::ZERO, |applies| applies == configuration) {
            return Ok(());
        }
        let detail = format!(
            "the state of node {node} at index {index} has configuration {}, but configuration {} applies there",
            configuration.index,
            applies.map_or(Index::ZERO, |applies| applies.index)
        );
        Err(Violation::new("snapshots-have-their-members", detail).at(index))
    }

    /// The epoch of the agreed slot at `index`.
    pub(crate) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        Some(self.order.get(index.0.checked_sub(1)? as usize)?.epoch)
    }

    /// Checks that a checkpoint at `index` has the epoch of its last slot.
    pub(crate) fn epoch(&self, node: NodeId, index: Index, epoch: Epoch) -> CheckResult {
        let Some(agreed) = self.epoch_at(index).filter(|agreed| *agreed != epoch) else { return Ok(()) };
        let detail = format!("checkpoint {index} of node {node} has epoch {epoch} instead of {agreed}");
        Err(Violation::new("executor-does-its-work", detail).at(index))
    }

    /// Checks that `node`'s state digest at `index` equals the first digest that any node reported for that index.
    pub(crate) fn digest(&mut self, node: NodeId, index: Index, digest: Digest) -> CheckResult {
        let (known, first) = *self.digests.entry(index).or_insert((digest, node));
        self.compared += u64::from(first != node);
        if known == digest {
            return Ok(());
        }
        Err(Violation::new(
            "equal-states",
            format!(
                "after index {index} node {node} has the digest {}, node {first} has {}",
                digest.short(),
                known.short()
            ),
        )
        .at(index))
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Proposal, RequestId, WallTime};

    use super::*;

    fn slot(index: u64, command: &'static [u8]) -> Committed {
        let id = RequestId { origin: NodeId(1), incarnation: 1, counter: 1 };
        let proposal = Proposal { id, time: WallTime(0), command: command.into() };
        Committed::new(Index(index), Epoch(1), vec![proposal])
    }

    #[test]
    fn different_slots_at_one_index_are_found() {
        let mut agreement = Agreement::default();
        agreement.slot(NodeId(1), &slot(1, b"put a")).unwrap();
        agreement.slot(NodeId(2), &slot(1, b"put a")).unwrap();
        let violation = agreement.slot(NodeId(3), &slot(1, b"put b")).unwrap_err();
        assert_eq!(violation.invariant, "state-machine-safety");
        assert_eq!(agreement.slot(NodeId(1), &slot(3, b"")).unwrap_err().invariant, "order-without-gaps");
        assert_eq!(agreement.last(), Index(1));
    }

    #[test]
    fn a_read_point_below_the_last_committed_slot_is_found() {
        Agreement::read_point(NodeId(1), Index(4), Index(4)).unwrap();
        let violation = Agreement::read_point(NodeId(1), Index(3), Index(4)).unwrap_err();
        assert_eq!(violation.invariant, "read-points-are-fresh");
    }

    #[test]
    fn different_states_at_one_index_are_found() {
        let mut agreement = Agreement::default();
        agreement.digest(NodeId(1), Index(4), Digest([1; 32])).unwrap();
        assert_eq!(
            agreement.digest(NodeId(2), Index(4), Digest([2; 32])).unwrap_err().invariant,
            "equal-states"
        );
        assert_eq!(agreement.compared, 1);
    }
}
