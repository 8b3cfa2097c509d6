//! Snapshots of a state in pieces, and restoring a state from them.

use std::fmt::Debug;

use bytes::Bytes;

use super::State;
use crate::{DecodeError, Digest, Index};

/// The approximate size of a snapshot piece, in bytes: large enough to transfer a large state in few round trips, and
/// small enough for a message.
pub const PIECE_BYTES: usize = 1024 * 1024;

/// The maximum size of a snapshot piece, in bytes. A piece can exceed [`PIECE_BYTES`] if it holds an item that cannot
/// be split, such as a very large value.
pub const MAX_PIECE_BYTES: usize = 12 * 1024 * 1024;

/// The maximum size of what [`Snapshot::shared_with`] returns.
pub const MAX_SHARED_BYTES: usize = 512;

/// An immutable copy of a [`State`], divided into pieces.
///
/// Another thread can save or send the pieces while the replica keeps executing commands.
pub trait Snapshot: Debug + Send + Sync {
    /// The last slot that the state includes.
    fn index(&self) -> Index;

    /// The [digest](super::StateMachine::digest) of the state.
    fn digest(&self) -> Digest;

    /// The number of pieces, at least one.
    fn pieces(&self) -> u32;

    /// Returns a piece of at most [`MAX_PIECE_BYTES`]; `None` if it does not exist.
    fn piece(&self, number: u32) -> Option<Bytes>;

    /// Compares this snapshot with another snapshot, given that snapshot's `manifest` (its piece 0).
    ///
    /// Returns an encoding of the parts that both have in common, in at most [`MAX_SHARED_BYTES`]. A replica need not
    /// fetch these parts (TOCS §5.3.2).
    fn shared_with(&self, _manifest: Bytes) -> Bytes {
        Bytes::new()
    }

    /// Like [`piece`](Self::piece), but may omit the parts that the receiving peer already has. `shared` is the peer's
    /// result of [`shared_with`](Self::shared_with).
    fn piece_without(&self, number: u32, _shared: &[u8]) -> Option<Bytes> {
        self.piece(number)
    }

    /// Restores the parts that a peer's [`piece_without`](Self::piece_without) has omitted, by copying them from this
    /// snapshot. The result must still be verified.
    fn complete(&self, piece: Bytes) -> Bytes {
        piece
    }
}

/// Builds a state from the pieces of a snapshot, which come in order, but may come from a Byzantine replica. Each piece
/// must be checked before it has any effect, against the digest of the state or a digest in an earlier piece. Each
/// piece after the first must add something that was missing: otherwise, a peer could send correct pieces forever.
pub trait Restore<M>: Debug + Send {
    /// A piece that was decoded and hashed, but not checked.
    type Piece: Send;

    /// Decodes and hashes a piece. This work needs none of the other pieces, so several threads can share it. `empty`
    /// is the state with which the restore has begun.
    fn decode(empty: &State<M>, number: u32, piece: Bytes) -> Self::Piece;

    /// Adds the next piece. An error changes nothing, and the piece may be fetched from another source.
    fn add_decoded(&mut self, piece: Self::Piece) -> Result<(), RestoreError>;

    /// Returns the state after all pieces were added.
    fn finish(self) -> Result<State<M>, RestoreError>;

    /// The empty state that [`add`](Self::add) passes to [`decode`](Self::decode).
    fn empty(&self) -> &State<M>;

    /// Decodes and adds the next piece.
    fn add(&mut self, number: u32, piece: Bytes) -> Result<(), RestoreError> {
        self.add_decoded(Self::decode(self.empty(), number, piece))
    }
}

/// Why a piece is refused, or the snapshot cannot be completed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum RestoreError {
    /// The first piece was not the manifest.
    #[error("piece {piece} came before the manifest (piece 0)")]
    NoManifest { piece: u32 },
    /// The manifest describes the state `found` instead of the snapshot's, `expected`.
    #[error(
        "the manifest describes state {found} at index {found_index}, not {expected} at index {expected_index}"
    )]
    WrongManifest { found: Digest, found_index: Index, expected: Digest, expected_index: Index },
    /// Another version of this program wrote the snapshot.
    #[error(
        "the snapshot has format {found}, but this version reads format {expected}: run the version that wrote it, or \
         start a new cluster and copy the keys to it"
    )]
    OtherFormat { found: u32, expected: u32 },
    /// A piece cannot be decoded.
    #[error("piece {piece} cannot be decoded: {error}")]
    Malformed { piece: u32, error: DecodeError },
    /// A piece does not match the digests in the earlier pieces.
    #[error("piece {piece} does not match the manifest and the pieces before it")]
    WrongPiece { piece: u32 },
    /// A piece arrived after the snapshot was already complete.
    #[error("unexpected piece {piece}: the snapshot is already complete")]
    AlreadyComplete { piece: u32 },
    /// Pieces are missing: at least this number of `parts`.
    #[error("the snapshot is incomplete (missing parts: {parts})")]
    Incomplete { parts: usize },
    /// All parts match the manifest, but the restored state has the wrong digest, `found`. This means that the manifest
    /// and the expected digest were both forged.
    #[error(
        "the parts of the snapshot form state {found}, not {expected}: they are not where the manifest says"
    )]
    Inconsistent { found: Digest, expected: Digest },
}

/// Fails unless `value` is greater than `last`, the previous number in a list that is being decoded.
///
/// This rules out duplicates. A duplicate would overwrite an earlier entry, so the decoded value would no longer match
/// the digest of its encoding.
pub(super) fn ascending(what: &'static str, value: u64, last: Option<u64>) -> Result<(), DecodeError> {
    if last.is_some_and(|last| value <= last) { Err(DecodeError::Invalid { what, value }) } else { Ok(()) }
}
