//! How the log is divided into files.

use crate::log::segment::{BATCH_HEADER_BYTES, HEADER_BYTES, RECORD_HEADER_BYTES};

/// How the log is divided into files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// Length of a new segment, in bytes. Existing segments keep their length.
    pub segment_bytes: u64,
    /// The remaining room in bytes below which the log reports [`consensusctl_core::Pressure::Full`], if the disk has
    /// no space for another segment.
    ///
    /// It must cover the writes that are still in flight when the node starts to refuse proposals.
    pub full_below: u64,
    /// The number of bytes at the end of the last segment that are reserved for small batches while no next segment is
    /// ready. This lets a node record terms and votes on a full disk.
    pub reserve: u64,
    /// The maximum size in bytes of a batch that may use the [`reserve`](Self::reserve).
    pub small: u64,
    /// A number that clients cannot know, ideally a different one at each start of the node. The number salts the
    /// checksums of new segments, so that no value can be made to look like a batch.
    pub salt: u64,
}

impl WalOptions {
    /// Scales the default options to another segment length (at least 1 KiB).
    pub fn with_segment_bytes(segment_bytes: u64) -> Self {
        let segment_bytes = segment_bytes.max(2 * HEADER_BYTES).next_multiple_of(8);
        Self {
            segment_bytes,
            full_below: segment_bytes / 4,
            reserve: segment_bytes / 16,
            small: (segment_bytes / 2048).max(128),
            salt: 0,
        }
    }

    /// Makes segments longer if a record of this length would not fit into one.
    #[must_use]
    pub fn with_room_for(self, record_bytes: u64) -> Self {
        let needed = record_bytes + HEADER_BYTES + BATCH_HEADER_BYTES + RECORD_HEADER_BYTES;
        if self.segment_bytes >= needed {
            return self;
        }
        Self { salt: self.salt, ..Self::with_segment_bytes(needed) }
    }
}

impl Default for WalOptions {
    /// Segments of 8 MiB: room for five of the largest requests that etcd allows by default (1.5 MiB), yet filled with
    /// zeros within tens of milliseconds.
    fn default() -> Self {
        Self::with_segment_bytes(8 << 20)
    }
}
