//! Deduplication: applies each request at most once, however often it appears in the order.
//!
//! A node forwards a proposal again if it got no answer, and a client under BFT resends its request. All copies have
//! the same [`RequestId`], which the [`ClientTable`](consensusctl_core::machine::ClientTable) remembers.

use bytes::Bytes;
use consensusctl_core::machine::{Context, Observer};
use consensusctl_core::{
    Committed, Decode, Encode, FaultModel, Outcome, RequestId, RequestStatus, State, StateMachine, probe,
};

/// The result of applying a committed request, which may be a duplicate of an earlier one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyResult<R> {
    /// The request was not a duplicate, and has just been applied.
    Now(R),
    /// The request has just been applied, and the client table keeps replies. Contains the encoded reply, which takes less
    /// memory than the reply itself.
    Encoded(Bytes),
    /// The request was applied earlier, or may have been. Contains what is known about the outcome.
    Before(Outcome),
}

impl<R: Encode + Decode> ApplyResult<R> {
    /// Converts the result to the outcome that a replica reports.
    pub fn into_outcome(self) -> Outcome {
        match self {
            Self::Now(reply) => Outcome::Answered(reply.to_bytes()),
            Self::Encoded(reply) => Outcome::Answered(reply),
            Self::Before(outcome) => outcome,
        }
    }

    /// The reply to a request that has just been applied; `None` for a duplicate.
    pub fn into_reply(self) -> Option<R> {
        match self {
            Self::Now(reply) => Some(reply),
            Self::Encoded(reply) => Some(R::from_bytes(reply).expect("a reply can be decoded")),
            Self::Before(_) => None,
        }
    }
}

/// Applies the next slot to a state, and returns the result of each of its requests. `observer` sees the state machine
/// after each command, before the next command can undo its changes.
pub fn apply_slot<M: StateMachine>(
    state: &mut State<M>,
    slot: &Committed,
    fault_model: FaultModel,
    observer: &mut dyn Observer<M>,
) -> Vec<(RequestId, ApplyResult<M::Reply>)> {
    let State { applied, clients, machine } = state;
    assert_eq!(slot.index, applied.next(), "invariant 4: slots are applied in order, each once");
    *applied = slot.index;
    if let Some(configuration) = &slot.configuration {
        machine.reconfigure(configuration, fault_model);
    }
    machine.begin_slot(slot.index);
    let mut context = Context::new(clients);
    let mut results = Vec::with_capacity(slot.proposals.len());
    for proposal in &slot.proposals {
        if let RequestStatus::Executed(outcome) = context.clients.request_status(proposal.id) {
            probe!(Rare, "a request is ordered twice");
            results.push((proposal.id, ApplyResult::Before(outcome)));
            continue;
        }
        let reply = machine.apply(proposal, &mut context);
        let encoded = context.record(proposal.id, &reply);
        observer.on_applied(machine);
        observer.on_reply(slot.index, proposal, &reply);
        results.push((proposal.id, encoded.map_or(ApplyResult::Now(reply), ApplyResult::Encoded)));
    }
    // Only now, because the slot that replaces a key can still contain requests with the old one.
    if let Some(configuration) = &slot.configuration {
        clients.set_keys(&configuration.keys);
    }
    machine.end_slot();
    results
}
