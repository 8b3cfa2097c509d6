//! The thread of the snapshot store.

use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated, Violation};
use consensusctl_engine::{SnapshotLoop, SnapshotOutput, SnapshotResult, SnapshotWork};
use consensusctl_telemetry::SnapshotFact;

use crate::world::event::StageStep;
use crate::world::{Workload, World};

/// The longest duration of a snapshot store operation that reads or writes no snapshot data, in microseconds.
const QUICK_WORK_US: u64 = 50;

/// The delay before a step of the snapshot thread, divided by this number, counts as the step's work. The remainder of
/// the delay overlaps with the thread's rest after the previous step.
const DELAY_PER_WORK: u64 = 4;

impl<P: Simulated, W: Workload> World<P, W> {
    pub(super) fn give_snapshot_store(&mut self, n: usize, work: SnapshotWork) {
        if let Some(shadow) = &mut self.nodes[n].shadow {
            shadow.snapshots.on_work(&work);
        }
        self.replica(n).snapshot_store.push(work);
        self.wake_snapshot_store(n);
    }

    pub(super) fn wake_snapshot_store(&mut self, n: usize) {
        let replica = self.replica(n);
        if !std::mem::replace(&mut replica.apply.snapshotting, true) {
            let longest =
                if replica.snapshot_store.is_next_quick() { QUICK_WORK_US } else { self.plan.piece_delay };
            let delay = self.handover.between(20, longest);
            let replica = self.replica(n);
            replica.apply.snapshot_work = Duration::from_micros(delay / DELAY_PER_WORK);
            let has_work = !replica.snapshot_store.is_idle();
            let io_until = replica.apply.snapshot_io_until;
            let rest = self.until_snapshot_deadline(n).filter(|_| has_work).unwrap_or(0);
            let io_wait = io_until.saturating_sub(self.now);
            self.later(n, io_wait + delay.max(rest), StageStep::SnapshotStore);
        }
    }

    /// The time until the deadline of the snapshot loop of node `n`, in microseconds.
    fn until_snapshot_deadline(&self, n: usize) -> Option<u64> {
        let replica = self.nodes[n].replica.as_ref()?;
        let deadline = replica.loops.snapshots.deadline(&replica.snapshot_store)?;
        Some(self.nodes[n].clock.when(self.now, deadline) - self.now)
    }

    pub(super) fn on_snapshot_timer(&mut self, n: usize) {
        self.replica(n).apply.has_snapshot_timer = false;
        self.wake_snapshot_store(n);
    }

    pub(super) fn snapshot_store(&mut self, n: usize) -> CheckResult {
        if self.crash_if_due(n) {
            return Ok(());
        }
        let now = self.nodes[n].clock.at(self.now);
        let bytes_before = self.nodes[n].disk.counters().bytes;
        let replica = self.replica(n);
        let result = match replica.loops.snapshots.step(now, &mut replica.snapshot_store) {
            Ok(result) => result,
            Err(error) => return self.disk_failed(n, &error),
        };
        let mut bytes = self.nodes[n].disk.counters().bytes - bytes_before;
        if let Some(SnapshotResult::Piece(piece)) = &result {
            bytes += piece.data.as_ref().map_or(0, |data| data.len() as u64);
        }
        if bytes > 0 {
            self.replica(n).apply.snapshot_io_until = self.nodes[n].host.disk.carry(self.now, bytes);
        }
        self.states_are_released(n)?;
        let replica = self.replica(n);
        replica.apply.snapshotting = false;
        let logged = replica.logger.counters().bytes;
        replica.loops.snapshots.on_stepped(now, replica.apply.snapshot_work, logged, &replica.snapshot_store);
        let idle = replica.snapshot_store.is_idle();
        if let Some(result) = result {
            self.check_snapshot_result(n, &result)?;
            self.on_snapshot_result(n, result)?;
        }
        if idle {
            self.check_snapshots_done(n)?;
        }
        if !idle {
            self.wake_snapshot_store(n);
        } else if let Some(delay) = self.until_snapshot_deadline(n)
            && !std::mem::replace(&mut self.replica(n).apply.has_snapshot_timer, true)
        {
            self.later(n, delay, StageStep::SnapshotTimer);
        }
        Ok(())
    }

    fn states_are_released(&mut self, n: usize) -> CheckResult {
        let most = P::most_states(&self.plan.settings, self.plan.participants.nodes).unwrap_or(usize::MAX);
        let states = self.replica(n).snapshot_store.kept();
        if states <= most || self.nodes[n].byzantine {
            return Ok(());
        }
        let detail = format!(
            "node {} keeps {states} states in memory, but at most {most} are allowed",
            self.nodes[n].id
        );
        Err(Violation::new("states-are-released", detail))
    }

    pub(super) fn on_snapshot_result(&mut self, n: usize, result: SnapshotResult<W::Machine>) -> CheckResult {
        let id = self.nodes[n].id;
        match &result {
            SnapshotResult::Saved(meta) => {
                self.observed.stats.snapshots += 1;
                if !self.nodes[n].byzantine {
                    self.observed.agreement.members(id, meta.index, &meta.configuration)?;
                    self.observed.invariants.snapshot(id, meta);
                }
                self.trace_at(n, || SnapshotFact::Saved { index: meta.index });
            }
            SnapshotResult::Received { meta, .. } => {
                if !self.nodes[n].byzantine {
                    self.observed.agreement.members(id, meta.index, &meta.configuration)?;
                    self.observed.invariants.snapshot(id, meta);
                }
                self.trace_at(n, || SnapshotFact::Received { index: meta.index });
            }
            _ => {}
        }
        for output in SnapshotLoop::route::<P::Message, _>(result, &self.replica(n).snapshot_store) {
            match output {
                SnapshotOutput::Report(report) => self.report(n, report),
                SnapshotOutput::Apply(work) => self.give_executor(n, work),
            }
        }
        Ok(())
    }
}
