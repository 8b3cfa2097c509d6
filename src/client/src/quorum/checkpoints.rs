//! [`CheckpointStore`]: where a client keeps its trusted checkpoint.

use std::fmt::Debug;
use std::time::SystemTime;

use consensusctl_core::{Configuration, TrustedCheckpoint};

/// Keeps the [`TrustedCheckpoint`] of a client beyond the end of its process, and brings it the operator's later ones.
pub trait CheckpointStore: Debug + Send + Sync {
    /// Differs whenever [`given`](Self::given) may: for a file, its inode, length and time of modification. A client
    /// asks for it before it counts replies, so it must be cheap.
    fn version(&self) -> Option<(u64, u64, SystemTime)>;

    /// The operator's checkpoint, and the members that may be able to prove it, if they can be read.
    fn given(&self) -> Option<(TrustedCheckpoint, Configuration)>;

    /// Remembers a checkpoint that the client has verified, unless a later one is known.
    fn save(&self, verified: TrustedCheckpoint);
}
