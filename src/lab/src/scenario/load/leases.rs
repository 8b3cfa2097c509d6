//! Clients that use leases and locks.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::Reason;
use consensusctl_client::{Consistency, Error, NodeClient};
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KvError, PutRequest, TxnOp, TxnRequest,
};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, sleep};

use super::RecordingClient;
use super::clients::{LoadClient, number_in, one, put};
use crate::scenario::STEP_TIMEOUT;

/// The time to live of all leases: long enough to outlast an election.
const TTL: Duration = Duration::from_secs(3);
/// The pause between two keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// How often a client checks whether a key is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The lock's name.
pub(super) const LOCK: &str = "lock";
/// The key of a counter that a scenario's clients increment only while they hold the distributed lock.
pub(super) const GUARDED: &str = "guarded";

/// Takes a lock again and again. While it has the lock, it reads a number and writes the next one. If two clients had
/// the lock at the same time, one of their increments would be lost.
pub(super) struct LockUser {
    caller: RecordingClient,
    /// The lease of the last turn, if the client has kept it.
    lease: Option<i64>,
    turns: u32,
    /// The longest pause between the read and the write. The pause slows the turns down, and the other clients queue up.
    max_pause: Duration,
}

impl LockUser {
    /// How many turns end with the revocation of the lease. Turn `n` after these does so with a probability of this
    /// number divided by `n`, and otherwise deletes the lock's key.
    ///
    /// No reply tells the revision of a revocation. The checker's time grows with the square of the number of such
    /// revisions, so a run of hours must have few.
    const REVOKING_TURNS: u32 = 100;

    pub(super) fn new(caller: RecordingClient, max_pause: Duration) -> Self {
        Self { caller, lease: None, turns: 0, max_pause }
    }

    /// Acquires the lock and increments the counter. If the client `keeps_lease`, also releases the lock.
    ///
    /// Returns whether the lease can be used for the next turn.
    async fn take_turn(&self, lease: i64, pause: Duration, keeps_lease: bool) -> Result<bool, Error> {
        let key = self.caller.lock(LOCK, lease).await?;
        increment(&self.caller, key.clone(), pause).await?;
        if !keeps_lease {
            return Ok(false);
        }
        let release = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        self.caller.delete(release).await?;
        self.caller.keep_alive(lease).await
    }
}

/// Increments the shared counter that the test clients protect with a distributed lock.
///
/// `lock` is the caller's lock key. The write takes effect only if that key still exists. The write follows
/// the read after `pause`.
async fn increment(caller: &RecordingClient, lock: Bytes, pause: Duration) -> Result<(), Error> {
    let found = caller.get(one(caller.key(GUARDED)), Consistency::Linearizable).await?;
    let next = found.kvs.first().and_then(|kv| number_in(&kv.value)).unwrap_or(0) + 1;
    sleep(pause).await;
    // The lease may have ended unnoticed. So the write has the condition that the lock's key still exists.
    let has_lock = Compare {
        result: CompareResult::Greater,
        target: CompareTarget::Create(0),
        key: lock,
        range_end: Bytes::new(),
    };
    let write = TxnOp::Put(put(caller.key(GUARDED), next.to_string().into()));
    let txn = TxnRequest { compare: vec![has_lock], success: vec![write], failure: Vec::new() };
    // Until there is an answer, the outcome is unknown: this may be interrupted at any time.
    caller.journal().observations().guarded.unknown += 1;
    let answer = caller.txn(txn).await;
    if !matches!(answer, Err(Error::Unknown { .. })) {
        let mut observations = caller.journal().observations();
        observations.guarded.unknown -= 1;
        observations.guarded.increments += i64::from(answer.is_ok_and(|answer| answer.succeeded));
    }
    Ok(())
}

impl LoadClient for LockUser {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let lease = match self.lease.take() {
            Some(lease) => lease,
            None => self.caller.grant(TTL).await?,
        };
        self.turns = self.turns.saturating_add(1);
        let keeps_lease = rng.random_range(0..self.turns) >= Self::REVOKING_TURNS;
        let pause = self.max_pause.mul_f64(rng.random());
        let is_reusable = tokio::select! {
            is_reusable = self.take_turn(lease, pause, keeps_lease) => is_reusable,
            () = until_lost(&self.caller, lease) => Ok(false),
        };
        if matches!(is_reusable, Ok(true)) {
            self.lease = Some(lease);
        } else {
            // This releases the lock. If it fails, the lease ends by itself.
            let _ = self.caller.revoke(lease).await;
        }
        is_reusable.map(drop)
    }
}

/// A test client that competes with the [`LockUser`]s through the nodes' `Lock` service.
///
/// After a short timeout, it retries at the next node. It reuses its lease, which tests that a delayed, abandoned call
/// does not remove the key with which it holds the lock.
pub(super) struct ImpatientLockUser {
    pub(super) caller: RecordingClient,
    pub(super) nodes: Vec<NodeClient>,
    pub(super) lease: Option<i64>,
}

impl ImpatientLockUser {
    /// How many calls may fail before the client gives up its lease.
    const MAX_CALLS: usize = 12;

    /// Acquires the lock, increments the counter that it protects, and releases it.
    ///
    /// Returns `false` if the lease was not found, or if the client's lock key had disappeared before the release.
    async fn take_turn(&self, lease: i64, first_node: usize) -> Result<bool, Error> {
        for node in self.nodes.iter().cycle().skip(first_node).take(Self::MAX_CALLS) {
            match self.caller.lock_at(node, LOCK, lease).await {
                Ok(key) => {
                    increment(&self.caller, key.clone(), Duration::ZERO).await?;
                    let release = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
                    return Ok(self.caller.delete(release).await?.deleted > 0);
                }
                Err(Error::Refused { reason: Some(Reason::Store(KvError::LeaseNotFound)), .. }) => {
                    return Ok(false);
                }
                Err(_) => {}
            }
        }
        Err(Error::Unknown { message: "no node has granted the lock".to_owned() })
    }
}

impl LoadClient for ImpatientLockUser {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let lease = match self.lease.take() {
            Some(lease) => lease,
            None => self.caller.grant(TTL).await?,
        };
        let first_node = rng.random_range(0..self.nodes.len().max(1));
        let turn = tokio::select! {
            turn = self.take_turn(lease, first_node) => turn,
            () = until_lost(&self.caller, lease) => return Ok(()),
        };
        let Ok(has_kept_key) = turn else { return self.caller.revoke(lease).await };
        if self.caller.keep_alive(lease).await? {
            self.lease = Some(lease);
            if !has_kept_key {
                self.caller.journal().observations().robbed_lease = Some(lease);
            }
        }
        Ok(())
    }
}

/// Keeps a lease alive until it has ended.
async fn until_lost(caller: &RecordingClient, lease: i64) {
    loop {
        sleep(KEEP_ALIVE_INTERVAL).await;
        if let Ok(false) = caller.keep_alive(lease).await {
            return;
        }
    }
}

/// Keeps a lease alive for a while, and then waits until it ends. A key that is attached to the lease must exist until
/// the time to live has passed since the last keep-alive was sent, and must be deleted some time after that.
pub(super) struct LeaseHolder {
    pub(super) caller: RecordingClient,
}

impl LoadClient for LeaseHolder {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let mut renewed = Instant::now();
        let lease = self.caller.grant(TTL).await?;
        let key = self.caller.key(&format!("held/{lease}"));
        self.caller.put(PutRequest { lease, ..put(key.clone(), Bytes::new()) }).await?;
        let keep_alives = rng.random_range(0..8);
        let mut sent = 0;
        while renewed.elapsed() < TTL + STEP_TIMEOUT {
            let asked = Instant::now();
            if sent < keep_alives {
                sent += 1;
                if let Ok(true) = self.caller.keep_alive(lease).await {
                    renewed = asked;
                }
            }
            let exists = !self.caller.get(one(key.clone()), Consistency::Linearizable).await?.kvs.is_empty();
            let age = renewed.elapsed();
            if !exists {
                if age < TTL {
                    self.report(format!("a lease of {TTL:?} ended {age:?} after it was last kept alive"));
                }
                return Ok(());
            }
            sleep(if sent < keep_alives { KEEP_ALIVE_INTERVAL } else { POLL_INTERVAL }).await;
        }
        self.report(format!("a lease of {TTL:?} that nobody kept alive did not end within {STEP_TIMEOUT:?}"));
        Ok(())
    }
}

impl LeaseHolder {
    fn report(&self, what: String) {
        let mut observations = self.caller.journal().observations();
        observations.broken_lease.get_or_insert(what);
    }
}
