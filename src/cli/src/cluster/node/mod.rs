//! `node`: runs one node in the foreground, creates its data directory, or installs it as a service.

pub(crate) mod etcd;
mod init;
mod install;
mod serve;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use consensusctl_cluster::config::{ClusterConfig, for_node};
use consensusctl_cluster::{
    AttackSpec, CredentialSource, FirstStarts, NodeStart, RestoreTarget, certificate_file, is_loopback,
};
use consensusctl_core::text::joined;
use consensusctl_core::{Attack, NodeId, SuggestedCommand};
use init::Origin;
pub(crate) use serve::serve;

use crate::shell::select::default_data_dir;
use crate::shell::signals::Signals;
use crate::shell::{logging, parse};
use crate::{CliContext, CliError, CliResult};

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples, in the folder of a host:
  sudo consensusctl node install   install, initialise and start it as a service
  consensusctl node init           or create its data directory, once,
  consensusctl node                and run it in the foreground

The node authenticates to its peers with a certificate. If the protocol signs messages, as PBFT does, it also \
needs a private key. `consensusctl cluster new` makes both for each node.

SIGTERM hands its leadership over, lets calls finish, and stops the node; Ctrl-C does without the handover. SIGHUP reloads \
its settings. A node that was removed from the cluster exits with 7. Logs go to standard \
error."
)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    command: Option<NodeCommand>,
    #[command(flatten)]
    files: NodeFiles,
    /// The address to listen on, as host:port, if it differs from the member's address in the configuration
    #[arg(long, value_name = "ADDRESS", value_parser = parse::listen_address)]
    listen: Option<String>,
    /// Also serve metrics and health checks on this address, without TLS
    #[arg(long, value_name = "ADDRESS", value_parser = parse::listen_address)]
    metrics_listen: Option<String>,
    /// The rollback marker: a file outside the data directory in which the node records its durable position. If the
    /// directory is replaced with an older copy, the node detects this and catches up before it votes again [default: a
    /// file in the state directory]
    #[arg(long, value_name = "FILE")]
    marker: Option<PathBuf>,
    /// Allow faults to be injected into the node
    #[arg(long)]
    laboratory: bool,
    /// Make the node Byzantine, with this attack; requires --laboratory
    #[arg(long, value_name = "ATTACK")]
    malicious: Option<String>,
    /// Create the data directory, on the first start of a new cluster only: a node that has lost its data has forgotten
    /// what it promised to the others, and needs --join instead
    #[arg(long, conflicts_with_all = ["join", "restore"])]
    create: bool,
    /// If the data directory is empty, assume that it was lost: the node does not vote until it has caught up, and on PBFT
    /// until it has a new key. This is safe in services, unlike --create and --join
    #[arg(long, conflicts_with_all = ["join", "restore"])]
    rejoin: bool,
    #[command(flatten)]
    origin: Origin,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Create the data directory of a node, and exit; without options, for a new cluster
    Init {
        #[command(flatten)]
        files: NodeFiles,
        #[command(flatten)]
        origin: Origin,
    },
    /// Install a node as a systemd service, create its data directory, and start it
    #[command(after_help = install::HELP)]
    Install {
        /// The id of the member [default: the one whose certificate is here]
        #[arg(long)]
        id: Option<NodeId>,
        #[command(flatten)]
        origin: Origin,
    },
}

/// The command-line options that identify a node on this host and locate its data, certificate and key.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct NodeFiles {
    /// The id of the member [default: the one whose certificate is here]
    #[arg(long)]
    id: Option<NodeId>,
    /// The node's data directory [default: node-ID in the configuration's `data_dir`, or in the state directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The file with the node's certificate [default: keys/node-ID.pem next to the configuration]
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// The file with the node's private key [default: the member's `key_file` in the configuration]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

impl NodeFiles {
    /// Determines the node's id, data directory and key file. Omitted options get their defaults from `config`, which
    /// was read from `file`.
    pub(crate) fn locate(
        &self,
        context: &CliContext<'_>,
        config: &ClusterConfig,
        file: &Path,
    ) -> CliResult<RestoreTarget> {
        let id = self.id(config, file)?;
        let data_dir = self.data_dir.clone().map_or_else(|| default_data_dir(context, config, id), Ok)?;
        // Absolute, because the log is read from other directories.
        let data_dir = std::path::absolute(&data_dir)
            .map_err(|error| CliError::usage(format!("{}: {error}", data_dir.display())))?;
        Ok(RestoreTarget { id, data_dir, key_file: key_file(self, config, id)? })
    }

    /// The id given with `--id`, or else the id of the only member whose certificate is on this host.
    fn id(&self, config: &ClusterConfig, file: &Path) -> CliResult<NodeId> {
        let members = || config.members.iter().map(|member| member.id);
        if config.pki.is_some() && self.certificate.is_some() {
            return Err(CliError::usage("--certificate has no effect: the section [pki] names the files"));
        }
        if let Some(id) = self.id {
            let unknown = || {
                CliError::usage(format!("{} has no member {id}", file.display()))
                    .hint(format!("its members are {}", joined(members())))
            };
            return config.member(id).map(|_| id).ok_or_else(unknown);
        }
        let here = CredentialSource::on_this_host(config, |id| self.certificate_of(file, id));
        let problem = match &here[..] {
            [only] => return Ok(only.id()),
            [] => "there is no usable certificate of a member here",
            _ => "the certificates of several members are here",
        };
        Err(CliError::usage(problem).hint(if here.is_empty() {
            "copy the host's whole folder; to see what is missing, name the member with --id"
        } else {
            "name the member with --id"
        }))
    }

    fn certificate_of(&self, config: &Path, id: NodeId) -> PathBuf {
        self.certificate
            .clone()
            .unwrap_or_else(|| certificate_file(config.parent().unwrap_or(Path::new("")), id))
    }
}

/// The error for a node whose configuration `file` does not exist.
fn no_configuration(file: &Path) -> CliError {
    let up = SuggestedCommand::new("cluster up");
    let members = "127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003";
    let new = SuggestedCommand::new("cluster new").arg(file.display()).option("--member", members);
    CliError::usage(format!(
        "a node needs the configuration of its cluster, but there is no {}",
        file.display()
    ))
    .hint(format!("to run all nodes on this machine: {up}; to start each node yourself, begin with: {new}"))
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: NodeArgs) -> CliResult {
    let file = context.select.node_file();
    if matches!(file.try_exists(), Ok(false)) {
        return Err(no_configuration(&file));
    }
    let config = ClusterConfig::load(&file)?;
    match &args.command {
        Some(NodeCommand::Init { files, origin }) => {
            return init::run(context, &config, &file, files, origin);
        }
        Some(NodeCommand::Install { id, origin }) => {
            let id = NodeFiles { id: *id, ..NodeFiles::default() }.id(&config, &file)?;
            return install::run(context, &config, &file, id, origin);
        }
        None => {}
    }
    let target = args.files.locate(context, &config, &file)?;
    let malicious = attack(&args, &config, target.id)?;
    if let Some(address) = args.listen.as_ref().filter(|address| !config.may_listen_at(address)) {
        return Err(CliError::usage(format!(
            "the cluster is set up for this machine alone, so anyone who reaches {address} could use the store"
        ))
        .hint("set `listen` in the member's section instead, which makes clients show a certificate"));
    }
    let load = || -> CliResult<ClusterConfig> {
        let mut config = ClusterConfig::load(&file)?;
        config.log.file = config.log.file.map(|file| for_node(&file, target.id));
        if let Some(member) = config.members.iter_mut().find(|member| member.id == target.id) {
            let own = &mut member.endpoints;
            own.listen = args.listen.clone().or(own.listen.take());
            own.metrics_listen = args.metrics_listen.clone().or(own.metrics_listen.take());
        }
        Ok(config)
    };
    let log = logging::start(context.log.as_deref(), &load()?.log)?;
    let first_starts =
        FirstStarts::new(context.state().ok(), args.marker.as_deref().into_iter().chain([&*file]));
    let is_first_start = args.create && !init::has_data(&target.data_dir);
    let create = match args.origin.prepare(context, args.create, &config, &target, &first_starts)? {
        None if args.rejoin => init::prepare_rejoin(&config, &target)?,
        create => create,
    };
    let signals = Signals::of_node()?;
    let RestoreTarget { id, data_dir, key_file } = target;
    let certificate = args.files.certificate_of(&file, id);
    let marker = args
        .marker
        .clone()
        .or_else(|| consensusctl_node::default_marker(context.state().ok()?.path(), config.cluster_id, id));
    let start = NodeStart {
        id,
        create: create.map(|id| id.0),
        data_dir,
        marker,
        laboratory: args.laboratory,
        certificate,
        key_file,
        malicious,
        ..NodeStart::default()
    };
    // This is first polled when the node runs. A start that fails earlier can be repeated.
    let while_running = async {
        if is_first_start {
            first_starts.record_creation(&config, id);
        }
        std::future::pending::<()>().await;
    };
    serve(context, &load, start, (signals, &log), while_running).await
}

/// The file with the node's private key, if the protocol signs.
fn key_file(args: &NodeFiles, config: &ClusterConfig, id: NodeId) -> CliResult<Option<PathBuf>> {
    let protocol = config.protocol;
    let signs = config.entry().signs;
    if !signs {
        return match &args.key {
            Some(_) => Err(CliError::usage(format!("{protocol} does not use keys: remove --key"))),
            None => Ok(None),
        };
    }
    let named = config.member(id).and_then(|member| member.key_file.as_ref());
    let file = args.key.as_ref().or(named).ok_or_else(|| {
        CliError::usage(format!("{protocol} nodes sign their messages, but node {id} has no private key"))
            .hint(format!(
                "name its file with --key FILE or `key_file` in the configuration{}",
                config.how_to_make_keys()
            ))
    })?;
    Ok(Some(file.clone()))
}

/// The node's attack, if any. Refuses unknown attacks, and any attack on a node that does not allow
/// faults.
fn attack(args: &NodeArgs, config: &ClusterConfig, id: NodeId) -> CliResult<Option<Attack>> {
    let Some(name) = &args.malicious else { return Ok(None) };
    let attack = consensusctl_cluster::attack_for(
        &AttackSpec::always(Some(name.clone())),
        config.entry(),
        config.cluster_id,
        id,
    )?;
    if args.laboratory {
        return Ok(Some(attack));
    }
    Err(CliError::usage("--malicious requires --laboratory, which allows faults on a node"))
}

/// Prints a warning if `address` is not a loopback address. `what` is the clause of the warning that describes the
/// risk.
pub(crate) fn warn_beyond_loopback(context: &mut CliContext<'_>, address: &str, what: &str) {
    if !is_loopback(address) {
        context
            .out
            .warn(&format!("{address} is not a loopback address, and {what}: use a network that you trust"));
    }
}
