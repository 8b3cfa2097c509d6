//! `man`: man pages, made from the same descriptions as the help texts.

use std::fs;
use std::path::PathBuf;

use clap::{Args, Command};

use crate::{CliError, CliResult};

/// Arguments of `man`.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// The directory for the pages, which must exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Writes the pages of `program`.
pub(crate) fn run(args: &ManArgs, program: Command) -> CliResult {
    let written = fs::create_dir_all(&args.dir).and_then(|()| clap_mangen::generate_to(program, &args.dir));
    written.map_err(|error| CliError::cannot("write man pages to", &args.dir, error))
}
