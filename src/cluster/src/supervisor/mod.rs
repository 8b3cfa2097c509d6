//! The supervisor: its nodes, their intended states and their actual states.
//!
//! This file has the state. The files beside it add the operations to `Supervisor`, so they and this file import each
//! other.

pub(crate) mod boot;
mod join_leave;
mod metrics;
pub(crate) mod node_handle;
mod operations;
pub(crate) mod plan;
mod programs;
pub mod rpc;
mod socket;
mod start;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensusctl_core::{DataId, NodeId};
use consensusctl_node::{new_data_id, unix_micros};
use node_handle::{ExitReason, NodeHandle, RunState};
use programs::Programs;
use tokio::sync::{OnceCell, watch};

use crate::config::{ClusterConfig, MemberConfig};

use crate::node_server::{NodeStart, SupervisedNode};
use crate::os::files::replace;
use crate::pki::certificates::certificate_file;
use crate::pki::keys;
use crate::{
    Access, Adversaries, ClusterDir, DiskFault, Error, Info, LinkFault, NodeInfo, NodeState, Partition,
    Phase, ProcessId, Result, StatusCollector, node_config,
};

/// The settings with which a supervisor starts a cluster's nodes.
#[derive(Clone, Debug)]
pub(crate) struct SupervisorSetup {
    /// Whether some node had data before this supervisor began.
    pub(crate) had_data: bool,
    config: ClusterConfig,
    /// The nodes that are Byzantine when the cluster starts, and their attacks.
    adversaries: Adversaries,
    dir: ClusterDir,
    /// Whether nodes run as tasks in the supervisor instead of as processes.
    in_process: bool,
    metrics_port: Option<u16>,
    /// The program that runs nodes.
    program: PathBuf,
    /// The nodes' log filter, if it overrides the configuration's.
    log: Option<String>,
    web_ui: Arc<dyn WebUiServer>,
}

/// The web UI (`consensusctl_lab::ui`), which a supervisor starts when someone asks for it.
pub trait WebUiServer: Debug + Send + Sync {
    /// Starts the web UI for the cluster in `dir`, and returns the UI's address. Port 0 selects any free port.
    fn serve(&self, dir: ClusterDir, port: u16) -> Pin<Box<dyn Future<Output = Result<String>> + Send>>;
}

/// Runs the nodes of a cluster and injects faults into them.
#[derive(Debug)]
pub(crate) struct Supervisor {
    setup: SupervisorSetup,
    state: Mutex<SupervisorState>,
    /// Held by every operation that changes the cluster, so that changes do not overlap. Reading the cluster's state
    /// does not need this lock.
    changing: tokio::sync::Mutex<()>,
    phase: watch::Sender<Phase>,
    page: OnceCell<String>,
}

#[derive(Debug)]
struct SupervisorState {
    /// The nodes and their addresses, as in the configuration file.
    members: Vec<MemberConfig>,
    programs: Programs,
    slots: BTreeMap<NodeId, NodeSlot>,
    partition: Partition,
    links: Vec<LinkFault>,
    adversaries: Adversaries,
}

/// The state of a member, whether or not it is running.
#[derive(Debug, Default)]
struct NodeSlot {
    member: Option<NodeHandle>,
    /// Why the node was stopped on purpose; `None` if it should run.
    ended_by: Option<String>,
    /// Why the node is not running.
    why: Option<String>,
    /// When the node last started, stopped, or was paused or resumed, in microseconds since the Unix epoch.
    since_us: Option<u64>,
    /// Whether the node may start with an empty data directory, because it is a new member or has lost its data.
    joins: bool,
    /// Whether the node has exited because it is no longer a member. Then it is not started again.
    is_removed: bool,
    disk: DiskFault,
}

impl Supervisor {
    /// A supervisor whose nodes are all down.
    pub(crate) fn new(setup: SupervisorSetup) -> Arc<Self> {
        let slots = setup.config.members.iter().map(|member| (member.id, NodeSlot::default())).collect();
        let adversaries = setup.adversaries.clone();
        let members = setup.config.members.clone();
        let programs = Programs::new(setup.program.clone());
        let state = Mutex::new(SupervisorState {
            members,
            programs,
            slots,
            partition: Partition::default(),
            links: Vec::new(),
            adversaries,
        });
        let (phase, _) = watch::channel(Phase::Starting);
        Arc::new(Self { setup, state, changing: tokio::sync::Mutex::new(()), phase, page: OnceCell::new() })
    }

    fn state(&self) -> MutexGuard<'_, SupervisorState> {
        // The state is plain data, so a panic while it is locked leaves nothing half written.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a collector for the status of the nodes.
    pub(crate) fn collector(&self) -> StatusCollector {
        StatusCollector::new(self.access())
    }

    /// How to connect to the nodes. The certificates may have been replaced since the last time.
    pub(crate) fn access(&self) -> Access {
        Access::of(&self.setup.config, self.setup.dir.path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the operator's certificate");
            Access::default()
        })
    }

    /// Serves the web UI, unless it is served already. Port 0 stands for any.
    pub(crate) async fn serve_web_ui(&self, port: u16) -> Result<()> {
        let serve = || self.setup.web_ui.serve(self.setup.dir.clone(), port);
        let address = self.page.get_or_try_init(serve).await?;
        if port == 0 || address.contains(&format!(":{port}/")) {
            return Ok(());
        }
        let other = address.split('/').nth(2).unwrap_or_default();
        Err(Error::usage(format!("the web UI is already served at {other}")).hint(format!(
            "use this port, or show its whole address: {}",
            self.setup.dir.command("ui --no-open")
        )))
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Records that the cluster is serving.
    pub(crate) fn set_running(&self) {
        self.phase.send_if_modified(|phase| {
            let starting = *phase == Phase::Starting;
            if starting {
                *phase = Phase::Running;
            }
            starting
        });
    }

    /// Requests a shutdown of the cluster.
    pub(crate) fn stop(&self) {
        self.phase.send_replace(Phase::Stopping);
    }

    /// Waits until a shutdown of the cluster is requested.
    pub(crate) async fn stopping(&self) {
        // The sender lives as long as `self`.
        let _ = self.phase.subscribe().wait_for(|phase| *phase == Phase::Stopping).await;
    }

    /// The configuration with the current members and keys.
    pub(crate) fn config(&self) -> Result<ClusterConfig> {
        Ok(ClusterConfig::load(&self.setup.dir.config())?)
    }

    /// Replaces the set of supervised nodes with the members of `config`.
    ///
    /// New members are allowed to join with an empty data directory. Nodes that are no longer members are forgotten,
    /// and must already be down.
    pub(crate) fn set_members(&self, config: &ClusterConfig) {
        let mut state = self.state();
        state.slots.retain(|id, _| config.member(*id).is_some());
        for member in &config.members {
            state.slots.entry(member.id).or_insert_with(|| NodeSlot { joins: true, ..NodeSlot::default() });
        }
        state.members.clone_from(&config.members);
    }

    /// Records that these nodes now have data, so that they may no longer start with an empty data directory.
    pub(crate) fn has_joined(&self, ids: &BTreeSet<NodeId>) {
        for (_, slot) in self.state().slots.iter_mut().filter(|(id, _)| ids.contains(id)) {
            slot.joins = false;
        }
    }

    /// The ids of all members.
    pub(crate) fn ids(&self) -> BTreeSet<NodeId> {
        self.state().slots.keys().copied().collect()
    }

    /// What the supervisor knows about the cluster.
    pub(crate) fn info(&self) -> Info {
        let SupervisorSetup { config, dir, in_process, .. } = &self.setup;
        let state = self.state();
        let nodes = state.members.iter().filter_map(|member| {
            let slot = state.slots.get(&member.id)?;
            let (node_state, pid) = slot.appearance();
            Some(NodeInfo {
                id: member.id,
                address: member.address.clone(),
                pid,
                state: node_state,
                since_us: slot.since_us,
                why: slot.why.clone().filter(|_| slot.member.is_none()),
                log: Some(self.log_of(member.id)),
                disk: slot.disk,
                malicious: state.adversaries.attack(member.id).map(|how| how.attack_kind.clone()),
                attack: state.adversaries.attack(member.id).cloned(),
            })
        });
        Info {
            name: config.name.clone(),
            protocol: config.protocol.to_owned(),
            pid: std::process::id(),
            phase: self.phase(),
            in_process: *in_process,
            metrics_port: self.setup.metrics_port,
            directory: dir.path().to_owned(),
            page: self.page.get().cloned(),
            partition: state.partition.clone(),
            links: state.links.clone(),
            nodes: nodes.collect(),
        }
    }

    /// Returns the path of the log file of node `id`. Nodes that run inside the supervisor's process use the
    /// supervisor's log.
    fn log_of(&self, id: NodeId) -> PathBuf {
        let dir = &self.setup.dir;
        if self.setup.in_process { dir.supervisor_log() } else { dir.node_log(id) }
    }

    /// Starts a node if it is not running. Does not wait until the node serves; use [`Self::watch`] for that.
    pub(crate) fn spawn_node(self: &Arc<Self>, id: NodeId) -> Result<()> {
        let mut state = self.state();
        // A shutdown orders nodes to stop under the same lock. So this node is either not started at all, or started in
        // time to be stopped.
        if self.phase() == Phase::Stopping {
            return Err(Error::failed("the cluster is being taken down"));
        }
        let config = self.config()?;
        let dir = &self.setup.dir;
        let bootstrap = (!dir.served().exists()).then_some(DataId::BOOTSTRAP.0);
        let program = state.programs.of(id).to_owned();
        let blocked = state.partition.blocked(id);
        let malicious = state.adversaries.attack(id).cloned();
        let links = state.links.clone();
        let slot = state.slots.get_mut(&id).ok_or_else(|| Error::usage(format!("there is no node {id}")))?;
        if slot.member.is_some() {
            return Ok(());
        }
        if slot.is_removed {
            let why = removed(dir, id);
            slot.ended_by = Some(why.clone());
            slot.why = Some(why.clone());
            return Err(Error::failed(why));
        }
        let start = NodeStart {
            id,
            data_dir: dir.node_dir(id),
            create: if slot.joins { Some(new_data_id().0) } else { bootstrap },
            // After an interrupted first start, only the nodes know how far the cluster has come.
            is_vouched_for: bootstrap.is_none() || !self.setup.had_data,
            marker: Some(dir.node_marker(id)),
            laboratory: true,
            blocked,
            links,
            disk: slot.disk,
            certificate: certificate_file(dir.path(), id),
            key_file: config.entry().signs.then(|| keys::file_of(&config, dir.path(), id)),
            malicious,
        };
        let member = match self.spawn_member(&config, &program, start) {
            Ok(member) => member,
            Err(error) => {
                slot.ended_by = None;
                slot.why = Some(error.message.clone());
                return Err(error);
            }
        };
        let watch = member.watch();
        slot.member = Some(member);
        slot.ended_by = None;
        slot.why = None;
        slot.since_us = Some(unix_micros());
        self.record_children(&state)?;
        drop(state);
        tokio::spawn(Arc::clone(self).notice_end(id, watch));
        Ok(())
    }

    fn spawn_member(&self, config: &ClusterConfig, program: &Path, start: NodeStart) -> Result<NodeHandle> {
        let SupervisorSetup { dir, in_process, log, .. } = &self.setup;
        if *in_process {
            return Ok(node_handle::spawn_task(config.entry(), node_config(config, start)?));
        }
        let log_file = self.log_of(start.id);
        let data_dir = start.data_dir.clone();
        let node = SupervisedNode {
            config: dir.config(),
            log: log.clone(),
            log_file: Some(log_file.clone()),
            start,
        };
        let node = serde_json::to_string(&node)
            .map_err(|error| Error::failed(format!("cannot pass its options to the node: {error}")))?;
        node_handle::spawn_process(program, &["supervised-node".to_owned(), node], &log_file, data_dir)
    }

    /// Waits until a member has exited, then clears its handle and records why.
    async fn notice_end(self: Arc<Self>, id: NodeId, watch: watch::Receiver<RunState>) {
        let RunState::Ended(ExitReason { text: why, is_removal }) = node_handle::wait(watch, |_| false).await
        else {
            return;
        };
        let mut state = self.state();
        if let Some(slot) = state.slots.get_mut(&id) {
            slot.member = None;
            if is_removal {
                slot.is_removed = true;
                slot.ended_by = Some(removed(&self.setup.dir, id));
            }
            slot.since_us = Some(unix_micros());
            slot.why = Some(slot.ended_by.clone().unwrap_or_else(|| why.clone()));
            if let Some(by) = &slot.ended_by {
                tracing::info!(node = id.0, "node stopped: {by}");
            } else {
                tracing::error!(node = id.0, "node failed: {why}");
            }
        }
        if let Err(error) = self.record_children(&state) {
            tracing::error!("{error}");
        }
    }

    /// Records the child processes on disk, so that they can be cleaned up if this supervisor is killed.
    fn record_children(&self, state: &SupervisorState) -> Result<()> {
        if self.setup.in_process {
            return Ok(());
        }
        let children: Vec<&ProcessId> =
            state.slots.values().filter_map(|slot| Some(&slot.member.as_ref()?.process)).collect();
        let text = serde_json::to_string(&children).unwrap_or_default();
        replace(&self.setup.dir.children(), &text)
    }

    /// Watches the state of a node; `None` if the node is down.
    pub(crate) fn watch(&self, id: NodeId) -> Option<watch::Receiver<RunState>> {
        Some(self.state().slots.get(&id)?.member.as_ref()?.watch())
    }

    /// Sends `order` to node `id`. Returns a receiver for the node's run state, or `None` if the node is not running.
    ///
    /// If the order deliberately stops the node, `by` names the cause, which is recorded as the reason why the node is
    /// down.
    pub(crate) fn order(
        &self,
        id: NodeId,
        order: node_handle::Order,
        by: Option<&str>,
    ) -> Option<watch::Receiver<RunState>> {
        let mut state = self.state();
        let slot = state.slots.get_mut(&id)?;
        if let Some(by) = by {
            slot.ended_by = Some(by.to_owned());
            if slot.member.is_none() {
                slot.why = Some(by.to_owned());
            }
        }
        slot.since_us = Some(unix_micros());
        let member = slot.member.as_ref()?;
        member.order(order);
        Some(member.watch())
    }

    /// Replaces the adversaries, and saves them for the next `up`.
    pub(crate) fn set_adversaries(&self, adversaries: Adversaries) -> Result<()> {
        adversaries.save(&self.setup.dir)?;
        self.state().adversaries = adversaries;
        Ok(())
    }
}

/// Returns a message that says that node `id` was removed from the cluster, and how to delete its data.
fn removed(dir: &ClusterDir, id: NodeId) -> String {
    format!("removed from the cluster; delete its data with: {}", dir.command("member remove").arg(id))
}

impl NodeSlot {
    /// Returns the state to report for the node, and its process id if it has a process.
    fn appearance(&self) -> (NodeState, Option<u32>) {
        let Some(member) = &self.member else {
            // A node that was never started has no reason to be down, but has not failed either.
            let failed = self.ended_by.is_none() && self.why.is_some();
            return (if failed { NodeState::Failed } else { NodeState::Stopped }, None);
        };
        let state = match *member.watch().borrow() {
            RunState::Starting | RunState::Running => NodeState::Running,
            RunState::Paused => NodeState::Paused,
            RunState::Ended(_) if self.ended_by.is_some() => NodeState::Stopped,
            RunState::Ended(_) => NodeState::Failed,
        };
        (state, Some(member.process.pid))
    }
}
