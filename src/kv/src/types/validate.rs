//! The checks that do not need the store: etcd's API layer does them before it proposes anything.

use std::collections::BTreeSet;

use super::error::KvError;
use super::interval::{Interval, KeySet};
use super::request::{Op, PutRequest, TxnOp, TxnRequest};
use crate::codec::MAX_TXN_DEPTH;

/// The maximum number of comparisons and operations on key ranges in one transaction, including its nested
/// transactions.
///
/// They are limited because each may scan the whole store. The value is the most that etcd allows in a transaction
/// without nesting.
pub(crate) const MAX_SCANS: usize = 3 * 128;

/// The limits for requests to a node. Only the API applies the limits, before it proposes anything, so nodes can have
/// different limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of comparisons in a transaction, and of operations in each of its branches.
    ///
    /// For a nested transaction, the limit is reduced by the amount that its parent uses.
    pub max_txn_ops: usize,
}

impl Default for Limits {
    /// etcd's defaults.
    fn default() -> Self {
        Self { max_txn_ops: 128 }
    }
}

/// Checks an operation before it is proposed. The checks have the same order as in etcd, so that the first error is the
/// same.
pub fn validate(op: &Op, limits: &Limits) -> Result<(), KvError> {
    check_within(op, limits.max_txn_ops, MAX_TXN_DEPTH, MAX_SCANS)
}

/// The checks that do not depend on a node's configuration. The store repeats the checks when it executes a command, so
/// that it does not have to trust the proposer.
pub(crate) fn check(op: &Op, max_scans: usize) -> Result<(), KvError> {
    check_within(op, usize::MAX, usize::MAX, max_scans)
}

fn check_within(op: &Op, ops: usize, depth: usize, max_scans: usize) -> Result<(), KvError> {
    match op {
        Op::Range(range) => check_key(&range.key),
        Op::Put(put) => check_put(put),
        Op::DeleteRange(delete) => check_key(&delete.key),
        Op::Txn(txn) => {
            check_txn(txn, ops, depth)?;
            if txn.scans() > max_scans {
                return Err(KvError::TooManyOps);
            }
            check_overlaps(&txn.success)?;
            check_overlaps(&txn.failure).map(|_| ())
        }
        Op::Compact(_)
        | Op::ContinueCompaction
        | Op::OpenSession
        | Op::Lease(_)
        | Op::Alarm(_)
        | Op::Auth(_)
        | Op::PinSnapshot => Ok(()),
        Op::Configure(change) => {
            let is_valid = change.value.is_none_or(|value| change.setting.range().contains(&value));
            is_valid.then_some(()).ok_or(KvError::Malformed)
        }
    }
}

fn check_key(key: &[u8]) -> Result<(), KvError> {
    if key.is_empty() { Err(KvError::EmptyKey) } else { Ok(()) }
}

fn check_put(put: &PutRequest) -> Result<(), KvError> {
    check_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(KvError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 { Err(KvError::LeaseProvided) } else { Ok(()) }
}

/// Recursively validates a transaction's size, keys and puts, in request order. Does not check for conflicts between
/// operations.
///
/// `ops` and `depth` are the remaining limits on the number of operations and on nesting.
fn check_txn(txn: &TxnRequest, ops: usize, depth: usize) -> Result<(), KvError> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if count > ops || depth == 0 {
        return Err(KvError::TooManyOps);
    }
    txn.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
        TxnOp::Range(range) => check_key(&range.key),
        TxnOp::Put(put) => check_put(put),
        TxnOp::DeleteRange(delete) => check_key(&delete.key),
        TxnOp::Txn(nested) => check_txn(nested, ops - count, depth - 1),
    })
}

/// The keys that a list of operations may write.
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: KeySet<'a>,
}

impl<'a> WriteSet<'a> {
    /// Adds the keys that one branch of a nested transaction puts. Fails if this set already puts or deletes one of
    /// them.
    ///
    /// `exclusive` holds the puts of the nested transaction's other branch. They do not conflict with `puts`, because
    /// only one branch is executed.
    fn add_puts(&mut self, puts: &BTreeSet<&'a [u8]>, exclusive: &BTreeSet<&'a [u8]>) -> Result<(), KvError> {
        puts.iter().try_for_each(|&key| self.add_put(key, exclusive.contains(key)))
    }

    /// Adds a key that is put. Fails if this set deletes the key. A second put of the key fails unless `may_repeat`.
    fn add_put(&mut self, key: &'a [u8], may_repeat: bool) -> Result<(), KvError> {
        let is_new = self.puts.insert(key);
        if !(is_new || may_repeat) || self.deletes.covers(Interval::One(key)) {
            return Err(KvError::DuplicateKey);
        }
        Ok(())
    }
}

/// Refuses a list in which two operations may put the same key, or one may put a key that another deletes. Deletes may
/// overlap. As in etcd, a put in a nested transaction does not conflict with deletes in later nested transactions.
///
/// Takes O(n log n) time for each level of nesting, of which there are at most [`MAX_TXN_DEPTH`].
fn check_overlaps(ops: &[TxnOp]) -> Result<WriteSet<'_>, KvError> {
    let deletes = ops.iter().filter_map(|op| match op {
        TxnOp::DeleteRange(delete) => Some(Interval::new(&delete.key, &delete.range_end)),
        _ => None,
    });
    let mut writes = WriteSet { puts: BTreeSet::new(), deletes: deletes.collect() };
    for op in ops {
        let TxnOp::Txn(nested) = op else { continue };
        let success = check_overlaps(&nested.success)?;
        let failure = check_overlaps(&nested.failure)?;
        writes.add_puts(&success.puts, &BTreeSet::new())?;
        writes.add_puts(&failure.puts, &success.puts)?;
        writes.deletes.merge(success.deletes);
        writes.deletes.merge(failure.deletes);
    }
    for op in ops {
        if let TxnOp::Put(put) = op {
            writes.add_put(&put.key, false)?;
        }
    }
    Ok(writes)
}
