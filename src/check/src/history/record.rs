//! Records a history during a run: for the simulator (one thread, virtual time) and for scenarios (many tasks, a real
//! clock). The caller supplies the time.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use consensusctl_core::NodeId;
use consensusctl_kv::{Op, SessionTag};

use super::{CallOutcome, Consistency, Fact, Header, History, Operation, WatchRecord};

/// Collects operations as they begin and end. Times are microseconds since the run began, on one clock for all clients.
/// An operation that never ends is recorded as unknown, because it may still be executed.
#[derive(Debug, Default)]
pub struct Recorder {
    inner: Mutex<Recording>,
}

#[derive(Debug, Default)]
struct Recording {
    history: History,
    open: BTreeMap<u64, Operation>,
    next: u64,
}

/// Identifies an operation that has begun; pass it to [`Recorder::complete`].
#[derive(Debug)]
#[must_use = "an operation that is not completed is recorded as unknown"]
pub struct Ticket(u64);

/// What is known about an operation when it begins.
#[derive(Clone, Debug)]
pub struct Invocation {
    /// The client that makes the call. Each client has one call at a time.
    pub client: u64,
    /// The session and sequence number that make the call safe to retry. All retries count as one call.
    pub session: Option<SessionTag>,
    /// What the client asked the store to do.
    pub op: Op,
    /// The consistency that a read requests.
    pub consistency: Consistency,
}

impl Recorder {
    /// Starts an empty history.
    pub fn new(header: Header) -> Self {
        let inner = Recording { history: History { header, ..History::default() }, ..Recording::default() };
        Self { inner: Mutex::new(inner) }
    }

    fn lock(&self) -> MutexGuard<'_, Recording> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that an operation begins. Call this before anything leaves the client.
    pub fn invoke(&self, now: u64, call: Invocation) -> Ticket {
        let mut inner = self.lock();
        let ticket = inner.next;
        inner.next += 1;
        let operation = Operation {
            line: 0,
            client: call.client,
            session: call.session,
            op: call.op,
            consistency: call.consistency,
            node: None,
            invoked: now,
            completed: None,
            outcome: CallOutcome::Unknown("never returned".to_owned()),
        };
        inner.open.insert(ticket, operation);
        Ticket(ticket)
    }

    /// Records that an operation ended; `node` is the node that answered. Call this after the answer has arrived.
    #[expect(clippy::needless_pass_by_value, reason = "a ticket is valid for one completion")]
    pub fn complete(&self, now: u64, ticket: Ticket, node: Option<NodeId>, outcome: CallOutcome) {
        let mut inner = self.lock();
        if let Some(operation) = inner.open.remove(&ticket.0) {
            inner.history.operations.push(Operation { node, completed: Some(now), outcome, ..operation });
        }
    }

    /// Records a watch that has ended.
    pub fn watch(&self, watch: WatchRecord) {
        self.lock().history.watches.push(watch);
    }

    /// Records an event in the cluster.
    pub fn fact(&self, now: u64, what: impl Into<String>) {
        self.lock().history.facts.push(Fact { at: now, until: None, what: what.into() });
    }

    /// Records a fault that has ended. Faults and other facts can be recorded in any order.
    pub fn fault(&self, from: u64, until: u64, what: impl Into<String>) {
        self.lock().history.facts.push(Fact { at: from, until: Some(until.max(from)), what: what.into() });
    }

    /// Ends the recording. Operations that have not returned are recorded as unknown. Line numbers match the file that
    /// [`History::write`] writes.
    pub fn finish(self) -> History {
        let Recording { mut history, open, .. } =
            self.inner.into_inner().unwrap_or_else(PoisonError::into_inner);
        history.operations.extend(open.into_values());
        let first = 2 + history.facts.len();
        let lines = history
            .operations
            .iter_mut()
            .map(|it| &mut it.line)
            .chain(history.watches.iter_mut().map(|it| &mut it.line));
        lines.zip(first..).for_each(|(line, number)| *line = number);
        history
    }
}
