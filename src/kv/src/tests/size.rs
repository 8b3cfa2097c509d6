//! The size that the store reports.

use consensusctl_core::FaultModel;
use consensusctl_core::StateMachine as _;
use consensusctl_core::machine::Restore as _;

use super::Store;
use crate::*;

fn execute(store: &mut Store, op: &Op) {
    store.execute(op).unwrap();
}

fn put(store: &mut Store, key: &'static str, value: &'static str) {
    execute(store, &Op::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }));
}

#[test]
fn the_size_follows_puts_deletes_and_compactions() {
    let mut store = Store::default();
    assert_eq!(store.bytes(), 0);
    put(&mut store, "key", "four");
    assert_eq!(store.bytes(), 3 + 4);
    put(&mut store, "key", "seven77");
    assert_eq!(store.bytes(), 3 + 4 + 7, "the old version is still readable");
    put(&mut store, "other", "x");
    assert_eq!(store.bytes(), 3 + 4 + 7 + 5 + 1);
    execute(&mut store, &Op::DeleteRange(DeleteRangeRequest { key: "other".into(), ..Default::default() }));
    assert_eq!(store.bytes(), 3 + 4 + 7 + 5 + 1, "a tombstone has no value");

    let restored = {
        let snapshot = store.snapshot();
        let mut restore = crate::Store::restore(
            super::store_under(StoreConfig::default(), FaultModel::Crash),
            snapshot.index(),
            snapshot.digest(),
        );
        for number in 0..snapshot.pieces() {
            restore.add(number, snapshot.piece(number).unwrap()).unwrap();
        }
        restore.finish().unwrap()
    };
    assert_eq!(restored.bytes(), store.bytes());

    put(&mut store, "key", "8");
    let revision = store.revision();
    execute(&mut store, &Op::Compact(CompactionRequest { revision }));
    assert_eq!(store.bytes(), 3 + 1, "only readable versions count");
    assert_eq!(store.machine.size_hint() as u64, store.memory());
}
