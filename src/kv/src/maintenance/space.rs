//! [`DiskSpace`]: keeps a node from filling its own disk.
//!
//! Only a snapshot lets the log shrink, and deletions and compactions need room in the log. So a node has to act while
//! another snapshot still fits:
//!
//! 1. When space is [tight](DiskSpace::is_tight), the node keeps its log short. This concerns nobody else.
//! 2. When space is [exhausted](DiskSpace::is_exhausted), the node votes for the alarm `NOSPACE`. The alarm takes the
//!    [votes](crate::StoreConfig::votes) of more members than may fail, so neither one disk of three nor a liar stops the
//!    cluster.
//! 3. When space is no longer tight, the node withdraws its vote. The alarm ends once it has too few votes.

/// The disk space to keep free in addition to the space for the next snapshot, in bytes.
///
/// This reserve gives the log room to grow until the alarm for a full disk is raised, and between snapshots that are
/// taken early to free space.
const RESERVE_BYTES: u64 = 64 << 20;

/// The disk space that is kept free as a reserve is at most the disk's size divided by this number, so that a tiny disk
/// stays usable.
const RESERVE_PARTS: u64 = 6;

/// The disk space of a member, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The disk space available for the next snapshot and for new log records, in bytes.
    pub available: u64,
    /// The size of the file system.
    pub total: u64,
}

impl DiskSpace {
    /// Whether disk space is running low for a store of `store_bytes`. The node should then take snapshots early, and
    /// keep its log as short as possible.
    pub fn is_tight(self, store_bytes: u64) -> bool {
        self.available < store_bytes.saturating_add(store_bytes / 4 + 2 * self.reserve())
    }

    /// Whether writing another snapshot of a store of `store_bytes` would leave less free space than the reserve.
    pub(crate) fn is_exhausted(self, store_bytes: u64) -> bool {
        self.available < store_bytes + self.reserve()
    }

    fn reserve(self) -> u64 {
        RESERVE_BYTES.min(self.total / RESERVE_PARTS)
    }
}
