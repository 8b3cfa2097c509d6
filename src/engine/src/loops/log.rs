//! [`LogLoop`] writes and syncs the log. [`SegmentLoop`] does the log's slow work next to it.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::{Input, Pressure, RecordRequest, Time};
use consensusctl_wal::{Preparation, Prepared, Probe, WalError};

use super::FULL_DISK_RETRY_INTERVAL;
use crate::logger::{LogWork, Logged, Logger};

/// How often an idle node tests its disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The pause between two tests of a disk that seems slow.
const SLOW_PROBE_PAUSE: Duration = Duration::from_millis(500);

/// How long records that are not [awaited](consensusctl_core::Protocol::is_awaited) wait for other records to share a
/// sync with. This is long enough for a caller's next command to arrive.
const UNAWAITED_DELAY: Duration = Duration::from_millis(10);

/// An item in the queue of a [`LogLoop`].
#[derive(Debug)]
pub enum LogJob {
    /// Work from the core loop.
    Work(LogWork),
    /// The segment loop has tried to create the next segment.
    Prepared(Prepared),
    /// The disk was full some time ago, and may have room now.
    Retry,
}

/// The loop around the [`Logger`].
///
/// A round begins when a job arrives, or at the [deadline](Self::deadline). The driver passes all waiting jobs to
/// [`accept`](Self::accept), and calls [`write`](Self::write). If a sync is due, the driver syncs the logger, and calls
/// [`on_synced`](Self::on_synced). Finally, the driver gives any [`Logger::preparation`] to the [`SegmentLoop`].
#[derive(Debug)]
pub struct LogLoop {
    leader_timeout: Duration,
    /// The state of the disk that was last reported to the core loop.
    pressure: Pressure,
    /// When the disk is tested, unless something is written before.
    probe_at: Time,
    /// Whether the last sync was slow. Only then is the disk tested by writing, so that an idle node causes no wear.
    is_slow: bool,
    /// When the current round began to write.
    began: Time,
    /// Whether the current round has work from the protocol, as opposed to only testing the disk.
    is_requested: bool,
    /// Whether a job of the current round must not be delayed.
    is_urgent: bool,
    /// When the delayed records are written, unless an urgent job arrives before.
    write_at: Option<Time>,
}

impl LogLoop {
    /// Creates the loop. A sync counts as slow if it takes more than a tenth of `leader_timeout`.
    pub fn new(leader_timeout: Duration) -> Self {
        Self {
            leader_timeout,
            pressure: Pressure::Ok,
            probe_at: Time::ZERO,
            is_slow: false,
            began: Time::ZERO,
            is_requested: false,
            is_urgent: false,
            write_at: None,
        }
    }

    /// The latest time at which the next round begins. The first round is due at once, because a segment must be prepared
    /// before the first write.
    pub fn deadline(&self) -> Time {
        self.write_at.map_or(self.probe_at, |at| at.min(self.probe_at))
    }

    /// Makes the current round write everything without a delay, for example because the node stops.
    pub fn hurry(&mut self) {
        self.is_urgent = true;
    }

    /// Takes a job, and returns a report for the core loop if the state of the disk has changed. An error is final.
    pub fn accept<T>(&mut self, job: LogJob, logger: &mut Logger) -> Result<Option<Input<T>>, WalError> {
        self.is_urgent |= match &job {
            LogJob::Work(work) => work.is_urgent(),
            LogJob::Prepared(_) | LogJob::Retry => true,
        };
        match job {
            LogJob::Work(work) => logger.push(work),
            LogJob::Prepared(prepared) => return Ok(self.note_pressure(logger.prepared(prepared)?)),
            LogJob::Retry => logger.retry(),
        }
        Ok(None)
    }

    /// Writes the accepted records, or tests the disk if a test is due. Returns whether a sync is due. An error is final.
    pub fn write(&mut self, now: Time, logger: &mut Logger) -> Result<bool, WalError> {
        let is_urgent = std::mem::take(&mut self.is_urgent);
        let is_probe_due = self.probe_at <= now;
        // Records that nobody waits for are held back briefly, so that they share the next sync.
        if !is_urgent && !is_probe_due && !logger.is_idle() {
            let write_at = *self.write_at.get_or_insert(now + UNAWAITED_DELAY);
            if now < write_at {
                return Ok(false);
            }
        }
        self.write_at = None;
        self.began = now;
        self.is_requested = !logger.is_idle();
        logger.set_probe_kind(if self.is_slow { Probe::Write } else { Probe::Sync });
        logger.push(LogWork { probe: is_probe_due, ..LogWork::default() });
        logger.write()
    }

    /// Takes the result of a sync that `took` this long, and returns the reports for the core loop.
    pub fn on_synced<T>(
        &mut self,
        logged: Logged,
        took: Duration,
    ) -> impl Iterator<Item = Input<T>> + use<T> {
        self.is_slow = took * 10 > self.leader_timeout;
        self.probe_at = self.began + if self.is_slow { took + SLOW_PROBE_PAUSE } else { PROBE_INTERVAL };
        // The protocol does not learn of a test that the protocol has not asked for.
        let durable = self.is_requested.then_some(Input::Durable(logged.durable));
        durable.into_iter().chain(self.note_pressure(logged.pressure))
    }

    fn note_pressure<T>(&mut self, pressure: Pressure) -> Option<Input<T>> {
        let has_changed = std::mem::replace(&mut self.pressure, pressure) != pressure;
        has_changed.then_some(Input::Storage(pressure))
    }
}

/// A piece of work for the driver of a [`SegmentLoop`].
#[derive(Debug)]
pub enum SegmentJob {
    /// Run the preparation, and pass its result to [`SegmentLoop::on_prepared`].
    Prepare(Preparation),
    /// Read the records, and report them to the core loop.
    Read(RecordRequest),
    /// Send a [`LogJob::Retry`] to the log loop.
    RetryLog,
}

/// The loop that creates log segments ahead of time, and reads records back for peers.
#[derive(Debug, Default)]
pub struct SegmentLoop {
    jobs: VecDeque<SegmentJob>,
    /// When to try a full disk again.
    retry_at: Option<Time>,
}

impl SegmentLoop {
    /// Queues a job. Other jobs overtake reads, because the log stops without its next segment.
    pub fn push(&mut self, job: SegmentJob) {
        match job {
            SegmentJob::Read(_) => self.jobs.push_back(job),
            SegmentJob::Prepare(_) | SegmentJob::RetryLog => self.jobs.push_front(job),
        }
    }

    /// When the next job is due; `None` if there is no job.
    pub fn deadline(&self) -> Option<Time> {
        if self.jobs.is_empty() { self.retry_at } else { Some(Time::ZERO) }
    }

    /// Returns the job to do now, if any.
    pub fn next_job(&mut self, now: Time) -> Option<SegmentJob> {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            return Some(SegmentJob::RetryLog);
        }
        self.jobs.pop_front()
    }

    /// Takes the result of a preparation, and returns the job for the log loop.
    pub fn on_prepared(&mut self, now: Time, prepared: Prepared) -> LogJob {
        if prepared.failure().is_some_and(|error| error.shortage().is_some()) {
            self.retry_at.get_or_insert(now + FULL_DISK_RETRY_INTERVAL);
        }
        LogJob::Prepared(prepared)
    }
}
