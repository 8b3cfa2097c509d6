//! Small files that are replaced atomically: lines of `key = value`, with a checksum on the last line.
//!
//! A temporary file has a fixed name only if a node's lock on its data directory excludes other writers. Elsewhere, one
//! writer could give the final name to the half-written file of another.

use std::fmt::{Display, Write as _};
use std::path::{Path, PathBuf};

use consensusctl_core::NodeId;

use crate::defect::Defect;
use crate::disk::{Disk, read_file, write_file};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::log::segment::{UNFINISHED, crc32c};

/// The initial size of the buffer in which a file is formatted, in bytes.
const BUFFER_BYTES: usize = 1024;

/// Durably replaces a file, so that a crash leaves either the old or the new content: writes and syncs a temporary
/// file, renames it, and syncs the directory.
///
/// Several processes may replace the file at once: the last process wins. A crash may leave a temporary file; see
/// [`final_name`].
#[cfg(unix)]
pub fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> Result<(), WalError> {
    let unfinished = with_suffix(path, &format!(".{:016x}{UNFINISHED}", rand::random::<u64>()));
    replace_through(disk, &unfinished, path, content).inspect_err(|_| {
        // It may not have been created, or have been renamed already.
        let _ = disk.remove(&unfinished);
    })
}

/// The name that a temporary file was about to get. Other names are returned unchanged.
pub fn final_name(name: &str) -> &str {
    let Some(stem) = name.strip_suffix(UNFINISHED) else { return name };
    let is_random = |part: &str| part.len() == 16 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    stem.rsplit_once('.').filter(|(_, part)| is_random(part)).map_or(stem, |(name, _)| name)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn replace_through(disk: &dyn Disk, unfinished: &Path, path: &Path, content: &[u8]) -> Result<(), WalError> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    write_file(disk, unfinished, content)?;
    disk.rename(unfinished, path).map_err(cannot("rename", unfinished))?;
    disk.sync_dir(dir).map_err(cannot("sync", dir))
}

/// Formats the content of a metadata file: the owner, `lines` as `key = value`, and a checksum.
pub(crate) fn checksummed(owner: &Identity, lines: &[(&str, impl Display)]) -> String {
    let Identity { cluster_id, node, protocol } = owner;
    let mut text = String::with_capacity(BUFFER_BYTES);
    // Writing to a string cannot fail.
    let _ = writeln!(text, "cluster = {cluster_id:016x}\nnode = {node}\nprotocol = {protocol}");
    for (key, value) in lines {
        let _ = writeln!(text, "{key} = {value}");
    }
    let checksum = crc32c(&[text.as_bytes()]);
    let _ = writeln!(text, "crc32c = {checksum:08x}");
    text
}

/// Atomically and durably replaces a checksummed metadata file. The caller must hold the lock on the owner's data
/// directory.
pub(crate) fn replace_checksummed(
    disk: &dyn Disk,
    path: &Path,
    owner: &Identity,
    lines: &[(&str, impl Display)],
) -> Result<(), WalError> {
    replace_locked(disk, path, checksummed(owner, lines).as_bytes())
}

/// Atomically and durably replaces a file in a data directory, whose lock the caller must hold.
pub(crate) fn replace_locked(disk: &dyn Disk, path: &Path, content: &[u8]) -> Result<(), WalError> {
    replace_through(disk, &with_suffix(path, UNFINISHED), path, content)
}

/// A file of lines whose checksum was verified.
pub(crate) struct ChecksummedFile<'a> {
    path: &'a Path,
    body: String,
}

impl<'a> ChecksummedFile<'a> {
    /// Reads a file and verifies its checksum; `None` if there is no such file.
    pub(crate) fn read(disk: &dyn Disk, path: &'a Path) -> Result<Option<Self>, WalError> {
        if !disk.exists(path).map_err(cannot("access", path))? {
            return Ok(None);
        }
        let damaged = || WalError::Damaged { path: path.to_owned(), defect: Defect::Checksum };
        let mut body = String::from_utf8(read_file(disk, path)?).map_err(|_| damaged())?;
        let end = body.rfind("crc32c = ").ok_or_else(damaged)?;
        let expected = format!("crc32c = {:08x}\n", crc32c(&[&body.as_bytes()[..end]]));
        if body[end..] != expected {
            return Err(damaged());
        }
        body.truncate(end);
        Ok(Some(Self { path, body }))
    }

    /// Checks that the file at `path` is intact and belongs to `owner`. A missing file passes the check.
    pub(crate) fn check(disk: &dyn Disk, path: &'a Path, owner: &Identity) -> Result<(), WalError> {
        let Some(file) = Self::read(disk, path)? else { return Ok(()) };
        owner.check(path, &file.owner()?)
    }

    /// The node that the file belongs to.
    pub(crate) fn owner(&self) -> Result<Identity, WalError> {
        let parse = || {
            Some(Identity {
                cluster_id: u64::from_str_radix(self.all("cluster").next()?, 16).ok()?,
                node: NodeId(self.get("node").ok()?),
                protocol: self.get("protocol").ok()?,
            })
        };
        parse().ok_or_else(|| WalError::Damaged { path: self.path.to_owned(), defect: Defect::NoOwner })
    }

    /// The values of all lines with this key.
    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.body.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(" = "))
    }

    /// The value of `key`, parsed.
    pub(crate) fn get<T: std::str::FromStr>(&self, key: &str) -> Result<T, WalError> {
        let value = self.all(key).next().and_then(|value| value.parse().ok());
        value.ok_or_else(|| WalError::Damaged {
            path: self.path.to_owned(),
            defect: Defect::InvalidValue { key: key.to_owned() },
        })
    }
}
