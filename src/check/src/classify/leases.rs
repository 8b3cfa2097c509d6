//! Adds the ends of leases to a history.
//!
//! When a lease ends, the keys that are attached to it are deleted. No client requests this, and no reply shows it. So
//! for each lease, there is one more operation with an unknown outcome. That operation deletes the keys at some time
//! after the first call that attaches a key to the lease, or never.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_kv::{KeyRange, LeaseOp, Op, PutRequest, Reply, Response, Store, TxnOp, TxnRequest};

use crate::evidence::{Footprint, WriteEffect};
use crate::history::{CallOutcome, Consistency, History, Operation};

/// Synthetic operations that stand for the end of each lease in a history. No reply shows when a lease ends, so each
/// operation has an unknown outcome.
#[derive(Debug, Default)]
pub(crate) struct LeaseEnds {
    pub(crate) operations: Vec<Operation>,
    leases: BTreeMap<i64, LeaseUse>,
}

/// What the history shows about a lease.
#[derive(Debug)]
struct LeaseUse {
    /// The time of the first call that may attach a key to the lease.
    invoked: u64,
    /// The keys that may be attached to the lease.
    keys: BTreeSet<Bytes>,
    /// The last revision at which a key was certainly attached. The lease still existed then.
    last: i64,
}

impl Default for LeaseUse {
    fn default() -> Self {
        Self { invoked: u64::MAX, keys: BTreeSet::new(), last: 0 }
    }
}

impl LeaseEnds {
    pub(crate) fn of(history: &History) -> Self {
        let mut ends = Self::default();
        for operation in &history.operations {
            match &operation.op {
                Op::Put(put) => {
                    ends.attach(operation, put, operation.response().map_or(0, Response::revision));
                }
                Op::Txn(txn) => ends.attach_all(operation, txn, true),
                _ => {}
            }
        }
        ends.add_operations();
        ends
    }

    /// Records the keys that `txn` may attach to leases, in either branch.
    ///
    /// `txn` belongs to `operation`. `is_top` is whether it is the outermost transaction rather than a nested one.
    fn attach_all(&mut self, operation: &Operation, txn: &TxnRequest, is_top: bool) {
        for (branch, ops) in [(true, &txn.success), (false, &txn.failure)] {
            let revision = match &operation.outcome {
                CallOutcome::Ok(Response::Txn(reply)) if is_top && reply.succeeded == branch => {
                    reply.revision
                }
                _ => 0,
            };
            for op in ops {
                match op {
                    TxnOp::Put(put) => self.attach(operation, put, revision),
                    TxnOp::Txn(nested) => self.attach_all(operation, nested, false),
                    TxnOp::Range(_) | TxnOp::DeleteRange(_) => {}
                }
            }
        }
    }

    /// Records that `put`, which is part of `operation`, attaches its key to a lease.
    ///
    /// `revision` is the revision at which the put took effect, or 0 if it is not known to have taken effect.
    fn attach(&mut self, operation: &Operation, put: &PutRequest, revision: i64) {
        if put.lease == 0 {
            return;
        }
        let lease = self.leases.entry(put.lease).or_default();
        if matches!(operation.outcome, CallOutcome::Ok(_)) || operation.outcome.is_uncertain() {
            lease.keys.insert(put.key.clone());
            lease.last = lease.last.max(revision);
            lease.invoked = lease.invoked.min(operation.invoked);
        }
    }

    fn add_operations(&mut self) {
        let end = |(id, lease): (&i64, &LeaseUse)| Operation {
            line: 0,
            client: 0,
            session: None,
            op: end_of(*id),
            consistency: Consistency::Linearizable,
            node: None,
            invoked: lease.invoked,
            completed: None,
            outcome: CallOutcome::Unknown("a lease may end at any time".to_owned()),
        };
        self.operations = self.leases.iter().filter(|(_, lease)| !lease.keys.is_empty()).map(end).collect();
    }

    /// Creates a store in which every lease that occurs in the checked history is already granted.
    pub(crate) fn store(&self) -> Store {
        let mut store = Store::new();
        self.leases.keys().for_each(|lease| grant(&mut store, *lease));
        store
    }

    /// Whether the operation can have created this revision, as far as leases are concerned.
    pub(crate) fn allow(&self, op: &Op, revision: i64) -> bool {
        let Op::Lease(LeaseOp::Revoke(lease)) = op else { return true };
        self.leases.get(lease).is_none_or(|lease| lease.last < revision)
    }

    /// Returns the keys that `op` may read or write. For a lease revocation, these are the keys attached to the lease.
    pub(crate) fn footprint(&self, op: &Op) -> Footprint {
        let Op::Lease(LeaseOp::Revoke(lease)) = op else { return Footprint::of(op) };
        let keys = self.leases.get(lease).into_iter().flat_map(|lease| &lease.keys);
        let spans: Vec<KeyRange> = keys.map(|key| KeyRange::new(key, &Bytes::new())).collect();
        let writes = spans.iter().map(|span| (span.clone(), WriteEffect::Delete)).collect();
        Footprint { writes, compares: spans, ..Footprint::default() }
    }
}

/// The operation that ends a lease.
pub(crate) fn end_of(lease: i64) -> Op {
    Op::Lease(LeaseOp::Revoke(lease))
}

/// Replays an operation whose outcome is unknown on `store`.
///
/// If the operation revokes a lease, the lease is granted again at once, so that later puts can still use it. Lease
/// lifetimes need no check here, because [`LeaseEnds::allow`] has checked them.
pub(crate) fn execute(store: &mut Store, op: &Op) -> Reply {
    let reply = store.execute(op);
    if let Op::Lease(LeaseOp::Revoke(lease)) = op {
        grant(store, *lease);
    }
    reply
}

fn grant(store: &mut Store, id: i64) {
    // This fails only if there are too many leases. Then the puts fail, too.
    let _ = store.execute(&Op::Lease(LeaseOp::Grant { id, ttl: 1 }));
}
