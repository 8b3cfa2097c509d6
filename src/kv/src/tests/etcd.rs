//! etcd's behaviour, case by case. The expected results were observed on etcd 3.4.23 through its JSON gateway.

use super::{Store, bytes, delete, get, put, store_with};
use crate::*;

fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { range_end: bytes(range_end), ..get(key) }
}

fn txn(success: Vec<TxnOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

fn nested(success: Vec<TxnOp>) -> TxnOp {
    TxnOp::Txn(txn(success))
}

fn run(store: &mut Store, request: TxnRequest) -> Result<TxnResponse, KvError> {
    validate(&Op::Txn(request.clone()), &Limits::default())?;
    match store.execute(&Op::Txn(request))? {
        Response::Txn(response) => Ok(response),
        other => panic!("{other:?}"),
    }
}

fn compact(store: &mut Store, revision: i64) -> Result<i64, KvError> {
    store.execute(&Op::Compact(CompactionRequest { revision })).map(|response| response.revision())
}

/// Creates a store at revision 5 by writing the keys `a`, `b`, `c`, and `a` again.
fn letters() -> Store {
    store_with(&[("a", "v"), ("b", "v"), ("c", "z"), ("a", "x")])
}

fn keys(response: &RangeResponse) -> String {
    response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_empty_store_is_at_revision_1_and_the_first_put_makes_it_2() {
    let mut store = Store::default();
    assert_eq!(store.range(&get("a")).unwrap(), RangeResponse { revision: 1, ..RangeResponse::default() });
    let nothing = store.execute(&Op::DeleteRange(delete("a", ""))).unwrap();
    assert_eq!(nothing.revision(), 1, "deleting nothing keeps the revision");
    let first = store.execute(&Op::Put(PutRequest { prev_kv: true, ..put("a", "v") })).unwrap();
    assert_eq!(first, Response::Put(PutResponse { revision: 2, prev_kv: None }));
}

#[test]
fn a_deleted_key_starts_from_scratch() {
    let mut store = letters();
    store.execute(&Op::DeleteRange(delete("a", ""))).unwrap();
    store.execute(&Op::Put(put("a", "new"))).unwrap();
    let now = store.range(&get("a")).unwrap().kvs.remove(0);
    assert_eq!((now.create_revision, now.mod_revision, now.version), (7, 7, 1));
    let before = store.range(&RangeRequest { revision: 5, ..get("a") }).unwrap().kvs.remove(0);
    assert_eq!((before.create_revision, before.mod_revision, before.version), (2, 5, 2));
}

#[test]
fn an_empty_key_is_refused_even_with_a_range_end() {
    let mut store = letters();
    assert_eq!(store.range(&range("", "\0")), Err(KvError::EmptyKey));
    assert_eq!(store.execute(&Op::Put(put("", "v"))), Err(KvError::EmptyKey));
    assert_eq!(store.execute(&Op::DeleteRange(delete("", "z"))), Err(KvError::EmptyKey));
    let compare = Compare {
        result: CompareResult::Less,
        target: CompareTarget::Lease(1),
        key: bytes(""),
        range_end: bytes(""),
    };
    let request = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
    assert_eq!(run(&mut store, request), Err(KvError::EmptyKey));
}

#[test]
fn ranges() {
    let store = letters();
    let cases = [
        ("all keys from one on", range("b", "\0"), "b c", 2),
        ("the end is excluded", range("a", "c"), "a b", 2),
        ("end before the start", range("c", "a"), "", 0),
        ("a negative revision means the current one", RangeRequest { revision: -3, ..get("a") }, "a", 1),
        ("a negative limit means no limit", RangeRequest { limit: -3, ..range("a", "z") }, "a b c", 3),
        ("count only", RangeRequest { count_only: true, limit: 1, ..range("a", "z") }, "", 3),
        ("a negative lower bound", RangeRequest { min_mod_revision: -4, ..range("a", "z") }, "a b c", 3),
        ("a negative upper bound", RangeRequest { max_mod_revision: -4, ..range("a", "z") }, "", 3),
    ];
    for (case, request, expected, count) in cases {
        let response = store.range(&request).unwrap();
        assert_eq!((keys(&response).as_str(), response.count), (expected, count), "{case}");
        assert!(!response.more, "{case}");
    }
}

#[test]
fn limits_and_sorting() {
    let store = letters();
    let by_mod = RangeRequest { sort_target: SortTarget::Mod, ..range("a", "z") };
    let cases = [
        (
            "without an order, the limit is applied before the sort",
            RangeRequest { limit: 2, ..by_mod.clone() },
            "b c",
        ),
        (
            "with an order, the limit is applied after the sort",
            RangeRequest { limit: 1, sort_order: SortOrder::Descend, ..by_mod },
            "a",
        ),
        (
            "a filter is applied before the limit",
            RangeRequest { min_mod_revision: 4, limit: 1, ..range("a", "z") },
            "a",
        ),
    ];
    for (case, request, expected) in cases {
        let response = store.range(&request).unwrap();
        assert_eq!((keys(&response).as_str(), response.more, response.count), (expected, true, 3), "{case}");
    }
    let ties = RangeRequest {
        sort_target: SortTarget::Value,
        sort_order: SortOrder::Descend,
        keys_only: true,
        ..range("t1", "t9")
    };
    let response = store_with(&[("t1", "s"), ("t2", "s"), ("t3", "s")]).range(&ties).unwrap();
    assert_eq!(keys(&response), "t1 t2 t3");
    assert!(response.kvs.iter().all(|kv| kv.value.is_empty()));
}

#[test]
fn compacted_and_future_revisions_are_refused() {
    let mut store = letters();
    let at = |store: &Store, revision| store.range(&RangeRequest { revision, ..get("a") });
    assert_eq!(at(&store, 6), Err(KvError::FutureRevision));
    assert_eq!(compact(&mut store, 6), Err(KvError::FutureRevision));
    assert_eq!(compact(&mut store, 5), Ok(5));
    assert_eq!(compact(&mut store, 5), Err(KvError::Compacted));
    assert_eq!(compact(&mut store, 3), Err(KvError::Compacted));
    assert_eq!(at(&store, 4), Err(KvError::Compacted));
    assert_eq!(at(&store, 5).unwrap().count, 1);

    let mut fresh = Store::default();
    assert_eq!(compact(&mut fresh, 0), Ok(1), "revision 0 was not compacted before");
    assert_eq!(compact(&mut fresh, 0), Err(KvError::Compacted));
    assert_eq!(compact(&mut fresh, -1), Err(KvError::Compacted));
}

#[test]
fn a_compaction_removes_old_versions_and_deleted_keys() {
    let mut store = letters();
    store.execute(&Op::DeleteRange(delete("b", "\0"))).unwrap();
    compact(&mut store, 6).unwrap();
    assert!(
        store.mvcc.tree.get(crate::mvcc::bucket::HashPrefix::of(b"b"), b"b").is_some(),
        "a watch may start at 6"
    );
    store.execute(&Op::Put(put("c", "7"))).unwrap();
    compact(&mut store, 7).unwrap();
    assert_eq!(store.mvcc.tree.get(crate::mvcc::bucket::HashPrefix::of(b"b"), b"b").map(|_| ()), None);
    let history = store.mvcc.tree.get(crate::mvcc::bucket::HashPrefix::of(b"a"), b"a").unwrap();
    assert_eq!(history.versions().count(), 1);
}

#[test]
fn ignoring_the_value_requires_an_existing_one() {
    let mut store = letters();
    let keep = |key| PutRequest { ignore_value: true, prev_kv: true, ..put(key, "") };
    assert_eq!(store.execute(&Op::Put(keep("nokey"))), Err(KvError::KeyNotFound));
    let both = PutRequest { ignore_value: true, ..put("a", "x") };
    assert_eq!(store.execute(&Op::Put(both)), Err(KvError::ValueProvided));
    store.execute(&Op::Put(keep("a"))).unwrap();
    let kv = store.range(&get("a")).unwrap().kvs.remove(0);
    assert_eq!((kv.value, kv.version, kv.mod_revision), (bytes("x"), 3, 6));
    let missing_lease = PutRequest { ignore_lease: true, ..put("nokey", "x") };
    assert_eq!(store.execute(&Op::Put(missing_lease)), Err(KvError::KeyNotFound));
}

#[test]
fn a_transaction_that_fails_its_checks_writes_nothing() {
    let mut store = letters();
    let with = |op| txn(vec![TxnOp::Put(put("q", "v")), op]);
    let read = |revision| TxnOp::Range(RangeRequest { revision, ..get("a") });
    let keep = TxnOp::Put(PutRequest { ignore_value: true, ..put("nokey", "") });
    let digest = store.digest();
    assert_eq!(run(&mut store, with(read(6))), Err(KvError::FutureRevision));
    assert_eq!(run(&mut store, with(read(-3))), Err(KvError::Compacted));
    assert_eq!(run(&mut store, with(nested(vec![read(6)]))), Err(KvError::FutureRevision));
    let both = txn(vec![read(6), keep.clone()]);
    assert_eq!(run(&mut store, both), Err(KvError::KeyNotFound), "puts are checked before reads");
    assert_eq!(run(&mut store, with(keep)), Err(KvError::KeyNotFound));
    assert_eq!(store.digest(), digest);
}

#[test]
fn conflicting_writes_of_a_key_are_refused() {
    let put = |key| TxnOp::Put(put(key, "v"));
    let del = |key, end| TxnOp::DeleteRange(delete(key, end));
    let cases = [
        ("two puts", vec![put("z"), put("z")], true),
        ("a put in a range deleted earlier", vec![del("a", "c"), put("b")], true),
        ("a put in a range deleted later", vec![put("b"), del("a", "c")], true),
        ("a put outside the deleted range", vec![del("a", "b"), put("b")], false),
        ("two deletes", vec![del("c", ""), del("a", "z")], false),
        ("a nested put, and an outer one", vec![nested(vec![put("n")]), put("n")], true),
        ("a nested put, and an outer delete", vec![nested(vec![put("n")]), del("n", "")], true),
        (
            "a nested put, then a nested delete",
            vec![nested(vec![put("n")]), nested(vec![del("n", "")])],
            false,
        ),
        (
            "a nested delete, then a nested put",
            vec![nested(vec![del("n", "")]), nested(vec![put("n")])],
            true,
        ),
        // etcd accepts these two, because its interval ends before it starts. Here they are refused like other
        // conflicts.
        ("a put after a delete of all keys from one on", vec![del("a", "\0"), put("b")], true),
        ("a put after a delete of all keys", vec![del("\0", "\0"), put("b")], true),
    ];
    for (case, ops, refused) in cases {
        let expected = if refused { Err(KvError::DuplicateKey) } else { Ok(()) };
        assert_eq!(run(&mut letters(), txn(ops.clone())).map(|_| ()), expected, "{case}");
        let failure = TxnRequest { failure: ops, ..TxnRequest::default() };
        assert_eq!(run(&mut letters(), failure).map(|_| ()), expected, "{case}, in the branch not taken");
    }
    let exclusive = TxnRequest { success: vec![put("n")], failure: vec![put("n")], ..TxnRequest::default() };
    run(&mut letters(), txn(vec![TxnOp::Txn(exclusive)])).unwrap();
}

#[test]
fn revisions_in_the_headers_of_a_transaction() {
    let mut store = letters();
    let ops = vec![
        TxnOp::DeleteRange(delete("none", "")),
        TxnOp::Put(put("m", "1")),
        TxnOp::DeleteRange(delete("none", "")),
        TxnOp::Range(get("m")),
        nested(vec![TxnOp::Put(put("n", "2"))]),
    ];
    let response = run(&mut store, txn(ops)).unwrap();
    let revisions = response.responses.iter().map(|response| match response {
        TxnOpResponse::Range(response) => response.revision,
        TxnOpResponse::Put(response) => response.revision,
        TxnOpResponse::DeleteRange(response) => response.revision,
        TxnOpResponse::Txn(response) => response.revision,
    });
    assert_eq!(revisions.collect::<Vec<_>>(), [5, 6, 6, 6, 0]);
    assert_eq!(response.revision, 6, "all writes of a transaction share a revision");
    assert_eq!(run(&mut store, txn(vec![TxnOp::Range(get("m"))])).unwrap().revision, 6);
    assert_eq!(run(&mut store, TxnRequest::default()).unwrap().revision, 6);
}

#[test]
fn a_transaction_reads_its_own_writes_but_compares_the_state_before_it() {
    let mut store = letters();
    let missing = Compare {
        result: CompareResult::Equal,
        target: CompareTarget::Version(0),
        key: bytes("fresh"),
        range_end: bytes(""),
    };
    let inner = TxnRequest { compare: vec![missing], ..TxnRequest::default() };
    let ops = vec![TxnOp::Put(put("fresh", "1")), TxnOp::Range(get("fresh")), TxnOp::Txn(inner)];
    let response = run(&mut store, txn(ops)).unwrap();
    assert!(matches!(&response.responses[1], TxnOpResponse::Range(read) if read.count == 1));
    assert!(matches!(&response.responses[2], TxnOpResponse::Txn(inner) if inner.succeeded));
}

#[test]
fn comparisons() {
    let cases = [
        (
            "a missing key has no value",
            CompareResult::NotEqual,
            CompareTarget::Value(bytes("x")),
            "q",
            "",
            false,
        ),
        ("a missing key has version 0", CompareResult::Equal, CompareTarget::Version(0), "q", "", true),
        ("holds for a whole range", CompareResult::Greater, CompareTarget::Create(1), "a", "z", true),
        (
            "does not hold for one key of the range",
            CompareResult::Greater,
            CompareTarget::Create(2),
            "a",
            "z",
            false,
        ),
        ("leases are zero", CompareResult::Less, CompareTarget::Lease(1), "a", "", true),
        ("a value", CompareResult::Less, CompareTarget::Value(bytes("y")), "a", "", true),
        ("a mod revision", CompareResult::NotEqual, CompareTarget::Mod(5), "a", "", false),
    ];
    for (case, result, target, key, range_end, holds) in cases {
        let compare = Compare { result, target, key: bytes(key), range_end: bytes(range_end) };
        let request = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
        assert_eq!(run(&mut letters(), request).unwrap().succeeded, holds, "{case}");
    }
}

#[test]
fn too_many_operations() {
    let reads = |count| txn(vec![TxnOp::Range(get("m")); count]);
    run(&mut letters(), reads(128)).unwrap();
    assert_eq!(run(&mut letters(), reads(129)), Err(KvError::TooManyOps));
    // A nested transaction gets what its parent does not use.
    let within = |count, depth| (0..depth).fold(reads(count), |inner, _| txn(vec![TxnOp::Txn(inner)]));
    // The limit is lower than in etcd, where the only limit is the 128 operations.
    run(&mut letters(), within(1, MAX_TXN_DEPTH - 1)).unwrap();
    assert_eq!(run(&mut letters(), within(1, MAX_TXN_DEPTH)), Err(KvError::TooManyOps));
    run(&mut letters(), within(127, 1)).unwrap();
    assert_eq!(run(&mut letters(), within(128, 1)), Err(KvError::TooManyOps));
}

#[test]
fn a_peek_changes_nothing() {
    let mut store = letters();
    let digest = store.digest();
    let request = txn(vec![TxnOp::Put(put("a", "peeked")), TxnOp::Range(get("a"))]);
    assert_eq!(store.peek(&Op::Txn(request.clone())).unwrap().revision(), 6);
    assert_eq!(store.digest(), digest);
}

/// A result above the limit would not fit into a message, so no client could receive it.
#[test]
fn a_result_above_the_limit_is_refused_and_changes_nothing() {
    const VALUE: usize = 1 << 20;
    let mut store = Store::default();
    let last = MAX_RESULT_BYTES / VALUE;
    for number in 0..=last {
        store.execute(&Op::Put(put(&format!("k{number:02}"), &"v".repeat(VALUE)))).unwrap();
    }
    let revision = store.revision();
    let digest = store.digest();
    let all = RangeRequest { key: bytes("k"), range_end: bytes("l"), ..RangeRequest::default() };
    let delete = DeleteRangeRequest { key: bytes("k"), range_end: bytes("l"), prev_kv: true };
    let txn = |ops: Vec<TxnOp>| TxnRequest { success: ops, ..TxnRequest::default() };
    let write = TxnOp::Put(put("other", "1"));
    let nested = TxnOp::Txn(txn(vec![TxnOp::Range(all.clone())]));
    assert_eq!(store.range(&all), Err(KvError::ResultTooLarge));
    assert_eq!(store.peek(&Op::Txn(txn(vec![nested.clone()]))), Err(KvError::ResultTooLarge));
    for op in [Op::Range(all.clone()), Op::DeleteRange(delete.clone()), Op::Txn(txn(vec![write, nested]))] {
        assert_eq!(store.execute(&op), Err(KvError::ResultTooLarge));
        assert_eq!(
            (store.revision(), store.digest()),
            (revision, digest),
            "the refused command changed something"
        );
    }
    assert!(KvError::ResultTooLarge.to_string().contains("60 MiB"));

    let keys_only = RangeRequest { keys_only: true, ..all.clone() };
    assert_eq!(store.range(&keys_only).unwrap().kvs.len(), last + 1);
    let limited = RangeRequest { limit: last as i64 - 1, ..all };
    assert!(store.range(&limited).unwrap().more);
    let quiet = DeleteRangeRequest { prev_kv: false, ..delete };
    store.execute(&Op::DeleteRange(quiet)).unwrap();
}

/// Validates `op` with no limit on the number of operations in a transaction.
///
/// Panics after 30 seconds, so that a test fails if validation takes quadratic time.
fn validate_many(op: Op) -> Result<(), KvError> {
    let (done, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || done.send(validate(&op, &Limits { max_txn_ops: usize::MAX })));
    result.recv_timeout(std::time::Duration::from_secs(30)).expect("the check ends")
}

/// Comparing each put with each deletion would take 10^10 steps.
#[test]
fn the_check_for_overlaps_is_not_quadratic() {
    const COUNT: usize = 100_000;
    let deletes = (0..COUNT).map(|n| TxnOp::DeleteRange(delete(&format!("{n}a"), &format!("{n}b"))));
    let puts = (0..COUNT).map(|n| TxnOp::Put(put(&format!("{n}b"), "")));
    let mut ops: Vec<_> = deletes.chain(puts).collect();
    ops.push(TxnOp::Put(put("7a", "")));
    let op = Op::Txn(TxnRequest { success: ops, ..TxnRequest::default() });
    assert_eq!(types::validate::check(&op, usize::MAX), Err(KvError::DuplicateKey));
}

/// Checks that a transaction with one very long key and many deletions is validated quickly. Comparing that key with
/// itself for each deletion would take 10^12 steps.
#[test]
fn the_check_for_overlaps_does_not_pay_for_a_long_key_again_and_again() {
    let long = TxnOp::DeleteRange(delete(&"a".repeat(10_000_000), "c"));
    let short = (0..100_000).map(|n| TxnOp::DeleteRange(delete(&format!("b{n}"), "")));
    let op = Op::Txn(txn([long].into_iter().chain(short).collect()));
    assert_eq!(validate_many(op), Ok(()));
}

#[test]
fn a_transaction_cannot_scan_the_store_again_and_again() {
    let mut store = Store::default();
    for number in 0..10_000 {
        store.execute(&Op::Put(put(&format!("k{number}"), ""))).unwrap();
    }
    let digest = store.digest();
    let sorted = TxnOp::Range(RangeRequest { limit: 1, sort_order: SortOrder::Descend, ..range("k", "l") });
    let key = bytes("k");
    let range_end = bytes("l");
    let target = CompareTarget::Version(1);
    let compare = vec![Compare { key, range_end, target, result: CompareResult::Equal }];
    let comparing = TxnOp::Txn(TxnRequest { compare, ..TxnRequest::default() });
    for (op, count) in [(sorted, 102), (comparing, 102), (TxnOp::Range(range("x", "y")), 385)] {
        let execute = |store: &mut Store, count| {
            let ops = [vec![TxnOp::Put(put("other", "1"))], vec![op.clone(); count]].concat();
            store.execute(&Op::Txn(txn(ops))).map(drop)
        };
        assert_eq!((execute(&mut store, count), store.digest()), (Err(KvError::TooManyOps), digest));
        assert_eq!(execute(&mut store.clone(), count - 1), Ok(()));
    }
}

/// An oversized result is refused before it is built. Building this test's result would take 3 GB.
#[test]
fn a_result_is_refused_before_it_is_built() {
    let mut store = Store::default();
    for number in 0..10_000 {
        store.execute(&Op::Put(put(&format!("k{number}"), &"v".repeat(1000)))).unwrap();
    }
    let all = RangeRequest { key: bytes("k"), range_end: bytes("l"), ..RangeRequest::default() };
    let ops = [vec![TxnOp::Put(put("other", "1"))], vec![TxnOp::Range(all); 300]].concat();
    let digest = store.digest();
    let refused = store.execute(&Op::Txn(TxnRequest { success: ops, ..TxnRequest::default() }));
    assert_eq!((refused, store.digest()), (Err(KvError::ResultTooLarge), digest));
}
