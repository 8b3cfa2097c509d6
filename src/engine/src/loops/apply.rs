//! [`ApplyLoop`]: gives work to the executor, and routes the results.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use consensusctl_core::machine::Observer;
use consensusctl_core::{
    FaultModel, Index, Input, Protocol, RejectReason, Rejection, State, StateMachine, Ticket,
};

use super::calls::{ReplyChannel, take_awaited};
use crate::executor::{Executed, Executor, ExecutorWork, Query};
use crate::sequencer::Event;
use crate::snapshot_store::SnapshotWork;
use crate::unknown_commands::{UndecodableSlot, check_slot};

/// An action that the driver of an [`ApplyLoop`] must carry out. `C` is a [`ReplyChannel`].
pub enum ApplyOutput<P: Protocol, M: StateMachine, C> {
    /// Queue an [`ExecutorWork::Continue`] behind all work that is waiting.
    Continue,
    /// Show the executor's current state to the node's other tasks.
    Publish,
    /// A slow read, to be served in parallel with later work.
    Query(Query<M>, C),
    /// The applied index, to be passed to the core loop without waking the core loop.
    ///
    /// Under crash faults the apply loop answers clients itself, so nothing waits for the core loop.
    QuietProgress(Index),
    /// Replies to send to clients.
    Answers(Vec<(C, M::Reply)>),
    /// A rejection to send to a client.
    Reject(C, Rejection),
    /// Work for the snapshot store.
    Snapshot(SnapshotWork),
    /// A state for the [`ConsistencyChecker`](crate::ConsistencyChecker) to hash.
    Sample(Box<State<M>>),
    /// A report for the core loop.
    Report(Event<P::Message>),
}

/// The loop around the [`Executor`]. `C` is a [`ReplyChannel`].
pub struct ApplyLoop<P, C> {
    /// The reply channels of the commands and reads that the executor has yet to answer.
    waiting: BTreeMap<Ticket, C>,
    protocol: PhantomData<P>,
}

impl<P, C> Default for ApplyLoop<P, C> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), protocol: PhantomData }
    }
}

impl<P: Protocol, C: ReplyChannel> ApplyLoop<P, C> {
    /// Keeps the reply channels of committed commands until the commands are executed.
    pub fn accept_commands(&mut self, channels: Vec<(Ticket, C)>) {
        self.waiting.extend(channels);
    }

    /// Keeps the reply channel of a read, and returns the read for execution. Returns `None` if the client has given up.
    pub fn accept_read<M: StateMachine>(
        &mut self,
        read: ExecutorWork<M>,
        channel: C,
    ) -> Option<ExecutorWork<M>> {
        if channel.is_abandoned() {
            return None;
        }
        if let ExecutorWork::Read { id, .. } = &read {
            self.waiting.insert(Ticket::Read(*id), channel);
        }
        Some(read)
    }

    /// Does one piece of work, and appends the results to `done`. After an error, the node must stop.
    pub fn execute<M: StateMachine>(
        &self,
        work: ExecutorWork<M>,
        executor: &mut Executor<M>,
        observer: &mut dyn Observer<M>,
        done: &mut Executed<M>,
    ) -> Result<(), UndecodableSlot> {
        if let ExecutorWork::Commit(slots) = &work {
            slots.iter().try_for_each(|slot| check_slot(&executor.state().machine, slot, P::FAULT_MODEL))?;
        }
        executor.handle(work, observer, done);
        Ok(())
    }

    /// Ends a round: empties `done`, and passes each output to `emit`.
    pub fn finish_round<M: StateMachine>(
        &mut self,
        executor: &Executor<M>,
        observer: &mut dyn Observer<M>,
        done: &mut Executed<M>,
        mut emit: impl FnMut(ApplyOutput<P, M, C>),
    ) {
        done.reply_bytes = 0;
        if std::mem::take(&mut done.unfinished) {
            emit(ApplyOutput::Continue);
        }
        // Before the answers, so that a client that gets an answer finds its effect in the status.
        observer.on_idle(executor.state());
        emit(ApplyOutput::Publish);
        for query in done.queries.drain(..) {
            if let Some(channel) = self.waiting.remove(&Ticket::Read(query.id)) {
                emit(ApplyOutput::Query(query, channel));
            }
        }
        if let Some(index) = done.applied.take_if(|_| P::FAULT_MODEL == FaultModel::Crash) {
            emit(ApplyOutput::QuietProgress(index));
        }
        if let Some(answers) = take_awaited(&mut done.answers, &mut self.waiting) {
            emit(ApplyOutput::Answers(answers));
        }
        for channel in done.unanswered.drain(..).filter_map(|ticket| self.waiting.remove(&ticket)) {
            let unknown = Rejection { reason: RejectReason::TimedOut, never_executed: false, leader: None };
            emit(ApplyOutput::Reject(channel, unknown));
        }
        for work in done.snapshot_store.drain(..) {
            emit(ApplyOutput::Snapshot(work));
        }
        if let Some(state) = done.sample.take() {
            emit(ApplyOutput::Sample(state));
        }
        if let Some(installed) = done.installed.take() {
            emit(ApplyOutput::Report(Event::Installed(installed)));
        }
        let mut report = |input| emit(ApplyOutput::Report(Event::Input(input)));
        if let Some(index) = done.applied.take() {
            report(Input::Applied { index, outcomes: std::mem::take(&mut done.outcomes) });
        }
        if !done.request_statuses.is_empty() {
            report(Input::RequestStatuses(std::mem::take(&mut done.request_statuses)));
        }
        // By now the snapshot store has the state, which the protocol may at once ask to save.
        if let Some((index, digest)) = done.checkpointed.take() {
            report(Input::Checkpointed { index, digest });
        }
    }
}
