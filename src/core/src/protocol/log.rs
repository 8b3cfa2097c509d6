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

/// The size of the newest durable snapshot in bytes, or zero if there is none.
///
/// The log's size limits scale with this value, so that the amortized cost of a write does not grow with the state
/// (Ongaro's dissertation, §5.1.2).
///
/// If the state has shrunk by half since that snapshot, the value is the state's size instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotSize(pub usize);

impl SnapshotSize {
    /// The snapshot size that is reported to the protocol while disk space is low.
    ///
    /// The protocol limits its log in proportion to the snapshot size, so this size of zero keeps the log as short as
    /// possible. The real size is reported again once the next snapshot is durable.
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

    /// Returns how many bytes of log a replica keeps although its snapshot already covers them.
    ///
    /// This lets a lagging peer catch up from the log, even if its lag was not yet known when the log was truncated.
    pub const fn tail(self) -> usize {
        self.0 / 8
    }

    /// Returns the maximum number of log bytes to retain for a lagging peer.
    ///
    /// This equals the size of the snapshot, because a peer that has missed more is cheaper to update with the
    /// snapshot.
    pub const fn most_missed(self) -> usize {
        self.0
    }

    /// Returns how many bytes of log are retained for a peer that is receiving a snapshot, or catching up after one.
    ///
    /// The limit is generous, because sending yet another snapshot would not help that peer. It only keeps the disk
    /// from filling up if the peer cannot keep pace with new writes.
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
    /// A callback that executes committed slots during recovery.
    ///
    /// The protocol passes it each slot that the log shows to be committed, in order, starting after the snapshot. This
    /// avoids holding all those slots in memory. After recovery, [`Output::committed`](super::Output::committed)
    /// continues with the next slot.
    pub execute: Box<dyn FnMut(Committed) + 'a>,
    /// A callback for the slots in the log after those passed to `execute`, in order, whether or not they are committed.
    ///
    /// The replica may have executed these slots before it stopped. If so, the engine executes them on a copy of the
    /// state, and refuses to start if their results have changed. A protocol need not call this.
    pub preview: Box<dyn FnMut(Committed) + 'a>,
}

/// The default is what a replica recovers from an empty disk: no snapshot and no log records.
impl<'a, R: 'a> Default for Recovered<'a, R> {
    fn default() -> Self {
        Self {
            snapshot: None,
            snapshot_size: SnapshotSize::default(),
            records: Box::new(std::iter::empty()),
            next_lsn: Lsn::ZERO.next(),
            execute: Box::new(drop),
            preview: Box::new(drop),
        }
    }
}

impl<R> fmt::Debug for Recovered<'_, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Recovered");
        fields.field("snapshot", &self.snapshot).field("next_lsn", &self.next_lsn).finish_non_exhaustive()
    }
}
