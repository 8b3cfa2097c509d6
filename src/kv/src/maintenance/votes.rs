//! [`Votes`]: the members' votes on everything that depends on a node's own settings or clock.
//!
//! A vote is a bound, such as "the history before revision 90 may go". The bound that takes effect is the highest one
//! that f + 1 members have voted for. So neither f Byzantine replicas nor one misconfigured node decides for the
//! cluster, and f members that are down hold nothing up.

use std::collections::BTreeMap;

use consensusctl_core::{Decode, Encode, NodeId};

/// One member's latest votes on maintenance: compaction, disk space and the current time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Vote {
    /// The history before this revision may be compacted.
    pub compact: i64,
    /// Whether the member has reported that its disk is nearly full; see
    /// [`Maintenance::NoSpace`](crate::Maintenance::NoSpace).
    ///
    /// The flag is cleared when the no-space alarm is disarmed. A compaction also clears it, if that alarm has not been
    /// raised yet.
    pub no_space: bool,
    /// A lower bound of the current time, in seconds since 1970.
    pub time: u64,
}

/// Each member's vote on maintenance decisions that depend on a node's own settings or clock, such as how much history
/// to compact.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Votes(pub(crate) BTreeMap<NodeId, Vote>);

impl Votes {
    /// Sets one `field` of a member's vote to `value`.
    ///
    /// Returns the `needed`-th highest value of that field among all members' votes, or `T::default()` if fewer than
    /// `needed` members have voted.
    pub(crate) fn cast<T: Ord + Copy + Default>(
        &mut self,
        member: NodeId,
        field: fn(&mut Vote) -> &mut T,
        value: T,
        needed: usize,
    ) -> T {
        *field(self.0.entry(member).or_default()) = value;
        let mut values: Vec<T> = self.0.values_mut().map(|vote| *field(vote)).collect();
        values.sort_unstable();
        values.into_iter().nth_back(needed.saturating_sub(1)).unwrap_or_default()
    }

    /// Resets the given `field` of every member's vote to its default value.
    pub(crate) fn withdraw<T: Default>(&mut self, field: fn(&mut Vote) -> &mut T) {
        self.0.values_mut().for_each(|vote| *field(vote) = T::default());
    }
}
