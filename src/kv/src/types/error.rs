//! Errors of commands.

use consensusctl_core::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::auth::MAX_AUTH_BYTES;
use super::response::MAX_RESULT_BYTES;

/// Why a command is refused. If etcd has the same error, the text is exactly etcd's, because clients compare it.
///
/// A refused command changes nothing. If a session error refuses a retry, an earlier attempt may have been executed,
/// see [`never_executed`](Self::never_executed).
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    thiserror::Error,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum KvError {
    /// A key is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` was set for a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// `ignore_value` was set, but there is a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` was set, but there is a lease.
    #[error("etcdserver: lease is provided")]
    #[codec(tag = 12)]
    LeaseProvided,
    /// There is no such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A new lease has the id of an existing lease.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The time to live of a new lease exceeds the limit.
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// There are too many leases.
    #[error(
        "this caller has no room among the leases that all users share: revoke some, let them expire, or raise the quota"
    )]
    TooManyLeases,
    /// A transaction has too many comparisons or operations, or is nested too deeply.
    #[error("etcdserver: too many operations in txn request")]
    #[codec(tag = 3)]
    TooManyOps,
    /// A transaction could put a key twice, or put and delete it.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The revision was compacted.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The store has reached its quota; see [`AlarmKind::NoSpace`](crate::AlarmKind::NoSpace).
    #[error("etcdserver: mvcc: database space exceeded")]
    #[codec(tag = 17)]
    NoSpace,
    /// Acknowledged writes may be lost; see [`AlarmKind::Corrupt`](crate::AlarmKind::Corrupt).
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// An alarm concerns a node that does not exist.
    #[error("etcdserver: member not found")]
    MemberNotFound,
    /// The result exceeds the size limit.
    #[error(
        "the result exceeds the limit of {MIB} MiB, the quota or the server's memory, so nothing was changed; request fewer keys or only the keys, or raise these limits",
        MIB = MAX_RESULT_BYTES >> 20
    )]
    #[codec(tag = 11)]
    ResultTooLarge,
    /// The result does not fit into the remaining space. Under BFT, the results of all commands in a slot share one
    /// size limit.
    #[error("too many large results at the same time, so nothing was changed; try again")]
    #[codec(tag = 36)]
    SlotResultsTooLarge,
    /// The bytes cannot be decoded as a command.
    #[error("the command cannot be decoded: it comes from another version or was damaged in transit")]
    #[codec(tag = 7)]
    Malformed,
    /// The session is unknown. It was never opened, belongs to someone else, or has expired because others were opened.
    #[error(
        "the session has expired or was never opened, so this attempt was not executed; open a new session"
    )]
    SessionExpired,
    /// The command was executed earlier, and its reply is no longer kept.
    #[error("this command was executed earlier in the session, but its reply is no longer kept")]
    SessionReplyLost,
    /// The sequence number is behind the session's window.
    #[error("the sequence number is too old for its session: it is unknown whether the command was executed")]
    SessionSequenceTooOld,
    /// Auth cannot be enabled without a user `root`.
    #[error("etcdserver: root user does not exist")]
    #[codec(tag = 20)]
    RootUserMissing,
    /// The user `root` does not have the role `root`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// A new user has the name of an existing user.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The name of a user is missing, or the caller is unauthenticated.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// There is no such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A new role has the name of an existing role.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// The name of a role is missing.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// There is no such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The name or the password is wrong.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// The caller may not do this.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// Nobody can log in, because auth is disabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// The credential is not valid, for example because the password has changed.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// The user `root` and its role cannot be removed while auth is enabled.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthMgmt,
    /// There are too many users, roles and permissions.
    #[error("users, roles and permissions would take more than {KIB} KiB, which is the limit", KIB = MAX_AUTH_BYTES >> 10)]
    TooManyUsers,
    /// The request was executed, but its result is too large for the quota, or for the memory of a node or gateway.
    #[error(
        "the request was executed, but its result, alone or with those of concurrent calls, is too large: request \
         fewer keys, or raise quota_bytes or call_memory_bytes"
    )]
    #[codec(tag = 37)]
    ResultWithheld,
}

/// The kind of an error. Each corresponds to a gRPC status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorClass {
    /// The request is invalid in any state.
    InvalidArgument,
    /// A lease or node does not exist.
    NotFound,
    /// A revision is no longer kept or does not exist yet, or a number is too large.
    OutOfRange,
    /// There is no space, or the answer would be too large.
    ResourceExhausted,
    /// Data may be lost.
    DataLoss,
    /// The request cannot be served in this state, and retrying does not help.
    FailedPrecondition,
    /// The caller is not authenticated.
    Unauthenticated,
    /// The caller may not do this.
    PermissionDenied,
}

impl KvError {
    /// All errors.
    pub const ALL: [Self; 38] = [
        Self::EmptyKey,
        Self::KeyNotFound,
        Self::ValueProvided,
        Self::LeaseProvided,
        Self::LeaseNotFound,
        Self::LeaseExists,
        Self::LeaseTtlTooLarge,
        Self::TooManyLeases,
        Self::TooManyOps,
        Self::DuplicateKey,
        Self::Compacted,
        Self::FutureRevision,
        Self::NoSpace,
        Self::Corrupt,
        Self::MemberNotFound,
        Self::ResultTooLarge,
        Self::SlotResultsTooLarge,
        Self::Malformed,
        Self::SessionExpired,
        Self::SessionReplyLost,
        Self::SessionSequenceTooOld,
        Self::RootUserMissing,
        Self::RootRoleMissing,
        Self::UserExists,
        Self::UserEmpty,
        Self::UserNotFound,
        Self::RoleExists,
        Self::RoleEmpty,
        Self::RoleNotFound,
        Self::AuthFailed,
        Self::PermissionDenied,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
        Self::AuthNotEnabled,
        Self::InvalidAuthToken,
        Self::InvalidAuthMgmt,
        Self::TooManyUsers,
        Self::ResultWithheld,
    ];

    /// The kind of the error.
    pub fn class(self) -> ErrorClass {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::Malformed
            | Self::UserEmpty
            | Self::RoleEmpty
            | Self::AuthFailed
            | Self::InvalidAuthMgmt => ErrorClass::InvalidArgument,
            Self::LeaseNotFound | Self::MemberNotFound => ErrorClass::NotFound,
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => ErrorClass::OutOfRange,
            Self::NoSpace
            | Self::ResultTooLarge
            | Self::SlotResultsTooLarge
            | Self::TooManyLeases
            | Self::TooManyUsers => ErrorClass::ResourceExhausted,
            Self::PermissionDenied => ErrorClass::PermissionDenied,
            Self::InvalidAuthToken => ErrorClass::Unauthenticated,
            Self::Corrupt => ErrorClass::DataLoss,
            Self::LeaseExists
            | Self::ResultWithheld
            | Self::SessionExpired
            | Self::SessionReplyLost
            | Self::SessionSequenceTooOld
            | Self::RootUserMissing
            | Self::RootRoleMissing
            | Self::UserExists
            | Self::UserNotFound
            | Self::RoleExists
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::AuthNotEnabled => ErrorClass::FailedPrecondition,
        }
    }

    /// Whether the caller failed authentication or authorization. Both are checked before the reply cache, so a denial
    /// says nothing about earlier attempts of a command.
    pub fn is_denial(self) -> bool {
        matches!(self, Self::UserEmpty | Self::InvalidAuthToken | Self::PermissionDenied)
    }

    /// Whether this error guarantees that the command was not executed.
    ///
    /// If the command was retried, the guarantee extends to all earlier attempts, unless the error is a
    /// [denial](Self::is_denial).
    pub fn never_executed(self) -> bool {
        !matches!(
            self,
            Self::SessionExpired
                | Self::SessionReplyLost
                | Self::SessionSequenceTooOld
                | Self::ResultWithheld
        )
    }
}
