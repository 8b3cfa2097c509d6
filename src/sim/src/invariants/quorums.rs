//! The simulator's own quorum arithmetic, so that a wrong threshold in the nodes does not also bend the checks.

use consensusctl_core::{Configuration, FaultModel, NodeId};

/// How many of `voters` may fail in any way that the fault model allows.
pub(crate) fn max_faulty(fault_model: FaultModel, voters: usize) -> usize {
    match fault_model {
        FaultModel::Crash => voters.saturating_sub(1) / 2,
        FaultModel::Byzantine => voters.saturating_sub(1) / 3,
    }
}

/// How many of `voters` may lie.
pub(crate) fn max_liars(fault_model: FaultModel, voters: usize) -> usize {
    if fault_model == FaultModel::Byzantine { max_faulty(fault_model, voters) } else { 0 }
}

/// The smallest number of `voters` such that any two sets of that size share an honest voter.
pub(crate) fn quorum_size(fault_model: FaultModel, voters: usize) -> usize {
    voters.midpoint(max_liars(fault_model, voters)) + 1
}

/// Whether the nodes for which `counts` holds are a quorum of both the outgoing and the incoming voters.
pub(crate) fn is_quorum(
    members: &Configuration,
    fault_model: FaultModel,
    counts: impl Fn(NodeId) -> bool,
) -> bool {
    (0..2).all(|group| {
        let voters = || members.members().filter(move |(_, member)| member.groups()[group]);
        voters().filter(|(id, _)| counts(*id)).count() >= quorum_size(fault_model, voters().count())
    })
}
