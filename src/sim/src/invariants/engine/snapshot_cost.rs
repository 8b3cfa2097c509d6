//! [`SnapshotCost`]: the promise that the cost of a write does not grow with the state.

use consensusctl_core::Index;
use consensusctl_core::simulation::{CheckResult, Violation};

use super::files::SnapshotFile;

/// How many bytes of snapshot a node may replace for each byte of its log.
///
/// A snapshot is due once the log has grown by two thirds of the previous snapshot, which gives 1.5. The limit is twice
/// as high, because protocols only estimate the size of their records.
const SNAPSHOT_BYTES_PER_LOG_BYTE: usize = 3;

/// How many snapshots are not counted after a full disk or a received snapshot: the snapshot that is being saved, a
/// snapshot that waits for its turn, and a snapshot that is requested before the protocol knows the new size.
const EXCUSED_SNAPSHOTS: u32 = 3;

/// Compares the snapshots that one incarnation of a node saves with the records that it logs.
#[derive(Debug, Default)]
pub(crate) struct SnapshotCost {
    /// The size of the records that the node has found at its start or has written since.
    pub(crate) log_bytes: usize,
    /// Whether the simulator has filled the disk during this incarnation.
    pub(crate) was_disk_full: bool,
    /// The last index at which the state has halved. An older snapshot may be replaced early, to free its space.
    pub(crate) shrunk_at: Index,
    /// The total size of the replaced snapshots that count towards the limit.
    replaced_bytes: usize,
    /// How many of the next snapshots do not count.
    excused: u32,
}

impl SnapshotCost {
    pub(crate) fn new(log_bytes: usize) -> Self {
        Self { log_bytes, ..Self::default() }
    }

    /// Lets the next snapshots come early.
    pub(crate) fn excuse(&mut self) {
        self.excused = EXCUSED_SNAPSHOTS;
    }

    /// Checks that the node has logged enough to justify replacing `previous` with a snapshot of its own state.
    pub(crate) fn on_saved(&mut self, previous: SnapshotFile) -> CheckResult {
        if self.excused == 0 && previous.index >= self.shrunk_at {
            self.replaced_bytes += previous.bytes;
        }
        self.excused = self.excused.saturating_sub(1);
        if self.replaced_bytes <= SNAPSHOT_BYTES_PER_LOG_BYTE * self.log_bytes {
            return Ok(());
        }
        let detail = format!(
            "has replaced {} bytes of snapshots for {} bytes of log",
            self.replaced_bytes, self.log_bytes
        );
        Err(Violation::new("snapshots-are-paid-for", detail))
    }
}
