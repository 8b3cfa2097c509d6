//! [`expensive_work`]: how long an operation may occupy the store.
//!
//! A command that has entered the log can be neither cancelled nor overtaken, and every node executes it. A request of a
//! few bytes can take the store a second. So only a few such requests may be on their way at a time.
//!
//! Work is counted in *units*. One unit is an operation on a single key. A request does not tell how many keys its ranges
//! have, so each range is assumed to be large. Most ranges are small, though, such as the queue of a lock. A request that
//! has to wait can therefore have its keys [counted](count_request), and is then weighed again.

use bytes::Bytes;
use consensusctl_core::machine::MAX_WORK;

use crate::{
    Compare, CompareTarget, DeleteRangeRequest, LeaseOp, Op, PutRequest, RangeRequest, SortTarget, TxnOp,
    TxnRequest,
};

/// The most work that a cheap operation has. A compare-and-swap of a few keys is cheap.
const MAX_CHEAP_UNITS: usize = 16;

/// How many keys a scan passes in one unit of work.
const KEYS_PER_UNIT: usize = 16;

/// The weight of returning or comparing a stored value. Every replica may have to encode a value that is returned.
const VALUE_UNITS: usize = 6;

/// The least weight of a range: a pass over the index, to count the current keys or to skip the deleted ones.
const INDEX_UNITS: usize = 8;

/// The weight of a step that takes up to a few milliseconds, such as copying and hashing a stored value.
const STEP_UNITS: usize = 32;

/// The weight of a pass over a large range of keys, or over all leases.
pub const SCAN_UNITS: usize = MAX_WORK / 4;

/// The weight of rewriting much of the store in a way that a caller can repeat at will.
///
/// A compaction hashes the remaining versions again. A range deletion that is undone leaves its keys for the next one.
const REWRITE_UNITS: usize = 2 * SCAN_UNITS;

/// The most keep-alives that a server combines into one command.
pub const MAX_RENEWALS: usize = 4096;

/// The number of keys in ranges that have not been counted.
pub const UNCOUNTED: usize = usize::MAX;

/// The end of a range that has all keys from its first key on.
const NO_END: &[u8] = b"\0";

/// The units of work that `op` may cause if none of its ranges has more than `keys` keys; `None` if the operation is
/// cheap.
pub fn expensive_work(op: &Op, keys: usize) -> Option<usize> {
    let is_undoable_txn = matches!(op, Op::Txn(_)) && op.may_be_undone();
    let scale = Scale { keys, max_deletion_units: if is_undoable_txn { REWRITE_UNITS } else { SCAN_UNITS } };
    let units = match op {
        // Other queues limit the memory for the result of a plain read.
        Op::Range(range) => scale.range_units(range),
        Op::Put(put) => put_units(put),
        Op::DeleteRange(delete) => scale.delete_units(delete),
        Op::Txn(txn) => scale.txn_units(txn),
        Op::Lease(lease) => lease_units(lease),
        Op::Compact(_) => REWRITE_UNITS,
        Op::PinSnapshot => SCAN_UNITS,
        Op::Auth(_) if op.is_read_only() => 1,
        Op::Auth(_) | Op::ContinueCompaction => STEP_UNITS,
        Op::OpenSession | Op::Alarm(_) | Op::Configure(_) => 1,
    };
    (units > MAX_CHEAP_UNITS).then_some(units)
}

/// The most stored values that `op` returns if none of its ranges has more than `keys` keys.
pub fn returned_values(op: &Op, keys: usize) -> usize {
    match op {
        Op::Range(range) => values_of_range(range, keys),
        Op::Put(put) => put.prev_kv.into(),
        Op::DeleteRange(delete) => values_of_deletion(delete, keys),
        Op::Txn(txn) => values_of_txn(txn, keys),
        _ => 0,
    }
}

fn values_of_range(range: &RangeRequest, keys: usize) -> usize {
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let found = if range.range_end.is_empty() { 1 } else { keys.min(limit) };
    if range.count_only { 0 } else { found }
}

fn values_of_deletion(delete: &DeleteRangeRequest, keys: usize) -> usize {
    let deleted = if delete.range_end.is_empty() { 1 } else { keys };
    if delete.prev_kv { deleted } else { 0 }
}

fn values_of_txn(txn: &TxnRequest, keys: usize) -> usize {
    let of_op = |op: &TxnOp| match op {
        TxnOp::Range(range) => values_of_range(range, keys),
        TxnOp::Put(put) => put.prev_kv.into(),
        TxnOp::DeleteRange(delete) => values_of_deletion(delete, keys),
        TxnOp::Txn(nested) => values_of_txn(nested, keys),
    };
    let of_branch = |branch: &[TxnOp]| branch.iter().map(of_op).fold(0, usize::saturating_add);
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

/// A cheap read that counts the keys of all ranges in `op`, and the keys between those ranges; `None` if no count would
/// make the operation lighter.
pub fn count_request(op: &Op) -> Option<RangeRequest> {
    if expensive_work(op, 0) == expensive_work(op, UNCOUNTED) {
        return None;
    }
    let mut ranges = Vec::new();
    match op {
        Op::Range(range) => ranges.push((&range.key, &range.range_end)),
        Op::DeleteRange(delete) => ranges.push((&delete.key, &delete.range_end)),
        Op::Txn(txn) => collect_ranges(txn, &mut ranges),
        _ => {}
    }
    ranges.retain(|(_, end)| !end.is_empty());
    let key = ranges.iter().map(|(key, _)| *key).min()?;
    let range_end = ranges.iter().map(|(_, end)| *end).max_by_key(|end| (*end == NO_END, *end))?;
    Some(RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        count_only: true,
        ..RangeRequest::default()
    })
}

/// Adds the key and the range end of each comparison, read and deletion in `txn`.
fn collect_ranges<'a>(txn: &'a TxnRequest, ranges: &mut Vec<(&'a Bytes, &'a Bytes)>) {
    ranges.extend(txn.compare.iter().map(|compare| (&compare.key, &compare.range_end)));
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            TxnOp::Range(range) => ranges.push((&range.key, &range.range_end)),
            TxnOp::DeleteRange(delete) => ranges.push((&delete.key, &delete.range_end)),
            TxnOp::Txn(nested) => collect_ranges(nested, ranges),
            TxnOp::Put(_) => {}
        }
    }
}

/// Weighs the parts of one operation.
struct Scale {
    /// The most keys that a range of the operation has.
    keys: usize,
    /// The weight of deleting a large range.
    max_deletion_units: usize,
}

impl Scale {
    /// The work of a transaction's comparisons and of its more expensive branch.
    fn txn_units(&self, txn: &TxnRequest) -> usize {
        let of_op = |op: &TxnOp| match op {
            TxnOp::Range(range) => self.range_units(range).max(self.result_units(range)),
            TxnOp::Put(put) => put_units(put),
            TxnOp::DeleteRange(delete) => self.delete_units(delete),
            TxnOp::Txn(nested) => self.txn_units(nested),
        };
        let of_branch = |branch: &[TxnOp]| branch.iter().map(of_op).sum::<usize>();
        let of_comparisons: usize = txn.compare.iter().map(|compare| self.compare_units(compare)).sum();
        of_comparisons + of_branch(&txn.success).max(of_branch(&txn.failure))
    }

    /// The work of finding the result of a read.
    fn range_units(&self, range: &RangeRequest) -> usize {
        if range.range_end.is_empty() {
            1
        } else if range.revision > 0 {
            // Such a read also visits deleted keys, which a count leaves out.
            SCAN_UNITS
        } else if range.count_only {
            INDEX_UNITS
        } else {
            self.scan_units(range.sort_target == SortTarget::Value)
        }
    }

    /// The work of returning the result of a read from a transaction.
    fn result_units(&self, range: &RangeRequest) -> usize {
        values_of_range(range, self.keys).saturating_mul(VALUE_UNITS).min(SCAN_UNITS)
    }

    fn compare_units(&self, compare: &Compare) -> usize {
        let compares_values = matches!(compare.target, CompareTarget::Value(_));
        if compare.range_end.is_empty() { 1 } else { self.scan_units(compares_values) }
    }

    fn scan_units(&self, compares_values: bool) -> usize {
        let units =
            if compares_values { self.keys.saturating_mul(VALUE_UNITS) } else { self.keys / KEYS_PER_UNIT };
        units.clamp(INDEX_UNITS, SCAN_UNITS)
    }

    fn delete_units(&self, delete: &DeleteRangeRequest) -> usize {
        let per_key = write_units(delete.prev_kv);
        if delete.range_end.is_empty() {
            return per_key;
        }
        self.keys.saturating_mul(per_key).clamp(INDEX_UNITS, self.max_deletion_units)
    }
}

fn put_units(put: &PutRequest) -> usize {
    if put.ignore_value { STEP_UNITS } else { write_units(put.prev_kv) }
}

fn write_units(returns_value: bool) -> usize {
    if returns_value { VALUE_UNITS } else { 1 }
}

fn lease_units(op: &LeaseOp) -> usize {
    match op {
        LeaseOp::List | LeaseOp::Show { keys: true, .. } => SCAN_UNITS,
        // A round of keep-alives must not wait behind scans, or its leases would expire.
        LeaseOp::KeepAlive(ids) if ids.len() <= MAX_RENEWALS => 1,
        LeaseOp::KeepAlive(ids) => ids.len(),
        // A revocation may delete many keys, but each of them has cost the caller a put.
        LeaseOp::Revoke(_) | LeaseOp::Grant { .. } | LeaseOp::Show { keys: false, .. } => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CompareResult;

    fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
        RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
    }

    fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
    }

    fn txn(failure: Vec<TxnOp>) -> TxnRequest {
        TxnRequest { failure, ..TxnRequest::default() }
    }

    fn comparison(target: CompareTarget) -> TxnRequest {
        let compare =
            Compare { result: CompareResult::Equal, target, key: "a".into(), range_end: "b".into() };
        TxnRequest { compare: vec![compare], ..TxnRequest::default() }
    }

    #[test]
    fn the_weight_of_a_range_depends_on_its_keys_and_on_what_is_done_with_them() {
        let scan = range("a", "b");
        let first = RangeRequest { limit: 1, sort_target: SortTarget::Create, ..scan.clone() };
        let lock = txn(vec![TxnOp::Range(range("a", "")), TxnOp::Range(first)]);
        let undoable = txn(vec![TxnOp::DeleteRange(delete("a", "b")), TxnOp::Range(range("a", ""))]);
        let by_value = RangeRequest { sort_target: SortTarget::Value, ..scan.clone() };
        // The weights with no key, with 160 keys, and without a count. A cheap operation weighs 0 here.
        let cases = [
            (Op::Range(scan.clone()), [0, 0, 1024]),
            (Op::Range(by_value), [0, 960, 1024]),
            (Op::Range(RangeRequest { revision: 1, ..scan.clone() }), [1024, 1024, 1024]),
            (Op::Range(RangeRequest { count_only: true, ..scan.clone() }), [0, 0, 0]),
            (Op::DeleteRange(delete("a", "b")), [0, 160, 1024]),
            (Op::Lease(LeaseOp::KeepAlive(vec![1; MAX_RENEWALS])), [0, 0, 0]),
            (Op::Txn(lock), [0, 0, 1030]),
            (Op::Txn(txn(vec![TxnOp::Range(scan)])), [0, 960, 1024]),
            (Op::Txn(undoable), [0, 166, 2054]),
            (Op::Txn(comparison(CompareTarget::Mod(1))), [0, 0, 1024]),
            (Op::Txn(comparison(CompareTarget::Value("v".into()))), [0, 960, 1024]),
        ];
        for (op, weights) in cases {
            assert_eq!(
                [0, 160, UNCOUNTED].map(|keys| expensive_work(&op, keys).unwrap_or(0)),
                weights,
                "{op:?}"
            );
            assert_eq!(count_request(&op).is_some(), weights[0] < weights[2], "{op:?}");
        }
    }

    #[test]
    fn one_cheap_count_covers_all_ranges_of_a_transaction() {
        let count = |ops| count_request(&Op::Txn(txn(ops))).unwrap();
        let expected = |key, range_end| RangeRequest { count_only: true, ..range(key, range_end) };
        let nested = TxnOp::Txn(comparison(CompareTarget::Mod(1)));
        let single_keys = [TxnOp::Range(range("0", "")), TxnOp::DeleteRange(delete("z", ""))];
        let bounded = [&[TxnOp::DeleteRange(delete("c", "d")), nested], &single_keys[..]].concat();
        assert_eq!(count(bounded), expected("a", "d"));
        let open = vec![TxnOp::Range(range("m", "\0")), TxnOp::Range(range("x", "y"))];
        assert_eq!(count(open), expected("m", "\0"));
        assert_eq!(expensive_work(&Op::Range(expected("m", "\0")), UNCOUNTED), None);
    }
}
