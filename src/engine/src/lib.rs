//! One replica, synchronous: a protocol, its log, its store, its snapshots, and the clients waiting for answers.
//!
//! The engine consists of four **stages**. Each is a plain struct that takes work and returns results. None owns a
//! thread, a clock or a socket, and none calls another. The caller passes the results on: the real node
//! ([`consensusctl_node`]) uses a task or thread for each stage, the simulator ([`consensusctl_sim`]) one thread and a virtual
//! clock. So the simulator runs the same code as production.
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
//!         │  │ Logger │     │    │ Archive │ snapshots on disk
//!         │  └───────┬┘     │    └─▲─────┬─┘
//!         │  durable │      │      │     │ restored store
//!         │          │  ┌───▼──────┴──┐  │
//!         │          │  │  Executor   │◄─┘
//!         │          │  │ (the store) ├──────────────────────────────────────────►
//!         │          │  └───┬─────────┘  answers
//!         └──────────┴──────┘ applied with outcomes, recalled, checkpointed
//! ```
//!
//! * [`Sequencer`] owns the protocol. It makes no decisions itself: it encodes records, holds back each message until
//!   the log is durable up to the record that the message depends on, and passes on everything else.
//! * [`Logger`] owns the log. Everything that is waiting becomes one batch with one sync.
//! * [`Executor`] owns the store. It executes committed slots, answers the clients of this node, and serves reads at
//!   their read point. It returns a read that may take a long time as a [`Query`] with a clone of the store, so that
//!   the read does not block other work. Where clients count votes
//!   ([`FaultModel::Byzantine`](consensusctl_core::FaultModel::Byzantine)), it answers no commands itself: it reports every outcome
//!   to the protocol, and the sequencer returns the answer once enough nodes agree on it.
//! * [`SnapshotStore`] owns the snapshots: the states kept in memory from checkpoint to release, the states saved to disk,
//!   and the snapshots being received.
//!
//! The engine is generic over the [`Protocol`](consensusctl_core::Protocol) and the
//! [`StateMachine`](consensusctl_core::StateMachine), which this crate's comments also call the store. It applies each request
//! at most once ([`apply_slot`]).
//!
//! # Invariants
//!
//! 1. No message leaves before the log is durable up to its `after` (checked where messages are released).
//! 2. The protocol gets [`Input::Durable`](consensusctl_core::Input::Durable) only for records whose sync has returned.
//! 3. Records are numbered without gaps, and so are committed slots.
//! 4. The executor never executes a slot twice and never goes back, even when a snapshot replaces its store. The only
//!    exception is a repair ([`Install::repair`](consensusctl_core::Install)): a store that was found to be wrong is
//!    replaced by an older, correct state, and the slots after it are executed again.
//! 5. The log deletes nothing that the newest durable snapshot does not cover: records that the protocol no longer
//!    needs are deleted only once the records of the same output are durable.

mod attestation;
mod backup;
mod dedup;
mod executor;
mod logger;
mod recovery;
mod salvage;
mod sequencer;
mod snapshot_store;
pub mod telemetry;

pub use attestation::Attestation;
pub use backup::{Backup, BackupError, BackupOrigin, backup_parts, write_attestation, write_backup};
use consensusctl_core::{ReadId, RequestId};
pub use dedup::{ApplyResult, apply_slot};
pub use executor::{Executed, Executor, ExecutorWork, Installed, Query};
pub use logger::{LogWork, Logged, Logger};
pub use recovery::{EngineConfig, OpenError, Opened, Recovery, open};
pub use salvage::{Salvage, SalvageReport, Survivor, salvage};
pub use sequencer::{Effects, Event, Sequencer};
pub use snapshot_store::{KeptState, SnapshotResult, SnapshotStore, SnapshotWork};

/// Identifies a client request that is waiting for an answer at this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Ticket {
    /// A command.
    Command(RequestId),
    /// A read.
    Read(ReadId),
}

#[cfg(test)]
mod tests;
