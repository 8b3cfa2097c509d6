//! The comparison of stores, and the work that is done in steps.

use consensusctl_core::{Index, StateMachine as _};

use super::*;
use crate::tests::{put, store_with};
use crate::{Generator, Op, SessionTag, Store, StoreConfig};

/// A store whose keys are attached to lease 1.
fn leased(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Store {
    let mut store = Store::new();
    store.mvcc.leases.grant(1, 10, None, 1).unwrap();
    let mut writer = store.mvcc.write();
    for key in keys {
        writer.put(key.as_ref(), b"v", 1);
    }
    writer.finish();
    store
}

#[test]
fn a_comparison_names_the_field_in_which_two_stores_differ() {
    let mut store = leased(["a"]);
    let session = store.sessions.open(None, 0, 1);
    let after = |change: &dyn Fn(&mut Store)| {
        let mut changed = store.clone();
        change(&mut changed);
        changed.differing_field(&store)
    };
    let tag = SessionTag { session, sequence: 1 };
    let reply = Err(KvError::EmptyKey);
    let other = store_with(&[("a", "w")]).machine.mvcc;
    assert_eq!(after(&|_| ()), None);
    assert_eq!(after(&|it| it.applied = Index(9)), Some("applied"));
    assert_eq!(after(&|it| it.sessions.executed(tag, Some(&reply), &store.config)), Some("sessions"));
    assert_eq!(after(&|it| it.mvcc.tree = other.tree.clone()), Some("tree"));
    assert_eq!(after(&|it| it.mvcc.leases.renewals += 1), Some("leases"));
    assert_eq!(after(&|it| it.mvcc.leases.detach(1, &Key::from(&b"a"[..]))), Some("leases"));
    assert_eq!(after(&|it| it.mvcc.index = other.index.clone()), Some("index"));
    assert_eq!(after(&|it| it.mvcc.writes = Writes::default()), Some("writes"));
    assert_eq!(after(&|it| it.mvcc.last_write -= 1), Some("last_write"));
    let name = HashPrefix::of(b"a");
    assert_ne!(store.mvcc.tree.get(name, b"a"), other.tree.get(name, b"a"));
}

#[test]
fn two_stores_share_the_buckets_and_revisions_in_which_they_agree() {
    let one = store_with(&[("a", "same"), ("b", "1")]);
    let other = store_with(&[("a", "same"), ("b", "2")]);
    assert_eq!(one.equal_buckets(&other), [(HashPrefix::of(b"a").bucket(), 5)]);
    assert_eq!(
        [2, 3, 0].map(|revision| one.hash_kv(revision) == other.hash_kv(revision)),
        [true, false, false]
    );
}

/// The progress of a compaction is replicated state, so all versions must count alike.
#[test]
fn a_step_of_a_compaction_pays_for_each_bucket_each_key_and_each_rewritten_version() {
    for (revision, work_of_keys) in [(2, 2), (5, 2 + 3)] {
        // Both keys are in the first bucket.
        let mut store = store_with(&[("h4b8", "1"), ("h4b8", "2"), ("h4b8", "3"), ("he0b", "4")]).machine;
        store.mvcc.compact(revision).unwrap();
        store.end_slot();
        let next = 100 - work_of_keys;
        assert_eq!(store.mvcc.sweep, Sweep { next, left: BUCKETS as u32 - next });
    }
}

#[test]
fn compacted_writes_are_forgotten_in_steps_of_whole_runs() {
    let mut mvcc = store_with(&[("k", "v"); 256]).machine.mvcc;
    mvcc.compact(mvcc.revision).unwrap();
    for left in [128, 64, 64] {
        mvcc.continue_compaction(7);
        assert_eq!(mvcc.writes.since(0).count(), left);
    }
}

#[test]
fn a_digest_is_prepared_in_steps_that_pay_for_keys_and_deferred_deletions() {
    for (deletes, work) in [(false, 3), (true, 3 + 24)] {
        for background_step in [work, work + 1] {
            let mut store = leased(&Generator::colliding_keys()[..24]);
            store.config.background_step = background_step;
            if deletes {
                store.mvcc.write().revoke(1);
            }
            assert_eq!(store.prepare_digest(), background_step > work);
            assert!(store.prepare_digest(), "nothing is hashed twice");
        }
    }
}

#[test]
fn the_keys_of_a_revoked_lease_are_freed_in_the_background() {
    let mut store = leased((0..192_u8).map(|number| [number]));
    store.config.background_step = 64;
    store.mvcc.write().revoke(1);
    store.mvcc.tree.settle(usize::MAX);
    for _ in 0..3 {
        assert!(store.has_background_work());
        store.do_background_work();
    }
    assert!(!store.has_background_work() && store.leases().is_empty());
}

#[test]
fn a_read_of_changes_stops_when_it_has_found_or_visited_enough() {
    let mut store = Store::with_config(StoreConfig { max_reported_changes: 2, ..StoreConfig::default() });
    for key in 'a'..='z' {
        store.execute(&Op::Put(put(&key.to_string(), "value"))).unwrap();
    }
    let through = |max_bytes| store.changes(&crate::KeyRange::ALL, 2, max_bytes).unwrap().through;
    assert_eq!([0, 206, 207, usize::MAX].map(through), [2, 2, 3, 11], "a change takes 206 bytes");
}

#[test]
fn a_history_of_several_chunks_finds_each_version_and_knows_its_encoded_size() {
    let store = store_with(&[("key", "value"); 140]);
    let history = store.mvcc.tree.get(HashPrefix::of(b"key"), b"key").unwrap();
    assert!((2..=141).all(|revision| history.at(revision).unwrap().mod_revision == revision));
    assert_eq!(history.weight(), history.to_bytes().len());
}

#[test]
fn alternating_deletions_and_reads_copy_a_bucket_only_a_few_times() {
    let names = (0..).map(|number: u32| format!("k{number}"));
    let crowd: Vec<_> = names.filter(|key| HashPrefix::of(key.as_bytes()).bucket() == 0).take(20).collect();
    let mut store = leased(&crowd);
    let mut writer = store.mvcc.write();
    let read = |writer: &Writer<'_>| std::ptr::from_ref(writer.mvcc().tree.bucket(0));
    let mut copies = 0;
    for key in &crowd {
        let before = read(&writer);
        assert_eq!(writer.delete(Interval::new(key.as_bytes(), b"")), 1);
        assert_eq!(writer.mvcc().get(key.as_bytes(), writer.current()), None);
        copies += usize::from(read(&writer) != before);
    }
    assert_eq!(copies, MAX_DEFERRED_DELETIONS);
}
