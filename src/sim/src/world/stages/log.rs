//! The log thread, and the segment thread next to it.

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated};
use consensusctl_core::{Input, RecordRequest};
use consensusctl_engine::{LogJob, Logged, SegmentJob};
use consensusctl_scenario::FaultKind;
use consensusctl_telemetry::DiskFact;
use consensusctl_wal::Preparation;

use crate::world::event::StageStep;
use crate::world::{Workload, World};

/// How many reads of the log in a thousand are slow.
const SLOW_READS_PER_MILLE: u64 = 30;

/// The longest time of a slow read of the log, in microseconds: more than an election timeout.
const SLOWEST_READ_US: u64 = 800_000;

/// How many preparations of a segment in a thousand are slow.
const SLOW_PREPARATIONS_PER_MILLE: u64 = 50;

/// The longest time of a slow preparation of a segment, in microseconds.
const SLOWEST_PREPARATION_US: u64 = 4_000_000;

impl<P: Simulated, W: Workload> World<P, W> {
    pub(super) fn give_log(&mut self, n: usize, job: LogJob) {
        self.replica(n).log.jobs.push_back(job);
        self.wake_log(n);
    }

    pub(crate) fn wake_log(&mut self, n: usize) {
        let replica = self.replica(n);
        if !std::mem::replace(&mut replica.log.busy, true) {
            self.hand_over(n, StageStep::LogWrite);
        }
    }

    pub(super) fn log_write(&mut self, n: usize) -> CheckResult {
        if self.crash_if_due(n) {
            return Ok(());
        }
        while let Some(job) = self.replica(n).log.jobs.pop_front() {
            let replica = self.replica(n);
            replica.log.preparing &= !matches!(job, LogJob::Prepared(_));
            match replica.loops.log.accept::<P::Message>(job, &mut replica.logger) {
                Ok(Some(report)) => self.report(n, report),
                Ok(None) => {}
                Err(error) => return self.disk_failed(n, &error),
            }
        }
        let now = self.nodes[n].clock.at(self.now);
        let bytes_before = self.nodes[n].disk.counters().bytes;
        let replica = self.replica(n);
        replica.log.sync_began = now;
        let written = replica.loops.log.write(now, &mut replica.logger);
        if written.is_ok() {
            self.check_log(n, None)?;
        }
        match written {
            Ok(true) => {
                self.replica(n).log.syncing = true;
                let bytes = self.nodes[n].disk.counters().bytes - bytes_before;
                let written_at = self.nodes[n].host.disk.carry(self.now, bytes);
                let delay = written_at - self.now + self.sync_delay(n);
                self.replica(n).totals.fsync_last_us = delay;
                self.later(n, delay, StageStep::LogSynced);
                Ok(())
            }
            Ok(false) => {
                self.set_log_timer(n);
                self.end_of_round(n);
                Ok(())
            }
            Err(error) => self.disk_failed(n, &error),
        }
    }

    /// Wakes the log thread of node `n` when its delayed records are due. Tests of an idle disk need no timer of their
    /// own, because the ticks of the links are frequent enough.
    fn set_log_timer(&mut self, n: usize) {
        let clock = self.nodes[n].clock;
        let now = self.now;
        let replica = self.replica(n);
        if !replica.logger.is_idle() {
            let due = clock.when(now, replica.loops.log.deadline());
            self.later(n, due - now, StageStep::LogTimer);
        }
    }

    /// Begins a round of the log thread of node `n`, if the thread's deadline has passed.
    pub(crate) fn on_log_timer(&mut self, n: usize) {
        let now = self.nodes[n].clock.at(self.now);
        if self.replica(n).loops.log.deadline() <= now {
            self.wake_log(n);
        }
    }

    pub(super) fn sync_delay(&mut self, n: usize) -> u64 {
        let is_rare = !W::IS_INTERACTIVE && self.handover.chance(10);
        let rare = if is_rare { self.handover.between(1000, 30_000) } else { 0 };
        self.handover.between(100, 600) + rare + self.nodes[n].storage.slow_sync
    }

    /// How long node `n` takes to read records back, in microseconds.
    ///
    /// While disks may be slow, a few reads take so long that the log or the leader changes before they end.
    pub(super) fn read_delay(&mut self, n: usize) -> u64 {
        if self.is_job_slow(SLOW_READS_PER_MILLE) {
            return self.handover.below(SLOWEST_READ_US);
        }
        let delay = self.sync_delay(n) / 4;
        let stays_starved = self.progress.calm.is_some() && self.has_limited_processors();
        if stays_starved { delay.min(P::slowest_read(&self.plan.settings)) } else { delay }
    }

    /// How long a node takes to prepare its next segment, in microseconds.
    ///
    /// While disks may be slow, a few preparations take so long that the log runs out of room, and records must wait.
    fn preparation_delay(&mut self) -> u64 {
        if self.is_job_slow(SLOW_PREPARATIONS_PER_MILLE) {
            let until_calm = self.plan.options.calm_at().saturating_sub(self.now);
            return self.handover.below(SLOWEST_PREPARATION_US).min(until_calm);
        }
        self.handover.between(100, 5000)
    }

    /// Draws whether a job of the segment thread is slow. Jobs are slow only while random faults may slow down disks.
    fn is_job_slow(&mut self, per_mille: u64) -> bool {
        let has_random_faults =
            !W::IS_INTERACTIVE && self.plan.options.script().is_none() && self.progress.calm.is_none();
        has_random_faults
            && self.plan.options.faults.has(FaultKind::SlowSync)
            && self.handover.chance(per_mille)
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
        self.check_log(n, Some(logged.durable))?;
        let now = self.nodes[n].clock.at(self.now);
        let replica = self.replica(n);
        let took = now.since(replica.log.sync_began);
        for report in replica.loops.log.on_synced::<P::Message>(logged, took) {
            if let Input::Durable(durable) = report {
                self.note_durable(n, Logged { durable, ..logged })?;
            }
            self.report(n, report);
        }
        self.end_of_round(n);
        Ok(())
    }

    /// Tells the checks about a sync that the log thread of node `n` reports to the core.
    fn note_durable(&mut self, n: usize, logged: Logged) -> CheckResult {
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
        Ok(())
    }

    /// Ends a round of the log thread: starts preparing the next segment if needed, and wakes the thread again if it
    /// has more work.
    fn end_of_round(&mut self, n: usize) {
        let replica = self.replica(n);
        replica.log.busy = false;
        let more = !replica.log.jobs.is_empty();
        if let Some(preparation) = replica.logger.preparation() {
            replica.log.preparing = true;
            let delay = self.preparation_delay();
            self.give_segments(n, delay, SegmentJob::Prepare(preparation));
        }
        if more {
            self.wake_log(n);
        }
    }

    /// Queues a job for the segment thread of node `n`, and lets the thread finish one more job after `delay`.
    pub(super) fn give_segments(&mut self, n: usize, delay: u64, job: SegmentJob) {
        self.replica(n).loops.segments.push(job);
        self.wake_segments(n, delay);
    }

    fn wake_segments(&mut self, n: usize, delay: u64) {
        self.replica(n).log.segment_steps += 1;
        self.later(n, delay, StageStep::Segments);
    }

    /// Lets the segment thread of node `n` do its next job.
    pub(super) fn segment_job(&mut self, n: usize) -> CheckResult {
        let clock = self.nodes[n].clock;
        let now = clock.at(self.now);
        let replica = self.replica(n);
        replica.log.segment_steps -= 1;
        match replica.loops.segments.next_job(now) {
            Some(SegmentJob::Prepare(preparation)) => self.prepare(n, preparation),
            Some(SegmentJob::Read(request)) => self.read_records(n, &request)?,
            Some(SegmentJob::RetryLog) => self.give_log(n, LogJob::Retry),
            None => {}
        }
        let sleeping = self.nodes[n].replica.as_ref().filter(|replica| replica.log.segment_steps == 0);
        if let Some(deadline) = sleeping.and_then(|replica| replica.loops.segments.deadline()) {
            self.wake_segments(n, clock.when(self.now, deadline) - self.now);
        }
        Ok(())
    }

    fn prepare(&mut self, n: usize, preparation: Preparation) {
        if self.crash_if_due(n) {
            return;
        }
        let prepared = preparation.run();
        let now = self.nodes[n].clock.at(self.now);
        let job = self.replica(n).loops.segments.on_prepared(now, prepared);
        self.give_log(n, job);
    }

    fn read_records(&mut self, n: usize, request: &RecordRequest) -> CheckResult {
        match self.replica(n).logger.reader().read(request.clone()) {
            Ok(records) => {
                self.check_read(n, request, &records)?;
                let bytes = records.records.iter().map(|record| record.len() as u64).sum();
                let read_at = self.nodes[n].host.disk.carry(self.now, bytes);
                self.report_at(n, read_at, Input::Records(records));
            }
            Err(error) => return self.disk_failed(n, &error),
        }
        Ok(())
    }
}
