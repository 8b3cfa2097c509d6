//! Tests against our own reader. `tests/interop/as_etcd` exchanges snapshots with etcd.

use std::io::Cursor;

use bytes::Bytes;
use consensusctl_core::{Scheme, SecretKey};
use consensusctl_engine::BackupOrigin;
use consensusctl_kv::{
    AuthOp, CompactionRequest, DeleteRangeRequest, KeyRange, LeaseOp, Op, Password, PutRequest, ROOT, Store,
};

use super::*;

fn put(store: &mut Store, key: &str, value_bytes: usize, lease: i64) {
    let put = PutRequest {
        key: key.to_owned().into(),
        value: vec![7; value_bytes].into(),
        lease,
        ..PutRequest::default()
    };
    store.execute(&Op::Put(put)).unwrap();
}

/// A store with history, deletions, a compaction in progress, and a lease.
fn store(keys: usize) -> Store {
    let mut store = Store::new();
    store.execute(&Op::Lease(LeaseOp::Grant { id: -5, ttl: 60 })).unwrap();
    for number in 0..keys {
        put(
            &mut store,
            &format!("key-{}", number % (keys / 2)),
            number * 37 % 9000,
            -5 * (number as i64 % 2),
        );
    }
    let delete = DeleteRangeRequest { key: "key-1".into(), range_end: "key-2".into(), prev_kv: false };
    store.execute(&Op::DeleteRange(delete)).unwrap();
    let revision = store.revision() * 3 / 4;
    store.execute(&Op::Compact(CompactionRequest { revision })).unwrap();
    store
}

fn file_of(store: &Store) -> Vec<u8> {
    let origin = BackupOrigin {
        cluster_id: 7,
        protocol: "raft".to_owned(),
        may_be_behind: true,
        ..BackupOrigin::default()
    };
    let file = SnapshotFile::new(store, &origin);
    let mut bytes = Vec::new();
    file.write(&mut bytes).unwrap();
    assert_eq!(bytes.len() as u64, file.bytes());
    bytes
}

#[test]
fn a_store_keeps_its_history_leases_and_users() {
    // With more than a hundred leaves, the tree has three levels.
    let mut store = store(2000);
    let password = Some(Password::new([1; 16], &SecretKey::from_seed(Scheme::Ed25519, [2; 32])));
    let grant = AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
    for op in [AuthOp::AddUser { name: ROOT.to_owned(), password }, grant, AuthOp::Enable] {
        store.execute(&Op::Auth(op)).unwrap();
    }
    let backup = read(Cursor::new(file_of(&store)), "raft").unwrap();
    let copy = &backup.state.machine;
    assert_eq!((backup.origin.cluster_id, backup.origin.may_be_behind), (7, true));
    assert_eq!((copy.revision(), copy.compacted()), (store.revision(), store.compacted()));
    assert_eq!(copy.auth(), store.auth());
    assert_eq!(copy.leases().renewed_after(0).map(|it| (it.lease, it.ttl)).collect::<Vec<_>>(), [(-5, 60)]);
    for revision in [store.compacted(), store.revision() - 1, store.revision()] {
        assert_eq!(copy.hash_kv(revision), store.hash_kv(revision));
    }
    let all = KeyRange { key: Bytes::from_static(b"\0"), range_end: Bytes::from_static(b"\0") };
    let changes = |store: &Store| store.changes(&all, store.compacted() + 1, usize::MAX).unwrap();
    assert_eq!(changes(copy), changes(&store));
}

#[test]
fn a_revision_without_a_write_is_kept() {
    for mark_compacted in [false, true] {
        let mut store = Store::new();
        store.skip_to(1000, mark_compacted);
        let copy = read(Cursor::new(file_of(&store)), "raft").unwrap().state.machine;
        assert_eq!((copy.revision(), copy.compacted()), (1000, store.compacted()));
    }
}

#[test]
fn damage_is_found_by_the_checksum_and_causes_no_panic_without_it() {
    let file = file_of(&store(6));
    let database = &file[..file.len() - 32];
    assert!(read(Cursor::new(database), "raft").is_ok());
    for at in (0..database.len()).filter(|at| at % 4096 < 200) {
        let mut damaged = file.clone();
        damaged[at] ^= 0x81;
        assert!(read(Cursor::new(&damaged), "raft").is_err(), "byte {at}");
        let _ = read(Cursor::new(&damaged[..database.len()]), "raft");
    }
    for length in [0, 20, 4096, database.len() - 4096, file.len() - 1] {
        assert!(read(Cursor::new(&file[..length]), "raft").is_err(), "{length} bytes");
    }
}
