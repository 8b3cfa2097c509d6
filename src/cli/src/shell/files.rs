//! Files that are named on the command line, where `-` stands for standard input or output.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::{CliError, CliResult, Output};

pub(crate) fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Opens a file that is read once, from its beginning.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    if is_standard(path) {
        io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(path)
    }
}

/// Creates or truncates an output file. The path `-` means standard output.
///
/// Call [`Output::yield_to`] before printing any result, so that results do not mix with the file's contents.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    if is_standard(path) {
        io::stdout().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::create(path)
    }
}

/// [Creates](create) a file with this text.
pub(crate) fn write(path: &Path, text: &str) -> CliResult {
    match create(path).and_then(|mut file| file.write_all(text.as_bytes())) {
        // As with `| head`. The command still ends with its verdict.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(|error| CliError::cannot("write", path, error)),
    }
}

/// Returns a path from which the input can be read repeatedly, or by other processes. This is `path` itself, or a
/// temporary copy of standard input if `path` is `-`.
pub(crate) fn stored(path: &Path) -> CliResult<Box<dyn AsRef<Path>>> {
    if !is_standard(path) {
        return Ok(Box::new(path.to_owned()));
    }
    let copy = NamedTempFile::new().and_then(|mut file| io::copy(&mut io::stdin(), &mut file).map(|_| file));
    Ok(Box::new(copy.map_err(|error| CliError::failed(format!("cannot copy standard input: {error}")))?))
}

/// A backup file that is being written, readable only by its owner. `finish` gives the file its final name, or copies
/// it to standard output. Dropping an unfinished file removes it.
pub(crate) struct NewFile {
    pub(crate) part: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    pub(crate) fn begin(path: &Path, out: &mut Output) -> CliResult<Self> {
        let part = if is_standard(path) {
            if io::stdout().is_terminal() {
                return Err(CliError::usage("binary data is not written to a terminal")
                    .hint("redirect standard output"));
            }
            out.yield_to([path])?;
            NamedTempFile::new()
        } else if path.symlink_metadata().is_ok() {
            return Err(exists(path));
        } else {
            let mut prefix = path.file_name().unwrap_or_default().to_owned();
            prefix.push(".");
            tempfile::Builder::new().prefix(&prefix).suffix(".part").tempfile_in(dir_of(path))
        };
        Ok(Self {
            part: part.map_err(|error| CliError::cannot("write", path, error))?,
            path: path.to_owned(),
        })
    }

    /// Makes the file durable under its name, unless another file has taken that name in the meantime.
    pub(crate) fn finish(self) -> CliResult {
        let Self { part, path } = self;
        let finish = || {
            if is_standard(&path) {
                return io::copy(&mut part.reopen()?, &mut create(&path)?).map(drop);
            }
            part.as_file().sync_all()?;
            part.persist_noclobber(&path)?;
            File::open(dir_of(&path))?.sync_all()
        };
        finish().map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => exists(&path),
            _ => CliError::cannot("write", &path, error),
        })
    }
}

fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn exists(file: &Path) -> CliError {
    CliError::usage(format!("{} exists already", file.display())).hint("choose another name")
}
