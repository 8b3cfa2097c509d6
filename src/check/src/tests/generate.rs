//! Simulates clients of a correct store, and of one with a planted bug.
//!
//! Every operation takes effect at some time between its call and its return. An operation with an unknown outcome may
//! take effect much later, or never. Everything is derived from the seed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::NodeId;
use consensusctl_kv::{
    Change, CompactionRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyRange, LeaseOp,
    Op, PutRequest, RangeRequest, Response, Store, TxnOp, TxnRequest,
};
use rand::{RngExt as _, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::{CallOutcome, Consistency, Header, History, Operation, Witness};

/// A bug that is injected into the store once for each generated history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    StaleRead,
    LostWrite,
    DoubleWrite,
    BlindSwap,
    WrongValue,
    SwappedWrites,
    RefusedButExecuted,
}

/// The parameters of a generated history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) operations: usize,
    pub(super) clients: u64,
    pub(super) keys: u64,
    pub(super) unknown_percent: u64,
    pub(super) bug: Option<Bug>,
}

impl Default for Plan {
    fn default() -> Self {
        Self { seed: 0, operations: 100, clients: 5, keys: 5, unknown_percent: 2, bug: None }
    }
}

/// A generated test history. `invalid` is set if an injected bug has made it a history that no correct store could
/// produce.
pub(super) struct Generated {
    pub(super) history: History,
    pub(super) invalid: bool,
    /// The operation that actually created each revision.
    pub(super) witness: Witness,
    /// What a watch of the history's keys is sent.
    pub(super) changes: Vec<Change>,
}

struct World {
    plan: Plan,
    rng: ChaCha8Rng,
    store: Store,
    /// Earlier states of the store, each with the time at which it was replaced.
    past: Vec<(u64, Store)>,
    /// The numbers of the operations that have not taken effect yet. The key is the time at which an operation will
    /// take effect, followed by its number.
    pending: BTreeMap<(u64, usize), usize>,
    operations: Vec<Operation>,
    free_at: BTreeSet<(u64, u64)>,
    /// Whether the bug planted in the simulated store has yet to be triggered.
    armed: bool,
    invalid: bool,
    witness: Witness,
    changes: Vec<Change>,
    /// The current lease. Some keys are attached to this lease.
    lease: i64,
}

/// Generates a history with the parameters in `plan`.
pub(super) fn generate(plan: &Plan) -> Generated {
    run(plan, false)
}

/// Generates a test history from `plan`, on a store that is shared with unrelated clients who write different keys.
pub(super) fn generate_shared(plan: &Plan) -> Generated {
    run(plan, true)
}

fn run(plan: &Plan, is_shared: bool) -> Generated {
    let mut world = World {
        plan: *plan,
        rng: ChaCha8Rng::seed_from_u64(plan.seed),
        store: Store::new(),
        past: Vec::new(),
        pending: BTreeMap::new(),
        operations: Vec::new(),
        free_at: (1..=plan.clients).map(|client| (client, client)).collect(),
        armed: plan.bug.is_some(),
        invalid: false,
        witness: Witness::default(),
        changes: Vec::new(),
        lease: 0,
    };
    world.begin_lease();
    while world.operations.len() < plan.operations {
        let (now, client) = world.free_at.pop_first().expect("clients never end");
        world.take_effect_until(now);
        // The end of a lease can hide a bug, so only correct stores have leases.
        if plan.bug.is_none() && world.rng.random_range(0..30) == 0 {
            world.end_lease(now);
        }
        while is_shared && world.rng.random() {
            world
                .store
                .execute(&Op::Put(PutRequest { key: "other".into(), ..PutRequest::default() }))
                .unwrap();
        }
        world.call(now, client);
    }
    world.take_effect_until(u64::MAX);
    let mut operations = world.operations;
    operations.sort_by_key(|operation| (operation.completed.unwrap_or(u64::MAX), operation.invoked));
    operations.iter_mut().zip(2..).for_each(|(operation, line)| operation.line = line);
    let header = Header { source: format!("generated from seed {}", plan.seed), ..Header::default() };
    if world.invalid && plan.bug == Some(Bug::SwappedWrites) {
        world.invalid = swap_two_writes(&mut operations);
    }
    let history = History { header, operations, ..History::default() };
    Generated { history, invalid: world.invalid, witness: world.witness, changes: world.changes }
}

impl World {
    fn begin_lease(&mut self) {
        self.lease += 1;
        self.store.execute(&Op::Lease(LeaseOp::Grant { id: self.lease, ttl: 10 })).unwrap();
    }

    /// Ends the current lease, which deletes its keys, and begins another one.
    fn end_lease(&mut self, now: u64) {
        let before = self.store.clone();
        self.store.execute(&Op::Lease(LeaseOp::Revoke(self.lease))).unwrap();
        if self.store.revision() > before.revision() {
            self.witness.lease_ended(self.store.revision(), self.lease);
            self.replaced(now, before);
        }
        self.begin_lease();
    }

    /// Records the store's changes since the state `before`, and keeps `before` as a past state that ended at `now`.
    fn replaced(&mut self, now: u64, before: Store) {
        let changes = self.store.changes(&KeyRange::ALL, before.revision() + 1, usize::MAX).unwrap();
        self.changes.extend(changes.changes);
        self.past.push((now, before));
    }

    fn call(&mut self, now: u64, client: u64) {
        let number = self.operations.len();
        let (op, consistency) = self.draw(number);
        let effect = now + self.rng.random_range(1..200);
        let returns = effect + self.rng.random_range(0..200);
        let unknown = self.rng.random_range(0..100) < self.plan.unknown_percent;
        let mut operation = Operation {
            line: 0,
            client,
            session: None,
            op,
            consistency,
            node: Some(NodeId(self.rng.random_range(1..=3))),
            invoked: now,
            completed: Some(returns),
            outcome: CallOutcome::Unknown("timed out".to_owned()),
        };
        if unknown {
            operation.completed = None;
            // Half of them are never executed, and a few are executed much later.
            let late = if self.rng.random_range(0..5) == 0 { 5_000 } else { 0 };
            if self.rng.random() {
                self.pending.insert((effect + late, number), number);
            }
        } else {
            self.pending.insert((effect, number), number);
        }
        self.operations.push(operation);
        self.free_at.insert((returns + self.rng.random_range(0..50), client));
    }

    fn draw(&mut self, number: usize) -> (Op, Consistency) {
        let key = Bytes::from(format!("k{}", self.rng.random_range(0..self.plan.keys)));
        // Some values repeat, so that they do not reveal their writers.
        let value = match self.rng.random_range(0..4) {
            0 => Bytes::from_static(b"same"),
            _ => Bytes::from(format!("v{number}")),
        };
        let is_attached = self.plan.bug.is_none() && self.rng.random_range(0..4) == 0;
        let lease = if is_attached { self.lease } else { 0 };
        let put = PutRequest {
            key: key.clone(),
            value,
            lease,
            prev_kv: self.rng.random(),
            ..PutRequest::default()
        };
        let mut consistency = Consistency::Linearizable;
        let op = match self.rng.random_range(0..20) {
            0..=6 => Op::Put(put),
            7 => {
                Op::DeleteRange(DeleteRangeRequest { key, prev_kv: self.rng.random(), ..Default::default() })
            }
            8..=10 => self.swap(put),
            11 => Op::Range(RangeRequest {
                key: Bytes::from_static(b"k"),
                range_end: Bytes::from_static(b"l"),
                ..Default::default()
            }),
            12 => {
                let revision = self.rng.random_range(1..=self.store.revision());
                Op::Range(RangeRequest { key, revision, ..Default::default() })
            }
            13 if number.is_multiple_of(7) => {
                Op::Compact(CompactionRequest { revision: self.store.revision() - 1 })
            }
            13 if number % 7 < 3 => Op::Put(PutRequest { value: Bytes::new(), ignore_value: true, ..put }),
            13..=14 => {
                consistency = Consistency::Serializable;
                Op::Range(RangeRequest { key, ..Default::default() })
            }
            _ => Op::Range(RangeRequest { key, ..Default::default() }),
        };
        (op, consistency)
    }

    /// Wraps `put` in a compare-and-swap on the key's modification revision.
    ///
    /// The expected revision is sometimes taken from an earlier state of the store, so that the comparison can fail.
    fn swap(&mut self, put: PutRequest) -> Op {
        let store = match self.past.last() {
            Some((_, past)) if self.rng.random_range(0..3) == 0 => past,
            _ => &self.store,
        };
        let request = RangeRequest { key: put.key.clone(), ..Default::default() };
        let revision = store.range(&request).unwrap().kvs.first().map_or(0, |kv| kv.mod_revision);
        let compare = Compare {
            result: CompareResult::Equal,
            target: CompareTarget::Mod(revision),
            key: put.key.clone(),
            range_end: Bytes::new(),
        };
        let failure = vec![TxnOp::Range(request)];
        Op::Txn(TxnRequest { compare: vec![compare], success: vec![TxnOp::Put(put)], failure })
    }

    fn take_effect_until(&mut self, now: u64) {
        while let Some((&(at, _), _)) = self.pending.first_key_value().filter(|((at, _), _)| *at <= now) {
            let (_, number) = self.pending.pop_first().expect("just seen");
            self.take_effect(at, number);
        }
    }

    fn take_effect(&mut self, at: u64, number: usize) {
        let operation = self.operations[number].clone();
        let before = self.store.clone();
        let reply = self.with_bug(&operation).unwrap_or_else(|| {
            let trailing = self.past.get(self.past.len().saturating_sub(1 + number % 3));
            match (operation.consistency, trailing) {
                (Consistency::Serializable, Some((_, store))) => {
                    CallOutcome::of(store.clone().execute(&operation.op))
                }
                _ => CallOutcome::of(self.store.execute(&operation.op)),
            }
        });
        if let CallOutcome::Ok(response) = &reply {
            self.witness.executed(operation.op.clone(), response);
        }
        if self.store.revision() > before.revision() {
            self.replaced(at, before);
        }
        if operation.completed.is_some() {
            self.operations[number].outcome = reply;
        }
    }

    /// Executes `operation` with the bug that the test injects, and returns the outcome. Returns `None` if the bug does
    /// not trigger for this operation.
    fn with_bug(&mut self, operation: &Operation) -> Option<CallOutcome> {
        let bug = self
            .plan
            .bug
            .filter(|_| self.armed && self.store.revision() > 20 && operation.completed.is_some())?;
        let put = matches!(&operation.op, Op::Put(request) if !request.ignore_value);
        let plain_read = operation.consistency == Consistency::Linearizable
            && matches!(&operation.op, Op::Range(request) if request.revision == 0);
        let reply = match bug {
            Bug::StaleRead if plain_read => {
                let (_, stale) =
                    self.past.iter().rev().find(|(_, state)| self.is_outdated(state, operation))?;
                stale.clone().execute(&operation.op)
            }
            Bug::LostWrite if put => self.store.clone().execute(&operation.op),
            Bug::DoubleWrite if put => {
                self.store.execute(&operation.op).ok()?;
                self.store.execute(&operation.op)
            }
            Bug::BlindSwap => {
                let Op::Txn(request) = &operation.op else { return None };
                if self.store.clone().execute(&operation.op) == self.blind(request) {
                    return None;
                }
                let reply = self.blind(request);
                self.store.execute(&Op::Txn(TxnRequest { compare: Vec::new(), ..request.clone() })).ok()?;
                reply
            }
            Bug::WrongValue if plain_read => {
                let mut reply = self.store.execute(&operation.op);
                let Ok(Response::Range(found)) = &mut reply else { return None };
                found.kvs.first_mut()?.value = Bytes::from_static(b"never written");
                reply
            }
            Bug::SwappedWrites => {
                self.invalid = true;
                return None;
            }
            Bug::RefusedButExecuted if put => {
                self.store.execute(&operation.op).ok()?;
                self.armed = false;
                self.invalid = true;
                return Some(CallOutcome::Refused("no leader".to_owned()));
            }
            _ => return None,
        };
        self.armed = false;
        self.invalid = true;
        Some(CallOutcome::of(reply))
    }

    /// Whether this state lacks a write that had been acknowledged before the operation was called.
    fn is_outdated(&self, state: &Store, operation: &Operation) -> bool {
        self.operations.iter().any(|other| {
            let earlier = other.completed.is_some_and(|completed| completed < operation.invoked);
            let CallOutcome::Ok(Response::Put(reply)) = &other.outcome else { return false };
            earlier && reply.revision > state.revision()
        })
    }

    /// The transaction's reply if its comparisons were ignored.
    fn blind(&self, request: &TxnRequest) -> consensusctl_kv::Reply {
        self.store.clone().execute(&Op::Txn(TxnRequest { compare: Vec::new(), ..request.clone() }))
    }
}

impl CallOutcome {
    fn of(reply: consensusctl_kv::Reply) -> Self {
        match reply {
            Ok(response) => Self::Ok(response),
            Err(error) => Self::Error(error),
        }
    }
}

/// Swaps the revisions of two acknowledged puts, the second of which was called after the first had returned.
fn swap_two_writes(operations: &mut [Operation]) -> bool {
    let puts: Vec<(usize, i64)> = operations
        .iter()
        .enumerate()
        .filter_map(|(index, operation)| match &operation.outcome {
            CallOutcome::Ok(Response::Put(reply)) => Some((index, reply.revision)),
            _ => None,
        })
        .collect();
    for &(first, low) in &puts {
        for &(second, high) in &puts {
            if operations[first].completed.is_some_and(|completed| completed < operations[second].invoked) {
                for (index, revision) in [(first, high), (second, low)] {
                    if let CallOutcome::Ok(Response::Put(reply)) = &mut operations[index].outcome {
                        reply.revision = revision;
                    }
                }
                return true;
            }
        }
    }
    false
}
