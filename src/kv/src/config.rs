//! [`StoreConfig`]: the settings that all stores of a cluster share.

use std::sync::Arc;

use consensusctl_core::NodeId;

use crate::session::MAX_SESSIONS;

/// How much work a step of a compaction usually does: a few milliseconds.
pub const COMPACTION_STEP: usize = 10_000;

/// The settings that must be the same for all stores of a cluster, because the state depends on them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// The replicas, in ascending order: at most 64. Only they can ask for [maintenance](crate::Maintenance).
    pub members: Arc<[NodeId]>,
    /// How many of them must have reported that a lease has expired before it ends. This is one more than the number of
    /// Byzantine replicas tolerated, so that at least one honest clock agrees.
    pub expiry_votes: usize,
    /// Whether replicas are trusted to vouch for a request's principal.
    pub trusts_nodes: bool,
    /// How many sessions are kept. Beyond that, the user with the most sessions loses the least recently used one.
    pub max_sessions: usize,
    /// How much work a step of a compaction does, as the number of keys and versions that it examines. Large deletions
    /// and digests take steps of about the same length.
    pub compaction_step: usize,
}

impl StoreConfig {
    /// How many members must agree on a [vote](crate::Maintenance): one more than may be faulty.
    pub fn votes(&self) -> usize {
        if self.trusts_nodes { self.members.len().div_ceil(2) } else { self.expiry_votes }
    }

    /// How much work a compaction does after each slot. This is a small part of a step, because a caller may wait
    /// behind hundreds of slots. Whole steps are [commands](crate::Op::ContinueCompaction), which are interleaved with
    /// the others.
    pub(crate) fn compacted_after_slot(&self) -> usize {
        self.compaction_step.div_ceil(100)
    }

    /// How many deletions are completed together with the command that made them. The others are completed
    /// in the background, or when their keys are read.
    pub(crate) fn settled_at_once(&self) -> usize {
        self.compaction_step / 10
    }
}

impl Default for StoreConfig {
    /// The config of a single store.
    fn default() -> Self {
        Self {
            members: Arc::new([NodeId(1)]),
            expiry_votes: 1,
            trusts_nodes: true,
            max_sessions: MAX_SESSIONS,
            compaction_step: COMPACTION_STEP,
        }
    }
}
