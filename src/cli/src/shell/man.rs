//! `man`: man pages, made from the same descriptions as the help texts.

use std::fs;
use std::path::Path;

use clap::Command;

use crate::{CliError, CliResult};

/// Writes the man pages of `program` to `dir`, creating the directory if needed.
pub(crate) fn run(dir: &Path, program: Command) -> CliResult {
    let written = fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
    written.map_err(|error| CliError::cannot("write man pages to", dir, error))
}
