//! The exact points at which the store refuses, defers or forgets something.

use consensusctl_core::machine::{ClientTable, Context};
use consensusctl_core::{Encode as _, Index, NodeId, Proposal, RequestId, StateMachine as _, WallTime};

use super::{delete, get, pinned, store_with};
use crate::*;

#[test]
fn a_result_must_fit_into_the_rest_of_its_slot_unless_it_is_small() {
    const SMALL: usize = 64 << 10;
    let id = RequestId { origin: NodeId(1), incarnation: 1, counter: 1 };
    let command = Command { session: None, op: Op::Range(get("k")) }.to_bytes();
    let proposal = Proposal { id, time: WallTime(0), command };
    for (bytes, limit, reply_bytes, error) in [
        (1000, 1000, 0, None),
        (1001, 1000, 0, Some(KvError::ResultTooLarge)),
        (1000, 1000, 1, Some(KvError::SlotResultsTooLarge)),
        (SMALL, MAX_RESULT_BYTES, MAX_RESULT_BYTES, None),
        (SMALL + 1, MAX_RESULT_BYTES, MAX_RESULT_BYTES, Some(KvError::SlotResultsTooLarge)),
    ] {
        // The key and the fields around the value count as 129 bytes.
        let mut store = store_with(&[("k", &"v".repeat(bytes - 129))]).machine;
        store.config.max_result_bytes = limit;
        let mut clients = ClientTable::default();
        let mut context = Context { reply_bytes, ..Context::new(&mut clients) };
        assert_eq!(store.apply(&proposal, &mut context).err(), error, "{bytes} bytes");
    }
}

#[test]
fn only_the_keys_that_a_read_returns_count_towards_its_size() {
    let large = "v".repeat(100);
    let mut store = store_with(&[("a", &large), ("b", "1"), ("c", &large), ("d", "2")]);
    store.config.max_result_bytes = 100;
    let first = |key| RangeRequest { range_end: "z".into(), limit: 1, ..get(key) };
    for (request, key) in [
        (first("b"), "b"),
        (RangeRequest { keys_only: true, ..first("a") }, "a"),
        (RangeRequest { sort_order: SortOrder::Descend, ..first("a") }, "d"),
        (RangeRequest { sort_target: SortTarget::Value, ..first("a") }, "b"),
    ] {
        assert_eq!(store.range(&request).unwrap().kvs[0].key, key);
    }
    let all_keys = RangeRequest { limit: 0, keys_only: true, ..first("a") };
    assert_eq!(store.range(&all_keys), Err(KvError::ResultTooLarge), "a result is never cut short");
}

#[test]
fn a_transaction_is_charged_a_scan_for_each_range_that_it_compares_reads_or_deletes() {
    let mut txn = pinned::txn();
    txn.failure.remove(0);
    txn.failure.push(TxnOp::DeleteRange(delete("a", "b")));
    let op = Op::Txn(txn);
    let errors = [12, 11].map(|max_scans| types::validate::check(&op, max_scans).err());
    assert_eq!(errors, [None, Some(KvError::TooManyOps)], "five comparisons, five reads and two deletions");
}

/// Each store has a hundred keys or KiB that a read must examine, but need not return.
#[test]
fn a_transaction_is_charged_for_what_it_examines_even_if_it_returns_nothing() {
    let filled = |keys: usize, key_bytes: usize, value_bytes: usize| {
        let mut store = store_with(&[]);
        for number in 0..keys {
            let key = format!("k{number:key_bytes$}");
            store.execute(&Op::Put(super::put(&key, &"v".repeat(value_bytes)))).unwrap();
        }
        store
    };
    let mut deleted = filled(100, 0, 0);
    deleted.execute(&Op::DeleteRange(delete("k", "l"))).unwrap();
    let all = RangeRequest { range_end: "l".into(), keys_only: true, ..get("k") };
    let old = RangeRequest { revision: 1, ..all.clone() };
    let nothing = RangeRequest { max_mod_revision: 1, ..all.clone() };
    for (what, mut store, range) in [
        ("keys that did not exist yet", filled(100, 0, 0), old.clone()),
        ("a count of those", filled(100, 0, 0), RangeRequest { count_only: true, ..old.clone() }),
        ("deleted keys", deleted.clone(), old.clone()),
        ("a count of those", deleted, RangeRequest { count_only: true, ..old }),
        ("filtered keys", filled(100, 0, 0), nothing.clone()),
        ("long keys", filled(2, 49 << 10, 0), nothing),
        ("long values", filled(2, 0, 49 << 10), RangeRequest { sort_target: SortTarget::Value, ..all }),
    ] {
        store.config.max_examined = 250;
        let digest = store.digest();
        let mut execute = |reads: usize| {
            let mut success = vec![TxnOp::Put(super::put("other", ""))];
            success.extend(vec![TxnOp::Range(range.clone()); reads]);
            let reply = store.execute(&Op::Txn(TxnRequest { success, ..TxnRequest::default() }));
            (reply.err(), store.digest() == digest)
        };
        assert_eq!(execute(4), (Some(KvError::TooManyOps), true), "{what}");
        assert_eq!(execute(3), (None, false), "{what}");
    }
}

#[test]
fn a_transaction_is_charged_for_the_values_that_it_keeps_or_compares_and_for_crowded_buckets() {
    let value = "v".repeat(100 << 10);
    let mut store = store_with(&[("a", &value), ("b", &value), ("c", &value)]);
    let names = (0..).map(|number: u32| format!("k{number}"));
    let is_in_first_bucket = |key: &String| mvcc::bucket::HashPrefix::of(key.as_bytes()).bucket() == 0;
    let crowd: Vec<String> = names.filter(is_in_first_bucket).take(128).collect();
    for key in &crowd {
        store.execute(&Op::Put(super::put(key, ""))).unwrap();
    }
    store.config.max_examined = 250;

    let keep = |key| TxnOp::Put(PutRequest { ignore_value: true, ..super::put(key, "") });
    let compare = |key: &'static str| {
        let target = CompareTarget::Value(value.clone().into());
        let compare = Compare { key: key.into(), range_end: "".into(), target, result: CompareResult::Equal };
        TxnOp::Txn(TxnRequest { compare: vec![compare], ..TxnRequest::default() })
    };
    let deletions = crowd[..126].iter().map(|key| TxnOp::DeleteRange(delete(key, "")));
    for (what, mut success) in [
        ("kept values", ["a", "b", "c"].map(keep).to_vec()),
        ("compared values", ["a", "b", "c", "a"].map(compare).to_vec()),
        ("a crowded bucket", deletions.collect()),
    ] {
        let execute = |success: &[TxnOp]| {
            let txn = TxnRequest { success: success.to_vec(), ..TxnRequest::default() };
            store.machine.clone().execute(&Op::Txn(txn)).err()
        };
        assert_eq!(execute(&success), Some(KvError::TooManyOps), "{what}");
        success.pop();
        assert_eq!(execute(&success), None, "{what}");
    }
}

#[test]
fn a_transaction_is_charged_for_a_bucket_that_its_own_branches_crowd() {
    let names = (0..).map(|number: u32| format!("k{number}"));
    let is_in_first_bucket = |key: &String| mvcc::bucket::HashPrefix::of(key.as_bytes()).bucket() == 0;
    let put_all = |keys: Vec<String>| {
        let txn = |success| TxnRequest { success, ..TxnRequest::default() };
        let nested = keys.iter().map(|key| TxnOp::Txn(txn(vec![TxnOp::Put(super::put(key, ""))])));
        let mut store = store_with(&[]);
        store.config.max_examined = 50;
        store.execute(&Op::Txn(txn(nested.collect()))).err()
    };
    assert_eq!(put_all(names.clone().take(120).collect()), None);
    assert_eq!(put_all(names.filter(is_in_first_bucket).take(120).collect()), Some(KvError::TooManyOps));
}

#[test]
fn a_deletion_of_a_tenth_of_a_step_is_completed_at_once() {
    for (end, is_deferred) in [("c", false), ("d", true)] {
        let mut store = store_with(&[("a", ""), ("b", ""), ("c", "")]);
        store.config.background_step = 20;
        store.execute(&Op::DeleteRange(delete("a", end))).unwrap();
        assert_eq!(store.has_background_work(), is_deferred);
    }
}

#[test]
fn a_pinned_snapshot_is_released_after_a_million_slots() {
    let mut store = Store::new();
    store.begin_slot(Index(5));
    let Ok(Response::PinSnapshot(pinned)) = store.execute(&Op::PinSnapshot) else { panic!("not pinned") };
    for (index, is_kept) in [(1_000_005, true), (1_000_006, false)] {
        store.begin_slot(Index(index));
        assert_eq!(store.pinned_snapshot(&pinned.digest).is_some(), is_kept);
    }
}

#[test]
fn pages_grow_towards_two_mebibytes_and_shrink_down_to_one_key() {
    let limit = |pages: &Pages| pages.request().unwrap().limit;
    let mut pages = Pages::new(RangeRequest { range_end: "z".into(), ..get("a") });
    let mut scanned = 0;
    for (bytes, next_limit) in [(100, 128), (32 << 10, 64)] {
        let kv = KeyValue { value: vec![0; bytes - 64].into(), ..KeyValue::default() };
        let keys = limit(&pages) as usize;
        pages.add(RangeResponse { revision: 2, kvs: vec![kv; keys], more: true, count: 1000 });
        scanned += keys * bytes;
        assert_eq!((limit(&pages), pages.bytes(), pages.scanned()), (next_limit, keys * bytes, scanned));
        assert_eq!(pages.take().len(), keys);
    }
    assert_eq!([(); 3].map(|()| (pages.shrink(), limit(&pages))), [(true, 8), (true, 1), (false, 1)]);
}

#[test]
fn pages_read_and_keep_little_more_than_the_limit_of_their_request() {
    let page =
        |keys| RangeResponse { revision: 2, kvs: vec![KeyValue::default(); keys], more: true, count: 99 };
    let request = RangeRequest { range_end: "z".into(), limit: 3, ..get("a") };
    let mut ascending = Pages::new(request.clone());
    ascending.add(page(4));
    assert_eq!(ascending.request(), None);
    for (keys, kept) in [(7, 7), (8, 4)] {
        let mut descending = Pages::new(RangeRequest { sort_order: SortOrder::Descend, ..request.clone() });
        descending.add(page(keys));
        assert_eq!(descending.bytes(), kept * KeyValue::default().bytes());
    }
}

#[test]
fn results_share_their_keys_and_values_with_the_store() {
    let mut store = store_with(&[("key", "value")]);
    let [first, second] = [(); 2].map(|()| match store.execute(&Op::Range(get("key"))) {
        Ok(Response::Range(mut range)) => range.kvs.remove(0),
        other => panic!("an unexpected answer: {other:?}"),
    });
    assert_eq!(first.key.as_ptr(), second.key.as_ptr());
    assert_eq!(first.value.as_ptr(), second.value.as_ptr());
}
