//! Results that exceed the quota.

use consensusctl_core::machine::{ClientTable, Context};
use consensusctl_core::{Encode as _, FaultModel, NodeId, Proposal, RequestId, StateMachine as _, WallTime};

use super::{Store, get, put, store_with};
use crate::KvError::{ResultTooLarge, ResultWithheld, SlotResultsTooLarge};
use crate::*;

const SMALL_QUOTA: u64 = 20 << 20;

/// A store with a value of 1 MiB, and a session.
fn store(quota: u64, fault_model: FaultModel) -> (Store, u64) {
    let mut store = store_with(&[("k", &"v".repeat(1 << 20))]);
    store.clients = ClientTable::new(fault_model);
    store.settings.insert(Setting::QuotaBytes, quota);
    let Ok(Response::OpenSession(opened)) = store.execute(&Op::OpenSession) else { panic!("no session") };
    (store, opened.session)
}

fn txn(success: Vec<TxnOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

/// A transaction with a result of a little more than `mib` MiB.
fn read(mib: usize) -> Op {
    Op::Txn(txn(vec![TxnOp::Range(get("k")); mib]))
}

/// A transaction with a put, and with nested reads that return a little more than `mib` MiB.
fn write(mib: usize) -> Op {
    let Op::Txn(reads) = read(mib) else { unreachable!() };
    Op::Txn(txn(vec![TxnOp::Put(put("w", "")), TxnOp::Txn(reads)]))
}

/// Applies `ops` in one slot and one session. Returns the state, the errors, and the size that the replies count as.
fn slot(quota: u64, fault_model: FaultModel, ops: &[Op]) -> (Store, Vec<Option<KvError>>, usize) {
    let (mut store, session) = store(quota, fault_model);
    let mut context = Context::new(&mut store.clients);
    let mut errors = Vec::new();
    for (counter, op) in (1..).zip(ops) {
        let id = RequestId { origin: NodeId(1), incarnation: 1, counter };
        let command = Command { session: Some(SessionTag { session, sequence: counter }), op: op.clone() };
        let proposal = Proposal { id, time: WallTime(0), command: command.to_bytes() };
        let reply = store.machine.apply(&proposal, &mut context);
        context.record(id, &reply);
        errors.push(reply.err());
    }
    let reply_bytes = context.reply_bytes;
    (store, errors, reply_bytes)
}

/// Logs and peers of version 0.3 withhold nothing, as a store with a large quota does.
#[test]
fn the_quota_limits_the_results_of_a_slot_without_changing_the_state() {
    use FaultModel::{Byzantine, Crash};
    let cases = [
        (Crash, vec![read(19), read(20), write(19)], vec![None, Some(ResultTooLarge), None]),
        (Crash, vec![write(50), write(60)], vec![Some(ResultWithheld), Some(ResultTooLarge)]),
        (Byzantine, vec![read(15), read(5), read(4)], vec![None, Some(SlotResultsTooLarge), None]),
        (Byzantine, vec![read(19), write(19), write(2)], vec![None, None, Some(ResultWithheld)]),
        (Byzantine, vec![read(30), read(19), write(10)], vec![Some(ResultTooLarge), None, None]),
        (Byzantine, vec![write(55), write(5)], vec![Some(ResultWithheld), Some(SlotResultsTooLarge)]),
    ];
    for (fault_model, ops, expected) in cases {
        let (mut limited, errors, reply_bytes) = slot(SMALL_QUOTA, fault_model, &ops);
        let (mut unlimited, _, unlimited_bytes) = slot(1 << 30, fault_model, &ops);
        assert_eq!(errors, expected);
        assert_eq!(reply_bytes, unlimited_bytes, "{errors:?}");
        unlimited.settings.insert(Setting::QuotaBytes, SMALL_QUOTA);
        assert_eq!(crate::Store::digest(&mut limited), crate::Store::digest(&mut unlimited), "{errors:?}");
    }
}

#[test]
fn a_reply_that_a_cache_may_keep_is_never_withheld() {
    let puts = |group| (0..100).map(move |key| TxnOp::Put(put(&format!("{group}/{key}"), "")));
    let groups = (0..12).map(|group| TxnOp::Txn(txn(puts(group).collect())));
    let many_short_results = Op::Txn(txn(groups.chain([TxnOp::Range(get("none"))]).collect()));
    let ops = [write(19), write(19), write(1), many_short_results];
    // The first three results leave less than 64 KiB of twice this quota.
    let (_, errors, _) = slot((39 << 19) + (8 << 10), FaultModel::Byzantine, &ops);
    assert_eq!(errors, [None; 4]);
}

#[test]
fn a_read_outside_the_log_has_the_same_limit() {
    let (store, _) = store(SMALL_QUOTA, FaultModel::Crash);
    assert_eq!([19, 20].map(|mib| store.read(&read(mib).into()).err()), [None, Some(ResultTooLarge)]);
}
