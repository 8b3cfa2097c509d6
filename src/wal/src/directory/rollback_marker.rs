//! [`RollbackMarker`]: what is known about a data directory outside of it.
//!
//! If a data directory is replaced by an older copy, everything in it is consistent, and nobody can tell from the
//! directory alone that later promises are missing. So the node also records its durable position in a file somewhere
//! else.

use std::path::Path;

use consensusctl_core::{DataId, Lsn};

use super::DataDir;
use super::small_file::{ChecksummedFile, replace_checksummed};
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;

/// A node's durable position at some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RollbackMarker {
    /// The id of the node's data directory.
    pub data_id: DataId,
    /// The incarnation that used the directory.
    pub incarnation: u64,
    /// The last record that was durable.
    pub last_lsn: Lsn,
}

impl RollbackMarker {
    /// A marker that stands for a peer's report that the directory with this id is an older copy.
    pub const fn beyond(data_id: DataId) -> Self {
        Self { data_id, incarnation: u64::MAX, last_lsn: Lsn::ZERO }
    }

    /// Reads the marker of `owner`; `None` if there is none yet.
    pub fn read(disk: &dyn Disk, path: &Path, owner: &Identity) -> Result<Option<Self>, WalError> {
        Self::read_file(disk, path, owner).map_err(|error| match error {
            WalError::Damaged { path, defect } => WalError::DamagedMarker { path, defect },
            other => other,
        })
    }

    fn read_file(disk: &dyn Disk, path: &Path, owner: &Identity) -> Result<Option<Self>, WalError> {
        let Some(file) = ChecksummedFile::read(disk, path)? else { return Ok(None) };
        if let Some(other) = file.owner().filter(|found| found != owner) {
            return Err(WalError::ForeignMarker { path: path.to_owned(), owner: other });
        }
        Ok(Some(Self {
            data_id: DataId(file.get("directory")?),
            incarnation: file.get("incarnation")?,
            last_lsn: Lsn(file.get("record")?),
        }))
    }

    /// Durably replaces the marker at `path`.
    pub fn write(&self, disk: &dyn Disk, path: &Path, owner: &Identity) -> Result<(), WalError> {
        let lines = [
            ("directory", self.data_id.to_string()),
            ("incarnation", self.incarnation.to_string()),
            ("record", self.last_lsn.to_string()),
        ];
        replace_checksummed(disk, path, owner, &lines)
    }
}

/// The incarnations that have written a directory's log, oldest first, each with the last record that it found.
///
/// The length of a log does not show that it has a given record: a copy can have written other records with the same
/// numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(pub(crate) Vec<(u64, Lsn)>);

impl Lineage {
    /// How many incarnations are remembered. Of earlier incarnations, only the length of the log is known.
    const MAX_INCARNATIONS: usize = 1024;

    /// Adds an incarnation. The addition must be durable before the incarnation's first handshake with a peer.
    pub fn begin(&mut self, run: &IncarnationStart) {
        self.0.drain(..(self.0.len() + 1).saturating_sub(Self::MAX_INCARNATIONS));
        self.0.push((run.incarnation, run.found.last_lsn));
    }

    /// Whether this incarnation is remembered.
    pub fn has(&self, incarnation: u64) -> bool {
        self.0.iter().any(|(known, _)| *known == incarnation)
    }

    /// Whether an earlier incarnation of this directory reached `marker`.
    pub fn includes(&self, marker: &RollbackMarker) -> bool {
        let next = self.0.partition_point(|(incarnation, _)| *incarnation <= marker.incarnation);
        let is_known =
            self.0[..next].last().is_none_or(|(incarnation, _)| *incarnation == marker.incarnation);
        is_known && self.0.get(next).is_some_and(|(_, found)| marker.last_lsn <= *found)
    }
}

/// What an incarnation of a node found in its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncarnationStart {
    /// The number of this incarnation, which grows with every start.
    pub incarnation: u64,
    /// The durable position of the previous incarnation, according to the directory.
    pub found: RollbackMarker,
}

impl IncarnationStart {
    /// The incarnation that has just opened a directory, whose log ends with `last_lsn`.
    pub fn new(dir: &DataDir, last_lsn: Lsn) -> Self {
        let found = RollbackMarker { data_id: dir.data_id(), incarnation: dir.last_incarnation, last_lsn };
        Self { incarnation: dir.incarnation(), found }
    }

    /// The marker of this incarnation, if its log is durable up to `durable`.
    pub fn marker(&self, durable: Lsn) -> RollbackMarker {
        RollbackMarker {
            incarnation: self.incarnation,
            last_lsn: durable.max(self.found.last_lsn),
            ..self.found
        }
    }

    /// Whether the directory was created for this incarnation.
    pub fn is_first(&self) -> bool {
        self.found.incarnation == self.found.data_id.first_incarnation()
    }

    /// Whether `other` is ahead of what the directory holds. Each directory of a node has a higher id than the node's
    /// earlier directories.
    pub fn lacks(&self, other: &RollbackMarker) -> bool {
        match other.data_id.cmp(&self.found.data_id) {
            std::cmp::Ordering::Equal => {
                other.incarnation > self.found.incarnation || other.last_lsn > self.found.last_lsn
            }
            order => order.is_gt(),
        }
    }
}
