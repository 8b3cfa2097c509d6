//! Runs each node's [`LeaseKeeper`], and asks the nodes for the time that leases have left.

use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{FaultModel, NodeId, Status, Time};
use consensusctl_kv::{
    Command, Leadership, LeaseKeeper, LeaseOp, LeaseTimePoll, Maintenance, Op, ROOT, Renewal,
};

use super::lease_times::LeaseTimes;
use crate::workload::kv::{Asker, Kv};
use crate::world::World;
use crate::world::node::ReplyTo;

/// How many proposals of expiry votes in a thousand race with a keep-alive.
const RACES_PER_MILLE: u64 = 100;

/// A node's [`LeaseKeeper`], and the timers by which the keeper is judged.
#[derive(Debug)]
pub(super) struct ExpiryTask {
    keeper: LeaseKeeper,
    times: LeaseTimes,
    is_proposing: bool,
}

impl ExpiryTask {
    pub(super) fn new(fault_model: FaultModel, grace_period: Duration, max_votes: usize) -> Self {
        let keeper = LeaseKeeper::new(fault_model, grace_period, max_votes);
        Self { keeper, times: LeaseTimes::new(grace_period, max_votes), is_proposing: false }
    }

    /// Asks the keeper how much time a lease has left, and checks the answer.
    fn remaining(&self, renewal: Renewal, now: Time) -> CheckResult<Duration> {
        let reported = self.keeper.remaining(renewal, now);
        self.times.check_remaining(now, renewal, reported).map(|()| reported)
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Lets node `n`, which has this `status`, look for expired leases.
    pub(super) fn check_leases(&mut self, n: usize, status: &Status) -> CheckResult {
        let node = &self.nodes[n];
        let now = node.clock.at(self.now);
        let leases = self.store(n).leases().clone();
        let task = &mut self.workload.programs[n].keepers.expiry;
        node.outages.check(status.leaderless)?;
        task.times.outages = node.outages.total();
        let votes = match task.keeper.check(now, &leases, Leadership::of(node.id, status)) {
            None => Vec::new(),
            Some(Maintenance::ExpireLeases(votes)) if !votes.is_empty() && !task.is_proposing => votes,
            Some(needless) => {
                let detail = format!("{} proposes {needless:?} out of turn", node.name());
                return Err(Violation::new("leases-last", detail));
            }
        };
        if !task.is_proposing {
            let abstains = P::FAULT_MODEL == FaultModel::Crash && status.leader != Some(node.id);
            task.times.follow(now, &leases);
            task.times.check_votes(now, &votes, abstains)?;
        }
        for renewal in leases.renewed_after(0) {
            task.remaining(renewal, now)?;
        }
        let Some(first) = votes.first() else { return Ok(()) };
        task.is_proposing = true;
        self.race_with_vote(n, first.lease);
        self.propose(n, Asker::LeaseKeeper, Maintenance::ExpireLeases(votes));
        Ok(())
    }

    /// Sometimes sends a keep-alive for `lease` just before node `n` votes to expire the lease.
    fn race_with_vote(&mut self, n: usize, lease: i64) {
        if self.progress.calm.is_none() && self.workload.programs[n].rng.chance(RACES_PER_MILLE) {
            let command = Command { session: None, op: Op::Lease(LeaseOp::KeepAlive(vec![lease])) };
            let request = Self::request_for(self.credential(n, ROOT, None), command, None);
            self.request(n, ReplyTo::Nobody, request);
        }
    }

    /// Handles the outcome of a node's proposal to expire leases. `is_ordered` is whether the proposal went through
    /// consensus.
    pub(crate) fn on_expiry_outcome(&mut self, n: usize, is_ordered: bool) -> CheckResult {
        let task = &mut self.workload.programs[n].keepers.expiry;
        task.is_proposing = false;
        if !is_ordered {
            task.times.start_over();
        }
        if task.keeper.on_outcome(is_ordered) {
            let Some(status) = self.ask_status(n)? else { return Ok(()) };
            self.check_leases(n, &status)
        } else if is_ordered {
            Err(Violation::new(
                "leases-end",
                "a node does not look for the leases that its proposal left out",
            ))
        } else {
            Ok(())
        }
    }

    /// Lets node `n` ask the deciding nodes how much time a random lease has left, as for etcd's `LeaseTimeToLive`.
    ///
    /// The answers take no time, and arrive in any order. A Byzantine node gives any answer.
    pub(super) fn poll_lease_time(&mut self, n: usize, leader: Option<NodeId>) -> CheckResult {
        let choice = self.workload.programs[n].rng.any();
        let leases = self.store(n).leases();
        let position = choice % leases.len().max(1) as u64;
        let Some(renewal) = leases.renewed_after(0).nth(position as usize) else { return Ok(()) };
        let members = self.replica(n).sequencer.protocol().configuration();
        let mut poll = LeaseTimePoll::new(P::FAULT_MODEL, members, leader);
        let mut deciders: Vec<NodeId> = match P::FAULT_MODEL {
            FaultModel::Crash => leader.into_iter().collect(),
            FaultModel::Byzantine => members.ids().filter(|id| members.is_voter(*id)).collect(),
        };
        let wrong = |detail: String| Err(Violation::new("lease-times-are-agreed", detail));
        if poll.deciders() != deciders {
            return wrong(format!("a node asks {:?} about a lease that {deciders:?} end", poll.deciders()));
        }
        let max_liars = deciders.len().saturating_sub(1) / 3;
        self.workload.programs[n].rng.shuffle(&mut deciders);
        let mut answers = Vec::new();
        for position in deciders.into_iter().map(NodeId::position) {
            let Some(decider) = self.nodes.get(position).filter(|it| it.replica.is_some()) else { continue };
            let programs = &mut self.workload.programs[position];
            let answer = if decider.byzantine {
                Duration::from_secs(programs.rng.below(10))
            } else {
                programs.keepers.expiry.remaining(renewal, decider.clock.at(self.now))?
            };
            poll.on_answer(answer);
            answers.push(answer);
            let has_ended_by = |time: &Duration| answers.iter().filter(|it| *it <= time).count() > max_liars;
            let end = answers.iter().copied().filter(has_ended_by).min();
            if poll.remaining() != end.filter(|_| answers.len() > 2 * max_liars) {
                return wrong(format!(
                    "a node makes {:?} of {answers:?}, with f = {max_liars}",
                    poll.remaining()
                ));
            }
        }
        Ok(())
    }
}
