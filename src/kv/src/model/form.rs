//! The model's check of a request's form. Writes are compared pair by pair.

use bytes::Bytes;

use super::keys::contains;
use super::users::require;
use crate::Change;
use crate::mvcc::effort::{BYTES_PER_KEY, NEIGHBOURS_PER_KEY};
use crate::{KeyRange, KvError, Op, TxnOp, TxnRequest};

pub(super) fn check(op: &Op, max_scans: usize) -> Result<(), KvError> {
    let op = match op.clone() {
        Op::Range(range) => TxnOp::Range(range),
        Op::Put(put) => TxnOp::Put(put),
        Op::DeleteRange(delete) => TxnOp::DeleteRange(delete),
        Op::Txn(txn) => TxnOp::Txn(txn),
        _ => return Ok(()),
    };
    let all = within(&op);
    all.iter().try_for_each(|op| check_fields(op))?;
    let TxnOp::Txn(txn) = &op else { return Ok(()) };
    require(scans(txn) <= max_scans, KvError::TooManyOps)?;
    let conflicts =
        |op: &&TxnOp| matches!(op, TxnOp::Txn(it) if conflict(&it.success) || conflict(&it.failure));
    require(!all.iter().any(conflicts), KvError::DuplicateKey)
}

/// How many of a transaction's comparisons and operations examine a range of keys, at all levels.
fn scans(txn: &TxnRequest) -> usize {
    let of_txn = |txn: &TxnRequest| txn.compare.iter().filter(|it| !it.range_end.is_empty()).count();
    let of_op = |op: &TxnOp| match op {
        TxnOp::Range(range) => usize::from(!range.range_end.is_empty()),
        TxnOp::DeleteRange(delete) => usize::from(!delete.range_end.is_empty()),
        TxnOp::Put(_) => 0,
        TxnOp::Txn(nested) => of_txn(nested),
    };
    of_txn(txn) + txn.success.iter().chain(&txn.failure).flat_map(within).map(of_op).sum::<usize>()
}

/// An upper bound on the work of a transaction in a store that has had these `changes`, as a number of keys.
///
/// A range may examine all keys, and anything else one key with its neighbours. A read may do so twice: to return the keys,
/// and to count them.
pub(super) fn most_examined(txn: &TxnRequest, changes: &[Change]) -> usize {
    let ops = || txn.success.iter().chain(&txn.failure).flat_map(within);
    // The transaction's own puts add keys, too.
    let puts =
        ops().filter_map(|op| if let TxnOp::Put(put) = op { Some((&put.key, &put.value)) } else { None });
    let written = changes.iter().map(|change| (&change.kv.key, &change.kv.value)).chain(puts);
    let weights: Vec<usize> =
        written.map(|(key, value)| 1 + (key.len() + value.len()) / BYTES_PER_KEY).collect();
    let all_keys: usize = weights.iter().sum();
    let one_key = weights.iter().max().unwrap_or(&1) + weights.len() / NEIGHBOURS_PER_KEY;
    let nested: usize =
        ops().map(|op| if let TxnOp::Txn(nested) = op { nested.compare.len() } else { 1 }).sum();
    2 * (scans(txn) * all_keys + (txn.compare.len() + nested) * one_key)
}

/// An operation and all that are nested in it, in the order in which they are written.
fn within(op: &TxnOp) -> Vec<&TxnOp> {
    let TxnOp::Txn(txn) = op else { return vec![op] };
    [op].into_iter().chain(txn.success.iter().chain(&txn.failure).flat_map(within)).collect()
}

fn check_fields(op: &TxnOp) -> Result<(), KvError> {
    match op {
        TxnOp::Range(range) => require(!range.key.is_empty(), KvError::EmptyKey),
        TxnOp::DeleteRange(delete) => require(!delete.key.is_empty(), KvError::EmptyKey),
        TxnOp::Txn(txn) => require(txn.compare.iter().all(|it| !it.key.is_empty()), KvError::EmptyKey),
        TxnOp::Put(put) => {
            require(!put.key.is_empty(), KvError::EmptyKey)?;
            require(!put.ignore_value || put.value.is_empty(), KvError::ValueProvided)?;
            require(!put.ignore_lease || put.lease == 0, KvError::LeaseProvided)
        }
    }
}

/// Whether one of these operations may put a key that another one puts or deletes. As in etcd, a put in a nested
/// transaction does not conflict with deletions in later nested transactions.
fn conflict(ops: &[TxnOp]) -> bool {
    let nested: Vec<_> = ops.iter().map(within).collect();
    let pairs = (0..ops.len()).flat_map(|one| (0..ops.len()).map(move |other| (one, other)));
    pairs.filter(|(one, other)| one != other).any(|(one, other)| {
        let deletes_later = one < other && matches!((&ops[one], &ops[other]), (TxnOp::Txn(_), TxnOp::Txn(_)));
        let writes = |key: &Bytes| {
            nested[other].iter().any(|op| match op {
                TxnOp::Put(put) => put.key == *key,
                TxnOp::DeleteRange(it) => {
                    !deletes_later && contains(&KeyRange::new(&it.key, &it.range_end), key)
                }
                _ => false,
            })
        };
        nested[one].iter().any(|op| matches!(op, TxnOp::Put(put) if writes(&put.key)))
    })
}
