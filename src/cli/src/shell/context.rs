//! What every subcommand needs: output, state directory, global options.

use std::env;
use std::path::PathBuf;

use clap::Args;
use consensusctl_cluster::config::ConfigError;
use consensusctl_cluster::{Error, ErrorKind, StateDir};
use consensusctl_wal::WalError;

use super::logging;
use super::select::{Reach, SelectArgs, Selection};
use crate::{CliError, CliResult, Exit, Format, Output, Program};

/// Options of all subcommands.
#[derive(Clone, Debug, Args)]
pub(crate) struct GlobalArgs {
    #[command(flatten)]
    select: SelectArgs,
    /// The output format
    #[arg(long, global = true, value_enum, default_value_t, help_heading = "Global options")]
    pub(crate) output: Format,
    /// The directory that holds all clusters [default: `$CONSENSUSCTL_STATE_DIR`, or `$XDG_STATE_HOME/consensusctl`, or
    /// ~/.local/state/consensusctl]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub(crate) state_dir: Option<PathBuf>,
    /// Do not ask before destroying data; without a terminal, nothing is asked anyway
    #[arg(long, short, global = true, help_heading = "Global options")]
    yes: bool,
    /// The log filter, instead of `RUST_LOG`: levels and `TARGET=LEVEL` pairs, such as `debug` or `info,consensusctl::storage=debug`
    #[arg(long, global = true, value_name = "FILTER", help_heading = "Global options")]
    pub(crate) log: Option<String>,
}

/// The context that every subcommand runs in.
pub(crate) struct CliContext<'a> {
    /// Prints results and messages.
    pub(crate) out: &'a mut Output,
    /// The protocols of this binary.
    pub(crate) program: Program,
    /// The state directory, or the error from looking for it, which only some commands care about.
    state: Result<StateDir, Error>,
    /// The options that choose a cluster.
    pub(crate) select: SelectArgs,
    /// Which clusters the command can act on.
    pub(super) reach: Reach,
    /// The cluster that the options select, once a command has needed the cluster.
    pub(super) chosen: Option<Selection>,
    /// Whether `--yes` was given.
    pub(crate) is_confirmed: bool,
    /// The log filter from `--log`.
    pub(crate) log: Option<String>,
}

impl<'a> CliContext<'a> {
    pub(crate) fn new(
        global: &GlobalArgs,
        reach: Reach,
        program: Program,
        out: &'a mut Output,
    ) -> CliResult<Self> {
        logging::check(global.log.as_deref())?;
        out.asks &= !global.yes;
        Ok(Self {
            out,
            program,
            state: StateDir::new(global.state_dir.clone().or_else(state_dir_of_environment)),
            select: global.select.clone(),
            reach,
            chosen: None,
            is_confirmed: global.yes,
            log: global.log.clone(),
        })
    }

    /// The state directory, which holds all clusters.
    pub(crate) fn state(&self) -> CliResult<&StateDir> {
        self.state.as_ref().map_err(|error| error.clone().into())
    }
}

/// The state directory from the environment. This does not use clap's `env` attribute, which would show the value in
/// usage lines as if it had been typed.
fn state_dir_of_environment() -> Option<PathBuf> {
    env::var_os("CONSENSUSCTL_STATE_DIR").filter(|value| !value.is_empty()).map(PathBuf::from)
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        let exit = match error.kind {
            ErrorKind::Failed => Exit::Failed,
            ErrorKind::Partial => Exit::Partial,
            ErrorKind::Removed => Exit::Removed,
            ErrorKind::Usage => Exit::Usage,
            ErrorKind::Unreachable => Exit::Unreachable,
        };
        Self { message: error.message, hint: error.hint, exit }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Error::from(error).into()
    }
}

impl From<WalError> for CliError {
    fn from(error: WalError) -> Self {
        Self::failed(error.to_string())
    }
}
