//! [`StateMachine`]: what a cluster replicates.
//!
//! A protocol orders commands, and each replica applies them to its own copy of a state machine. The copies stay equal
//! because the state machine is deterministic: it reads no clock, disk or random numbers, and iterates only over
//! ordered collections (Schneider, "Implementing Fault-Tolerant Services Using the State Machine Approach", 1990).
//!
//! There are two ways to write a state machine:
//!
//! - [`SimpleStateMachine`] has two methods. Each snapshot encodes the whole state, so it suits states of a few
//!   megabytes.
//! - [`StateMachine`] has its own snapshot format, and can do work in the background. The key-value store implements
//!   this trait.
//!
//! Neither kind needs to detect duplicates. The engine applies each request at most once, and keeps a [`ClientTable`]
//! for that. The table is replicated, too: with the state machine, it forms the [`State`] that digests and snapshots
//! cover.
//!
//! `snapshot` and this file import each other, because [`StateMachine`] and [`Restore`] name each other's types.

mod clients;
mod context;
mod divergence;
mod hasher;
mod reply_cache;
mod simple;
mod snapshot;
mod summary;

use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
pub use clients::{
    ClientTable, INCARNATION_REPLY_BYTES, MAX_INCARNATIONS, REPLY_WINDOW, REQUEST_WINDOW, TablePart,
    TablePartId, TablePlace,
};
pub use context::Context;
pub use divergence::Divergence;
pub use hasher::Hasher;
pub use reply_cache::{Lookup, ReplyCache, ReplyLimits};
pub use simple::SimpleStateMachine;
pub use snapshot::{MAX_PIECE_BYTES, MAX_SHARED_BYTES, PIECE_BYTES, Restore, RestoreError, Snapshot};
pub use summary::{OperationPurpose, OperationSummary, is_housekeeping};

use crate::{Configuration, Decode, Digest, Encode, FaultModel, Index, Proposal};

/// How much [work](StateMachine::work_of) a server, or a client with its own key, may have on its way through the log.
pub const MAX_WORK: usize = 4096;

/// A deterministic state machine that may be large.
///
/// [`Default`] is the state before the first command. The engine clones the state machine for each checkpoint and each
/// slow query, so a clone should share its data with the original.
pub trait StateMachine: Clone + Debug + Default + Send + Sync + 'static {
    /// A request that may change the state.
    type Command: Sync;
    /// A request that only reads.
    type Query: Debug + Send + 'static;
    /// The result of a command or a query. Replicas compare the encoded replies to commands, and under BFT clients do, too.
    type Reply: Encode + Decode + Clone + Debug + Send + 'static;
    /// Rebuilds a state from the pieces of a [`snapshot`](Self::snapshot).
    type Restore: Restore<Self>;

    /// The version of the snapshot format, which nodes report in their status.
    const SNAPSHOT_FORMAT: u32;

    /// The time between two digests of the consistency check, as a multiple of the time that one takes. By default,
    /// hashing takes less than 1 % of one core.
    const DIGEST_PERIOD_PER_COST: u32 = 128;

    /// Encodes a command into the bytes that [`apply`](Self::apply) receives.
    ///
    /// They must not begin with [`MembershipChange::COMMAND`](crate::MembershipChange::COMMAND), which marks a
    /// membership change.
    fn encode_command(command: &Self::Command) -> Bytes;

    /// Checks that this version of the program understands a committed command, before it is passed to
    /// [`apply`](Self::apply).
    ///
    /// Under a crash fault tolerant protocol, the node stops if the check fails. It cannot skip the command, because
    /// its state would diverge from nodes that run another version and have applied it.
    ///
    /// Under BFT, the command is passed to `apply` regardless, because any client could otherwise stop all replicas by
    /// sending an unknown command.
    fn check_command(_bytes: &Bytes) -> Result<(), UnknownCommand> {
        Ok(())
    }

    /// Whether a committed proposal is authentic, but only a newer version of the program can apply it. The node then
    /// stops, even under BFT. So the result must be `false` for whatever a Byzantine client or replica can propose.
    fn needs_newer_program(&self, _proposal: &Proposal) -> bool {
        false
    }

    /// Applies the command in a committed proposal, and returns the reply.
    ///
    /// This must have a defined effect for arbitrary bytes, and must never panic, because a proposal need not hold a
    /// valid command. It may be an empty [barrier](crate::Output::barrier), a membership change that the protocol has
    /// already carried out, or anything that a Byzantine client has sent.
    fn apply(&mut self, proposal: &Proposal, context: &mut Context<'_>) -> Self::Reply;

    /// Answers a query from the current state.
    fn query(&self, query: &Self::Query) -> Self::Reply;

    /// A collision-resistant hash of the whole state, including its index and its client table.
    fn digest(state: &mut State<Self>) -> Digest;

    /// Whether the reply to this command is no part of history, because the command only reads. The consistency check
    /// then ignores the reply, so that a program may mend a query.
    fn only_reads(_command: &Bytes) -> bool {
        false
    }

    /// The digest that the consistency check compares. It must not cover the stored replies to commands that
    /// [only read](Self::only_reads).
    fn compared_digest(state: &mut State<Self>) -> Digest {
        Self::digest(state)
    }

    /// Takes a snapshot of the state, split into pieces of about `piece_bytes`. Equal states must produce equal pieces.
    fn snapshot(state: &mut State<Self>, piece_bytes: usize) -> Arc<dyn Snapshot>;

    /// Begins to restore a state from the snapshot with the given `index` and `digest`.
    ///
    /// The restored state takes its settings and members from `empty`.
    fn restore(empty: State<Self>, index: Index, digest: Digest) -> Self::Restore;

    /// Tells the state machine the members: before its first slot, and before each slot that changes them.
    fn reconfigure(&mut self, _configuration: &Configuration, _fault_model: FaultModel) {}

    /// Called before the commands of each slot, even if it has none.
    fn begin_slot(&mut self, _index: Index) {}

    /// Called after the commands of each slot.
    fn end_slot(&mut self) {}

    /// Returns the approximate size of the state in bytes, or 0 if it is unknown.
    ///
    /// The engine uses this to notice that the state has shrunk to less than half, so that the log can be shortened
    /// too.
    fn size_hint(&self) -> usize {
        0
    }

    /// Returns the approximate size of a reply in bytes, or 0 if it is unknown.
    ///
    /// The engine uses this to send large replies at once, instead of collecting those of many slots.
    fn reply_size_hint(_reply: &Self::Reply) -> usize {
        0
    }

    /// Whether a query may take long. A slow query is answered from a clone, on another thread.
    fn is_slow(_query: &Self::Query) -> bool {
        false
    }

    /// The work of an encoded command in `state`, or the most in any state if that is `None`. One unit is an operation on
    /// a single key, and a cheap command has 0. Must be quick itself.
    ///
    /// Under BFT, replicas delay the requests of a client that has [`MAX_WORK`] in progress.
    fn work_of(_state: Option<&Self>, _command: &Bytes) -> usize {
        0
    }

    /// Whether [`do_background_work`](Self::do_background_work) has something to do.
    fn has_background_work(&self) -> bool {
        false
    }

    /// Does a few milliseconds of work that changes no reply and no digest, so that each replica can do it when it has
    /// time.
    fn do_background_work(&mut self) {}

    /// Clones the state machine in order to compute the clone's digest. A state machine that caches hashes can update
    /// them before cloning, so that both copies benefit.
    #[must_use]
    fn clone_for_digest(&mut self) -> Self {
        self.clone()
    }

    /// Does a few milliseconds of hashing in advance, to speed up the next call of [`digest`](Self::digest).
    ///
    /// Returns `true` once so little work is left that `digest` will be quick.
    fn prepare_digest(&self) -> bool {
        true
    }

    /// Whether the data still matches the hashes that the state machine has cached for it. A memory error would not
    /// show in a [`digest`](Self::digest) that relies on such hashes. This is called once an hour, on a clone.
    fn is_intact(&self) -> bool {
        true
    }

    /// Names a field in which this state machine differs from `other`; `None` if no difference is known.
    ///
    /// The simulator uses this method to judge digests and snapshots, so the method must use neither. Compare derived
    /// indexes too, and leave out caches. Destructure `self` without `..`, so that a new field cannot be forgotten.
    fn differing_field(&self, _other: &Self) -> Option<&'static str> {
        None
    }

    /// Describes the bytes of a command in a line, for traces; `None` if they are not one.
    fn describe_command(_bytes: Bytes) -> Option<OperationSummary> {
        None
    }

    /// Describes a query in a line, for traces.
    fn describe_query(query: &Self::Query) -> OperationSummary {
        OperationSummary::new(format!("{query:?}"))
    }
}

/// A command that the state machine cannot decode. It was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the state machine cannot decode the command")]
pub struct UnknownCommand;

/// The whole replicated state. It dereferences to its state machine.
#[derive(Clone, Debug, Default)]
pub struct State<M> {
    /// The index of the last slot that was applied.
    pub applied: Index,
    /// The requests that were applied.
    pub clients: ClientTable,
    /// The state machine, after the commands of all applied slots.
    pub machine: M,
}

impl<M: StateMachine> State<M> {
    /// The state of a cluster with these members before its first slot.
    pub fn new(mut machine: M, configuration: &Configuration, fault_model: FaultModel) -> Self {
        machine.reconfigure(configuration, fault_model);
        let mut clients = ClientTable::new(fault_model);
        clients.set_keys(&configuration.keys);
        Self { applied: Index::ZERO, clients, machine }
    }

    /// The digest of the state: see [`StateMachine::digest`].
    pub fn digest(&mut self) -> Digest {
        M::digest(self)
    }

    /// Clones the state in order to compute the clone's digest: see [`StateMachine::clone_for_digest`].
    #[must_use]
    pub fn copy_for_digest(&mut self) -> Self {
        // The table caches its digests, which a clone would otherwise compute again and again.
        self.clients.digests();
        Self {
            applied: self.applied,
            clients: self.clients.clone(),
            machine: self.machine.clone_for_digest(),
        }
    }

    /// Names a field in which this state differs from `other`: see [`StateMachine::differing_field`].
    pub fn differing_field(&self, other: &Self) -> Option<&'static str> {
        let Self { applied, clients, machine } = self;
        if *applied != other.applied {
            return Some("applied");
        }
        machine.differing_field(&other.machine).or_else(|| (*clients != other.clients).then_some("clients"))
    }

    /// Takes a snapshot with the default piece size: see [`StateMachine::snapshot`].
    pub fn snapshot(&mut self) -> Arc<dyn Snapshot> {
        M::snapshot(self, PIECE_BYTES)
    }
}

impl<M> Deref for State<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.machine
    }
}

impl<M> DerefMut for State<M> {
    fn deref_mut(&mut self) -> &mut M {
        &mut self.machine
    }
}

/// Follows the state machine of one replica, for example to feed watches. An observer is not replicated, and runs on
/// the thread that applies commands, so it must not block.
pub trait Observer<M: StateMachine> {
    /// Called when the replica has started. `_last` is the last index in its log. Slots up to that index may already
    /// have been applied before the restart.
    fn on_recovered(&mut self, _last: Index) {}

    /// A command in the slot `_index` has got this reply.
    fn on_reply(&mut self, _index: Index, _proposal: &Proposal, _reply: &M::Reply) {}

    /// A command was applied.
    fn on_applied(&mut self, _machine: &M) {}

    /// A snapshot has replaced the state.
    fn on_replaced(&mut self, _machine: &M) {}

    /// A batch of work is done, and its replies are about to leave.
    fn on_idle(&mut self, _machine: &M) {}
}

impl<M: StateMachine> Observer<M> for () {}
