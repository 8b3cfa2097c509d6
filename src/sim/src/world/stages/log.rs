//! The log thread, and the segment thread next to it.

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated};
use consensusctl_core::{Input, Pressure, RecordRequest};
use consensusctl_telemetry::DiskFact;
use consensusctl_wal::Preparation;

use super::FULL_DISK_RETRY_US;
use crate::world::event::StageStep;
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    pub(super) fn wake_log(&mut self, n: usize) {
        let replica = self.replica(n);
        if !std::mem::replace(&mut replica.log.busy, true) {
            self.hand_over(n, StageStep::LogWrite);
        }
    }

    pub(super) fn log_write(&mut self, n: usize) -> CheckResult {
        if self.crash_if_due(n) {
            return Ok(());
        }
        if let Some(prepared) = self.replica(n).log.prepared.take() {
            self.replica(n).log.preparing = false;
            match self.replica(n).logger.prepared(prepared) {
                Ok(room) => self.report_pressure(n, room),
                Err(error) => return self.disk_failed(n, &error),
            }
        }
        match self.replica(n).logger.write() {
            Ok(true) => {
                self.replica(n).log.syncing = true;
                let delay = self.sync_delay(n);
                self.replica(n).totals.fsync_last_us = delay;
                self.later(n, delay, StageStep::LogSynced);
                Ok(())
            }
            Ok(false) => {
                self.end_of_round(n, false);
                Ok(())
            }
            Err(error) => self.disk_failed(n, &error),
        }
    }

    pub(super) fn sync_delay(&mut self, n: usize) -> u64 {
        let is_rare = !W::IS_INTERACTIVE && self.handover.chance(10);
        let rare = if is_rare { self.handover.between(1000, 30_000) } else { 0 };
        self.handover.between(100, 600) + rare + self.nodes[n].storage.slow_sync
    }

    /// Completes the pending log sync of node `n`, which makes the written records durable.
    ///
    /// If the node's disk is stalled, the sync keeps waiting.
    pub(super) fn log_synced(&mut self, n: usize) -> CheckResult {
        if self.nodes[n].storage.stalled > 0 {
            self.replica(n).log.sync_waits = true;
            return Ok(());
        }
        if self.crash_if_due(n) {
            return Ok(());
        }
        self.replica(n).log.syncing = false;
        let logged = match self.replica(n).logger.sync() {
            Ok(logged) => logged,
            Err(error) => return self.disk_failed(n, &error),
        };
        self.trace_at(n, || DiskFact::Synced { up_to: logged.durable, took_us: None });
        self.mix(logged.durable.0);
        self.observed.syncs += u64::from(!self.nodes[n].byzantine);
        self.nodes[n].storage.highest_lsn = logged.durable;
        let replica = self.replica(n);
        replica.totals.fsyncs += 1;
        while let Some((_, bytes)) = replica.log.undurable.pop_front_if(|(lsn, _)| *lsn <= logged.durable) {
            replica.log.undurable_bytes -= bytes;
        }
        if !self.nodes[n].byzantine {
            self.observed.invariants.durable(self.nodes[n].id, logged.durable)?;
        }
        self.report(n, Input::Durable(logged.durable));
        self.report_pressure(n, logged.pressure);
        self.end_of_round(n, true);
        Ok(())
    }

    /// Ends a round of the log thread: starts preparing the next segment if needed, and wakes the thread again if it
    /// has more work.
    ///
    /// `wrote` is whether the round wrote anything. If not, queued records wait for the next segment, or for the retry
    /// of a full disk.
    pub(super) fn end_of_round(&mut self, n: usize, wrote: bool) {
        let replica = self.replica(n);
        replica.log.busy = false;
        let more = replica.log.prepared.is_some() || (wrote && !replica.logger.is_idle());
        if let Some(preparation) = replica.logger.preparation() {
            replica.log.preparing = true;
            let delay = self.handover.between(100, 5000);
            self.later(n, delay, StageStep::Prepare(Box::new(preparation)));
        }
        if more {
            self.wake_log(n);
        }
    }

    pub(super) fn report_pressure(&mut self, n: usize, pressure: Pressure) {
        if std::mem::replace(&mut self.replica(n).log.pressure, pressure) != pressure {
            self.report(n, Input::Storage(pressure));
        }
    }

    pub(super) fn prepare(&mut self, n: usize, preparation: Preparation) {
        if self.crash_if_due(n) {
            return;
        }
        let prepared = preparation.run();
        if prepared.failure().is_some_and(|error| error.shortage().is_some()) {
            self.later(n, FULL_DISK_RETRY_US, StageStep::Retry);
        }
        self.hand_over(n, StageStep::Prepared(Box::new(prepared)));
    }

    pub(super) fn read_records(&mut self, n: usize, request: RecordRequest) -> CheckResult {
        match self.replica(n).logger.reader().read(request) {
            Ok(records) => self.report(n, Input::Records(records)),
            Err(error) => return self.disk_failed(n, &error),
        }
        Ok(())
    }

    pub(super) fn retry(&mut self, n: usize) {
        let replica = self.replica(n);
        replica.logger.retry();
        replica.snapshot_store.retry();
        self.wake_snapshot_store(n);
        self.wake_log(n);
    }
}
