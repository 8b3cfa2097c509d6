//! The leases of a run: programs that hold some, and what the simulator knows about their time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Rng, Violation};
use consensusctl_core::{NodeId, Time};
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, Expiry, ExpiryVote, LeaseOp, Leases, Op, PutRequest, Renewal,
    TxnOp, TxnRequest,
};

/// The keys that the programs attach to their leases. No other client uses them.
const KEYS: [&str; 3] = ["zz0", "zz1", "zz2"];

/// A program at a node that keeps a lease alive for a while, then lets it expire, and begins again. In the meantime, it
/// may attach keys to the lease, and take locks.
#[derive(Debug)]
pub(crate) struct LeaseHolder {
    rng: Rng,
    node: NodeId,
    /// Whether it attaches keys to its leases.
    attaches: bool,
    /// How many leases it has requested.
    requested: i64,
    /// Until when it keeps its lease alive, in microseconds of the run.
    until: u64,
}

impl LeaseHolder {
    pub(crate) fn new(node: NodeId, attaches: bool, rng: Rng) -> Self {
        Self { rng, node, attaches, requested: 0, until: 0 }
    }

    fn lease(&self) -> i64 {
        self.node.0 as i64 * 1000 + self.requested
    }

    /// What it asks for next, if anything.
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

    /// Writes a key that is deleted with the lease. Half of the time, only if nobody has it: then it is a lock.
    fn attach(&mut self) -> Op {
        let (key, lease) = (Bytes::from_static(self.rng.pick(&KEYS).as_bytes()), self.lease());
        let put = PutRequest { key: key.clone(), lease, ..PutRequest::default() };
        if self.rng.chance(500) {
            return Op::Put(put);
        }
        let (target, range_end) = (CompareTarget::Create(0), Bytes::new());
        let is_free = Compare { result: CompareResult::Equal, target, key, range_end };
        Op::Txn(TxnRequest { compare: vec![is_free], success: vec![TxnOp::Put(put)], failure: Vec::new() })
    }
}

/// A node's lease timers, and the simulator's own.
#[derive(Debug, Default)]
pub(crate) struct LeaseTimes {
    pub(crate) expiry: Expiry,
    /// The epoch at the last check.
    pub(crate) epoch: u64,
    /// All renewals up to this one have been noted.
    noted: u64,
    /// When the node first executed each renewal, by its own clock. When its state is repaired, it executes the latest
    /// ones again.
    executed: BTreeMap<ExpiryVote, Time>,
}

impl LeaseTimes {
    /// Notes the renewals that the node has just executed.
    pub(crate) fn note(&mut self, now: Time, leases: &Leases) {
        if leases.latest_renewal() == self.noted {
            return;
        }
        for renewal in leases.renewed_after(self.noted) {
            self.executed.entry(expiry_vote(renewal)).or_insert(now);
        }
        self.noted = leases.latest_renewal();
    }

    /// An honest node votes to expire a lease only after its TTL has passed since it first executed the
    /// last renewal.
    pub(crate) fn check(&self, now: Time, expiry_votes: &[ExpiryVote], leases: &Leases) -> CheckResult {
        for renewal in leases.renewed_after(0) {
            let expiry_vote = expiry_vote(renewal);
            let Some(executed) = self.executed.get(&expiry_vote) else { continue };
            let (passed, ttl) = (now.since(*executed), Duration::from_secs(renewal.ttl.unsigned_abs()));
            if expiry_votes.contains(&expiry_vote) && passed < ttl {
                let detail = format!("lease {} is over after {passed:?}, but lasts {ttl:?}", renewal.lease);
                return Err(Violation::new("leases-last", detail));
            }
        }
        Ok(())
    }
}

/// The vote to expire this renewal.
pub(crate) fn expiry_vote(renewal: Renewal) -> ExpiryVote {
    ExpiryVote { lease: renewal.lease, renewal: renewal.number }
}

/// The expiry votes in the agreed order.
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

    /// These leases were renewed.
    pub(crate) fn renewed(&mut self, ids: &[i64]) {
        for id in ids {
            self.honest.remove(id);
        }
    }

    /// Adversaries alone cannot end a lease.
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
