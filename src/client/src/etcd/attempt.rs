//! One call, and its attempts on several nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use consensusctl_core::{Backoff, NodeId, RejectReason};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Response, Status};

use super::endpoint::{Connection, Endpoint, connection_failed, never_sent, text_of};
use crate::Error;
use crate::login::Login;
use crate::proto::{Execution, Reason, leader_of, outcome_of, reason_of};

/// The pause after each round without success. An election takes a few hundred milliseconds, and the client should not
/// wait much longer.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(10), limit: Duration::from_millis(100) };

/// No further attempt starts with less time than this left. It would end without an answer, and so make an outcome
/// unknown that was clear before.
const ATTEMPT_MIN: Duration = Duration::from_millis(20);

/// The longest time that a call or an attempt may take, so that deadlines do not overflow.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// The nodes of a cluster, and which one to try first.
#[derive(Debug)]
pub(crate) struct Nodes {
    endpoints: Vec<Endpoint>,
    /// The id of the node at each endpoint; zero while it is unknown.
    ids: Vec<AtomicU64>,
    preferred: AtomicUsize,
}

/// When a call may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// After any failure: the call changes nothing that matters.
    Always,
    /// After any failure: the call is a write that is executed once however often it is sent.
    InSession,
    /// Only while no earlier attempt can have been executed.
    IfNotExecuted,
}

/// How long a call may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// When the call ends.
    pub(crate) deadline: Instant,
    /// How long the first attempt may take, if there can be a second one. After an attempt without an answer, the next
    /// one may take twice as long.
    pub(crate) attempt: Duration,
}

/// How an attempt failed.
pub(crate) enum AttemptFailure {
    /// The request was refused, and every node would refuse it.
    Final,
    /// The request had no effect. Another node may execute it, or the same one later.
    NotExecuted,
    /// There was no connection to the node.
    NotConnected,
    /// The request may have been executed, or may be later.
    Unknown,
}

/// The failed attempts of a call so far.
#[derive(Default)]
struct FailedAttempts {
    maybe_executed: Option<String>,
    refused: Option<Error>,
    not_connected: BTreeMap<String, String>,
}

impl Nodes {
    /// The nodes at these endpoints. The first one is tried first.
    pub(crate) fn new(endpoints: Vec<Endpoint>) -> Self {
        let ids = endpoints.iter().map(|_| AtomicU64::new(0)).collect();
        Self { endpoints, ids, preferred: AtomicUsize::new(0) }
    }

    /// The same nodes and connections, for calls with this proof of who makes them.
    pub(crate) fn with_login(&self, login: &Login) -> Self {
        let nodes = Self::new(self.endpoints.iter().map(|endpoint| endpoint.with_login(login)).collect());
        let ids = self.ids.iter().map(|id| AtomicU64::new(id.load(Ordering::Relaxed))).collect();
        Self { ids, preferred: AtomicUsize::new(self.preferred()), ..nodes }
    }

    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// The endpoint that is tried first.
    pub(crate) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed)
    }

    /// Remembers the id of the node at an endpoint.
    pub(crate) fn learn(&self, endpoint: usize, id: NodeId) {
        self.ids[endpoint].store(id.0, Ordering::Relaxed);
    }

    /// Tries this endpoint first from now on.
    pub(crate) fn prefer(&self, endpoint: usize) {
        self.preferred.store(endpoint, Ordering::Relaxed);
    }

    /// Sends a call to one node after another, until one executes or refuses it, or the time is up.
    pub(crate) async fn call<T, F>(
        &self,
        retry: Retry,
        timeouts: Timeouts,
        send: impl Fn(Connection) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut failed = FailedAttempts::default();
        let mut attempt = timeouts.attempt;
        let mut rounds = 0;
        let mut at = self.preferred();
        for tried in 1.. {
            let endpoint = &self.endpoints[at];
            // If no attempt can follow an unanswered one, it gets all the remaining time.
            let ends = match retry {
                Retry::Always | Retry::InSession => timeouts.deadline.min(Instant::now() + attempt),
                Retry::IfNotExecuted => timeouts.deadline,
            };
            let status = match timeout_at(ends, Box::pin(send(endpoint.connection()))).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => Some(status),
                Err(_) => None,
            };
            let failure = status.as_ref().map_or(AttemptFailure::Unknown, classify);
            if let (AttemptFailure::Final, Some(status)) = (&failure, &status) {
                return Err(failed.into_final_error(retry, endpoint, status));
            }
            failed.record(&failure, endpoint, status.as_ref());
            at = self.move_on(at, status.as_ref().and_then(leader_of));
            let mut next = Instant::now();
            if tried % self.endpoints.len() == 0 {
                next += BACKOFF.delay(rounds);
                rounds += 1;
            }
            if failed.forbid(retry) || next + ATTEMPT_MIN > timeouts.deadline {
                break;
            }
            if status.is_none() {
                // The node may only be slow, so the next one gets more time.
                attempt = attempt.saturating_mul(2).min(MAX_TIMEOUT);
            }
            sleep_until(next).await;
        }
        Err(failed.into_error())
    }

    /// Chooses the endpoint to try after `from`: the leader's if it is known and a different one, otherwise the next.
    fn move_on(&self, from: usize, leader: Option<NodeId>) -> usize {
        let led =
            leader.and_then(|id| self.ids.iter().position(|known| known.load(Ordering::Relaxed) == id.0));
        let next = led.filter(|&index| index != from).unwrap_or((from + 1) % self.endpoints.len());
        // Only if no other call has moved on already. Otherwise, calls that fail together would skip working nodes.
        let _ = self.preferred.compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
        next
    }
}

/// What an error says about the execution of the call.
pub(crate) fn classify(status: &Status) -> AttemptFailure {
    if never_sent(status) {
        return AttemptFailure::NotConnected;
    }
    if connection_failed(status) {
        return AttemptFailure::Unknown;
    }
    match outcome_of(status) {
        _ if is_final(status) => AttemptFailure::Final,
        Some(Execution::NeverExecuted) => AttemptFailure::NotExecuted,
        _ => AttemptFailure::Unknown,
    }
}

/// Whether the store, or a check before it, found the request itself unacceptable.
fn is_final(status: &Status) -> bool {
    let by_code = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::OutOfRange
            | Code::FailedPrecondition
            | Code::NotFound
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated
    );
    // The code of requests and results that are too large is also that of an overloaded node.
    by_code || matches!(reason_of(status), Some(Reason::Store(_) | Reason::Rejected(RejectReason::TooLarge)))
}

impl FailedAttempts {
    /// Records an attempt that ended with `status`, or without an answer.
    fn record(&mut self, failure: &AttemptFailure, endpoint: &Endpoint, status: Option<&Status>) {
        let name = endpoint.name();
        let message = status.map_or_else(|| "no answer in time".to_owned(), text_of);
        match failure {
            AttemptFailure::Final | AttemptFailure::NotExecuted => {
                self.refused = status.map(|status| endpoint.refusal(status));
            }
            AttemptFailure::NotConnected => drop(self.not_connected.insert(name.to_owned(), message)),
            AttemptFailure::Unknown => self.maybe_executed = Some(format!("{name}: {message}")),
        }
    }

    fn forbid(&self, retry: Retry) -> bool {
        retry == Retry::IfNotExecuted && self.maybe_executed.is_some()
    }

    /// The error after a final refusal. The refusal may leave open whether an earlier attempt was executed, because the
    /// session has expired, the reply is no longer kept, or the caller has lost a permission since. If there was such
    /// an attempt, the outcome is unknown.
    fn into_final_error(self, retry: Retry, endpoint: &Endpoint, status: &Status) -> Error {
        let is_denial = matches!(reason_of(status), Some(Reason::Store(error)) if error.is_denial());
        let is_open =
            outcome_of(status) == Some(Execution::Unknown) || (retry == Retry::InSession && is_denial);
        if is_open && self.maybe_executed.is_some() {
            return Error::Unknown { message: format!("{}: {}", endpoint.name(), text_of(status)) };
        }
        endpoint.refusal(status)
    }

    /// The error when there are no further attempts.
    fn into_error(self) -> Error {
        if let Some(message) = self.maybe_executed {
            return Error::Unknown { message };
        }
        if let Some(refusal) = self.refused {
            return refusal;
        }
        let each = self.not_connected.iter().map(|(endpoint, message)| format!("{endpoint}: {message}"));
        Error::Unreachable { message: each.collect::<Vec<_>>().join("; ") }
    }
}
