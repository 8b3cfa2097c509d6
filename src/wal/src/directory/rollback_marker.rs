//! [`RollbackMarker`]: detects that a data directory was replaced by an older copy.
//!
//! An older copy is consistent in itself, so the directory alone does not show that later votes and records are
//! missing. The node therefore also records how far its log is durable in a file outside the directory.

use std::collections::BTreeMap;
use std::path::Path;

use consensusctl_core::{DataId, Lsn, NodeId};

use super::DataDir;
use super::peer_markers::PeerMarkers;
use super::small_file::{ChecksummedFile, replace_checksummed};
use crate::defect::Defect;
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;
use crate::log::segment::FORMAT;

/// A record of how far a node's log was durable at some time.
///
/// A data directory that is behind its marker has been rolled back, for example by restoring an older copy. A later
/// marker of a node compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RollbackMarker {
    /// The id of the node's data directory.
    pub data_id: DataId,
    /// The node's incarnation (a number that grows with every start) when the marker was made.
    pub incarnation: u64,
    /// The last record that was durable.
    pub last_lsn: Lsn,
}

impl RollbackMarker {
    /// Returns a marker that is ahead of every possible state of the directory `data_id`. It represents a peer's report
    /// that the directory is an older copy.
    pub const fn beyond(data_id: DataId) -> Self {
        Self { data_id, incarnation: u64::MAX, last_lsn: Lsn::ZERO }
    }

    /// How far a node's log is known to have come: by its marker `outside` the data directory, and by the file `peers`
    /// inside.
    pub fn furthest(outside: Option<Self>, inside: &PeerMarkers) -> Option<Self> {
        outside.max(inside.reached).max(inside.old_copy.map(Self::beyond))
    }

    /// The position of a directory whose node has not started again, from its file `boots` and its last record.
    pub(crate) fn of_stopped((boots, data_id): (u64, DataId), last_lsn: Lsn) -> Self {
        Self { data_id, incarnation: data_id.first_incarnation().saturating_add(boots), last_lsn }
    }
}

/// The contents of a node's marker file, which is outside its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnMarker {
    /// How far the node's log was durable.
    pub reached: RollbackMarker,
    /// The members that the node has met, with their addresses. Together, they can let it go on with an older copy, or
    /// without any data. `None` if nobody can.
    pub witnesses: Option<BTreeMap<NodeId, String>>,
}

impl From<RollbackMarker> for OwnMarker {
    fn from(reached: RollbackMarker) -> Self {
        Self { reached, witnesses: None }
    }
}

impl OwnMarker {
    /// Reads the marker of `owner`; `None` if there is none yet.
    pub fn read(disk: &dyn Disk, path: &Path, owner: &Identity) -> Result<Option<Self>, WalError> {
        Self::read_file(disk, path, owner).map_err(marker_error)
    }

    fn read_file(disk: &dyn Disk, path: &Path, owner: &Identity) -> Result<Option<Self>, WalError> {
        let Some(file) = ChecksummedFile::read(disk, path)? else { return Ok(None) };
        let found = file.owner()?;
        if found != *owner {
            return Err(WalError::ForeignMarker { path: path.to_owned(), owner: found });
        }
        Self::parse(&file).map(Some)
    }

    /// Reads a marker of any owner, or of none, as in an older format.
    pub fn read_any(disk: &dyn Disk, path: &Path) -> Result<Option<Self>, WalError> {
        ChecksummedFile::read(disk, path).map_err(marker_error)?.as_ref().map(Self::parse).transpose()
    }

    fn parse(file: &ChecksummedFile<'_>) -> Result<Self, WalError> {
        let reached = RollbackMarker {
            data_id: DataId(file.get("directory")?),
            incarnation: file.get("incarnation")?,
            last_lsn: Lsn(file.get("record")?),
        };
        let witness = |word: &str| {
            let (id, address) = word.split_once('@')?;
            Some((NodeId(id.parse().ok()?), address.to_owned()))
        };
        let witnesses = file.all("witnesses").next();
        let witnesses = witnesses.and_then(|line| line.split_whitespace().map(witness).collect());
        Ok(Self { reached, witnesses })
    }

    /// Durably replaces the marker at `path`.
    pub fn write(&self, disk: &dyn Disk, path: &Path, owner: &Identity) -> Result<(), WalError> {
        let mut lines = vec![
            ("directory", self.reached.data_id.to_string()),
            ("incarnation", self.reached.incarnation.to_string()),
            ("record", self.reached.last_lsn.to_string()),
        ];
        if let Some(witnesses) = &self.witnesses {
            let words: Vec<_> = witnesses.iter().map(|(id, address)| format!("{id}@{address}")).collect();
            lines.push(("witnesses", words.join(" ")));
        }
        replace_checksummed(disk, path, owner, &lines)
    }
}

/// Words an error about a file as one about a marker.
fn marker_error(error: WalError) -> WalError {
    match error {
        // The checksum fits, so the file is as it was written.
        WalError::Damaged { path, defect: Defect::NoOwner } => {
            WalError::OlderFormat { path, found: FORMAT - 1, known: FORMAT }
        }
        WalError::Damaged { path, defect } => WalError::DamagedMarker { path, defect },
        other => other,
    }
}

/// The history of a node's starts with one log, oldest first. Each entry has the incarnation number, and the last log
/// record at that start.
///
/// The history shows whether this log contains a position that a peer remembers. The log's length is not enough: a node
/// that runs on a restored copy writes different records under the same numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(pub(crate) Vec<(u64, Lsn)>);

impl Lineage {
    /// The maximum number of node starts that are remembered.
    ///
    /// If a peer reports a log position from a start that has been forgotten, the position can be checked only against
    /// the log's length.
    const MAX_INCARNATIONS: usize = 1024;

    /// Adds a start of the node to the history. The history must be saved durably before the node's first handshake
    /// with a peer.
    pub fn begin(&mut self, run: &IncarnationStart) {
        self.0.drain(..(self.0.len() + 1).saturating_sub(Self::MAX_INCARNATIONS));
        self.0.push((run.incarnation, run.found.last_lsn));
    }

    /// Whether the recorded history of the node's starts contains a start with this incarnation number.
    pub fn has(&self, incarnation: u64) -> bool {
        self.0.iter().any(|(known, _)| *known == incarnation)
    }

    /// Whether the node's very first start with this log is known to be later than `incarnation`.
    pub fn begins_after(&self, incarnation: u64) -> bool {
        self.0.len() < Self::MAX_INCARNATIONS && self.0.first().is_some_and(|(first, _)| *first > incarnation)
    }

    /// Whether the log that the latest start, `run`, has found is older than the position in `marker`, or has diverged
    /// before it.
    pub fn misses(&self, run: &IncarnationStart, marker: &RollbackMarker) -> bool {
        run.lacks(marker) || (marker.data_id == run.found.data_id && !self.includes(marker))
    }

    /// Whether the log position in `marker` is part of this log's history before the latest start.
    pub fn includes(&self, marker: &RollbackMarker) -> bool {
        let next = self.0.partition_point(|(incarnation, _)| *incarnation <= marker.incarnation);
        let is_known =
            self.0[..next].last().is_none_or(|(incarnation, _)| *incarnation == marker.incarnation);
        is_known && self.0.get(next).is_some_and(|(_, found)| marker.last_lsn <= *found)
    }
}

/// One start of a node: its new incarnation number, and how far its log reached at that start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncarnationStart {
    /// The number of this incarnation, which grows with every start.
    pub incarnation: u64,
    /// The state of the data directory at this start: its id, the previous incarnation number, and the last log record.
    pub found: RollbackMarker,
}

impl IncarnationStart {
    /// Describes the start of a node that has just opened `dir`, and found a log that ends with `last_lsn`.
    pub fn new(dir: &DataDir, last_lsn: Lsn) -> Self {
        let found = RollbackMarker { data_id: dir.data_id(), incarnation: dir.last_incarnation, last_lsn };
        Self { incarnation: dir.incarnation(), found }
    }

    /// Returns the rollback marker to save once the log is durable up to `durable`.
    pub fn marker(&self, durable: Lsn) -> RollbackMarker {
        RollbackMarker {
            incarnation: self.incarnation,
            last_lsn: durable.max(self.found.last_lsn),
            ..self.found
        }
    }

    /// Whether this is the node's first start with this data directory.
    pub fn is_first(&self) -> bool {
        self.found.incarnation == self.found.data_id.first_incarnation()
    }

    /// Whether the node has lost records that were durable according to `known`, and so must not vote.
    ///
    /// A directory that was just created has lost nothing: an operator has started over.
    pub fn is_behind(&self, known: &RollbackMarker) -> bool {
        !self.is_first() && self.lacks(known)
    }

    /// Whether the data directory, as the node found it at startup, lacks data that the marker `other` records.
    ///
    /// This is always true if `other` has a higher directory id, because each new directory of a node gets a higher id.
    pub fn lacks(&self, other: &RollbackMarker) -> bool {
        match other.data_id.cmp(&self.found.data_id) {
            std::cmp::Ordering::Equal => {
                other.incarnation > self.found.incarnation || other.last_lsn > self.found.last_lsn
            }
            order => order.is_gt(),
        }
    }
}
