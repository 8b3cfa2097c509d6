//! The part of the engine that applies committed slots to the state machine.
//!
//! Work that grows with the state (the digest of a checkpoint, and the state machine's background work) is done in
//! steps of a few milliseconds. Each step [queues the next](Executed::unfinished) behind everything that is waiting.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::machine::Observer;
use consensusctl_core::{
    Committed, Configuration, Digest, Epoch, FaultModel, Index, NodeId, Outcome, Proposal, ReadId, RequestId,
    RequestStatus, SnapshotMeta, SnapshotSize, State, StateMachine, Ticket, probe,
};

use crate::consistency::{Results, SampleRequest, Sampler, SlotHash};
use crate::dedup::{ApplyResult, apply_slot};
use crate::snapshot_store::{KeptState, SnapshotWork};

/// The size in bytes from which the collected replies to commands must be delivered.
///
/// A command of a few bytes can have a reply of many megabytes, and no memory limit counts a reply before it is delivered.
const MAX_COLLECTED_REPLY_BYTES: usize = 1 << 20;

/// Work for the executor, in order.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum ExecutorWork<M: StateMachine> {
    /// Slots to execute.
    Commit(Vec<Committed>),
    /// A read, to be served once slot `at` is executed, or immediately for [`Index::ZERO`].
    Read { id: ReadId, read: M::Query, at: Index },
    /// Take a checkpoint at this index, the last one executed: compute the digest of the state, and keep the state.
    Checkpoint(Index),
    /// Give the current state to the snapshot store, to be compared with a snapshot that is being received.
    Compare,
    /// Do the next step of [unfinished](Executed::unfinished) work.
    Continue,
    /// Look up whether these requests were already executed, and with which outcome.
    RequestStatus(Vec<RequestId>),
    /// Replace the state with a received snapshot, which is durable and verified. A `repair` replaces even a newer
    /// state, because that state is wrong.
    Replace { meta: SnapshotMeta, state: Box<State<M>>, repair: bool },
}

/// Replies with their requests. The alias keeps `derive(Default)` from requiring a default reply.
type Replies<M> = Vec<(Ticket, <M as StateMachine>::Reply)>;

/// What has become of each request in a slot.
type SlotResults<M> = Vec<(RequestId, ApplyResult<<M as StateMachine>::Reply>)>;

/// The results of the executor's work.
#[derive(Debug, Default)]
pub struct Executed<M: StateMachine> {
    /// Answers to requests that are waiting at this node.
    pub answers: Replies<M>,
    /// Potentially slow reads that are ready to be served. The caller should run them in parallel with the executor's
    /// later work.
    pub queries: Vec<Query<M>>,
    /// Duplicate commands of this node's clients for which no reply is stored.
    ///
    /// They are not executed, because they were or may have been executed before. A client may still be waiting if this
    /// node skipped the first execution by installing a snapshot. That client cannot learn the outcome.
    pub unanswered: Vec<Ticket>,
    /// The index executed so far, if anything was executed.
    pub applied: Option<Index>,
    /// The id and outcome of each executed proposal, in order. Only filled in for BFT protocols.
    pub outcomes: Vec<(RequestId, Outcome)>,
    /// The status of the requests that were looked up, if any.
    pub request_statuses: Vec<(RequestId, RequestStatus)>,
    /// The index and digest of the checkpoint that was just completed, if any.
    ///
    /// Hand the work in the `snapshot_store` field to the snapshot store before reporting this checkpoint to the
    /// protocol, because the protocol may at once ask to save it.
    pub checkpointed: Option<(Index, Digest)>,
    /// Work for the snapshot store: states to keep or to discard.
    pub snapshot_store: Vec<SnapshotWork>,
    /// The snapshot from a peer that was just processed, if any. The state is now at or beyond the snapshot's index.
    pub installed: Option<Installed>,
    /// A copy of the state for the [`ConsistencyChecker`](crate::ConsistencyChecker), if its last request has asked for one.
    pub sample: Option<Box<State<M>>>,
    /// Whether the caller must queue an [`ExecutorWork::Continue`]. At most one is queued at a time.
    pub unfinished: bool,
    /// The approximate size in bytes of the replies to commands in `answers` and `outcomes`.
    pub reply_bytes: usize,
}

impl<M: StateMachine> Executed<M> {
    /// Whether the results take so much memory that they must be delivered before the next slot is executed.
    pub fn is_full(&self) -> bool {
        self.reply_bytes >= MAX_COLLECTED_REPLY_BYTES
    }
}

/// A read request together with a copy of the state machine to run it on, so that the read does not block the executor.
#[derive(Debug)]
pub struct Query<M: StateMachine> {
    /// The id under which the caller waits for the reply.
    pub id: ReadId,
    read: M::Query,
    machine: M,
}

impl<M: StateMachine> Query<M> {
    /// Executes the read.
    pub fn answer(&self) -> M::Reply {
        self.machine.query(&self.read)
    }
}

/// A received snapshot that the executor has handled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The snapshot's index, digest and configuration.
    pub meta: SnapshotMeta,
    /// Whether the snapshot replaced a corrupt state. If so, the applied index may have gone backward.
    pub repair: bool,
}

/// Applies committed slots to the state machine, and serves each read once the slot that it waits for has been applied.
#[derive(Debug)]
pub struct Executor<M: StateMachine> {
    state: State<M>,
    /// The protocol's fault model. With crash faults, the executor answers clients itself. Under BFT, the protocol
    /// answers once enough nodes agree on the result.
    fault_model: FaultModel,
    /// Whether a corrupt state was just replaced by an older snapshot. Slots that were already queued are then skipped,
    /// until the slot right after the snapshot arrives.
    repaired: bool,
    /// This node's id and incarnation. The executor answers only the commands whose request ids match both.
    origin: (NodeId, u64),
    /// The members as of the last slot executed.
    configuration: Arc<Configuration>,
    /// The epoch of the last slot executed.
    epoch: Epoch,
    /// The approximate size in bytes of the pieces into which a snapshot is split.
    piece_bytes: usize,
    /// The waiting reads, keyed by the index that must be applied before each is served.
    reads: BTreeMap<(Index, ReadId), M::Query>,
    /// The checkpoint whose digest is being computed.
    checkpoint: Option<Checkpoint<M>>,
    /// Whether an [`ExecutorWork::Continue`] is queued.
    will_continue: bool,
    /// The state's peak size in bytes, used to notice when it shrinks. Reset whenever shrinkage is reported to the
    /// snapshot store.
    largest: usize,
    sampler: Sampler,
}

/// The state at a checkpoint, before it has a digest.
#[derive(Debug)]
struct Checkpoint<M> {
    state: State<M>,
    epoch: Epoch,
    configuration: Arc<Configuration>,
}

impl<M: StateMachine> Executor<M> {
    pub(crate) fn new(
        state: State<M>,
        fault_model: FaultModel,
        origin: (NodeId, u64),
        configuration: Arc<Configuration>,
        epoch: Epoch,
        piece_bytes: usize,
    ) -> Self {
        Self {
            largest: state.size_hint(),
            state,
            fault_model,
            repaired: false,
            origin,
            configuration,
            epoch,
            piece_bytes,
            reads: BTreeMap::new(),
            checkpoint: None,
            will_continue: false,
            sampler: Sampler::default(),
        }
    }

    /// Does one piece of work, and appends the results to `done`.
    pub fn handle(&mut self, work: ExecutorWork<M>, observer: &mut dyn Observer<M>, done: &mut Executed<M>) {
        match work {
            ExecutorWork::Commit(slots) => self.commit(&slots, observer, done),
            ExecutorWork::Read { id, read, at } if at <= self.state.applied => self.read(id, read, done),
            ExecutorWork::Read { id, read, at } => {
                self.reads.insert((at, id), read);
            }
            ExecutorWork::Checkpoint(index) => self.checkpoint(index, done),
            ExecutorWork::Compare => {
                done.snapshot_store
                    .push(SnapshotWork::Compare(M::snapshot(&mut self.state, self.piece_bytes)));
            }
            ExecutorWork::Continue => self.step(done),
            ExecutorWork::RequestStatus(ids) => {
                done.request_statuses
                    .extend(ids.into_iter().map(|id| (id, self.state.clients.request_status(id))));
            }
            ExecutorWork::Replace { meta, state, repair } => {
                self.replace(Installed { meta, repair }, *state, observer, done);
            }
        }
        if !self.will_continue && (self.checkpoint.is_some() || self.state.has_background_work()) {
            self.will_continue = true;
            done.unfinished = true;
        }
    }

    /// Advances both the computation of a pending checkpoint digest and the state machine's background work by one
    /// step, so that neither can starve the other.
    fn step(&mut self, done: &mut Executed<M>) {
        self.will_continue = false;
        self.continue_checkpoint(done);
        self.state.do_background_work();
    }

    /// Executes committed slots, skipping those that an installed snapshot already covers (invariant 4).
    fn commit(&mut self, slots: &[Committed], observer: &mut dyn Observer<M>, done: &mut Executed<M>) {
        for slot in slots {
            let next = self.state.applied.next();
            if self.repaired && slot.index > next {
                continue; // Committed before the repair: it will come again, after the missing slots.
            }
            self.repaired &= slot.index != next;
            let answered = if slot.index < next {
                slot.proposals.iter().map(|proposal| (proposal.id, self.answered(proposal))).collect()
            } else {
                let (answered, _) = self.apply(slot, observer);
                if let Some(sample) = self.sampler.after_slot(&mut self.state) {
                    done.sample = Some(Box::new(sample));
                }
                answered
            };
            self.answer(answered, done);
        }
        self.moved(done);
    }

    fn apply(&mut self, slot: &Committed, observer: &mut dyn Observer<M>) -> (SlotResults<M>, SlotHash) {
        self.epoch = slot.epoch;
        if let Some(configuration) = &slot.configuration {
            self.configuration = Arc::clone(configuration);
        }
        let results = apply_slot(&mut self.state, slot, self.fault_model, observer);
        let hash = self.sampler.add_slot::<M>(slot, &results);
        (results, hash)
    }

    /// Executes the next slot from the log of a stopped node. Nobody waits for the slot's results. Returns their hash, and
    /// the new state.
    ///
    /// Background work is left for later, because the node should serve first.
    pub(crate) fn replay(&mut self, slot: &Committed) -> (SlotHash, &mut State<M>) {
        let (_, hash) = self.apply(slot, &mut ());
        (hash, &mut self.state)
    }

    /// Returns an executor with a copy of the state, on which slots can be tried.
    pub(crate) fn fork(&self) -> Self {
        let configuration = Arc::clone(&self.configuration);
        Self::new(
            self.state.clone(),
            self.fault_model,
            self.origin,
            configuration,
            self.epoch,
            self.piece_bytes,
        )
    }

    /// Ends a round of the [`ConsistencyChecker`](crate::ConsistencyChecker): returns what was computed since the last one.
    pub fn take_results(&mut self, request: SampleRequest) -> Results<M> {
        self.sampler.take(request, &mut self.state, Arc::clone(&self.configuration))
    }

    /// Looks up the stored outcome of a proposal that is not executed because an installed snapshot already covers its
    /// slot.
    fn answered(&self, proposal: &Proposal) -> ApplyResult<M::Reply> {
        match self.state.clients.request_status(proposal.id) {
            RequestStatus::Executed(outcome) => ApplyResult::Before(outcome),
            RequestStatus::NotExecuted => ApplyResult::Before(Outcome::Forgotten),
        }
    }

    /// Adds the results of a slot's commands to `done`.
    ///
    /// Under crash faults, only the commands that this node proposed are answered. Under BFT, the outcome of every
    /// command is reported to the protocol.
    fn answer(&self, answered: SlotResults<M>, done: &mut Executed<M>) {
        for (id, answered) in answered {
            match (self.fault_model, answered) {
                (FaultModel::Byzantine, answered) => {
                    let outcome = answered.into_outcome();
                    if let Outcome::Answered(reply) = &outcome {
                        done.reply_bytes += reply.len();
                    }
                    done.outcomes.push((id, outcome));
                }
                (FaultModel::Crash, _) if (id.origin, id.incarnation) != self.origin => {}
                (FaultModel::Crash, ApplyResult::Now(reply)) => {
                    done.reply_bytes += M::reply_size_hint(&reply);
                    done.answers.push((Ticket::Command(id), reply));
                }
                (FaultModel::Crash, _) => done.unanswered.push(Ticket::Command(id)),
            }
        }
    }

    /// Reports the new applied index, and serves the reads that were waiting for it.
    fn moved(&mut self, done: &mut Executed<M>) {
        let applied = self.state.applied;
        done.applied = Some(applied);
        let bytes = self.state.size_hint();
        self.largest = self.largest.max(bytes);
        if bytes < self.largest / 2 {
            self.largest = bytes;
            done.snapshot_store.push(SnapshotWork::Shrunk(applied, SnapshotSize(bytes.max(1))));
        }
        let later = self.reads.split_off(&(applied.next(), ReadId::ZERO));
        for ((_, id), read) in std::mem::replace(&mut self.reads, later) {
            self.read(id, read, done);
        }
    }

    /// Answers a read from the current state. Hands the read on as a [`Query`] if it may take a long time.
    fn read(&mut self, id: ReadId, read: M::Query, done: &mut Executed<M>) {
        if M::is_slow(&read) {
            done.queries.push(Query { id, read, machine: self.state.machine.clone() });
        } else {
            done.answers.push((Ticket::Read(id), self.state.query(&read)));
        }
    }

    fn checkpoint(&mut self, index: Index, done: &mut Executed<M>) {
        let applied = self.state.applied;
        if index < applied || (self.repaired && index > applied) {
            return; // A snapshot from a peer has overtaken it, or rolled the state back.
        }
        assert_eq!(index, applied, "a checkpoint is of the last slot executed");
        let state = self.state.copy_for_digest();
        let checkpoint =
            Checkpoint { state, epoch: self.epoch, configuration: Arc::clone(&self.configuration) };
        match self.checkpoint.replace(checkpoint) {
            // Digests do not keep up, so commands have to wait for them.
            Some(previous) => self.finish_checkpoint(previous, done),
            None => self.continue_checkpoint(done),
        }
    }

    fn continue_checkpoint(&mut self, done: &mut Executed<M>) {
        if let Some(checkpoint) = self.checkpoint.take_if(|checkpoint| checkpoint.state.prepare_digest()) {
            self.finish_checkpoint(checkpoint, done);
        }
    }

    fn finish_checkpoint(&self, checkpoint: Checkpoint<M>, done: &mut Executed<M>) {
        let Checkpoint { mut state, epoch, configuration } = checkpoint;
        let snapshot = M::snapshot(&mut state, self.piece_bytes);
        done.checkpointed = Some((snapshot.index(), snapshot.digest()));
        done.snapshot_store.push(SnapshotWork::Keep(KeptState { epoch, configuration, snapshot }));
    }

    /// Replaces the state with a received snapshot. An older snapshot is used only if the current state is known to be
    /// corrupt (invariant 4).
    fn replace(
        &mut self,
        installed: Installed,
        state: State<M>,
        observer: &mut dyn Observer<M>,
        done: &mut Executed<M>,
    ) {
        let Installed { meta, repair } = &installed;
        probe!(Cft, "a snapshot is installed while reads wait", if !self.reads.is_empty());
        probe!(Rare, "a snapshot is installed while a checkpoint is unfinished", if self.checkpoint.is_some());
        probe!(Rare, "execution has overtaken a received snapshot", if !*repair && meta.index <= self.state.applied);
        if *repair {
            probe!(Rare, "a repair rolls the state back", if meta.index < self.state.applied);
            self.repaired |= meta.index < self.state.applied;
            done.snapshot_store.push(SnapshotWork::Discard);
        }
        if *repair || meta.index > self.state.applied {
            self.checkpoint = None; // The snapshot has overtaken it, or its state was wrong.
            self.epoch = meta.epoch;
            self.state = state;
            self.configuration = Arc::new(meta.configuration.clone());
            self.sampler.on_replaced(*repair);
            observer.on_replaced(&self.state);
        }
        done.installed = Some(installed);
        self.moved(done);
    }

    /// The replicated state. A clone can be read in parallel with later work.
    pub fn state(&self) -> &State<M> {
        &self.state
    }

    /// The digest of the state.
    pub fn digest(&mut self) -> Digest {
        self.state.digest()
    }

    /// The members as of the last slot executed.
    pub fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }
}
