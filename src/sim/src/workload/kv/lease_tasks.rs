//! The tasks that end leases and continue compactions, and the programs that hold leases and take locks.

use consensusctl_check::{Call, Consistency};
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{Encode as _, FaultModel};
use consensusctl_kv::{Command, Maintenance, Op, Payload, Reply};

use super::leases::expiry_vote;
use super::{Kv, Task};
use crate::world::World;
use crate::world::event::{AttemptResult, Step};
use crate::world::node::{ClientRequest, ReplyTo};

/// The first id in the history of the programs that hold leases.
const HOLDERS: u64 = 1000;

/// How often to check for expired leases, in microseconds; the same as in production.
const CHECK_INTERVAL: u64 = 500_000;

impl<P: Simulated> World<P, Kv> {
    /// Starts the task and the program of a node that has just started.
    pub(crate) fn start_leases(&mut self, n: usize) {
        self.note_renewals(n);
        self.later(n, CHECK_INTERVAL, Step::Task(Task::Leases));
    }

    /// Notes when the node has executed renewals, or found them in a snapshot.
    pub(super) fn note_renewals(&mut self, n: usize) {
        let now = self.nodes[n].clock.at(self.now);
        let replica = self.nodes[n].replica.as_ref().expect("steps reach only running nodes");
        self.workload.programs[n].leases.note(now, replica.executor.state().leases());
    }

    /// Does the same as the task in production. A Byzantine node votes to expire all leases at once.
    pub(super) fn check_leases(&mut self, n: usize) -> CheckResult {
        let (now, quiet) = (self.now, self.progress.quiet.is_some());
        let (node, programs) = (&mut self.nodes[n], &mut self.workload.programs[n]);
        let replica = node.replica.as_mut().expect("steps reach only running nodes");
        let (clock, leases) = (node.clock.at(now), replica.executor.state().leases().clone());
        let protocol = replica.sequencer.protocol();
        let (leads, is_compacting) = (protocol.leads(), replica.executor.state().is_compacting());
        let reports = P::FAULT_MODEL == FaultModel::Byzantine || leads;
        let times = &mut programs.leases;
        let epoch =
            if P::FAULT_MODEL == FaultModel::Byzantine { 0 } else { replica.sequencer.status().epoch };
        if std::mem::replace(&mut times.epoch, epoch) != epoch {
            times.expiry.restart();
        }
        let mut expiry_votes = times.expiry.check(clock, &leases);
        if node.byzantine {
            expiry_votes = leases.renewed_after(0).map(expiry_vote).collect();
        } else {
            times.check(clock, &expiry_votes, &leases)?;
        }
        let found = (reports && !expiry_votes.is_empty())
            .then_some(Payload::Maintenance(Maintenance::ExpireLeases(expiry_votes)));
        let held = if quiet || node.byzantine { None } else { programs.holder.next(now, &leases) };
        if let Some(op) = held.clone().filter(|op| !matches!(op, Op::Lease(_))) {
            let client = HOLDERS + n as u64;
            let call = Call { client, session: None, op, consistency: Consistency::Linearizable };
            // The program does not wait for the answer.
            let _ = self.workload.recorder.invoke(now, call);
        }
        let compacts =
            (leads && is_compacting).then_some(Payload::Maintenance(Maintenance::ContinueCompaction));
        if compacts.is_some() {
            self.progress.compacting = now;
        }
        let held = held.map(|op| Command { session: None, op }.into());
        for payload in [found, held, compacts].into_iter().flatten() {
            self.request(n, ReplyTo::Nobody, ClientRequest::Command(Payload::to_bytes(&payload)));
        }
        if self.workload.leased_keys && !quiet && !self.nodes[n].byzantine {
            self.take_lock(n);
        }
        self.later(n, CHECK_INTERVAL, Step::Task(Task::Leases));
        Ok(())
    }

    fn take_lock(&mut self, n: usize) {
        if let Some((number, op)) = self.workload.programs[n].locker.next(self.now, &self.workload.recorder) {
            let command = Command { session: None, op }.to_bytes();
            self.request(n, ReplyTo::Program { node: n, number }, ClientRequest::Command(command));
        }
    }

    /// A program that takes locks gets an answer. While it has the lock, no other program may have it, unless a clock
    /// was wrong and ended the other one's lease early.
    pub(crate) fn on_lock_answer(
        &mut self,
        n: usize,
        number: u64,
        answer: &AttemptResult<Reply>,
    ) -> CheckResult {
        let AttemptResult::Reply(reply) = answer else { return Ok(()) };
        let (now, recorder) = (self.now, &self.workload.recorder);
        let got_lock = self.workload.programs[n].locker.on_reply(now, number, reply, recorder);
        let Some(held) = self.workload.programs[n].locker.held(self.now).filter(|_| got_lock) else {
            return Ok(());
        };
        let honest = self.nodes.iter().filter(|node| !node.byzantine);
        let exact_since = honest.map(|node| node.clock.exact_since()).max().unwrap_or_default();
        let others =
            self.nodes.iter().zip(&self.workload.programs).enumerate().filter(|(other, _)| *other != n);
        let mut holders =
            others.filter_map(|(_, (node, programs))| Some((node, programs.locker.held(self.now)?)));
        let Some((other, before)) = holders.find(|(_, before)| before.since >= exact_since) else {
            return Ok(());
        };
        let seconds = |at: u64| at as f64 / 1e6;
        let detail = format!(
            "the program at {} has the lock until {:.3} s, although the one at {} has it until {:.3} s",
            self.nodes[n].name(),
            seconds(held.until),
            other.name(),
            seconds(before.until)
        );
        Err(Violation::new("locks-exclude", detail))
    }

    /// The first of these nodes that still has a lease. Nobody keeps them alive at the end of a run, so all must end.
    pub(crate) fn holds_leases(&self, nodes: &[usize]) -> Option<usize> {
        let replica = |n: &usize| self.nodes[*n].replica.as_ref();
        nodes
            .iter()
            .copied()
            .find(|n| replica(n).is_some_and(|replica| !replica.executor.state().leases().is_empty()))
    }
}
