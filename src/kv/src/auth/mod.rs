//! [`Auth`]: users, roles and permissions, as in etcd.
//!
//! Users have roles, and roles have permissions for keys. While auth is enabled, [`authorize`](authorize::authorize)
//! checks every command when it is executed, so a revoked permission ends at the same log index on every replica.

pub(crate) mod authorize;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::{Decode, Digest, Encode, Index};

use crate::hash::{Domain, Hasher};
use crate::mvcc::lease::Grantee;
use crate::types::auth::{
    Access, AuthOp, AuthResult, AuthStatus, BACKUP_ROLE, Challenge, MAX_AUTH_BYTES, Password, Permission,
    ROOT, StoredPassword, Validity,
};
use crate::types::error::KvError;
use crate::types::interval::{Interval, KeyRange, KeySet};

/// Users, roles and permissions.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Auth {
    /// Whether requests are authenticated and authorized.
    pub enabled: bool,
    /// The number of changes to users, roles and permissions. As in etcd, the count starts at 1.
    pub revision: u64,
    /// The users, by name.
    pub users: BTreeMap<String, UserAccount>,
    /// The permissions of each role, by the role's name.
    pub roles: BTreeMap<String, RolePermissions>,
}

/// What the store knows about a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct UserAccount {
    /// What the store keeps of the user's password.
    pub password: StoredPassword,
    /// The names of the user's roles.
    pub roles: BTreeSet<String>,
}

/// The permissions of a role, by key and end of the range.
type RolePermissions = BTreeMap<KeyRange, Access>;

impl Default for Auth {
    fn default() -> Self {
        Self { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl Auth {
    /// The auth status, given that `applied` is the last slot executed.
    pub(crate) fn status(&self, applied: Index) -> AuthStatus {
        AuthStatus { enabled: self.enabled, revision: self.revision, applied }
    }

    /// The password of a user; `None` if the user does not exist or has no password.
    pub(crate) fn password_of(&self, name: &str) -> Option<Password> {
        match self.users.get(name)?.password {
            StoredPassword::None => None,
            StoredPassword::Argon2(password) | StoredPassword::Bcrypt { password, .. } => Some(password),
        }
    }

    /// The roles of a user, if there is such a user.
    pub(crate) fn roles_of(&self, name: &str) -> Option<&BTreeSet<String>> {
        self.users.get(name).map(|user| &user.roles)
    }

    /// The keys for which these roles together grant `access`.
    pub(crate) fn keys_of(&self, roles: &BTreeSet<String>, access: Access) -> KeySet<'_> {
        let permissions = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let granted = permissions.filter(|(_, granted)| granted.includes(access));
        granted.map(|(keys, _)| Interval::new(&keys.key, &keys.range_end)).collect()
    }

    /// Identifies a user as the owner of sessions. The digest changes with the user's password.
    pub(crate) fn owner(&self, name: &str) -> Digest {
        let salt = self.password_of(name).map_or([0; 16], |password| password.salt);
        Hasher::new(Domain::Owner).bytes(&salt).bytes(name.as_bytes()).finish()
    }

    /// Returns the [`Grantee`] that limits how many leases the user may hold. `None` for an unknown user, and for a
    /// user with the role `root`, who has no individual limit.
    pub(crate) fn grantee(&self, name: &str) -> Option<Grantee> {
        let roles = self.roles_of(name).filter(|roles| !roles.contains(ROOT))?;
        let mut permissions = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let may_write = permissions.any(|(_, access)| access.includes(Access::Write));
        Some(Grantee::new(name, may_write))
    }

    /// Executes an operation that may modify the auth state, such as users and roles. Increments the auth revision if
    /// it does.
    pub(crate) fn execute(&mut self, op: &AuthOp) -> Result<AuthResult, KvError> {
        let before = self.clone();
        if !self.change(op)? {
            return Ok(AuthResult::Done);
        }
        if self.to_bytes().len() > MAX_AUTH_BYTES {
            *self = before;
            return Err(KvError::TooManyUsers);
        }
        self.revision += 1;
        Ok(AuthResult::Done)
    }

    /// Executes a change to users, roles or permissions, and returns whether anything has changed. The checks are in
    /// etcd's order, so that the first error is the same.
    fn change(&mut self, op: &AuthOp) -> Result<bool, KvError> {
        let enabled = self.enabled;
        let protects = |user: &str, role: &str| enabled && (user, role) == (ROOT, ROOT);
        match op {
            AuthOp::Enable => {
                let root = self.users.get(ROOT).ok_or(KvError::RootUserMissing)?;
                if !root.roles.contains(ROOT) {
                    return Err(KvError::RootRoleMissing);
                }
                // As in etcd, this is not a change of the users and roles.
                self.enabled = true;
                return Ok(false);
            }
            AuthOp::Disable => return Ok(std::mem::replace(&mut self.enabled, false)),
            AuthOp::AddUser { name, password } => {
                if name.is_empty() {
                    return Err(KvError::UserEmpty);
                }
                if self.users.contains_key(name) {
                    return Err(KvError::UserExists);
                }
                let password = password.map_or(StoredPassword::None, StoredPassword::Argon2);
                self.users.insert(name.clone(), UserAccount { password, roles: BTreeSet::new() });
            }
            AuthOp::DeleteUser(name) if protects(name, ROOT) => return Err(KvError::InvalidAuthMgmt),
            AuthOp::DeleteUser(name) => {
                self.users.remove(name).ok_or(KvError::UserNotFound)?;
            }
            AuthOp::SetPassword { name, password } => {
                let user = self.user(name)?;
                // A user who is known by a certificate has no password.
                if user.password != StoredPassword::None {
                    user.password = StoredPassword::Argon2(*password);
                }
            }
            AuthOp::GrantRole { user, role } => {
                if !self.users.contains_key(user) {
                    return Err(KvError::UserNotFound);
                }
                if role != ROOT && role != BACKUP_ROLE && !self.roles.contains_key(role) {
                    return Err(KvError::RoleNotFound);
                }
                return Ok(self.user(user)?.roles.insert(role.clone()));
            }
            AuthOp::RevokeRole { user, role } if protects(user, role) => {
                return Err(KvError::InvalidAuthMgmt);
            }
            AuthOp::RevokeRole { user, role } => {
                if !self.user(user)?.roles.remove(role) {
                    return Err(KvError::RoleNotGranted);
                }
            }
            AuthOp::AddRole(name) => {
                if name.is_empty() {
                    return Err(KvError::RoleEmpty);
                }
                if self.roles.contains_key(name) {
                    return Err(KvError::RoleExists);
                }
                self.roles.insert(name.clone(), RolePermissions::new());
            }
            AuthOp::DeleteRole(name) if protects(ROOT, name) => return Err(KvError::InvalidAuthMgmt),
            AuthOp::DeleteRole(name) => {
                self.roles.remove(name).ok_or(KvError::RoleNotFound)?;
                self.users.values_mut().for_each(|user| {
                    user.roles.remove(name);
                });
            }
            AuthOp::GrantPermission { role, permission: Permission { keys, access } } => {
                self.roles.get_mut(role).ok_or(KvError::RoleNotFound)?.insert(keys.clone(), *access);
            }
            AuthOp::RevokePermission { role, keys } => {
                let permissions = self.roles.get_mut(role).ok_or(KvError::RoleNotFound)?;
                permissions.remove(keys).ok_or(KvError::PermissionNotGranted)?;
            }
            AuthOp::Status
            | AuthOp::ShowUser(_)
            | AuthOp::ListUsers
            | AuthOp::ShowRole(_)
            | AuthOp::ListRoles
            | AuthOp::Challenge(_)
            | AuthOp::Check(_) => return Ok(false),
        }
        Ok(true)
    }

    fn user(&mut self, name: &str) -> Result<&mut UserAccount, KvError> {
        self.users.get_mut(name).ok_or(KvError::UserNotFound)
    }

    /// Answers an operation that does not write.
    pub(crate) fn read(
        &self,
        op: &AuthOp,
        applied: Index,
        validity: Validity,
    ) -> Result<AuthResult, KvError> {
        let names = |names: Vec<&String>| AuthResult::Names(names.into_iter().cloned().collect());
        Ok(match op {
            AuthOp::Status => AuthResult::Status(self.status(applied)),
            AuthOp::ShowUser(name) => {
                names(self.users.get(name).ok_or(KvError::UserNotFound)?.roles.iter().collect())
            }
            AuthOp::ListUsers => names(self.users.keys().collect()),
            AuthOp::ListRoles => names(self.roles.keys().collect()),
            AuthOp::ShowRole(name) => {
                let role = self.roles.get(name).ok_or(KvError::RoleNotFound)?;
                let of =
                    |(keys, access): (&KeyRange, &Access)| Permission { keys: keys.clone(), access: *access };
                AuthResult::Permissions(if name == ROOT {
                    let keys = KeyRange { key: Bytes::new(), range_end: Bytes::from_static(b"\0") };
                    vec![Permission { keys, access: Access::ReadWrite }]
                } else {
                    role.iter().map(of).collect()
                })
            }
            AuthOp::Challenge(_) if !self.enabled => return Err(KvError::AuthNotEnabled),
            AuthOp::Challenge(name) => {
                // Anyone may ask, so nothing in the answer may depend on a password: it would let them test guesses
                // offline.
                let salt = self.password_of(name).map_or([0; 16], |known| known.salt);
                let challenge = Challenge { salt, validity };
                match self.users.get(name).map(|user| user.password) {
                    Some(StoredPassword::Bcrypt { cost, .. }) => AuthResult::BcryptChallenge(challenge, cost),
                    _ => AuthResult::Challenge(challenge),
                }
            }
            _ => AuthResult::Done,
        })
    }
}
