//! Who owns the files in a directory. Commands ask this before they remove or move any.
//!
//! A directory's path says nothing about its owner, because clusters may have the same name. Its identity file is not
//! enough either, because that file may be the damaged one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::directory::small_file::ChecksummedFile;
use crate::directory::{IDENTITY, LOG, SMALL_FILES, SNAPSHOTS, read_identity};
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;
use crate::log::segment::SegmentHeader;
use crate::snapshot::SnapshotReader;

/// The owner of each file of a data directory. Leaves out the files whose owner cannot be read.
pub fn file_owners(disk: &dyn Disk, dir: &Path) -> BTreeMap<PathBuf, Identity> {
    let files_in = |part: &str| {
        let part = dir.join(part);
        disk.list(&part).unwrap_or_default().into_iter().map(move |name| part.join(name))
    };
    let mut owners = BTreeMap::new();
    for path in SMALL_FILES.map(|name| dir.join(name)) {
        owners.extend(small_file_owner(disk, &path).map(|owner| (path, owner)));
    }
    for path in files_in(LOG) {
        owners.extend(SegmentHeader::read(disk, &path).map(|header| (path, header.identity)));
    }
    for path in files_in(SNAPSHOTS) {
        owners.extend(SnapshotReader::owner_of(disk, &path).map(|owner| (path, owner)));
    }
    owners
}

/// Reads which node a checksummed metadata file, such as a rollback marker, belongs to; `None` if the owner cannot be
/// read.
pub fn small_file_owner(disk: &dyn Disk, path: &Path) -> Option<Identity> {
    ChecksummedFile::read(disk, path).ok()??.owner().ok()
}

/// The owner of a data directory that has an older format; `None` for any other directory.
pub fn older_owner(disk: &dyn Disk, dir: &Path) -> Option<Identity> {
    match read_identity(disk, dir) {
        Err(WalError::OlderFormat { .. }) => small_file_owner(disk, &dir.join(IDENTITY)),
        _ => None,
    }
}

/// Returns the node that the majority of a directory's files name as their owner. Without a majority, falls back to
/// [`read_identity`].
pub fn directory_owner(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>, WalError> {
    let identity = read_identity(disk, dir);
    if !matches!(identity, Ok(_) | Err(WalError::Damaged { .. })) {
        return identity;
    }
    let owners = file_owners(disk, dir);
    let has_majority =
        |owner: &&Identity| 2 * owners.values().filter(|other| other == owner).count() > owners.len();
    owners.values().find(has_majority).map_or(identity, |owner| Ok(Some(owner.clone())))
}
