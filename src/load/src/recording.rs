//! Records the calls of a load as a history.
//!
//! The checker needs a store that begins empty and has no other writers. So the load gets a fresh key prefix, a watch of the
//! prefix finds the revisions that belong to it, and the history is [renumbered](History::rebase) with these.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_check::{self as check, CallOutcome, Header, History, Recorder};
use consensusctl_client::{Client, Consistency, Error, Watch};
use consensusctl_cluster::Connector;
use consensusctl_kv::{KeyRange, Op, PutRequest, RangeRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::caller::{OPTIONS, PREFIX};
use crate::{Caller, Load, Operation};

/// The approximate maximum memory of a recorded history, in bytes. Checking the history takes about as much again.
pub const MAX_HISTORY_BYTES: usize = 512 << 20;
/// The memory that a recorded call takes besides its values, in bytes.
const CALL_BYTES: usize = 768;
/// How long to wait, after a recorded load has ended, for the watch on its keys to receive the remaining changes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval between writes of an end-marker key after a recorded load has finished.
///
/// The writes continue until the watch on the load's keys has caught up.
const END_INTERVAL: Duration = Duration::from_millis(500);

/// The calls and replies that were recorded during a benchmark.
#[derive(Debug)]
pub struct RecordedLoad {
    /// All calls, including those before the measurement window.
    pub history: History,
    /// Whether the load ended early, at [`MAX_HISTORY_BYTES`].
    pub is_full: bool,
}

pub(crate) struct Recording {
    pub(crate) prefix: String,
    /// Set to `true` to stop the benchmark whose calls are being recorded.
    pub(crate) stop: watch::Sender<bool>,
    begun: Instant,
    max_calls: usize,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    recorder: Recorder,
    count: usize,
    /// The client ids that have no call in progress. Each new call takes one, because a client in a history may make
    /// only one call at a time.
    idle: Vec<u64>,
    clients: u64,
}

impl Recording {
    pub(crate) fn new(load: &Load) -> Self {
        let values = if load.operation == Operation::Txn { 2 } else { 1 };
        Self {
            prefix: format!("{PREFIX}{:012x}/", rand::random::<u64>() >> 16),
            stop: watch::Sender::new(false),
            begun: Instant::now(),
            max_calls: MAX_HISTORY_BYTES / (values * (CALL_BYTES + load.value_size)),
            calls: Mutex::default(),
        }
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }

    /// Makes a call and records it. If the history is full, it stops the load instead, and never returns.
    pub(crate) async fn execute(&self, caller: &Caller, op: Op, how: Consistency) -> Result<(), Error> {
        let Some((client, ticket)) = self.invoke(&op, how) else {
            self.stop.send_replace(true);
            return std::future::pending().await;
        };
        let (outcome, answer) = match caller.execute(op, how).await {
            Ok(response) => (CallOutcome::Ok(response), Ok(())),
            Err(error) if error.never_executed() => (CallOutcome::Refused(error.to_string()), Err(error)),
            Err(error) => (CallOutcome::Unknown(error.to_string()), Err(error)),
        };
        let mut calls = self.calls();
        calls.recorder.complete(self.now(), ticket, None, outcome);
        calls.idle.push(client);
        answer
    }

    fn invoke(&self, op: &Op, how: Consistency) -> Option<(u64, check::Ticket)> {
        let mut calls = self.calls();
        calls.count += 1;
        if calls.count > self.max_calls {
            return None;
        }
        let client = calls.idle.pop().unwrap_or(calls.clients + 1);
        calls.clients = calls.clients.max(client);
        let consistency = if how == Consistency::Serializable && op.is_read_only() {
            check::Consistency::Serializable
        } else {
            check::Consistency::Linearizable
        };
        let call = check::Invocation { client, session: None, op: op.clone(), consistency };
        Some((client, calls.recorder.invoke(self.now(), call)))
    }

    /// Ends the recording and returns the history of calls.
    ///
    /// `revisions` are the store revisions that changed keys under the recording's key prefix.
    pub(crate) fn finish(&self, revisions: &BTreeSet<i64>) -> RecordedLoad {
        let Calls { recorder, count, .. } = std::mem::take(&mut *self.calls());
        let header = Header { about: format!("the keys under {}", self.prefix), ..Header::default() };
        let mut history = History { header, ..recorder.finish() };
        history.rebase(revisions);
        RecordedLoad { history, is_full: count > self.max_calls }
    }
}

/// A watch that collects the revisions at which keys under a load's prefix change.
///
/// To know when it has seen all changes, it writes a marker key and waits for that event. Progress notifications cannot
/// serve this purpose, because in etcd 3.4 they can overtake events.
#[derive(Debug)]
pub struct PrefixWatch {
    client: Client,
    end: PutRequest,
    task: JoinSet<Result<BTreeSet<i64>, String>>,
}

impl PrefixWatch {
    /// Starts watching the keys under `prefix`.
    ///
    /// The part of each key after `prefix` must begin with a letter or digit. It must not be `end`, because a write to
    /// that key ends the watch.
    pub async fn start(connector: &Connector, prefix: &str) -> Result<Self, Error> {
        let client = connector.connect(OPTIONS).await?;
        let end = PutRequest { key: format!("{prefix}end").into(), ..PutRequest::default() };
        let keys = KeyRange { key: prefix.to_owned().into(), range_end: format!("{prefix}~").into() };
        let read = RangeRequest { key: end.key.clone(), ..RangeRequest::default() };
        let mut task = JoinSet::new();
        let now = client.get(read, Consistency::Linearizable).await?.revision;
        task.spawn(revisions_until(client.watch(&keys, now + 1), end.key.clone()));
        Ok(Self { client, end, task })
    }

    /// Ends the watch, and returns the revisions that changed keys under the prefix. They include every write that was
    /// acknowledged before this call.
    pub async fn finish(mut self) -> Result<BTreeSet<i64>, Error> {
        let mark_end = async {
            loop {
                // A write that fails is repeated.
                let _ = self.client.put(self.end.clone()).await;
                sleep(END_INTERVAL).await;
            }
        };
        let why = tokio::select! {
            Some(Ok(watched)) = self.task.join_next() => match watched {
                Ok(revisions) => return Ok(revisions),
                Err(why) => why,
            },
            _ = timeout(CATCH_UP_TIMEOUT, mark_end) => format!("it did not catch up within {} s", CATCH_UP_TIMEOUT.as_secs()),
        };
        Err(Error::Unreachable { message: format!("the history needs a watch of its keys: {why}") })
    }
}

async fn revisions_until(mut watch: Watch, end: bytes::Bytes) -> Result<BTreeSet<i64>, String> {
    let mut revisions = BTreeSet::new();
    loop {
        for change in watch.next().await.map_err(|end| end.to_string())?.changes {
            if change.kv.key == end {
                return Ok(revisions);
            }
            revisions.insert(change.revision());
        }
    }
}
