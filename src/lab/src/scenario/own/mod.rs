//! [`OwnCluster`]: a temporary cluster of one of this program's protocols, under a supervisor.

mod faulty_clients;
mod gateway;
mod members;
mod routines;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use consensusctl_cluster::config::{ClusterConfig, MIN_SEGMENT_BYTES, is_valid_name};
use consensusctl_cluster::{
    AdversaryChoice, Boot, ClusterStatus, Condition, Connector, Error, EventCollector, EventLimits,
    NodeState, ObservedNode, SupervisedCluster, TemporaryCluster, attack_for, outside_fault_model,
};
use consensusctl_core::text::joined;
use consensusctl_core::{NodeId, Proof, Role};
use consensusctl_scenario::{
    Action, Engine, Failure, Fault, Invalid, Mistake, NodeView, Process, Scenario, View,
};
use consensusctl_server::registry::Entry;
use routines::{Routine, RoutineState};
use tokio::time::{Instant, sleep, timeout};

use super::driver::{Ended, Keep, RecordedRun, ScenarioRun};
use super::soak::Usage;
use super::{
    Diagnostics, Harness, POLL_INTERVAL, RunError, STEP_TIMEOUT, ScenarioClients, StepResult, step_failed,
};
use crate::ui::picture::{Caption, html};

/// How many events of each node the picture of a failed scenario shows.
const EVENT_LIMITS: EventLimits = EventLimits { first: 4096, later: 4096 };

/// Finds the first thing in a scenario that this protocol cannot do.
pub(super) fn check(protocol: &Entry, scenario: &Scenario, engine: &Engine) -> Result<(), Mistake> {
    let needs = |has: bool, what: &str| {
        has.then_some(()).ok_or_else(|| Invalid::new(format!("{} has no {what}", protocol.name)))
    };
    scenario.check(engine, &|action| match action {
        Action::Fault(Fault::SetAttack { attack: Some(attack), .. }) => {
            attack_for(attack, protocol, 0, NodeId::ZERO)
                .map(drop)
                .map_err(|error| Invalid::new(error.message))
        }
        Action::Scale(_) | Action::Replace(_) => needs(protocol.reconfigurable, "membership changes"),
        Action::Run(words) => match Routine::parse(words)? {
            Routine::ReplaceWhileKilling { .. } | Routine::LoseData(_) | Routine::RestoreData(_) => {
                needs(protocol.reconfigurable, "membership changes")
            }
            Routine::StartImpostors | Routine::Equivocate(_) => {
                needs(protocol.connect_equivocating.is_some(), "clients that sign")
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    })?;
    let mut options = (protocol.default_options)();
    for (name, value) in &scenario.cluster.settings {
        let known = joined(options.keys());
        let exists =
            needs(options.insert(name.clone(), value.clone()).is_some(), &format!("setting `{name}`"));
        exists.map_err(|why| scenario.at(name, why.hint(format!("its settings are {known}"))))?;
    }
    (protocol.check_options)(&options)
        .map_err(|error| scenario.at(&error.name, Invalid::new(error.to_string())))
}

/// Starts a cluster, runs the scenario on it, and takes it down.
pub(super) async fn run(protocol: &'static Entry, run: &ScenarioRun<'_>) -> Result<(Ended, Keep), RunError> {
    let spec = &run.scenario.cluster;
    let setup = run.setup;
    let mut config = ClusterConfig::defaults(protocol);
    config.name = Some(super::driver::file_name(run.scenario))
        .filter(|name| is_valid_name(name))
        .unwrap_or("scenario".to_owned());
    if !run.scenario.is_about_performance() {
        config.segment_bytes = MIN_SEGMENT_BYTES; // So that even short logs have several segments.
    }
    config.options.extend(spec.settings.clone());
    let temporary = TemporaryCluster::new("consensusctl-test-", config, spec.nodes(protocol.fault_model))?;
    let mut boot = Boot { log: setup.log.clone(), ..temporary.boot(&setup.program, setup.in_process) };
    let adversary = |(id, attack): (&NodeId, &String)| AdversaryChoice::Node {
        id: *id,
        attack_kind: Some(attack.clone()),
    };
    boot.options.malicious.extend(spec.malicious.iter().map(adversary));
    let driven = match temporary.up(&boot, run.interrupted.clone()).await {
        Ok(cluster) => drive(protocol, cluster, run).await,
        Err(_) if *run.interrupted.borrow() => Err(RunError::Interrupted),
        Err(error) => Err(error.into()),
    };
    temporary.down().await?;
    match driven {
        Ok(ended) => Ok((ended, Box::new(|| temporary.keep()))),
        Err(RunError::Failed(error)) => {
            Err(error.hint(format!("the cluster's files are in {}", temporary.keep().display())).into())
        }
        Err(interrupted) => Err(interrupted),
    }
}

async fn drive(
    protocol: &'static Entry,
    cluster: SupervisedCluster,
    run: &ScenarioRun<'_>,
) -> Result<Ended, RunError> {
    let (connector, nodes) = addresses(&cluster).await?;
    let journal = run.journal(String::new());
    let mut own = OwnCluster {
        cluster,
        protocol,
        adversaries: BTreeSet::new(),
        are_adversaries_shown: true,
        may_be_convicted: BTreeSet::new(),
        outside_the_fault_model: None,
        leaders: BTreeMap::new(),
        routines: RoutineState::default(),
        program: run.setup.program.clone(),
    };
    for (id, attack) in &run.scenario.cluster.malicious {
        own.note_attack(&[*id].into(), Some(attack), nodes.len());
    }
    let mut clients =
        ScenarioClients::new(run.scenario, run.setup.seed, Arc::clone(&journal), connector, nodes, false);
    let mut usage = Usage::default();
    let dir = own.cluster.dir().clone();
    let failure = tokio::select! {
        failure = run.drive(&mut own, &mut clients) => failure?,
        never = usage.record(&dir, run.setup.duration.unwrap_or_default()), if run.setup.duration.is_some() => {
            match never {}
        }
    };
    // The journal can only be finished once the clients no longer refer to it.
    drop(clients);
    own.routines.end().await;
    let mut diagnostics = None;
    if let Some(failure) = &failure {
        let status = own.cluster.status(true).await.ok();
        let trouble = journal.observations().last_error.clone();
        // Nodes that run as tasks log to the supervisor's file.
        diagnostics = Some(Diagnostics::collect([own.cluster.dir().supervisor_log()], status, trouble));
        own.draw(run.scenario, failure).await;
    }
    let outside_the_fault_model = own.outside_the_fault_model;
    Ok(Ended { failure, history: RecordedRun::of(journal), diagnostics, outside_the_fault_model, usage })
}

/// Returns a connector for the whole cluster, and the address of each current member.
async fn addresses(cluster: &SupervisedCluster) -> Result<(Connector, BTreeMap<NodeId, String>), Error> {
    let nodes = cluster.info().await?.nodes.into_iter().map(|node| (node.id, node.address));
    Ok((Connector::to_local(cluster.dir())?, nodes.collect()))
}

struct OwnCluster {
    cluster: SupervisedCluster,
    protocol: &'static Entry,
    adversaries: BTreeSet<NodeId>,
    /// Whether the cluster's status has been checked to list exactly `adversaries` as malicious. Reset whenever an
    /// attack starts.
    are_adversaries_shown: bool,
    /// The nodes that the cluster may rightly convict, because they have at some point run an attack that can leave
    /// evidence.
    may_be_convicted: BTreeSet<NodeId>,
    /// Set once there were more adversaries than the protocol tolerates. Nothing is guaranteed from then on.
    outside_the_fault_model: Option<String>,
    /// The leader seen in each epoch.
    leaders: BTreeMap<u64, NodeId>,
    routines: RoutineState,
    /// The binary, for routines that are commands of an operator.
    program: PathBuf,
}

impl Harness for OwnCluster {
    async fn view(&mut self) -> Result<View, Failure> {
        let adversaries =
            (!std::mem::replace(&mut self.are_adversaries_shown, true)).then(|| self.adversaries.clone());
        let is_shown = |node: &ObservedNode| {
            adversaries.as_ref().is_none_or(|ids| node.malicious.is_some() == ids.contains(&node.id))
        };
        let status = self
            .wait_until("the status marks exactly the lying nodes", |status| {
                status.nodes.iter().all(is_shown)
            })
            .await?;
        let node = |node: &ObservedNode| NodeView {
            id: node.id,
            process: match node.state {
                _ if node.quarantine().is_some() => Process::Failed,
                NodeState::Running | NodeState::Unknown => Process::Running,
                NodeState::Paused => Process::Paused,
                NodeState::Stopped => Process::Stopped,
                NodeState::Failed => Process::Failed,
            },
            status: node.replica().cloned(),
        };
        Ok(View {
            nodes: status.nodes.iter().map(node).collect(),
            leader: status.leader,
            reference: status.reference().map(|node| node.id),
            convicted: status.convicted.iter().map(|node| node.id).collect(),
            // The status has no complaint about a node that was stopped on purpose.
            why: status
                .nodes
                .iter()
                .filter(|node| !node.reachable)
                .map(|node| format!("node {} does not answer", node.id))
                .chain(status.why.clone())
                .collect(),
            ..View::default()
        })
    }

    async fn perform(&mut self, action: Action, clients: &mut ScenarioClients) -> StepResult {
        if let Action::Scale(nodes) = action {
            self.count_adversaries(nodes as usize);
        }
        match action {
            Action::Fault(fault) => return self.inject(fault, clients.nodes.len()).await,
            Action::Scale(nodes) => members::scale(self.cluster.dir(), nodes).await.map_err(step_failed)?,
            Action::Replace(old) => members::replace(self.cluster.dir(), old).await.map_err(step_failed)?,
            Action::Run(words) => {
                self.run_routine(Routine::parse(&words).map_err(step_failed)?, clients).await?;
            }
            Action::Start(..)
            | Action::StartWriter(..)
            | Action::ExpectServed(_)
            | Action::ExpectRefused(_)
            | Action::Lesson(_) => {}
        }
        (clients.connector, clients.nodes) = addresses(&self.cluster).await.map_err(step_failed)?;
        self.adversaries.retain(|id| clients.nodes.contains_key(id));
        Ok(())
    }

    async fn finish(&mut self, clients: &mut ScenarioClients) -> StepResult {
        if self.outside_the_fault_model.is_some() {
            return Ok(());
        }
        clients.stop().await;
        // The end of a lease deletes its keys.
        let caller = clients.caller().await?;
        let ended = timeout(STEP_TIMEOUT, async {
            while !matches!(caller.leases().await, Ok(0)) {
                sleep(POLL_INTERVAL).await;
            }
        });
        ended
            .await
            .map_err(|_| Failure::new("all leases end", format!("some last longer than {STEP_TIMEOUT:?}")))?;
        self.wait_until("all nodes have converged", |status| Condition::Converged.missing(status).is_none())
            .await?;
        clients.audit().await
    }
}

impl OwnCluster {
    async fn inject(&mut self, fault: Fault, nodes: usize) -> StepResult {
        match &fault {
            Fault::SetAttack { ids, attack: Some(attack) } => {
                self.note_attack(ids, attack.attack_kind.as_deref(), nodes);
            }
            Fault::SetAttack { ids, attack: None } => self.adversaries.retain(|id| !ids.contains(id)),
            _ => {}
        }
        // On a machine whose disk is busy with other work, a node may not answer for seconds.
        let started = Instant::now();
        let needs_answer = !matches!(fault, Fault::Kill { .. } | Fault::Restart { .. } | Fault::Pause { .. });
        loop {
            match self.cluster.inject(fault.clone()).await {
                Err(_) if needs_answer && started.elapsed() < STEP_TIMEOUT => sleep(POLL_INTERVAL).await,
                answer => return answer.map(drop).map_err(step_failed),
            }
        }
    }

    fn note_attack(&mut self, ids: &BTreeSet<NodeId>, attack: Option<&str>, nodes: usize) {
        if self.protocol.attack_kind(attack).is_some_and(|kind| kind.proof != Proof::Never) {
            self.may_be_convicted.extend(ids);
        }
        self.adversaries.extend(ids);
        self.are_adversaries_shown = false;
        self.count_adversaries(nodes);
    }

    fn count_adversaries(&mut self, nodes: usize) {
        let outside = outside_fault_model(self.protocol, nodes, self.adversaries.len());
        self.outside_the_fault_model = outside.or(self.outside_the_fault_model.take());
    }

    /// Waits until the cluster's status meets a condition. Fails if any status shows two leaders in one epoch, or
    /// evidence against a node that cannot have produced any.
    async fn wait_until(
        &mut self,
        what: &str,
        holds: impl Fn(&ClusterStatus) -> bool,
    ) -> Result<ClusterStatus, Failure> {
        let started = Instant::now();
        loop {
            let status = self
                .cluster
                .status(true)
                .await
                .map_err(|error| Failure::new("the supervisor answers", error))?;
            if self.outside_the_fault_model.is_none() {
                self.check_invariants(&status)?;
            }
            if holds(&status) {
                return Ok(status);
            }
            if started.elapsed() > STEP_TIMEOUT {
                return Err(Failure::new(
                    what,
                    format!("not within {STEP_TIMEOUT:?}: {}", status.why.join("; ")),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn check_invariants(&mut self, status: &ClusterStatus) -> StepResult {
        if let Some(wronged) = status.convicted.iter().find(|one| !self.may_be_convicted.contains(&one.id)) {
            return Err(Failure::new("only nodes that signed something wrong are convicted", wronged));
        }
        let claims = status.nodes.iter().filter(|node| node.role() == Some(Role::Leader));
        for (epoch, id) in claims.filter_map(|node| Some((node.epoch()?, node.id))) {
            let seen = *self.leaders.entry(epoch).or_insert(id);
            if seen != id {
                let found = format!("nodes {seen} and {id} both led in epoch {epoch}");
                return Err(Failure::new("an epoch has one leader", found));
            }
        }
        Ok(())
    }

    /// Saves a picture of what happened last on the cluster, next to its logs.
    async fn draw(&self, scenario: &Scenario, failure: &Failure) {
        let Ok(info) = self.cluster.info().await else { return };
        let (events, _) =
            EventCollector::new(self.cluster.access().clone()).collect(&info.into(), EVENT_LIMITS).await;
        let title = format!("{} on {}", scenario.name, self.protocol.name);
        let caption = Caption { title, notes: vec![failure.to_string()], ..Caption::default() };
        let file = self.cluster.dir().path().with_file_name("events.html");
        if let Err(error) = std::fs::write(&file, html(&caption, &events, self.protocol.message_kinds)) {
            tracing::debug!(%error, "cannot write {}", file.display());
        }
    }
}
