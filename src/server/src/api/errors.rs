//! Converts errors to gRPC statuses with etcd's codes and texts.

use crate::availability::Obstacle;
use consensusctl_client as client;
use consensusctl_client::proto::{
    Execution, Header, Malformed, Reason, reason_of, set_leader, set_outcome, set_reason,
};
use consensusctl_core::{MembershipError, RejectReason, Rejection};
use consensusctl_kv::{ErrorClass, KvError, Response};
use consensusctl_node::NodeError;
use tonic::{Code, Status};

/// The hint in the error that a client gets when it requests a snapshot while the cluster has no quorum.
pub(crate) const WITHOUT_QUORUM: &str =
    "if the quorum is lost for good, save this node's data with `consensusctl cluster recover`";

/// The store's response and its header, or the error for the caller.
pub(crate) type ExecuteResult = Result<(Response, Header), Status>;

/// The status for a message that is not a valid request.
pub(crate) fn malformed(error: Malformed) -> Status {
    never_executed(Code::InvalidArgument, error.to_string())
}

/// The status for a request that the store refused.
pub(crate) fn store_error(error: KvError) -> Status {
    let code = match error.class() {
        ErrorClass::InvalidArgument => Code::InvalidArgument,
        ErrorClass::NotFound => Code::NotFound,
        ErrorClass::OutOfRange => Code::OutOfRange,
        ErrorClass::ResourceExhausted => Code::ResourceExhausted,
        ErrorClass::FailedPrecondition => Code::FailedPrecondition,
        ErrorClass::DataLoss => Code::DataLoss,
        ErrorClass::Unauthenticated => Code::Unauthenticated,
        ErrorClass::PermissionDenied => Code::PermissionDenied,
    };
    let mut status = Status::new(code, error.to_string());
    set_outcome(
        &mut status,
        if error.never_executed() { Execution::NeverExecuted } else { Execution::Unknown },
    );
    set_reason(&mut status, error);
    status
}

/// The error for a store response whose kind does not match the request.
///
/// This happens only if a client has used one sequence number of a session for two different commands. The second
/// command then gets the first command's response.
pub(crate) fn mismatch(other: &Response) -> Status {
    let kind = match other {
        Response::Range(_) => "a read",
        Response::Put(_) => "a put",
        Response::DeleteRange(_) => "a deletion",
        Response::Txn(_) => "a transaction",
        Response::Compact(_) => "a compaction",
        Response::OpenSession(_) => "the opening of a session",
        Response::Lease(_) => "an operation on leases",
        Response::Alarm(_) => "an operation on alarms",
        Response::Auth(_) => "an operation on users",
        Response::PinSnapshot(_) => "a copy of the state",
        Response::MembershipChange(_) => "a membership change",
    };
    Status::failed_precondition(format!(
        "this sequence number of the session was already used for {kind}: each command needs its own number"
    ))
}

/// The store's error, if that is why a call has failed.
pub(crate) fn store_error_of(status: &Status) -> Option<KvError> {
    if let Some(Reason::Store(error)) = reason_of(status) { Some(error) } else { None }
}

/// The status for a request that the node did not complete.
pub(crate) fn node_error(error: NodeError) -> Status {
    match error {
        NodeError::Rejected(rejection) => rejected(&rejection),
        NodeError::Stopped => stopped(),
    }
}

/// The status for a request to a node that has stopped. A command may have been executed.
pub(crate) fn stopped() -> Status {
    rejected(&Rejection { reason: RejectReason::Stopping, never_executed: false, leader: None })
}

/// Converts an error from a gateway's call to the cluster into the gRPC status for the gateway's caller.
pub(crate) fn client_error(error: client::Error) -> Status {
    match error {
        // Callers know etcd's texts. The client's own may have more details.
        client::Error::Refused { reason: Some(Reason::Rejected(reason)), .. } => {
            never_executed_because(reason)
        }
        client::Error::Refused { reason, message, .. } => unavailable(message, reason),
        client::Error::Unreachable { message } => unavailable(message, Some(Reason::Unreachable)),
        client::Error::Unknown { message } => {
            tracing::debug!(%message, "the outcome of a command is unknown");
            rejected(&Rejection { reason: RejectReason::TimedOut, never_executed: false, leader: None })
        }
    }
}

fn unavailable(message: String, reason: Option<Reason>) -> Status {
    let mut status = never_executed(Code::Unavailable, message);
    if let Some(reason) = reason {
        set_reason(&mut status, reason);
    }
    status
}

/// The status for a call to a server that does not keep up with the cluster.
pub(crate) fn not_keeping_up(obstacle: Obstacle) -> Status {
    unavailable(format!("this server cannot serve the call, because {obstacle}: use another one"), None)
}

/// Returns the error that makes etcd's Go client retry a write at its next endpoint.
///
/// The message must not change, because that client relies on its exact text to know that the write was not executed.
pub(crate) fn no_connection() -> Status {
    unavailable("there is no connection available".to_owned(), None)
}

/// Marks the error of a call that may have had an effect.
pub(crate) fn with_unknown_outcome(mut status: Status) -> Status {
    set_outcome(&mut status, Execution::Unknown);
    status
}

/// Whether a call may change the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// The call has no effect.
    Read,
    /// The call may have an effect, even after its deadline.
    Write,
}

/// The status for a call that reached the caller's deadline before the cluster answered. A write may still be executed.
pub(crate) fn deadline_exceeded(leaderless: bool, kind: CallKind) -> Status {
    let reason = if leaderless { RejectReason::NoLeader } else { RejectReason::TimedOut };
    rejected(&Rejection { reason, never_executed: kind == CallKind::Read, leader: None })
}

/// The status for a stream that requires a leader, while there is none.
pub(crate) fn no_leader() -> Status {
    never_executed_because(RejectReason::NoLeader)
}

/// Returns the gRPC error that refuses a new stream because the port already serves `limit` streams of this `kind`.
pub(crate) fn too_many_streams(kind: &str, limit: usize) -> Status {
    let text = format!("this port already serves {limit} {kind} streams, which is the limit");
    never_executed(Code::ResourceExhausted, text)
}

/// The status for a leadership transfer to a node that does not vote.
pub(crate) fn bad_transferee() -> Status {
    Status::failed_precondition("etcdserver: bad leader transferee")
}

/// The status for a request above the size limit.
pub(crate) fn too_large() -> Status {
    never_executed_because(RejectReason::TooLarge)
}

/// The status for a request for which there is no memory at the moment.
pub(crate) fn too_many_requests() -> Status {
    never_executed_because(RejectReason::TooManyRequests)
}

/// Translates the gRPC library's error for a message that is too large or too deeply nested into the error that clients
/// expect. Returns `None` for all other errors.
///
/// Only the text identifies these errors, because the library uses the same codes for others. The text is also the only
/// source of the two lengths in etcd's error.
pub(crate) fn invalid_message(error: &Status) -> Option<Status> {
    if error.message().ends_with("recursion limit reached") {
        return Some(store_error(KvError::TooManyOps));
    }
    if error.message().starts_with("Error decompressing: size limit") {
        let text = "grpc: received message after decompression larger than max".to_owned();
        return Some(never_executed(Code::ResourceExhausted, text));
    }
    let lengths = error.message().strip_prefix("Error, decoded message length too large: found ")?;
    let (found, limit) = lengths.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")?;
    let text = format!("grpc: received message larger than max ({found} vs. {limit})");
    let mut status = never_executed(Code::ResourceExhausted, text);
    set_reason(&mut status, RejectReason::TooLarge);
    Some(status)
}

/// The status for a call that was meant for another cluster.
pub(crate) fn other_cluster(here: u64, meant: u64) -> Status {
    let text =
        format!("this node belongs to the cluster {here:016x}, but the call is for the cluster {meant:016x}");
    never_executed(Code::FailedPrecondition, text)
}

/// Returns the gRPC code and the etcd-style error message for a request that was rejected for `reason`.
const fn etcd_error(reason: RejectReason) -> (Code, &'static str) {
    match reason {
        RejectReason::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
        RejectReason::TimedOut => (Code::Unavailable, "etcdserver: request timed out"),
        RejectReason::TooManyRequests => (Code::ResourceExhausted, "etcdserver: too many requests"),
        RejectReason::TooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
        // etcd has no error for this: there, such a write waits and times out.
        RejectReason::StorageSlow => {
            (Code::Unavailable, "etcdserver: the disk is too slow: too many writes are waiting")
        }
        // Unlike the alarm NOSPACE, this concerns one node, so clients must try another. etcd exits in this case.
        RejectReason::StorageFull => (Code::Unavailable, "etcdserver: the disk is full"),
        RejectReason::Stopping => (Code::Unavailable, "etcdserver: server stopped"),
        // Nodes repeat changes that are refused for one of the first three reasons.
        RejectReason::MembershipChange(
            MembershipError::Outdated | MembershipError::InProgress | MembershipError::NewLeader,
        ) => (Code::Unavailable, "etcdserver: the members are being changed: try again"),
        RejectReason::MembershipChange(MembershipError::NoVoters) => (
            Code::FailedPrecondition,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        RejectReason::MembershipChange(MembershipError::NoQuorum) => (
            Code::Unavailable,
            "etcdserver: unhealthy cluster: too many of the members that would vote do not respond",
        ),
        RejectReason::MembershipChange(MembershipError::Demotion) => {
            (Code::FailedPrecondition, "etcdserver: a voter cannot become a learner")
        }
        RejectReason::MembershipChange(MembershipError::RemovedId) => {
            (Code::FailedPrecondition, "etcdserver: the id of a removed member cannot be used again")
        }
    }
}

fn rejected(rejection: &Rejection) -> Status {
    let (code, text) = etcd_error(rejection.reason);
    let mut status = Status::new(code, text);
    let outcome = if rejection.never_executed { Execution::NeverExecuted } else { Execution::Unknown };
    set_outcome(&mut status, outcome);
    set_reason(&mut status, rejection.reason);
    if let Some(leader) = rejection.leader {
        set_leader(&mut status, leader);
    }
    status
}

fn never_executed_because(reason: RejectReason) -> Status {
    rejected(&Rejection { reason, never_executed: true, leader: None })
}

fn never_executed(code: Code, text: String) -> Status {
    let mut status = Status::new(code, text);
    set_outcome(&mut status, Execution::NeverExecuted);
    status
}

#[cfg(test)]
mod tests {
    use consensusctl_client::proto::{LEADER, OUTCOME, outcome_of};
    use consensusctl_core::NodeId;

    use super::*;

    #[test]
    fn a_refusal_by_the_cluster_has_the_same_status_as_on_a_node() {
        let few = "1 of 4 replicas could be reached";
        for (reason, message, code, text) in [
            (RejectReason::NoLeader.into(), "no leader", Code::Unavailable, "etcdserver: no leader"),
            (
                RejectReason::TooManyRequests.into(),
                "too many requests; 2 of 4 replicas answered",
                Code::ResourceExhausted,
                "etcdserver: too many requests",
            ),
            (Reason::Unreachable, few, Code::Unavailable, few),
        ] {
            let message = message.to_owned();
            let endpoint = "h:1".to_owned();
            let status = client_error(client::Error::Refused { reason: Some(reason), message, endpoint });
            assert_eq!((status.code(), status.message()), (code, text));
            assert_eq!(outcome_of(&status), Some(Execution::NeverExecuted));
            assert_eq!(reason_of(&status), Some(reason));
        }
    }

    #[test]
    fn an_unknown_outcome_stays_unknown() {
        let status = client_error(client::Error::Unknown { message: "0 of 4 replicas answered".to_owned() });
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: request timed out"));
        assert_eq!(outcome_of(&status), Some(Execution::Unknown));
    }

    #[test]
    fn rejections_carry_the_outcome_and_the_leader() {
        for (reason, code, text) in [
            (RejectReason::NoLeader, Code::Unavailable, "etcdserver: no leader"),
            (RejectReason::TimedOut, Code::Unavailable, "etcdserver: request timed out"),
            (RejectReason::TooManyRequests, Code::ResourceExhausted, "etcdserver: too many requests"),
            (RejectReason::TooLarge, Code::InvalidArgument, "etcdserver: request is too large"),
            (RejectReason::StorageFull, Code::Unavailable, "etcdserver: the disk is full"),
            (RejectReason::Stopping, Code::Unavailable, "etcdserver: server stopped"),
        ] {
            let rejection = Rejection { reason, never_executed: false, leader: Some(NodeId(2)) };
            let status = node_error(NodeError::Rejected(rejection));
            assert_eq!((status.code(), status.message()), (code, text));
            assert_eq!(status.metadata().get(OUTCOME).unwrap(), "unknown");
            assert_eq!(status.metadata().get(LEADER).unwrap(), "2");
        }
        let rejection = Rejection { reason: RejectReason::NoLeader, never_executed: true, leader: None };
        let status = node_error(NodeError::Rejected(rejection));
        assert_eq!(status.metadata().get(OUTCOME).unwrap(), "never-executed");
        assert!(status.metadata().get(LEADER).is_none());
    }
}
