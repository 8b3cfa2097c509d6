//! Histories from a store that has other clients.

use std::collections::BTreeSet;

use consensusctl_kv::{
    Change, Compare, CompareResult, CompareTarget, KeyRange, Op, PutRequest, RangeRequest, Store, TxnOp,
    TxnRequest, WatchRequest,
};
use proptest::prelude::*;

use super::generate::{Bug, Generated, Plan, generate_shared};
use super::{STEPS, verdict};
use crate::{
    CallOutcome, Consistency, Invocation, Limits, Notification, Recorder, Verdict, WatchRecord, check,
};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn a_correct_store_is_never_accused(
        seed: u64,
        operations in 1_usize..300,
        keys in 1_u64..12,
        unknown_percent in prop::sample::select(vec![0_u64, 2, 10]),
    ) {
        let plan = Plan { seed, operations, keys, unknown_percent, ..Plan::default() };
        let Generated { mut history, changes, .. } = generate_shared(&plan);
        history.rebase(&changes.iter().map(Change::revision).collect());
        let verdict = check(&history, &Limits::steps(STEPS / 10));
        prop_assert!(!matches!(verdict, Verdict::Violated(_)), "{plan:?}: {verdict:?}");
    }
}

#[test]
fn violations_stay_visible() {
    for bug in [Bug::StaleRead, Bug::DoubleWrite, Bug::BlindSwap, Bug::WrongValue, Bug::SwappedWrites] {
        let plan =
            |seed| Plan { seed, operations: 200, unknown_percent: 0, bug: Some(bug), ..Plan::default() };
        let invalid: Vec<_> =
            (0..20).map(|seed| generate_shared(&plan(seed))).filter(|it| it.invalid).collect();
        assert!(invalid.len() >= 5, "{bug:?}");
        for Generated { mut history, changes, .. } in invalid {
            history.rebase(&changes.iter().map(Change::revision).collect());
            assert!(matches!(verdict(&history), Verdict::Violated(_)), "{bug:?}: {}", history.header.source);
        }
    }
}

/// Returns range requests and transactions that use `revision` in each of their revision fields.
fn requests(revision: i64) -> Vec<Op> {
    let all = RangeRequest { key: "a".into(), range_end: "c".into(), ..RangeRequest::default() };
    let ranges = [
        RangeRequest { revision, ..all.clone() },
        RangeRequest { min_mod_revision: revision, ..all.clone() },
        RangeRequest { max_mod_revision: revision, ..all.clone() },
        RangeRequest { min_create_revision: revision, ..all.clone() },
        RangeRequest { max_create_revision: revision, ..all },
    ];
    let mut ops = Vec::from(ranges.clone().map(Op::Range));
    for result in [CompareResult::Equal, CompareResult::NotEqual, CompareResult::Less, CompareResult::Greater]
    {
        for target in [CompareTarget::Mod(revision), CompareTarget::Create(revision)] {
            let compare = vec![Compare { result, target, key: "a".into(), range_end: "".into() }];
            let nested =
                TxnRequest { compare, success: ranges.clone().map(TxnOp::Range).into(), failure: vec![] };
            ops.push(Op::Txn(TxnRequest { success: vec![TxnOp::Txn(nested)], ..TxnRequest::default() }));
        }
    }
    ops
}

#[test]
fn requests_and_watches_may_name_the_revisions_of_other_clients() {
    let recorder = Recorder::default();
    let mut store = Store::new();
    let mut now = 0;
    // Other clients write `x`.
    for key in ["x", "x", "a", "x", "b", "x", "x", "a", "x"] {
        let put = Op::Put(PutRequest { key: key.into(), ..PutRequest::default() });
        for op in [put].into_iter().chain((0..12).flat_map(requests)) {
            let outcome = store.execute(&op).map_or_else(CallOutcome::Error, CallOutcome::Ok);
            if key != "x" || op.is_read_only() {
                now += 1;
                let call =
                    Invocation { client: 1, session: None, op, consistency: Consistency::Linearizable };
                recorder.complete(now, recorder.invoke(now, call), None, outcome);
            }
        }
    }
    let keys = KeyRange { key: "a".into(), range_end: "c".into() };
    for first in 2..=10 {
        for start_revision in [0, first] {
            let events = Notification::Events(store.changes(&keys, first, usize::MAX).unwrap().changes);
            recorder.watch(WatchRecord {
                request: WatchRequest {
                    keys: keys.clone(),
                    start_revision,
                    prev_kv: true,
                    ..Default::default()
                },
                created: first - 1,
                responses: vec![Notification::Progress(first - 1), events, Notification::Progress(10)],
                ..WatchRecord::default()
            });
        }
    }
    let mut history = recorder.finish();
    assert!(matches!(verdict(&history), Verdict::Violated(_)));
    history.rebase(&BTreeSet::new());
    let verdict = verdict(&history);
    assert!(matches!(verdict, Verdict::Passed(summary) if summary.revision == 4), "{verdict:?}");
    assert!(history.header.about.contains("renumbered"));
}
