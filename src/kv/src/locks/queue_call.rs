//! [`QueueCall`]: the whole life of a `Lock`, `Unlock`, `Campaign`, `Proclaim` or `Resign` call.
//!
//! A caller may leave at any point, and call again at another node. All calls with one lease share one key. The last
//! request of an abandoned call may be executed at any later time, so that request must not undo later calls.
//!
//! # Invariants
//!
//! 1. A call relies on a key only after it has written the key. If the key exists already, the call *claims* it with a
//!    write.
//! 2. Every write has the condition that nobody has written the key since the call last saw it. So a late request
//!    changes no key that a later call relies on.
//! 3. An abandoned call withdraws only a key that it has created. A key that it has claimed may stand for a lock that
//!    the caller holds, so that key is left to its lease.
//! 4. A call tries to delete the key only once. A node may not learn that its caller has left, and a second attempt
//!    could delete the key that the caller has claimed since.
//! 5. A call reads before it writes. So a node that is cut off sends no write, which could create the key after the
//!    caller's turn is over.
//!
//! # What is left out
//!
//! etcd's requests have no ids. So a node cannot recognise a call that it first sees after the caller's next call. And
//! if the request that creates a key gets no response, the key is left to its lease.
//!
//! # Example
//!
//! ```
//! use consensusctl_kv::{LeaseOp, Op, QueueCall, QueueStep, Response, Store, WaitQueue};
//!
//! let mut store = Store::new();
//! let mut last_steps = Vec::new();
//! for lease in [1, 2] {
//!     store.execute(&Op::Lease(LeaseOp::Grant { id: lease, ttl: 60 }))?;
//!     let mut lock = QueueCall::acquire(&WaitQueue::new(b"lock"), lease, "".into());
//!     last_steps.push(loop {
//!         match lock.step() {
//!             QueueStep::Enter(txn) | QueueStep::Write(txn) => {
//!                 let Response::Txn(response) = store.execute(&Op::Txn(txn))? else { panic!() };
//!                 lock.on_executed(&response);
//!             }
//!             QueueStep::Read(range) => lock.on_read(&store.range(&range)?),
//!             step => break step,
//!         }
//!     });
//! }
//! assert!(matches!(last_steps[..], [QueueStep::Reply(_), QueueStep::Wait(_)]));
//! # Ok::<(), consensusctl_kv::KvError>(())
//! ```

use bytes::Bytes;
use consensusctl_core::probe;
use std::time::Duration;

use super::wait_queue::{WaitQueue, Wakeup};
use crate::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, EventBuffer, KeyRange, KeyValue, PutRequest,
    RangeRequest, RangeResponse, TxnOp, TxnOpResponse, TxnRequest, TxnResponse,
};

/// The state machine of one lock or election call, such as `Lock` or `Resign`. It manages the caller's key in a
/// [`WaitQueue`].
///
/// A driver carries out one [step](Self::step) after another. If the caller leaves or a request fails, the driver
/// [abandons](Self::abandon) the call.
#[derive(Clone, Debug)]
pub struct QueueCall {
    key: Bytes,
    goal: Goal,
    stage: QueueStage,
    /// The creation revision of the caller's key, once it is known. It distinguishes the key from earlier and later
    /// keys of the same name.
    create_revision: Option<i64>,
    /// The revision at which this call created its key in the wait queue; `None` if it has not created the key.
    created_here: Option<i64>,
}

#[derive(Clone, Debug)]
enum Goal {
    Acquire { queue: WaitQueue, lease: i64, value: Bytes },
    Replace { value: Bytes },
    Delete,
}

#[derive(Clone, Debug)]
enum QueueStage {
    /// The call is reading the caller's own key in the lock or election queue.
    Looking,
    /// The call is creating its key in the queue for the lock or election, unless another call with the same lease has
    /// created it first.
    Creating,
    /// The call is claiming, replacing or deleting the caller's key in the wait queue. The key was last written at
    /// `mod_revision`.
    Writing {
        mod_revision: i64,
    },
    /// Reads the key that was created just before the caller's key.
    FindingPredecessor(WaitQueue),
    Sleeping(WaitQueue, Wakeup),
    /// All older keys are gone. Reads whether the caller's key is still there.
    Confirming,
    /// This call did not delete its key from the wait queue, because another call wrote the key in the meantime.
    Overtaken,
    Done(QueueReply),
}

/// What the driver of a [`QueueCall`] does next.
#[derive(Clone, Debug)]
pub enum QueueStep {
    /// Execute a transaction that may create the caller's key in the wait queue.
    ///
    /// Pass the response to [`QueueCall::on_executed`] even if the caller has given up, because the response shows
    /// whether a key was created and must be removed again.
    Enter(TxnRequest),
    /// Execute a transaction, and pass the response to [`QueueCall::on_executed`].
    Write(TxnRequest),
    /// Read linearizably, and pass the response to [`QueueCall::on_read`].
    Read(RangeRequest),
    /// Wait until these keys change: see [`QueueCall::on_changes`].
    Wait(KeyRange),
    /// Answer the caller.
    Reply(QueueReply),
    /// Tell the caller to try again.
    ///
    /// This call was to delete a key in the queue, but did not, because another call has written that key in the
    /// meantime.
    Conflict,
}

/// The result of a [`QueueCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueReply {
    /// Whether the call has reached its goal. Otherwise, the caller's key is gone.
    pub succeeded: bool,
    /// The store's revision when the lock or election call succeeded, or when it found that the caller's key was gone.
    pub revision: i64,
    /// The caller's key.
    pub key: Bytes,
    /// The revision that created the caller's key in the wait queue, or 0 if the call never saw that key.
    pub create_revision: i64,
}

impl QueueCall {
    /// Creates a `Lock` or `Campaign` call.
    ///
    /// The call writes `value` to the key that represents `lease` in `queue`, and then waits until that key is the
    /// oldest in the queue.
    pub fn acquire(queue: &WaitQueue, lease: i64, value: Bytes) -> Self {
        Self::new(queue.key_of(lease), None, Goal::Acquire { queue: queue.clone(), lease, value })
    }

    /// `Proclaim`: replaces the value of the key that was created at `create_revision`.
    pub fn proclaim(key: Bytes, create_revision: i64, value: Bytes) -> Self {
        Self::new(key, Some(create_revision), Goal::Replace { value })
    }

    /// `Resign`: deletes the key that was created at `create_revision`.
    pub fn resign(key: Bytes, create_revision: i64) -> Self {
        Self::new(key, Some(create_revision), Goal::Delete)
    }

    /// Creates an `Unlock` call, which deletes the lock's `key`.
    ///
    /// If the key is deleted and created again in the meantime, the call leaves the new key alone.
    pub fn unlock(key: Bytes) -> Self {
        Self::new(key, None, Goal::Delete)
    }

    fn new(key: Bytes, create_revision: Option<i64>, goal: Goal) -> Self {
        Self { key, goal, stage: QueueStage::Looking, create_revision, created_here: None }
    }

    /// The bytes of keys and values in the call's largest request.
    pub fn request_bytes(&self) -> usize {
        match &self.goal {
            Goal::Acquire { value, .. } => 3 * self.key.len() + value.len(),
            Goal::Replace { value } => 2 * self.key.len() + value.len(),
            Goal::Delete => 3 * self.key.len(),
        }
    }

    /// What to do now. The step stays the same until its result is reported.
    pub fn step(&self) -> QueueStep {
        match (&self.stage, &self.goal) {
            (QueueStage::Creating, Goal::Acquire { lease, value, .. }) => {
                let create = TxnOp::Put(PutRequest { lease: *lease, ..self.put(value) });
                let failure = vec![TxnOp::Range(self.read_key())];
                QueueStep::Enter(TxnRequest { failure, ..self.if_unchanged(0, create) })
            }
            (QueueStage::Creating, _) => unreachable!("only a call that acquires creates the key"),
            (QueueStage::Looking | QueueStage::Confirming, _) => QueueStep::Read(self.read_key()),
            (QueueStage::Writing { mod_revision }, Goal::Acquire { value, .. } | Goal::Replace { value }) => {
                let replace = TxnOp::Put(PutRequest { ignore_lease: true, ..self.put(value) });
                QueueStep::Write(self.if_unchanged(*mod_revision, replace))
            }
            (QueueStage::Writing { mod_revision }, Goal::Delete) => {
                let failure = vec![TxnOp::Range(self.read_key())];
                QueueStep::Write(TxnRequest { failure, ..self.if_unchanged(*mod_revision, self.delete()) })
            }
            (QueueStage::FindingPredecessor(queue), _) => {
                QueueStep::Read(queue.last_before(self.create_revision.unwrap_or_default()))
            }
            (QueueStage::Sleeping(_, wakeup), _) => QueueStep::Wait(wakeup.keys().clone()),
            (QueueStage::Overtaken, _) => QueueStep::Conflict,
            (QueueStage::Done(reply), _) => QueueStep::Reply(reply.clone()),
        }
    }

    /// Handles the response to [`QueueStep::Enter`] or [`QueueStep::Write`].
    pub fn on_executed(&mut self, response: &TxnResponse) {
        if !response.succeeded {
            self.stage = self.after_failed_condition(response);
            return;
        }
        if matches!(self.stage, QueueStage::Creating) {
            self.create_revision = Some(response.revision);
            self.created_here = Some(response.revision);
        }
        self.stage = match &self.goal {
            Goal::Acquire { queue, .. } => QueueStage::FindingPredecessor(queue.clone()),
            Goal::Replace { .. } | Goal::Delete => self.done(true, response.revision),
        };
    }

    fn after_failed_condition(&mut self, response: &TxnResponse) -> QueueStage {
        let Some(TxnOpResponse::Range(range)) = response.responses.first() else {
            // Another call has written the key since this call saw it.
            return QueueStage::Looking;
        };
        match (&self.goal, range.kvs.first()) {
            (Goal::Acquire { .. }, Some(existing)) => self.begin_writing(existing),
            (_, Some(existing)) if Some(existing.create_revision) == self.create_revision => {
                QueueStage::Overtaken
            }
            _ => self.done(false, response.revision),
        }
    }

    /// Handles the response to [`QueueStep::Read`].
    pub fn on_read(&mut self, response: &RangeResponse) {
        let found = response.kvs.first();
        let own = found.filter(|kv| self.create_revision.is_none_or(|meant| meant == kv.create_revision));
        self.stage = match (&self.stage, own) {
            (QueueStage::FindingPredecessor(_), _) if found.is_none() => QueueStage::Confirming,
            (QueueStage::FindingPredecessor(queue), _) => {
                QueueStage::Sleeping(queue.clone(), queue.after_first(found, response.revision))
            }
            (QueueStage::Confirming, _) => {
                probe!("a waiter's key is gone when its turn comes", if own.is_none());
                self.done(own.is_some(), response.revision)
            }
            _ if matches!(self.goal, Goal::Acquire { .. }) => {
                probe!("a caller enters a queue again", if found.is_some());
                found.map_or(QueueStage::Creating, |existing| self.begin_writing(existing))
            }
            (_, Some(own)) => self.begin_writing(own),
            (_, None) => self.done(false, response.revision),
        };
    }

    /// Ends a [`QueueStep::Wait`] if the awaited keys may have changed, and returns whether the wait has ended. Must be
    /// called when the wait begins, and whenever there are new changes.
    pub fn on_changes(&mut self, events: &EventBuffer) -> bool {
        let QueueStage::Sleeping(_, wakeup) = &mut self.stage else { return false };
        let is_due = wakeup.is_due(events);
        if is_due {
            self.wake();
        }
        is_due
    }

    /// Ends a [`QueueStep::Wait`] unconditionally.
    ///
    /// Use this if you watch the awaited keys yourself. Waking too early is harmless, because the call then reads the
    /// queue again.
    pub fn wake(&mut self) {
        if let QueueStage::Sleeping(queue, _) = &self.stage {
            self.stage = QueueStage::FindingPredecessor(queue.clone());
        }
    }

    /// Abandons the call without giving its caller a [`QueueReply`].
    ///
    /// If the call has created a key, returns a `Withdrawal` that deletes the key again.
    pub fn abandon(self) -> Option<Withdrawal> {
        let created = self.created_here?;
        let request = self.if_unchanged(created, self.delete());
        Some(Withdrawal { request, attempts_left: Withdrawal::MAX_ATTEMPTS })
    }

    fn begin_writing(&mut self, existing: &KeyValue) -> QueueStage {
        self.create_revision = Some(existing.create_revision);
        QueueStage::Writing { mod_revision: existing.mod_revision }
    }

    fn done(&self, succeeded: bool, revision: i64) -> QueueStage {
        let create_revision = self.create_revision.unwrap_or_default();
        QueueStage::Done(QueueReply { succeeded, revision, key: self.key.clone(), create_revision })
    }

    fn read_key(&self) -> RangeRequest {
        RangeRequest { key: self.key.clone(), keys_only: true, ..RangeRequest::default() }
    }

    fn put(&self, value: &Bytes) -> PutRequest {
        PutRequest { key: self.key.clone(), value: value.clone(), ..PutRequest::default() }
    }

    fn delete(&self) -> TxnOp {
        TxnOp::DeleteRange(DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() })
    }

    /// Wraps `write` in a transaction that executes it only if the key was last modified at `mod_revision`. Pass 0 to
    /// require that the key does not exist.
    fn if_unchanged(&self, mod_revision: i64, write: TxnOp) -> TxnRequest {
        let unchanged = Compare {
            result: CompareResult::Equal,
            target: CompareTarget::Mod(mod_revision),
            key: self.key.clone(),
            range_end: Bytes::new(),
        };
        TxnRequest { compare: vec![unchanged], success: vec![write], failure: Vec::new() }
    }
}

/// The cleanup after an abandoned lock or election call: deletes the key that the call has put in the wait queue.
///
/// The caller sends the deletion until it gets a response or runs out of attempts. In the latter case, the key is
/// deleted when its lease ends.
#[derive(Clone, Debug)]
pub struct Withdrawal {
    request: TxnRequest,
    attempts_left: usize,
}

impl Withdrawal {
    /// The pause after an attempt that has failed.
    pub const RETRY_PAUSE: Duration = Duration::from_secs(1);

    /// The maximum number of attempts to delete the key of an abandoned call.
    ///
    /// The attempts together outlast the default lease, which is granted to callers that have none. When that lease
    /// expires, the key is deleted anyway.
    const MAX_ATTEMPTS: usize = 60;
}

impl Iterator for Withdrawal {
    type Item = TxnRequest;

    fn next(&mut self) -> Option<TxnRequest> {
        self.attempts_left = self.attempts_left.checked_sub(1)?;
        Some(self.request.clone())
    }
}
