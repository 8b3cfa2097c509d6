//! The stage that owns the store.
//!
//! Work that grows with the store, the digest of a checkpoint and what is left of a large deletion, is done in steps of
//! a few milliseconds. Each step [queues the next](Executed::unfinished) behind everything that is waiting.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::{
    Committed, Configuration, Digest, Epoch, FaultModel, Index, NodeId, Outcome, Proposal, ReadId, Recall,
    RequestId, SnapshotMeta,
};
use consensusctl_kv::{Answered, Changes, Compacted, KeyRange, KvError, Read, Reply, Store, Update};

use crate::Ticket;
use crate::snapshot_store::{ArchiveWork, Kept};

/// How many changes of one command are reported to watches. If there are more, the watches read them from a copy of the
/// store, so that other commands need not wait for it.
const MAX_REPORTED: usize = 10_000;

/// Work for the executor, in order.
#[derive(Debug)]
pub enum ExecutorWork {
    /// Slots to execute.
    Commit(Vec<Committed>),
    /// A read, to be served once the store is at `at`, or immediately for [`Index::ZERO`].
    Read {
        /// Identifies the read.
        id: ReadId,
        /// What is read, and by whom.
        read: Read,
        /// The read point.
        at: Index,
    },
    /// Take a checkpoint at this index, the last one executed: compute the digest of the state, and keep the state.
    Checkpoint(Index),
    /// Do the next step of [unfinished](Executed::unfinished) work.
    Continue,
    /// Look up what the store knows about these requests.
    Recall(Vec<RequestId>),
    /// Replace the store with a received snapshot, which is durable and verified.
    Replace {
        /// Describes the snapshot.
        meta: SnapshotMeta,
        /// The store that was restored from it.
        store: Box<Store>,
        /// Whether it replaces the store even if the store has executed more slots, because they led to a wrong state.
        repair: bool,
    },
}

/// The results of the executor's work.
#[derive(Debug, Default)]
pub struct Executed {
    /// Answers to requests that are waiting at this node.
    pub answers: Vec<(Ticket, Reply)>,
    /// Reads whose read point is reached but that may take a long time, to be answered in parallel with later work.
    pub queries: Vec<Query>,
    /// Commands of this node's clients that appeared in the order again after they were, or may have been, executed.
    /// The store has no answer for them. A client that is still waiting, because the first execution came with a
    /// snapshot, cannot learn the outcome.
    pub unanswered: Vec<Ticket>,
    /// The index executed so far, if anything was executed.
    pub applied: Option<Index>,
    /// The outcome of each proposal, in order, if clients count votes.
    pub outcomes: Vec<(RequestId, Outcome)>,
    /// What the store knows about the requests that were looked up, if any.
    pub recalled: Vec<(RequestId, Recall)>,
    /// The index and digest of a checkpoint. Pass `archive` to the archive before telling the protocol, which may ask
    /// to save the state next.
    pub checkpointed: Option<(Index, Digest)>,
    /// Work for the archive: states to keep or to discard.
    pub archive: Vec<ArchiveWork>,
    /// A received snapshot that was handled. The store is now at its index or beyond.
    pub installed: Option<Installed>,
    /// The store's changes, if it is [watched](Executor::set_watched).
    pub updates: Vec<Update>,
    /// Whether the caller must queue an [`ExecutorWork::Continue`]. At most one is queued at a time.
    pub unfinished: bool,
}

/// A read and its own copy of the state, so that the store can continue in the meantime.
#[derive(Debug)]
pub struct Query {
    /// Identifies the read.
    pub id: ReadId,
    read: Read,
    store: Store,
}

impl Query {
    /// Executes the read.
    pub fn answer(&self) -> Reply {
        self.store.query(&self.read)
    }
}

/// A read of changes that are no longer among the [recent](consensusctl_kv::Recent) ones, and a copy of the state to read from.
#[derive(Debug)]
pub struct PastChanges {
    keys: KeyRange,
    from: i64,
    store: Store,
}

impl PastChanges {
    /// Reads the changes, up to about `max_bytes`.
    pub fn read(&self, max_bytes: usize) -> Result<Changes, Compacted> {
        self.store.changes(&self.keys, self.from, max_bytes)
    }
}

/// A received snapshot that the executor has handled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installed {
    /// Describes the snapshot.
    pub meta: SnapshotMeta,
    /// Whether it was a repair, which may have taken the store back.
    pub repair: bool,
}

/// The status of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    /// The last slot executed.
    pub applied: Index,
    /// The digest of the state at that slot, if it was requested.
    pub digest: Option<Digest>,
    /// The store's revision.
    pub revision: i64,
    /// The size of all keys and values in bytes, including old revisions.
    pub bytes: u64,
    /// The error for writes that add data, if the store refuses them because of an alarm.
    pub refusal: Option<KvError>,
    /// Whether auth is enabled.
    pub needs_login: bool,
    /// The members as of that slot.
    pub configuration: Arc<Configuration>,
}

/// Executes committed slots, and serves reads at their read point.
#[derive(Debug)]
pub struct Executor {
    store: Store,
    /// Decides who answers clients: this stage, or the protocol once enough nodes agree on an answer.
    fault_model: FaultModel,
    /// Whether a repair took the store back. Slots that were committed before the repair are skipped until the next
    /// slot that the store needs arrives.
    repaired: bool,
    electorate: Electorate,
    /// The origin whose commands are answered here: this node in its current incarnation.
    origin: (NodeId, u64),
    /// The members as of the last slot executed.
    configuration: Arc<Configuration>,
    /// The epoch of the last slot executed.
    epoch: Epoch,
    /// The approximate size of a state's pieces.
    piece_bytes: usize,
    /// Reads that wait for their read point.
    reads: BTreeMap<(Index, ReadId), Read>,
    /// Whether to report changes.
    is_watched: bool,
    /// The checkpoint whose digest is being computed.
    checkpoint: Option<Checkpoint>,
    /// Whether an [`ExecutorWork::Continue`] is queued.
    will_continue: bool,
}

/// The state at a checkpoint, before it has a digest.
#[derive(Debug)]
struct Checkpoint {
    store: Store,
    epoch: Epoch,
    configuration: Arc<Configuration>,
}

/// The members that can find that a lease has expired, and how many of them must.
pub(crate) type Electorate = fn(&Configuration) -> (Vec<NodeId>, usize);

impl Executor {
    pub(crate) fn new(
        store: Store,
        fault_model: FaultModel,
        electorate: Electorate,
        origin: (NodeId, u64),
        configuration: Arc<Configuration>,
        epoch: Epoch,
        piece_bytes: usize,
    ) -> Self {
        Self {
            store,
            fault_model,
            electorate,
            repaired: false,
            origin,
            configuration,
            epoch,
            piece_bytes,
            reads: BTreeMap::new(),
            is_watched: false,
            checkpoint: None,
            will_continue: false,
        }
    }

    /// Starts or stops reporting the changes of each slot. At the start, reports the revision that the changes follow.
    pub fn set_watched(&mut self, is_watched: bool, done: &mut Executed) {
        if is_watched && !self.is_watched {
            done.updates.push(Update::Jump(self.store.revision()));
        }
        self.is_watched = is_watched;
    }

    /// The changes of the selected keys from a revision on, to be read in parallel with later work.
    pub fn past_changes(&self, keys: KeyRange, from: i64) -> PastChanges {
        PastChanges { keys, from, store: self.store.clone() }
    }

    /// Does one piece of work, and appends the results to `done`.
    pub fn handle(&mut self, work: ExecutorWork, done: &mut Executed) {
        match work {
            ExecutorWork::Commit(slots) => self.commit(&slots, done),
            ExecutorWork::Read { id, read, at } if at <= self.store.applied() => self.read(id, read, done),
            ExecutorWork::Read { id, read, at } => {
                self.reads.insert((at, id), read);
            }
            ExecutorWork::Checkpoint(index) => self.checkpoint(index, done),
            ExecutorWork::Continue => self.step(done),
            ExecutorWork::Recall(ids) => {
                done.recalled.extend(ids.into_iter().map(|id| (id, self.store.recall(id))));
            }
            ExecutorWork::Replace { meta, store, repair } => {
                self.replace(Installed { meta, repair }, *store, done);
            }
        }
        if !self.will_continue && (self.checkpoint.is_some() || !self.store.is_settled()) {
            (self.will_continue, done.unfinished) = (true, true);
        }
    }

    /// Does a step of unfinished work. Both kinds advance, so that neither can starve the other.
    fn step(&mut self, done: &mut Executed) {
        self.will_continue = false;
        self.continue_checkpoint(done);
        self.store.settle();
    }

    /// Invariant 4: slots that a snapshot already covers are not executed.
    fn commit(&mut self, slots: &[Committed], done: &mut Executed) {
        let is_watched = self.is_watched;
        for slot in slots {
            let next = self.store.applied().next();
            if self.repaired && slot.index > next {
                continue; // Committed before the repair: it will come again, after the missing slots.
            }
            self.repaired &= slot.index != next;
            let answered = if slot.index < next {
                slot.proposals.iter().map(|proposal| (proposal.id, self.answered(proposal))).collect()
            } else {
                self.epoch = slot.epoch;
                if let Some(configuration) = &slot.configuration {
                    let (members, findings) = (self.electorate)(configuration);
                    self.store.change_members(members, findings);
                    self.configuration = Arc::clone(configuration);
                }
                let mut permissions = self.store.auth_status().version();
                self.store.apply_each(slot, |store, before| {
                    let now = store.auth_status().version();
                    if std::mem::replace(&mut permissions, now) != now && is_watched {
                        done.updates.push(Update::Permissions);
                    }
                    if is_watched && store.revision() > before {
                        report(store, before + 1, &mut done.updates);
                    }
                })
            };
            self.answer(answered, done);
        }
        self.moved(done);
    }

    /// What the store knows about a proposal in a slot that a snapshot already covers.
    fn answered(&self, proposal: &Proposal) -> Answered {
        match self.store.recall(proposal.id) {
            Recall::Executed(outcome) => Answered::Before(outcome),
            Recall::NotExecuted => Answered::Before(Outcome::Forgotten),
        }
    }

    /// Answers this node's own commands in a slot, or reports the outcome of every command to the protocol.
    fn answer(&self, answered: Vec<(RequestId, Answered)>, done: &mut Executed) {
        for (id, answered) in answered {
            match (self.fault_model, answered) {
                (FaultModel::Byzantine, answered) => done.outcomes.push((id, answered.into_outcome())),
                (FaultModel::Crash, _) if (id.origin, id.incarnation) != self.origin => {}
                (FaultModel::Crash, Answered::Now { reply, .. }) => {
                    done.answers.push((Ticket::Command(id), reply));
                }
                (FaultModel::Crash, _) => done.unanswered.push(Ticket::Command(id)),
            }
        }
    }

    /// Reports the index executed so far, and serves the reads whose read point is reached.
    fn moved(&mut self, done: &mut Executed) {
        let applied = self.store.applied();
        done.applied = Some(applied);
        let later = self.reads.split_off(&(applied.next(), ReadId::ZERO));
        for ((_, id), read) in std::mem::replace(&mut self.reads, later) {
            self.read(id, read, done);
        }
    }

    /// Answers a read whose read point is reached. Hands it on as a [`Query`] if it may take a long time.
    fn read(&mut self, id: ReadId, read: Read, done: &mut Executed) {
        if read.op.reads_one_key() {
            done.answers.push((Ticket::Read(id), self.store.query(&read)));
        } else {
            done.queries.push(Query { id, read, store: self.store.clone() });
        }
    }

    fn checkpoint(&mut self, index: Index, done: &mut Executed) {
        let applied = self.store.applied();
        if index < applied || (self.repaired && index > applied) {
            return; // A snapshot from a peer has overtaken it, or taken the store back.
        }
        assert_eq!(index, applied, "a checkpoint is of the last slot executed");
        let store = self.store.clone_for_digest();
        let checkpoint =
            Checkpoint { store, epoch: self.epoch, configuration: Arc::clone(&self.configuration) };
        match self.checkpoint.replace(checkpoint) {
            // Digests do not keep up, so commands have to wait for them.
            Some(previous) => self.finish_checkpoint(previous, done),
            None => self.continue_checkpoint(done),
        }
    }

    fn continue_checkpoint(&mut self, done: &mut Executed) {
        if let Some(checkpoint) = self.checkpoint.take_if(|checkpoint| checkpoint.store.prepare_digest()) {
            self.finish_checkpoint(checkpoint, done);
        }
    }

    fn finish_checkpoint(&self, checkpoint: Checkpoint, done: &mut Executed) {
        let Checkpoint { mut store, epoch, configuration } = checkpoint;
        let frozen = Arc::new(store.freeze_in(self.piece_bytes));
        done.checkpointed = Some((frozen.index(), frozen.digest()));
        done.archive.push(ArchiveWork::Keep(Kept { epoch, configuration, frozen }));
    }

    /// Invariant 4: a snapshot never takes the store back, unless the store is known to be wrong.
    fn replace(&mut self, installed: Installed, store: Store, done: &mut Executed) {
        let Installed { meta, repair } = &installed;
        if *repair {
            self.repaired |= meta.index < self.store.applied();
            done.archive.push(ArchiveWork::Discard);
        }
        if *repair || meta.index > self.store.applied() {
            self.checkpoint = None; // The snapshot has overtaken it, or its state was wrong.
            self.epoch = meta.epoch;
            self.store = store;
            let (members, findings) = (self.electorate)(&meta.configuration);
            self.store.set_members(members, findings);
            self.store.set_client_keys(&meta.configuration.keys);
            self.configuration = Arc::new(meta.configuration.clone());
            if self.is_watched {
                done.updates.extend([Update::Permissions, Update::Jump(self.store.revision())]);
            }
        }
        done.installed = Some(installed);
        self.moved(done);
    }

    /// The status of the store. Computing the digest takes time in proportion to what has changed since the last time.
    pub fn status(&mut self, with_digest: bool) -> StoreStatus {
        StoreStatus {
            applied: self.store.applied(),
            digest: with_digest.then(|| self.store.digest()),
            revision: self.store.revision(),
            bytes: self.store.bytes(),
            refusal: self.store.refusal(),
            needs_login: self.store.auth_status().enabled,
            configuration: Arc::clone(&self.configuration),
        }
    }

    /// The store. A copy can be read in parallel with later work.
    pub fn store(&self) -> &Store {
        &self.store
    }
}

/// Reports the changes from a revision on to the store's watches.
fn report(store: &Store, from: i64, updates: &mut Vec<Update>) {
    if store.changes_exceed(from, MAX_REPORTED) {
        updates.push(Update::Jump(store.revision()));
        return;
    }
    let new = store.changes(&KeyRange::ALL, from, usize::MAX);
    let new = new.expect("a command does not compact its own changes");
    match updates.last_mut() {
        Some(Update::Changes(changes)) => {
            changes.through = new.through;
            changes.changes.extend(new.changes);
        }
        _ => updates.push(Update::Changes(new)),
    }
}
