//! The threads for work that blocks or takes a long time: the log, segment and snapshot threads.
//!
//! Each thread drives one loop of the engine, which makes the decisions, and has one queue. The queues are unbounded
//! channels, but their content is limited at its source: requests by their server's admission, records and slots by the
//! sequencer's backlog limits, and pieces and reads of records by the protocol's windows.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvError, RecvTimeoutError, Sender};
use std::time::Duration;

use consensusctl_core::text::counted;
use consensusctl_core::{Input, Pressure, Protocol, SnapshotMeta, StateMachine, Time};
use consensusctl_engine::{
    Event, LogJob, LogLoop, Logger, RecordReader, SegmentJob, SegmentLoop, SnapshotLoop, SnapshotOutput,
    SnapshotResult, SnapshotStore,
};
use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_net::transport::Gate;
use consensusctl_telemetry::{RawEvent, Recorder};
use consensusctl_wal::WalError;
use tokio::sync::mpsc::UnboundedSender;

use super::clock::Clock;
use super::consistency::Consistency;
use super::counters::{NodeCounters, free_bytes};
use super::quarantine::Quarantine;
use crate::failure::NodeFailure;
use crate::messages::{QuietProgress, ToApply, ToLog, ToSegments, ToSnapshotStore};

/// The time between two samples of the disk.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// State that every thread needs.
pub(crate) struct ThreadContext<P: Protocol> {
    /// The channel on which this thread reports to the node's core, which runs the protocol.
    pub(crate) reports: UnboundedSender<Event<P::Message>>,
    pub(crate) applied: QuietProgress,
    pub(crate) gate: Gate,
    /// Set when the node is killed: nothing more is written or sent.
    pub(crate) killed: Arc<AtomicBool>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) consistency: Arc<Consistency>,
    /// The replica's current epoch, which the core sets.
    pub(crate) epoch: Arc<AtomicU64>,
    pub(crate) clock: Clock,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) recorder: Recorder,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) leader_timeout: Duration,
}

impl<P: Protocol> ThreadContext<P> {
    /// Waits while the node is paused. Returns `false` if it was killed.
    pub(super) fn may_continue(&self) -> bool {
        if self.gate.is_paused() {
            self.runtime.block_on(self.gate.wait_until_open());
        }
        !self.killed.load(Ordering::Acquire)
    }

    /// Whether a thread may use the data directory: the node [`may_continue`](Self::may_continue), and is not in
    /// quarantine.
    pub(super) fn may_use_disk(&self) -> bool {
        self.may_continue() && !self.quarantine.has_begun()
    }

    /// Handles the error with which a thread has ended.
    pub(crate) fn on_storage_error(&self, error: &WalError) -> Result<(), NodeFailure> {
        // Killing a node makes its disk fail.
        if self.killed.load(Ordering::Acquire) { Ok(()) } else { self.quarantine.begin(error) }
    }

    /// Sends a report to the core. If the core has ended, the report is dropped.
    pub(super) fn report(&self, report: impl Into<Event<P::Message>>) {
        let _ = self.reports.send(report.into());
    }
}

/// Writes and syncs the log. Returns when the core has ended, with the error if the disk failed.
pub(crate) fn run_log<P: Protocol>(
    context: &ThreadContext<P>,
    mut logger: Logger,
    mut log_loop: LogLoop,
    dir: &Path,
    work: &Receiver<ToLog>,
    segments: &Sender<ToSegments>,
) -> Result<(), WalError> {
    let mut sample_at = Time::ZERO;
    let mut warning = RepeatedWarning::default();
    while let Ok(item) = receive(work, Some(log_loop.deadline()), context.clock.now()) {
        let mut last = false;
        for item in item.into_iter().chain(work.try_iter()) {
            match item {
                ToLog::Job(job) => {
                    if let Some(report) = log_loop.accept(job, &mut logger)? {
                        report_from_log(context, report);
                    }
                }
                ToLog::Stop => {
                    last = true;
                    log_loop.hurry();
                }
            }
        }
        if !context.may_use_disk() {
            return Ok(());
        }
        let began = context.clock.now();
        context.counters.sync_begins(began);
        if log_loop.write(began, &mut logger)? {
            let (took, result) = context.clock.time(|| logger.sync());
            let synced = result?;
            let now = context.clock.now();
            context.counters.sync_ended(now, took, &logger.counters());
            if !context.may_use_disk() {
                return Ok(());
            }
            for report in log_loop.on_synced(synced, took) {
                if let Input::Durable(up_to) = report {
                    context.counters.durable.store(up_to.0, Ordering::Relaxed);
                    context.recorder.record(|| RawEvent::Durable { up_to, took });
                }
                report_from_log(context, report);
            }
            if sample_at <= now {
                context.counters.sample_disk(took, free_bytes(dir));
                sample_at = now + SAMPLE_INTERVAL;
            }
            if took > context.leader_timeout
                && let Some(times) = warning.record(context.clock.instant(now).into())
            {
                tracing::warn!(target: crate::STORAGE, times, "slow fsync: it took {} ms", took.as_millis());
            }
        }
        context.counters.fsync_began_us.store(0, Ordering::Relaxed);
        if last {
            return Ok(());
        }
        if let Some(preparation) = logger.preparation() {
            // If the segment thread has ended, it has logged why.
            let _ = segments.send(ToSegments::Job(SegmentJob::Prepare(preparation)));
        }
    }
    Ok(())
}

/// Runs the thread that creates log segments ahead of time and reads records from the log.
///
/// Returns `Ok` when the node shuts down, or an error if the disk fails.
pub(crate) fn run_segments<P: Protocol>(
    context: &ThreadContext<P>,
    reader: &RecordReader,
    work: &Receiver<ToSegments>,
    log: &Sender<ToLog>,
) -> Result<(), WalError> {
    let mut segment_loop = SegmentLoop::default();
    while let Ok(item) = receive(work, segment_loop.deadline(), context.clock.now()) {
        for item in item.into_iter().chain(work.try_iter()) {
            match item {
                ToSegments::Job(job) => segment_loop.push(job),
                ToSegments::Stop => return Ok(()),
            }
        }
        if !context.may_use_disk() {
            break;
        }
        // If the log thread has ended, it has logged why.
        match segment_loop.next_job(context.clock.now()) {
            Some(SegmentJob::Prepare(preparation)) => {
                let prepared = preparation.run();
                let _ = log.send(ToLog::Job(segment_loop.on_prepared(context.clock.now(), prepared)));
            }
            Some(SegmentJob::RetryLog) => {
                let _ = log.send(ToLog::Job(LogJob::Retry));
            }
            Some(SegmentJob::Read(request)) => context.report(Input::Records(reader.read(request)?)),
            None => {}
        }
    }
    Ok(())
}

/// Waits for the next item; `None` if it has not arrived by the deadline.
fn receive<T>(work: &Receiver<T>, deadline: Option<Time>, now: Time) -> Result<Option<T>, RecvError> {
    match deadline.map(|deadline| work.recv_timeout(deadline.since(now))) {
        None => work.recv().map(Some),
        Some(Ok(item)) => Ok(Some(item)),
        Some(Err(RecvTimeoutError::Timeout)) => Ok(None),
        Some(Err(RecvTimeoutError::Disconnected)) => Err(RecvError),
    }
}

/// Sends a report of the log thread to the core, and logs a change of the disk's state.
fn report_from_log<P: Protocol>(context: &ThreadContext<P>, report: Input<P::Message>) {
    match report {
        Input::Storage(Pressure::Full(what)) => {
            tracing::warn!(target: crate::STORAGE, "{}: no proposals are accepted for now", what.in_words());
        }
        Input::Storage(_) => tracing::info!(target: crate::STORAGE, "the log has room again"),
        _ => {}
    }
    context.report(report);
}

/// Writes and reads snapshots. Returns when the other threads have ended, with the error if the disk failed.
pub(crate) fn run_snapshots<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    mut snapshot_store: SnapshotStore<M>,
    work: &Receiver<ToSnapshotStore>,
    apply: &Sender<ToApply<M>>,
) -> Result<(), WalError> {
    let mut snapshot_loop = SnapshotLoop::default();
    loop {
        match receive(work, snapshot_loop.deadline(&snapshot_store), context.clock.now()) {
            Ok(Some(ToSnapshotStore::Work(work))) => snapshot_store.push(work),
            Ok(None) => {}
            Ok(Some(ToSnapshotStore::Stop)) | Err(RecvError) => return Ok(()),
        }
        if !context.may_use_disk() {
            return Ok(());
        }
        let began = context.clock.now();
        let result = snapshot_loop.step(began, &mut snapshot_store);
        let now = context.clock.now();
        let logged = context.counters.wal_bytes.load(Ordering::Relaxed);
        snapshot_loop.on_stepped(now, now.since(began), logged, &snapshot_store);
        context.counters.saving_bytes.store(snapshot_store.saved_bytes(), Ordering::Relaxed);
        let Some(result) = result? else { continue };
        log_snapshot(&context.counters, &result);
        for output in SnapshotLoop::route::<P::Message, M>(result, &snapshot_store) {
            match output {
                SnapshotOutput::Report(report) => context.report(report),
                SnapshotOutput::Apply(work) => {
                    // If the apply thread has ended, there is no state to replace.
                    let _ = apply.send(ToApply::Work { work, replies: Vec::new() });
                }
            }
        }
    }
}

/// Shows a result of the snapshot store in the node's log and counters.
fn log_snapshot<M>(counters: &NodeCounters, result: &SnapshotResult<M>) {
    match result {
        SnapshotResult::Saved(meta) => {
            counters.snapshot_lacks_space.store(false, Ordering::Relaxed);
            tracing::info!(target: crate::STORAGE, "snapshot of index {} is durable: {}", meta.index, pieces(meta));
        }
        SnapshotResult::Received { meta, .. } => {
            tracing::info!(target: crate::STORAGE, "received the snapshot of index {}: {}", meta.index, pieces(meta));
        }
        SnapshotResult::Piece(_) | SnapshotResult::Progress(_) | SnapshotResult::Shrunk => {}
        SnapshotResult::Full => {
            counters.snapshot_lacks_space.store(true, Ordering::Relaxed);
            tracing::warn!(target: crate::STORAGE, "there is no space for the snapshot: it will be retried");
        }
    }
}

fn pieces(meta: &SnapshotMeta) -> String {
    counted(meta.pieces.into(), "piece", "pieces")
}
