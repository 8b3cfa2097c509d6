//! Checking a whole data directory without changing it.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use consensusctl_core::Lsn;
use serde::Serialize;

use super::inspect::log_dir;
use super::owners::directory_owner;
use super::restoring::is_partly_restored;
use crate::defect::Defect;
use crate::directory::peer_markers::PeerMarkers;
use crate::directory::rollback_marker::{IncarnationStart, OwnMarker, RollbackMarker};
use crate::directory::{IDENTITY, SNAPSHOTS, check_files, read_boots, read_identity};
use crate::disk::{Disk, read_file};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::recovery::{TornTail, torn_tail};
use crate::log::scan::{SegmentScan, find_end, segment_ids};
use crate::log::segment::{Format, records_of, segment_path};
use crate::snapshot::{SnapshotReader, snapshot_indices, snapshot_path};

/// The contents of a data directory, and any problems found. The directory is sound if `problems` is empty.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DirectoryReport {
    /// The path that was checked.
    pub dir: PathBuf,
    /// The identity of the node that the data directory belongs to; `None` if it cannot be read.
    pub identity: Option<Identity>,
    /// How many times the directory was opened, if that can be read.
    pub boots: Option<u64>,
    /// Number of log segments.
    pub segments: u64,
    /// Number of readable batches.
    pub batches: u64,
    /// Number of records in the readable batches.
    pub records: u64,
    /// The first record still in the log.
    pub first_lsn: Option<u64>,
    /// The number of the next record, if the log is sound.
    pub next_lsn: Option<u64>,
    /// A torn write at the end of the log. This is not a problem: opening the log cuts it off.
    pub torn: Option<TornTail>,
    /// The intact snapshots, oldest first.
    pub snapshots: Vec<SnapshotReport>,
    /// What is wrong, where, and what to do about it.
    #[serde(serialize_with = "as_messages")]
    pub problems: Vec<WalError>,
}

fn as_messages<S: serde::Serializer>(errors: &[WalError], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(errors.iter().map(ToString::to_string))
}

/// A snapshot whose pieces all match their checksums.
#[derive(Clone, Debug, Serialize)]
pub struct SnapshotReport {
    /// The snapshot's path, within the data directory.
    pub file: PathBuf,
    /// The last index that the snapshot covers.
    pub index: u64,
    /// The epoch of the last index that the snapshot covers.
    pub epoch: u64,
    /// How many pieces the snapshot has.
    pub pieces: u32,
    /// The total length of the snapshot's pieces.
    pub bytes: u64,
    /// The state's digest.
    pub digest: String,
}

/// Reads and checks all files of a data directory, without interpreting records or pieces.
///
/// Returns an error only if the directory cannot be read at all;
/// damage is in the report. No lock is taken: if the node is running, files may change meanwhile, and a write in
/// progress may look torn.
pub fn verify(disk: &dyn Disk, dir: &Path) -> Result<DirectoryReport, WalError> {
    verify_files(disk, dir, None, None, &mut |_, _| {})
}

/// Checks a data directory like [`verify`], and passes each readable record to `visit`.
///
/// If `owner` is given, the directory must belong to that node. `marker` is the node's rollback marker, which need not
/// exist.
pub fn verify_files(
    disk: &dyn Disk,
    dir: &Path,
    owner: Option<&Identity>,
    marker: Option<&Path>,
    visit: &mut dyn FnMut(Lsn, Bytes),
) -> Result<DirectoryReport, WalError> {
    disk.list(dir).map_err(cannot("list", dir))?;
    let identity = owner.cloned().or_else(|| directory_owner(disk, dir).ok().flatten());
    let mut report = DirectoryReport { dir: dir.to_owned(), identity, ..DirectoryReport::default() };
    // The markers are read first, because those of a running node would overtake the log that was read.
    let outside = match marker.zip(report.identity.as_ref()) {
        Some((path, owner)) => OwnMarker::read(disk, path, owner).map(|own| own.map(|it| it.reached)),
        None => Ok(None),
    };
    let inside = PeerMarkers::read(disk, dir).unwrap_or_default();
    let known = RollbackMarker::furthest(outside.clone().unwrap_or_default(), &inside);
    let directory = check_directory(disk, dir, &mut report);
    let log = check_log(disk, dir, &mut report, visit);
    report.problems.extend(directory.err().into_iter().chain(log.err()));
    let snapshots = check_snapshots(disk, dir, &mut report);
    let progress = check_progress(disk, dir, &report, known);
    report.problems.extend([snapshots.err(), progress.err(), outside.err()].into_iter().flatten());
    Ok(report)
}

fn check_directory(disk: &dyn Disk, dir: &Path, report: &mut DirectoryReport) -> Result<(), WalError> {
    if is_partly_restored(disk, dir)? {
        return Err(WalError::Damaged { path: dir.to_owned(), defect: Defect::PartlyRestored });
    }
    let found =
        read_identity(disk, dir)?.ok_or_else(|| WalError::FileMissing { path: dir.join(IDENTITY) })?;
    let (boots, _) = read_boots(disk, dir)?;
    report.boots = Some(boots);
    check_files(disk, dir, report.identity.as_ref().unwrap_or(&found))
}

fn check_log(
    disk: &dyn Disk,
    dir: &Path,
    report: &mut DirectoryReport,
    visit: &mut dyn FnMut(Lsn, Bytes),
) -> Result<(), WalError> {
    let dir = log_dir(disk, dir)?;
    let mut scans = Vec::new();
    for id in segment_ids(disk, &dir)? {
        let path = segment_path(&dir, id);
        report.segments += 1;
        let content = Bytes::from(read_file(disk, &path)?);
        let scan = SegmentScan::of(&path, &content)?;
        if let Some(identity) = &report.identity {
            identity.check(&path, &scan.header.identity)?;
        }
        report.batches += scan.batches.len() as u64;
        for (lsn, record) in scan.batches.iter().flat_map(|batch| records_of(&content, batch)) {
            report.records += 1;
            report.first_lsn.get_or_insert(lsn.0);
            visit(lsn, record);
        }
        scans.push(scan);
    }
    let end = find_end(&dir, &scans)?;
    report.next_lsn = Some(end.next_lsn.0);
    report.torn = torn_tail(&scans, &end);
    Ok(())
}

/// Fails if a log that is intact in itself ends before the `known` position.
fn check_progress(
    disk: &dyn Disk,
    dir: &Path,
    report: &DirectoryReport,
    known: Option<RollbackMarker>,
) -> Result<(), WalError> {
    let (Some(known), Some(next_lsn), Ok(boots)) = (known, report.next_lsn, read_boots(disk, dir)) else {
        return Ok(());
    };
    let found = RollbackMarker::of_stopped(boots, Lsn(next_lsn).prev());
    let start = IncarnationStart { found, ..IncarnationStart::default() };
    if start.is_behind(&known) {
        return Err(WalError::Damaged { path: dir.to_owned(), defect: Defect::RecordsLost });
    }
    Ok(())
}

fn check_snapshots(disk: &dyn Disk, dir: &Path, report: &mut DirectoryReport) -> Result<(), WalError> {
    let dir = dir.join(SNAPSHOTS);
    for index in snapshot_indices(disk, &dir)? {
        match check_snapshot(disk, &snapshot_path(&dir, index), report.identity.as_ref()) {
            Ok(snapshot) => report.snapshots.push(snapshot),
            Err(error) => report.problems.push(error),
        }
    }
    Ok(())
}

fn check_snapshot(
    disk: &dyn Disk,
    path: &Path,
    identity: Option<&Identity>,
) -> Result<SnapshotReport, WalError> {
    let reader = SnapshotReader::open_any(disk, path, Format::CURRENT)?;
    if let Some(identity) = identity {
        identity.check(path, reader.identity())?;
    }
    let meta = reader.meta();
    let mut bytes = 0;
    for number in 0..meta.pieces {
        bytes += reader.piece(number)?.len() as u64;
    }
    Ok(SnapshotReport {
        file: path.to_owned(),
        index: meta.index.0,
        epoch: meta.epoch.0,
        pieces: meta.pieces,
        bytes,
        digest: meta.digest.to_string(),
    })
}
