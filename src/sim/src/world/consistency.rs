//! Drives each node's [`ConsistencyChecker`], and judges its findings.
//!
//! While clients run, no honest node may find a divergence. A real one would give the clients wrong answers, so the
//! simulator plants one only when the run is over.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{Committed, Epoch, Index, NodeId, Proposal, RequestId, State, Time, WallTime};
use consensusctl_engine::{CHECK_INTERVAL, ConsistencyChecker, Executed, ExecutorWork, Round};

use super::{Workload, World};

/// How soon a replica must notice that it has diverged.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);

/// The consistency check of a running node.
pub(crate) struct NodeConsistency {
    checker: ConsistencyChecker,
    /// The last report that has arrived from each peer.
    reports: BTreeMap<NodeId, Bytes>,
}

impl NodeConsistency {
    pub(super) fn new(checker: ConsistencyChecker) -> Self {
        Self { checker, reports: BTreeMap::new() }
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Hashes a state that the executor of node `n` has sampled.
    pub(crate) fn hash_sample(&mut self, n: usize, state: State<W::Machine>) {
        let now = self.nodes[n].clock.at(self.now);
        self.replica(n).consistency.checker.hash(state, &|| now);
    }

    /// Runs a round of the check on node `n`, which hears the nodes `heard`.
    fn run_round(&mut self, n: usize, heard: &[usize], now: Time) {
        let mut arrived = Vec::new();
        for peer in heard.iter().filter(|peer| **peer != n).map(|peer| &self.nodes[*peer]) {
            let Some(replica) = &peer.replica else { continue };
            let mut report = replica.consistency.checker.report().to_vec();
            if let Some(byte) = report.last_mut().filter(|_| peer.is_lying()) {
                *byte ^= 1;
            }
            arrived.push((peer.id, Bytes::from(report)));
        }
        let replica = self.replica(n);
        let NodeConsistency { checker, reports } = &mut replica.consistency;
        reports.extend(arrived);
        let round = Round {
            reports: reports.iter().map(|(id, report)| (*id, report.clone())).collect(),
            snapshot: Index(replica.sequencer.status().snapshot),
        };
        let results = replica.executor.take_results(checker.request(now));
        checker.on_round(&round, results, &|| now);
    }

    /// Runs the periodic round of the honest node `n`, which must find nothing.
    pub(super) fn check_consistency(&mut self, n: usize) -> CheckResult {
        let nodes = 0..self.plan.participants.nodes;
        let heard: Vec<_> = nodes.filter(|peer| self.network.connects(*peer, n)).collect();
        self.run_round(n, &heard, self.nodes[n].clock.at(self.now));
        self.has_not_diverged(n)
    }

    fn has_not_diverged(&mut self, n: usize) -> CheckResult {
        match self.replica(n).consistency.checker.divergence() {
            Some(divergence) if !self.plan.participants.outside_the_fault_model => {
                let detail = format!("{} finds that {divergence}", self.nodes[n].name());
                Err(Violation::new("equal-states", detail))
            }
            _ => Ok(()),
        }
    }

    /// Makes one of the `converged` nodes execute a command that the others do not execute. That node must notice in time,
    /// and the others must go on serving.
    pub(super) fn plant_divergence(&mut self, converged: &[usize]) -> CheckResult {
        let honest: Vec<usize> = converged.iter().copied().filter(|n| !self.nodes[*n].byzantine).collect();
        let members = &self.observed.members.committed;
        let voters = members.ids().filter(|id| members.is_voter(*id)).count();
        let honest_voters = honest.iter().filter(|n| members.is_voter(self.nodes[**n].id)).count();
        // The planted fault must fit into the fault model.
        if honest_voters <= P::FAULT_MODEL.quorum(voters) || members.is_joint() {
            return Ok(());
        }
        let victim = honest[self.plan.options.seed as usize % honest.len()];
        for &n in &honest {
            let id = RequestId { origin: self.nodes[n].id, incarnation: u64::MAX, counter: 1 };
            let extra = (n == victim).then(|| Proposal { id, time: WallTime(0), command: Bytes::new() });
            let executor = &mut self.replica(n).executor;
            let slot = Committed::new(executor.state().applied.next(), Epoch::ZERO, Vec::from_iter(extra));
            executor.handle(ExecutorWork::Commit(vec![slot]), &mut (), &mut Executed::default());
        }
        let mut passed = Duration::ZERO;
        while passed < NOTICED_WITHIN {
            passed += CHECK_INTERVAL;
            for &n in &honest {
                self.run_round(n, &honest, self.nodes[n].clock.at(self.now) + passed);
            }
        }
        honest.iter().filter(|n| **n != victim).try_for_each(|n| self.has_not_diverged(*n))?;
        if self.replica(victim).consistency.checker.divergence().is_some_and(|found| found.is_certain) {
            return Ok(());
        }
        let detail =
            format!("{} keeps serving with a state that no other node has", self.nodes[victim].name());
        Err(Violation::new("divergences-are-noticed", detail))
    }
}
