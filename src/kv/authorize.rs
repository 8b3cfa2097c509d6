//! [`authorize`]: the permissions that each operation needs, which are those of etcd.

use super::auth::{Auth, Requester};
use super::auth_request::Access;
use super::error::KvError;
use super::lease::Leases;
use super::request::{AlarmOp, DeleteRangeRequest, LeaseOp, Op, PutRequest, RangeRequest, TxnOp, TxnRequest};

/// Refuses an operation for which the requester lacks a permission.
pub(super) fn authorize(
    auth: &Auth,
    leases: &Leases,
    requester: Requester<'_>,
    op: &Op,
) -> Result<(), KvError> {
    if !auth.enabled {
        return Ok(());
    }
    Rights { auth, leases, requester }.check(op)
}

struct Rights<'a> {
    auth: &'a Auth,
    leases: &'a Leases,
    requester: Requester<'a>,
}

impl Rights<'_> {
    fn check(&self, op: &Op) -> Result<(), KvError> {
        match op {
            Op::Range(range) => self.range(range),
            Op::Put(put) => self.put(put),
            Op::DeleteRange(delete) => self.delete(delete),
            Op::Txn(txn) => self.txn(txn),
            Op::Lease(op) => self.lease(op),
            Op::Freeze | Op::Alarm(AlarmOp::Raise(_) | AlarmOp::Disarm(_)) => {
                self.auth.check_root(self.requester)
            }
            Op::Auth(op) => self.auth.check_op(self.requester, op),
            Op::Alarm(AlarmOp::List) | Op::Compact(_) => self.auth.check_known(self.requester),
            // These neither show nor change any data. Nodes accept changes of the members only from those who may make them.
            Op::ContinueCompaction | Op::OpenSession | Op::Change(_) => Ok(()),
            // An operation has only one author.
            Op::As(..) => Err(KvError::Malformed),
        }
    }

    fn keys(&self, key: &[u8], range_end: &[u8], access: Access) -> Result<(), KvError> {
        self.auth.check_keys(self.requester, (key, range_end), access)
    }

    fn range(&self, range: &RangeRequest) -> Result<(), KvError> {
        // Everyone can find out whether the cluster responds.
        if *range == RangeRequest::only_revision() {
            return Ok(());
        }
        self.keys(&range.key, &range.range_end, Access::Read)
    }

    fn put(&self, put: &PutRequest) -> Result<(), KvError> {
        self.keys(&put.key, &[], Access::Write)?;
        if put.prev_kv {
            self.keys(&put.key, &[], Access::Read)?;
        }
        // Whoever attaches a key to a lease can keep the lease alive, and with it all of its keys.
        self.attached(put.lease, Access::Write)
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), KvError> {
        self.keys(&delete.key, &delete.range_end, Access::Write)?;
        if delete.prev_kv { self.keys(&delete.key, &delete.range_end, Access::Read) } else { Ok(()) }
    }

    /// Both branches must be allowed, whichever is taken.
    fn txn(&self, txn: &TxnRequest) -> Result<(), KvError> {
        txn.compare
            .iter()
            .try_for_each(|compare| self.keys(&compare.key, &compare.range_end, Access::Read))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            TxnOp::Range(range) => self.range(range),
            TxnOp::Put(put) => self.put(put),
            TxnOp::DeleteRange(delete) => self.delete(delete),
            TxnOp::Txn(nested) => self.txn(nested),
        })
    }

    fn lease(&self, op: &LeaseOp) -> Result<(), KvError> {
        match op {
            LeaseOp::Revoke(id) => self.attached(*id, Access::Write),
            LeaseOp::Show { id, keys: true } => self.attached(*id, Access::Read),
            LeaseOp::Grant { .. } | LeaseOp::Show { .. } | LeaseOp::List => {
                self.auth.check_known(self.requester)
            }
            // A lease is known only to those who may use it. Replicas agree on when leases expire.
            LeaseOp::KeepAlive(_) | LeaseOp::Expire { .. } => Ok(()),
        }
    }

    /// Checks the access to all keys that are attached to a lease.
    fn attached(&self, lease: i64, access: Access) -> Result<(), KvError> {
        let Some((_, keys)) = self.leases.get(lease) else { return Ok(()) };
        if self.auth.check_root(self.requester).is_ok() {
            return Ok(());
        }
        keys.keys().try_for_each(|key| self.keys(key, &[], access))
    }
}
