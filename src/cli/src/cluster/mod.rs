//! Commands that start, stop and change clusters. This file has `cluster up`, `down`, `restart` and `list`.

pub(crate) mod backup;
pub(crate) mod config;
pub(crate) mod gateway;
mod launch;
pub(crate) mod member;
pub(crate) mod migrate;
mod new;
pub(crate) mod node;
mod provenance;
mod recover;
pub(crate) mod supervisor;
pub(crate) mod upgrade;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::{ClusterConfig, LogConfig};
use consensusctl_cluster::{
    Adversaries, AdversaryChoice, Boot, ClusterDir, ClusterStatus, Fault, Info, LaunchOptions, Lock,
    NodeState, ObservedNode, Request, SupervisedCluster, UpOutcome, remove, this_program,
};
use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use consensusctl_scenario::Target;
use consensusctl_scenario::args::RestartArgs;
use consensusctl_wal::bytes_on_disk;
use indicatif::HumanBytes;
use launch::{boot, start};
use new::NewArgs;
use recover::RecoverArgs;
use serde::Serialize;
use upgrade::UpgradeArgs;

use crate::inspect::{status, ui};
use crate::shell::{logging, parse};
use crate::{CliContext, CliError, CliResult, Exit, interrupted};

const UP_EXAMPLES: &str = "\
Examples:
  consensusctl cluster up                five Raft nodes, as processes, on ports 5001-5005
  consensusctl cluster up --nodes 3 --port 7001 --name small
  consensusctl cluster up --in-process   the nodes as tasks of one process
  consensusctl cluster up --config FILE  with settings, as in the project's cluster.toml
  consensusctl cluster up --fresh        discard the old data and keys
  consensusctl cluster up --foreground   stay attached; Ctrl-C stops the cluster
  consensusctl cluster up --protocol pbft --malicious 4
                                         four PBFT replicas on ports 6001-6004, one of which lies

A stopped cluster starts again with its data, keys and Byzantine replicas; a running one is left unchanged. If some nodes \
cannot start, the cluster runs without them as long as the others form a quorum, and the exit code is 6.";

const RESTART_EXAMPLES: &str = "\
Examples:
  consensusctl cluster restart             all nodes, including killed and failed ones
  consensusctl cluster restart 3,4
  consensusctl cluster restart --rolling   one node at a time, without downtime";

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Start a cluster, and wait until it is ready
    #[command(after_help = UP_EXAMPLES)]
    Up(UpArgs),
    /// Stop a cluster; its data is kept
    Down {
        /// Also remove the cluster's data
        #[arg(long)]
        wipe: bool,
    },
    /// Restart nodes; nodes that are down are started, and so is a cluster that is down
    #[command(after_help = RESTART_EXAMPLES)]
    Restart(RestartArgs),
    /// Upgrade or downgrade the nodes of a running cluster to another version of consensusctl
    Upgrade(UpgradeArgs),
    /// Add or remove nodes of a running cluster until it has N voters
    Scale {
        /// The number of voting nodes; see `member` for other membership changes
        #[arg(value_name = "N")]
        nodes: usize,
        #[command(flatten)]
        options: member::ChangeOptions,
    },
    /// List all clusters in the state directory
    List,
    /// Start a new cluster with the data of one that has permanently lost its quorum
    Recover(RecoverArgs),
    /// Write the configuration of a cluster that spans several hosts, or give an existing one an id
    New(NewArgs),
}

/// How to start a cluster. Omitted options take their values from the cluster's existing data, or else from the
/// defaults.
#[derive(Clone, Debug, Args)]
struct LaunchArgs {
    /// The protocol: raft, which tolerates crashes, or pbft, which also tolerates Byzantine faults [default: raft]
    #[arg(long)]
    protocol: Option<String>,
    /// The number of nodes [default: 5 for raft, 4 for pbft]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// The port of the first node; the others use the ports after it [default: 5001 for raft, 6001 for pbft]
    #[arg(long, value_name = "BASE", value_parser = parse::port)]
    port: Option<u16>,
    /// Make a node Byzantine, for example 4, 4=equivocate or 4=delay:by=100ms (see `byzantine list`); this lasts until
    /// `byzantine clear` or --malicious none
    #[arg(long, value_name = "ID[=ATTACK]", value_delimiter = ',')]
    malicious: Vec<AdversaryChoice>,
    /// Run all nodes in a single process, instead of one process for each
    #[arg(long)]
    in_process: bool,
    /// Serve the supervisor's /metrics on this port of 127.0.0.1; nodes serve theirs on their own ports
    #[arg(long, value_name = "PORT", value_parser = parse::port)]
    metrics_port: Option<u16>,
    /// Discard the cluster's old data and keys
    #[arg(long)]
    fresh: bool,
}

impl LaunchArgs {
    /// The names of the given options that the `running` cluster does not match.
    fn unmet(&self, boot: &Boot, running: &Info) -> CliResult<Vec<&'static str>> {
        let Boot { dir, options, .. } = boot;
        let config = ClusterConfig::load(&dir.config())?;
        let first = running.nodes.first().and_then(|node| node.address.rsplit(':').next()?.parse().ok());
        let has_other_adversaries = !self.malicious.is_empty() && {
            let wanted = Adversaries::choose(&self.malicious, config.entry(), &config)?;
            wanted.attacks() != Adversaries::load(dir)?.attacks()
        };
        let mut all = vec![
            ("--nodes", self.nodes.is_some_and(|nodes| nodes != running.nodes.len())),
            ("--port", self.port.is_some_and(|port| Some(port) != first)),
            ("--malicious", has_other_adversaries),
            ("--fresh", self.fresh),
            ("--in-process", self.in_process && !running.in_process),
            ("--metrics-port", self.metrics_port.is_some_and(|port| Some(port) != running.metrics_port)),
        ];
        // The plan also fails for some of those options, with a message that is meant for a stopped cluster.
        if options.config.is_some() && all.iter().all(|(_, is_unmet)| !is_unmet) {
            all.push(("--config", options.would_change(dir, &config)?));
        }
        Ok(all.into_iter().filter(|(_, is_unmet)| *is_unmet).map(|(name, _)| name).collect())
    }

    /// Converts the arguments to `LaunchOptions`, and makes the path of the configuration file absolute.
    fn to_options(&self, context: &CliContext<'_>) -> CliResult<LaunchOptions> {
        let absolute = |path: &PathBuf| {
            std::path::absolute(path).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))
        };
        Ok(LaunchOptions {
            protocol: self.protocol.clone(),
            nodes: self.nodes,
            port: self.port,
            config: context.select.config.as_ref().map(absolute).transpose()?,
            malicious: self.malicious.clone(),
            metrics_port: self.metrics_port,
        })
    }

    /// Builds the parameters with which the cluster's supervisor starts.
    fn to_boot(&self, context: &mut CliContext<'_>) -> CliResult<Boot> {
        let boot = boot(context, self.to_options(context)?)?;
        if self.fresh && boot.dir.config().exists() && !boot.dir.is_running() {
            confirm_wipe(context, &boot.dir)?;
        }
        Ok(Boot { in_process: self.in_process, fresh: self.fresh, ..boot })
    }
}

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    launch: LaunchArgs,
    /// Stay attached, and stop the cluster on Ctrl-C
    #[arg(long)]
    foreground: bool,
    /// Also open the web UI; see `ui`
    #[arg(long)]
    ui: bool,
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: ClusterCommand) -> CliResult {
    match command {
        ClusterCommand::Up(args) if args.foreground => foreground(context, &args).await,
        ClusterCommand::Up(args) => up(context, &args).await,
        ClusterCommand::Down { wipe } => down(context, wipe).await,
        ClusterCommand::Restart(args) => restart(context, args).await,
        ClusterCommand::Scale { nodes, options } => member::scale(context, nodes, options).await,
        ClusterCommand::Upgrade(args) => upgrade::run(context, args).await,
        ClusterCommand::List => list(context).await,
        ClusterCommand::Recover(args) => recover::run(context, &args).await,
        ClusterCommand::New(args) => new::run(context, &args),
    }
}

async fn up(context: &mut CliContext<'_>, args: &UpArgs) -> CliResult {
    let launch = &args.launch;
    let boot = launch.to_boot(context)?;
    let name = boot.dir.name().to_owned();
    let mut cluster = match start(context, &boot).await? {
        UpOutcome::Started(cluster) => {
            context.out.note(&format!("the cluster {name} is up"));
            cluster
        }
        UpOutcome::AlreadyRunning(cluster) => {
            let running = cluster.info().await?;
            if let Some(protocol) = launch.protocol.as_ref().filter(|name| **name != running.protocol) {
                return Err(CliError::failed(format!(
                    "the cluster {name} runs {}, not {protocol}; nothing was changed",
                    running.protocol
                ))
                .hint("to start another cluster, give it a different name with --name NAME"));
            }
            let unmet = launch.unmet(&boot, &running)?;
            if !unmet.is_empty() {
                let mut hint = format!("take it down first: {}", boot.dir.command("cluster down"));
                if unmet.contains(&"--malicious") {
                    hint += "; to change which nodes lie now, use `byzantine set` and `byzantine clear`";
                }
                let message = format!(
                    "the cluster {name} is running, so {} cannot take effect; nothing was changed",
                    joined(unmet)
                );
                return Err(CliError::failed(message).hint(hint));
            }
            context.out.note(&format!("the cluster {name} is already up; nothing was changed"));
            cluster
        }
    };
    let status = cluster.status(true).await?;
    show_up(context, &status)?;
    if status.nodes.iter().any(|node| node.state == NodeState::Stopped && node.is_member()) {
        let restart = cluster.dir().command("cluster restart");
        context.out.note(&format!("bring the stopped nodes back with: {restart}"));
    }
    if args.ui {
        ui::show(context, &cluster, 0, true).await?;
    }
    incomplete(&status, cluster.dir()).map_or(Ok(()), Err)
}

/// The error for a cluster that came up without some of its nodes.
fn incomplete(status: &ClusterStatus, dir: &ClusterDir) -> Option<CliError> {
    let failed: Vec<&ObservedNode> =
        status.nodes.iter().filter(|node| node.state == NodeState::Failed).collect();
    let ids: Vec<String> = failed.iter().map(|node| node.id.to_string()).collect();
    let [first, ..] = failed.as_slice() else { return None };
    let why: Vec<String> = failed
        .iter()
        .map(|node| format!("node {} is not running: {}", node.id, node.why.join(", ")))
        .collect();
    let log = first.log.clone().unwrap_or_else(|| dir.supervisor_log());
    let hint = match failed.len() {
        1 => format!("its log is {}; once the problem is fixed", log.display()),
        _ => format!("their logs are in {}; once the problems are fixed", log.with_file_name("").display()),
    };
    let restart = dir.command("cluster restart").list(&ids);
    let message = format!("the cluster {} is up, but {}", status.name, why.join("; "));
    Some(CliError::new(Exit::Partial, message).hint(format!("{hint}, run: {restart}")))
}

fn show_up(context: &mut CliContext<'_>, status: &ClusterStatus) -> CliResult {
    if context.out.is_json() {
        return context.out.document(status);
    }
    let vocabulary = status.entry().vocabulary;
    let header = ["id", "address", "pid", "state", "role"];
    let rows = status.nodes.iter().map(|node| {
        vec![
            node.id.to_string(),
            node.address.clone(),
            status::or_dash(node.pid.as_ref()),
            node.state.name().to_owned(),
            status::or_dash(node.role().map(|role| vocabulary.role(role)).as_ref()),
        ]
    });
    context.out.table(&header, rows.collect())?;
    if let Some(dir) = status.nodes.iter().find_map(|node| node.log.as_ref()?.parent()) {
        context.out.line(&format!("data and logs: {}", dir.display()))?;
    }
    note_faults(context, status);
    Ok(())
}

/// Prints how many faults the cluster tolerates, and what is wrong with it.
fn note_faults(context: &mut CliContext<'_>, status: &ClusterStatus) {
    let entry = status.entry();
    context.out.note(&format!(
        "{} ({})",
        entry.tolerance(status.nodes.len() as u64),
        entry.fault_model.summary()
    ));
    for node in status.nodes.iter().filter(|node| !node.is_honest()) {
        context.out.note(&status::honesty(node));
    }
    for warning in &status.warnings {
        context.out.warn(warning);
    }
    // Failed nodes are reported by `incomplete`, with more detail.
    if !status.why.is_empty() && status.nodes.iter().all(|node| node.state != NodeState::Failed) {
        context.out.warn(&format!("the cluster is not healthy: {}", status.why.join("; ")));
    }
}

/// Runs the supervisor in this process.
async fn foreground(context: &mut CliContext<'_>, args: &UpArgs) -> CliResult {
    let boot = args.launch.to_boot(context)?;
    let interrupted = interrupted()?;
    boot.create_dir()?;
    let log = LogConfig { file: Some(boot.dir.supervisor_log()), ..LogConfig::default() };
    let _log = logging::start(context.log.as_deref(), &log)?;
    let dir = boot.dir.clone();
    let (serves, serving) = tokio::sync::oneshot::channel();
    let notes = std::sync::Mutex::new(Vec::new());
    let progress = |text: String| notes.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(text);
    let cluster = cluster::run(boot, std::sync::Arc::new(context.program), interrupted, &progress, |info| {
        let _ = serves.send(info);
    });
    let show = async {
        // An error means that the cluster never served; `cluster` returns the reason.
        if serving.await.is_err() {
            return Ok(());
        }
        let mut cluster = SupervisedCluster::open(dir.clone()).await?;
        let status = cluster.status(true).await?;
        show_up(context, &status)?;
        if args.ui {
            ui::show(context, &cluster, 0, true).await?;
        }
        if let Some(incomplete) = incomplete(&status, &dir) {
            context.out.warn(&incomplete.message);
        }
        context.out.note("press Ctrl-C to stop the cluster");
        Ok(())
    };
    let (ended, shown): (cluster::Result<()>, CliResult) = tokio::join!(cluster, show);
    for text in notes.into_inner().unwrap_or_default() {
        context.out.note(&text);
    }
    ended?;
    shown
}

fn confirm_wipe(context: &mut CliContext<'_>, dir: &ClusterDir) -> CliResult {
    let name = dir.name();
    let path = dir.path().display();
    let bytes = HumanBytes(bytes_on_disk(dir.path()));
    context.out.confirm(&[format!("the data, keys and logs of the cluster {name} in {path} ({bytes})")])
}

async fn has_last_copy_in_memory(dir: &ClusterDir) -> bool {
    /// How long to wait for the cluster's status before stopping the cluster.
    ///
    /// The wait is limited so that an unresponsive supervisor can still be stopped.
    const STATUS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
    let status = async { SupervisedCluster::open(dir.clone()).await?.status(false).await };
    matches!(tokio::time::timeout(STATUS_TIMEOUT, status).await, Ok(Ok(status)) if status.last_copies().next().is_some())
}

async fn down(context: &mut CliContext<'_>, wipe: bool) -> CliResult {
    // Ctrl-C ends only this command; the supervisor finishes what it has begun.
    let candidates = context.local_candidates()?;
    let is_down = |dir: &ClusterDir| !dir.lock().exists();
    let is_done =
        |dirs: &Vec<ClusterDir>| dirs.is_empty() || dirs.len() > 1 && !wipe && dirs.iter().all(is_down);
    if let Some(dirs) = candidates.filter(is_done) {
        let reason = if dirs.is_empty() {
            context.absence()?
        } else {
            format!("the clusters {} are already down", joined(dirs.iter().map(ClusterDir::name)))
        };
        context.out.note(&format!("nothing to stop: {reason}"));
        if context.out.is_json() {
            return context.out.document(&serde_json::json!({"was_up": false, "wiped": false}));
        }
        return Ok(());
    }
    let dir = context.dir()?;
    if wipe {
        confirm_wipe(context, &dir)?;
    } else if !context.is_confirmed && has_last_copy_in_memory(&dir).await {
        let problem =
            "nodes have lost files, and their memory may hold the last copy of the data; nothing was stopped";
        let remedy = format!("--yes gives that copy up; to save it, see: {}", dir.command("doctor"));
        return Err(CliError::failed(problem).hint(remedy));
    }
    let spinner = context.out.spinner(&format!("stopping the cluster {}", dir.name()));
    let was_up = dir.down().await;
    spinner.finish_and_clear();
    let was_up = was_up?;
    if wipe {
        remove(&dir).await?;
    }
    if context.out.is_json() {
        return context.out.document(&serde_json::json!({
            "name": dir.name(), "was_up": was_up, "wiped": wipe, "directory": dir.path(),
        }));
    }
    let what = if was_up { "is down" } else { "was already down" };
    let rest = if wipe {
        "its data was removed".to_owned()
    } else {
        format!("its data is kept in {}", dir.path().display())
    };
    context.out.note(&format!("the cluster {} {what}; {rest}", dir.name()));
    Ok(())
}

async fn restart(context: &mut CliContext<'_>, args: RestartArgs) -> CliResult {
    let mut cluster = match context.supervised().await {
        Ok(cluster) => cluster,
        Err(error) => {
            let dir = context.dir()?;
            if dir.is_running() {
                return Err(error);
            }
            if args.targets.iter().flatten().any(|target| *target != Target::All) {
                let problem =
                    format!("the cluster {} is down, so it can only be started as a whole", dir.name());
                return Err(CliError::failed(problem)
                    .hint(format!("start it with: {}", dir.command("cluster restart"))));
            }
            return start_again(context, dir).await;
        }
    };
    let ids = cluster.resolve(&args.targets.concat()).await?;
    upgrade::keep_last_copy(&mut cluster, &ids).await?;
    let nodes = ids.len();
    let restart = Fault::Restart { ids, rolling: args.rolling };
    upgrade::restart(context, cluster, nodes, Request::Fault(restart)).await
}

/// Starts a cluster that is down, with the settings and the data in its directory.
async fn start_again(context: &mut CliContext<'_>, dir: ClusterDir) -> CliResult {
    let boot = Boot { log: context.log.clone(), ..Boot::new(dir, LaunchOptions::default(), this_program()?) };
    let (UpOutcome::Started(mut cluster) | UpOutcome::AlreadyRunning(mut cluster)) =
        start(context, &boot).await?;
    context.out.note(&format!("the cluster {} was down, and is up again", boot.dir.name()));
    let status = cluster.status(true).await?;
    status::show(context, &status)?;
    incomplete(&status, cluster.dir()).map_or(Ok(()), Err)
}

/// A cluster in the output of `list`.
#[derive(Debug, Serialize)]
struct ClusterRow {
    name: String,
    state: &'static str,
    protocol: String,
    nodes: usize,
    tolerates: u64,
    adversaries: BTreeMap<NodeId, String>,
    supervisor: Option<u32>,
    directory: PathBuf,
    /// Why the cluster's configuration cannot be loaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

async fn list(context: &mut CliContext<'_>) -> CliResult {
    let mut clusters = Vec::new();
    for dir in context.state()?.clusters()? {
        clusters.push(describe(dir).await);
    }
    if context.out.is_json() {
        return context.out.document(&clusters);
    }
    if clusters.is_empty() {
        let foreign =
            context.state()?.inaccessible_cluster()?.map_or_else(String::new, |error| format!("; {error}"));
        context.out.note(&format!("no clusters in {}{foreign}", context.state()?.path().display()));
        return Ok(());
    }
    for error in clusters.iter().filter_map(|cluster| cluster.error.as_ref()) {
        context.out.warn(error);
    }
    let header = ["name", "state", "protocol", "nodes", "tolerates", "adversaries", "supervisor"];
    let rows = clusters.into_iter().map(|cluster| {
        // In the form that `--malicious` takes.
        let attacks = joined(cluster.adversaries.iter().map(|(id, name)| format!("{id}={name}")));
        vec![
            cluster.name,
            cluster.state.to_owned(),
            cluster.protocol,
            status::or_dash(cluster.error.is_none().then_some(&cluster.nodes)),
            status::or_dash(cluster.error.is_none().then_some(&cluster.tolerates)),
            if attacks.is_empty() { "-".to_owned() } else { attacks },
            status::or_dash(cluster.supervisor.as_ref()),
        ]
    });
    context.out.table(&header, rows.collect())?;
    context.out.note(&format!("their directories are in {}", context.state()?.path().display()));
    Ok(())
}

async fn describe(dir: ClusterDir) -> ClusterRow {
    let holder = Lock::holder(&dir.lock()).unwrap_or_default();
    let config = ClusterConfig::load(&dir.config());
    let error = config.as_ref().err().map(ToString::to_string);
    let config = config.ok();
    let state = match &holder {
        Some(_) if error.is_some() => "invalid configuration",
        Some(_) => match SupervisedCluster::open(dir.clone()).await {
            Ok(cluster) => cluster.info().await.map_or("unknown", |info| info.phase.name()),
            Err(_) => "does not answer",
        },
        None if dir.lock().exists() => "lost its supervisor",
        None => "down",
    };
    ClusterRow {
        name: dir.name().to_owned(),
        state,
        protocol: config.as_ref().map_or_else(String::new, |config| config.protocol.to_owned()),
        tolerates: config.as_ref().map_or(0, |config| config.entry().max_faults(config.members.len() as u64)),
        nodes: config.map_or(0, |config| config.members.len()),
        adversaries: Adversaries::load(&dir).unwrap_or_default().attacks(),
        supervisor: holder.map(|holder| holder.pid),
        directory: dir.path().to_owned(),
        error,
    }
}
