//! What every subcommand needs: output, state directory, global options, signals.

use std::env;
use std::path::PathBuf;

use clap::Args;
use consensusctl_cluster::config::ConfigError;
use consensusctl_cluster::{Error, ErrorKind, InvalidEdit, StateDir};
use consensusctl_wal::WalError;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::logging;
use super::select::{SelectArgs, Selection};
use crate::{CliError, CliResult, Exit, Format, Output};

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
    /// The log filter, instead of `RUST_LOG`: levels and `TARGET=LEVEL` pairs, such as `debug` or `info,consensusctl::storage=debug`
    #[arg(long, global = true, value_name = "FILTER", help_heading = "Global options")]
    pub(crate) log: Option<String>,
}

/// The context that every subcommand runs in.
pub(crate) struct Context<'a> {
    /// Prints results and messages.
    pub(crate) out: &'a mut Output,
    /// The state directory, or the error from looking for it, which only some commands care about.
    state: Result<StateDir, Error>,
    /// The options that choose a cluster.
    pub(crate) select: SelectArgs,
    /// The cluster that they stand for, once that was needed.
    pub(super) chosen: Option<Selection>,
    /// The log filter from `--log`.
    pub(crate) log: Option<String>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(global: &GlobalArgs, out: &'a mut Output) -> CliResult<Self> {
        logging::check(global.log.as_deref())?;
        Ok(Self {
            out,
            state: StateDir::new(global.state_dir.clone().or_else(state_dir_of_environment)),
            select: global.select.clone(),
            chosen: None,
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

/// Completes on Ctrl-C or SIGTERM. As soon as this is called, even before it is awaited, they no longer end the
/// process.
pub(crate) fn interrupted() -> CliResult<impl Future<Output = ()>> {
    let listen =
        |kind| signal(kind).map_err(|error| CliError::failed(format!("cannot listen for signals: {error}")));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Reports Ctrl-C or SIGTERM to several tasks, now or later. While this exists, the signals do not end the process.
#[derive(Debug)]
pub(crate) struct Interrupt {
    received: watch::Receiver<bool>,
    _listener: JoinSet<()>,
}

impl Interrupt {
    /// Starts listening.
    pub(crate) fn listen() -> CliResult<Self> {
        let interrupted = interrupted()?;
        let (interrupt, received) = watch::channel(false);
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            interrupted.await;
            interrupt.send_replace(true);
            // Keep the sender: receivers must not see a closed channel.
            std::future::pending::<()>().await;
        });
        Ok(Self { received, _listener: listener })
    }

    /// Returns a receiver that turns true on the first signal.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.received.clone()
    }

    /// Whether a signal was received.
    pub(crate) fn received(&self) -> bool {
        *self.received.borrow()
    }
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

impl From<InvalidEdit> for CliError {
    fn from(error: InvalidEdit) -> Self {
        Error::from(error).into()
    }
}

impl From<WalError> for CliError {
    fn from(error: WalError) -> Self {
        Self::failed(error.to_string())
    }
}
