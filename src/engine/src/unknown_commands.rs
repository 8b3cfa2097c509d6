//! Keeps a replica from skipping a command that other replicas apply; see [`StateMachine::check_command`].

use consensusctl_core::{Committed, FaultModel, Index, StateMachine};

/// The slot at which a replica has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the state machine cannot decode a command at index {0}: start this node with the version that has proposed it"
)]
pub struct UndecodableSlot(pub Index);

/// Checks whether a replica may apply a committed slot.
pub fn check_slot<M: StateMachine>(slot: &Committed, fault_model: FaultModel) -> Result<(), UndecodableSlot> {
    if fault_model == FaultModel::Byzantine {
        return Ok(());
    }
    let checked = slot.proposals.iter().try_for_each(|proposal| M::check_command(&proposal.command));
    checked.map_err(|_| UndecodableSlot(slot.index))
}
