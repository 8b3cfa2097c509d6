//! [`Foreign`]: a cluster of which nothing is known but etcd's standard API.
//!
//! Either this program starts its nodes as a [`System`] file says, and stands between them as a `relay`. Or it is a
//! [`RunningCluster`], whose faults are the user's shell commands.

mod relay;
mod running;
mod shell;
mod system;

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_client::NodeClient;
use consensusctl_cluster::{Access, Connector, Error};
use consensusctl_core::{FaultModel, NodeId, Role, Status};
use consensusctl_scenario::{
    Action, Failure, Fault, KillSignal, LinkEffect, LinkFault, NodeView, Partition, Process, View,
};
use futures_util::future::join_all;
pub(super) use running::run_on;
pub use running::{Hooks, RunningCluster};
pub use system::System;
pub(super) use system::run_system;

use super::{Harness, ScenarioClients, StepResult, step_failed};

/// How long a node may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// An action on a node's process that starts or ends a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFault {
    Kill(KillSignal),
    Start,
    Pause,
    Resume,
}

/// The faults of all links.
#[derive(Clone, Debug, Default)]
struct LinkConditions {
    partition: Partition,
    faults: Vec<LinkFault>,
}

impl LinkConditions {
    fn effects(&self, from: NodeId, to: NodeId) -> impl Iterator<Item = LinkEffect> {
        self.faults.iter().filter(move |fault| fault.affects(from, to)).map(|fault| fault.effect)
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.partition.blocked(from).contains(&to)
            || self.effects(from, to).any(|effect| effect == LinkEffect::CUT)
    }
}

/// Injects node and link faults into a cluster of an external system under test.
trait Control {
    async fn set_node(&mut self, id: NodeId, fault: NodeFault) -> Result<(), Error>;

    async fn set_links(&mut self, links: &LinkConditions) -> Result<(), Error>;

    /// Fails if a node has exited by itself.
    fn check(&mut self) -> StepResult {
        Ok(())
    }
}

struct Foreign<C> {
    control: C,
    /// The nodes by id. A node's id is its position, counted from 1.
    nodes: BTreeMap<NodeId, ForeignNode>,
    links: LinkConditions,
}

struct ForeignNode {
    address: String,
    client: NodeClient,
    process: Process,
    /// Whether the node is possibly still paused. A paused node stays paused if a kill fails.
    may_be_paused: bool,
    /// The node's member id in its own cluster, once the node has reported that id.
    member: Option<u64>,
}

impl<C: Control> Foreign<C> {
    fn new(control: C, addresses: &[String], access: &Access) -> Result<Self, Error> {
        let node = |(id, address): (NodeId, &String)| {
            let client = NodeClient::new(address, access.store.as_ref(), STATUS_TIMEOUT);
            let client = client.map_err(|error| Error::usage(error.of_one_node()))?;
            Ok((
                id,
                ForeignNode {
                    address: address.clone(),
                    client,
                    process: Process::Running,
                    may_be_paused: false,
                    member: None,
                },
            ))
        };
        let nodes = (1..).map(NodeId).zip(addresses).map(node).collect::<Result<_, Error>>()?;
        Ok(Self { control, nodes, links: LinkConditions::default() })
    }

    fn clients(
        &self,
        run: &super::driver::ScenarioRun<'_>,
        prefix: String,
        access: Access,
    ) -> ScenarioClients {
        let nodes: BTreeMap<_, _> = self.nodes.iter().map(|(id, node)| (*id, node.address.clone())).collect();
        let connector = Connector::to_any_node(nodes.values().cloned().collect(), access);
        ScenarioClients::new(run.scenario, run.setup.seed, run.journal(prefix), connector, nodes, true)
    }

    /// Kills, starts, pauses or resumes node `id`, as `fault` says.
    ///
    /// Takes intermediate steps where needed. For example, a running node is stopped before it is started.
    async fn set_node(&mut self, id: NodeId, fault: NodeFault) -> Result<(), Error> {
        use NodeFault::{Kill, Pause, Resume, Start};
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let steps: &[NodeFault] = match (fault, node.process) {
            (Kill(_), Process::Stopped) => &[],
            (Kill(KillSignal::Term), Process::Paused) => &[Resume, fault],
            (Start, Process::Paused) => &[Resume, Kill(KillSignal::Term), Start],
            (Start, Process::Running) => &[Kill(KillSignal::Term), Start],
            _ => &[fault],
        };
        for &step in steps {
            // A fault counts from before it begins until after it has ended, so that an interrupted run can undo it.
            node.process = match step {
                Kill(_) => Process::Stopped,
                Pause => Process::Paused,
                Start | Resume => node.process,
            };
            node.may_be_paused |= step == Pause;
            self.control.set_node(id, step).await?;
            node.may_be_paused = step == Pause;
            if matches!(step, Start | Resume) {
                node.process = Process::Running;
            }
        }
        Ok(())
    }

    async fn inject(&mut self, fault: Fault) -> Result<(), Error> {
        let (ids, fault) = match fault {
            Fault::Kill { ids, signal } => (ids, NodeFault::Kill(signal)),
            Fault::Restart { ids, .. } => (ids, NodeFault::Start),
            Fault::Pause { ids } => (ids, NodeFault::Pause),
            Fault::Resume { ids } => (ids, NodeFault::Resume),
            other => {
                match other {
                    Fault::Partition(partition) => self.links.partition = partition,
                    Fault::Link(link) => link.add_to(&mut self.links.faults),
                    _ => self.links.faults.clear(),
                }
                return self.control.set_links(&self.links).await;
            }
        };
        for id in ids {
            self.set_node(id, fault).await?;
        }
        Ok(())
    }
}

impl<C: Control> Harness for Foreign<C> {
    async fn view(&mut self) -> Result<View, Failure> {
        self.control.check()?;
        let ask = async |node: &mut ForeignNode| {
            if node.process != Process::Running {
                return Err("it is not running".to_owned());
            }
            let status = node.client.status().await.map_err(|error| error.of_read().of_one_node())?;
            node.member = status.header.as_ref().map(|header| header.member_id);
            Ok(status)
        };
        let answers = join_all(self.nodes.values_mut().map(ask)).await;
        let id_of =
            |member| self.nodes.iter().find(|(_, node)| node.member == Some(member)).map(|(id, _)| *id);
        let mut view = View::default();
        for ((&id, node), answer) in self.nodes.iter().zip(answers) {
            let status =
                answer.map_err(|why| view.why.push(format!("node {id}: {why}"))).ok().map(|answer| {
                    view.why.extend((answer.leader == 0).then(|| format!("node {id} has no leader")));
                    let leader = id_of(answer.leader);
                    let role = if leader == Some(id) { Role::Leader } else { Role::Follower };
                    let epoch = answer.raft_term;
                    let last = answer.raft_index;
                    let applied = answer.raft_applied_index;
                    Status { role, epoch, leader, last, applied, ..Status::default() }
                });
            view.nodes.push(NodeView { id, process: node.process, status });
        }
        view.leader = view.followed_leader(FaultModel::Crash.quorum(self.nodes.len()));
        view.reference = view.leader;
        Ok(view)
    }

    async fn perform(&mut self, action: Action, _: &mut ScenarioClients) -> StepResult {
        let Action::Fault(fault) = action else { return Ok(()) };
        self.inject(fault).await.map_err(step_failed)
    }

    async fn finish(&mut self, clients: &mut ScenarioClients) -> StepResult {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        // The clients go on while the nodes come back.
        clients.expect_served(&ids).await?;
        clients.stop().await;
        clients.audit().await?;
        self.control.check()
    }
}
