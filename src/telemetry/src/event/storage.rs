//! What a node's log, state machine and snapshots do. Only the simulator reports most of these facts.

use std::fmt;

use consensusctl_core::text::joined;
use consensusctl_core::{Index, Lsn};
use serde::{Deserialize, Serialize};

use super::place::Place;
use super::requests::RequestName;

/// Something that happens to a node's log on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum DiskFact {
    /// The protocol appends a record to the log.
    Written { record: Lsn, summary: String },
    /// A sync has made the log durable up to a record. Only real nodes measure how long the sync took.
    Synced { up_to: Lsn, took_us: Option<u64> },
    /// The protocol learns that the log is durable up to a record.
    SyncReported { up_to: Lsn },
    /// A number of records were read back for a peer that is behind.
    RecordsRead { peer: Place, peer_lies: bool, records: usize },
    /// The disk is no longer slow or full.
    KeepsUp,
    /// Records arrive faster than the disk writes them.
    Slow,
    /// The log cannot grow, because of a shortage of space or of another resource.
    Full { shortage: String },
}

impl fmt::Display for DiskFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Written { record, summary } => write!(f, "writes {record}: {summary}"),
            Self::Synced { up_to, took_us: Some(took_us) } => {
                write!(f, "record {up_to} is durable; the sync took {:.2} ms", *took_us as f64 / 1e3)
            }
            Self::Synced { up_to, took_us: None } => write!(f, "durable up to {up_to}"),
            Self::SyncReported { up_to } => write!(f, "learns that record {up_to} is durable"),
            Self::RecordsRead { peer, peer_lies, records } => {
                write!(f, "read records for {}: {records}", peer.marked(*peer_lies))
            }
            Self::KeepsUp => f.write_str("the disk has space and keeps up"),
            Self::Slow => f.write_str("the disk does not keep up"),
            Self::Full { shortage } => f.write_str(shortage),
        }
    }
}

/// Progress in committing and executing log slots. `unit` is the protocol's term for a position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum StoreFact {
    /// A node learns that the inclusive range `slots` is committed. Only real nodes report this, not simulated ones.
    Committed { slots: (u64, u64), unit: String },
    /// A simulated node learns that a range of slots is decided, and lists the ids of their commands.
    CommandsCommitted { slots: (u64, u64), commands: Vec<String>, unit: String },
    /// A node learns that `request`, from one of its own clients, was assigned the log position `index`.
    Ordered { request: RequestName, index: Index, unit: String },
    /// The state machine has executed everything up to a slot.
    Executed { up_to: Index, unit: String },
    /// The protocol learns that everything up to a slot is executed.
    ExecutionReported { up_to: Index },
    /// The protocol learns whether the commands with these ids were executed.
    StatusesReported { commands: Vec<String> },
}

impl fmt::Display for StoreFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Committed { slots: (first, last), unit } if first == last => {
                write!(f, "{unit} {first} committed")
            }
            Self::Committed { slots: (first, last), unit } => write!(f, "{unit} {first}–{last} committed"),
            Self::CommandsCommitted { slots: (first, last), commands, unit } => {
                write!(f, "commits {unit} {first} to {last}: {}", commands.join(" "))
            }
            Self::Ordered { request, index, unit } => write!(f, "{request} has {unit} {index}"),
            Self::Executed { up_to, unit } => write!(f, "executed up to {unit} {up_to}"),
            Self::ExecutionReported { up_to } => write!(f, "executed up to {up_to}"),
            Self::StatusesReported { commands } => {
                write!(f, "learns what the store knows about commands {}", joined(commands))
            }
        }
    }
}

/// Something that happens to a checkpoint or a snapshot. `index` is the last slot that the state includes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum SnapshotFact {
    /// The node has computed the digest of its state.
    Checkpointed { index: Index, digest: String },
    /// The node's own snapshot has become durable.
    Saved { index: Index },
    /// The protocol learns that a snapshot is durable.
    SaveReported { index: Index },
    /// The protocol learns the size of the node's snapshot.
    SizeReported { bytes: usize },
    /// A piece of a snapshot was read for a peer.
    PieceRead { index: Index, piece: u32 },
    /// The node has stored the pieces of a peer's snapshot that come before `next`.
    PiecesStored { index: Index, next: u32 },
    /// The node has found out which parts of a peer's snapshot it already has.
    Compared { index: Index },
    /// The node has all pieces of a peer's snapshot.
    Received { index: Index },
    /// A peer's snapshot has replaced the node's older state.
    Installed { index: Index },
    /// A peer's snapshot has replaced the node's damaged state.
    Repaired { index: Index },
    /// The node cannot use a peer's snapshot.
    InstallFailed { index: Index, reason: String },
}

impl fmt::Display for SnapshotFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Checkpointed { index, digest } => write!(f, "checkpoint of index {index}: {digest}"),
            Self::Saved { index } => write!(f, "snapshot of index {index} is durable"),
            Self::SaveReported { index } => write!(f, "learns that the snapshot of index {index} is durable"),
            Self::SizeReported { bytes } => write!(f, "learns that its snapshot has {bytes} bytes"),
            Self::PieceRead { index, piece } => write!(f, "read piece {piece} of snapshot {index}"),
            Self::PiecesStored { index, next } => write!(f, "stored snapshot {index} up to piece {next}"),
            Self::Compared { index } => write!(f, "compared its state with snapshot {index}"),
            Self::Received { index } => write!(f, "received the snapshot of index {index}"),
            Self::Installed { index } => write!(f, "installed the snapshot of index {index}"),
            Self::Repaired { index } => {
                write!(f, "installed the snapshot of index {index}, to repair the store")
            }
            Self::InstallFailed { index, reason } => write!(f, "cannot install snapshot {index}: {reason}"),
        }
    }
}
