//! Reading a log as far as possible, and cutting it off where it is damaged.
//!
//! A node whose log was cut has forgotten promises. So the directory first gets a new id, under which the others do not
//! count the node until it has caught up. A crash at any time leaves a directory that is still refused because it is
//! damaged, or one with the new id.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use consensusctl_core::{DataId, Lsn};

use super::owners::{directory_owner, older_owner};
use crate::directory::rollback_marker::RollbackMarker;
use crate::directory::{
    LOCK, LOG, SNAPSHOTS, check_files, inventory, lock, read_boots, read_identity, write_boots,
};
use crate::disk::{Disk, OpenMode, read_file, write_file};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::scan::{LogEnd, SegmentScan, follow, segment_ids};
use crate::log::segment::{FORMAT, Format, records_of, segment_path};
use crate::snapshot::{SnapshotReader, snapshot_indices, snapshot_path};

/// The contents that can still be read from a possibly damaged data directory.
#[derive(Debug)]
pub struct Readable {
    /// The directory's owner.
    pub identity: Identity,
    /// How far the directory's log is durable. `None` if that is uncertain: a file is missing, a metadata file is
    /// damaged, or the node is still running.
    pub reached: Option<RollbackMarker>,
    /// The newest snapshot in the data directory, if any. Its contents have not been verified.
    pub snapshot: Option<SnapshotReader>,
    /// The records before the first damage, in order.
    pub records: Vec<(Lsn, Bytes)>,
    /// The first damage in the log, if there is any.
    pub damage: Option<Damage>,
}

/// Damage in a log.
#[derive(Debug)]
pub struct Damage {
    /// What is wrong, and where.
    pub error: WalError,
    /// The first record that is lost.
    pub first_lost: Lsn,
    /// The records behind the damage that can still be read. These records are of no use to the node, because other
    /// records in between are missing.
    pub readable: Vec<(Lsn, Bytes)>,
    /// Where the log can be cut off; `None` if nothing before the damage can be read.
    pub cut: Option<Cut>,
}

/// Where a damaged log can be cut off.
#[derive(Debug)]
pub struct Cut {
    /// The last segment that stays.
    segment: PathBuf,
    /// The offset at which the content of the last remaining segment ends.
    offset: u64,
    /// The segments after the cut, which are removed.
    rest: Vec<PathBuf>,
}

/// Reads a data directory without changing it. If its node is running, the result has everything that was durable when
/// this was called.
///
/// # Errors
/// [`WalError::InUse`] if a running node has replaced files in the meantime, or was caught between two writes.
pub fn read_as_far_as_possible(disk: &dyn Disk, dir: &Path) -> Result<Readable, WalError> {
    read_in_format(disk, dir, Format::CURRENT)
}

/// Like [`read_as_far_as_possible`], for a directory that has this format.
pub fn read_in_format(disk: &dyn Disk, dir: &Path, format: Format) -> Result<Readable, WalError> {
    // Taking the lock would create its file.
    let has_lock = disk.exists(&dir.join(LOCK)).map_err(cannot("access", dir))?;
    match has_lock.then(|| lock(disk, dir)).transpose() {
        Ok(_lock) => return read(disk, dir, format),
        Err(WalError::InUse { .. }) => {}
        Err(error) => return Err(error),
    }
    // A node only appends to a segment, and never uses the name of a file again.
    let files = || {
        Ok::<_, WalError>((snapshot_indices(disk, &dir.join(SNAPSHOTS))?, segment_ids(disk, &dir.join(LOG))?))
    };
    let before = files()?;
    let found = read(disk, dir, format);
    if files()? != before || found.as_ref().is_ok_and(|found| found.damage.is_some()) {
        return Err(WalError::InUse { dir: dir.to_owned() });
    }
    Ok(Readable { reached: None, ..found? })
}

fn read(disk: &dyn Disk, dir: &Path, format: Format) -> Result<Readable, WalError> {
    let no_data = || WalError::Missing { dir: dir.to_owned() };
    let older = older_owner(disk, dir).filter(|_| format.number < FORMAT);
    let is_older = older.is_some();
    let identity = match older {
        Some(owner) => owner,
        None => directory_owner(disk, dir)?.ok_or_else(no_data)?,
    };
    let snapshots = dir.join(SNAPSHOTS);
    let newest = snapshot_indices(disk, &snapshots)?.last().copied();
    let open = |index| {
        let path = snapshot_path(&snapshots, index);
        let reader = SnapshotReader::open_any(disk, &path, format)?;
        identity.check(&path, reader.identity()).map(|()| reader)
    };
    let snapshot = newest.map(open).transpose()?;
    let (records, damage) = read_log(disk, &dir.join(LOG), &identity, format)?;
    let has_identity_file = is_older || matches!(read_identity(disk, dir), Ok(Some(_)));
    if !has_identity_file && records.is_empty() {
        return Err(no_data()); // The creation of the directory was interrupted.
    }
    let last_lsn = records.last().map_or(Lsn::ZERO, |(lsn, _)| *lsn);
    let marker = |boots| RollbackMarker::of_stopped(boots, last_lsn);
    // In an older format, a metadata file need not name its owner.
    let files = if is_older { inventory::check(disk, dir) } else { check_files(disk, dir, &identity) };
    let is_complete = has_identity_file && files.is_ok();
    let reached = read_boots(disk, dir).ok().filter(|_| is_complete).map(marker);
    Ok(Readable { identity, reached, snapshot, records, damage })
}

type Records = Vec<(Lsn, Bytes)>;

fn read_log(
    disk: &dyn Disk,
    dir: &Path,
    owner: &Identity,
    format: Format,
) -> Result<(Records, Option<Damage>), WalError> {
    let mut scans = Vec::new();
    let mut records = Vec::new();
    let mut unreadable = None;
    let ids = segment_ids(disk, dir)?;
    for id in &ids {
        let path = segment_path(dir, *id);
        let buf = Bytes::from(read_file(disk, &path)?);
        match SegmentScan::in_format(&path, &buf, format) {
            Ok(scan) => {
                owner.check(&path, &scan.header.identity)?;
                records.extend(scan.batches.iter().flat_map(|batch| records_of(&buf, batch)));
                // What follows an unreadable segment is shown, but not used.
                if unreadable.is_none() {
                    scans.push(scan);
                }
            }
            Err(error) => unreadable = unreadable.or(Some(error)),
        }
    }
    let mut end: Option<LogEnd> = None;
    let followed = follow(dir, &scans, &mut end);
    let Some(error) = followed.err().or(unreadable) else { return Ok((records, None)) };
    let first_lost = end.as_ref().map_or(Lsn(1), |end| end.next_lsn);
    let readable = records.split_off(records.partition_point(|(lsn, _)| *lsn < first_lost));
    let cut = end.map(|end| {
        let last = &scans[end.segment];
        let rest = ids.iter().filter(|id| **id > last.header.id).map(|id| segment_path(dir, *id));
        Cut { segment: last.path.clone(), offset: end.offset, rest: rest.collect() }
    });
    Ok((records, Some(Damage { error, first_lost, readable, cut })))
}

/// Truncates a damaged log at `cut`, and gives the data directory a new id based on `data_id`.
///
/// The affected log segments are first backed up to the directory `kept`, which must not exist yet.
pub fn cut_off(disk: &dyn Disk, dir: &Path, cut: &Cut, data_id: DataId, kept: &Path) -> Result<(), WalError> {
    let _lock = lock(disk, dir)?;
    let owner = read_identity(disk, dir)?.ok_or_else(|| WalError::Missing { dir: dir.to_owned() })?;
    disk.create_dir(kept).map_err(cannot("create", kept))?;
    for path in cut.rest.iter().chain([&cut.segment]) {
        write_file(disk, &kept.join(path.file_name().unwrap_or_default()), &read_file(disk, path)?)?;
    }
    for dir in [Some(kept), kept.parent()].into_iter().flatten() {
        disk.sync_dir(dir).map_err(cannot("sync", dir))?;
    }
    // From here on, nobody counts on what the log promised. The directory must not look new, or a copy of it would
    // not be recognized as old later.
    let last_incarnation = read_boots(disk, dir).map_or(0, |(boots, id)| id.first_incarnation() + boots);
    write_boots(disk, dir, &owner, 1, data_id.above(last_incarnation))?;
    inventory::clear(disk, dir)?;
    for path in cut.rest.iter().rev() {
        disk.remove(path).map_err(cannot("remove", path))?;
    }
    let log = dir.join(LOG);
    disk.sync_dir(&log).map_err(cannot("sync", &log))?;
    let file = disk.open(&cut.segment, OpenMode::Write).map_err(cannot("open", &cut.segment))?;
    let bytes = file.len().map_err(cannot("read", &cut.segment))?;
    let zeros = vec![0; bytes.saturating_sub(cut.offset) as usize];
    file.write_at(cut.offset, &zeros).map_err(cannot("write", &cut.segment))?;
    file.sync_data().map_err(cannot("sync", &cut.segment))
}
