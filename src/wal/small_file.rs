//! Small files that are replaced atomically: lines of `key = value`, with a checksum on the last line.

use std::path::Path;

use super::disk::{Disk, OpenMode, read_all};
use super::error::{WalError, cannot};
use super::segment::{UNFINISHED, crc32c};

/// Durably replaces a file, so that a crash leaves either the old or the new content: writes and syncs a temporary
/// file, renames it, and syncs the directory.
pub fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> Result<(), WalError> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let unfinished = dir.join(format!("{name}{UNFINISHED}"));
    let file = disk.open(&unfinished, OpenMode::Create).map_err(cannot("create", &unfinished))?;
    file.write_at(0, content).map_err(cannot("write", &unfinished))?;
    file.sync_data().map_err(cannot("sync", &unfinished))?;
    disk.rename(&unfinished, path).map_err(cannot("rename", &unfinished))?;
    disk.sync_dir(dir).map_err(cannot("sync", dir))
}

/// Durably replaces a file with these lines and their checksum.
pub(super) fn replace_checksummed(
    disk: &dyn Disk,
    path: &Path,
    lines: &[(&str, String)],
) -> Result<(), WalError> {
    let body = lines.iter().fold(String::new(), |body, (key, value)| body + key + " = " + value + "\n");
    let content = format!("{body}crc32c = {:08x}\n", crc32c(&[body.as_bytes()]));
    replace_file(disk, path, content.as_bytes())
}

/// A file of lines whose checksum was verified.
pub(super) struct ChecksummedFile<'a> {
    path: &'a Path,
    body: String,
}

impl<'a> ChecksummedFile<'a> {
    /// Reads a file and verifies its checksum; `None` if there is no such file.
    pub(super) fn read(disk: &dyn Disk, path: &'a Path) -> Result<Option<Self>, WalError> {
        if !disk.exists(path).map_err(cannot("access", path))? {
            return Ok(None);
        }
        let file = disk.open(path, OpenMode::Read).map_err(cannot("open", path))?;
        let content = read_all(&*file).map_err(cannot("read", path))?;
        let damaged = || WalError::Damaged {
            path: path.to_owned(),
            why: "its content does not match its checksum".to_owned(),
        };
        let mut body = String::from_utf8(content).map_err(|_| damaged())?;
        let end = body.rfind("crc32c = ").ok_or_else(damaged)?;
        let expected = format!("crc32c = {:08x}\n", crc32c(&[&body.as_bytes()[..end]]));
        if body[end..] != expected {
            return Err(damaged());
        }
        body.truncate(end);
        Ok(Some(Self { path, body }))
    }

    /// The values of all lines with this key.
    pub(super) fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.body.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(" = "))
    }

    /// The value of `key`, parsed.
    pub(super) fn get<T: std::str::FromStr>(&self, key: &str) -> Result<T, WalError> {
        let value = self.all(key).next().and_then(|value| value.parse().ok());
        value.ok_or_else(|| WalError::Damaged {
            path: self.path.to_owned(),
            why: format!("it has no valid `{key}`"),
        })
    }
}
