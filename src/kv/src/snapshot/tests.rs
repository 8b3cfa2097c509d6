//! The format of snapshots, and the stores from which new clusters start.

use consensusctl_core::NodeId;
use consensusctl_core::testing::encoding_digest;

use super::*;
use crate::tests::{get, put, store_with};
use crate::{AuthOp, KeyRange, LeaseOp, Maintenance, Op, PutRequest, Setting};

/// A store with histories, sessions, leases and a role. The key `leased` is attached to a lease.
fn sample() -> State<Store> {
    let mut store = store_with(&[("key", "value"); 5]);
    for id in [1, 2, 65] {
        store.execute(&Op::Lease(LeaseOp::Grant { id, ttl: 10 })).unwrap();
        store.execute(&Op::OpenSession).unwrap();
    }
    // The first two keys share a bucket.
    for put in [put("h4b8", "1"), put("he0b", "2"), PutRequest { lease: 1, ..put("leased", "3") }] {
        store.execute(&Op::Put(put)).unwrap();
    }
    store.execute(&Op::Auth(AuthOp::AddRole("role".to_owned()))).unwrap();
    store
}

/// A replica fetches the pieces of one snapshot from several others, which may run different versions.
#[test]
fn the_division_into_pieces_is_pinned() {
    let mut store = sample();
    store.digest();
    let mut lengths = Vec::new();
    for limit in 40..400 {
        let layout = Layout::of(&store, limit);
        lengths.extend((0..layout.len()).map(|number| layout.encode(&store, number).unwrap().len() as u32));
    }
    assert_eq!(encoding_digest(&lengths), "bcfbe2613e834cf7");
}

/// Replicas have signed such digests in backups.
#[test]
fn the_digest_is_pinned() {
    let mut stores = [(); 5].map(|()| sample());
    stores[1].validity.epoch = 1;
    stores[2].maintain(NodeId(1), &Maintenance::Time(0)).unwrap();
    stores[3].maintain(NodeId(1), &Maintenance::Quota(9)).unwrap();
    stores[4].settings.insert(Setting::KeepMinutes, 1);
    assert_eq!(encoding_digest(&stores.map(|mut store| store.digest())), "dba777d3ce8582cf");
}

#[test]
fn a_manifest_may_name_only_buckets_that_exist_and_are_not_empty() {
    const END: u32 = BUCKETS as u32;
    let filled = Digest([1; 32]);
    let mut manifest = Manifest::from_bytes(sample().snapshot().piece(0).unwrap()).unwrap();
    for (next, left, bucket, is_valid) in [
        (END - 1, END, (END - 1, filled), true),
        (END, 0, (0, filled), false),
        (0, END + 1, (0, filled), false),
        (0, 0, (END, filled), false),
        (0, 0, (0, EMPTY), false),
    ] {
        manifest.summary.sweep = Sweep { next, left };
        manifest.buckets = [bucket].into();
        assert_eq!(Manifest::from_bytes(manifest.to_bytes()).is_ok(), is_valid, "{manifest:?}");
    }
}

#[test]
fn a_store_without_history_keeps_values_roles_and_settings_but_no_leases() {
    let mut old = sample().machine;
    old.applied = Index(7);
    old.settings.insert(Setting::KeepMinutes, 1);
    let new = old.without_history();
    assert_eq!((new.applied, &new.auth, &new.settings), (old.applied, &old.auth, &old.settings));
    let changes = new.changes(&KeyRange::ALL, 2, usize::MAX).unwrap().changes;
    assert_eq!(changes.iter().map(|change| change.kv.value.clone()).collect::<Vec<_>>(), ["1", "2", "value"]);
    assert!(new.mvcc.writes.since(2).map(|(at, _)| at.sub).eq(0..3));
    let kv = new.range(&get("he0b")).unwrap().kvs.remove(0);
    assert_eq!((kv.create_revision, kv.mod_revision, changes[2].kv.version), (2, 2, 1));
}

#[test]
fn a_restored_store_can_skip_revisions_but_never_goes_back() {
    let mut store = Store::new();
    for (revision, mark_compacted, expected) in [(50, false, (50, -1)), (9, true, (50, 50))] {
        store.skip_to(revision, mark_compacted);
        assert_eq!((store.revision(), store.compacted()), expected);
    }
}
