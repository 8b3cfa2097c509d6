//! Runs the steps of a scenario in place of a random schedule. The faults end when the steps do.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Rng, Simulated, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{Attack, Message as _, NodeId};
use consensusctl_scenario as scenario;
use consensusctl_scenario::{
    Action, ClientKind, DiskFault, Engine, Failure, FaultKind, Invalid, KillSignal, LinkFault, MAX_CLIENTS,
    Mistake, Next, NodeView, Partition, Process, STEP_TIMEOUT, Scenario, Script, View, WriteEvent, WriteId,
    Writer, Writes,
};
use consensusctl_telemetry::{FaultFact, Place};

use super::fault_log::FaultLog;
use super::inject::crash_by;
use crate::RunOptions;
use crate::faults::FaultMix;
use crate::invariants::quorums::quorum_size;
use crate::world::event::SimEvent;
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::{Workload, World};

/// How often the script looks at the cluster, in microseconds. It also does so after every write.
const POLL_US: u64 = 10_000;
/// How often a node is asked whether it serves clients, in microseconds.
const ASK_EVERY_US: u64 = 500_000;
/// How long nodes must refuse writes to satisfy a scenario step that expects them to refuse, in microseconds.
const REFUSED_US: u64 = 3_000_000;

/// How long an `expect` step of a scenario script waits for the nodes to acknowledge a write, in microseconds.
const SERVED_US: u64 = 20_000_000;
/// A duration longer than any run, in microseconds.
const FOREVER_US: u64 = u64::MAX / 4;
/// The number of client calls per second if a scenario's workload does not set a rate.
const DEFAULT_RATE: u64 = 200;
/// The maximum number of attempts to generate random protocol options that fit a scenario.
const MAX_DRAWS: usize = 50;

/// The state of a scenario whose steps the simulator is running.
pub(crate) struct Scripted {
    script: Script,
    /// When the script began. As on real clusters, a script begins once there is a leader.
    began: Option<u64>,
    writes: Writes,
    /// The events that the script has not seen yet.
    write_events: Vec<WriteEvent>,
    /// How many writers the script has started.
    writers: u64,
    asking: Option<Asking>,
}

/// The active faults that a script or a user has [injected](World::cause), except those that are stored in the
/// simulated nodes themselves.
pub(crate) struct Injected {
    rng: Rng,
    pub(crate) partition: Partition,
    pub(crate) links: Vec<LinkFault>,
    /// The nodes that were killed.
    pub(crate) stopped: BTreeSet<NodeId>,
    /// All faults of the run, also those of a schedule. Empty in an interactive run.
    pub(crate) log: FaultLog,
}

impl Injected {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            partition: Partition::default(),
            links: Vec::new(),
            stopped: BTreeSet::new(),
            log: FaultLog::default(),
        }
    }
}

/// A scenario's `expect` step in progress: it sends requests to check that certain nodes serve or refuse them.
struct Asking {
    /// When the `expect` step began. Also serves as the step's id, so that late answers to earlier steps are ignored.
    since: u64,
    next: u64,
    /// The nodes named in the scenario's `expect` step that have not served a request yet.
    unserved: Vec<NodeId>,
    must_serve: bool,
}

pub(crate) fn engine<P: Simulated>() -> Engine {
    Engine {
        attacks: P::ATTACKS,
        check_aim: P::check_attack,
        message_kinds: P::Message::KINDS,
        has_details: true,
        ..Engine::new(P::NAME, P::FAULT_MODEL)
    }
}

/// The options that run the steps of a scenario.
pub(crate) fn options_for<P: Simulated>(scenario: &Scenario) -> Result<RunOptions, Mistake> {
    let engine = engine::<P>();
    scenario.check(&engine, &|action| match action {
        Action::Start(ClientKind::Writes | ClientKind::Reads | ClientKind::Transactions, _)
            if scenario.is_about_performance() =>
        {
            let why = Invalid::new("the simulator cannot measure such clients if they start later");
            Err(why.hint("use `start writer`, or set the number of clients in [workload]"))
        }
        Action::Scale(_) | Action::Replace(_) => {
            Err(Invalid::new("the simulator changes members only at random")
                .hint("that is `sim --faults members`, without a scenario"))
        }
        Action::Run(_) => Err(Invalid::new("routines need a real cluster")),
        _ => Ok(()),
    })?;
    let later = scenario.later_adversaries(&engine).ok_or_else(|| {
        let why = Invalid::new("the simulator must know beforehand which nodes will lie")
            .hint("name them by their ids");
        why.at(1 + scenario
            .text
            .lines()
            .position(|line| line.trim_start().starts_with("byzantine set"))
            .unwrap_or(0))
    })?;
    let mut malicious = scenario.cluster.malicious.clone();
    for id in later {
        malicious.entry(id).or_insert_with(|| P::ATTACKS[0].name.to_owned());
    }
    let nodes = scenario.cluster.nodes(P::FAULT_MODEL) as usize;
    if malicious.len() == nodes {
        return Err(scenario.at("steps", Invalid::new("in the simulator, at least one node must never lie")));
    }
    let min_clients = u64::from(!scenario.is_about_performance());
    let clients = scenario.workload.key_value_clients().max(min_clients);
    Ok(RunOptions {
        nodes: Some(nodes),
        malicious: Some(malicious.into_iter().collect()),
        clients: clients as usize,
        // Each client must be served soon after the faults end, so it must not pause for long.
        rate: scenario.workload.rate.unwrap_or(DEFAULT_RATE).max(clients),
        faults: FaultMix::none(),
        scenario: Some(Arc::new(scenario.clone())),
        ..RunOptions::default()
    })
}

/// Generates random, valid options for protocol `P`, with the settings of `scenario` applied on top.
///
/// Starts from the default options instead if the scenario is about performance, or if no random choice is valid.
pub(crate) fn protocol_options<P: Simulated>(scenario: &Scenario, rng: &mut Rng) -> P::Options {
    let fits = |options: &P::Options| P::check_options(options).is_ok();
    let attempts = if scenario.is_about_performance() { 0 } else { MAX_DRAWS };
    let drawn = (0..attempts).filter_map(|_| scenario.cluster.configure(P::small_options(rng))).find(fits);
    drawn.or_else(|| scenario.cluster.configure(P::Options::default())).unwrap_or_default()
}

impl Scripted {
    pub(crate) fn new<P: Simulated>(scenario: &Scenario, seed: u64) -> Self {
        Self {
            script: Script::new(scenario, engine::<P>(), seed),
            began: None,
            writes: Writes::default(),
            write_events: Vec::new(),
            writers: 0,
            asking: None,
        }
    }

    /// Converts a time of the run to the time since the script began; `None` if the script had not begun by then.
    fn elapsed(&self, time: u64) -> Option<Duration> {
        time.checked_sub(self.began?).map(Duration::from_micros)
    }

    fn violation(&self, failure: Failure) -> Violation {
        Violation::new("scenario", Failure { step: self.script.step(), ..failure }.to_string())
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Reports to the scenario's script that a client begins a write.
    pub(crate) fn on_write_began(&mut self, client: usize) {
        let Some(scripted) = &mut self.scripted else { return };
        let Some(began) = scripted.elapsed(self.now) else { return };
        scripted.write_events.push(WriteEvent::Began(WriteId { client: client as u64, began }));
    }

    /// Reports to the scenario's script that a client's write has ended. Resumes the script if it was waiting for that
    /// write.
    pub(crate) fn on_write_ended(&mut self, client: usize, began: u64, is_acknowledged: bool) {
        let Some(scripted) = &mut self.scripted else { return };
        let Some(now) = scripted.elapsed(self.now) else { return };
        if let Some(began) = scripted.elapsed(began) {
            let write = WriteId { client: client as u64, began };
            scripted.write_events.push(write.ended(now, is_acknowledged));
        }
        if is_acknowledged {
            scripted.writes.acknowledge(now);
            if scripted.script.awaited_writes() == Some(scripted.writes.count) {
                self.queue.immediately(SimEvent::Script { polls: false });
            }
        }
    }

    /// Reports to the scenario's script that a writer has had to stop early.
    pub(crate) fn on_writer_exhausted(&mut self) {
        if let Some(scripted) = &mut self.scripted {
            scripted.write_events.push(WriteEvent::WriterExhausted);
        }
    }

    /// Records that node `n` acknowledged a test write sent by an `expect` step of the scenario script.
    ///
    /// `since` identifies the step by its start time. Fails if the step expects no write to be acknowledged.
    pub(crate) fn on_served_script(&mut self, n: usize, since: u64) -> CheckResult {
        let (Some(scripted), id) = (&mut self.scripted, self.nodes[n].id) else { return Ok(()) };
        match scripted.asking.as_mut().filter(|asking| asking.since == since) {
            Some(Asking { must_serve: false, .. }) => {
                let found = format!("node {id} acknowledged one");
                return Err(scripted.violation(Failure::new("no write is acknowledged", found)));
            }
            Some(asking) => asking.unserved.retain(|other| *other != id),
            None => {}
        }
        Ok(())
    }

    /// Runs the scenario's steps until one has to wait or all are done. If `polls` is set, also schedules the next
    /// periodic call.
    pub(crate) fn on_script(&mut self, polls: bool) -> CheckResult {
        let Some(mut scripted) = self.scripted.take() else { return Ok(()) };
        loop {
            match self.next_of(&mut scripted).map_err(|failure| scripted.violation(failure))? {
                Next::Do(Action::Fault(fault)) => self.cause_for_script(&scripted, &fault)?,
                Next::Do(Action::StartWriter(id, writer)) => {
                    self.add_writer(&mut scripted, id, writer)
                        .map_err(|failure| scripted.violation(failure))?;
                }
                Next::Do(action) => {
                    let must_serve = matches!(action, Action::ExpectServed(_));
                    // The other clients of the simulator are there from the start.
                    if let Action::ExpectServed(unserved) | Action::ExpectRefused(unserved) = action {
                        scripted.asking =
                            Some(Asking { since: self.now, next: self.now, unserved, must_serve });
                    }
                }
                Next::Wait => break,
                Next::Done => {
                    let faults_end = self.lift_host_limits();
                    self.plan.options.time_us = (faults_end / 2 + 1) * 3;
                    self.schedule_phases();
                    return Ok(());
                }
            }
        }
        self.scripted = Some(scripted);
        if polls {
            self.queue.at(self.now + POLL_US, SimEvent::Script { polls });
        }
        Ok(())
    }

    fn add_writer(&mut self, scripted: &mut Scripted, id: NodeId, writer: Writer) -> Result<(), Failure> {
        if self.nodes[id.position()].byzantine {
            return Err(Failure::new("a writer calls an honest node", format!("node {id} lies")));
        }
        scripted.writers += 1;
        if scripted.writers > MAX_CLIENTS {
            return Err(Failure::new(
                format!("there are at most {MAX_CLIENTS} writers"),
                "there would be more",
            ));
        }
        W::start_writer(self, id.position(), writer)
    }

    fn next_of(&mut self, scripted: &mut Scripted) -> Result<Next, Failure> {
        if let Some(Asking { since, next, unserved, must_serve }) = &mut scripted.asking {
            if *must_serve && self.now > *since + SERVED_US {
                return Err(Failure::new(
                    format!("each of [{}] serves a client", joined(unserved)),
                    self.waits(),
                ));
            }
            if !unserved.is_empty() && (*must_serve || self.now < *since + REFUSED_US) {
                for id in unserved.iter().filter(|_| self.now >= *next) {
                    let caller = ReplyTo::Script { since: *since };
                    let request = ClientRequest::Command(Bytes::new());
                    self.queue.immediately(SimEvent::request(id.position(), caller, request));
                }
                *next += if self.now >= *next { ASK_EVERY_US } else { 0 };
                return Ok(Next::Wait);
            }
            scripted.asking = None;
        }
        let view = self.view(scripted);
        if scripted.began.is_none() && view.leader.is_none() {
            let is_late = Duration::from_micros(self.now) > STEP_TIMEOUT;
            return if is_late {
                Err(Failure::new("the new cluster gets a leader", self.waits()))
            } else {
                Ok(Next::Wait)
            };
        }
        if scripted.began.is_none() {
            scripted.began = Some(self.now);
            W::bind_clients(self);
        }
        let write_events = std::mem::take(&mut scripted.write_events);
        scripted.script.next(&View { write_events, ..view })
    }

    fn view(&self, scripted: &Scripted) -> View {
        let mut view = View {
            now: scripted.elapsed(self.now).unwrap_or_default(),
            writes: scripted.writes,
            locks: self.workload.locks_taken(),
            ..View::default()
        };
        for node in &self.nodes {
            let id = node.id;
            let process = match &node.replica {
                Some(_) if node.pause.faults > 0 => Process::Paused,
                Some(_) => Process::Running,
                None if self.injected.stopped.contains(&id) => Process::Stopped,
                None => Process::Failed,
            };
            let replica = node.replica.as_ref().filter(|_| process == Process::Running);
            let status = replica.map(|replica| replica.sequencer.status());
            match &status {
                None => view.why.push(format!("node {id} does not answer")),
                Some(_) if node.is_lying() => {}
                Some(status) => {
                    view.why.extend(status.why.iter().map(|why| format!("node {id}: {why}")));
                    view.convicted.extend(status.convicted.iter().map(|conviction| conviction.id));
                }
            }
            view.nodes.push(NodeView { id, process, status });
        }
        view.leader = view.followed_leader(quorum_size(P::FAULT_MODEL, self.nodes.len()));
        view.why.extend(view.leader.is_none().then(|| "there is no leader".to_owned()));
        let honest =
            view.nodes.iter().zip(&self.nodes).filter(|(_, node)| !node.is_lying()).map(|(node, _)| node);
        let rank =
            |node: &&NodeView| (Some(node.id) == view.leader, node.status.as_ref().map(|status| status.last));
        view.reference = view.leader.and(honest.max_by_key(rank)).map(|node| node.id);
        view
    }

    fn cause_for_script(&mut self, scripted: &Scripted, fault: &scenario::Fault) -> CheckResult {
        // The clients have chosen their nodes among the honest ones.
        if let scenario::Fault::SetAttack { ids, attack: Some(_) } = fault
            && positions(ids).any(|n| !self.nodes[n].byzantine)
        {
            let failure = Failure::new("it is known beforehand which nodes lie", "this loop is too long");
            return Err(scripted.violation(failure));
        }
        self.injected.log.apply_step(self.now, fault);
        self.trace_elsewhere(Place::World, || FaultFact::Scheduled { fault: fault.to_string() });
        self.cause(fault)
    }

    /// Starts or ends a fault that a scenario or a user has specified, in the same form as on the command line.
    pub(crate) fn cause(&mut self, fault: &scenario::Fault) -> CheckResult {
        use scenario::Fault::{Disk, HealLinks, Kill, Link, Pause, Restart, Resume, SetAttack};
        match fault {
            Kill { ids, signal } => {
                self.injected.stopped.extend(ids);
                for n in positions(ids) {
                    // A crash may take the machine with it.
                    let kind = *self.injected.rng.pick(&[
                        FaultKind::Kill,
                        FaultKind::PowerLoss,
                        FaultKind::TornWrites,
                    ]);
                    let is_crash = *signal == KillSignal::Kill && !W::IS_INTERACTIVE;
                    self.stop(n, if is_crash { kind } else { FaultKind::Kill });
                }
            }
            Restart { ids, .. } => {
                self.injected.stopped.retain(|id| !ids.contains(id));
                for n in positions(ids) {
                    self.stop(n, FaultKind::Kill);
                    self.start(n)?;
                }
            }
            Pause { ids } => positions(ids).for_each(|n| self.nodes[n].pause.faults = 1),
            Resume { ids } => positions(ids).for_each(|n| self.resume(n)),
            scenario::Fault::Partition(partition) => self.injected.partition = partition.clone(),
            Link(link) => link.clone().add_to(&mut self.injected.links),
            HealLinks => self.injected.links.clear(),
            Disk { ids, fault } => positions(ids).for_each(|n| self.set_disk(n, *fault)),
            SetAttack { ids, attack } => {
                for n in positions(ids) {
                    let attack =
                        attack.as_ref().map(|it| it.complete(P::ATTACKS[0].name, self.injected.rng.any()));
                    self.set_attack(n, attack)?;
                }
            }
        }
        let lifted = self.network.throttles_except(&self.injected.links);
        self.network.set(&self.injected.partition, &self.injected.links);
        for throttle in &lifted {
            self.release_throttled(throttle);
        }
        Ok(())
    }

    /// Makes node `n` run `attack`, or stop attacking if `attack` is `None`.
    ///
    /// A node that has attacked counts as Byzantine for the rest of the run, because the messages that it signed remain
    /// valid.
    fn set_attack(&mut self, n: usize, attack: Option<Attack>) -> CheckResult {
        let node = &mut self.nodes[n];
        if let Some(attack) = &attack
            && !std::mem::replace(&mut node.byzantine, true)
        {
            self.observed.invariants.corrupted(node.id);
            self.plan.participants.corrupt::<P>(node.id, &attack.label());
        }
        node.is_dormant = attack.is_none();
        node.attack.clone_from(&attack);
        let Some(replica) = &mut node.replica else { return Ok(()) };
        let refused = |why| Violation::new("scenario", Failure::new("the attack begins", why).to_string());
        replica.sequencer.set_attack(attack).map_err(refused)?;
        // An adversary may have deadlines of its own.
        if W::IS_INTERACTIVE {
            self.set_timer(n);
        }
        Ok(())
    }

    /// Stops a node, which stays down until it is restarted.
    fn stop(&mut self, n: usize, kind: FaultKind) {
        self.nodes[n].pause.faults = 0;
        if self.nodes[n].replica.is_some() {
            let crash = crash_by(kind, FOREVER_US, &mut self.injected.rng);
            self.crash(n, &crash);
        }
        // It may be waiting for space on its disk.
        self.nodes[n].incarnation += 1;
    }

    fn set_disk(&mut self, n: usize, fault: DiskFault) {
        if self.nodes[n].storage.armed.is_some() {
            // The failure cannot be called off.
            let crash = crash_by(FaultKind::Kill, 0, &mut self.injected.rng);
            self.crash(n, &crash);
        }
        self.release_sync(n);
        let node = &mut self.nodes[n];
        node.storage.slow_sync = 0;
        node.storage.full = fault == DiskFault::Full;
        node.disk.set_capacity(node.storage.full.then(|| node.disk.used()));
        match fault {
            DiskFault::Slow(ms) => node.storage.slow_sync = ms.saturating_mul(1000).min(FOREVER_US),
            DiskFault::Stall => node.storage.stalled = 1,
            DiskFault::Fail if node.replica.is_some() => {
                node.disk.fail_next_sync();
                node.storage.armed = Some(crash_by(FaultKind::Kill, FOREVER_US, &mut self.injected.rng));
            }
            _ => {}
        }
    }
}

/// Converts node ids to indexes into the simulator's list of nodes.
pub(crate) fn positions(ids: &BTreeSet<NodeId>) -> impl Iterator<Item = usize> {
    ids.iter().map(|id| id.position())
}
