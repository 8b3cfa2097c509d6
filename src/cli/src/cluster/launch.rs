//! Starting a cluster, perhaps with existing data.

use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use clap::Args;
use consensusctl_cluster as cluster;
use consensusctl_cluster::{
    Boot, ClusterDir, LaunchOptions, RestoreIntent, RevisionBump, UpOutcome, this_program,
};
use consensusctl_core::State;
use consensusctl_engine::{BackupOrigin, write_backup};
use consensusctl_kv::Store;
use consensusctl_server::registry;
use tempfile::NamedTempFile;

use crate::shell::files::NewFile;
use crate::shell::parse;
use crate::{CliContext, CliError, CliResult, interrupted};

/// How to start a new cluster with existing data.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewClusterArgs {
    /// The protocol of the new cluster [default: that of the old one, or raft]
    #[arg(long)]
    protocol: Option<String>,
    /// The number of nodes [default: 5 for raft, 4 for pbft]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// The port of the first node [default: 5001 for raft, 6001 for pbft]
    #[arg(long, value_name = "BASE", value_parser = parse::port)]
    port: Option<u16>,
    /// Run all nodes in a single process, instead of one process for each
    #[arg(long)]
    in_process: bool,
}

impl NewClusterArgs {
    /// Fails if any option for a new cluster was given. Called by commands that will not start a cluster.
    pub(crate) fn refuse(&self) -> CliResult {
        if *self == Self::default() {
            return Ok(());
        }
        Err(CliError::usage(
            "--protocol, --nodes, --port and --in-process are for a new cluster on this machine",
        ))
    }

    /// Marks the cluster that will be started. Until the backup is read, its name may be that of any protocol.
    pub(crate) fn announce(&self, context: &CliContext<'_>) -> CliResult<RestoreIntent> {
        let protocols = registry::protocols().map(|entry| entry.name);
        let possible = protocols.filter(|name| self.protocol.as_deref().is_none_or(|chosen| chosen == *name));
        let names = context
            .select
            .new_name()
            .map_or_else(|| possible.map(str::to_owned).collect(), |name| vec![name]);
        let state = context.state()?;
        let dirs = names.iter().map(|name| state.cluster(name)).collect::<Result<_, _>>()?;
        Ok(RestoreIntent::announce(dirs)?)
    }

    /// Starts a new cluster from the data in `backup`. With `--output json`, prints its status, as `cluster up` does.
    ///
    /// `before` is the protocol of the cluster that was backed up. It is used unless the arguments select another
    /// protocol.
    pub(crate) async fn start(
        &self,
        context: &mut CliContext<'_>,
        (backup, bump): (&Path, RevisionBump),
        before: &str,
    ) -> CliResult<ClusterDir> {
        let protocol = self.protocol.as_deref().unwrap_or(before);
        let entry = registry::named(protocol).map_err(CliError::usage)?;
        let backup = std::path::absolute(backup)
            .map_err(|error| CliError::usage(format!("{}: {error}", backup.display())))?;
        let options = LaunchOptions {
            protocol: Some(entry.name.to_owned()),
            nodes: Some(self.nodes.unwrap_or(entry.default_nodes as usize)),
            port: self.port,
            ..LaunchOptions::default()
        };
        let boot =
            Boot { in_process: self.in_process, backup: Some((backup, bump)), ..boot(context, options)? };
        let name = boot.dir.name().to_owned();
        let UpOutcome::Started(mut cluster) = start(context, &boot).await? else {
            return Err(boot.refuse_existing().into());
        };
        context.out.note(&format!("the cluster {name} is up with the data"));
        if context.out.is_json() {
            context.out.document(&cluster.status(true).await?)?;
        }
        Ok(boot.dir)
    }
}

/// Builds the parameters for a supervisor that launches a cluster with `options`, with one process for each node.
pub(crate) fn boot(context: &CliContext<'_>, options: LaunchOptions) -> CliResult<Boot> {
    let program = this_program()?;
    let name = match context.select.new_name() {
        Some(name) => name,
        None => options.default_name()?,
    };
    let dir = context.state()?.cluster(&name)?;
    let log = context.log.clone();
    Ok(Boot { log, ..Boot::new(dir, options, program) })
}

/// Starts a cluster if it is not running, and prints notes about it.
pub(crate) async fn start(context: &mut CliContext<'_>, boot: &Boot) -> CliResult<UpOutcome> {
    let interrupted = interrupted()?;
    let spinner = context.out.spinner(&format!("starting the cluster {}", boot.dir.name()));
    let mut notes = Vec::new();
    let outcome = cluster::up(boot, interrupted, |text| notes.push(text.to_owned())).await;
    spinner.finish_and_clear();
    for text in &notes {
        context.out.note(text);
    }
    Ok(outcome?)
}

/// Writes a state to a temporary file, from which a cluster can start.
pub(crate) fn write_temporary(origin: &BackupOrigin, state: State<Store>) -> CliResult<NamedTempFile> {
    // Only its owner can read it.
    let written = NamedTempFile::new().and_then(|file| write_state(origin, state, &file).map(|()| file));
    written.map_err(|error| CliError::failed(format!("cannot write a temporary file: {error}")))
}

/// Writes `state` to `file` as a backup, from which a cluster on other hosts can be started.
pub(crate) fn write_new(origin: &BackupOrigin, state: State<Store>, file: NewFile) -> CliResult {
    write_state(origin, state, &file.part)
        .map_err(|error| CliError::cannot("write", file.part.path(), error))?;
    file.finish()
}

pub(super) fn write_state(
    origin: &BackupOrigin,
    mut state: State<Store>,
    file: &NamedTempFile,
) -> io::Result<()> {
    let mut output = BufWriter::new(file.as_file());
    write_backup(origin, &*state.snapshot(), &mut output)?;
    output.flush()
}
