//! The requests and results of etcd's `Auth`.

use consensusctl_core::{Decode, Encode, Index, SecretKey};

use super::interval::KeyRange;
use crate::hash::{Domain, Hasher};

/// The name of the superuser, and of the role that grants all permissions, as in etcd.
pub const ROOT: &str = "root";

/// The name of the role that may save backups. Like [`ROOT`], this role need not be created.
///
/// The name starts with `consensusctl-` so that it does not accidentally match a role that users have already defined.
pub const BACKUP_ROLE: &str = "consensusctl-backup";

/// The maximum total size of all users, roles and permissions, in bytes.
///
/// The size is limited because they are all stored in the first piece of a snapshot.
pub const MAX_AUTH_BYTES: usize = 512 << 10;

/// The replicated state that decides which tokens are valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Validity {
    /// Only tokens of this epoch are valid. The epoch changes with `auth disable`, and when a backup is restored.
    pub epoch: u64,
    /// The cluster's clock, in seconds since 1970. The clock advances in steps, and only while auth is enabled.
    pub clock: u64,
}

impl Validity {
    /// Returns the validity for a new token epoch, in which all existing tokens are invalid.
    ///
    /// `salt` is hashed into the epoch number, so that clusters with the same history can get different epochs.
    pub(crate) fn next_epoch(self, salt: u64) -> Self {
        Self { epoch: Hasher::new(Domain::TokenEpoch).u64(self.epoch).u64(salt).number(), clock: 0 }
    }
}

/// What a user needs to know in order to make a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Challenge {
    /// The salt of the user's password.
    pub salt: [u8; 16],
    /// Which tokens are valid.
    pub validity: Validity,
}

/// What the store keeps of a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Password {
    /// The salt, which makes equal passwords give different keys.
    pub salt: [u8; 16],
    /// The public key that belongs to the password and the salt.
    pub key: [u8; 32],
}

impl Password {
    /// Creates the stored form of a password, which consists of `salt` and a public key.
    ///
    /// `key` is the private key that was derived from the password.
    pub fn new(salt: [u8; 16], key: &SecretKey) -> Self {
        Self { salt, key: key.public().to_bytes() }
    }
}

/// A user's password, together with how the user's key is derived from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum StoredPassword {
    /// The user is known only by a certificate.
    #[default]
    None,
    /// The password was set in this store.
    Argon2(Password),
    /// The password was set in etcd.
    Bcrypt {
        /// The salt of etcd's hash, and the public key that belongs to the hash.
        password: Password,
        /// The binary logarithm of bcrypt's number of rounds.
        cost: u8,
    },
}

/// How a password becomes a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyDerivation {
    /// With Argon2id.
    Argon2,
    /// From the password's bcrypt hash.
    Bcrypt {
        /// The binary logarithm of bcrypt's number of rounds.
        cost: u8,
    },
}

/// What a command does with users, roles and permissions.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum AuthOp {
    /// Enables auth: from now on, every request is authorized. There must be a user `root` with the role `root`.
    Enable,
    /// Disables auth, and invalidates all tokens.
    Disable,
    /// Reads whether auth is enabled.
    Status,
    /// Creates a user, without a password if they are known only by a certificate.
    #[codec(option_in_tag)]
    AddUser { name: String, password: Option<Password> },
    /// Deletes a user.
    DeleteUser(String),
    /// Replaces a user's password, which makes all their tokens invalid.
    SetPassword { name: String, password: Password },
    /// Reads the roles of a user.
    ShowUser(String),
    /// Reads the names of all users.
    ListUsers,
    /// Gives a role to a user.
    GrantRole { user: String, role: String },
    /// Revokes a user's role.
    RevokeRole { user: String, role: String },
    /// Creates a role.
    AddRole(String),
    /// Deletes a role, and takes it from all users.
    DeleteRole(String),
    /// Reads the permissions of a role.
    ShowRole(String),
    /// Reads the names of all roles.
    ListRoles,
    /// Gives a permission to a role. Replaces the role's permission for the same keys.
    GrantPermission { role: String, permission: Permission },
    /// Revokes the permission of a role for exactly these keys.
    RevokePermission { role: String, keys: KeyRange },
    /// Reads the login challenge for the named user.
    ///
    /// Unknown names also get a challenge, so that the answer does not reveal which users exist.
    Challenge(String),
    /// Checks that the caller is authorized for an [`Action`], which a server performs without a command in the log.
    Check(Action),
}

/// An action that needs a permission check, but that a server performs itself instead of executing a command in the
/// store.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Action {
    /// Logging in with a credential.
    LogIn,
    /// Serving a watch on the given key ranges.
    Watch(Vec<KeyRange>),
    /// Reading the server's status or the list of cluster members.
    Inspect,
    /// Hashes the server's data.
    Hash,
    /// Sends the server's whole state.
    #[codec(tag = 6)]
    Snapshot,
    /// Defragments, transfers leadership, or begins a membership change.
    #[codec(tag = 4)]
    Administer,
    /// Deriving a key from a new password, which is computationally expensive.
    SetPassword,
}

impl Action {
    /// Whether the action changes nothing.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::LogIn | Self::Watch(_) | Self::Inspect | Self::Hash | Self::Snapshot => true,
            Self::Administer | Self::SetPassword => false,
        }
    }
}

impl AuthOp {
    /// Whether the operation cannot change anything.
    pub fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::Status
                | Self::ShowUser(_)
                | Self::ListUsers
                | Self::ShowRole(_)
                | Self::ListRoles
                | Self::Challenge(_)
                | Self::Check(_)
        )
    }
}

/// What a role may do with some keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Permission {
    /// The keys, selected as in [`RangeRequest`](crate::RangeRequest).
    pub keys: KeyRange,
    /// What is allowed.
    pub access: Access,
}

/// Whether keys may be read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Access {
    /// The keys may be read.
    Read,
    /// The keys may be written and deleted.
    Write,
    /// The keys may be read, written and deleted.
    ReadWrite,
}

impl Access {
    /// Whether this access allows everything that `wanted` allows.
    pub(crate) fn includes(self, wanted: Self) -> bool {
        self == wanted || self == Self::ReadWrite
    }
}

/// The result of an operation on users, roles and permissions.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum AuthResult {
    /// The change is done, or the check has succeeded.
    Done,
    /// Whether auth is enabled.
    Status(AuthStatus),
    /// The names of users or roles, in order.
    Names(Vec<String>),
    /// The permissions of a role, in the order of keys.
    Permissions(Vec<Permission>),
    /// The data that a user needs to create a login token.
    Challenge(Challenge),
    /// The data that a user needs to create a login token if the user's
    /// [password is from etcd](StoredPassword::Bcrypt). The number is bcrypt's cost.
    BcryptChallenge(Challenge, u8),
}

/// Whether authentication is enabled, together with the auth revision and the log index at which this was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct AuthStatus {
    /// Whether requests are authenticated and authorized.
    pub enabled: bool,
    /// How often users, roles and permissions have changed.
    pub revision: u64,
    /// The last index that the store had applied.
    pub applied: Index,
}

impl AuthStatus {
    /// A number that grows with each change to users, roles or permissions. Unlike `revision`, it also grows when auth
    /// is enabled.
    pub fn version(&self) -> u64 {
        2 * self.revision + u64::from(self.enabled)
    }
}

impl AuthResult {
    /// The login challenge in this result, and how the user's key is derived; `None` for any other result.
    pub fn challenge(&self) -> Option<(Challenge, KeyDerivation)> {
        match *self {
            Self::Challenge(challenge) => Some((challenge, KeyDerivation::Argon2)),
            Self::BcryptChallenge(challenge, cost) => Some((challenge, KeyDerivation::Bcrypt { cost })),
            _ => None,
        }
    }

    /// The maximum size of the result in any encoding, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Done | Self::Status(_) | Self::Challenge(_) | Self::BcryptChallenge(..) => 48,
            Self::Names(names) => names.iter().map(|name| 8 + name.len()).sum(),
            Self::Permissions(permissions) => {
                let bytes = |keys: &KeyRange| 24 + keys.key.len() + keys.range_end.len();
                permissions.iter().map(|permission| bytes(&permission.keys)).sum()
            }
        }
    }
}
