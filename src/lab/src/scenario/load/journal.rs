//! [`Journal`]: records what the clients observe, as a history for the checker and as a few sums for the final audit.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_check::{CallOutcome, Header, History, Invocation, Recorder, Ticket, WatchRecord};
use consensusctl_client::Error;
use consensusctl_core::NodeId;
use consensusctl_kv::{KeyRange, RangeRequest, Response};
use consensusctl_scenario::{FaultSpan, WriteEvent, WriteId, Writes};
use tokio::sync::watch;
use tokio::time::Instant;

/// A shared record of every call that a scenario's clients make.
#[derive(Debug)]
pub(crate) struct Journal {
    recorder: Recorder,
    started: Instant,
    observations: Mutex<Observations>,
    writes: watch::Sender<Writes>,
    /// The events that the script has not seen yet: at most two for each call in the history.
    write_events: Mutex<Vec<WriteEvent>>,
    /// What all keys begin with: nothing, or a text that ends with `/`.
    prefix: String,
}

/// What the clients' answers say about the store, for the final audit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observations {
    /// The keys and values of the `LedgerWriter` test clients' acknowledged row writes.
    pub(crate) rows: BTreeMap<Bytes, Bytes>,
    /// How many increments of the counter were acknowledged.
    pub(crate) increments: i64,
    /// How many increments of the counter have an unknown outcome.
    pub(crate) unknown_increments: i64,
    /// The increments of the counter that the scenario's clients protect with a distributed lock.
    pub(crate) guarded: Increments,
    /// A description of the first lease that expired too early or failed to expire, if any.
    pub(crate) broken_lease: Option<String>,
    /// The id of a lease whose key was wrongly removed from the lock's wait queue while the lease was still valid, if
    /// that has happened.
    pub(crate) robbed_lease: Option<i64>,
    /// The revision of the last compaction that was acknowledged.
    pub(crate) compacted: Option<i64>,
    /// The error of the last call that failed.
    pub(crate) last_error: Option<String>,
}

/// Counts the increments that test clients have made to a stored number, by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Increments {
    /// How many increments were acknowledged.
    pub(crate) increments: i64,
    /// How many increments have an unknown outcome.
    pub(crate) unknown: i64,
}

impl Journal {
    /// Starts a history, and its clock.
    pub(crate) fn new(header: Header, prefix: String) -> Self {
        Self {
            recorder: Recorder::new(header),
            started: Instant::now(),
            observations: Mutex::default(),
            writes: watch::Sender::default(),
            write_events: Mutex::default(),
            prefix,
        }
    }

    /// The time since the history began.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn now(&self) -> u64 {
        self.elapsed().as_micros() as u64
    }

    /// Returns the store key for `name`, which is `name` with this journal's key prefix in front.
    pub(crate) fn key(&self, name: &str) -> Bytes {
        format!("{}{name}", self.prefix).into()
    }

    /// Returns the range of keys that begin with the journal's key prefix followed by `folder`.
    ///
    /// `folder` must be empty or end with `/`.
    pub(crate) fn keys(&self, folder: &str) -> KeyRange {
        KeyRange::prefix(self.key(folder))
    }

    /// Builds a range request for all test keys whose names begin with `folder`.
    pub(crate) fn range(&self, folder: &str) -> RangeRequest {
        let KeyRange { key, range_end } = self.keys(folder);
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    /// Makes a call and records its outcome. `node` is set if only one node is asked.
    pub(crate) async fn call(
        &self,
        call: Invocation,
        node: Option<NodeId>,
        answer: impl Future<Output = Result<Response, Error>>,
    ) -> Result<Response, Error> {
        let ticket = self.recorder.invoke(self.now(), call);
        let answer = answer.await;
        let outcome = match &answer {
            Ok(response) => CallOutcome::Ok(response.clone()),
            Err(Error::Unknown { message }) => CallOutcome::Unknown(message.clone()),
            Err(error) => CallOutcome::Refused(error.to_string()),
        };
        self.recorder.complete(self.now(), ticket, node, outcome);
        if let Err(error) = &answer {
            self.observations().last_error = Some(error.to_string());
        }
        answer
    }

    /// Counts an acknowledged write as the script's progress.
    pub(crate) fn count_write(&self) {
        self.writes.send_modify(|writes| writes.acknowledge(self.elapsed()));
    }

    /// Makes a write of `client`, and reports the write's start and end to the script.
    pub(crate) async fn measure<T>(
        &self,
        client: u64,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let write = WriteId { client, began: self.elapsed() };
        self.write_events().push(WriteEvent::Began(write));
        let answer = answer.await;
        self.write_events().push(write.ended(self.elapsed(), answer.is_ok()));
        answer
    }

    /// Reports to the script that a writer has had to stop early.
    pub(crate) fn report_exhausted_writer(&self) {
        self.write_events().push(WriteEvent::WriterExhausted);
    }

    /// Takes the events of the [measured](Self::measure) writes since the last call of this method.
    pub(crate) fn take_write_events(&self) -> Vec<WriteEvent> {
        std::mem::take(&mut *self.write_events())
    }

    fn write_events(&self) -> MutexGuard<'_, Vec<WriteEvent>> {
        // A panic elsewhere cannot leave a list inconsistent.
        self.write_events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a call for which no response will be recorded.
    ///
    /// The history shows its outcome as unknown, unless [`confirm`](Self::confirm) or [`rule_out`](Self::rule_out)
    /// follows.
    pub(crate) fn attempt(&self, call: Invocation) -> Ticket {
        self.recorder.invoke(self.now(), call)
    }

    /// Records that an [attempt](Self::attempt) was executed, and what its response would have been.
    pub(crate) fn confirm(&self, attempt: Ticket, response: Response) {
        self.recorder.complete(self.now(), attempt, None, CallOutcome::Ok(response));
    }

    /// Records that an [attempt](Self::attempt) has had no effect.
    pub(crate) fn rule_out(&self, attempt: Ticket, reason: &str) {
        self.recorder.complete(self.now(), attempt, None, CallOutcome::Refused(reason.to_owned()));
    }

    /// Records a watch that has ended.
    pub(crate) fn watch(&self, watch: WatchRecord) {
        self.recorder.watch(watch);
    }

    /// Records that something was done to the cluster.
    pub(crate) fn fact(&self, what: String) {
        self.recorder.fact(self.now(), what);
    }

    /// Records a fault that has ended.
    pub(crate) fn fault(&self, FaultSpan { what, from, until, .. }: FaultSpan) {
        self.recorder.fault(from.as_micros() as u64, until.as_micros() as u64, what);
    }

    /// The observations, for reading or updating.
    pub(crate) fn observations(&self) -> MutexGuard<'_, Observations> {
        // A panic elsewhere cannot leave plain sums inconsistent.
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The writes that were acknowledged so far.
    pub(crate) fn writes(&self) -> Writes {
        *self.writes.borrow()
    }

    /// Waits until a total of `total` writes have been acknowledged.
    pub(crate) async fn wait_for_writes(&self, total: u64) {
        // This cannot fail: `self` owns the sender.
        let _ = self.writes.subscribe().wait_for(|writes| writes.count >= total).await;
    }

    /// Ends the recording, and returns the history.
    pub(crate) fn finish(self) -> History {
        self.recorder.finish()
    }
}
