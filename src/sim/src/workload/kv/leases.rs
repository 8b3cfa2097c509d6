//! The leases of a run: programs that hold some, and what the simulator knows about their time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_check::{Consistency, Invocation};
use consensusctl_coordination::LeaseKeeper;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{NodeId, Time};
use consensusctl_kv::{
    Command, Compare, CompareResult, CompareTarget, ExpiryVote, LeaseOp, Leases, Maintenance, Op, PutRequest,
    ROOT, Renewal, TxnOp, TxnRequest,
};

use super::Kv;
use crate::world::World;
use crate::world::node::ReplyTo;

/// The lowest client id that simulated lease holders use in the recorded history.
const FIRST_HOLDER_CLIENT: u64 = 1000;

/// After how long a vote to expire a lease must be repeated.
const REVOTE_INTERVAL: Duration = Duration::from_secs(1);

/// The keys that simulated lease holders attach to their leases. They sort before all keys that other clients write.
const KEYS: [&str; 3] = ["#0", "#1", "#2"];

/// A program at a node that keeps a lease alive for a while, then lets it expire, and begins again. In the meantime, it
/// may attach keys to the lease.
#[derive(Debug)]
pub(crate) struct LeaseHolder {
    rng: Rng,
    node: NodeId,
    /// Whether this simulated client attaches keys to its leases.
    attaches: bool,
    /// The number of leases that this simulated lease holder has requested so far.
    requested: i64,
    /// The simulated time until which this client keeps renewing its lease, in microseconds.
    until: u64,
}

impl LeaseHolder {
    pub(crate) fn new(node: NodeId, attaches: bool, rng: Rng) -> Self {
        Self { rng, node, attaches, requested: 0, until: 0 }
    }

    fn lease(&self) -> i64 {
        self.node.0 as i64 * 1000 + self.requested
    }

    /// Returns this simulated client's next operation, if any. It grants, renews or revokes a lease, or attaches a key
    /// to it.
    pub(crate) fn next(&mut self, now: u64, leases: &Leases) -> Option<Op> {
        if now < self.until {
            let uses = self.attaches && self.rng.chance(300);
            return Some(if uses {
                self.attach()
            } else {
                Op::Lease(LeaseOp::KeepAlive(vec![self.lease()]))
            });
        }
        if leases.renewed_after(0).any(|renewal| renewal.lease == self.lease()) {
            return self.rng.chance(50).then(|| Op::Lease(LeaseOp::Revoke(self.lease())));
        }
        self.requested += 1;
        self.until = now + self.rng.below(6_000_000);
        Some(Op::Lease(LeaseOp::Grant { id: self.lease(), ttl: self.rng.between(1, 4) as i64 }))
    }

    /// Writes a key that is deleted with the lease. Half of the time, the write succeeds only if the key is free, as
    /// for a lock.
    fn attach(&mut self) -> Op {
        let key = Bytes::from_static(self.rng.pick(&KEYS).as_bytes());
        let lease = self.lease();
        let put = PutRequest { key: key.clone(), lease, ..PutRequest::default() };
        if self.rng.chance(500) {
            return Op::Put(put);
        }
        let target = CompareTarget::Create(0);
        let is_free = Compare { result: CompareResult::Equal, target, key, range_end: Bytes::new() };
        Op::Txn(TxnRequest { compare: vec![is_free], success: vec![TxnOp::Put(put)], failure: Vec::new() })
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Records the current time for the lease renewals that are new in node `n`'s store, whether they were executed or
    /// came with a snapshot.
    pub(super) fn note_renewals(&mut self, n: usize) {
        let now = self.nodes[n].clock.at(self.now);
        let replica = self.nodes[n].replica.as_ref().expect("steps reach only running nodes");
        self.workload.programs[n].keepers.times.note(now, replica.executor.state().leases());
    }

    /// Sends the next request, if any, of the simulated lease holder at node `n`. The reply is discarded.
    pub(super) fn hold_lease(&mut self, n: usize) {
        let leases = self.store(n).leases().clone();
        let Some(op) = self.workload.programs[n].holder.next(self.now, &leases) else { return };
        if !matches!(op, Op::Lease(_)) {
            let client = FIRST_HOLDER_CLIENT + n as u64;
            let op = op.clone();
            let consistency = Consistency::Linearizable;
            let _ = self
                .workload
                .recorder
                .invoke(self.now, Invocation { client, session: None, op, consistency });
        }
        let request = Self::request_for(self.credential(n, ROOT, None), Command { session: None, op }, None);
        self.request(n, ReplyTo::Nobody, request);
    }
}

/// The simulator's independent record of when a node should expire each lease. It is used to check the node's
/// [`LeaseKeeper`].
#[derive(Debug, Default)]
pub(crate) struct LeaseTimes {
    /// The total time that the node had spent without a leader when `follow` was last called.
    leaderless: Duration,
    /// Whether, at the last check, the node was leaving it to the leader to vote on expired leases.
    abstains: bool,
    /// When the countdown of every lease was last reset to its full TTL.
    since: Time,
    /// The number of the last renewal that has been noted.
    noted: u64,
    /// When the node first executed each lease renewal, by its own clock.
    ///
    /// A renewal can be executed more than once, because a repair of the node's state repeats the latest renewals.
    executed: BTreeMap<ExpiryVote, Time>,
    /// For each lease renewal that the [`LeaseKeeper`] has seen, the time by which the node must vote to expire the
    /// lease.
    deadlines: BTreeMap<ExpiryVote, Time>,
    /// The number of the latest lease renewal that has been observed in the store.
    seen: u64,
}

impl LeaseTimes {
    /// Records `now` as the execution time of each lease renewal in `leases` that is new since the last call.
    pub(crate) fn note(&mut self, now: Time, leases: &Leases) {
        if leases.latest_renewal() == self.noted {
            return;
        }
        for renewal in leases.renewed_after(self.noted) {
            self.executed.entry(expiry_vote(renewal)).or_insert(now);
        }
        self.noted = leases.latest_renewal();
    }

    /// Gives all leases their full time again, because clients may have been unable to keep them alive until now.
    pub(crate) fn start_over(&mut self, now: Time) {
        self.since = now;
        self.deadlines.clear();
    }

    /// Postpones the expected expiry of leases by the time that the node has spent without a leader since the last
    /// call.
    ///
    /// `leaderless` is the total of such time. `abstains` is whether the node leaves expiry votes to its leader.
    pub(crate) fn follow(&mut self, leaderless: Duration, abstains: bool) {
        let outage = leaderless.saturating_sub(self.leaderless);
        self.leaderless = leaderless;
        self.abstains = abstains;
        for (vote, deadline) in &mut self.deadlines {
            *deadline = *deadline + outage;
            self.executed.entry(*vote).and_modify(|executed| *executed = self.since.max(*executed) + outage);
        }
    }

    /// Checks that `keeper` lets no lease outlive its TTL, and reports each lease's remaining time correctly. `votes`
    /// is what the keeper has just proposed.
    pub(crate) fn check_deadlines(
        &mut self,
        now: Time,
        votes: Option<&Maintenance>,
        leases: &Leases,
        keeper: &LeaseKeeper,
    ) -> CheckResult {
        if std::mem::replace(&mut self.seen, leases.latest_renewal()) > self.seen {
            self.deadlines.clear(); // A repair has rolled the state back.
        }
        self.deadlines.retain(|vote, _| leases.renewed_after(0).any(|renewal| expiry_vote(renewal) == *vote));
        for renewal in leases.renewed_after(0) {
            let vote = expiry_vote(renewal);
            let ttl = Duration::from_secs(renewal.ttl.unsigned_abs());
            if !self.deadlines.contains_key(&vote) {
                self.executed.entry(vote).and_modify(|executed| *executed = now.min(*executed));
            }
            let deadline = self.deadlines.entry(vote).or_insert(now + ttl);
            let has_voted = matches!(votes, Some(Maintenance::ExpireLeases(votes)) if votes.contains(&vote));
            if has_voted || self.abstains {
                *deadline = (*deadline).max(now + REVOTE_INTERVAL);
            }
            let executed = self.executed.get(&vote).map_or(now, |executed| self.since.max(*executed));
            let left = keeper.remaining(renewal, now);
            let minimum = (executed + ttl).since(now).min(ttl);
            if (votes.is_none() && *deadline <= now) || !(minimum..=deadline.since(now)).contains(&left) {
                let lease = renewal.lease;
                let passed = now.since(executed);
                let detail = format!(
                    "lease {lease} lasts {ttl:?}, but has {left:?} left after {passed:?}, and no vote"
                );
                return Err(Violation::new(
                    if left < minimum { "leases-last" } else { "leases-end" },
                    detail,
                ));
            }
        }
        Ok(())
    }

    /// Checks that an honest node votes to expire a lease only after the TTL has passed since the node first executed
    /// the last renewal.
    pub(crate) fn check(&self, now: Time, votes: &Maintenance, leases: &Leases) -> CheckResult {
        let (Maintenance::ExpireLeases(expiry_votes), true) = (votes, !self.abstains) else {
            return Err(Violation::new("leases-last", format!("a follower proposes {votes:?}")));
        };
        for renewal in leases.renewed_after(0) {
            let expiry_vote = expiry_vote(renewal);
            let Some(executed) = self.executed.get(&expiry_vote) else { continue };
            let passed = now.since(self.since.max(*executed));
            let ttl = Duration::from_secs(renewal.ttl.unsigned_abs());
            if expiry_votes.contains(&expiry_vote) && passed < ttl {
                let detail = format!("lease {} is over after {passed:?}, but lasts {ttl:?}", renewal.lease);
                return Err(Violation::new("leases-last", detail));
            }
        }
        Ok(())
    }
}

/// Builds a vote to expire the lease of `renewal`. The vote counts only if the lease has not been renewed again.
pub(crate) fn expiry_vote(renewal: Renewal) -> ExpiryVote {
    ExpiryVote { lease: renewal.lease, renewal: renewal.number }
}

/// Tracks the committed votes to expire leases, to check that Byzantine nodes cannot end a lease on their own.
#[derive(Debug, Default)]
pub(crate) struct ExpiryVotes {
    adversaries: BTreeSet<NodeId>,
    /// The leases that an honest node has voted to expire since their last renewal.
    honest: BTreeSet<i64>,
}

impl ExpiryVotes {
    pub(crate) fn new(adversaries: BTreeSet<NodeId>) -> Self {
        Self { adversaries, honest: BTreeSet::new() }
    }

    /// Notes that the leases with these ids were renewed.
    pub(crate) fn renewed(&mut self, ids: &[i64]) {
        for id in ids {
            self.honest.remove(id);
        }
    }

    /// Records the votes of node `by` to expire leases, and checks that an honest node has voted for each lease in
    /// `expired`.
    pub(crate) fn reported(
        &mut self,
        by: NodeId,
        expiry_votes: &[ExpiryVote],
        expired: &[i64],
    ) -> CheckResult {
        if !self.adversaries.contains(&by) {
            self.honest.extend(expiry_votes.iter().map(|expiry_vote| expiry_vote.lease));
        }
        let Some(id) = expired.iter().find(|id| !self.honest.contains(id)) else { return Ok(()) };
        let detail = format!("lease {id} has ended, but only adversaries have voted to expire it");
        Err(Violation::new("leases-last", detail))
    }
}
