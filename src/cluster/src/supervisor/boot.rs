//! The lifecycle of a supervisor, from taking the lock until the last node has stopped.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::text::counted;
use consensusctl_net::tls::ClientPolicy;
use consensusctl_node::wall_time;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::operations::Progress;
use super::socket::Socket;
use super::{metrics, plan};
use crate::backup::{RestoreTarget, restore};
use crate::config::ClusterConfig;

use crate::os::files::{remove_if_there, replace};
use crate::os::process::keep_inherited_files;
use crate::pki::certificates::{CertificateTerms, certify};
use crate::pki::keys;
use crate::pki::renewal::keep_valid;
use crate::{
    Adversaries, ClusterDir, Error, FirstStarts, Info, LaunchOptions, Lock, LockAttempt, Result,
    RevisionBump, Supervisor, SupervisorSetup, WebUiServer, outside_fault_model, reap, wipe,
};

/// How long the supervisor waits before it exits, so that clients can read its last reply.
const FINAL_REPLY: Duration = Duration::from_millis(50);

/// The parameters with which a supervisor starts. [`up`](crate::up()) passes them to the `supervisor` subcommand as
/// JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Boot {
    /// The cluster's directory. It may not exist yet.
    pub dir: ClusterDir,
    /// The options given by the user.
    pub options: LaunchOptions,
    /// Whether nodes run as tasks in the supervisor instead of as processes.
    pub in_process: bool,
    /// Whether to delete the existing data.
    pub fresh: bool,
    /// A backup with whose data a new cluster starts.
    pub backup: Option<(PathBuf, RevisionBump)>,
    /// The program that runs supervisors and nodes.
    pub program: PathBuf,
    /// The log filter, if it overrides the configuration's.
    pub log: Option<String>,
}

/// Brings a cluster up, calls `served`, and supervises it until a shutdown is requested or `interrupted` completes.
/// `web_ui` is started when someone asks for it. When this function returns, no node is running, and the
/// lock and the socket are gone.
pub async fn run(
    boot: Boot,
    web_ui: Arc<dyn WebUiServer>,
    interrupted: impl Future<Output = ()>,
    progress: Progress<'_>,
    served: impl FnOnce(Info),
) -> Result<()> {
    keep_inherited_files();
    boot.create_dir()?;
    let lock = match Lock::try_take(&boot.dir.lock())? {
        LockAttempt::Locked(lock) => lock,
        LockAttempt::Held(holder) => return Err(held(&boot.dir, holder.map(|holder| holder.pid))),
    };
    // The supervisor listens nearly as long as it holds the lock. So if the socket is missing, it was deleted.
    let socket = Socket::bind(&boot.dir.socket()?)?;
    let listener = boot.options.metrics_port.map(metrics::bind).transpose()?;
    let supervisor = Supervisor::new(prepare(&boot, web_ui, progress).await?);
    let metrics = listener.map(|listener| tokio::spawn(metrics::serve(listener, supervisor.clone())));
    let (down, is_down) = watch::channel(false);

    let lifecycle = async {
        supervisor.bring_up().await?;
        replace(&boot.dir.served(), "")?;
        supervisor.set_running();
        tracing::info!(cluster = boot.dir.name(), "the cluster is up");
        served(supervisor.info());
        match keep_valid(&boot.dir).await {}
    };
    let ended: Result<()> = tokio::select! {
        failed = lifecycle => failed,
        () = supervisor.stopping() => Ok(()),
        () = interrupted => Ok(()),
        () = socket.serve(&supervisor, &is_down) => Ok(()),
    };
    supervisor.stop();
    if let Some(metrics) = metrics {
        metrics.abort();
    }
    // Keep answering clients until the end, as some of them wait for it.
    let taken_down = tokio::select! {
        taken_down = supervisor.take_down() => taken_down,
        () = socket.serve(&supervisor, &is_down) => Ok(()),
    };
    if lock.is_in_place() {
        remove_if_there(&boot.dir.children())?;
    }
    drop(socket);
    tracing::info!(cluster = boot.dir.name(), "the cluster is down");
    down.send_replace(true);
    tokio::time::sleep(FINAL_REPLY).await;
    drop(lock);
    ended.and(taken_down)
}

impl Boot {
    /// Creates the default parameters: each node runs as a process, and existing data is kept.
    pub fn new(dir: ClusterDir, options: LaunchOptions, program: PathBuf) -> Self {
        Self { dir, options, in_process: false, fresh: false, backup: None, program, log: None }
    }

    /// Creates the cluster's directory if it does not exist.
    ///
    /// First checks that the options are valid and the ports are free, so that such an error leaves no new directory
    /// behind.
    pub fn create_dir(&self) -> Result<()> {
        if !self.dir.path().exists() {
            plan::check_addresses(&self.plan()?.0.members)?;
            self.options.metrics_port.map(metrics::bind).transpose()?;
        }
        self.dir.create()
    }

    /// The error for a backup that would replace the data of a cluster.
    pub fn refuse_existing(&self) -> Error {
        Error::failed(format!("the cluster {} exists already; nothing was changed", self.dir.name())).hint(
            format!(
                "choose another name for the new cluster, or delete the existing one with its data: {}",
                self.dir.command("cluster down --wipe")
            ),
        )
    }

    fn refuse_partly_restored(&self) -> Error {
        let name = self.dir.name();
        let fresh = self.options.fresh_command(&self.dir);
        Error::failed(format!("the restore of the cluster {name} did not finish; nothing was started"))
            .hint(format!("repeat the command that began the restore; to start empty instead: {fresh}"))
    }

    /// Decides what to run. Fails on invalid options, before any data is deleted.
    fn plan(&self) -> Result<(ClusterConfig, Adversaries)> {
        let Self { dir, options, fresh, .. } = self;
        let existing = if *fresh { None } else { plan::existing(dir)? };
        if existing.is_some() && self.backup.is_some() {
            return Err(self.refuse_existing());
        }
        // A restore writes the configuration last.
        if existing.is_none() && dir.restoring().exists() && self.backup.is_none() && !*fresh {
            return Err(self.refuse_partly_restored());
        }
        let config = options.plan(dir, existing.as_ref())?;
        if *fresh {
            options.check_fresh(dir)?;
        }
        let adversaries = options.adversaries(dir, &config, *fresh)?;
        keys::check(&config, dir, *fresh, &options.fresh_command(dir).to_string())?;
        Ok((config, adversaries))
    }
}

/// Prepares a supervisor's start by determining and checking the cluster's configuration.
///
/// First kills any processes that an earlier supervisor left behind.
async fn prepare(
    boot: &Boot,
    web_ui: Arc<dyn WebUiServer>,
    progress: Progress<'_>,
) -> Result<SupervisorSetup> {
    let dir = &boot.dir;
    let reaped = reap(dir).await?;
    if !reaped.is_empty() {
        let processes = counted(reaped.len() as u64, "process", "processes");
        progress(format!("killed {processes} left by a killed supervisor"));
    }
    let (mut config, adversaries) = boot.plan()?;
    plan::check_addresses(&config.members)?;
    if let Some(warning) = exposure(&config) {
        progress(format!("warning: {warning}"));
    }
    if boot.backup.is_some() && !dir.restoring().exists() && plan::has_data(dir)? {
        return Err(boot.refuse_existing()); // It may belong to a node that runs without a supervisor.
    }
    if boot.fresh || boot.backup.is_some() {
        wipe(dir)?;
    } else if !dir.config().exists() {
        dir.refuse_files_not_of(Some(config.cluster_id))?;
    }
    if boot.backup.is_some() {
        replace(&dir.restoring(), &format!("cluster_id = {}\n", config.cluster_id))?;
    }
    let had_data = plan::has_data(dir)?;
    if !dir.served().exists() && !had_data {
        config.start_over(); // `wal clean` has left only the configuration.
        keys::forget_checkpoints(dir)?;
    }
    if config.entry().signs {
        keys::complete(&mut config, dir)?;
        if let Some(file) = &boot.options.config
            && let Some(note) = keys::adopt_operator_key(&config, file, dir)?
        {
            progress(note);
        }
    }
    certify(&config, dir.path(), &CertificateTerms::default())?;
    if let Some((backup, bump)) = &boot.backup {
        let target = |id| RestoreTarget {
            id,
            data_dir: dir.node_dir(id),
            key_file: config.entry().signs.then(|| keys::file_of(&config, dir.path(), id)),
        };
        let targets: Vec<_> = config.members.iter().map(|member| target(member.id)).collect();
        let config = ClusterConfig { created_ms: Some(wall_time().0), ..config.clone() };
        // The cluster is new, and so is its time.
        restore(backup, &config, &targets, *bump, &FirstStarts::default())?;
    }
    replace(&dir.config(), &config.to_toml())?;
    remove_if_there(&dir.restoring())?;
    adversaries.save(dir)?;
    if let Some(warning) = outside_fault_model(config.entry(), config.members.len(), adversaries.count()) {
        tracing::warn!("{warning}");
    }
    Ok(SupervisorSetup {
        had_data,
        config,
        adversaries,
        dir: dir.clone(),
        in_process: boot.in_process,
        metrics_port: boot.options.metrics_port,
        program: boot.program.clone(),
        log: boot.log.clone(),
        web_ui,
    })
}

/// A warning if other hosts can reach a node.
fn exposure(config: &ClusterConfig) -> Option<String> {
    if config.client_tls == ClientPolicy::Certificate {
        return None;
    }
    let (id, address) =
        config.members.iter().find_map(|member| Some((member.id, member.exposed_address()?)))?;
    Some(format!(
        "other hosts can reach node {id} at {address}, and anyone who can reach it can read and write the store: use a network \
         that you trust"
    ))
}

fn held(dir: &ClusterDir, pid: Option<u32>) -> Error {
    let by = pid.map_or(String::new(), |pid| format!(" (supervisor pid {pid})"));
    Error::failed(format!("the cluster {} is already running{by}", dir.name()))
        .hint(format!("show its status with: {}", dir.command("status")))
}
