//! The audit log: who has changed what, and who has failed to log in.
//!
//! Every node logs an administrative command when it executes it, with the user. Only the port that has received it knows the
//! caller's address, and logs that as a request. Clients that have a key use no port.

use std::fmt::Display;
use std::sync::LazyLock;

use consensusctl_core::{Decode as _, Index, NodeId, Proposal};
use consensusctl_kv::{AuthResult, KvError, Op, Payload, Reply, Response};
use consensusctl_net::log_throttle::LogBudget;

use super::{AUDIT, printable};

static LOGINS: LazyLock<LogBudget> = LazyLock::new(LogBudget::default);
static REQUESTS: LazyLock<LogBudget> = LazyLock::new(LogBudget::default);
/// The rate limit for audit lines about actions that any client may repeat at will. It is a separate limit, so that
/// such lines cannot suppress lines about changed permissions.
static ROUTINE: LazyLock<LogBudget> = LazyLock::new(LogBudget::default);

/// Records in the audit log that `client` requested the operation `what`. Such entries are rate-limited.
///
/// The entry does not imply success, because the store may still refuse the operation.
pub(crate) fn requested(what: &str, client: &str) {
    if let Some(left_out) = REQUESTS.admit() {
        tracing::info!(target: AUDIT, client, left_out = (left_out > 0).then_some(left_out), "requested: {what}");
    }
}

/// Logs that a caller was authorized for an action that does not go through the store, such as downloading a snapshot.
pub(crate) fn allowed(what: impl Display, client: &str) {
    tracing::info!(target: AUDIT, client, "allowed: {}", printable(what.to_string().as_bytes()));
}

pub(crate) fn failed_login(user: Option<&str>, client: &str) {
    if let Some(left_out) = LOGINS.admit() {
        let user = user.map(|user| printable(user.as_bytes()));
        tracing::warn!(target: AUDIT, user, client, left_out = (left_out > 0).then_some(left_out), "failed login");
    }
}

/// Logs a command if it was administrative. Commands on keys are not even decoded.
pub(crate) fn executed(index: Index, proposal: &Proposal, reply: &Reply) {
    let origin = proposal.id.origin;
    let is_of_interest = match reply {
        Ok(Response::Auth(response)) => response.result == AuthResult::Done,
        Ok(
            Response::Compact(_)
            | Response::Alarm(_)
            | Response::PinSnapshot(_)
            | Response::MembershipChange(_),
        ) => true,
        Ok(_) => false,
        Err(error) => *error == KvError::InvalidAuthToken && origin >= NodeId::FIRST_CLIENT,
    };
    let (what, user, is_routine) = match is_of_interest.then(|| Payload::from_bytes(proposal.command.clone()))
    {
        Some(Ok(Payload::Client(credential, _))) if reply.is_err() => {
            return failed_login(credential.user(), &name_of(origin));
        }
        Some(Ok(Payload::Client(credential, command))) => (
            command.op.administration(),
            credential.user().map(|it| printable(it.as_bytes())),
            !matches!(command.op, Op::Auth(_) | Op::Configure(_)),
        ),
        Some(Ok(change @ Payload::MembershipChange(_))) => (Some(change.to_string()), None, false),
        _ => return,
    };
    if let Some(what) = what
        && let Some(left_out) = if is_routine { ROUTINE.admit() } else { Some(0) }
    {
        let left_out = (left_out > 0).then_some(left_out);
        tracing::info!(target: AUDIT, user, origin = name_of(origin), index = index.0, left_out, "executed: {what}");
    }
}

/// Formats the id of a command's proposer for the audit log.
pub(crate) fn name_of(origin: NodeId) -> String {
    match origin {
        NodeId::OPERATOR => "the operator".to_owned(),
        _ if origin >= NodeId::FIRST_CLIENT => format!("client {origin}"),
        _ => format!("node {origin}"),
    }
}
