//! [`authorize`]: authorization of every put, read and other operation, while auth is enabled.
//!
//! | principal | proves it with | may |
//! |---|---|---|
//! | anonymous | | ask whether the cluster responds, and begin a login |
//! | user | a [`Credential`](crate::Credential) | what [`authorize`] allows |
//! | member | being the origin of a proposal | [`Maintenance`](crate::Maintenance) |
//! | operator | its TLS certificate | what [`Action::is_open_to_operator`] says |
//!
//! Each `match` is exhaustive and has no default arm, so a new operation does not compile until it has a row. The time
//! that a check takes is O(n log n) in the size of the request, plus the user's permissions for each lease that it names.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Bound;

use super::Auth;
use crate::types::auth::{Access, Action, AuthOp, BACKUP_ROLE, ROOT};
use crate::types::interval::{Interval, KeySet};
use crate::{
    AlarmOp, DeleteRangeRequest, KvError, LeaseOp, Leases, Op, PutRequest, RangeRequest, TxnOp, TxnRequest,
};

/// Refuses an operation that `user` may not execute. `None` is an anonymous caller.
pub(crate) fn authorize(auth: &Auth, leases: &Leases, user: Option<&str>, op: &Op) -> Result<(), KvError> {
    if !auth.enabled || op.is_public() {
        return Ok(());
    }
    let name = user.ok_or(KvError::UserEmpty)?;
    let roles = auth.roles_of(name).ok_or(KvError::PermissionDenied)?;
    if roles.contains(ROOT) {
        return Ok(());
    }
    let [readable, writable] = [Access::Read, Access::Write].map(|access| auth.keys_of(roles, access));
    let may = Permissions { readable, writable, leases, usable_leases: RefCell::default() };
    let is_allowed = match op {
        Op::Range(range) => may.range(range),
        Op::Put(put) => may.put(put),
        Op::DeleteRange(delete) => may.delete(delete),
        Op::Txn(txn) => may.txn(txn),
        Op::Lease(LeaseOp::Revoke(id)) => may.use_lease(*id),
        Op::Lease(LeaseOp::KeepAlive(ids)) => ids.iter().all(|id| may.use_lease(*id)),
        Op::Lease(LeaseOp::Show { id, keys }) => may.read_lease(*id) || (!keys && may.use_lease(*id)),
        Op::Lease(LeaseOp::List) => leases.ids().all(|id| may.read_lease(id)),
        Op::Auth(AuthOp::ShowUser(shown)) => shown == name,
        Op::Auth(AuthOp::ShowRole(role)) => roles.contains(role),
        Op::Auth(AuthOp::Check(Action::Watch(ranges))) => {
            ranges.iter().all(|keys| may.read(&keys.key, &keys.range_end))
        }
        Op::PinSnapshot | Op::Auth(AuthOp::Check(Action::Snapshot)) => roles.contains(BACKUP_ROLE),
        // Every user.
        Op::OpenSession
        | Op::Lease(LeaseOp::Grant { .. })
        | Op::Alarm(AlarmOp::List)
        | Op::Auth(AuthOp::Status | AuthOp::Challenge(_) | AuthOp::Check(Action::LogIn | Action::Inspect)) => {
            true
        }
        // Only the role `root`.
        Op::Compact(_)
        | Op::ContinueCompaction
        | Op::Configure(_)
        | Op::Alarm(AlarmOp::Raise(_) | AlarmOp::Disarm(_))
        | Op::Auth(
            AuthOp::Enable
            | AuthOp::Disable
            | AuthOp::AddUser { .. }
            | AuthOp::DeleteUser(_)
            | AuthOp::SetPassword { .. }
            | AuthOp::ListUsers
            | AuthOp::GrantRole { .. }
            | AuthOp::RevokeRole { .. }
            | AuthOp::AddRole(_)
            | AuthOp::DeleteRole(_)
            | AuthOp::ListRoles
            | AuthOp::GrantPermission { .. }
            | AuthOp::RevokePermission { .. }
            | AuthOp::Check(Action::Hash | Action::Administer | Action::SetPassword),
        ) => false,
    };
    if is_allowed { Ok(()) } else { Err(KvError::PermissionDenied) }
}

impl Op {
    /// Whether anonymous callers may execute the operation while auth is enabled. Such operations are reads that show
    /// no data.
    pub fn is_public(&self) -> bool {
        match self {
            Self::Range(range) => *range == RangeRequest::only_revision(),
            op => matches!(op, Self::Auth(AuthOp::Status | AuthOp::Challenge(_))),
        }
    }
}

impl Action {
    /// Whether the operator may request this action. The cluster's CA has certified the operator, so a node recognises
    /// it without any replicated state.
    pub fn is_open_to_operator(&self) -> bool {
        match self {
            Self::Hash | Self::Inspect | Self::Snapshot | Self::Administer => true,
            Self::LogIn | Self::Watch(_) | Self::SetPassword => false,
        }
    }
}

/// What a user without the role `root` may do with keys.
struct Permissions<'a> {
    readable: KeySet<'a>,
    writable: KeySet<'a>,
    leases: &'a Leases,
    /// A cache of the leases that the user was found to have permission for. One request may name the same lease
    /// many times.
    usable_leases: RefCell<BTreeSet<i64>>,
}

impl Permissions<'_> {
    fn read(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.readable.covers(Interval::new(key, range_end))
    }

    fn write(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.writable.covers(Interval::new(key, range_end))
    }

    fn range(&self, range: &RangeRequest) -> bool {
        self.read(&range.key, &range.range_end)
    }

    /// Authorizes a put: the user needs write permission for the key and for all keys of its lease, and read permission
    /// if the put returns the previous value.
    fn put(&self, put: &PutRequest) -> bool {
        self.write(&put.key, &[]) && (!put.prev_kv || self.read(&put.key, &[])) && self.use_lease(put.lease)
    }

    fn delete(&self, DeleteRangeRequest { key, range_end, prev_kv }: &DeleteRangeRequest) -> bool {
        self.write(key, range_end) && (!prev_kv || self.read(key, range_end))
    }

    /// Authorizes a transaction. Both branches must be allowed, whichever is taken.
    fn txn(&self, txn: &TxnRequest) -> bool {
        txn.compare.iter().all(|compare| self.read(&compare.key, &compare.range_end))
            && txn.success.iter().chain(&txn.failure).all(|op| match op {
                TxnOp::Range(range) => self.range(range),
                TxnOp::Put(put) => self.put(put),
                TxnOp::DeleteRange(delete) => self.delete(delete),
                TxnOp::Txn(nested) => self.txn(nested),
            })
    }

    /// Whether the user may use a lease. A user who renews or revokes a lease decides how long all of its keys exist,
    /// so those keys must be writable.
    fn use_lease(&self, id: i64) -> bool {
        // A refusal ends the whole check, so a lease that was seen before has passed.
        id == 0 || !self.usable_leases.borrow_mut().insert(id) || self.covers_lease(&self.writable, id)
    }

    fn read_lease(&self, id: i64) -> bool {
        self.covers_lease(&self.readable, id)
    }

    /// Looks at one key in each allowed interval, because a lease may have millions of keys, and many keep-alives.
    fn covers_lease(&self, allowed: &KeySet<'_>, id: i64) -> bool {
        let Some((_, keys)) = self.leases.get(id) else { return true };
        let mut unchecked = Bound::Unbounded;
        while let Some(entry) = keys.existing((unchecked, Bound::Unbounded)).next() {
            match allowed.end_after(&entry.key) {
                Some(Bound::Excluded(end)) => unchecked = Bound::Included(end),
                Some(_) => return true,
                None => return false,
            }
        }
        true
    }
}
