//! [`Reason`]: why a call was refused, for programs.

use consensusctl_core::{MembershipError, RejectReason};
use consensusctl_kv::KvError;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::names::REASON;

/// Why a command was refused. The texts of errors are for people, and differ between nodes, gateways and quorum
/// clients; programs use this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The cluster did not accept the command, or did not confirm it in time.
    Rejected(RejectReason),
    /// The store refused the command.
    Store(KvError),
    /// A gateway, or a quorum client, could not reach enough nodes.
    Unreachable,
}

impl Reason {
    /// The name that gRPC metadata carries.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rejected(RejectReason::NoLeader) => "no-leader",
            Self::Rejected(RejectReason::TimedOut) => "timed-out",
            Self::Rejected(RejectReason::TooManyRequests) => "too-many-requests",
            Self::Rejected(RejectReason::TooLarge) => "request-too-large",
            Self::Rejected(RejectReason::StorageSlow) => "storage-slow",
            Self::Rejected(RejectReason::StorageFull) => "storage-full",
            Self::Rejected(RejectReason::Stopping) => "stopping",
            Self::Rejected(RejectReason::MembershipChange(MembershipError::Outdated)) => "members-outdated",
            Self::Rejected(RejectReason::MembershipChange(MembershipError::InProgress)) => {
                "members-in-progress"
            }
            Self::Rejected(RejectReason::MembershipChange(MembershipError::NoVoters)) => "members-no-voters",
            Self::Rejected(RejectReason::MembershipChange(MembershipError::NoQuorum)) => "members-no-quorum",
            Self::Rejected(RejectReason::MembershipChange(MembershipError::NewLeader)) => {
                "members-new-leader"
            }
            Self::Rejected(RejectReason::MembershipChange(MembershipError::Demotion)) => "members-demotion",
            Self::Rejected(RejectReason::MembershipChange(MembershipError::RemovedId)) => {
                "members-removed-id"
            }
            Self::Store(KvError::EmptyKey) => "empty-key",
            Self::Store(KvError::KeyNotFound) => "key-not-found",
            Self::Store(KvError::ValueProvided) => "value-provided",
            Self::Store(KvError::LeaseProvided) => "lease-provided",
            Self::Store(KvError::LeaseNotFound) => "lease-not-found",
            Self::Store(KvError::LeaseExists) => "lease-exists",
            Self::Store(KvError::LeaseTtlTooLarge) => "lease-ttl-too-large",
            Self::Store(KvError::TooManyLeases) => "too-many-leases",
            Self::Store(KvError::TooManyOps) => "too-many-operations",
            Self::Store(KvError::DuplicateKey) => "duplicate-key",
            Self::Store(KvError::Compacted) => "compacted",
            Self::Store(KvError::FutureRevision) => "future-revision",
            Self::Store(KvError::NoSpace) => "no-space",
            Self::Store(KvError::Corrupt) => "corrupt",
            Self::Store(KvError::MemberNotFound) => "member-not-found",
            Self::Store(KvError::ResultTooLarge) => "result-too-large",
            Self::Store(KvError::SlotResultsTooLarge) => "slot-results-too-large",
            Self::Store(KvError::ResultWithheld) => "result-withheld",
            Self::Store(KvError::Malformed) => "malformed-command",
            Self::Store(KvError::SessionExpired) => "session-expired",
            Self::Store(KvError::SessionReplyLost) => "session-reply-lost",
            Self::Store(KvError::SessionSequenceTooOld) => "session-sequence-too-old",
            Self::Store(KvError::RootUserMissing) => "root-user-missing",
            Self::Store(KvError::RootRoleMissing) => "root-role-missing",
            Self::Store(KvError::UserExists) => "user-exists",
            Self::Store(KvError::UserEmpty) => "user-empty",
            Self::Store(KvError::UserNotFound) => "user-not-found",
            Self::Store(KvError::RoleExists) => "role-exists",
            Self::Store(KvError::RoleEmpty) => "role-empty",
            Self::Store(KvError::RoleNotFound) => "role-not-found",
            Self::Store(KvError::AuthFailed) => "authentication-failed",
            Self::Store(KvError::PermissionDenied) => "permission-denied",
            Self::Store(KvError::RoleNotGranted) => "role-not-granted",
            Self::Store(KvError::PermissionNotGranted) => "permission-not-granted",
            Self::Store(KvError::AuthNotEnabled) => "authentication-not-enabled",
            Self::Store(KvError::InvalidAuthToken) => "invalid-token",
            Self::Store(KvError::InvalidAuthMgmt) => "invalid-auth-management",
            Self::Store(KvError::TooManyUsers) => "too-many-users",
            Self::Unreachable => "cluster-unreachable",
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        let rejected = RejectReason::ALL.into_iter().map(Self::Rejected);
        rejected.chain(KvError::ALL.into_iter().map(Self::Store)).chain([Self::Unreachable])
    }
}

impl From<RejectReason> for Reason {
    fn from(reason: RejectReason) -> Self {
        Self::Rejected(reason)
    }
}

impl From<KvError> for Reason {
    fn from(error: KvError) -> Self {
        Self::Store(error)
    }
}

/// Adds the reason to an error.
pub fn set_reason(status: &mut Status, reason: impl Into<Reason>) {
    status.metadata_mut().insert(REASON, MetadataValue::from_static(reason.into().name()));
}

/// The reason for an error; `None` if the error has no reason that this version knows.
pub fn reason_of(status: &Status) -> Option<Reason> {
    let name = status.metadata().get(REASON)?.to_str().ok()?;
    Reason::all().find(|reason| reason.name() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_its_reason() {
        for reason in Reason::all() {
            let mut status = Status::unavailable("text");
            set_reason(&mut status, reason);
            assert_eq!(reason_of(&status), Some(reason));
        }
        assert_eq!(reason_of(&Status::unavailable("no-leader")), None);
    }
}
