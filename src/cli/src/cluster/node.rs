//! `node`: runs one node in the foreground.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::{ClusterConfig, MAKE_KEYS};
use consensusctl_cluster::{
    AttackSpec, DiskFault, NodeServer, NodeStart, RestoreTarget, certificate_file, credentials, is_loopback,
    node_config, restore,
};
use consensusctl_core::text::joined;
use consensusctl_core::{Attack, DataId, NodeId};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_node::new_data_id;
use consensusctl_server::Handle;
use consensusctl_wal::{RealDisk, list_data_dir};
use sd_notify::NotifyState;

use crate::shell::{files, logging, parse};
use crate::{CliError, CliResult, Context, interrupted};

#[derive(Debug, Args)]
#[command(after_help = "\
Example, on the host of member 2:
  consensusctl node --id 2 --config cluster.toml --create   the first time
  consensusctl node --id 2 --config cluster.toml            from then on
  consensusctl node --id 2 --config cluster.toml --join     after its data was lost

The node authenticates to its peers with a certificate. If the protocol signs messages, as PBFT does, it also \
needs a private key. `consensusctl cluster new` makes both for each node.

SIGTERM and Ctrl-C stop the node gracefully. A node that was removed from the cluster exits with 7. Logs go to standard \
error.")]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    files: NodeFiles,
    /// The address to listen on, as host:port, if it differs from the member's address in the configuration
    #[arg(long, value_name = "ADDRESS", value_parser = parse::address)]
    listen: Option<String>,
    /// The rollback marker: a file outside the data directory in which the node records its durable position. If the
    /// directory is replaced with an older copy, the node detects this and catches up before it votes again
    #[arg(long, alias = "anchor", value_name = "FILE")]
    marker: Option<PathBuf>,
    /// Allow faults to be injected into the node
    #[arg(long)]
    laboratory: bool,
    /// Make the node Byzantine, with this attack; requires --laboratory
    #[arg(long, value_name = "ATTACK")]
    malicious: Option<String>,
    /// Create the data directory, on the first start of a new cluster only: a node that has lost its data has forgotten
    /// what it promised to the others, and needs --join instead
    #[arg(long)]
    create: bool,
    /// Create the data directory of a node that joins a running cluster, or that has lost its data: the others bring it
    /// up to date before it votes
    #[arg(long, conflicts_with = "create")]
    join: bool,
    /// Create the data directory from a backup, on the first start of a new cluster; give every member the same backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["create", "join"])]
    restore: Option<PathBuf>,
}

/// A node on this host, and where its files are.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct NodeFiles {
    /// The id of the member [default: the one whose certificate is here]
    #[arg(long)]
    id: Option<u64>,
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
    /// Fills in the defaults, by the configuration in `file`.
    pub(crate) fn locate(
        &self,
        context: &Context<'_>,
        config: &ClusterConfig,
        file: &Path,
    ) -> CliResult<RestoreTarget> {
        let members = || config.members.iter().map(|member| member.id);
        let id = self.id.map_or_else(|| self.certified(members(), file), Ok)?;
        if config.member(id).is_none() {
            return Err(CliError::usage(format!("{} has no member {id}", file.display()))
                .hint(format!("its members are {}", joined(members()))));
        }
        let data_dir = self.data_dir.clone().map_or_else(|| default_data_dir(context, config, id), Ok)?;
        // Absolute, because the log is read from other directories.
        let data_dir = std::path::absolute(&data_dir)
            .map_err(|error| CliError::usage(format!("{}: {error}", data_dir.display())))?;
        Ok(RestoreTarget { id, data_dir, key_file: key_file(self, config, id)? })
    }

    /// The only one of these members whose certificate is here.
    fn certified(&self, members: impl Iterator<Item = u64>, file: &Path) -> CliResult<u64> {
        let is_here = |id: &u64| match &self.certificate {
            Some(named) => credentials(named, NodeId(*id)).is_ok(),
            None => self.certificate_of(file, *id).exists(),
        };
        let problem = match members.filter(is_here).collect::<Vec<_>>()[..] {
            [id] => return Ok(id),
            [] => "there is no usable certificate of a member here",
            _ => "the certificates of several members are here",
        };
        Err(CliError::usage(problem).hint("name the member with --id"))
    }

    fn certificate_of(&self, config: &Path, id: u64) -> PathBuf {
        self.certificate
            .clone()
            .unwrap_or_else(|| certificate_file(config.parent().unwrap_or(Path::new("")), id))
    }
}

pub(crate) async fn run(context: &mut Context<'_>, args: NodeArgs) -> CliResult {
    let backup = args.restore.as_deref().map(files::stored).transpose()?;
    let interrupted = interrupted()?;
    let file = context.select.node_file();
    let config = ClusterConfig::load(&file)?;
    let _log = logging::start(context.log.as_deref(), &config.log, None)?;
    let target = args.files.locate(context, &config, &file)?;
    let malicious = attack(&args, &config, target.id)?;
    if let Some(backup) = backup {
        restore((*backup).as_ref(), &config, std::slice::from_ref(&target))?;
    }
    let RestoreTarget { id, data_dir, key_file } = target;
    let certificate = args.files.certificate_of(&file, id);
    let start = NodeStart {
        id,
        create: data_id(&args, &config, id, &data_dir)?.map(|id| id.0),
        data_dir,
        marker: args.marker.clone(),
        laboratory: args.laboratory,
        blocked: BTreeSet::new(),
        links: Vec::new(),
        disk: DiskFault::default(),
        certificate,
        key_file,
        malicious,
    };
    serve(context, &config, start, args.listen.as_deref(), interrupted).await
}

/// The id with which the data directory may be created.
fn data_id(args: &NodeArgs, config: &ClusterConfig, id: u64, data_dir: &Path) -> CliResult<Option<DataId>> {
    let has_data = || list_data_dir(&RealDisk, data_dir).is_ok_and(|found| found.identity.is_some());
    // Nodes that were added later could otherwise bootstrap the cluster a second time.
    if args.create && !config.bootstrap_members.is_empty() && !has_data() {
        return Err(CliError::usage(
            "--create is only for a new cluster, but this one has been reconfigured",
        )
        .hint("start a new member, or one that has lost its data, with --join"));
    }
    let key = config.member(id).and_then(|member| member.public_key);
    if args.join && key.is_some() && config.bootstrap_keys().get(&id) == key.as_ref() {
        return Err(CliError::usage(format!(
            "node {id} cannot join with its old key, because it has forgotten what it signed with it"
        ))
        .hint(format!(
            "give it a new one, where the operator's key is: consensusctl member recover {id} --config FILE"
        )));
    }
    Ok(match (args.create, args.join) {
        (true, _) => Some(DataId::BOOTSTRAP),
        (_, true) => Some(new_data_id()),
        _ => None,
    })
}

/// Runs a node until it fails, or until `stopped` completes. It listens on `listen`, or else on its own address.
pub(crate) async fn serve(
    context: &mut Context<'_>,
    config: &ClusterConfig,
    start: NodeStart,
    listen: Option<&str>,
    stopped: impl Future<Output = ()>,
) -> CliResult {
    let (id, data_dir) = (start.id, start.data_dir.clone());
    let node = node_config(config, start)?;
    let member = config.member(id).map(|member| member.address.clone()).unwrap_or_default();
    let address = listen.map_or(member, str::to_owned);
    if config.client_tls != ClientPolicy::Certificate {
        warn_beyond_loopback(context, &address, "anyone who can reach it can read and write the store");
    }
    let mut host = NodeServer::start(config.entry(), node, listen).await?;
    tracing::info!(node = id, %address, "listening");
    announce(context, &config.name, id, &address, &data_dir)?;
    let mut stopped = std::pin::pin!(stopped);
    loop {
        tokio::select! {
            never = inform_systemd(host.handle()) => match never {},
            failure = host.failed() => host = host.recover(failure).await?,
            () = &mut stopped => break,
        }
    }
    host.stop().await;
    tracing::info!(node = id, "stopped");
    Ok(())
}

/// Notifies systemd that the node is ready, and pings its watchdog, if enabled, while the node responds.
async fn inform_systemd(node: Handle) -> Infallible {
    // This fails only if there is no systemd to notify.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let Some(limit) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        tokio::time::sleep(limit / 3).await;
        if node.status(false).await.is_ok() {
            let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        }
    }
}

/// The file with the node's private key, if the protocol signs.
fn key_file(args: &NodeFiles, config: &ClusterConfig, id: u64) -> CliResult<Option<PathBuf>> {
    let (protocol, signs) = (config.protocol, config.entry().signs);
    if !signs {
        return match &args.key {
            Some(_) => Err(CliError::usage(format!("{protocol} does not use keys: remove --key"))),
            None => Ok(None),
        };
    }
    let named = config.member(id).and_then(|member| member.key_file.as_ref());
    let file = args.key.as_ref().or(named).ok_or_else(|| {
        CliError::usage(format!("{protocol} nodes sign their messages, but node {id} has no private key"))
            .hint(format!("name its file with --key FILE or `key_file` in the configuration; {MAKE_KEYS}"))
    })?;
    Ok(Some(file.clone()))
}

/// The node's attack, if any. Refuses unknown attacks, and any attack on a node that does not allow
/// faults.
fn attack(args: &NodeArgs, config: &ClusterConfig, id: u64) -> CliResult<Option<Attack>> {
    let Some(name) = &args.malicious else { return Ok(None) };
    let attack = AttackSpec::always(Some(name.clone())).for_node(config.entry(), config.cluster_id, id)?;
    if args.laboratory {
        return Ok(Some(attack));
    }
    Err(CliError::usage("--malicious requires --laboratory, which allows faults on a node"))
}

/// Prints the only line on standard output; it tells a supervisor that the node serves.
fn announce(context: &mut Context<'_>, cluster: &str, id: u64, address: &str, data_dir: &Path) -> CliResult {
    if context.out.is_json() {
        let pid = std::process::id();
        return context.out.object(&serde_json::json!({
            "cluster": cluster, "id": id, "address": address, "pid": pid, "data_dir": data_dir,
        }));
    }
    let data = data_dir.display();
    context.out.line(&format!("node {id} of {cluster} listens on {address}; its data is in {data}"))
}

/// The default data directory of a node of this configuration.
pub(crate) fn default_data_dir(context: &Context<'_>, config: &ClusterConfig, id: u64) -> CliResult<PathBuf> {
    let name = context.select.cluster.as_deref().unwrap_or(&config.name);
    Ok(match &config.data_dir {
        Some(dir) => dir.join(format!("node-{id}")),
        None => context.state()?.cluster(name)?.node_dir(id),
    })
}

/// Warns if other hosts can reach `address`; `what` says what that means.
pub(crate) fn warn_beyond_loopback(context: &mut Context<'_>, address: &str, what: &str) {
    if !is_loopback(address) {
        context
            .out
            .warn(&format!("{address} is not a loopback address, and {what}: use a network that you trust"));
    }
}
