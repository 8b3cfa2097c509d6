//! Carries out the [`Attempts`] of a call on several nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use consensusctl_core::{NodeId, Time};
use consensusctl_kv::{AfterFailure, AttemptFailure, Attempts, Retry, next_endpoint};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Response, Status};

use super::endpoint::{Connection, Endpoint, connection_failed, never_sent, text_of};
use crate::Error;
use crate::login::Login;
use crate::proto::{Execution, Reason, leader_of, outcome_of, reason_of};

/// The longest time that a call or an attempt may take, so that deadlines do not overflow.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// The rate at which a write is expected to be replicated, in bytes per second. A leader reaches about this rate if it
/// sends 5 Mbit/s to two peers together.
const SLOW_REPLICATION_RATE: u32 = 250_000;

/// The nodes of a cluster, and which one to try first.
#[derive(Debug)]
pub(crate) struct Nodes {
    /// The nodes that the client knows.
    ///
    /// Clients that differ only in their user share this list, so that a membership change updates all of them.
    known: Arc<RwLock<Arc<[KnownNode]>>>,
    /// How many of the known nodes come from the client's initial endpoints. These nodes are never removed, because the
    /// addresses that members advertise may be unreachable.
    given: usize,
    login: Login,
    preferred: AtomicUsize,
}

#[derive(Clone, Debug)]
struct KnownNode {
    endpoint: Endpoint,
    /// The node's id; zero while it is unknown.
    id: Arc<AtomicU64>,
}

/// How long a call may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// When the call ends.
    pub(crate) deadline: Instant,
    /// The timeout for the first attempt of a call that can be retried.
    ///
    /// The timeout doubles after an attempt that gets no answer.
    pub(crate) attempt: Duration,
}

impl Timeouts {
    /// Lengthens the attempts by the time that `bytes` take on narrow links. An earlier retry would only add load.
    pub(crate) fn for_request_of(self, bytes: usize) -> Self {
        let transfer_time = Duration::from_secs(bytes as u64) / SLOW_REPLICATION_RATE;
        Self { attempt: self.attempt + transfer_time, ..self }
    }
}

/// The failed attempts of a call so far, for the text of its error.
#[derive(Default)]
struct FailedAttempts {
    /// Why the outcome is unknown, if it is.
    unknown: String,
    refused: Option<Error>,
    not_connected: BTreeMap<String, String>,
}

impl Nodes {
    /// The nodes at these endpoints. The first one is tried first.
    pub(crate) fn new(endpoints: Vec<Endpoint>, login: &Login) -> Self {
        let given = endpoints.len();
        let known =
            endpoints.into_iter().map(|endpoint| KnownNode { endpoint, id: Arc::default() }).collect();
        Self {
            known: Arc::new(RwLock::new(known)),
            given,
            login: login.clone(),
            preferred: AtomicUsize::new(0),
        }
    }

    /// A copy that shares the nodes and connections, and makes its calls with `login`.
    pub(crate) fn with_login(&self, login: &Login) -> Self {
        Self {
            known: Arc::clone(&self.known),
            login: login.clone(),
            preferred: self.preferred().into(),
            ..*self
        }
    }

    fn known(&self) -> Arc<[KnownNode]> {
        Arc::clone(&self.known.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.known().iter().map(|node| node.endpoint.with_login(&self.login)).collect()
    }

    /// The endpoints in turn, without end, beginning with the preferred one.
    pub(crate) fn cycle(&self) -> impl Iterator<Item = Endpoint> + use<> {
        let nodes = self.with_login(&self.login);
        (self.preferred()..).map(move |turn| {
            let known = nodes.known();
            known[turn % known.len()].endpoint.with_login(&nodes.login)
        })
    }

    /// Uses the members at these endpoints from now on. Existing connections are kept.
    pub(crate) fn follow(&self, members: impl Iterator<Item = (NodeId, Endpoint)>) {
        let before = self.known();
        let mut known = before[..self.given].to_vec();
        for (id, endpoint) in members {
            match before.iter().position(|node| node.endpoint.name() == endpoint.name()) {
                Some(at) if at < self.given => {}
                Some(at) => known.push(before[at].clone()),
                None => known.push(KnownNode { endpoint, id: Arc::new(id.0.into()) }),
            }
        }
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = known.into();
    }

    /// The endpoint that is tried first.
    pub(crate) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed)
    }

    /// Remembers the id of the node at an endpoint.
    pub(crate) fn learn(&self, endpoint: usize, id: NodeId) {
        if let Some(node) = self.known().get(endpoint) {
            node.id.store(id.0, Ordering::Relaxed);
        }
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
        let began = Instant::now();
        let time = |instant: Instant| Time::from_origin(instant - began);
        let mut attempts = Attempts::new(retry, time(timeouts.deadline), timeouts.attempt);
        let mut failed = FailedAttempts::default();
        let mut at = self.preferred();
        let mut now = Time::ZERO;
        loop {
            let known = self.known();
            let endpoint = &known[at % known.len()].endpoint;
            let ends = began + attempts.times_out(now).since_origin();
            let status = match timeout_at(ends, Box::pin(send(endpoint.connection_as(&self.login)))).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => Some(status),
                Err(_) => None,
            };
            let failure = status.as_ref().map_or(AttemptFailure::TimedOut, classify);
            failed.record(failure, endpoint, status.as_ref());
            if !matches!(failure, AttemptFailure::Final(_)) {
                at = self.move_on(&known, at, status.as_ref().and_then(leader_of));
            }
            match attempts.on_failure(time(Instant::now()), failure, known.len()) {
                AfterFailure::Again(next) => sleep_until(began + next.since_origin()).await,
                AfterFailure::Refused => return Err(failed.into_refusal()),
                AfterFailure::Unknown => return Err(Error::Unknown { message: failed.unknown }),
            }
            now = time(Instant::now());
        }
    }

    /// Chooses the endpoint to try after `from`.
    fn move_on(&self, known: &[KnownNode], from: usize, leader: Option<NodeId>) -> usize {
        let led = leader.and_then(|id| known.iter().position(|node| node.id.load(Ordering::Relaxed) == id.0));
        let next = next_endpoint(from % known.len(), led, known.len());
        // Only if no other call has moved on already. Otherwise, calls that fail together would skip working nodes.
        let _ = self.preferred.compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
        next
    }
}

/// Classifies the error of an attempt: whether the call may have been executed, and whether a retry makes sense.
pub(crate) fn classify(status: &Status) -> AttemptFailure {
    if never_sent(status) {
        return AttemptFailure::NotConnected;
    }
    if connection_failed(status) {
        return AttemptFailure::Unknown;
    }
    match (reason_of(status), outcome_of(status)) {
        (Some(Reason::Store(error)), _) => AttemptFailure::Final(Some(error)),
        (Some(Reason::Rejected(reason)), outcome) => {
            AttemptFailure::rejected(reason, outcome == Some(Execution::NeverExecuted))
        }
        (_, Some(Execution::Unknown)) => AttemptFailure::Unknown,
        _ if is_final(status) => AttemptFailure::Final(None),
        (_, Some(Execution::NeverExecuted)) => AttemptFailure::NotExecuted,
        _ => AttemptFailure::Unknown,
    }
}

/// Whether the status code rejects the request itself, for example as invalid or unauthorized, so that a retry would
/// not help.
fn is_final(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::OutOfRange
            | Code::FailedPrecondition
            | Code::NotFound
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated
    )
}

impl FailedAttempts {
    /// Records an attempt that ended with `status`, or without an answer.
    fn record(&mut self, failure: AttemptFailure, endpoint: &Endpoint, status: Option<&Status>) {
        let name = endpoint.name();
        let message = status.map_or_else(|| "no answer in time".to_owned(), text_of);
        if matches!(failure, AttemptFailure::Final(_) | AttemptFailure::NotExecuted) {
            self.refused = status.map(|status| endpoint.refusal(status));
        }
        match failure {
            AttemptFailure::NotExecuted => {}
            AttemptFailure::NotConnected => drop(self.not_connected.insert(name.to_owned(), message)),
            AttemptFailure::Final(_) | AttemptFailure::Unknown | AttemptFailure::TimedOut => {
                self.unknown = format!("{name}: {message}");
            }
        }
    }

    /// Returns the error for a call whose attempts all failed without effect.
    ///
    /// This is a node's refusal if there was one, and `Error::Unreachable` otherwise.
    fn into_refusal(self) -> Error {
        if let Some(refusal) = self.refused {
            return refusal;
        }
        let each = self.not_connected.iter().map(|(endpoint, message)| format!("{endpoint}: {message}"));
        Error::Unreachable { message: each.collect::<Vec<_>>().join("; ") }
    }
}
