//! [`expensive_work`]: how long an operation may occupy the store, judged from the request alone.
//!
//! A command that has entered the log can be neither cancelled nor overtaken, and every node executes it. A request of a
//! few bytes can take the store a second. So only a few such requests may be on their way at a time.
//!
//! Work is counted in *units*. One unit is an operation on a single key. The store may change while a request waits, so
//! each weight assumes a large store.

use consensusctl_kv::{DeleteRangeRequest, LeaseOp, Op, PutRequest, TxnOp, TxnRequest};

/// The work that expensive writes may have in progress together.
pub(super) const MAX_WRITE_UNITS: usize = 16 * SCAN_UNITS;

/// The work that expensive reads may have in progress together. At a node, these reads hold up only each other.
pub(super) const MAX_READ_UNITS: usize = 64 * SCAN_UNITS;

/// The most work that a cheap operation has. A compare-and-swap of a few keys is cheap.
const MAX_CHEAP_UNITS: usize = 16;

/// The weight of returning a stored value from a transaction. Every replica may have to encode the value.
const VALUE_UNITS: usize = 6;

/// The weight of a step that takes up to a few milliseconds, such as copying and hashing a stored value.
const STEP_UNITS: usize = 32;

/// The weight of a pass over a range of keys, or over all leases.
const SCAN_UNITS: usize = 256;

/// The weight of rewriting much of the store in a way that a caller can repeat at will.
///
/// A compaction hashes the remaining versions again. A range deletion that is undone leaves its keys for the next one.
const REWRITE_UNITS: usize = 2048;

/// The units of work that `op` may cause; `None` if the operation is cheap.
pub(crate) fn expensive_work(op: &Op) -> Option<usize> {
    let units = match op {
        Op::Range(range) => scan_units(&range.range_end),
        Op::Put(put) => put_units(put),
        Op::DeleteRange(delete) => delete_units(delete, SCAN_UNITS),
        Op::Txn(txn) if op.may_be_undone() => txn_units(txn, REWRITE_UNITS),
        Op::Txn(txn) => txn_units(txn, SCAN_UNITS),
        Op::Lease(lease) => lease_units(lease),
        Op::Compact(_) => REWRITE_UNITS,
        Op::PinSnapshot => SCAN_UNITS,
        Op::Auth(_) if op.is_read_only() => 1,
        Op::Auth(_) | Op::ContinueCompaction => STEP_UNITS,
        Op::OpenSession | Op::Alarm(_) | Op::Configure(_) => 1,
    };
    (units > MAX_CHEAP_UNITS).then_some(units)
}

/// The work of a transaction's comparisons and of its more expensive branch.
fn txn_units(txn: &TxnRequest, range_deletion_units: usize) -> usize {
    let of_op = |op: &TxnOp| match op {
        TxnOp::Range(range) => scan_units(&range.range_end).max(VALUE_UNITS),
        TxnOp::Put(put) => put_units(put),
        TxnOp::DeleteRange(delete) => delete_units(delete, range_deletion_units),
        TxnOp::Txn(nested) => txn_units(nested, range_deletion_units),
    };
    let of_branch = |branch: &[TxnOp]| branch.iter().map(of_op).sum::<usize>();
    let of_comparisons: usize = txn.compare.iter().map(|compare| scan_units(&compare.range_end)).sum();
    of_comparisons + of_branch(&txn.success).max(of_branch(&txn.failure))
}

fn scan_units(range_end: &[u8]) -> usize {
    if range_end.is_empty() { 1 } else { SCAN_UNITS }
}

fn put_units(put: &PutRequest) -> usize {
    if put.ignore_value { STEP_UNITS } else { write_units(put.prev_kv) }
}

fn delete_units(delete: &DeleteRangeRequest, range_deletion_units: usize) -> usize {
    if delete.range_end.is_empty() { write_units(delete.prev_kv) } else { range_deletion_units }
}

fn write_units(returns_value: bool) -> usize {
    if returns_value { VALUE_UNITS } else { 1 }
}

fn lease_units(op: &LeaseOp) -> usize {
    match op {
        LeaseOp::List | LeaseOp::Show { keys: true, .. } => SCAN_UNITS,
        LeaseOp::KeepAlive(ids) => ids.len(),
        // A revocation may delete many keys, but each of them has cost the caller a put.
        LeaseOp::Revoke(_) | LeaseOp::Grant { .. } | LeaseOp::Show { keys: false, .. } => 1,
    }
}
