//! Compares the store with the [`Model`].

use bytes::Bytes;
use proptest::prelude::*;

use super::{Store, generate};
use crate::*;

fn execute_all(store: &mut Store, ops: &[Op]) {
    for op in ops {
        store.execute(op).ok();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_store_gives_the_same_answers_as_the_model(
        ops in generate::ops(40),
        reports in proptest::collection::vec(proptest::option::weighted(0.2, generate::report()), 40),
        config in generate::config(),
    ) {
        let (mut store, mut model) = (Store::from(crate::Store::with_config(config.clone())), Model::with_config(config));
        let steps = ops.iter().zip(&reports).flat_map(|(op, report)| [Some(Ok(op)), report.as_ref().map(Err)]);
        for op in steps.flatten() {
            let before = store.revision();
            let (reply, expected) = match op {
                Ok(op) => (store.execute(op), model.execute(op)),
                Err((by, expiry_votes)) => {
                    let votes = Maintenance::ExpireLeases(expiry_votes.clone());
                    let reply = store.maintain(*by, &votes);
                    (reply.clone(), model.apply(*by, &Payload::Maintenance(votes), &reply))
                }
            };
            prop_assert_eq!(reply, expected, "{:?}", op);
            prop_assert_eq!(store.revision(), model.revision());
            if store.revision() > before {
                let new = store.changes(&KeyRange::ALL, before + 1, usize::MAX).unwrap();
                prop_assert_eq!(&new.changes, model.last_changes(), "{:?}", op);
            }
            prop_assert_eq!(store.compacted(), model.compacted());
        }
        // Compares all keys at every revision that is still readable.
        for revision in model.compacted().max(1)..=model.revision() {
            let all = RangeRequest {
                key: Bytes::from_static(b"\0"),
                range_end: Bytes::from_static(b"\0"),
                revision,
                ..RangeRequest::default()
            };
            prop_assert_eq!(store.range(&all).map(Response::Range), model.execute(&Op::Range(all)));
        }
    }

    #[test]
    fn the_digest_depends_only_on_the_state_and_not_on_when_it_is_computed(
        ops in generate::ops(40),
        asked in proptest::collection::vec(any::<bool>(), 40),
    ) {
        let (mut often, mut once) = (Store::default(), Store::default());
        for (op, asked) in ops.iter().zip(asked) {
            let before = often.digest();
            let (read_only, revision) = (op.is_read_only(), often.revision());
            let reply = often.execute(op);
            once.execute(op).ok();
            let changes = !read_only && match (op, &reply) {
                (_, Err(_)) => false,
                (Op::Lease(LeaseOp::KeepAlive(_)), Ok(Response::Lease(lease))) => {
                    matches!(&lease.result, LeaseResult::KeptAlive(ttls) if ttls.iter().any(|ttl| *ttl > 0))
                }
                (Op::Compact(_) | Op::OpenSession | Op::Lease(LeaseOp::Grant { .. } | LeaseOp::Revoke(_)), _) => true,
                _ => often.revision() != revision,
            };
            // An alarm or a setting may already be there, which no answer shows.
            if asked && !matches!(op, Op::Alarm(_) | Op::Configure(_)) {
                prop_assert_eq!(often.digest() != before, changes, "{:?}", op);
            }
        }
        prop_assert_eq!(often.digest(), once.digest());
    }

    #[test]
    fn a_compaction_in_steps_changes_no_answer(ops in generate::ops(40), step in 1..5000_usize) {
        let slow = StoreConfig { compaction_step: step, ..StoreConfig::default() };
        let (mut store, mut model) = (Store::from(crate::Store::with_config(slow)), Model::default());
        for op in &ops {
            let mut reply = store.execute(op);
            if let Ok(Response::Compact(compaction)) = &mut reply {
                prop_assert_eq!(compaction.pending, store.is_compacting());
                compaction.pending = false;
            }
            prop_assert_eq!(reply, model.execute(op), "{:?}", op);
        }
        let mut fast = Store::default();
        execute_all(&mut fast, &ops);
        while store.is_compacting() {
            store.execute(&Op::ContinueCompaction).unwrap();
        }
        prop_assert_eq!((store.bytes(), store.memory()), (fast.bytes(), fast.memory()));
        prop_assert_eq!((store.bytes(), store.memory()), model.size());
        prop_assert_eq!(store.revision(), fast.revision());
    }

    #[test]
    fn writes_to_a_store_do_not_affect_its_clone(before in generate::ops(20), after in generate::ops(20)) {
        let mut store = Store::default();
        execute_all(&mut store, &before);
        let mut clone = store.clone();
        let digest = store.digest();
        execute_all(&mut store, &after);
        prop_assert_eq!(clone.digest(), digest);
        execute_all(&mut clone, &after);
        prop_assert_eq!(clone.digest(), store.digest());
    }
}
