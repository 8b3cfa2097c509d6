//! The leases of a run: programs that hold some, and the check of who ends them.

use std::collections::BTreeSet;

use bytes::Bytes;
use consensusctl_check::{Consistency, Invocation};
use consensusctl_core::NodeId;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_kv::{
    Command, Compare, CompareResult, CompareTarget, ExpiryVote, Generator, LeaseOp, Leases, Op, PutRequest,
    ROOT, Renewal, TxnOp, TxnRequest,
};

use super::Kv;
use crate::world::World;
use crate::world::node::ReplyTo;

/// The lowest client id that simulated lease holders use in the recorded history.
const FIRST_HOLDER_CLIENT: u64 = 1000;

/// The keys that simulated lease holders attach to their leases. They sort before all keys that other clients write.
const KEYS: [&str; 3] = ["#0", "#1", "#2"];

/// The chance that another user's keep-alive follows that of a lease holder, in thousandths.
const FOREIGN_PER_MILLE: u64 = 100;

/// The most leases in a keep-alive. This many fit within the small request size limit of simulated nodes.
const MOST_RENEWED: usize = 256;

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
    /// Sends the next request, if any, of the simulated lease holder at node `n`. The reply is discarded.
    pub(super) fn hold_lease(&mut self, n: usize) {
        let leases = self.store(n).leases().clone();
        let Some(op) = self.workload.programs[n].holder.next(self.now, &leases) else { return };
        let renews = matches!(op, Op::Lease(LeaseOp::KeepAlive(_)));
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
        let is_random = self.plan.options.script().is_none() && self.plan.options.link.is_none();
        if renews && is_random && self.progress.calm.is_none() {
            self.renew_as_stranger(n);
        }
    }

    /// Sometimes lets an ordinary user renew many leases, of which only the last exists: that of node `n`'s holder.
    ///
    /// The user may lack the permission for that lease. If the limit on a slot's results is small, the number of leases
    /// is chosen so that the result just reaches that limit.
    fn renew_as_stranger(&mut self, n: usize) {
        let programs = &mut self.workload.programs[n];
        if !programs.rng.chance(FOREIGN_PER_MILLE) {
            return;
        }
        // A result counts as 64 bytes, plus 16 for each lease.
        let fitting = (self.workload.settings.store.max_result_bytes - 64) / 16;
        let unknown = if fitting <= MOST_RENEWED { fitting - 1 } else { 1 };
        let ids = std::iter::repeat_n(0, unknown).chain([programs.holder.lease()]).collect();
        let command = Command { session: None, op: Op::Lease(LeaseOp::KeepAlive(ids)) };
        let request = Self::request_for(self.credential(n, Generator::USERS[0], None), command, None);
        self.request(n, ReplyTo::Nobody, request);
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
