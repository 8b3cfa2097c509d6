//! The threads for work that blocks or takes a long time: the log, segment, apply, query and snapshot threads.
//!
//! Each thread drives one loop of the engine, which makes the decisions, and has one queue. The queues are unbounded
//! channels, but their content is limited at its source: requests by the handle's permits, records and slots by the
//! sequencer's backlog limits, and pieces and reads of records by the protocol's windows.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvError, RecvTimeoutError, Sender};
use std::time::Duration;

use consensusctl_core::machine::Observer;
use consensusctl_core::text::counted;
use consensusctl_core::{Committed, Input, Pressure, Protocol, SnapshotMeta, StateMachine, Time};
use consensusctl_engine::{
    ApplyLoop, ApplyOutput, Event, Executed, Executor, ExecutorWork, LogJob, LogLoop, Logger, RecordReader,
    Round, SampleRequest, SegmentJob, SegmentLoop, SnapshotLoop, SnapshotOutput, SnapshotResult,
    SnapshotStore, UndecodableSlot,
};
use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_net::transport::Gate;
use consensusctl_telemetry::{RawEvent, Recorder};
use consensusctl_wal::WalError;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use super::clock::Clock;
use super::consistency::Consistency;
use super::counters::{NodeCounters, free_bytes};
use super::quarantine::Quarantine;
use crate::batches::{ReplyPace, answer_all};
use crate::failure::NodeFailure;
use crate::messages::{
    ApplyProgress, QuietProgress, ToApply, ToChecker, ToLog, ToQueries, ToSegments, ToSnapshotStore,
};
use crate::reply::{NodeReply, Responder};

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
    fn may_continue(&self) -> bool {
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
    fn report(&self, report: impl Into<Event<P::Message>>) {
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

/// The channels on which the apply thread passes work to the node's worker threads and publishes its progress.
pub(crate) struct ApplyChannels<M: StateMachine> {
    /// The apply thread's own queue, for work that is done in steps.
    pub(crate) apply: Sender<ToApply<M>>,
    pub(crate) queries: Sender<ToQueries<M>>,
    pub(crate) checker: Sender<ToChecker<M>>,
    pub(crate) snapshot_store: Sender<ToSnapshotStore>,
    pub(crate) progress: watch::Sender<ApplyProgress>,
}

impl<M: StateMachine> ApplyChannels<M> {
    /// Puts work behind everything that is waiting for the apply thread.
    fn requeue(&self, work: ToApply<M>) {
        assert!(self.apply.send(work).is_ok(), "the apply thread holds the receiver");
    }
}

/// Executes commands and reads, and sends the replies. Returns when the node stops, or has to stop.
pub(crate) fn run_apply<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    mut executor: Executor<M>,
    observer: &mut dyn Observer<M>,
    work: &Receiver<ToApply<M>>,
    channels: &ApplyChannels<M>,
) -> Result<(), UndecodableSlot> {
    let mut apply_loop = ApplyLoop::<P, Responder<M::Reply>>::default();
    let mut done = Executed::default();
    let mut pace = ReplyPace::default();
    // Recovery may have left background work.
    let resume = ToApply::Work { work: ExecutorWork::Continue, replies: Vec::new() };
    for item in std::iter::once(resume).chain(work) {
        if !context.may_continue() {
            return Ok(());
        }
        match item {
            ToApply::Work { work: ExecutorWork::Commit(slots), replies } => {
                apply_loop.accept_commands(replies);
                count_commands(context, &slots);
                let began = context.clock.now();
                for slot in slots {
                    if done.is_full() {
                        finish_round(
                            context,
                            &mut apply_loop,
                            &executor,
                            observer,
                            &mut done,
                            channels,
                            &mut pace,
                        );
                    }
                    apply_loop.execute(
                        ExecutorWork::Commit(vec![slot]),
                        &mut executor,
                        observer,
                        &mut done,
                    )?;
                }
                context.counters.timings.apply.add(context.clock.now().since(began));
            }
            ToApply::Work { work, replies } => {
                apply_loop.accept_commands(replies);
                apply_loop.execute(work, &mut executor, observer, &mut done)?;
            }
            ToApply::Reads(reads) => {
                for (read, reply) in reads {
                    if let Some(read) = apply_loop.accept_read(read, reply) {
                        apply_loop.execute(read, &mut executor, observer, &mut done)?;
                    }
                }
            }
            // The caller gave up before the request was started.
            ToApply::Digest(reply) if reply.is_closed() => continue,
            // A status must not hold up commands until all background work is done. It waits for its next turn.
            ToApply::Digest(_) if executor.state().has_background_work() => channels.requeue(item),
            ToApply::Digest(reply) => {
                // The caller may have stopped waiting.
                let _ = reply.send((executor.state().applied, executor.digest()));
            }
            ToApply::Inspect(inspect) => {
                observer.on_idle(executor.state());
                inspect(executor.state());
                continue;
            }
            ToApply::Scan(scan) => {
                // If the query thread has ended, it has logged why.
                let _ = channels.queries.send(ToQueries::Scan(scan, executor.state().clone()));
            }
            // If the checker's thread has ended, the node is stopping or in quarantine.
            ToApply::Check(round) => {
                let results = executor.take_results(context.consistency.take_request());
                let _ = channels.checker.send(ToChecker::Round(round, results));
                continue;
            }
            ToApply::Stop => {
                let results = executor.take_results(SampleRequest::LAST);
                let _ = channels.checker.send(ToChecker::Round(Round::default(), results));
                return Ok(());
            }
        }
        finish_round(context, &mut apply_loop, &executor, observer, &mut done, channels, &mut pace);
    }
    Ok(())
}

/// Delivers the results that the apply thread has collected in `done`.
fn finish_round<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    apply_loop: &mut ApplyLoop<P, Responder<M::Reply>>,
    executor: &Executor<M>,
    observer: &mut dyn Observer<M>,
    done: &mut Executed<M>,
    channels: &ApplyChannels<M>,
    pace: &mut ReplyPace,
) {
    let reply_bytes = done.reply_bytes;
    if let Some(index) = done.applied {
        context.recorder.record(|| RawEvent::Executed(index));
    }
    apply_loop.finish_round(executor, observer, done, |output| deliver(context, executor, channels, output));
    pace.after_sending(reply_bytes);
}

/// Serves reads that may take a long time, each from its own copy of the state, while the apply thread continues.
pub(crate) fn run_queries<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    work: &Receiver<ToQueries<M>>,
) {
    let mut pace = ReplyPace::default();
    while let Ok(item) = work.recv() {
        if !context.may_continue() {
            return;
        }
        match item {
            ToQueries::Read(query, reply) => {
                let mut reply_bytes = 0;
                reply.send_with(|| {
                    let reply = query.answer();
                    reply_bytes = M::reply_size_hint(&reply);
                    NodeReply { reply, epoch: context.epoch.load(Ordering::Relaxed) }
                });
                pace.after_sending(reply_bytes);
            }
            ToQueries::Scan(scan, state) => scan(&state),
        }
    }
}

fn count_commands<P: Protocol>(context: &ThreadContext<P>, slots: &[Committed]) {
    let commands: usize = slots.iter().map(|slot| slot.proposals.len()).sum();
    context.counters.applied_commands.fetch_add(commands as u64, Ordering::Relaxed);
}

/// Delivers an output of the apply loop. If the receiving thread has ended, that thread has logged why.
fn deliver<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    executor: &Executor<M>,
    channels: &ApplyChannels<M>,
    output: ApplyOutput<P, M, Responder<M::Reply>>,
) {
    match output {
        ApplyOutput::Continue => {
            channels.requeue(ToApply::Work { work: ExecutorWork::Continue, replies: Vec::new() });
        }
        ApplyOutput::Publish => {
            channels.progress.send_replace(ApplyProgress::of(executor));
        }
        ApplyOutput::Query(query, reply) => {
            let _ = channels.queries.send(ToQueries::Read(query, reply));
        }
        ApplyOutput::QuietProgress(index) => context.applied.set(index),
        ApplyOutput::Answers(answers) => answer_all(answers, context.epoch.load(Ordering::Relaxed)),
        ApplyOutput::Reject(reply, rejection) => reply.send(Err(rejection.into())),
        ApplyOutput::Snapshot(work) => {
            let _ = channels.snapshot_store.send(ToSnapshotStore::Work(work));
        }
        ApplyOutput::Sample(state) => {
            let _ = channels.checker.send(ToChecker::Sample(*state));
        }
        ApplyOutput::Report(report) => context.report(report),
    }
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
