//! [`StoreConfig`]: the settings that all stores of a cluster share.

use std::sync::Arc;

use consensusctl_core::NodeId;

use crate::session::{MAX_SESSIONS, SESSION_REPLY_BYTES, SESSION_WINDOW};
use crate::types::request::MAX_LEASES;
use crate::types::response::MAX_RESULT_BYTES;
use crate::types::validate::MAX_SCANS;

/// The default number of keys and versions that a step of a compaction examines: a few milliseconds of work.
pub const COMPACTION_STEP: usize = 10_000;

/// The settings that must be the same for all stores of a cluster, because the state depends on them. Nodes use the
/// default limits, and the simulator uses smaller limits that its runs can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// The replicas, in ascending order: at most 64. Only these replicas can ask for [maintenance](crate::Maintenance).
    pub members: Arc<[NodeId]>,
    /// How many members must have reported that a lease has expired before the lease ends. This is one more than the
    /// number of Byzantine replicas tolerated, so that at least one honest clock agrees.
    pub expiry_votes: usize,
    /// Whether the store believes a replica's claim about which user sent a request.
    pub trusts_nodes: bool,
    /// How many sessions are kept. Beyond this limit, the user with the most sessions loses the least recently used
    /// session.
    pub max_sessions: usize,
    /// How far a sequence number may lag behind the newest executed number of its session; see [`SESSION_WINDOW`].
    pub session_window: u64,
    /// How many bytes of encoded replies a session keeps; see [`SESSION_REPLY_BYTES`].
    pub session_reply_bytes: usize,
    /// The maximum number of leases; see [`MAX_LEASES`].
    pub max_leases: usize,
    /// The maximum size of a result, in bytes; see [`MAX_RESULT_BYTES`].
    pub max_result_bytes: usize,
    /// How many comparisons and operations of a transaction may examine a range of keys.
    pub max_scans: usize,
    /// The maximum number of keys that a transaction may examine, not counting its largest range. Other work
    /// counts as keys, too: see `docs/reference/limits.md`.
    ///
    /// The default is roughly the number of keys that fit into a result of the maximum size.
    pub max_examined: usize,
    /// How many changes of one command are reported to watches. If there are more, the watches read the changes from a
    /// copy of the store, so that other commands need not wait.
    pub max_reported_changes: usize,
    /// How much work a step of a compaction does, as the number of keys and versions that it examines.
    pub compaction_step: usize,
    /// The amount of work in one step of background processing, which completes large deletions and precomputes
    /// digests.
    ///
    /// This setting does not affect the store's replies or digests.
    pub background_step: usize,
}

impl StoreConfig {
    /// How many members must agree on a [vote](crate::Maintenance): one more than may be faulty.
    pub fn votes(&self) -> usize {
        if self.trusts_nodes { self.members.len().div_ceil(2) } else { self.expiry_votes }
    }

    /// Returns how many keys and versions a pending compaction examines after each executed slot.
    ///
    /// This is only a hundredth of `compaction_step`, because the delays add up for a request that waits behind
    /// hundreds of slots. Steps of the full size run as separate [commands](crate::Op::ContinueCompaction).
    pub(crate) fn compacted_after_slot(&self) -> usize {
        self.compaction_step.div_ceil(100)
    }

    /// Returns about how many tombstones a delete command writes immediately. Tombstones are written for a whole bucket
    /// at a time, so a command can exceed this number.
    ///
    /// If the command deletes more keys, their tombstones are written in the background, or when the keys are read.
    pub(crate) fn settled_at_once(&self) -> usize {
        self.background_step / 10
    }

    /// The size in bytes up to which a result is always allowed, however large the other results of its slot are: 64
    /// KiB by default.
    pub(crate) fn small_result_bytes(&self) -> usize {
        self.max_result_bytes / (MAX_RESULT_BYTES / (64 << 10))
    }

    /// The maximum number of changes that one read of the history examines on behalf of a lagging watch.
    ///
    /// This keeps the read short even if no change matches the watch. The limit is higher than `max_reported_changes`,
    /// because the same kind of read also collects the changes that each command reports.
    pub(crate) fn max_visited_changes(&self) -> usize {
        5 * self.max_reported_changes
    }
}

impl Default for StoreConfig {
    /// Returns the configuration for the store of a single-node cluster.
    fn default() -> Self {
        Self {
            members: Arc::new([NodeId(1)]),
            expiry_votes: 1,
            trusts_nodes: true,
            max_sessions: MAX_SESSIONS,
            session_window: SESSION_WINDOW,
            session_reply_bytes: SESSION_REPLY_BYTES,
            max_leases: MAX_LEASES,
            max_result_bytes: MAX_RESULT_BYTES,
            max_scans: MAX_SCANS,
            max_examined: 1_000_000,
            max_reported_changes: 10_000,
            compaction_step: COMPACTION_STEP,
            background_step: COMPACTION_STEP,
        }
    }
}
