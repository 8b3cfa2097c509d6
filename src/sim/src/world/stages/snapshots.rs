//! The thread of the snapshot store.

use consensusctl_core::Input;
use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated, Violation};
use consensusctl_engine::{ExecutorWork, SnapshotResult, SnapshotWork};
use consensusctl_telemetry::SnapshotFact;

use super::FULL_DISK_RETRY_US;
use crate::world::event::StageStep;
use crate::world::{Workload, World};

/// The longest duration of a snapshot store operation that reads or writes no snapshot data, in microseconds.
const QUICK_WORK_US: u64 = 50;

impl<P: Simulated, W: Workload> World<P, W> {
    pub(super) fn give_snapshot_store(&mut self, n: usize, work: SnapshotWork) {
        self.replica(n).snapshot_store.push(work);
        self.wake_snapshot_store(n);
    }

    pub(super) fn wake_snapshot_store(&mut self, n: usize) {
        let replica = self.replica(n);
        if !std::mem::replace(&mut replica.apply.snapshotting, true) {
            let longest =
                if replica.snapshot_store.is_next_quick() { QUICK_WORK_US } else { self.plan.piece_delay };
            let delay = self.handover.between(20, longest);
            self.later(n, delay, StageStep::SnapshotStore);
        }
    }

    pub(super) fn snapshot_store(&mut self, n: usize) -> CheckResult {
        if self.crash_if_due(n) {
            return Ok(());
        }
        let result = match self.replica(n).snapshot_store.step() {
            Ok(result) => result,
            Err(error) => return self.disk_failed(n, &error),
        };
        self.states_are_released(n)?;
        let replica = self.replica(n);
        replica.apply.snapshotting = false;
        let idle = replica.snapshot_store.is_idle();
        if let Some(result) = result {
            self.on_snapshot_result(n, result)?;
        }
        if !idle {
            self.wake_snapshot_store(n);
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
        if let Some(size) = self.replica(n).snapshot_store.size_after(&result) {
            self.report(n, Input::SnapshotSize(size));
        }
        match result {
            SnapshotResult::Saved(meta) => {
                self.observed.stats.snapshots += 1;
                if !self.nodes[n].byzantine {
                    self.observed.agreement.snapshot(id, &meta)?;
                    self.observed.invariants.snapshot(id, &meta);
                }
                self.trace_at(n, || SnapshotFact::Saved { index: meta.index });
                self.report(n, Input::Saved(meta));
            }
            SnapshotResult::Piece(piece) => self.report(n, Input::Piece(piece)),
            SnapshotResult::Progress(progress) => self.report(n, Input::Install(progress)),
            SnapshotResult::Received { meta, state, repair } => {
                if !self.nodes[n].byzantine {
                    self.observed.agreement.snapshot(id, &meta)?;
                    self.observed.invariants.snapshot(id, &meta);
                }
                self.trace_at(n, || SnapshotFact::Received { index: meta.index });
                self.give_executor(n, ExecutorWork::Replace { meta, state, repair });
            }
            SnapshotResult::Shrunk => {}
            SnapshotResult::Full => self.later(n, FULL_DISK_RETRY_US, StageStep::Retry),
        }
        Ok(())
    }
}
