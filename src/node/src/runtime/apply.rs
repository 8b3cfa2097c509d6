//! [`ApplyStage`]: the executor with its loop, and the threads that drive it.
//!
//! Only the apply thread changes the state. A thread that merely wants to [`Look`] at the state does so itself if the
//! stage is free, which saves two changes of the thread. Otherwise, it queues the look for the apply thread. So only the
//! apply thread ever waits for the stage's lock, and only for looks, which are quick.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex, Weak};

use consensusctl_core::machine::Observer;
use consensusctl_core::{Committed, FaultModel, Protocol, StateMachine};
use consensusctl_engine::{
    ApplyLoop, ApplyOutput, Executed, Executor, ExecutorWork, Round, SampleRequest, UndecodableSlot,
};
use consensusctl_net::transport::Gate;
use consensusctl_telemetry::RawEvent;
use tokio::sync::watch;

use super::CLIENT_THREADS;
use super::long_commands::CommandTimer;
use super::threads::ThreadContext;
use crate::batches::{ReplyPace, answer_all};
use crate::messages::{ApplyProgress, Look, ToApply, ToChecker, ToQueries, ToSnapshotStore};
use crate::reply::{NodeError, NodeReply, Responder};

/// The channels on which the apply stage passes work to the node's worker threads and publishes its progress.
pub(crate) struct ApplyChannels<M: StateMachine> {
    /// The apply thread's own queue, for work that is done in steps.
    pub(crate) apply: Sender<ToApply<M>>,
    pub(crate) queries: Sender<ToQueries<M>>,
    pub(crate) checker: Sender<ToChecker<M>>,
    pub(crate) snapshot_store: Sender<ToSnapshotStore>,
    pub(crate) progress: watch::Sender<ApplyProgress>,
}

impl<M: StateMachine> ApplyChannels<M> {
    /// Puts work behind everything that is waiting for the apply thread. If that thread has ended, it has logged why.
    fn requeue(&self, work: ToApply<M>) {
        let _ = self.apply.send(work);
    }
}

/// Executes commands and reads, and sends the replies.
pub(crate) struct ApplyStage<P: Protocol, M: StateMachine> {
    context: Arc<ThreadContext<P>>,
    executor: Executor<M>,
    observer: Box<dyn Observer<M> + Send>,
    channels: ApplyChannels<M>,
    apply_loop: ApplyLoop<P, Responder<M::Reply>>,
    done: Executed<M>,
    pace: ReplyPace,
}

/// An [`ApplyStage`] of any protocol.
trait ServeLooks<M: StateMachine>: Send {
    fn serve(&mut self, look: Look<M>);
}

/// The way to a node's replicated state, for any thread. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct StateAccess<M: StateMachine> {
    /// The stage, for as long as the apply thread runs.
    stage: Weak<Mutex<dyn ServeLooks<M>>>,
    gate: Gate,
    pub(crate) apply: Sender<ToApply<M>>,
    pub(crate) progress: watch::Receiver<ApplyProgress>,
}

impl<M: StateMachine> StateAccess<M> {
    /// Serves `look` on this thread if the state is free, and otherwise queues it for the apply thread.
    pub(crate) fn look(&self, look: Look<M>) -> Result<(), NodeError> {
        let stage = self.stage.upgrade().ok_or(NodeError::Stopped)?;
        if !self.gate.is_paused()
            && let Ok(mut stage) = stage.try_lock()
        {
            stage.serve(look);
            return Ok(());
        }
        self.apply.send(ToApply::Look(look)).map_err(|_| NodeError::Stopped)
    }

    /// Has reads served that have got their read points, but not on this thread. If the node has stopped, their callers
    /// see that the reply channels close.
    pub(crate) fn pass_on(&self, reads: Vec<(ExecutorWork<M>, Responder<M::Reply>)>) {
        let applied = self.progress.borrow().applied;
        if reads.iter().any(|(read, _)| matches!(read, ExecutorWork::Read { at, .. } if *at > applied)) {
            let _ = self.apply.send(ToApply::Look(Look::Reads(reads)));
        } else {
            let access = self.clone();
            CLIENT_THREADS.spawn(async move { access.look(Look::Reads(reads)) });
        }
    }
}

impl<P: Protocol, M: StateMachine> ServeLooks<M> for ApplyStage<P, M> {
    fn serve(&mut self, look: Look<M>) {
        match look {
            Look::Reads(reads) => {
                for (read, reply) in reads {
                    if let Some(read) = self.apply_loop.accept_read(read, reply) {
                        self.executor.handle(read, &mut *self.observer, &mut self.done);
                    }
                }
                self.finish_reads();
            }
            Look::Inspect(inspect) => {
                self.observer.on_idle(self.executor.state());
                inspect(self.executor.state());
            }
            Look::Scan(scan) => {
                // If the query thread has ended, it has logged why.
                let _ = self.channels.queries.send(ToQueries::Scan(scan, self.executor.state().clone()));
            }
        }
    }
}

impl<P: Protocol, M: StateMachine> ApplyStage<P, M> {
    /// Returns the stage for [`run`](Self::run), and the way to its state.
    pub(crate) fn share(
        context: Arc<ThreadContext<P>>,
        executor: Executor<M>,
        observer: Box<dyn Observer<M> + Send>,
        channels: ApplyChannels<M>,
    ) -> (Arc<Mutex<Self>>, StateAccess<M>) {
        let gate = context.gate.clone();
        let apply = channels.apply.clone();
        let progress = channels.progress.subscribe();
        let stage = Arc::new(Mutex::new(Self {
            context,
            executor,
            observer,
            channels,
            apply_loop: ApplyLoop::default(),
            done: Executed::default(),
            pace: ReplyPace::default(),
        }));
        let shared: Weak<Mutex<Self>> = Arc::downgrade(&stage);
        (stage, StateAccess { stage: shared, gate, apply, progress })
    }

    /// Runs the apply thread. Returns when the node stops, or has to stop.
    pub(crate) fn run(
        stage: &Mutex<Self>,
        context: &ThreadContext<P>,
        work: &Receiver<ToApply<M>>,
    ) -> Result<(), UndecodableSlot> {
        // Recovery may have left background work.
        let resume = ToApply::Work { work: ExecutorWork::Continue, replies: Vec::new() };
        for item in std::iter::once(resume).chain(work) {
            if !context.may_continue() {
                break;
            }
            let is_last = matches!(item, ToApply::Stop);
            stage.lock().expect("no query panics").handle(item)?;
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn handle(&mut self, item: ToApply<M>) -> Result<(), UndecodableSlot> {
        match item {
            ToApply::Work { work, replies } => {
                self.apply_loop.accept_commands(replies);
                match work {
                    ExecutorWork::Commit(slots) => self.commit(slots)?,
                    work => self.execute(work)?,
                }
                self.finish_round();
            }
            ToApply::Look(look) => self.serve(look),
            // The caller gave up before the request was started.
            ToApply::Digest(reply) if reply.is_closed() => {}
            // A status must not hold up commands until all background work is done. It waits for its next turn.
            ToApply::Digest(_) if self.executor.state().has_background_work() => self.channels.requeue(item),
            ToApply::Digest(reply) => {
                // The caller may have stopped waiting.
                let _ = reply.send((self.executor.state().applied, self.executor.digest()));
            }
            ToApply::Check(round) => self.end_round_of_check(round, self.context.consistency.take_request()),
            ToApply::Stop => self.end_round_of_check(Round::default(), SampleRequest::LAST),
        }
        Ok(())
    }

    fn execute(&mut self, work: ExecutorWork<M>) -> Result<(), UndecodableSlot> {
        let Self { context, executor, observer, apply_loop, done, .. } = self;
        if P::FAULT_MODEL == FaultModel::Crash || !matches!(work, ExecutorWork::Commit(_)) {
            return apply_loop.execute(work, executor, &mut **observer, done);
        }
        let clock = context.clock;
        let mut timer = CommandTimer {
            observer: &mut **observer,
            counters: &context.counters,
            clock,
            began: clock.now(),
        };
        apply_loop.execute(work, executor, &mut timer, done)
    }

    fn commit(&mut self, slots: Vec<Committed>) -> Result<(), UndecodableSlot> {
        let commands: usize = slots.iter().map(|slot| slot.proposals.len()).sum();
        self.context.counters.applied_commands.fetch_add(commands as u64, Ordering::Relaxed);
        let began = self.context.clock.now();
        for slot in slots {
            if self.done.is_full() {
                self.finish_round();
            }
            self.execute(ExecutorWork::Commit(vec![slot]))?;
        }
        self.context.counters.timings.apply.add(self.context.clock.now().since(began));
        Ok(())
    }

    fn end_round_of_check(&mut self, round: Round, request: SampleRequest) {
        let results = self.executor.take_results(request);
        // If the checker's thread has ended, the node is stopping or in quarantine.
        let _ = self.channels.checker.send(ToChecker::Round(round, results));
    }

    /// Delivers the results of reads. The state is as it was, so nobody is told about it.
    fn finish_reads(&mut self) {
        let Self { context, executor, channels, apply_loop, done, .. } = self;
        apply_loop.finish_round(executor, &mut (), done, |output| {
            if !matches!(output, ApplyOutput::Publish) {
                deliver(context, executor, channels, output);
            }
        });
    }

    /// Delivers the results that were collected in `done`.
    fn finish_round(&mut self) {
        let Self { context, executor, observer, channels, apply_loop, done, pace } = self;
        let reply_bytes = done.reply_bytes;
        if let Some(index) = done.applied {
            context.recorder.record(|| RawEvent::Executed(index));
        }
        let emit = |output| deliver(context, executor, channels, output);
        apply_loop.finish_round(executor, &mut **observer, done, emit);
        pace.after_sending(reply_bytes);
    }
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
