//! [`CheckpointStore`]: where a client keeps its trusted checkpoint.

use std::fmt::Debug;

use crate::consensus::TrustedCheckpoint;

/// Keeps the [`TrustedCheckpoint`] of a client beyond the end of its process. It is used only when the members change, and
/// once a second while the client cannot follow them.
pub trait CheckpointStore: Debug + Send + Sync {
    /// The checkpoint that the operator has given the client by now, if it can be read.
    fn given(&self) -> Option<TrustedCheckpoint>;

    /// Remembers a checkpoint that the client has verified, unless a later one is known.
    fn save(&self, verified: TrustedCheckpoint);
}
