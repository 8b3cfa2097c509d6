//! The apply thread, and the query thread next to it.
//!
//! The apply thread does one piece of work at a time. Its results leave once the time that the work takes has passed,
//! and everything behind it waits. Reads that may take a long time are served by the query thread.

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated, Violation};
use consensusctl_core::{Digest, Index, Input, StateMachine as _, Ticket};
use consensusctl_engine::{ApplyOutput, Event, ExecutorWork, Query};
use consensusctl_telemetry::FaultFact;

use crate::world::event::{AttemptResult, StageStep};
use crate::world::node::WrongState;
use crate::world::{Workload, World};

/// The number of log slots between two comparisons of the simulated nodes' state digests.
const DIGEST_EVERY: u64 = 64;

/// How long the apply thread may delay a slot that is ready to execute before the simulator reports a violation, in
/// microseconds.
///
/// The limit leaves time to pass the slot between threads, and to serve reads of single keys.
const MAX_DELAY: u64 = 100_000;

/// How long one step of the executor's incremental work takes, in microseconds. This is long enough that later slots
/// are executed while a checkpoint is still being computed.
const STEP_US: u64 = 500;

impl<P: Simulated, W: Workload> World<P, W> {
    pub(crate) fn give_executor(&mut self, n: usize, work: ExecutorWork<W::Machine>) {
        let ready_at = self.now + self.wait_for_core(n);
        let replica = self.replica(n);
        if let ExecutorWork::Read { id, read, .. } = &work
            && W::Machine::is_slow(read)
        {
            replica.apply.listings.insert(*id);
        }
        replica.apply.work.push_back((ready_at, work));
        if !std::mem::replace(&mut replica.apply.busy, true) {
            self.hand_over(n, StageStep::Execute);
        }
    }

    /// Passes a read and its reply channel to the apply thread of node `n`.
    pub(super) fn give_read(&mut self, n: usize, read: ExecutorWork<W::Machine>, channel: Ticket) {
        if let Some(read) = self.replica(n).loops.apply.accept_read(read, channel) {
            self.give_executor(n, read);
        }
    }

    /// Runs the next queued work item on the simulated apply thread of node `n`.
    pub(super) fn execute(&mut self, n: usize) -> CheckResult {
        if self.crash_if_due(n) {
            return Ok(());
        }
        let Some((since, work)) = self.next_work(n) else {
            self.replica(n).apply.busy = false;
            return Ok(());
        };
        let node = &mut self.nodes[n];
        let replica = node.replica.as_mut().expect("steps reach only running nodes");
        let mut cost = match &work {
            ExecutorWork::Commit(slots) => {
                replica.totals.applied_commands +=
                    slots.iter().map(|slot| slot.proposals.len() as u64).sum::<u64>();
                self.costs.of_slots::<W>(slots, replica.executor.state())
            }
            ExecutorWork::Continue => STEP_US,
            _ => 0,
        };
        if !matches!(work, ExecutorWork::Read { .. }) {
            // On a slow or starved processor, even the reads of single keys take long.
            let healthy_since = node.host.processor_limited_until.min(self.now);
            let earliest = replica.apply.busy_until.max(since).max(healthy_since);
            let delay = self.now.saturating_sub(earliest);
            if delay > MAX_DELAY && !node.byzantine {
                let id = node.id;
                let ms = delay / 1000;
                let detail = format!(
                    "the apply thread of node {id} begins to execute slots {ms} ms after it was done with everything before them"
                );
                return Err(Violation::new("reads-delay-no-commands", detail));
            }
            replica.apply.busy_until = node.host.processor.finish(earliest, self.costs.discounted(cost));
        }
        if let Some(shadow) = &mut node.shadow {
            shadow.executor.on_work(&work);
        }
        let done = &mut replica.apply.done;
        let mut no_observer = ();
        let observer = self.workload.observer(n).unwrap_or(&mut no_observer);
        let executed = replica.loops.apply.execute(work, &mut replica.executor, observer, done);
        executed.map_err(|error| Violation::new("commands-decode", format!("node {}: {error}", node.id)))?;
        let applied = replica.executor.state().applied;
        done.queries.iter().try_for_each(|query| self.workload.on_served(n, query.id, applied))?;
        for (ticket, reply) in &done.answers {
            if let Ticket::Read(id) = ticket {
                self.workload.on_served(n, *id, applied)?;
                cost += self.costs.of_read(W::work_of_read(reply), replica.apply.listings.remove(id));
            }
        }
        let compared_at = done.applied.filter(|_| !node.byzantine);
        // Before any digest, which would finish the state's background work.
        self.check_executor(n)?;
        W::on_executed(self, n, compared_at.is_some())?;
        if let Some(index) = compared_at {
            self.compare_states(n, index)?;
        }
        let done_at = self.nodes[n].host.processor.finish(self.now, self.costs.discounted(cost));
        self.later(n, done_at - self.now, StageStep::Executed);
        Ok(())
    }

    /// Dequeues the next work item for the state machine of node `n`. Returns it with the time at which it was queued.
    ///
    /// A batch of committed slots is split at each multiple of `DIGEST_EVERY`, so that the nodes' state digests can be
    /// compared at those indices.
    fn next_work(&mut self, n: usize) -> Option<(u64, ExecutorWork<W::Machine>)> {
        let replica = self.replica(n);
        let (since, mut work) = replica.apply.work.pop_front()?;
        if let ExecutorWork::Commit(slots) = &mut work
            && let Some(end) = slots.iter().position(|slot| slot.index.0.is_multiple_of(DIGEST_EVERY))
            && end + 1 < slots.len()
        {
            let rest = slots.split_off(end + 1);
            replica.apply.work.push_front((since, ExecutorWork::Commit(rest)));
        }
        Some((since, work))
    }

    /// Checks that, after the same slot, all honest nodes have the same state.
    fn compare_states(&mut self, n: usize, index: Index) -> CheckResult {
        let id = self.nodes[n].id;
        if !index.0.is_multiple_of(DIGEST_EVERY) {
            return Ok(());
        }
        let digest = self.replica(n).executor.digest();
        self.observed.agreement.digest(id, index, digest)
    }

    /// Completes the apply thread's current piece of work: delivers its results, and begins the next piece.
    pub(super) fn executed(&mut self, n: usize) -> CheckResult {
        self.expect_replies_of_executor(n);
        let replica = self.nodes[n].replica.as_mut().expect("steps reach only running nodes");
        let mut outputs = std::mem::take(&mut replica.loops.apply_outputs);
        let mut no_observer = ();
        let observer = self.workload.observer(n).unwrap_or(&mut no_observer);
        let done = &mut replica.apply.done;
        replica.loops.apply.finish_round(&replica.executor, observer, done, |output| outputs.push(output));
        for output in outputs.drain(..) {
            match output {
                ApplyOutput::Continue => self.give_executor(n, ExecutorWork::Continue),
                ApplyOutput::Publish => W::on_results(self, n)?,
                ApplyOutput::Query(query, channel) => self.begin_query(n, &query, channel),
                ApplyOutput::QuietProgress(index) => {
                    self.replica(n).loops.core.push_applied(index);
                    // A user sees the node's status all the time, and a request for the status wakes the core.
                    if W::IS_INTERACTIVE {
                        self.wake_core(n);
                    }
                }
                ApplyOutput::Answers(answers) => self.reply_to_all(n, answers),
                ApplyOutput::Reject(ticket, rejection) => {
                    self.reply(n, ticket, AttemptResult::Rejected(rejection));
                }
                ApplyOutput::Snapshot(work) => self.give_snapshot_store(n, work),
                ApplyOutput::Sample(_) if W::IS_INTERACTIVE => {}
                ApplyOutput::Sample(state) => self.hash_sample(n, *state),
                ApplyOutput::Report(report) => self.report_executed(n, report)?,
            }
        }
        self.replica(n).loops.apply_outputs = outputs;
        self.callers_are_answered(n)?;
        self.execute(n)
    }

    /// Checks a report of the apply thread of node `n`, and sends the report to the core.
    fn report_executed(&mut self, n: usize, mut report: Event<P::Message>) -> CheckResult {
        let id = self.nodes[n].id;
        let byzantine = self.nodes[n].byzantine;
        match &mut report {
            Event::Installed(_) => self.observed.stats.installs += 1,
            Event::Input(Input::Applied { outcomes, .. }) if !byzantine => {
                self.observed.invariants.executed(id, outcomes)?;
            }
            Event::Input(Input::Checkpointed { index, digest }) => {
                if !byzantine {
                    self.observed.agreement.digest(id, *index, *digest)?;
                }
                *digest = self.damaged(n, *index, *digest);
            }
            Event::Input(_) => {}
        }
        self.report(n, report);
        Ok(())
    }

    /// Simulates a read on the query thread of node `n`.
    ///
    /// The reply is computed immediately, but is delayed by the simulated cost of this read and of the reads queued
    /// before it.
    fn begin_query(&mut self, n: usize, query: &Query<W::Machine>, channel: Ticket) {
        let reply = query.answer();
        let now = self.now;
        let price = self.costs.of_read(W::work_of_read(&reply), true);
        let cost = self.costs.discounted(price);
        let processor = self.nodes[n].host.processor;
        let replica = self.replica(n);
        replica.apply.listings.remove(&query.id);
        replica.apply.queries_busy_until = processor.finish(replica.apply.queries_busy_until.max(now), cost);
        let delay = replica.apply.queries_busy_until - now;
        self.later(n, delay, StageStep::Reply(channel, Box::new(reply)));
    }

    /// Returns the state digest that node `n` reports to its protocol for `index`.
    ///
    /// This is normally `digest` itself. If a simulated memory error is pending for the node, the digest is corrupted,
    /// which happens once per error.
    fn damaged(&mut self, n: usize, index: Index, mut digest: Digest) -> Digest {
        if self.nodes[n].wrong_state == WrongState::Due {
            self.nodes[n].wrong_state = WrongState::Reported;
            digest.0[0] ^= 0xff;
            self.trace_at(n, || FaultFact::StateDamaged { index });
        }
        digest
    }
}
