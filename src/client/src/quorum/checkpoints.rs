//! [`CheckpointStore`]: where a client keeps its trusted checkpoint.

use std::fmt::Debug;
use std::time::SystemTime;

use consensusctl_core::{Configuration, TrustedCheckpoint};

/// Persistent storage for a client's [`TrustedCheckpoint`], the newest membership configuration that the client trusts.
/// The operator can also supply newer checkpoints through this store.
pub trait CheckpointStore: Debug + Send + Sync {
    /// A value that changes whenever [`given`](Self::given) may have changed: for a file, its inode, length and time of
    /// modification. A client asks for the version before it counts replies, so it must be cheap.
    fn version(&self) -> Option<(u64, u64, SystemTime)>;

    /// Reads the checkpoint that the operator has supplied, and the members to ask for a proof of it; `None` if reading
    /// fails.
    fn given(&self) -> Option<(TrustedCheckpoint, Configuration)>;

    /// Remembers a checkpoint that the client has verified, unless a later one is known.
    fn save(&self, verified: TrustedCheckpoint);
}
