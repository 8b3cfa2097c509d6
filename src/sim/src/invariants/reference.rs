//! [`Reference`]: the state that the agreed slots lead to. Every state from a snapshot or a log must equal that state.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Committed, FaultModel, Index, State, StateMachine};
use consensusctl_engine::apply_slot;

/// The most slots between two states that the reference keeps. One comparison repeats at most this many slots.
const KEPT_EVERY: u64 = 64;

/// The most bytes that a piece may grow by if it names the parts that it leaves out.
const ABRIDGED_PIECE_OVERHEAD: u64 = 32;

/// A replica that never crashes and never loads a snapshot. It executes slots only when a comparison needs them.
pub(crate) struct Reference<M> {
    fault_model: FaultModel,
    /// The cluster's first state and some later states, by index. The states share their data.
    states: BTreeMap<Index, State<M>>,
}

impl<M: StateMachine> Reference<M> {
    pub(crate) fn new(first: State<M>, fault_model: FaultModel) -> Self {
        Self { fault_model, states: BTreeMap::from([(first.applied, first)]) }
    }

    /// The state after the slot `index` of `order`; `None` if the cluster has not had such a state.
    pub(crate) fn at(&mut self, order: &[Committed], index: Index) -> Option<State<M>> {
        let mut state = self.states.range(..=index).next_back()?.1.clone();
        for slot in order.get(state.applied.0 as usize..index.0 as usize)? {
            apply_slot(&mut state, slot, self.fault_model, &mut ());
            if slot.index.0.is_multiple_of(KEPT_EVERY) || slot.index == index {
                self.states.insert(slot.index, state.clone());
            }
        }
        Some(state)
    }
}

/// Checks that the digest covers whatever the commands of `slots`, which follow `state`, change.
///
/// Each slot is also executed with empty commands. Both results have the same index and the same request ids, so that
/// only the commands' effects can tell the digests apart.
pub(crate) fn check_digests<M: StateMachine>(
    mut state: State<M>,
    slots: &[Committed],
    fault_model: FaultModel,
) -> CheckResult {
    for slot in slots {
        let mut emptied = slot.clone();
        for proposal in &mut emptied.proposals {
            proposal.command = Bytes::new();
        }
        let mut other = state.clone();
        apply_slot(&mut other, &emptied, fault_model, &mut ());
        apply_slot(&mut state, slot, fault_model, &mut ());
        if state.digest() == other.digest()
            && let Some(field) = state.differing_field(&other)
        {
            let detail = format!("slot {} changes the field `{field}`, but not the digest", slot.index);
            return Err(Violation::new("digests-tell-states-apart", detail).at(slot.index));
        }
    }
    Ok(())
}

/// Checks that the bitmap `reported` names exactly the `equal` parts of the states at the indices `own` and `incoming`.
pub(crate) fn check_shared(
    reported: &[u8],
    equal: &[(usize, u64)],
    [own, incoming]: [Index; 2],
) -> CheckResult {
    let named = (0..8 * reported.len()).filter(|part| reported[part / 8] >> (part % 8) & 1 == 1);
    if named.clone().eq(equal.iter().map(|(part, _)| *part)) {
        return Ok(());
    }
    let detail = format!(
        "{} parts are reported as shared, instead of the {} that are equal at the indices {own} and {incoming}",
        named.count(),
        equal.len()
    );
    Err(Violation::new("shared-parts-are-exact", detail).at(incoming))
}

/// Tries a partial transfer of `incoming` to a replica that has `own`. The `equal` parts must not be sent, and the
/// replica must still get every piece.
pub(crate) fn check_partial_transfer<M: StateMachine>(
    [mut own, mut incoming]: [State<M>; 2],
    equal: &[(usize, u64)],
    piece_bytes: usize,
) -> CheckResult {
    let index = incoming.applied;
    let own = M::snapshot(&mut own, piece_bytes);
    let incoming = M::snapshot(&mut incoming, piece_bytes);
    let shared = own.shared_with(incoming.piece(0).unwrap_or_default());
    check_shared(&shared, equal, [own.index(), index])?;
    let mut whole_bytes = 0;
    let mut sent_bytes = 0;
    for number in 1..incoming.pieces() {
        let whole = incoming.piece(number).unwrap_or_default();
        let sent = incoming.piece_without(number, &shared).unwrap_or_default();
        whole_bytes += whole.len() as u64;
        sent_bytes += (sent.len() as u64).saturating_sub(ABRIDGED_PIECE_OVERHEAD);
        if own.complete(sent) != whole {
            let detail = format!(
                "the state at index {} does not complete piece {number} of index {index}",
                own.index()
            );
            return Err(Violation::new("shared-parts-are-exact", detail).at(index));
        }
    }
    let equal_bytes: u64 = equal.iter().map(|(_, bytes)| bytes).sum();
    if sent_bytes + equal_bytes > whole_bytes {
        let detail = format!(
            "{sent_bytes} of {whole_bytes} bytes are sent to a replica that has {equal_bytes} of them"
        );
        return Err(Violation::new("shared-parts-are-exact", detail).at(index));
    }
    Ok(())
}
