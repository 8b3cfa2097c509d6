//! The operations of a supervisor on its nodes. Each returns once it has taken effect.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::NodeId;
use futures_util::future::join_all;

use super::node_handle::{self, Order, RunState};
use crate::faults::delivery::hand_faults;
use crate::faults::node_list;
use crate::faults::plan::{FaultPlan, FaultPlanner, LinkForm, Recipients};
use crate::{Error, Fault, KillSignal, NodeInfo, NodeState, Request, Result, Supervisor};

/// How long a node may take to exit, including the time for a clean shutdown.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a restarted node may take to catch up before a rolling restart gives up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a rolling restart waits until the quorum can spare a node.
const SPARE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a control call may take.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to poll nodes while waiting for them.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reports the progress of a long operation.
pub(crate) type Progress<'a> = &'a (dyn Fn(String) + Send + Sync);

impl Supervisor {
    /// Carries out a request that changes the cluster, unless the cluster is being taken down.
    pub(crate) async fn change(self: &Arc<Self>, request: Request, progress: Progress<'_>) -> Result<()> {
        let work = async {
            let _one_at_a_time = self.changing.lock().await;
            match request {
                Request::Fault(fault) => self.inject(fault, progress).await,
                Request::Upgrade { ids, program, rolling } => {
                    self.upgrade(&ids, &program, rolling, progress).await
                }
                Request::AddNodes { nodes } => self.add_nodes(nodes.into_iter().collect(), progress).await,
                Request::RemoveNodes { ids } => self.remove_nodes(&ids, progress).await,
                Request::Recover { id } => self.recover_node(id, progress).await,
                Request::Info | Request::Page { .. } | Request::Down => Ok(()),
            }
        };
        tokio::select! {
            done = work => done,
            () = self.stopping() => {
                let name = &self.setup.config.name;
                Err(Error::failed(format!("the cluster {name} is being taken down")))
            }
        }
    }

    async fn inject(self: &Arc<Self>, fault: Fault, progress: Progress<'_>) -> Result<()> {
        match fault {
            Fault::Kill { ids, signal } => self.end(&ids, signal, "stopped by `kill`").await,
            Fault::Pause { ids } => {
                self.order_and_wait(&ids, Order::Pause, &RunState::Paused, "paused").await
            }
            Fault::Resume { ids } => self.resume(&ids).await,
            Fault::Restart { ids, rolling: false } => self.restart(&ids, progress).await,
            Fault::Restart { ids, rolling: true } => self.restart_rolling(&ids, progress).await,
            Fault::Partition(_) | Fault::Link(_) | Fault::HealLinks | Fault::Disk { .. } => {
                self.set_faults(self.plan(fault)?).await
            }
            Fault::SetAttack { .. } => self.set_attacks(self.plan(fault)?).await,
        }
    }

    /// Stops nodes in parallel, and waits until they have exited.
    pub(crate) async fn end(&self, ids: &BTreeSet<NodeId>, signal: KillSignal, by: &str) -> Result<()> {
        let order =
            if signal == KillSignal::Term && *ids == self.ids() { Order::Quit } else { Order::End(signal) };
        let watches: Vec<_> =
            ids.iter().filter_map(|id| Some((*id, self.order(*id, order, Some(by))?))).collect();
        for (id, watch) in watches {
            let gone = async {
                node_handle::wait(watch, |_| false).await;
                // Wait until the supervisor has noticed it, too.
                while self.watch(id).is_some() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            if tokio::time::timeout(EXIT_TIMEOUT, gone).await.is_err() {
                return Err(Error::failed(format!("node {id} does not exit"))
                    .hint("its process may be stuck in the kernel, for example because of a broken disk"));
            }
        }
        Ok(())
    }

    async fn resume(&self, ids: &BTreeSet<NodeId>) -> Result<()> {
        self.order_and_wait(ids, Order::Resume, &RunState::Running, "resumed").await?;
        self.hand_out_faults(ids).await
    }

    async fn order_and_wait(
        &self,
        ids: &BTreeSet<NodeId>,
        order: Order,
        wanted: &RunState,
        done: &str,
    ) -> Result<()> {
        self.require_running(ids, done)?;
        for id in ids {
            let Some(watch) = self.order(*id, order, None) else { continue };
            let reached =
                tokio::time::timeout(EXIT_TIMEOUT, node_handle::wait(watch, |state| state == wanted)).await;
            if !reached.is_ok_and(|reached| reached == *wanted) {
                return Err(Error::failed(format!(
                    "node {id} could not be {done}: it has exited or does not respond"
                )));
            }
        }
        Ok(())
    }

    fn require_running(&self, ids: &BTreeSet<NodeId>, done: &str) -> Result<()> {
        let down: BTreeSet<NodeId> = ids.iter().copied().filter(|id| self.watch(*id).is_none()).collect();
        self.require_none(&down, "not running", done, "cluster restart")
    }

    fn require_not_paused(&self, ids: &BTreeSet<NodeId>, done: &str) -> Result<()> {
        let is_paused = |node: &NodeInfo| ids.contains(&node.id) && node.state == NodeState::Paused;
        let paused = self.info().nodes.iter().filter(|node| is_paused(node)).map(|node| node.id).collect();
        self.require_none(&paused, "paused", done, "resume")
    }

    /// Fails unless `ids` is empty. The error says that these nodes are in a `state` in which something cannot be
    /// `done`, and suggests the command `remedy`.
    fn require_none(&self, ids: &BTreeSet<NodeId>, state: &str, done: &str, remedy: &str) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let remedy = self.setup.dir.command(remedy).list(ids);
        let they_are = if ids.len() == 1 { "it is" } else { "they are" };
        Err(Error::failed(format!("{} cannot be {done}: {they_are} {state}", node_list(ids)))
            .hint(format!("first run: {remedy}")))
    }

    pub(crate) async fn restart(
        self: &Arc<Self>,
        ids: &BTreeSet<NodeId>,
        progress: Progress<'_>,
    ) -> Result<()> {
        self.end(ids, KillSignal::Term, "stopped by `restart`").await?;
        progress(format!("stopped {}", node_list(ids)));
        let failed = self.start(ids).await;
        let started: BTreeSet<NodeId> = ids.iter().copied().filter(|id| !failed.contains_key(id)).collect();
        if !started.is_empty() {
            progress(format!("started {}", node_list(&started)));
        }
        // Not an error: there is no leader if too many nodes are cut off or down on purpose.
        let _ = self.await_leader(&started, Duration::from_secs(3)).await;
        self.all_started(&failed, ids.len())
    }

    async fn restart_rolling(self: &Arc<Self>, ids: &BTreeSet<NodeId>, progress: Progress<'_>) -> Result<()> {
        let mut waiting: Vec<NodeId> = ids.iter().copied().collect();
        while let Some(id) = self.take_spare(&mut waiting).await? {
            self.restart_in_service(id, ids.len(), progress).await?;
        }
        Ok(())
    }

    /// Takes the first of the `waiting` nodes that the quorum can spare. Returns `None` if no node waits.
    pub(super) async fn take_spare(&self, waiting: &mut Vec<NodeId>) -> Result<Option<NodeId>> {
        if waiting.is_empty() {
            return Ok(None);
        }
        let mut collector = self.collector();
        let began = tokio::time::Instant::now();
        loop {
            let status = collector.collect(&self.info().into(), false).await;
            if let Some(position) = waiting.iter().position(|id| !status.indispensable.contains(id)) {
                return Ok(Some(waiting.remove(position)));
            }
            if began.elapsed() >= SPARE_TIMEOUT {
                let needed = node_list(&*waiting);
                let why =
                    format!("the quorum cannot spare {needed}, because other nodes are faulty or not ready");
                let doctor = self.setup.dir.command("doctor");
                let hint =
                    format!("leave out --rolling to accept an outage, or find the fault with: {doctor}");
                return Err(Error::failed(why).hint(hint));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts a node while the others serve, and waits until the node has caught up.
    ///
    /// `count` is the number of nodes in the whole request. With several, a failed start is a partial failure.
    pub(super) async fn restart_in_service(
        self: &Arc<Self>,
        id: NodeId,
        count: usize,
        progress: Progress<'_>,
    ) -> Result<()> {
        let one = BTreeSet::from([id]);
        self.hand_over(id, progress).await;
        self.end(&one, KillSignal::Term, "stopped by `restart --rolling`").await?;
        let failed = self.start(&one).await;
        self.all_started(&failed, count)?;
        self.await_caught_up(id).await?;
        progress(format!("restarted node {id}"));
        Ok(())
    }

    /// Asks node `id` to transfer leadership before its restart, if it is the leader.
    ///
    /// A failure is only reported to `progress`, because the other nodes can still elect a new leader.
    async fn hand_over(&self, id: NodeId, progress: Progress<'_>) {
        let status = self.collector().collect(&self.info().into(), false).await;
        let Some(node) = status.node(id).filter(|_| status.leader == Some(id)) else { return };
        let Ok(client) = self.access().control_client(&node.address) else { return };
        match client.with_timeout(CONTROL_TIMEOUT).transfer_leadership(None).await {
            Ok(leader) => progress(format!("node {id} transferred leadership to node {leader}")),
            Err(error) => progress(format!("node {id} could not transfer leadership: {error}")),
        }
    }

    async fn await_caught_up(&self, id: NodeId) -> Result<()> {
        let mut collector = self.collector();
        let mut last = String::new();
        let caught_up = async {
            loop {
                let status = collector.collect(&self.info().into(), false).await;
                let well = status.node(id).is_some_and(|node| {
                    let well = status.is_ready(node) && node.leader().is_some();
                    node.reachable && (well || !node.is_honest())
                });
                if well && status.leader.is_some() {
                    return;
                }
                last = status.why.join("; ");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err() {
            let look = self.setup.dir.command("status");
            return Err(Error::failed(format!(
                "node {id} did not become healthy within {CATCH_UP_TIMEOUT:?}: {last}"
            ))
            .hint(format!("the remaining nodes were not restarted; show details with: {look}")));
        }
        Ok(())
    }

    /// Stops all nodes.
    pub(crate) async fn take_down(&self) -> Result<()> {
        self.end(&self.ids(), KillSignal::Term, "stopped by `down`").await
    }

    fn plan(&self, fault: Fault) -> Result<FaultPlan> {
        let config = &self.setup.config;
        let planner = FaultPlanner {
            entry: config.entry(),
            cluster_id: config.cluster_id,
            link_form: LinkForm::AsInjected,
        };
        planner.plan(self.info().into(), fault)
    }

    fn ids_of(&self, recipients: Recipients) -> BTreeSet<NodeId> {
        match recipients {
            Recipients::Each(ids) | Recipients::IfFaulty(ids) => ids,
            Recipients::AllRunning => self.ids(),
        }
    }

    /// Records the partition, link faults and disk faults of a plan, and sends them to the plan's recipients.
    async fn set_faults(&self, FaultPlan { roster, recipients }: FaultPlan) -> Result<()> {
        {
            let mut state = self.state();
            state.partition = roster.partition;
            state.links = roster.links;
            for node in roster.nodes {
                state.slots.entry(node.id).and_modify(|slot| slot.disk = node.disk);
            }
        }
        self.hand_out_faults(&self.ids_of(recipients)).await
    }

    /// Saves the attack that a fault plan assigns to each node, and notifies the affected nodes.
    ///
    /// Fails if a node that should begin an attack is stopped or paused. If any node refuses, the change is undone on
    /// all nodes.
    async fn set_attacks(&self, FaultPlan { roster, recipients }: FaultPlan) -> Result<()> {
        if let Recipients::Each(attackers) = &recipients {
            self.require_running(attackers, "made to lie")?;
            self.require_not_paused(attackers, "made to lie")?;
        }
        let ids = &self.ids_of(recipients);
        let before = self.state().adversaries.clone();
        let mut after = before.clone();
        for node in roster.nodes {
            after.set(node.id, node.attack);
        }
        self.set_adversaries(after)?;
        let Err(error) = self.hand_out_faults(ids).await else { return Ok(()) };
        self.set_adversaries(before)?;
        // Undo it on the nodes that accepted it. One that cannot be reached gets the old setting when it starts again.
        let _ = self.hand_out_faults(ids).await;
        Err(Error { hint: Some("nothing was changed".to_owned()), ..error })
    }

    /// Sends the current faults to the running nodes in parallel, and waits until each has confirmed. Nodes that are
    /// down or paused get them when they start or resume.
    async fn hand_out_faults(&self, ids: &BTreeSet<NodeId>) -> Result<()> {
        let access = &self.access();
        let info = &self.info();
        let mut handed = Vec::new();
        for node in
            info.nodes.iter().filter(|node| ids.contains(&node.id) && node.state == NodeState::Running)
        {
            handed.push(async move {
                (node.id, hand_faults(access, Some(&info.partition), &info.links, node).await)
            });
        }
        for (id, handed) in join_all(handed).await {
            // A node that has exited in the meantime needs no faults.
            if self.watch(id).is_some() {
                handed.map_err(|error| error.hint("the node will get them when it is restarted"))?;
            }
        }
        Ok(())
    }
}
