//! Snapshots of the replicated state, as protocols name and transfer them.

use bytes::Bytes;

use crate::{Configuration, Decode, Digest, Encode, Epoch, Index, NodeId};

/// Selects the checkpoint states that can be dropped from memory: all states below an index, with some exceptions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Release {
    /// The index below which checkpoint states can be dropped from memory, unless they are listed in `except`.
    pub below: Index,
    /// The indices of checkpoint states that are kept despite being lower than `below`, because peers are fetching
    /// them.
    pub except: Vec<Index>,
}

impl Release {
    /// Releases all states below an index.
    pub const fn below(below: Index) -> Self {
        Self { below, except: Vec::new() }
    }

    /// Whether the checkpoint state at `index` is kept rather than released.
    pub fn keeps(&self, index: Index) -> bool {
        index >= self.below || self.except.contains(&index)
    }
}

/// Describes a snapshot, without its content.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotMeta {
    /// The last index whose execution the snapshot includes.
    pub index: Index,
    /// The epoch of the last slot that the snapshot includes.
    pub epoch: Epoch,
    /// The members of the cluster as of the snapshot's index.
    pub configuration: Configuration,
    /// The digest of the state.
    pub digest: Digest,
    /// The number of pieces. Piece 0 is the manifest, against which all others are checked.
    pub pieces: u32,
}

/// A request to read a piece, to send it to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceRequest {
    /// The peer that the piece is for. Returned with the piece.
    pub to: NodeId,
    /// The index of the snapshot to read. This must be a checkpoint state that is still in memory, or the snapshot that
    /// is currently saved on disk.
    pub index: Index,
    /// The number of the piece. Piece 0 is the manifest.
    pub number: u32,
    /// Identifies the parts of the snapshot that the peer already has; empty if it has none.
    pub shared: Bytes,
}

/// A piece of a snapshot, on its way to or from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPiece {
    /// The peer that the piece is for, or that sent it.
    pub peer: NodeId,
    /// The snapshot that the piece belongs to.
    pub meta: SnapshotMeta,
    /// The number of the piece. Piece 0 is the manifest.
    pub number: u32,
    /// The content of the piece. `None` means that the requested snapshot no longer exists: request a newer one.
    pub data: Option<Bytes>,
}

/// A piece of a peer's snapshot to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Install {
    /// The piece, which is not yet verified against the digest.
    pub piece: SnapshotPiece,
    /// Whether to install the snapshot even if the local state is newer. Set when the local state is known to be
    /// corrupt.
    pub repair: bool,
}

/// What to do with a snapshot of which some pieces are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredAction {
    /// Compare the snapshot that is being received with this replica's current state.
    ///
    /// The sender can then omit the parts that the replica already has.
    Compare,
    /// Discard the stored pieces.
    Abandon,
}

/// The progress of a snapshot that is being received.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum InstallProgress {
    /// All pieces below `next` of the snapshot at `index` are stored.
    Stored { index: Index, next: u32 },
    /// The answer to [`StoredAction::Compare`]: the snapshot at `index` shares these `parts` with this
    /// replica's state.
    Shared { index: Index, parts: Bytes },
    /// The snapshot is complete, verified and durable, and has replaced the replicated state.
    Done(SnapshotMeta),
    /// The snapshot at `index` could not be stored or does not match its digest. The received pieces are discarded.
    Failed { index: Index, cause: InstallFailure, why: String },
}

/// Why a received snapshot was not installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallFailure {
    /// The pieces do not form the state that the snapshot's digest names.
    InvalidState,
    /// This replica lacks a resource such as disk space, or the snapshot is outdated here. The sender is not to blame.
    Local,
}
