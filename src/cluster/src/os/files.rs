//! The supervisor's files: private to the user, and replaced durably.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use consensusctl_core::text::shell_path;
use consensusctl_wal::{RealDisk, WalError, replace_file};

use crate::{Error, Result};

/// Replaces a small file durably and atomically: even after a crash of the machine, it has either the old or the new
/// content.
pub(crate) fn replace(path: &Path, text: &str) -> Result<()> {
    Ok(replace_file(&RealDisk, path, text.as_bytes())?)
}

/// Removes a file if it exists.
pub(crate) fn remove_if_there(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::at("cannot remove", path, &error))
        }
        _ => Ok(()),
    }
}

/// Opens a log file for appending.
pub fn open_log(path: &Path) -> Result<File> {
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path);
    file.map_err(|error| Error::at("cannot open", path, &error))
}

/// Creates a directory and its parents. Only the owner can read them.
pub(crate) fn create_private(path: &Path) -> Result<()> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|error| Error::at("cannot create", path, &error))
}

/// A private directory of this user with a short path. It is in `/tmp`, as `$TMPDIR` may be long and differ between
/// shells.
pub(crate) fn runtime_dir() -> Result<PathBuf> {
    let path = PathBuf::from(format!("/tmp/consensusctl-{}", nix::unistd::getuid()));
    create_ours(&path)?;
    Ok(path)
}

/// Creates a directory in a place where others can write, too. Makes sure that the directory is ours: an existing
/// directory may belong to another user, or be a link to something that another user wants overwritten.
fn create_ours(path: &Path) -> Result<()> {
    let cannot = |error: &io::Error| Error::io(format!("cannot use {}", path.display()), error);
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(cannot(&error)),
    }
    let meta = fs::symlink_metadata(path).map_err(|error| cannot(&error))?;
    let ours = meta.is_dir() && meta.uid() == nix::unistd::getuid().as_raw();
    if !ours || meta.permissions().mode() & 0o022 != 0 {
        return Err(Error::failed(format!(
            "cannot use {}: it is not a directory that only this user can write to",
            path.display()
        ))
        .hint(format!("inspect it with `ls -ld {}`, then remove it", shell_path(path))));
    }
    Ok(())
}

impl From<WalError> for Error {
    fn from(error: WalError) -> Self {
        Self::failed(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::symlink_metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_replaced_file_is_private_and_leaves_no_temporary_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("served");
        replace(&path, "old").unwrap();
        replace(&path, "new").unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), mode(&path)), ("new", 0o600));
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1);
    }

    #[test]
    fn writers_of_one_file_do_not_share_a_temporary_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = &temp.path().join("served");
        let texts = ["a".repeat(100), "b".repeat(5000)];
        std::thread::scope(|scope| {
            for text in &texts {
                scope.spawn(|| {
                    for _ in 0..20 {
                        replace(path, text).unwrap();
                        assert!(texts.contains(&fs::read_to_string(path).unwrap()));
                    }
                });
            }
        });
    }

    #[test]
    fn a_link_at_a_predictable_temporary_path_has_no_effect() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("served");
        let victim = temp.path().join("victim");
        fs::write(&victim, "precious").unwrap();
        symlink(&victim, temp.path().join("served.tmp")).unwrap();
        replace(&path, "new").unwrap();
        assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
    }

    #[test]
    fn a_temporary_file_that_a_crash_has_left_is_recognized() {
        let names = ["a.toml.00000000000000ff.tmp", "a.toml.tmp", "a.toml"];
        assert_eq!(names.map(consensusctl_wal::final_name), ["a.toml"; 3]);
    }

    #[test]
    fn a_directory_that_is_a_link_or_writable_by_others_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let ours = temp.path().join("ours");
        let link = temp.path().join("link");
        let open = temp.path().join("open");
        create_ours(&ours).unwrap();
        create_ours(&ours).unwrap();
        assert_eq!(mode(&ours), 0o700);
        symlink(&ours, &link).unwrap();
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, fs::Permissions::from_mode(0o777)).unwrap();
        for path in [link, open] {
            let error = create_ours(&path).unwrap_err();
            let path = path.display();
            assert_eq!(
                error.message,
                format!("cannot use {path}: it is not a directory that only this user can write to")
            );
        }
    }
}
