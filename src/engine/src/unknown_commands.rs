//! Keeps a replica from skipping a command that other replicas apply; see [`StateMachine::check_command`].

use consensusctl_core::{Committed, FaultModel, Index, StateMachine};

/// The error for a committed slot with a command that this version cannot decode. The replica must stop, because
/// skipping the command would make its state diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the state machine cannot decode a command at index {0}: start this node with the version that has proposed it"
)]
pub struct UndecodableSlot(pub Index);

/// Checks that the state machine can decode all commands in a committed slot. Always succeeds under BFT.
pub fn check_slot<M: StateMachine>(slot: &Committed, fault_model: FaultModel) -> Result<(), UndecodableSlot> {
    if fault_model == FaultModel::Byzantine {
        return Ok(());
    }
    let checked = slot.proposals.iter().try_for_each(|proposal| M::check_command(&proposal.command));
    checked.map_err(|_| UndecodableSlot(slot.index))
}
