//! The threads for work that blocks or takes a long time: the log, segment, apply, query and snapshot threads.
//!
//! Each thread owns one stage of the engine and one queue. The queues are unbounded channels, but their content is
//! limited at its source: requests by the handle's permits, records and slots by the sequencer's backlog limits, and
//! pieces and reads of records by the protocol's windows.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvError, RecvTimeoutError, Sender};
use std::time::Duration;

use consensusctl_core::machine::Observer;
use consensusctl_core::text::counted;
use consensusctl_core::{
    FaultModel, Input, Pressure, Protocol, RejectReason, Rejection, SnapshotMeta, StateMachine, Ticket, Time,
};
use consensusctl_engine::{
    Event, Executed, Executor, ExecutorWork, LogWork, Logger, RecordReader, SnapshotResult, SnapshotStore,
    UndecodableSlot, check_slot,
};
use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_net::transport::Gate;
use consensusctl_telemetry::{RawEvent, Recorder};
use consensusctl_wal::WalError;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use super::clock::Clock;
use super::counters::{NodeCounters, free_bytes};
use super::quarantine::Quarantine;
use crate::batches::answer_all;
use crate::failure::NodeFailure;
use crate::messages::{ApplyProgress, QuietProgress, ToApply, ToLog, ToQueries, ToSegments, ToSnapshotStore};
use crate::reply::{NodeReply, Responder};

/// How long to wait before trying a full disk again. Only background work waits for this, not clients' writes.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How often an idle node tests its disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two samples of the disk, and between two tests of a disk that seems slow.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// How long the snapshot thread rests after a step, as a multiple of the step's duration. So a snapshot takes at most a
/// quarter of the disk's time and of a core, and few syncs of the log coincide with a sync of the snapshot.
const REST_PER_STEP: u32 = 3;

/// The maximum pause that the snapshot thread makes between two steps of writing a snapshot.
///
/// A pause is proportional to the duration of the preceding step. It is capped because a very slow step has spent most
/// of its time waiting for other work.
const LONGEST_REST: Duration = Duration::from_millis(30);

/// Whether the log grows so fast that a snapshot must be written without pauses.
///
/// `saved` is the number of snapshot bytes written so far, and `logged` the number of log bytes written since the
/// snapshot began. Until the snapshot is finished, overwritten values stay in memory, and the log cannot be truncated.
const fn is_urgent(saved: u64, logged: u64) -> bool {
    logged > (16 << 20) + saved / 16
}

/// State that every thread needs.
pub(crate) struct ThreadContext<P: Protocol> {
    /// The channel on which this thread reports to the node's core, which runs the protocol.
    pub(crate) reports: UnboundedSender<Event<P::Message>>,
    pub(crate) applied: QuietProgress,
    pub(crate) gate: Gate,
    /// Set when the node is killed: nothing more is written or sent.
    pub(crate) killed: Arc<AtomicBool>,
    pub(crate) quarantine: Arc<Quarantine>,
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
    fn may_use_disk(&self) -> bool {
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
    dir: &Path,
    work: &Receiver<ToLog>,
    segments: &Sender<ToSegments>,
) -> Result<(), WalError> {
    let mut pressure = Pressure::Ok;
    let mut sample_at = Time::ZERO;
    let mut probe_at = Time::ZERO;
    let mut warning = RepeatedWarning::default();
    // The first round begins at once, because the first segment must be prepared before the first write.
    while let Ok(item) = receive(work, Some(probe_at), context.clock.now()) {
        let mut last = false;
        for item in item.into_iter().chain(work.try_iter()) {
            match item {
                ToLog::Work(work) => logger.push(work),
                ToLog::Prepared(prepared) => {
                    let now = logger.prepared(prepared)?;
                    pressure = report_pressure(context, pressure, now);
                }
                ToLog::Retry => logger.retry(),
                ToLog::Stop => last = true,
            }
        }
        if !context.may_use_disk() {
            return Ok(());
        }
        // The protocol does not learn of a test that it has not asked for.
        let is_idle = logger.is_idle();
        let began = context.clock.now();
        logger.push(LogWork { probe: probe_at <= began, ..LogWork::default() });
        context.counters.sync_begins(began);
        if logger.write()? {
            let (took, result) = context.clock.time(|| logger.sync());
            let synced = result?;
            let now = context.clock.now();
            context.counters.sync_ended(now, took, &logger.counters());
            if !context.may_use_disk() {
                return Ok(());
            }
            if !is_idle {
                context.counters.durable.store(synced.durable.0, Ordering::Relaxed);
                context.recorder.record(|| RawEvent::Durable { up_to: synced.durable, took });
                context.report(Input::Durable(synced.durable));
            }
            pressure = report_pressure(context, pressure, synced.pressure);
            if sample_at <= now {
                context.counters.sample_disk(took, free_bytes(dir));
                sample_at = now + SAMPLE_INTERVAL;
            }
            if took > context.leader_timeout
                && let Some(times) = warning.record(context.clock.instant(now).into())
            {
                tracing::warn!(target: crate::STORAGE, times, "slow fsync: it took {} ms", took.as_millis());
            }
            probe_at = began
                + if took * 10 > context.leader_timeout { SAMPLE_INTERVAL + took } else { PROBE_INTERVAL };
        }
        context.counters.fsync_began_us.store(0, Ordering::Relaxed);
        if last {
            return Ok(());
        }
        if let Some(preparation) = logger.preparation() {
            // If the segment thread has ended, it has logged why.
            let _ = segments.send(ToSegments::Prepare(preparation));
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
    // When to try a full disk again.
    let mut retry_at: Option<Time> = None;
    // Reads wait until nothing else does, because the log stops without its next segment.
    let mut reads = VecDeque::new();
    while let Ok(item) =
        receive(work, if reads.is_empty() { retry_at } else { Some(Time::ZERO) }, context.clock.now())
    {
        if !context.may_use_disk() {
            break;
        }
        // If the log thread has ended, it has logged why.
        if retry_at.take_if(|at| *at <= context.clock.now()).is_some() {
            let _ = log.send(ToLog::Retry);
        }
        match item {
            Some(ToSegments::Prepare(preparation)) => {
                let prepared = preparation.run();
                if prepared.failure().is_some_and(|error| error.shortage().is_some()) {
                    retry_at.get_or_insert(context.clock.now() + FULL_DISK_RETRY_INTERVAL);
                }
                let _ = log.send(ToLog::Prepared(prepared));
            }
            Some(ToSegments::Read(request)) => reads.push_back(request),
            Some(ToSegments::Stop) => break,
            None => {
                if let Some(request) = reads.pop_front() {
                    context.report(Input::Records(reader.read(request)?));
                }
            }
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

fn report_pressure<P: Protocol>(context: &ThreadContext<P>, before: Pressure, now: Pressure) -> Pressure {
    if now != before {
        match now {
            Pressure::Full(what) => {
                tracing::warn!(target: crate::STORAGE, "{}: no proposals are accepted for now", what.in_words());
            }
            Pressure::Slow | Pressure::Ok => {
                tracing::info!(target: crate::STORAGE, "the log has room again");
            }
        }
        context.report(Input::Storage(now));
    }
    now
}

/// The channels on which the apply thread passes work to the node's worker threads and publishes its progress.
pub(crate) struct ApplyOutputs<M: StateMachine> {
    /// The apply thread's own queue, for work that is done in steps.
    pub(crate) apply: Sender<ToApply<M>>,
    pub(crate) queries: Sender<ToQueries<M>>,
    pub(crate) snapshot_store: Sender<ToSnapshotStore>,
    pub(crate) progress: watch::Sender<ApplyProgress>,
}

impl<M: StateMachine> ApplyOutputs<M> {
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
    outputs: &ApplyOutputs<M>,
) -> Result<(), UndecodableSlot> {
    // The reply channels of reads that wait in the executor for their read point.
    let mut waiting = BTreeMap::new();
    let mut done = Executed::default();
    while let Ok(item) = work.recv() {
        if !context.may_continue() {
            return Ok(());
        }
        match item {
            ToApply::Work { work, replies } => {
                if let ExecutorWork::Commit(slots) = &work {
                    slots.iter().try_for_each(|slot| check_slot::<M>(slot, P::FAULT_MODEL))?;
                }
                waiting.extend(replies);
                let is_commit = matches!(work, ExecutorWork::Commit(_));
                count_commands(context, &work);
                let (took, ()) = context.clock.time(|| executor.handle(work, observer, &mut done));
                if is_commit {
                    context.counters.timings.apply.add(took);
                }
            }
            ToApply::Reads(reads) => {
                for (work, reply) in reads.into_iter().filter(|(_, reply)| !reply.is_abandoned()) {
                    if let ExecutorWork::Read { id, .. } = &work {
                        waiting.insert(Ticket::Read(*id), reply);
                    }
                    executor.handle(work, observer, &mut done);
                }
            }
            // The caller gave up before the request was started.
            ToApply::Digest(reply) if reply.is_closed() => continue,
            // A status must not hold up commands until all background work is done. It waits for its next turn.
            ToApply::Digest(_) if executor.state().has_background_work() => outputs.requeue(item),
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
                let _ = outputs.queries.send(ToQueries::Scan(scan, executor.state().clone()));
            }
            ToApply::Stop => return Ok(()),
        }
        if std::mem::take(&mut done.unfinished) {
            outputs.requeue(ToApply::Work { work: ExecutorWork::Continue, replies: Vec::new() });
        }
        // Before the answers, so that a caller that gets one finds its effect in the status.
        observer.on_idle(executor.state());
        outputs.progress.send_replace(ApplyProgress::of(&executor));
        dispatch_queries(&mut done, &mut waiting, &outputs.queries);
        dispatch_results(context, &mut done, &mut waiting, &outputs.snapshot_store);
    }
    Ok(())
}

/// Serves reads that may take a long time, each from its own copy of the state, while the apply thread continues.
pub(crate) fn run_queries<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    work: &Receiver<ToQueries<M>>,
) {
    while let Ok(item) = work.recv() {
        if !context.may_continue() {
            return;
        }
        match item {
            ToQueries::Read(query, reply) => {
                let epoch = || context.epoch.load(Ordering::Relaxed);
                reply.send_with(|| NodeReply { reply: query.answer(), epoch: epoch() });
            }
            ToQueries::Scan(scan, state) => scan(&state),
        }
    }
}

fn dispatch_queries<M: StateMachine>(
    done: &mut Executed<M>,
    waiting: &mut BTreeMap<Ticket, Responder<M::Reply>>,
    queries: &Sender<ToQueries<M>>,
) {
    for query in done.queries.drain(..) {
        if let Some(reply) = waiting.remove(&Ticket::Read(query.id)) {
            // If the query thread has ended, it has logged why.
            let _ = queries.send(ToQueries::Read(query, reply));
        }
    }
}

fn count_commands<P: Protocol, M: StateMachine>(context: &ThreadContext<P>, work: &ExecutorWork<M>) {
    if let ExecutorWork::Commit(slots) = work {
        let commands: usize = slots.iter().map(|slot| slot.proposals.len()).sum();
        context.counters.applied_commands.fetch_add(commands as u64, Ordering::Relaxed);
    }
}

fn dispatch_results<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    done: &mut Executed<M>,
    waiting: &mut BTreeMap<Ticket, Responder<M::Reply>>,
    snapshot_store: &Sender<ToSnapshotStore>,
) {
    let epoch = context.epoch.load(Ordering::Relaxed);
    if let Some(index) = done.applied {
        context.recorder.record(|| RawEvent::Executed(index));
    }
    if let Some(index) = done.applied.take_if(|_| P::FAULT_MODEL == FaultModel::Crash) {
        context.applied.set(index);
    }
    answer_all(&mut done.answers, waiting, epoch);
    for ticket in done.unanswered.drain(..) {
        if let Some(channel) = waiting.remove(&ticket) {
            let reason = RejectReason::TimedOut;
            channel.send(Err(Rejection { reason, never_executed: false, leader: None }.into()));
        }
    }
    for work in done.snapshot_store.drain(..) {
        // If the snapshot thread has ended, it has logged why.
        let _ = snapshot_store.send(ToSnapshotStore::Work(work));
    }
    if let Some(installed) = done.installed.take() {
        context.report(Event::Installed(installed));
    }
    if let Some(index) = done.applied.take() {
        context.report(Input::Applied { index, outcomes: std::mem::take(&mut done.outcomes) });
    }
    if !done.request_statuses.is_empty() {
        context.report(Input::RequestStatuses(std::mem::take(&mut done.request_statuses)));
    }
    // By now the snapshot store has the state.
    if let Some((index, digest)) = done.checkpointed.take() {
        context.report(Input::Checkpointed { index, digest });
    }
}

/// Writes and reads snapshots. Returns when the other threads have ended, with the error if the disk failed.
pub(crate) fn run_snapshots<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    mut snapshot_store: SnapshotStore<M>,
    work: &Receiver<ToSnapshotStore>,
    apply: &Sender<ToApply<M>>,
) -> Result<(), WalError> {
    // When to try a full disk again, and when to write the next piece of this node's own snapshot.
    let mut retry_at: Option<Time> = None;
    let mut rested_at: Time = Time::ZERO;
    let mut logged_before = 0;
    loop {
        let next_step = if snapshot_store.is_only_saving() { rested_at } else { Time::ZERO };
        let deadline = if snapshot_store.is_idle() { retry_at } else { Some(next_step) };
        match receive(work, deadline, context.clock.now()) {
            Ok(Some(ToSnapshotStore::Work(work))) => snapshot_store.push(work),
            Ok(None) => {}
            Ok(Some(ToSnapshotStore::Stop)) | Err(RecvError) => return Ok(()),
        }
        if !context.may_use_disk() {
            return Ok(());
        }
        if retry_at.take_if(|at| *at <= context.clock.now()).is_some() {
            snapshot_store.retry();
        }
        let is_saving = snapshot_store.is_only_saving();
        let (took, result) = context.clock.time(|| snapshot_store.step());
        let saved = snapshot_store.saved_bytes();
        let logged = context.counters.wal_bytes.load(Ordering::Relaxed);
        context.counters.saving_bytes.store(saved, Ordering::Relaxed);
        if saved == 0 {
            logged_before = logged;
        }
        if is_saving && !is_urgent(saved, logged - logged_before) {
            rested_at = context.clock.now() + (took * REST_PER_STEP).min(LONGEST_REST);
        }
        if let Some(result) = result? {
            if let Some(size) = snapshot_store.size_after(&result) {
                context.report(Input::SnapshotSize(size));
            }
            report_snapshot(context, result, apply);
        }
        if snapshot_store.wants_retry() {
            retry_at.get_or_insert(context.clock.now() + FULL_DISK_RETRY_INTERVAL);
        }
    }
}

fn report_snapshot<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    result: SnapshotResult<M>,
    apply: &Sender<ToApply<M>>,
) {
    match result {
        SnapshotResult::Saved(meta) => {
            context.counters.snapshot_lacks_space.store(false, Ordering::Relaxed);
            tracing::info!(target: crate::STORAGE, "snapshot of index {} is durable: {}", meta.index, pieces(&meta));
            context.report(Input::Saved(meta));
        }
        SnapshotResult::Piece(piece) => context.report(Input::Piece(piece)),
        SnapshotResult::Progress(progress) => context.report(Input::Install(progress)),
        SnapshotResult::Received { meta, state, repair } => {
            tracing::info!(target: crate::STORAGE, "received the snapshot of index {}: {}", meta.index, pieces(&meta));
            let work = ExecutorWork::Replace { meta, state, repair };
            // If the apply thread has ended, there is no state to replace.
            let _ = apply.send(ToApply::Work { work, replies: Vec::new() });
        }
        SnapshotResult::Shrunk => {}
        SnapshotResult::Full => {
            context.counters.snapshot_lacks_space.store(true, Ordering::Relaxed);
            tracing::warn!(target: crate::STORAGE, "there is no space for the snapshot: it will be retried");
        }
    }
}

fn pieces(meta: &SnapshotMeta) -> String {
    counted(meta.pieces.into(), "piece", "pieces")
}
