//! The log on disk, as protocols see it: how long it grows, how it is read back, and how it is recovered.
//!
//! Memory holds only the tail of the log. A peer that is further behind is served from disk ([`RecordRequest`]), and a
//! replica that restarts executes the older slots while it reads them ([`Recovered`]).

use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::Committed;
use super::snapshot::SnapshotMeta;
use crate::{Lsn, NodeId};

/// The size of the newest durable snapshot in bytes; zero if there is none. The limits of the log are in proportion to
/// this size, so that a write costs the same whatever the size of the state (Ongaro's dissertation, §5.1.2). Once the
/// state has lost half of its size, the state's size is reported instead, until the next snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotSize(pub usize);

impl SnapshotSize {
    /// A placeholder that is reported instead of the real size while disk space is short, until the next snapshot is
    /// durable.
    ///
    /// The limits of the log are proportional to the reported size, so this value keeps the log as short as possible.
    pub const NO_ROOM: Self = Self(0);

    /// Whether a shortage of disk space has just ended: `before` is [`NO_ROOM`](Self::NO_ROOM), and this size is not.
    ///
    /// The protocol should then stop waiting for a failed snapshot, because the state may have shrunk enough for a
    /// newer snapshot to fit.
    pub fn ends_shortage(self, before: Self) -> bool {
        before == Self::NO_ROOM && self != Self::NO_ROOM
    }

    /// How many bytes may be appended to the log before the next snapshot is due: two thirds of the snapshot's size.
    ///
    /// A higher threshold would write fewer snapshots, but make restarts slower.
    pub const fn next_snapshot_after(self) -> usize {
        self.0 / 3 * 2
    }

    /// The bytes of log that every replica keeps before its snapshot. This tail serves peers that are not yet known to
    /// be behind.
    pub const fn tail(self) -> usize {
        self.0 / 8
    }

    /// The bytes of log that are kept for a peer that is known to be behind. If the peer has missed more, the snapshot
    /// is smaller than the missed log.
    pub const fn most_missed(self) -> usize {
        self.0
    }

    /// The bytes of log that are kept for a peer that is receiving a snapshot, or the log after that snapshot. Another
    /// snapshot would not help the peer, so this limit only protects the disk from a peer that is slower than the
    /// writes.
    pub const fn most_missed_after_snapshot(self) -> usize {
        self.0.saturating_mul(4)
    }
}

/// A request to read durable records back from the log, to send their content to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRequest {
    /// The peer that the records are for. Returned with the records.
    pub peer: NodeId,
    /// The log sequence numbers of the records to read.
    pub ranges: Vec<RangeInclusive<Lsn>>,
}

/// The answer to a [`RecordRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRecords {
    /// The peer that the records are for.
    pub peer: NodeId,
    /// The encoded records, in the order of the request. Empty if they cannot be read for now, or were deleted in the
    /// meantime.
    pub records: Vec<Bytes>,
}

/// The contents of a replica's disk.
pub struct Recovered<'a, R> {
    /// The newest durable snapshot. The state machine has already been loaded from it.
    pub snapshot: Option<SnapshotMeta>,
    /// The size of the newest durable snapshot.
    pub snapshot_size: SnapshotSize,
    /// All records that are still in the log, in order. Some may be older than the snapshot. Together, they may be as
    /// large as the state.
    pub records: Box<dyn Iterator<Item = (Lsn, R)> + 'a>,
    /// The number of the next record.
    pub next_lsn: Lsn,
    /// Executes the next slot, beginning with the slot after the snapshot. A protocol calls this function with the
    /// slots that its records show to be committed, so that it need not keep them in memory.
    /// [`Output::committed`](super::Output::committed) continues after the last of these slots.
    pub execute: Box<dyn FnMut(Committed) + 'a>,
}

/// An empty disk.
impl<'a, R: 'a> Default for Recovered<'a, R> {
    fn default() -> Self {
        Self {
            snapshot: None,
            snapshot_size: SnapshotSize::default(),
            records: Box::new(std::iter::empty()),
            next_lsn: Lsn::ZERO.next(),
            execute: Box::new(drop),
        }
    }
}

impl<R> fmt::Debug for Recovered<'_, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Recovered");
        fields.field("snapshot", &self.snapshot).field("next_lsn", &self.next_lsn).finish_non_exhaustive()
    }
}
