//! The model's users, and what they may do. Permissions are tested key by key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::{Encode as _, NodeId};

use super::Model;
use super::keys::contains;
use crate::{
    Access, Action, AlarmOp, AuthOp, AuthResult, AuthStatus, BACKUP_ROLE, Challenge, Credential, KeyRange,
    KvError, LeaseOp, Op, Password, Permission, ROOT, RangeRequest, TxnOp, TxnRequest, Validity,
};

#[derive(Clone, Debug, Default)]
pub(super) struct Users {
    is_enabled: bool,
    changes: u64,
    passwords: BTreeMap<String, Option<Password>>,
    roles: BTreeSet<String>,
    /// Each pair of a user and a role that the user has.
    grants: BTreeSet<(String, String)>,
    /// The access that each role has to each range of keys.
    permissions: BTreeMap<(String, KeyRange), Access>,
    pub(super) validity: Validity,
    /// Maps each encoded token delegation to its signer's public key. The model looks signers up here instead of
    /// verifying signatures.
    pub(super) signers: BTreeMap<Bytes, [u8; 32]>,
}

/// A permission that an operation requires.
enum Need {
    Keys(Access, KeyRange),
    /// The user needs the given access to every key that is attached to the lease with the given id.
    Lease(Access, i64),
    Root,
}

fn needs_of_txn(txn: &TxnRequest) -> Vec<Need> {
    let compared = txn
        .compare
        .iter()
        .map(|compare| Need::Keys(Access::Read, KeyRange::new(&compare.key, &compare.range_end)));
    compared.chain(txn.success.iter().chain(&txn.failure).flat_map(needs_of_key_op)).collect()
}

fn needs_of_key_op(op: &TxnOp) -> Vec<Need> {
    let write = |keys: KeyRange, returns: bool| {
        let read = returns.then(|| Need::Keys(Access::Read, keys.clone()));
        read.into_iter().chain([Need::Keys(Access::Write, keys)])
    };
    match op {
        TxnOp::Range(range) => vec![Need::Keys(Access::Read, KeyRange::new(&range.key, &range.range_end))],
        TxnOp::Put(put) => {
            let lease = Need::Lease(Access::Write, put.lease);
            write(KeyRange::new(&put.key, &Bytes::new()), put.prev_kv).chain([lease]).collect()
        }
        TxnOp::DeleteRange(delete) => {
            write(KeyRange::new(&delete.key, &delete.range_end), delete.prev_kv).collect()
        }
        TxnOp::Txn(txn) => needs_of_txn(txn),
    }
}

impl Users {
    pub(super) fn salt_of(&self, user: &str) -> [u8; 16] {
        self.passwords.get(user).copied().flatten().map_or([0; 16], |password| password.salt)
    }

    pub(super) fn may_write(&self, user: &str) -> bool {
        self.permissions
            .iter()
            .any(|((role, _), access)| self.has_role(user, role) && *access != Access::Read)
    }

    pub(super) fn has_role(&self, user: &str, role: &str) -> bool {
        self.grants.contains(&(user.to_owned(), role.to_owned()))
    }

    /// Whether the user has this access to all keys of a range. Only a few keys need testing: the lowest forbidden key
    /// is the first key of the range, or directly follows a permitted range.
    fn permits(&self, user: &str, access: Access, keys: &KeyRange) -> bool {
        let applies =
            |role, granted| self.has_role(user, role) && (granted == access || granted == Access::ReadWrite);
        let permitted = self.permissions.iter().filter(|((role, _), granted)| applies(role, **granted));
        let permitted: Vec<&KeyRange> = permitted.map(|((_, keys), _)| keys).collect();
        let after = |range: &&KeyRange| match &range.range_end[..] {
            [] => Bytes::from([&range.key[..], b"\0"].concat()),
            _ => range.range_end.clone(),
        };
        let mut lowest =
            permitted.iter().map(after).filter(|key| contains(keys, key)).chain([keys.key.clone()]);
        lowest.all(|key| permitted.iter().any(|range| contains(range, &key)))
    }
}

impl Model {
    /// Authenticates and authorizes an operation that the node or client `origin` has proposed. Returns the user's
    /// name, or `None` if auth is disabled or the operation is public.
    pub(super) fn admit<'a>(
        &self,
        credential: &'a Credential,
        origin: Option<NodeId>,
        op: &Op,
    ) -> Result<Option<&'a str>, KvError> {
        let users = &self.users;
        let is_public = matches!(op, Op::Auth(AuthOp::Status | AuthOp::Challenge(_)))
            || *op == Op::Range(RangeRequest::only_revision());
        if !users.is_enabled || is_public {
            return Ok(None);
        }
        let (user, is_proven) = match credential {
            Credential::Anonymous => return Err(KvError::UserEmpty),
            Credential::Certificate(user) => {
                let vouches = |origin| self.config.trusts_nodes && self.config.members.contains(&origin);
                (user.as_str(), origin.is_none_or(vouches))
            }
            Credential::Delegation(delegation) => {
                let password = users.passwords.get(delegation.user()).copied().flatten();
                let is_proven = password
                    .is_some_and(|it| users.signers.get(&delegation.to_bytes()) == Some(&it.key))
                    && origin.is_none_or(|origin| origin == delegation.origin())
                    && delegation.epoch() == users.validity.epoch
                    && delegation.expires() > users.validity.clock;
                (delegation.user(), is_proven)
            }
        };
        if !is_proven {
            return Err(KvError::InvalidAuthToken);
        }
        let may = users.has_role(user, ROOT) || self.needs(user, op).iter().all(|need| self.has(user, need));
        if may && users.passwords.contains_key(user) {
            Ok(Some(user))
        } else {
            Err(KvError::PermissionDenied)
        }
    }

    fn has(&self, user: &str, need: &Need) -> bool {
        match need {
            Need::Keys(access, keys) => self.users.permits(user, *access, keys),
            Need::Lease(_, 0) => true,
            Need::Lease(access, id) => self
                .attached(*id)
                .iter()
                .all(|key| self.users.permits(user, *access, &KeyRange::new(key, &Bytes::new()))),
            Need::Root => false,
        }
    }

    fn needs(&self, user: &str, op: &Op) -> Vec<Need> {
        let each = |access, ids: Vec<i64>| ids.into_iter().map(|id| Need::Lease(access, id)).collect();
        match op {
            Op::Range(range) => needs_of_key_op(&TxnOp::Range(range.clone())),
            Op::Put(put) => needs_of_key_op(&TxnOp::Put(put.clone())),
            Op::DeleteRange(delete) => needs_of_key_op(&TxnOp::DeleteRange(delete.clone())),
            Op::Txn(txn) => needs_of_txn(txn),
            Op::Lease(LeaseOp::Revoke(id)) => each(Access::Write, vec![*id]),
            Op::Lease(LeaseOp::KeepAlive(ids)) => each(Access::Write, ids.clone()),
            Op::Lease(LeaseOp::Show { id, keys: false })
                if self.has(user, &Need::Lease(Access::Write, *id)) =>
            {
                vec![]
            }
            Op::Lease(LeaseOp::Show { id, .. }) => each(Access::Read, vec![*id]),
            Op::Lease(LeaseOp::List) => each(Access::Read, self.leases.keys().copied().collect()),
            Op::Auth(AuthOp::Check(Action::Watch(ranges))) => {
                ranges.iter().map(|keys| Need::Keys(Access::Read, keys.clone())).collect()
            }
            Op::Auth(AuthOp::ShowUser(shown)) if shown == user => vec![],
            Op::Auth(AuthOp::ShowRole(role)) if self.users.has_role(user, role) => vec![],
            Op::PinSnapshot | Op::Auth(AuthOp::Check(Action::Snapshot))
                if self.users.has_role(user, BACKUP_ROLE) =>
            {
                vec![]
            }
            Op::OpenSession
            | Op::Lease(LeaseOp::Grant { .. })
            | Op::Alarm(AlarmOp::List)
            | Op::Auth(AuthOp::Check(Action::LogIn | Action::Inspect)) => vec![],
            _ => vec![Need::Root],
        }
    }

    pub(super) fn auth(&mut self, op: &AuthOp) -> Result<AuthResult, KvError> {
        let users = &self.users;
        let revision = users.changes + 1;
        Ok(match op {
            AuthOp::Status => {
                AuthResult::Status(AuthStatus { enabled: users.is_enabled, revision, applied: self.applied })
            }
            AuthOp::ListUsers => AuthResult::Names(users.passwords.keys().cloned().collect()),
            AuthOp::ListRoles => AuthResult::Names(users.roles.iter().cloned().collect()),
            AuthOp::ShowUser(name) => {
                require(users.passwords.contains_key(name), KvError::UserNotFound)?;
                let grants = users.grants.iter().filter(|(user, _)| user == name);
                AuthResult::Names(grants.map(|(_, role)| role.clone()).collect())
            }
            AuthOp::ShowRole(name) => {
                require(users.roles.contains(name), KvError::RoleNotFound)?;
                let all = KeyRange { key: Bytes::new(), ..KeyRange::ALL };
                let own = users.permissions.iter().filter(|((role, _), _)| role == name);
                let own = own.map(|((_, keys), access)| Permission { keys: keys.clone(), access: *access });
                let of_root = || vec![Permission { keys: all, access: Access::ReadWrite }];
                AuthResult::Permissions(if name == ROOT { of_root() } else { own.collect() })
            }
            AuthOp::Challenge(name) => {
                require(users.is_enabled, KvError::AuthNotEnabled)?;
                AuthResult::Challenge(Challenge { salt: users.salt_of(name), validity: users.validity })
            }
            change => {
                self.users.changes += u64::from(self.change_users(change)?);
                AuthResult::Done
            }
        })
    }

    /// Executes an operation on users, roles or permissions. Returns whether the operation counts as a change.
    fn change_users(&mut self, op: &AuthOp) -> Result<bool, KvError> {
        let users = &mut self.users;
        match op.clone() {
            AuthOp::Enable => {
                require(users.passwords.contains_key(ROOT), KvError::RootUserMissing)?;
                require(users.has_role(ROOT, ROOT), KvError::RootRoleMissing)?;
                users.is_enabled = true;
                return Ok(false);
            }
            AuthOp::Disable if users.is_enabled => {
                let epoch = users.validity.next_epoch(0).epoch;
                assert_ne!(epoch, users.validity.epoch, "`auth disable` ends all tokens");
                users.is_enabled = false;
                users.validity = Validity { epoch, clock: 0 };
                self.votes.values_mut().for_each(|vote| vote.time = 0);
            }
            AuthOp::AddUser { name, password } => {
                require(!name.is_empty(), KvError::UserEmpty)?;
                require(!users.passwords.contains_key(&name), KvError::UserExists)?;
                users.passwords.insert(name.clone(), password);
                self.sessions.close_all(self.owner(Some(&name)));
            }
            AuthOp::DeleteUser(name) => {
                require(!users.is_enabled || name != ROOT, KvError::InvalidAuthMgmt)?;
                require(users.passwords.remove(&name).is_some(), KvError::UserNotFound)?;
                users.grants.retain(|(user, _)| *user != name);
            }
            AuthOp::SetPassword { name, password } => {
                let known = users.passwords.get_mut(&name).ok_or(KvError::UserNotFound)?;
                *known = known.and(Some(password));
            }
            AuthOp::GrantRole { user, role } => {
                require(users.passwords.contains_key(&user), KvError::UserNotFound)?;
                require(
                    role == ROOT || role == BACKUP_ROLE || users.roles.contains(&role),
                    KvError::RoleNotFound,
                )?;
                return Ok(users.grants.insert((user, role)));
            }
            AuthOp::RevokeRole { user, role } => {
                require(!users.is_enabled || user != ROOT || role != ROOT, KvError::InvalidAuthMgmt)?;
                require(users.passwords.contains_key(&user), KvError::UserNotFound)?;
                require(users.grants.remove(&(user, role)), KvError::RoleNotGranted)?;
            }
            AuthOp::AddRole(name) => {
                require(!name.is_empty(), KvError::RoleEmpty)?;
                require(users.roles.insert(name), KvError::RoleExists)?;
            }
            AuthOp::DeleteRole(name) => {
                require(!users.is_enabled || name != ROOT, KvError::InvalidAuthMgmt)?;
                require(users.roles.remove(&name), KvError::RoleNotFound)?;
                users.grants.retain(|(_, role)| *role != name);
                users.permissions.retain(|(role, _), _| *role != name);
            }
            AuthOp::GrantPermission { role, permission } => {
                require(users.roles.contains(&role), KvError::RoleNotFound)?;
                users.permissions.insert((role, permission.keys), permission.access);
            }
            AuthOp::RevokePermission { role, keys } => {
                require(users.roles.contains(&role), KvError::RoleNotFound)?;
                require(users.permissions.remove(&(role, keys)).is_some(), KvError::PermissionNotGranted)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

pub(super) fn require(holds: bool, otherwise: KvError) -> Result<(), KvError> {
    if holds { Ok(()) } else { Err(otherwise) }
}
