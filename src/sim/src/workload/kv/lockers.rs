//! Programs that compete for a lock through the [`WaitQueue`] of etcd's `Lock` and `Election` services, and what must hold: a program gets
//! the lock only as the first in the queue, no two have it at the same time, and none sleeps through its turn.
//!
//! A program believes only the answers that it gets. It relies on its lease for the lease's time to live, measured from
//! when it sent the last renewal that was answered.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_check::{Call, Consistency, Ticket};
use consensusctl_coordination::{QueueEntry, Turn, WaitQueue, Waiter, Wakeup};
use consensusctl_core::NodeId;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_kv::{
    Change, Command, LeaseOp, LeaseResult, Op, ROOT, RangeRequest, Reply, Response, TxnRequest,
};

use super::{Asker, Kv, outcome_of};
use crate::world::World;
use crate::world::event::SimEvent;

/// The name of the lock. No other client writes keys that are so low.
const LOCK: &[u8] = b"!lock";

/// The first id in the history of the calls for a lock.
const LOCKERS: u64 = 1_000_000;

/// How long a program waits for a lease before it requests another one, in microseconds.
const PATIENCE: u64 = 2_000_000;

/// A program at a node. If the node is down, it waits for the node.
#[derive(Debug)]
pub(super) struct Locker {
    rng: Rng,
    queue: WaitQueue,
    /// The id of the last lease that it has requested, and when it did.
    requested: (i64, u64),
    lease: Option<HeldLease>,
    /// The withdrawal of a call that gave up. It is under way until a later call has got the lock.
    late: Option<TxnRequest>,
    /// The number of its calls so far.
    calls: u64,
    /// How many times it has got the lock.
    pub(super) taken: u64,
    /// What its answers imply about the queue, each at a revision.
    beliefs: Vec<(i64, Belief)>,
}

/// A call that waits for its answer.
#[derive(Debug)]
pub(super) struct LockerCall {
    lease: i64,
    sent: u64,
    /// Its place in the history, if it concerns keys.
    ticket: Option<Ticket>,
    purpose: Purpose,
}

/// What a program does with the answer to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Purpose {
    /// Its [`Stage`] waits for it.
    Awaited,
    Aside,
    /// It learns who leads, as with `Observe` of etcd's `Election` service.
    Observe,
    /// It learns whether it could proclaim a value under this key, which it takes to be from this revision.
    Proclaim(Bytes, i64),
}

#[derive(Debug)]
enum Belief {
    /// The oldest key was created at this revision, or there is none.
    Oldest(Option<i64>),
    /// This key from this revision exists, or not.
    Exists(Bytes, i64, bool),
}

/// The lease of a program, and what it does with it.
#[derive(Debug)]
struct HeldLease {
    /// The time to live, in microseconds.
    ttl: u64,
    /// When the last answered renewal was sent.
    renewed: u64,
    stage: Stage,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Entering,
    Reading(QueueEntry, Waiter),
    Sleeping(QueueEntry, Waiter, Wakeup),
    Holding(QueueEntry),
    Leaving,
}

/// The next call of a program.
type Next = Option<(Op, Purpose)>;

impl Locker {
    pub(super) fn new(node: NodeId, rng: Rng) -> Self {
        let requested = (1_000_000 + node.0 as i64 * 10_000, 0);
        Self {
            rng,
            queue: WaitQueue::new(LOCK),
            requested,
            lease: None,
            late: None,
            calls: 0,
            taken: 0,
            beliefs: Vec::new(),
        }
    }

    /// Since and until when the program relies on the lock, if it does now.
    fn held(&self, now: u64) -> Option<(u64, u64)> {
        let lease = self.lease.as_ref().filter(|lease| matches!(lease.stage, Stage::Holding(_)))?;
        Some((lease.renewed, lease.renewed + lease.ttl)).filter(|(_, until)| now < *until)
    }

    /// Its node has restarted, so a call that slept there has ended, and has left its key behind.
    pub(super) fn on_disconnected(&mut self) {
        if let Some(HeldLease { stage: stage @ Stage::Sleeping(..), .. }) = &mut self.lease {
            *stage = Stage::Idle;
        }
    }

    fn on_tick(&mut self, now: u64) -> Next {
        // It may also stop without unlocking. Then the lock is free when the lease ends.
        self.lease.take_if(|lease| now >= lease.renewed + lease.ttl || self.rng.chance(50));
        let Some(lease) = &mut self.lease else {
            if now < self.requested.1 + PATIENCE {
                return None;
            }
            self.requested = (self.requested.0 + 1, now);
            return Some((
                Op::Lease(LeaseOp::Grant { id: self.requested.0, ttl: self.rng.between(2, 4) as i64 }),
                Purpose::Aside,
            ));
        };
        let (txn, stage) = match (&lease.stage, self.rng.below(10)) {
            (Stage::Idle, 0..7) => (self.queue.enter(self.requested.0, Bytes::new()), Stage::Entering),
            (Stage::Sleeping(entry, ..), 0) => (entry.withdraw(), Stage::Idle),
            (Stage::Sleeping(entry, ..), 1 | 2) => {
                (self.late, lease.stage) = (Some(entry.withdraw()), Stage::Idle);
                return self.on_tick(now);
            }
            (Stage::Holding(entry), 0..5) => {
                (WaitQueue::leave(entry.key.clone(), entry.revision), Stage::Leaving)
            }
            (Stage::Holding(entry) | Stage::Sleeping(entry, ..), 5) => {
                let (key, revision) = (entry.key.clone(), entry.revision - i64::from(self.rng.chance(300)));
                let txn = WaitQueue::replace(key.clone(), revision, self.calls.to_string().into());
                return Some((Op::Txn(txn), Purpose::Proclaim(key, revision)));
            }
            (_, 9) => return Some((Op::Range(self.queue.first()), Purpose::Observe)),
            _ => return Some((Op::Lease(LeaseOp::KeepAlive(vec![self.requested.0])), Purpose::Aside)),
        };
        lease.stage = stage;
        Some((
            Op::Txn(txn),
            if matches!(lease.stage, Stage::Idle) { Purpose::Aside } else { Purpose::Awaited },
        ))
    }

    /// Handles the response to a call; `None` if it has failed.
    fn on_response(&mut self, call: &LockerCall, response: Option<Response>) -> Next {
        self.beliefs.extend(match (&call.purpose, &response) {
            (Purpose::Observe, Some(Response::Range(it))) => {
                Some((it.revision, Belief::Oldest(it.kvs.first().map(|kv| kv.create_revision))))
            }
            (Purpose::Proclaim(key, created), Some(Response::Txn(it))) => {
                Some((it.revision, Belief::Exists(key.clone(), *created, it.succeeded)))
            }
            _ => None,
        });
        if call.lease != self.requested.0 {
            return None;
        }
        if let Some(Response::Lease(response)) = &response {
            match (&response.result, &mut self.lease) {
                (LeaseResult::Granted { ttl, .. }, lease) => {
                    *lease = Some(HeldLease {
                        ttl: ttl.unsigned_abs() * 1_000_000,
                        renewed: call.sent,
                        stage: Stage::Idle,
                    });
                }
                (LeaseResult::KeptAlive(ttls), lease) if ttls == &[0] => *lease = None,
                (_, lease) => lease.iter_mut().for_each(|lease| lease.renewed = lease.renewed.max(call.sent)),
            }
        }
        let stage = &mut self.lease.as_mut().filter(|_| call.purpose == Purpose::Awaited)?.stage;
        let (entry, waiter) = match (std::mem::take(stage), response) {
            (Stage::Entering, Some(Response::Txn(entered))) => {
                let entry = self.queue.entry(call.lease, &entered);
                let waiter = Waiter::new(&self.queue, &entry);
                (entry, waiter)
            }
            (Stage::Reading(entry, mut waiter), Some(Response::Range(range))) => {
                let revision = range.revision;
                *stage = match waiter.on_read(range) {
                    Ok(Turn::Read) => Stage::Reading(entry, waiter),
                    Ok(Turn::Wait(wakeup)) => Stage::Sleeping(entry, waiter, wakeup),
                    Ok(Turn::First) => {
                        self.taken += 1;
                        self.beliefs.push((revision, Belief::Oldest(Some(entry.revision))));
                        Stage::Holding(entry)
                    }
                    Err(_) => {
                        self.beliefs.push((revision, Belief::Exists(entry.key, entry.revision, false)));
                        Stage::Idle
                    }
                };
                let Stage::Reading(_, waiter) = stage else {
                    let late = self.late.take_if(|_| matches!(stage, Stage::Holding(_)));
                    return late.map(|withdrawal| (Op::Txn(withdrawal), Purpose::Aside));
                };
                return Some((Op::Range(waiter.read()), Purpose::Awaited));
            }
            (Stage::Reading(entry, _), _) => return Some((Op::Txn(entry.withdraw()), Purpose::Aside)),
            // The key may still be deleted at any time, so it must not be used again.
            (Stage::Leaving, None) => {
                self.lease = None;
                return None;
            }
            _ => return None,
        };
        let read = waiter.read();
        *stage = Stage::Reading(entry, waiter);
        Some((Op::Range(read), Purpose::Awaited))
    }

    /// All that it was told is true. So each time that it got the lock, its key was the oldest one.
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
    pub(super) fn compete_for_lock(&mut self, n: usize) {
        if self.workload.settings.has_locks {
            let next = self.workload.programs[n].locker.on_tick(self.now);
            self.call_for_lock(n, next);
        }
    }

    fn call_for_lock(&mut self, n: usize, next: Next) {
        let Some((op, purpose)) = next else { return };
        let (credential, consistency) = (self.credential(n, ROOT, None), Consistency::Linearizable);
        let programs = &mut self.workload.programs[n];
        programs.locker.calls += 1;
        // The program may have several calls at a time, so in the history, each has a client of its own.
        let client = LOCKERS + n as u64 * 10_000 + programs.locker.calls;
        let call = || Call { client, session: None, op: op.clone(), consistency };
        let ticket = (!matches!(op, Op::Lease(_))).then(|| self.workload.recorder.invoke(self.now, call()));
        let call = LockerCall { lease: programs.locker.requested.0, sent: self.now, ticket, purpose };
        let caller = programs.ask(n, Asker::Locker(call));
        let request = Self::request_for(credential, Command { session: None, op }, Some(consistency));
        self.queue.immediately(SimEvent::Request { node: n, caller, request });
    }

    /// A program gets a reply, or none. While it has the lock, no other program may have it, unless a clock was wrong and
    /// ended the other one's lease early.
    pub(super) fn on_lock_reply(
        &mut self,
        n: usize,
        mut call: LockerCall,
        reply: Option<Reply>,
    ) -> CheckResult {
        if let (Some(ticket), Some(reply)) = (call.ticket.take(), reply.clone()) {
            self.workload.recorder.complete(self.now, ticket, Some(self.nodes[n].id.0), outcome_of(reply));
        }
        let locker = &mut self.workload.programs[n].locker;
        let taken = locker.taken;
        let next = locker.on_response(&call, reply.and_then(Result::ok));
        let got = locker.held(self.now).filter(|_| locker.taken > taken);
        self.call_for_lock(n, next);
        self.wake_locker(n);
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

    /// Shows a sleeping program the changes so far.
    pub(super) fn wake_locker(&mut self, n: usize) {
        let programs = &mut self.workload.programs[n];
        let (Some(HeldLease { stage, .. }), Some(stream)) = (&mut programs.locker.lease, &programs.stream)
        else {
            return;
        };
        if let Stage::Sleeping(entry, waiter, wakeup) = stage
            && wakeup.is_due(&stream.buffer)
        {
            let read = waiter.read();
            *stage = Stage::Reading(entry.clone(), waiter.clone());
            self.call_for_lock(n, Some((Op::Range(read), Purpose::Awaited)));
        }
    }

    /// After the program has seen all changes of its node, the key that it waits for still exists, or not yet.
    pub(super) fn check_sleep(&self, n: usize) -> CheckResult {
        let programs = &self.workload.programs[n];
        let (Some(HeldLease { stage: Stage::Sleeping(entry, _, wakeup), .. }), Some(_)) =
            (&programs.locker.lease, &programs.stream)
        else {
            return Ok(());
        };
        let (store, key) = (self.store(n), wakeup.keys().key.clone());
        let exists =
            store.range(&RangeRequest { key, ..RangeRequest::default() }).is_ok_and(|range| range.count > 0);
        if exists || store.revision() < entry.revision {
            return Ok(());
        }
        let detail = format!("the program at {} waits for a key that is gone", self.nodes[n].name());
        Err(Violation::new("waiters-wake", detail))
    }
}
