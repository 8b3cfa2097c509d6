//! Keeps a replica from skipping a command that other replicas apply; see [`StateMachine::check_command`].

use consensusctl_core::{Committed, FaultModel, Index, Proposal, StateMachine};

/// The error for a committed slot with a command that this version cannot decode. The replica must stop, because
/// skipping the command would make its state diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the state machine cannot decode a command at index {0}: start this node with the version that has proposed it"
)]
pub struct UndecodableSlot(pub Index);

/// Checks that `machine` can apply all commands in a committed slot. Under BFT, it need not be able to decode them.
pub fn check_slot<M: StateMachine>(
    machine: &M,
    slot: &Committed,
    fault_model: FaultModel,
) -> Result<(), UndecodableSlot> {
    let is_unknown = |proposal: &Proposal| {
        machine.needs_newer_program(proposal)
            || (fault_model == FaultModel::Crash && M::check_command(&proposal.command).is_err())
    };
    if slot.proposals.iter().any(is_unknown) { Err(UndecodableSlot(slot.index)) } else { Ok(()) }
}
