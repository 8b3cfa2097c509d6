//! Client programs that compete for a lock through the [`WaitQueue`] of etcd's `Lock` and `Election` services.
//!
//! The simulator checks that only the first program in the queue gets the lock, that no two programs hold it at once,
//! and that no waiter misses its wake-up.
//!
//! A program knows only the answers that it gets. It relies on its lease for the lease's time to live, measured from
//! when it sent the last renewal that was answered. After a timeout, it repeats a call at another node with the same
//! lease.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::NodeId;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_kv::{Change, LeaseOp, LeaseResult, Op, QueueCall, QueueReply, RangeResponse, WaitQueue};

use super::Kv;
use super::lock_calls::{NodeCall, Purpose};
use super::lock_rules::CallRecord;
use crate::world::World;

/// The name of the lock. No other client writes keys that sort so early.
const LOCK: &[u8] = b"!lock";

/// How long a simulated lock client waits for a lease to be granted before it requests another one, in microseconds.
const GRANT_TIMEOUT_US: u64 = 2_000_000;

/// The longest timeout of a call, in microseconds.
const MAX_TIMEOUT: u64 = 1_500_000;

/// A client program that competes for the lock. It runs on a node's host, and does nothing while that node is down.
#[derive(Debug)]
pub(super) struct Locker {
    pub(super) rng: Rng,
    queue: WaitQueue,
    /// The id of the lease that this simulated lock client requested most recently.
    lease_id: i64,
    /// The time at which this simulated lock client last requested a lease, in microseconds.
    requested: u64,
    lease: Option<HeldLease>,
    /// The number of calls that this simulated lock client has started. It also serves as the id of the latest call.
    calls: u64,
    /// The number of times that this simulated client has acquired its lock.
    pub(super) taken: u64,
    /// What the replies to this program imply about the lock's wait queue, each with the revision at which it must
    /// hold.
    beliefs: Vec<(i64, Belief)>,
}

#[derive(Debug)]
enum Belief {
    /// The creation revision of the oldest key in the lock's queue; `None` if the queue is empty.
    Oldest(Option<i64>),
    /// Whether the given key, created at the given revision, exists.
    Exists(Bytes, i64, bool),
}

/// A simulated lock client's lease: its TTL, its last renewal, and whether the client holds the lock.
#[derive(Debug)]
struct HeldLease {
    /// The time to live, in microseconds.
    ttl: u64,
    /// When the last answered renewal was sent.
    renewed: u64,
    /// The creation revision of the client's lock key while the client holds the lock; otherwise `None`.
    holding: Option<i64>,
    awaited: Option<AwaitedCall>,
}

#[derive(Clone, Copy, Debug)]
struct AwaitedCall {
    method: Method,
    node: usize,
    deadline: u64,
}

/// The `Lock` and `Election` calls that a program makes. `Proclaim` and `Resign` carry the creation revision of the
/// program's key.
#[derive(Clone, Copy, Debug)]
enum Method {
    Acquire,
    Proclaim(i64),
    Resign(i64),
    Unlock,
}

/// The next action of a simulated lock client.
enum LockerAction {
    Lease(LeaseOp),
    Observe,
    Call(Method),
    Retry,
}

impl Locker {
    pub(super) fn new(node: NodeId, rng: Rng) -> Self {
        Self {
            rng,
            queue: WaitQueue::new(LOCK),
            lease_id: 1_000_000 + node.0 as i64 * 10_000,
            requested: 0,
            lease: None,
            calls: 0,
            taken: 0,
            beliefs: Vec::new(),
        }
    }

    /// If the program believes that it holds the lock at `now`, returns when its lease was last renewed and when the
    /// lease expires, in microseconds.
    fn held(&self, now: u64) -> Option<(u64, u64)> {
        let lease = self.lease.as_ref().filter(|lease| lease.holding.is_some())?;
        Some((lease.renewed, lease.renewed + lease.ttl)).filter(|(_, until)| now < *until)
    }

    /// Returns whether this simulated lock client is still waiting for the reply to call `number`.
    pub(super) fn awaits(&self, number: u64) -> bool {
        number == self.calls && self.lease.as_ref().is_some_and(|lease| lease.awaited.is_some())
    }

    fn stop_waiting(&mut self) -> Option<AwaitedCall> {
        self.lease.as_mut()?.awaited.take()
    }

    fn on_tick(&mut self, now: u64) -> Option<LockerAction> {
        // The program may also stop without unlocking. Then the lock is free when the lease ends.
        self.lease.take_if(|lease| now >= lease.renewed + lease.ttl || self.rng.chance(50));
        let Some(lease) = &self.lease else {
            if now < self.requested + GRANT_TIMEOUT_US {
                return None;
            }
            self.lease_id += 1;
            self.requested = now;
            return Some(LockerAction::Lease(LeaseOp::Grant {
                id: self.lease_id,
                ttl: self.rng.between(2, 4) as i64,
            }));
        };
        Some(match (lease.awaited, lease.holding, self.rng.below(10)) {
            (Some(call), _, 0..7) if now >= call.deadline => LockerAction::Retry,
            (None, None, 0..7) | (None, Some(_), 0) => LockerAction::Call(Method::Acquire),
            (None, Some(_), 1 | 2) => LockerAction::Call(Method::Unlock),
            (None, Some(created), 3 | 4) => LockerAction::Call(Method::Resign(created)),
            (None, Some(created), 5 | 6) => {
                LockerAction::Call(Method::Proclaim(created - i64::from(self.rng.chance(300))))
            }
            (_, _, 9) => LockerAction::Observe,
            _ => LockerAction::Lease(LeaseOp::KeepAlive(vec![self.lease_id])),
        })
    }

    /// Starts a lock or election call at `node`. Returns `None` if this simulated client has no lease.
    fn call(&mut self, method: Method, node: usize, now: u64) -> Option<QueueCall> {
        let lease = self.lease.as_mut()?;
        lease.awaited = Some(AwaitedCall { method, node, deadline: now + self.rng.below(MAX_TIMEOUT) });
        lease.holding.take_if(|_| matches!(method, Method::Resign(_) | Method::Unlock));
        self.calls += 1;
        let key = self.queue.key_of(self.lease_id);
        Some(match method {
            Method::Acquire => QueueCall::acquire(&self.queue, self.lease_id, Bytes::new()),
            Method::Proclaim(created) => QueueCall::proclaim(key, created, self.calls.to_string().into()),
            Method::Resign(created) => QueueCall::resign(key, created),
            Method::Unlock => QueueCall::unlock(key),
        })
    }

    /// Handles the result of a grant or a renewal that was sent at `sent`.
    pub(super) fn on_lease(&mut self, id: i64, sent: u64, result: &LeaseResult) {
        match (result, &mut self.lease) {
            _ if id != self.lease_id => {}
            (LeaseResult::Granted { ttl, .. }, lease) => {
                let ttl = ttl.unsigned_abs() * 1_000_000;
                *lease = Some(HeldLease { ttl, renewed: sent, holding: None, awaited: None });
            }
            (LeaseResult::KeptAlive(ttls), lease) if ttls == &[0] => *lease = None,
            (_, Some(lease)) => lease.renewed = lease.renewed.max(sent),
            (_, None) => {}
        }
    }

    /// Records which key this client saw at the head of the lock's wait queue. `first` is the response to its read of
    /// the oldest key.
    pub(super) fn on_observed(&mut self, first: &RangeResponse) {
        let oldest = first.kvs.first().map(|kv| kv.create_revision);
        self.beliefs.push((first.revision, Belief::Oldest(oldest)));
    }

    /// Handles the reply to the awaited call. Returns whether the reply grants the lock.
    fn on_reply(&mut self, reply: QueueReply) -> bool {
        let QueueReply { succeeded, revision, key, create_revision } = reply;
        let Some(AwaitedCall { method, .. }) = self.stop_waiting() else { return false };
        let is_granted = succeeded && matches!(method, Method::Acquire);
        let belief = match method {
            Method::Acquire if is_granted => Belief::Oldest(Some(create_revision)),
            Method::Proclaim(named) => Belief::Exists(key, named, succeeded),
            Method::Unlock if create_revision == 0 => return false,
            Method::Acquire | Method::Resign(_) | Method::Unlock => {
                Belief::Exists(key, create_revision, false)
            }
        };
        self.beliefs.push((revision, belief));
        if is_granted && let Some(lease) = &mut self.lease {
            lease.holding = Some(create_revision);
            self.taken += 1;
        }
        is_granted
    }

    /// Checks all replies that the program got against the store's actual `changes`. In particular, whenever the
    /// program got the lock, its key must have been the oldest in the queue.
    pub(super) fn judge(&self, node: &str, changes: &[Change]) -> CheckResult {
        let mut changes =
            changes.iter().filter(|change| self.queue.keys().contains(&change.kv.key)).peekable();
        let mut created = BTreeMap::new();
        let mut beliefs: Vec<_> = self.beliefs.iter().collect();
        beliefs.sort_by_key(|(revision, _)| *revision);
        for (revision, belief) in beliefs {
            while let Some(change) = changes.next_if(|change| change.revision() <= *revision) {
                created.insert(&change.kv.key, change.kv.create_revision);
            }
            let oldest = created.values().copied().filter(|created| *created > 0).min();
            let is_true = match belief {
                Belief::Oldest(believed) => *believed == oldest,
                Belief::Exists(key, since, exists) => (created.get(key) == Some(since)) == *exists,
            };
            if !is_true {
                created.retain(|_, created| *created > 0);
                let detail = format!(
                    "the program at {node} learns {belief:?} at revision {revision}, but the keys are {created:?}"
                );
                return Err(Violation::new("locks-go-in-order", detail));
            }
        }
        Ok(())
    }
}

impl<P: Simulated> World<P, Kv> {
    pub(super) fn compete_for_lock(&mut self, n: usize) -> CheckResult {
        if !self.workload.settings.has_locks {
            return Ok(());
        }
        let locker = &mut self.workload.programs[n].locker;
        match locker.on_tick(self.now) {
            Some(LockerAction::Lease(op)) => {
                let purpose = Purpose::Lease { id: locker.lease_id, sent: self.now };
                self.request_for_lock(n, n, Op::Lease(op), purpose, 0);
            }
            Some(LockerAction::Observe) => {
                let first = locker.queue.first();
                self.request_for_lock(n, n, Op::Range(first), Purpose::Observe, 0);
            }
            Some(LockerAction::Call(method)) => self.begin_lock_call(n, method, n)?,
            Some(LockerAction::Retry) => self.retry_lock_call(n)?,
            None => {}
        }
        self.wake_lock_calls(n)
    }

    fn begin_lock_call(&mut self, program: usize, method: Method, node: usize) -> CheckResult {
        let locker = &mut self.workload.programs[program].locker;
        let Some(call) = locker.call(method, node, self.now) else { return Ok(()) };
        let running =
            NodeCall { program, number: locker.calls, node, call, record: CallRecord::default(), read_at: 0 };
        self.advance_lock_call(running)
    }

    /// Makes the simulated client `program` abandon its pending lock call.
    ///
    /// In most cases, the client then repeats the call at the next honest node that is running.
    pub(super) fn retry_lock_call(&mut self, program: usize) -> CheckResult {
        let locker = &mut self.workload.programs[program].locker;
        let Some(AwaitedCall { method, node, .. }) = locker.stop_waiting() else { return Ok(()) };
        let repeats = locker.rng.chance(800);
        let mut others = (node + 1..self.nodes.len()).chain(0..=node);
        match others.find(|other| !self.nodes[*other].byzantine && self.nodes[*other].replica.is_some()) {
            Some(next) if repeats => self.begin_lock_call(program, method, next),
            _ => Ok(()),
        }
    }

    /// Delivers the reply to a lock call to the program at node `n`, and checks that no two programs hold the lock.
    ///
    /// An overlap is allowed if a node's clock was wrong, because that can end the previous holder's lease early.
    pub(super) fn on_queue_reply(&mut self, n: usize, reply: QueueReply) -> CheckResult {
        let locker = &mut self.workload.programs[n].locker;
        let is_granted = locker.on_reply(reply);
        let got = locker.held(self.now).filter(|_| is_granted);
        let Some((_, until)) = got else { return Ok(()) };
        let honest = self.nodes.iter().filter(|node| !node.byzantine);
        let exact_since = honest.map(|node| node.clock.exact_since()).max().unwrap_or_default();
        let others = self.workload.programs.iter().enumerate().filter(|(other, _)| *other != n);
        let mut holders =
            others.filter_map(|(other, programs)| Some((other, programs.locker.held(self.now)?)));
        let Some((other, (_, other_until))) = holders.find(|(_, (since, _))| *since >= exact_since) else {
            return Ok(());
        };
        let detail = format!(
            "the program at {} has the lock until {:.3} s, although the one at {} has it until {:.3} s",
            self.nodes[n].name(),
            until as f64 / 1e6,
            self.nodes[other].name(),
            other_until as f64 / 1e6
        );
        Err(Violation::new("locks-exclude", detail))
    }
}
