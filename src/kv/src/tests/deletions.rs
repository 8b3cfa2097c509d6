//! Deletions of more keys than a leaf of the index has, and than a step completes.

use std::sync::Arc;

use consensusctl_core::StateMachine as _;
use consensusctl_core::machine::{Restore as _, Snapshot};
use proptest::prelude::*;

use super::{Store, delete, get, put};
use crate::*;

const KEYS: u32 = 700;

fn key(number: u32) -> String {
    format!("{number:04}")
}

/// Commands on many keys at a time.
fn commands() -> impl Strategy<Value = Vec<Op>> {
    let write = |(first, stride, lease): (u32, usize, i64)| {
        let keys = (first..KEYS).step_by(stride);
        keys.map(|number| Op::Put(PutRequest { lease, ..put(&key(number), "v") })).collect()
    };
    let revoke = |id| vec![Op::Lease(LeaseOp::Revoke(id)), Op::Lease(LeaseOp::Grant { id, ttl: 10 })];
    prop_oneof![
        3 => (0..KEYS / 2, 1..7_usize, 0..3_i64).prop_map(write),
        2 => (0..KEYS, 0..KEYS).prop_map(|(first, count)| vec![Op::DeleteRange(delete(&key(first), &key(first + count)))]),
        1 => (1..3_i64).prop_map(revoke),
    ]
}

fn restored(snapshot: &Arc<dyn Snapshot>) -> Store {
    let mut restore = crate::Store::restore(Store::default(), snapshot.index(), snapshot.digest());
    (0..snapshot.pieces()).for_each(|number| restore.add(number, snapshot.piece(number).unwrap()).unwrap());
    restore.finish().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn nobody_can_tell_when_deletions_are_completed(
        script in proptest::collection::vec((commands(), 0..20_usize, any::<bool>()), 1..12),
    ) {
        let mut lazy = Store::from(crate::Store::with_config(StoreConfig { background_step: 9, ..StoreConfig::default() }));
        let (mut eager, mut model) = (Store::default(), Model::default());
        let (mut changes, mut clones) = (Vec::new(), Vec::new());
        let grants = (1..3).map(|id| Op::Lease(LeaseOp::Grant { id, ttl: 10 })).collect();
        for (mut ops, steps, is_cloned) in std::iter::once((grants, 0, false)).chain(script) {
            let all = RangeRequest { range_end: "9".into(), limit: 5, ..get("0") };
            ops.push(Op::Range(RangeRequest { revision: model.revision(), ..all.clone() }));
            ops.push(Op::Range(all));
            ops.extend((1..3).map(|id| Op::Lease(LeaseOp::Show { id, keys: true })));
            for op in &ops {
                let before = model.revision();
                prop_assert_eq!(lazy.execute(op), model.execute(op), "{:?}", op);
                eager.execute(op).unwrap();
                if model.revision() > before {
                    changes.extend_from_slice(model.last_changes());
                }
            }
            if is_cloned {
                clones.push((Store::from(lazy.clone_for_digest()), eager.digest()));
            }
            for _ in 0..steps {
                lazy.do_background_work();
                clones.last().map(|(clone, _)| clone.prepare_digest());
            }
        }
        for (mut clone, digest) in clones {
            prop_assert_eq!(clone.digest(), digest);
        }
        for mut store in [lazy, restored(&eager.snapshot())] {
            prop_assert_eq!(&store.changes(&KeyRange::ALL, 0, usize::MAX).unwrap().changes, &changes);
            prop_assert_eq!(store.digest(), eager.digest());
        }
    }
}

#[test]
fn a_large_deletion_is_completed_by_steps_and_not_by_the_next_commands() {
    let mut store = Store::from(crate::Store::with_config(StoreConfig {
        background_step: 100,
        ..StoreConfig::default()
    }));
    for number in 0..KEYS {
        store.execute(&Op::Put(put(&key(number), "v"))).unwrap();
    }
    store.execute(&Op::DeleteRange(delete(&key(0), ""))).unwrap();
    assert!(store.is_settled(), "a small one is completed at once");
    store.execute(&Op::DeleteRange(delete("0", "9"))).unwrap();
    for _ in 0..KEYS {
        store.execute(&Op::Put(put("other", "v"))).unwrap();
    }
    let steps = std::iter::from_fn(|| (!store.is_settled()).then(|| store.do_background_work())).count();
    assert_eq!(steps, 7);
}
