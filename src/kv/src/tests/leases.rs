//! Leases: the rules that the model cannot show, because it knows no origins and no limits.

use consensusctl_core::{NodeId, StateMachine as _};

use super::{Store, bytes, get, put, restored};
use crate::*;

fn execute(store: &mut Store, op: LeaseOp) -> Result<LeaseResult, KvError> {
    match store.execute(&Op::Lease(op))? {
        Response::Lease(lease) => Ok(lease.result),
        other => panic!("an unexpected answer: {other:?}"),
    }
}

fn renewal(store: &mut Store, id: i64) -> u64 {
    match execute(store, LeaseOp::Show { id, keys: false }) {
        Ok(LeaseResult::Shown(Some(lease))) => lease.renewal,
        other => panic!("an unexpected answer: {other:?}"),
    }
}

fn expire(store: &mut Store, by: u64, lease: i64, renewal: u64) -> Result<LeaseResult, KvError> {
    match store.maintain(NodeId(by), &Maintenance::ExpireLeases(vec![ExpiryVote { lease, renewal }]))? {
        Response::Lease(lease) => Ok(lease.result),
        other => panic!("an unexpected answer: {other:?}"),
    }
}

/// A store of four replicas, of which one may be Byzantine.
fn store() -> Store {
    let members = [1, 2, 3, 4].map(NodeId).into();
    let mut store = Store::from(crate::Store::with_config(StoreConfig {
        members,
        expiry_votes: 2,
        ..StoreConfig::default()
    }));
    execute(&mut store, LeaseOp::Grant { id: 7, ttl: 10 }).unwrap();
    store.execute(&Op::Put(PutRequest { lease: 7, ..put("a", "x") })).unwrap();
    store
}

#[test]
fn a_lease_ends_when_enough_replicas_agree_and_not_when_one_repeats_itself() {
    let mut store = store();
    let latest = renewal(&mut store, 7);
    for by in [1, 1, 1] {
        assert_eq!(expire(&mut store, by, 7, latest), Ok(LeaseResult::Expired(vec![])));
    }
    assert_eq!(expire(&mut store, 5, 7, latest), Err(KvError::PermissionDenied), "not a member");
    assert_eq!(expire(&mut store, 2, 7, latest), Ok(LeaseResult::Expired(vec![7])));
    assert_eq!(store.range(&get("a")).unwrap().kvs, []);
}

#[test]
fn a_keep_alive_makes_earlier_expiry_votes_void() {
    let mut store = store();
    let latest = renewal(&mut store, 7);
    expire(&mut store, 1, 7, latest).unwrap();
    assert_eq!(execute(&mut store, LeaseOp::KeepAlive(vec![7, 8])), Ok(LeaseResult::KeptAlive(vec![10, 0])));
    for by in [2, 3, 4] {
        assert_eq!(expire(&mut store, by, 7, latest), Ok(LeaseResult::Expired(vec![])));
    }
    assert_eq!(store.range(&get("a")).unwrap().kvs[0].lease, 7);
    let latest = renewal(&mut store, 7);
    assert_eq!(expire(&mut store, 2, 7, latest), Ok(LeaseResult::Expired(vec![])));
    assert_eq!(expire(&mut store, 3, 7, latest), Ok(LeaseResult::Expired(vec![7])));
}

#[test]
fn a_key_belongs_to_the_lease_of_its_last_write() {
    let mut store = store();
    execute(&mut store, LeaseOp::Grant { id: 8, ttl: 10 }).unwrap();
    let keys = |store: &mut Store, id| match execute(store, LeaseOp::Show { id, keys: true }) {
        Ok(LeaseResult::Shown(Some(lease))) => lease.keys,
        other => panic!("an unexpected answer: {other:?}"),
    };
    store.execute(&Op::Put(PutRequest { lease: 8, ..put("a", "y") })).unwrap();
    assert_eq!((keys(&mut store, 7), keys(&mut store, 8)), (vec![], vec![bytes("a")]));
    store.execute(&Op::Put(PutRequest { ignore_lease: true, ..put("a", "z") })).unwrap();
    execute(&mut store, LeaseOp::Revoke(7)).unwrap();
    assert_eq!(store.range(&get("a")).unwrap().kvs[0].lease, 8);
    store.execute(&Op::Put(put("a", "free"))).unwrap();
    execute(&mut store, LeaseOp::Revoke(8)).unwrap();
    assert_eq!(store.range(&get("a")).unwrap().kvs[0].value, "free");
}

#[test]
fn the_number_of_leases_follows_from_the_quota() {
    let mut store = Store::default();
    for (quota, leases) in [(1 << 20, 10_000), (16 << 20, 16_384), (1 << 30, 1 << 20), (1 << 40, MAX_LEASES)]
    {
        store.maintain(NodeId(1), &Maintenance::Quota(quota)).unwrap();
        assert_eq!(store.max_leases(), leases);
    }
    store.maintain(NodeId(1), &Maintenance::Quota(1 << 20)).unwrap();
    let granted =
        (1..20_000).take_while(|id| execute(&mut store, LeaseOp::Grant { id: *id, ttl: 10 }).is_ok());
    assert_eq!(granted.count(), 10_000);
}

#[test]
fn leases_with_colliding_ids_fit_into_a_piece_of_a_snapshot() {
    let mut store = Store::default();
    let mut grant = |id| execute(&mut store, LeaseOp::Grant { id, ttl: 10 }).map(drop);
    // All in one section, which a snapshot transfers as a whole.
    let refusal = (1..1_000_000).map(|number| grant(number * 64)).find(Result::is_err);
    assert_eq!(refusal, Some(Err(KvError::TooManyLeases)));
    assert_eq!(grant(1), Ok(()));
    let snapshot = store.snapshot();
    assert!((0..snapshot.pieces()).all(|number| snapshot.piece(number).unwrap().len() <= 4 << 20));
}

#[test]
fn an_imported_key_whose_lease_is_missing_has_no_lease() {
    let mut builder = StoreBuilder::default();
    builder.grant(7, 10).unwrap();
    for (revision, key, lease) in [(2, "orphan", 9), (3, "orphan", 8), (4, "attached", 7)] {
        let kv = KeyValue {
            key: bytes(key),
            create_revision: 2,
            mod_revision: revision,
            version: 1,
            value: bytes("x"),
            lease,
        };
        builder.push(&StoredWrite { sub: 0, is_deletion: false, kv }).unwrap();
    }
    let mut store = Store::from(builder.finish(None, Auth::default(), Settings::default()).unwrap());
    assert_eq!(store.writes().iter().map(|write| write.kv.lease).collect::<Vec<_>>(), [9, 0, 7]);

    execute(&mut store, LeaseOp::Grant { id: 8, ttl: 10 }).unwrap();
    let snapshot = crate::Store::snapshot(&mut store, 1 << 20);
    let restarted = restored(Store::default(), &*snapshot);
    assert_eq!(store.machine.differing_field(&restarted.machine), None);
}
