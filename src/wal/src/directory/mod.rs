//! A node's data directory: its owner, its lock, and how many times it was opened.

pub(crate) mod inventory;
pub(crate) mod peer_markers;
pub(crate) mod results_file;
pub(crate) mod revocations;
pub(crate) mod rollback_marker;
pub(crate) mod small_file;
pub(crate) mod spent_key;

use std::io;
#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consensusctl_core::{DataId, WallTime};
use small_file::{ChecksummedFile, final_name, replace_checksummed};

use crate::disk::{Disk, DiskLock};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::Wal;
use crate::log::recovery::{Opened, is_unused};
use crate::log::segment::{FORMAT, UNFINISHED, check_format, segment_id};
use crate::options::WalOptions;
use crate::snapshot::{Snapshots, snapshot_index};

/// The name of the data directory within the directory of an embedded node.
pub const EMBEDDED_DATA: &str = "data";

/// The name of the lock file in a data directory.
pub(crate) const LOCK: &str = "lock";
pub(crate) const IDENTITY: &str = "identity";
pub(crate) const BOOTS: &str = "boots";
pub(crate) const PEERS: &str = "peers";
pub(crate) const SPENT_KEY: &str = "spent-key";
pub(crate) const RESTORING: &str = "restoring";
pub(crate) const RESTORED: &str = "restored";
/// The name of the file in which a program may note when the node has run. The file serves only for diagnosis: it names no
/// owner, is not checked, and does not count as data.
pub const RUNS: &str = "runs";
/// The name of the [`ResultsFile`](crate::ResultsFile). A node starts without it, and it does not count as data.
pub const RESULTS: &str = "results";
/// The name of the file with the certificates that the cluster has revoked. It does not count as data.
const REVOCATIONS: &str = "revocations";
pub(crate) const LOG: &str = "wal";
pub(crate) const SNAPSHOTS: &str = "snapshots";

/// The names of a data directory's metadata files, which consist of `key = value` lines and a checksum. The lock file
/// is not included.
pub(crate) const SMALL_FILES: [&str; 6] = [IDENTITY, BOOTS, PEERS, SPENT_KEY, RESTORING, RESTORED];

/// The suffix for the names of segments and snapshots that were [set aside](DataDir::set_aside).
pub(crate) const SET_ASIDE: &str = ".old";

/// The disk space that everything below `dir` uses, in bytes. Files removed while counting may or may not be included.
#[cfg(unix)]
pub fn bytes_on_disk(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let bytes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => bytes_on_disk(&entry.path()),
        // In units of 512 bytes, regardless of the file system's block size (stat(2)).
        Ok(meta) => meta.blocks() * 512,
        Err(_) => 0,
    });
    bytes.sum()
}

/// A node's data directory. The directory stays locked until this value is dropped.
///
/// # Invariants
///
/// 1. The identity file is written last: a directory with one is complete, and a directory without one is completed by
///    the next open that may create it.
/// 2. [`incarnation`](Self::incarnation) is larger than any earlier one, and durable before it is used. For
///    incarnations that the directory does not know, this holds if the time given to [`open`](Self::open) is above
///    them.
#[derive(Debug)]
pub struct DataDir {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    identity: Identity,
    options: WalOptions,
    incarnation: u64,
    /// The node's incarnation number at its previous start. At the first start, this is the number with which the
    /// directory was created.
    last_incarnation: u64,
    data_id: DataId,
    _lock: Box<dyn DiskLock>,
}

impl DataDir {
    /// Opens the data directory at `path`. If the directory is missing or empty, it is created with the id `create`.
    ///
    /// If `create` is `None`, a missing or empty directory gives [`WalError::Missing`]. A node that has lost its data
    /// must not silently start afresh, because it has forgotten its votes and acknowledgements.
    pub fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        identity: Identity,
        options: WalOptions,
        create: Option<DataId>,
        now: WallTime,
    ) -> Result<Self, WalError> {
        if !disk.exists(path).map_err(cannot("access", path))? {
            if create.is_none() {
                return Err(WalError::Missing { dir: path.to_owned() });
            }
            create_with_parents(&*disk, path)?;
        }
        let lock = lock(&*disk, path)?;
        match read_identity(&*disk, path)? {
            Some(found) => identity.check(&path.join(IDENTITY), &found)?,
            None => match create {
                Some(data_id) => initialise(&disk, path, &identity, options, data_id)?,
                None if holds_data(&*disk, path) => {
                    return Err(WalError::FileMissing { path: path.join(IDENTITY) });
                }
                None => return Err(WalError::Missing { dir: path.to_owned() }),
            },
        }
        check_files(&*disk, path, &identity)?;
        make_private(&*disk, path)?;
        let (last_incarnation, incarnation, data_id) = count_boot(&*disk, path, &identity, now)?;
        let path = path.to_owned();
        Ok(Self { disk, path, identity, options, incarnation, last_incarnation, data_id, _lock: lock })
    }

    /// The node's current incarnation, which grows with every start.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns this data directory's id, which distinguishes it from any data directory that the same node had before.
    pub fn data_id(&self) -> DataId {
        self.data_id
    }

    /// Gives the directory a new id, after it has turned out to be an outdated copy.
    ///
    /// The other nodes then treat this node as if it had lost its data, and no longer rely on its earlier votes and
    /// acknowledgements.
    pub fn renew(&mut self, data_id: DataId) -> Result<(), WalError> {
        let data_id = data_id.above(self.last_incarnation);
        write_boots(&*self.disk, &self.path, &self.identity, 1, data_id)?;
        self.data_id = data_id;
        self.last_incarnation = data_id.first_incarnation();
        self.incarnation = self.last_incarnation + 1;
        Ok(())
    }

    /// Renames all log segments and snapshots, so that the directory has an empty log and no snapshot.
    ///
    /// The old files stay for the operator, with the directory's id and `.old` added to their names. If a crash
    /// interrupts the call, the call must be repeated before the log is opened.
    pub fn set_aside(&self) -> Result<(), WalError> {
        let disk = &*self.disk;
        inventory::clear(disk, &self.path)?;
        for dir in [self.path.join(SNAPSHOTS), self.path.join(LOG)] {
            let names = disk.list(&dir).map_err(cannot("list", &dir))?;
            for name in names.iter().filter(|name| !name.ends_with(SET_ASIDE) && !name.ends_with(UNFINISHED))
            {
                let path = dir.join(name);
                let kept = format!("{name}.{}{SET_ASIDE}", self.data_id);
                // If that name is taken, this is the empty segment of an interrupted call.
                let done = if names.contains(&kept) {
                    disk.remove(&path)
                } else {
                    disk.rename(&path, &dir.join(kept))
                };
                done.map_err(cannot("set aside", &path))?;
            }
            disk.sync_dir(&dir).map_err(cannot("sync", &dir))?;
        }
        Wal::create(&self.disk, &self.path.join(LOG), &self.identity, self.options)
    }

    /// The path of the data directory on its disk.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The node that the data directory belongs to.
    pub fn owner(&self) -> &Identity {
        &self.identity
    }

    /// The disk that the data directory is on.
    pub fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Opens and recovers the log; see [`Wal::open`].
    pub fn open_wal(&self) -> Result<(Wal, Opened), WalError> {
        Wal::open(Arc::clone(&self.disk), &self.path.join(LOG), self.identity.clone(), self.options)
    }

    /// Opens the snapshot directory; see [`Snapshots::open`].
    pub fn open_snapshots(&self) -> Result<Snapshots, WalError> {
        Snapshots::open(Arc::clone(&self.disk), &self.path.join(SNAPSHOTS), self.identity.clone())
    }
}

pub(crate) fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DiskLock>, WalError> {
    let path = dir.join(LOCK);
    disk.lock(&path).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => WalError::InUse { dir: dir.to_owned() },
        _ => cannot("lock", &path)(error),
    })
}

/// Reads the identity of the node that owns the data directory `dir`. Returns `None` if there is no identity file.
pub fn read_identity(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>, WalError> {
    let path = dir.join(IDENTITY);
    let Some(file) = ChecksummedFile::read(disk, &path)? else { return Ok(None) };
    let found: u32 = file.get("format")?;
    check_format(&path, found)?;
    file.owner().map(Some)
}

/// Fails if a metadata file (see [`SMALL_FILES`]) is damaged or belongs to another node, or if any expected file is
/// missing.
pub(crate) fn check_files(disk: &dyn Disk, dir: &Path, owner: &Identity) -> Result<(), WalError> {
    check_small_files(disk, dir, owner)?;
    inventory::check(disk, dir)
}

fn check_small_files(disk: &dyn Disk, dir: &Path, owner: &Identity) -> Result<(), WalError> {
    SMALL_FILES.iter().try_for_each(|name| ChecksummedFile::check(disk, &dir.join(name), owner))?;
    revocations::read_revocations(disk, dir).map(drop)
}

/// Creates a directory and its missing parents, each durable before the next.
pub(crate) fn create_with_parents(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    if !disk.exists(parent).map_err(cannot("access", parent))? {
        create_with_parents(disk, parent)?;
    }
    create_dir(disk, dir)?;
    disk.sync_dir(parent).map_err(cannot("sync", parent))
}

fn create_dir(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    match disk.create_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(cannot("create", dir)),
    }
}

/// Restricts the whole data directory to its owner, because it holds what clients have stored. A directory that was
/// copied or mounted may be readable by everyone.
fn make_private(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for dir in [dir.to_owned(), dir.join(LOG), dir.join(SNAPSHOTS)] {
        disk.make_private(&dir).map_err(cannot("set the permissions of", &dir))?;
        for path in disk.list(&dir).map_err(cannot("list", &dir))?.into_iter().map(|name| dir.join(name)) {
            disk.make_private(&path).map_err(cannot("set the permissions of", &path))?;
        }
    }
    Ok(())
}

/// Creates the contents of a data directory. The identity file is written last, because it marks the directory as
/// complete.
fn initialise(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    identity: &Identity,
    options: WalOptions,
    data_id: DataId,
) -> Result<(), WalError> {
    refuse_foreign(&**disk, dir)?;
    check_small_files(&**disk, dir, identity)?;
    inventory::clear(&**disk, dir)?;
    let log = dir.join(LOG);
    create_dir(&**disk, &log)?;
    create_dir(&**disk, &dir.join(SNAPSHOTS))?;
    Wal::create(disk, &log, identity, options)?;
    write_boots(&**disk, dir, identity, 0, data_id)?;
    replace_checksummed(&**disk, &dir.join(IDENTITY), identity, &[("format", FORMAT.to_string())])
}

/// Fails unless `dir` is safe to initialise: it must be empty, or contain only the leftovers of an interrupted
/// initialisation.
fn refuse_foreign(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let foreign = |entry: &str| WalError::NotADataDirectory { dir: dir.to_owned(), entry: entry.to_owned() };
    for name in disk.list(dir).map_err(cannot("list", dir))? {
        if !is_known(&name) {
            return Err(foreign(&name));
        }
    }
    let log = dir.join(LOG);
    let snapshots = dir.join(SNAPSHOTS);
    if disk.exists(&log).map_err(cannot("access", &log))? && !is_unused(disk, &log)? {
        return Err(foreign("a log with records"));
    }
    if disk.exists(&snapshots).map_err(cannot("access", &snapshots))?
        && !disk.list(&snapshots).map_err(cannot("list", &snapshots))?.is_empty()
    {
        return Err(foreign("snapshots"));
    }
    Ok(())
}

/// Whether a data directory may have an entry of this name.
pub(crate) fn is_known(name: &str) -> bool {
    let small_file = name.strip_suffix(UNFINISHED).unwrap_or(name);
    [LOCK, LOG, SNAPSHOTS].contains(&name)
        || SMALL_FILES.contains(&small_file)
        || [RUNS, RESULTS, REVOCATIONS].contains(&final_name(name))
}

pub(crate) fn write_boots(
    disk: &dyn Disk,
    dir: &Path,
    owner: &Identity,
    boots: u64,
    data_id: DataId,
) -> Result<(), WalError> {
    let lines = [("boots", boots.to_string()), ("directory", data_id.to_string())];
    replace_checksummed(disk, &dir.join(BOOTS), owner, &lines)
}

/// The boot count, and the id of the directory.
pub(crate) fn read_boots(disk: &dyn Disk, dir: &Path) -> Result<(u64, DataId), WalError> {
    let path = dir.join(BOOTS);
    let Some(file) = ChecksummedFile::read(disk, &path)? else {
        return Err(WalError::FileMissing { path });
    };
    Ok((file.get("boots")?, DataId(file.get("directory")?)))
}

/// Durably increases the boot count. Returns the previous incarnation number, the new and higher incarnation number,
/// and the id of the directory.
fn count_boot(
    disk: &dyn Disk,
    dir: &Path,
    owner: &Identity,
    now: WallTime,
) -> Result<(u64, u64, DataId), WalError> {
    let (last, data_id) = read_boots(disk, dir)?;
    let first = data_id.first_incarnation();
    // An older copy has an older count, so the count follows the clock.
    let boots = (last + 1).max(now.0.saturating_sub(first));
    if let Err(error) = write_boots(disk, dir, owner, boots, data_id) {
        if error.shortage().is_none() {
            return Err(error);
        }
        // On a full disk, the inventory lends its block. It has been checked, and is written again after the start.
        inventory::clear(disk, dir)?;
        write_boots(disk, dir, owner, boots, data_id)?;
    }
    Ok((first + last, first + boots, data_id))
}

/// Whether a directory has any file of a node, apart from the lock and what an interrupted creation has left. A directory
/// that cannot be read counts as holding data.
pub fn holds_data(disk: &dyn Disk, dir: &Path) -> bool {
    let has = |dir: &Path, is: fn(&str) -> bool| match disk.list(dir) {
        Ok(names) => names.iter().any(|name| is(name)),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    let has_files = has(dir, |name| SMALL_FILES.contains(&name.strip_suffix(UNFINISHED).unwrap_or(name)))
        || [LOG, SNAPSHOTS].iter().any(|part| has(&dir.join(part), is_data));
    has_files && !is_half_created(disk, dir)
}

/// Whether `dir` has only what [`initialise`] writes before the identity file. No node has ever run on such a directory.
fn is_half_created(disk: &dyn Disk, dir: &Path) -> bool {
    let is_early =
        |name: &String| [LOCK, LOG, SNAPSHOTS, BOOTS].contains(&name.as_str()) || name.ends_with(UNFINISHED);
    disk.list(dir).is_ok_and(|names| names.iter().all(is_early))
        && matches!(read_boots(disk, dir), Ok((0, _)) | Err(WalError::FileMissing { .. }))
        && refuse_foreign(disk, dir).is_ok()
}

/// Whether the log or the snapshot directory may contain a file with this name.
pub(crate) fn is_data(name: &str) -> bool {
    segment_id(name).is_some()
        || snapshot_index(name).is_some()
        || [UNFINISHED, SET_ASIDE].iter().any(|end| name.ends_with(end))
}
