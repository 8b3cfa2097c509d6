//! [`Quorum`]: the voters, and the thresholds of each phase.

use std::sync::Arc;

use consensusctl_core::{FaultModel, NodeId};

use crate::message::View;

/// The members, and the thresholds that follow from their number. Cheap to clone.
///
/// 1. Any two quorums share an honest replica, so one quorum cannot contradict what another one decided.
/// 2. If f replicas are silent, the others still form a quorum.
/// 3. One of any f + 1 replicas is honest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    members: Arc<[NodeId]>,
}

impl Quorum {
    /// Creates the thresholds for `members`, which must be in ascending order of ids and must not be empty.
    pub(crate) fn new(members: &[NodeId]) -> Self {
        assert!(!members.is_empty(), "a cluster has members");
        assert!(members.is_sorted_by(|a, b| a < b), "members are in ascending order, without duplicates");
        Self { members: members.into() }
    }

    /// All members, in ascending order.
    pub(crate) fn members(&self) -> &[NodeId] {
        &self.members
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.members.binary_search(&id).is_ok()
    }

    /// The bit that stands for a member in a set of members.
    pub(crate) fn bit(&self, id: NodeId) -> u64 {
        let position = self.members.binary_search(&id).ok();
        position.and_then(|position| 1_u64.checked_shl(position as u32)).unwrap_or_default()
    }

    /// n: the number of replicas.
    pub(crate) fn n(&self) -> usize {
        self.members.len()
    }

    /// f: the number of replicas that may be faulty.
    pub(crate) fn f(&self) -> usize {
        FaultModel::Byzantine.max_byzantine(self.n())
    }

    /// Q: the size of a quorum, which is 2f + 1 if n is 3f + 1.
    pub(crate) fn quorum(&self) -> usize {
        (self.n() + self.f() + 1).div_ceil(2)
    }

    /// The size of a weak quorum, f + 1. Any set of this many replicas includes an honest one.
    pub(crate) fn weak(&self) -> usize {
        self.f() + 1
    }

    /// The primary of a view (TOCS §4.1).
    pub(crate) fn primary(&self, view: View) -> NodeId {
        self.members[(view.number() % self.n() as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Sequence;

    fn of(n: u64) -> Quorum {
        let members: Vec<NodeId> = (1..=n).map(NodeId).collect();
        Quorum::new(&members)
    }

    #[test]
    fn thresholds_of_one_to_thirteen_replicas() {
        let wanted = [
            (1, 0, 1),
            (2, 0, 2),
            (3, 0, 2),
            (4, 1, 3),
            (5, 1, 4),
            (6, 1, 4),
            (7, 2, 5),
            (8, 2, 6),
            (9, 2, 6),
            (10, 3, 7),
            (11, 3, 8),
            (12, 3, 8),
            (13, 4, 9),
        ];
        for (n, f, quorum) in wanted {
            let of = of(n);
            assert_eq!((of.n() as u64, of.f(), of.quorum(), of.weak()), (n, f, quorum, f + 1), "n = {n}");
        }
    }

    #[test]
    fn quorums_share_an_honest_replica_and_need_no_silent_ones() {
        for n in 4..=100 {
            let of = of(n);
            let common = 2 * of.quorum() - of.n();
            assert!(common > of.f(), "n = {n}: all {common} shared replicas may be faulty");
            assert!(of.n() - of.f() >= of.quorum(), "n = {n}: a quorum needs a silent replica");
            assert!(
                of.quorum() - of.f() >= of.weak(),
                "n = {n}: a quorum may have fewer than f + 1 honest replicas"
            );
        }
    }

    #[test]
    fn the_members_take_turns_as_primary() {
        let members = Quorum::new(&[2, 3, 5, 8].map(NodeId));
        let primaries: Vec<u64> = (0..6).map(|view| members.primary(View(view)).0).collect();
        assert_eq!(primaries, [2, 3, 5, 8, 2, 3]);
        let next = View::first_after(Sequence(7));
        assert_eq!(
            [next, next.next()].map(|view| members.primary(view).0),
            [2, 3],
            "each configuration starts anew"
        );
        assert!(members.contains(NodeId(5)) && !members.contains(NodeId(4)));
    }

    #[test]
    fn each_member_has_its_own_bit_and_a_stranger_has_none() {
        let members = Quorum::new(&[2, 3, 5].map(NodeId));
        assert_eq!([2, 3, 4, 5].map(|id| members.bit(NodeId(id))), [1, 2, 0, 4]);
    }
}
