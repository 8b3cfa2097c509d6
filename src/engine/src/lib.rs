//! One synchronous replica: a protocol, its log, a state machine, its snapshots, and the requests in progress.
//!
//! The engine consists of four **stages**. Each is a plain struct that takes work and returns results. None owns a
//! thread, a clock or a socket, and none calls another. A **loop** around each stage decides which input comes next,
//! and where each result goes: [`CoreLoop`], [`LogLoop`] with [`SegmentLoop`], [`ApplyLoop`] and [`SnapshotLoop`]. The
//! real node (`consensusctl-node`) drives each loop from a task or thread, the simulator (`consensusctl-sim`) from one
//! thread with a virtual clock. So the simulator runs the same code as production.
//!
//! Every stage can be driven by hand. At the centre of the executor is [`apply_slot`], which applies a request once,
//! however often it was ordered:
//!
//! ```
//! use consensusctl_core::{Committed, Configuration, Decode, Encode, Epoch, FaultModel, Index, NodeId, Proposal};
//! use consensusctl_core::{RequestId, SimpleStateMachine, State, StateMachine, WallTime};
//! use consensusctl_engine::{ApplyResult, apply_slot};
//! # #[derive(Clone, Debug, Default, Encode, Decode)]
//! # struct Counter(u64);
//! # impl SimpleStateMachine for Counter {
//! #     type Command = u64;
//! #     type Query = ();
//! #     type Reply = u64;
//! #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
//! #     fn query(&self, (): &()) -> u64 { self.0 }
//! # }
//!
//! let mut state = State::new(Counter(0), &Configuration::default(), FaultModel::Crash);
//! let id = RequestId { origin: NodeId(1), incarnation: 1, counter: 1 };
//! let add = Proposal { id, time: WallTime(0), command: Counter::encode_command(&5) };
//! let slot = Committed { index: Index(1), epoch: Epoch(1), proposals: vec![add.clone(), add], configuration: None };
//! let results = apply_slot(&mut state, &slot, FaultModel::Crash, &mut ());
//! assert!(matches!(results[..], [(_, ApplyResult::Now(Ok(5))), (_, ApplyResult::Before(_))]));
//! ```
//!
//! [`open`] recovers all four stages from a data directory:
//!
//! ```text
//!            messages, commands, reads, timeouts
//!                           │
//!                  ┌────────▼────────┐  messages, when the log allows; rejections
//!         ┌───────►│    Sequencer    ├──────────────────────────────────────────►
//!         │        │  (the protocol) │
//!         │        └─┬──────┬──────┬─┘
//!         │  records │      │      │ pieces to read and to store
//!         │  ┌───────▼┐     │    ┌─▼───────┐
//!         │  │ Logger │     │    │Snapshot-│ snapshots on disk
//!         │  └───────┬┘     │    │  Store  │
//!         │          │      │    └─▲─────┬─┘
//!         │  durable │      │      │     │ restored state
//!         │          │  ┌───▼──────┴──┐  │
//!         │          │  │  Executor   │◄─┘
//!         │          │  │ (the state) ├──────────────────────────────────────────►
//!         │          │  └───┬─────────┘  answers
//!         └──────────┴──────┘ applied with outcomes, request statuses, checkpointed
//! ```
//!
//! * [`Sequencer`] owns the protocol. It makes no decisions itself: it encodes records, holds back each message until
//!   the log is durable up to the record that the message depends on, and passes on everything else.
//! * [`Logger`] owns the log. Everything that is waiting becomes one batch with one sync. Its [`RecordReader`] reads
//!   records back for peers that are behind.
//! * [`Executor`] owns the state machine. It executes committed slots, answers the clients of this node, and serves
//!   reads at their read point. It returns a read that may take a long time as a [`Query`] with a clone of the state,
//!   so that the read does not block other work. Under BFT
//!   ([`FaultModel::Byzantine`](consensusctl_core::FaultModel::Byzantine)), it answers no commands itself: it reports
//!   every outcome to the protocol, and the sequencer returns the answer once enough nodes agree on it.
//! * [`SnapshotStore`] owns the snapshots: the states kept in memory from checkpoint to release, the states saved to
//!   disk, and the snapshots being received.
//!
//! Beside the stages, the [`ConsistencyChecker`] compares what the executor computes with what it has computed before a
//! restart, and with what the peers compute.
//!
//! The engine is generic over the [`Protocol`](consensusctl_core::Protocol) and the
//! [`StateMachine`](consensusctl_core::StateMachine). It applies each request at most once ([`apply_slot`]).
//!
//! # Decisions around the replica
//!
//! Links, voting clients and the operator pass the time and each event to one of these types, and carry out the actions that
//! it returns. The simulator calls the same types.
//!
//! | type | decides |
//! |---|---|
//! | [`QuorumCalls`], [`Incarnations`] | what a client with a key sends, in which incarnation, and which members it trusts |
//! | [`AssembledNode`] | how a node starts, from its disk and its settings |
//! | [`Founding`] | whether an empty node may found a cluster, and an older copy go on |
//! | [`AddressBook`], [`MemberTracker`], [`Removals`] | whom a node calls, whom it cuts off, and when it ends because it was removed |
//! | [`Handshake`], [`Markers`], [`MarkerKeeper`], [`Commits`] | whom a node accepts, and whether its own data is an older copy |
//! | [`DesiredMembers`], [`RequestedChange`] | under crash faults, which membership change the operator requests, and when it is complete |
//! | [`MemberSearch`], [`CurrentMembers`] | under BFT, whom the operator takes for the members, and which change to sign |
//!
//! # Invariants
//!
//! 1. No message leaves before the log is durable up to its `after` (checked where messages are released).
//! 2. The protocol gets [`Input::Durable`](consensusctl_core::Input::Durable) only for records whose sync has returned.
//! 3. Records are numbered without gaps, and so are committed slots.
//! 4. The executor never executes a slot twice and never goes back, even when a snapshot replaces its state. The only
//!    exception is a repair ([`Install::repair`](consensusctl_core::Install)): a state that was found to be wrong is
//!    replaced by an older, correct state, and the slots after it are executed again.
//! 5. The log deletes nothing that the newest durable snapshot does not cover: records that the protocol no longer
//!    needs are deleted only once the records of the same output are durable.

mod attestation;
mod backup;
mod consistency;
mod dedup;
mod executor;
mod leaderless;
mod links;
mod logger;
mod loops;
mod membership;
mod recovery;
mod salvage;
mod sequencer;
mod snapshot_store;
mod unknown_commands;
mod verify;
mod voting;

pub use attestation::Attestation;
pub use backup::{
    Backup, BackupCopy, BackupError, BackupHeader, BackupOrigin, Convert, backup_parts, write_attestation,
    write_backup,
};
pub use consistency::{CHECK_INTERVAL, ConsistencyChecker, ReplayError, Results, Round, SampleRequest};
pub use dedup::{ApplyResult, apply_slot};
pub use executor::{Executed, Executor, ExecutorWork, Installed, Query};
pub use links::address_book::AddressBook;
pub use links::assembly::{AssembledNode, AssemblyError, HostSetup, Peering, assemble};
pub use links::founding::{FoundersChanged, Founding, Launch, Objection};
pub use links::handshake::{Greeting, Handshake, HandshakeError, HandshakeSetup};
pub use links::marker_keeper::MarkerKeeper;
pub use links::markers::{Commits, Markers};
pub use links::member_tracker::{LinkChanges, MemberTracker};
pub use links::removals::Removals;
pub use logger::{LogWork, Logged, Logger, RecordReader};
pub use loops::apply::{ApplyLoop, ApplyOutput};
pub use loops::calls::{ClientCall, ReplyChannel, RequestIds};
pub use loops::core::{CoreInput, CoreLoop, CoreOutput};
pub use loops::log::{LogJob, LogLoop, SegmentJob, SegmentLoop};
pub use loops::snapshots::{SnapshotLoop, SnapshotOutput};
pub use membership::desired::{DesiredMembers, InvalidEdit};
pub use membership::requested_change::{RequestStep, RequestedChange};
pub use membership::signed_change::{
    ChangeStep, CurrentMembers, ListedNodes, MemberSearch, NodeClaim, vouched,
};
pub use recovery::{EngineConfig, OpenError, Opened, Recovery, open};
pub use salvage::{Execute, Remnant, Salvage, SalvageReport, Survivor, salvage, salvage_with};
pub use sequencer::{Effects, Event, Sequencer, StepObserver};
pub use snapshot_store::{KeptState, SnapshotResult, SnapshotStore, SnapshotWork};
pub use unknown_commands::{UndecodableSlot, check_slot};
pub use verify::verify_contents;
pub use voting::calls::{ClientHost, QuorumCalls, QuorumError, QuorumOutput, Witnesses};
pub use voting::incarnations::Incarnations;

#[cfg(test)]
mod tests;
