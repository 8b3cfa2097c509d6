//! [`CheckpointStore`]: where a client keeps its trusted checkpoint.

use std::fmt::Debug;
use std::time::SystemTime;

use consensusctl_core::{Configuration, TrustedCheckpoint};

/// Persistent storage for a client's [`TrustedCheckpoint`], the newest membership configuration that the client trusts.
/// The operator can also supply newer checkpoints through this store.
pub trait CheckpointStore: Debug + Send + Sync {
    /// Returns a value that changes whenever the result of [`given`](Self::given) may have changed.
    ///
    /// For a file, this is its inode, length and modification time. The method must be cheap, because the client calls
    /// it each time before it counts replies or passes on a watch's changes.
    fn version(&self) -> Option<(u64, u64, SystemTime)>;

    /// Reads the checkpoint that the operator has supplied, and the members to ask for a proof of it; `None` if reading
    /// fails.
    fn given(&self) -> Option<(TrustedCheckpoint, Configuration)>;

    /// Remembers a checkpoint that the client has verified, unless a later one is known.
    fn save(&self, verified: TrustedCheckpoint);
}
