//! Programs that compete for a lock, as `consensusctl kv lock` does, and what must hold: no two of them have it at the
//! same time.
//!
//! A program believes only the answers that it gets. It relies on its lease for the lease's time to live, measured from
//! when it sent the last renewal that was answered.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_check::{Call, CallOutcome, Consistency, Recorder, Ticket};
use consensusctl_core::NodeId;
use consensusctl_core::simulation::Rng;
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, LeaseOp, LeaseResult, Op, PutRequest, Reply,
    Response, TxnOp, TxnRequest,
};

/// Whoever creates this key has the lock. No other client uses it.
const LOCK: Bytes = Bytes::from_static(b"zz-lock");

/// The first id in the history of the calls for a lock.
const LOCKERS: u64 = 1_000_000;

/// How long a program waits for a lease before it requests another one, in microseconds.
const PATIENCE: u64 = 2_000_000;

/// A program at a node. If the node is down, it waits for the node.
#[derive(Debug)]
pub(crate) struct Locker {
    rng: Rng,
    node: NodeId,
    /// The number of its last request.
    last: u64,
    /// The requests without an answer.
    asked: BTreeMap<u64, Asked>,
    /// How many leases it has requested.
    leases: i64,
    lease: Option<HeldLease>,
    /// How many times it has got the lock.
    pub(crate) taken: u64,
}

/// A request that waits for its answer.
#[derive(Debug)]
struct Asked {
    what: Ask,
    /// When it was sent.
    sent: u64,
    /// Its place in the history, if it may write a key.
    ticket: Option<Ticket>,
}

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ask {
    Grant,
    KeepAlive,
    Lock,
    Unlock,
}

/// The lease of a program.
#[derive(Clone, Copy, Debug)]
struct HeldLease {
    id: i64,
    /// The time to live, in microseconds.
    ttl: u64,
    /// When the last answered renewal was sent.
    renewed: u64,
    has_lock: bool,
}

/// A lock that a program relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockHold {
    /// When the last answered renewal of its lease was sent.
    pub(crate) since: u64,
    /// When the program stops relying on it.
    pub(crate) until: u64,
}

impl Locker {
    pub(crate) fn new(node: NodeId, rng: Rng) -> Self {
        Self { rng, node, last: 0, asked: BTreeMap::new(), leases: 0, lease: None, taken: 0 }
    }

    /// The lock, if the program relies on it now.
    pub(crate) fn held(&self, now: u64) -> Option<LockHold> {
        let lease = self.lease.filter(|lease| lease.has_lock && now < lease.renewed + lease.ttl)?;
        Some(LockHold { since: lease.renewed, until: lease.renewed + lease.ttl })
    }

    /// The next request and its number, if there is one.
    pub(crate) fn next(&mut self, now: u64, recorder: &Recorder) -> Option<(u64, Op)> {
        self.lease.take_if(|lease| now >= lease.renewed + lease.ttl);
        let (what, op) = match &mut self.lease {
            None => {
                let waits = |asked: &Asked| asked.what == Ask::Grant && now < asked.sent + PATIENCE;
                if self.asked.values().any(waits) {
                    return None;
                }
                self.asked.clear(); // Late answers are about earlier leases.
                self.leases += 1;
                let (id, ttl) = (self.id(), self.rng.between(2, 4) as i64);
                (Ask::Grant, Op::Lease(LeaseOp::Grant { id, ttl }))
            }
            Some(lease) => match self.rng.below(10) {
                // It may also stop without unlocking. Then the lock is free when the lease ends.
                0 => {
                    self.lease = None;
                    return None;
                }
                1..=2 if lease.has_lock => {
                    lease.has_lock = false;
                    (Ask::Unlock, unlock(lease.id))
                }
                3..=6 if !lease.has_lock => (Ask::Lock, lock(lease.id)),
                _ => (Ask::KeepAlive, Op::Lease(LeaseOp::KeepAlive(vec![lease.id]))),
            },
        };
        self.last += 1;
        let writes = matches!(what, Ask::Lock | Ask::Unlock);
        let ticket = writes.then(|| {
            // The program may have several calls at a time, so in the history, each has a client of its own.
            let client = LOCKERS + self.node.0 * 10_000 + self.last;
            let call = Call { client, session: None, op: op.clone(), consistency: Consistency::Linearizable };
            recorder.invoke(now, call)
        });
        self.asked.insert(self.last, Asked { what, sent: now, ticket });
        Some((self.last, op))
    }

    /// How long an answer takes to reach it, in microseconds.
    pub(crate) fn delay(&mut self) -> u64 {
        self.rng.between(50, 400)
    }

    fn id(&self) -> i64 {
        1_000_000 + self.node.0 as i64 * 10_000 + self.leases
    }

    /// Handles the answer to a request. Returns whether the program has just got the lock.
    pub(crate) fn on_reply(&mut self, now: u64, number: u64, reply: &Reply, recorder: &Recorder) -> bool {
        let Some(Asked { what, sent, ticket }) = self.asked.remove(&number) else { return false };
        if let Some(ticket) = ticket {
            let outcome = match reply {
                Ok(response) => CallOutcome::Ok(response.clone()),
                Err(error) => CallOutcome::Error(*error),
            };
            recorder.complete(now, ticket, Some(self.node.0), outcome);
        }
        match reply {
            Ok(Response::Lease(response)) => self.on_lease_reply(sent, &response.result),
            Ok(Response::Txn(txn)) if what == Ask::Lock && txn.succeeded => {
                if let Some(lease) = &mut self.lease {
                    lease.has_lock = true;
                    self.taken += 1;
                    return true;
                }
            }
            _ => {}
        }
        false
    }

    fn on_lease_reply(&mut self, sent: u64, result: &LeaseResult) {
        match result {
            LeaseResult::Granted { id, ttl } if *id == self.id() => {
                let ttl = ttl.unsigned_abs() * 1_000_000;
                self.lease = Some(HeldLease { id: *id, ttl, renewed: sent, has_lock: false });
            }
            LeaseResult::KeptAlive(ttls) if ttls == &[0] => self.lease = None,
            LeaseResult::KeptAlive(_) => {
                if let Some(lease) = &mut self.lease {
                    lease.renewed = lease.renewed.max(sent);
                }
            }
            _ => {}
        }
    }
}

/// Creates the key, unless it exists.
fn lock(lease: i64) -> Op {
    let put = PutRequest { key: LOCK, lease, ..PutRequest::default() };
    only_if(CompareTarget::Create(0), TxnOp::Put(put))
}

/// Deletes the key, if it still belongs to this lease.
fn unlock(lease: i64) -> Op {
    let delete = DeleteRangeRequest { key: LOCK, ..DeleteRangeRequest::default() };
    only_if(CompareTarget::Lease(lease), TxnOp::DeleteRange(delete))
}

fn only_if(target: CompareTarget, op: TxnOp) -> Op {
    let compare = Compare { result: CompareResult::Equal, target, key: LOCK, range_end: Bytes::new() };
    Op::Txn(TxnRequest { compare: vec![compare], success: vec![op], failure: Vec::new() })
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::Store;

    use super::*;

    fn act(locker: &mut Locker, store: &mut Store, now: u64) {
        let recorder = Recorder::default();
        if let Some((number, op)) = locker.next(now, &recorder) {
            locker.on_reply(now, number, &store.execute(&op), &recorder);
        }
    }

    /// If leases also end while their programs rely on them, two programs have the lock at once.
    #[test]
    fn programs_take_turns_while_their_leases_last() {
        for ends_early in [false, true] {
            let mut store = Store::new();
            let mut lockers = [1, 2].map(|id| Locker::new(NodeId(id), Rng::new(id, 1)));
            let mut both = false;
            for step in 0..2000 {
                let now = step * 100_000;
                for turn in 0..lockers.len() {
                    act(&mut lockers[turn], &mut store, now);
                    both |= lockers.iter().all(|locker| locker.held(now).is_some());
                }
                let relies_on = |locker: &Locker, id| locker.lease.is_some_and(|lease| lease.id == id);
                let over = |id| {
                    ends_early && step % 7 == 0 && relies_on(&lockers[1], id)
                        || !lockers.iter().any(|locker| relies_on(locker, id))
                };
                let ids = store.leases().renewed_after(0).map(|renewal| renewal.lease);
                for id in ids.filter(|id| over(*id)).collect::<Vec<_>>() {
                    store.execute(&Op::Lease(LeaseOp::Revoke(id))).unwrap();
                }
            }
            assert_eq!(both, ends_early);
            assert!(lockers[0].taken > 5);
        }
    }
}
