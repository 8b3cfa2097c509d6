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
    /// The number of bytes that are reserved for small writes at the end of the last segment.
    ///
    /// The reserve applies while the next segment is not ready. It lets a node record terms and votes even if its disk
    /// is full.
    pub reserve: u64,
    /// The maximum size in bytes of a batch that may use the [`reserve`](Self::reserve).
    pub small: u64,
    /// The salt for the checksums of new segments.
    ///
    /// It must be unknown to clients, so that they cannot store a value that looks like a valid batch of log records.
    /// Ideally, it changes at each start of the node.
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
    /// Returns options with a segment size of 8 MiB.
    ///
    /// Such a segment holds five requests of etcd's default maximum size (1.5 MiB). It is still small enough to be
    /// preallocated with zeros in tens of milliseconds.
    fn default() -> Self {
        Self::with_segment_bytes(8 << 20)
    }
}
