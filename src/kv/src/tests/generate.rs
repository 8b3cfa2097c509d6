//! The [`Generator`]'s operations, and other inputs, as strategies for property tests.

use consensusctl_core::NodeId;
use consensusctl_core::simulation::Rng;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::*;

/// Generates a node id and that node's votes on expired leases. The node is not always a member.
pub(super) fn report() -> impl Strategy<Value = (NodeId, Vec<ExpiryVote>)> {
    let vote = (-1..3_i64, 0..12_u64).prop_map(|(lease, renewal)| ExpiryVote { lease, renewal });
    ((1..6_u64).prop_map(NodeId), vec(vote, 0..9))
}

/// Generates store configurations for a four-member cluster in which expiring a lease takes either one or two votes.
pub(super) fn config() -> impl Strategy<Value = StoreConfig> {
    let members = || [1, 2, 3, 4].map(NodeId).into();
    (1..3_usize).prop_map(move |expiry_votes| StoreConfig {
        members: members(),
        expiry_votes,
        ..StoreConfig::default()
    })
}

/// Any operation.
pub(super) fn op() -> impl Strategy<Value = Op> {
    any::<u64>().no_shrink().prop_map(|seed| Generator::default().op(&mut Rng::new(seed, 0)))
}

/// A strategy that generates sequences of fewer than `count` random operations.
pub(super) fn ops(count: usize) -> impl Strategy<Value = Vec<Op>> {
    vec(op(), 0..count)
}
