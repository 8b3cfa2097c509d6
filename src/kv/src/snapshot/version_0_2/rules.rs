//! Executes a log by the rules of version 0.2.
//!
//! That version had other limits for leases and transactions. A command that it has acknowledged must take effect even
//! if this version would refuse it.

use bytes::Bytes;
use consensusctl_core::machine::Context;
use consensusctl_core::{
    Committed, Decode as _, FaultModel, Index, Proposal, RequestStatus, State, StateMachine as _,
};

use crate::mvcc::history::VALUE_MEMORY;
use crate::{KvError, LeaseOp, Op, Payload, Reply, Store, TxnOp, TxnRequest};

/// The most leases under [`LeaseLimit::Fixed`].
const FIXED_LEASES: usize = 50_000;

/// How many existing keys a transaction could examine, apart from its largest range. Their sizes did not count.
const MAX_EXAMINED: usize = 1_000_000;

/// How a build of version 0.2 has limited leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseLimit {
    /// Up to snapshot format 10: one number for all users and all quotas.
    Fixed,
    /// As in this version: each user has a share of a number that follows from the quota.
    Shared,
}

/// A transaction in the slot with this index is so large that version 0.2 may or may not have refused it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the transaction at index {0} examines so many keys that only version 0.2 can tell its outcome: run `backup save` \
     with that version, and `backup restore` with this one"
)]
pub struct UnknownOutcome(pub Index);

/// Executes the next slot of a log that version 0.2 has written.
pub fn replay(
    state: &mut State<Store>,
    slot: &Committed,
    fault_model: FaultModel,
    leases: LeaseLimit,
) -> Result<(), UnknownOutcome> {
    let State { applied, clients, machine: store } = state;
    *applied = slot.index;
    if let Some(configuration) = &slot.configuration {
        store.reconfigure(configuration, fault_model);
    }
    store.begin_slot(slot.index);
    let mut context = Context::new(clients);
    for proposal in &slot.proposals {
        if context.clients.request_status(proposal.id) != RequestStatus::NotExecuted {
            continue;
        }
        let reply = apply(store, proposal, &mut context, leases)?;
        context.record(proposal.id, &reply);
    }
    if let Some(configuration) = &slot.configuration {
        clients.set_keys(&configuration.keys);
    }
    store.end_slot();
    Ok(())
}

fn apply(
    store: &mut Store,
    proposal: &Proposal,
    context: &mut Context<'_>,
    leases: LeaseLimit,
) -> Result<Reply, UnknownOutcome> {
    let Ok(Payload::Client(_, command)) = Payload::from_bytes(proposal.command.clone()) else {
        let reply = store.apply(proposal, context);
        // In the same builds, the votes for the alarm `NOSPACE` ended when they had raised it.
        if leases == LeaseLimit::Fixed && store.are_disks_full() {
            store.votes.withdraw(|vote| &mut vote.no_space);
        }
        return Ok(reply);
    };
    match &command.op {
        op @ Op::Txn(txn) if !op.is_read_only() => apply_txn(store, proposal, context, txn),
        &Op::Lease(LeaseOp::Grant { id, ttl }) if leases == LeaseLimit::Fixed => {
            store.config.max_leases = FIXED_LEASES;
            let reply = store.apply(proposal, context);
            if reply == Err(KvError::TooManyLeases) {
                // This fails where version 0.2 has failed too.
                let _ = store.mvcc.leases.grant(id, ttl, None, FIXED_LEASES);
            }
            Ok(reply)
        }
        _ => Ok(store.apply(proposal, context)),
    }
}

/// Applies a transaction that writes. This version counts at least as much of its work as version 0.2, so only a
/// refusal is in doubt.
fn apply_txn(
    store: &mut Store,
    proposal: &Proposal,
    context: &mut Context<'_>,
    txn: &TxnRequest,
) -> Result<Reply, UnknownOutcome> {
    let most_keys = (store.memory() / VALUE_MEMORY) as usize;
    let was_within_limit = most_examined(txn, most_keys) <= MAX_EXAMINED + most_keys;
    let config = store.config.clone();
    // The node that has proposed the transaction has counted its ranges.
    store.config.max_scans = usize::MAX;
    store.config.max_examined = if was_within_limit { usize::MAX } else { MAX_EXAMINED };
    let reply = store.apply(proposal, context);
    store.config = config;
    if reply == Err(KvError::TooManyOps) { Err(UnknownOutcome(store.applied)) } else { Ok(reply) }
}

/// How many keys the comparisons and reads of a transaction can find in a store with this many `keys`.
fn most_examined(txn: &TxnRequest, keys: usize) -> usize {
    let in_range = |range_end: &Bytes| if range_end.is_empty() { 1 } else { keys };
    let compared = txn.compare.iter().map(|compare| in_range(&compare.range_end));
    let read = txn.success.iter().chain(&txn.failure).map(|op| match op {
        TxnOp::Range(range) => in_range(&range.range_end),
        TxnOp::Txn(nested) => most_examined(nested, keys),
        TxnOp::Put(_) | TxnOp::DeleteRange(_) => 0,
    });
    compared.chain(read).sum()
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Encode as _, Epoch, NodeId, RequestId, WallTime};

    use super::*;
    use crate::{Command, Compare, CompareResult, CompareTarget, PutRequest};

    fn put(key: &str, value: Bytes) -> PutRequest {
        PutRequest { key: key.to_owned().into(), value, ..PutRequest::default() }
    }

    /// A transaction that makes this comparison `times` times, and then writes.
    fn comparing(compare: Compare, times: usize) -> Op {
        let success = vec![TxnOp::Put(put("written", Bytes::new()))];
        Op::Txn(TxnRequest { compare: vec![compare; times], success, failure: Vec::new() })
    }

    fn replay_op(state: &mut State<Store>, op: Op) -> Result<(), UnknownOutcome> {
        let id = RequestId { origin: NodeId(1), incarnation: 1, counter: 1 };
        let proposal = Proposal { id, time: WallTime(0), command: Command { session: None, op }.to_bytes() };
        let slot = Committed::new(Index(1), Epoch(1), vec![proposal]);
        replay(state, &slot, FaultModel::Crash, LeaseLimit::Fixed)
    }

    #[test]
    fn a_transaction_that_only_this_version_refuses_takes_effect() {
        let mut state = State::<Store>::default();
        let value = Bytes::from(vec![7; 1 << 20]);
        for number in 0..10 {
            state.execute(&Op::Put(put(&format!("k{number}"), value.clone()))).unwrap();
        }
        let target = CompareTarget::Value(value);
        let compare =
            Compare { key: "k".into(), range_end: "l".into(), result: CompareResult::Equal, target };
        let txn = comparing(compare, 20);
        state.config.max_examined = 100_000;
        assert_eq!(state.peek(&txn), Err(KvError::TooManyOps));
        let revision = state.revision();
        replay_op(&mut state, txn).unwrap();
        assert_eq!(state.revision(), revision + 1);
    }

    #[test]
    fn a_transaction_that_both_versions_may_refuse_is_reported() {
        let mut state = State::<Store>::default();
        for number in 0..4000 {
            state.execute(&Op::Put(put(&format!("k{number}"), Bytes::new()))).unwrap();
        }
        let target = CompareTarget::Version(1);
        let compare =
            Compare { key: "k".into(), range_end: "l".into(), result: CompareResult::Equal, target };
        assert_eq!(replay_op(&mut state, comparing(compare, 300)), Err(UnknownOutcome(Index(1))));
    }
}
