//! The simulated world: all nodes, the network, the clients, and the event queue.
//!
//! Most files here extend [`World`] with the methods for one concern, so they import it and it imports their types. For
//! the cycles with `nemesis` and `operator`, see the crate's documentation.

mod bursts;
mod consistency;
mod costs;
pub(crate) mod event;
mod lifecycle;
mod link_forgery;
pub(crate) mod links;
pub(crate) mod network;
pub(crate) mod node;
mod overhead;
pub(crate) mod participants;
pub(crate) mod phases;
mod resources;
mod round_trips;
mod scene;
pub(crate) mod stages;
pub(crate) mod voting_clients;
mod workload;

use std::collections::BTreeMap;

use consensusctl_core::machine::PIECE_BYTES;
use consensusctl_core::simulation::{
    CheckResult, Fingerprint, InvariantChecker as _, Probe, ProbeKind, Rng, Simulated, Violation,
};
use consensusctl_core::{Keys, Message as _, NodeId, VecMap, WallTime};
use consensusctl_telemetry::MessageId;
use consensusctl_wal::WalOptions;
use costs::Costs;
use event::{AttemptResult, EventQueue, Phase, Sent, SimEvent};
use link_forgery::LinkForgery;
use network::{Delivery, Network};
use node::{ReplyTo, SimNode};
use overhead::Overhead;
use participants::Participants;
use phases::SERVED_BOUND;
use voting_clients::VotingClients;
pub(crate) use workload::{ReplyOf, Workload, WorkloadSetup};

use crate::coverage::Coverage;
use crate::invariants::agreement::Agreement;
pub(crate) use crate::invariants::engine::files::DATA_DIR;
use crate::invariants::quorums::max_liars;
use crate::invariants::reference::Reference;
use crate::nemesis::schedule;
use crate::nemesis::schedule::{Focus, Injection};
use crate::nemesis::script::{self, Injected, Scripted};
use crate::operator::membership::Members;
use crate::operator::signed_changes::Operator;
use crate::run::{RunOptions, probes};
use crate::stats::{KindCounts, Stats};
use crate::trace::Trace;

/// How long a sender keeps reaching the same copy of a Byzantine node that runs twice, in microseconds. This spans
/// several request timeouts.
const TWINS_PERIOD_US: u64 = 2_000_000;

/// The maximum number of steps per simulated second. If a run needs more, something is looping.
const STEPS_PER_SECOND: u64 = 200_000;

/// The wall-clock time at which a simulated run begins, in milliseconds since the Unix epoch.
///
/// The value is small so that incarnation numbers, which are derived from the wall clock, are easy to read in traces.
const WALL_CLOCK_START_MS: u64 = 1_000_000;

/// The size of a log segment in an interactive run, in bytes: enough for any record of nine nodes with small requests.
/// Real segments are four times as large, but simulated segments are in memory.
const INTERACTIVE_SEGMENT_BYTES: u64 = 2 << 20;

/// The id of the simulated cluster.
pub(crate) const CLUSTER_ID: u64 = 1;

/// The independent RNG streams of a run's seed.
#[derive(Clone, Copy)]
pub(crate) enum RngStream {
    Faults = 1,
    Network,
    Handover,
    Settings,
    Clocks,
    Calm,
    Twins,
    Execution,
    Unauthenticated,
    Commands,
    Processes,
    Restore,
    Frames,
    LinkForgery,
    Bursts,
    Clients = 1000,
    Watchers = 2000,
    Holders = 3000,
    Lockers = 4000,
    Operator = 5000,
    Eavesdroppers = 6000,
    Programs = 6500,
}

/// The whole state of a running simulation: the nodes, the network, the clients, the faults and the event queue.
pub(crate) struct World<P: Simulated, W: Workload> {
    pub(crate) plan: RunPlan<P>,
    pub(crate) progress: RunProgress,
    pub(crate) observed: RunObservations<P>,
    pub(crate) now: u64,
    pub(crate) queue: EventQueue<P, W>,
    pub(crate) network: Network,
    /// The faults that wait for their triggers, by their positions in the schedule.
    pub(crate) waiting: Vec<usize>,
    /// The steps of a scenario, until they are done.
    pub(crate) scripted: Option<Scripted>,
    pub(crate) injected: Injected,
    pub(crate) nodes: Vec<SimNode<P, W>>,
    pub(crate) workload: W,
    /// The states of the agreed order; `None` until a comparison needs one.
    pub(crate) reference: Option<Reference<W::Machine>>,
    pub(crate) operator: Operator,
    pub(crate) clients: VotingClients<P>,
    pub(crate) trace: Trace,
    pub(crate) handover: Rng,
    pub(crate) unauthenticated: Rng,
    pub(crate) costs: Costs,
}

/// What is decided before a run begins.
pub(crate) struct RunPlan<P: Simulated> {
    pub(crate) options: RunOptions,
    pub(crate) participants: Participants,
    pub(crate) keys: BTreeMap<NodeId, Keys>,
    /// The nodes to which clients connect: the honest ones.
    pub(crate) endpoints: Vec<usize>,
    pub(crate) schedule: Vec<Injection>,
    pub(crate) settings: P::Options,
    pub(crate) wal: WalOptions,
    /// The longest time that the snapshot store needs for a piece of a snapshot, in microseconds.
    pub(crate) piece_delay: u64,
    /// The approximate size of a snapshot's pieces, in bytes.
    pub(crate) piece_bytes: usize,
    link_forgery: LinkForgery,
    /// Whether the run has [bursts] of commands.
    is_busy: bool,
}

/// When the run reached each phase.
#[derive(Debug, Default)]
pub(crate) struct RunProgress {
    /// The simulated time at which fault injection ended; `None` until then.
    pub(crate) calm: Option<u64>,
    /// The totals of messages, syncs and other work at the time when the faults ended.
    pub(crate) overhead_until_calm: Option<Overhead>,
    /// When the clients stopped.
    pub(crate) quiet: Option<u64>,
    /// The most slots by which a replica has been behind another in the first 30 s after the clients stopped.
    pub(crate) missed_slots: u64,
    pub(crate) done: bool,
}

/// The data that a simulation collects while it runs, to check invariants and to produce the final report.
pub(crate) struct RunObservations<P: Simulated> {
    pub(crate) invariants: P::InvariantChecker,
    pub(crate) agreement: Agreement,
    pub(crate) members: Members,
    pub(crate) digest: Fingerprint,
    pub(crate) stats: Stats,
    pub(crate) coverage: Coverage,
    /// A hash of the last protocol trace event of each node, by node position. Coverage uses it to record which event
    /// follows which.
    pub(crate) reported: BTreeMap<usize, u64>,
    /// How many messages of each kind were sent over each link, by the positions of sender and receiver.
    pub(crate) traffic: Vec<Vec<KindCounts>>,
    /// The number of valid messages received in the current configuration, by message kind and by whether the receiver
    /// was a client.
    pub(crate) accepted: VecMap<bool, KindCounts>,
    /// The size of all messages of honest nodes, in bytes.
    pub(crate) bytes: u64,
    /// The number of committed slots, summed over all honest nodes.
    pub(crate) executed: u64,
    /// How many times honest nodes have synced their logs.
    pub(crate) syncs: u64,
}

impl<P: Simulated, W: Workload> World<P, W> {
    pub(crate) fn new(options: RunOptions, trace: Trace) -> Self {
        let seed = options.seed;
        let variant = options.variant_seed();
        let stream = |stream: RngStream| Rng::new(seed, stream as u64);
        let varied = |stream: RngStream| Rng::new(variant, stream as u64);
        let participants = Participants::draw::<P>(&options);
        let members = participants.members();
        let adversaries = participants.adversaries();
        let endpoints: Vec<usize> =
            (0..participants.nodes).filter(|n| !adversaries.contains(&members[*n])).collect();
        let mut settings = stream(RngStream::Settings);
        let mut clocks = stream(RngStream::Clocks);
        let node = |id: &NodeId| SimNode::new(*id, clocks.below(1 << 40), adversaries.contains(id));
        let mut nodes: Vec<_> = members.iter().map(node).collect();
        nodes.extend(participants.twins().map(|id| SimNode::twin(id, clocks.below(1 << 40))));
        let wal = WalOptions::with_segment_bytes(if W::IS_INTERACTIVE {
            INTERACTIVE_SEGMENT_BYTES
        } else if options.is_realistic() {
            WalOptions::default().segment_bytes
        } else {
            *settings.pick(P::segments_kib(participants.nodes)) << 10
        });
        let rate =
            if options.is_realistic() { options.rate } else { P::rate(options.rate, participants.nodes) };
        let pause = (1_000_000 * options.clients as u64 / rate.max(1)).max(1);
        let is_busy = Self::draw_is_busy(&options, &participants);
        let workload = W::new(&WorkloadSetup {
            options: &options,
            protocol: P::NAME,
            participants: &participants,
            endpoints: &endpoints,
            pause: if is_busy { pause * bursts::BUSY_PAUSE_FACTOR } else { pause },
            is_busy,
        });
        let protocol = match (&options.link, options.script()) {
            (Some(link), _) => {
                link.protocol_options::<P>().expect("parsing the link has checked its settings")
            }
            (None, Some(scenario)) => script::protocol_options::<P>(scenario, &mut settings),
            (None, None) => P::small_options(&mut settings),
        };
        let schedule = Self::schedule(&options, &participants, is_busy);
        let observed = RunObservations {
            invariants: P::InvariantChecker::new(&members, participants.bootstrap().len(), &adversaries),
            agreement: Agreement::default(),
            members: Members::new(participants.bootstrap()),
            digest: Fingerprint::default(),
            stats: Stats::default(),
            coverage: Coverage::default(),
            reported: BTreeMap::new(),
            traffic: vec![vec![KindCounts::default(); nodes.len()]; nodes.len()],
            accepted: VecMap::new(),
            bytes: 0,
            executed: 0,
            syncs: 0,
        };
        let (piece_delay, piece_bytes) = Self::draw_pieces(&options, &workload, &mut settings);
        let plan = RunPlan {
            link_forgery: Self::draw_link_forgery(&options),
            schedule,
            is_busy,
            settings: protocol,
            piece_delay,
            piece_bytes,
            wal,
            keys: participants::keys(seed, options.signatures, &members, participants.bootstrap().len()),
            participants,
            endpoints,
            options,
        };
        for node in nodes.iter_mut().filter(|node| node.byzantine) {
            let lies_later =
                plan.options.script().is_some_and(|it| !it.cluster.malicious.contains_key(&node.id));
            node.is_dormant = plan.participants.starts_weak || lies_later;
            node.attack = plan.participants.attack(node.id, seed);
        }
        let min_faults = max_liars(P::FAULT_MODEL, plan.participants.bootstrap().len());
        let network = Self::draw_network(&plan.options, nodes.len());
        // The higher prices of execution are too high for the rate of a busy run.
        let is_fast = W::IS_INTERACTIVE || plan.options.is_realistic() || is_busy;
        let costs = if is_fast { Costs::lowest } else { Costs::new };
        Self {
            operator: Operator::new(min_faults, varied(RngStream::Commands)),
            clients: VotingClients::new(varied(RngStream::Processes)),
            scripted: plan.options.script().map(|scenario| Scripted::new::<P>(scenario, seed)),
            injected: Injected::new(stream(RngStream::Faults)),
            plan,
            progress: RunProgress::default(),
            observed,
            now: 0,
            queue: EventQueue::new(),
            network,
            waiting: Vec::new(),
            nodes,
            workload,
            reference: None,
            trace,
            handover: varied(RngStream::Handover),
            unauthenticated: varied(RngStream::Unauthenticated),
            costs: costs(varied(RngStream::Execution)),
        }
    }

    fn draw_network(options: &RunOptions, nodes: usize) -> Network {
        let rng = Rng::new(options.variant_seed(), RngStream::Network as u64);
        if W::IS_INTERACTIVE {
            Network::calm(nodes, rng)
        } else if options.is_realistic() {
            Network::local(nodes, rng)
        } else {
            Network::new(nodes, rng)
        }
    }

    /// Draws how liars mislead links. In a run without random faults, liars run only their named attacks.
    fn draw_link_forgery(options: &RunOptions) -> LinkForgery {
        if W::IS_INTERACTIVE || options.faults.is_none() {
            return LinkForgery::default();
        }
        LinkForgery::draw(Rng::new(options.seed, RngStream::LinkForgery as u64), P::LANES.len())
    }

    /// Draws the longest time for a piece of a snapshot in microseconds, and the size of a piece in bytes.
    fn draw_pieces(options: &RunOptions, workload: &W, rng: &mut Rng) -> (u64, usize) {
        const USUAL_PIECE_US: u64 = 3_000;
        if options.is_realistic() {
            return (USUAL_PIECE_US, PIECE_BYTES);
        }
        let first = usize::from(workload.is_large());
        // If snapshots are slow, the log grows by whole segments in the meantime.
        let delay = *rng.pick(&[P::SLOW_PIECE_US, USUAL_PIECE_US, USUAL_PIECE_US][first..]);
        (delay, *rng.pick(&[512, 4096, PIECE_BYTES][first..]))
    }

    /// The faults of a run.
    fn schedule(options: &RunOptions, participants: &Participants, is_busy: bool) -> Vec<Injection> {
        let mut schedule = options.schedule.clone().unwrap_or_else(|| {
            let faults = options.faults.applicable(!P::TOLERATED_ATTACKS.is_empty(), P::RECONFIGURABLE);
            let triggers = probes::<P, W>().into_iter().filter(|probe| probe.kind == ProbeKind::Trigger);
            let triggers: Vec<_> = triggers.map(|probe| probe.name).collect();
            let mut rng = Rng::new(options.seed, RngStream::Faults as u64);
            let focus = match participants.laggard::<P>() {
                Some(node) => Focus::Laggard(node),
                None if is_busy => Focus::Turns,
                None => participants.dispensable::<P>().map_or(Focus::General, Focus::OldCopy),
            };
            schedule::draw(&mut rng, &faults, &triggers, participants.nodes, focus, options.calm_at())
        });
        if let Some(keep) = &options.keep {
            schedule.retain(|injection| keep.contains(&injection.number));
        }
        schedule
    }

    /// The time that a node's wall clock shows.
    pub(crate) fn wall_time(&self, n: usize) -> WallTime {
        WallTime(
            (WALL_CLOCK_START_MS + self.now / 1000)
                .saturating_add_signed(self.nodes[n].wall_clock_error.unwrap_or(0)),
        )
    }

    /// Runs until the end, or until an invariant is violated.
    pub(crate) fn run(&mut self) -> CheckResult {
        self.restore_backup()?;
        self.choose_frames();
        self.limit_hosts();
        self.empty_late_nodes();
        if self.plan.participants.starts_weak {
            self.begin_command(self.plan.participants.members().into_iter().map(|id| (id, true)));
        }
        for node in 0..self.nodes.len() {
            self.start(node)?;
        }
        for client in 0..self.plan.options.clients {
            self.queue.at(1000 + client as u64 * 997, SimEvent::Client(client));
        }
        for position in 0..self.plan.schedule.len() {
            self.queue.at(self.plan.schedule[position].at, SimEvent::Due(position));
        }
        self.queue.at(1, SimEvent::Unauthenticated);
        if self.plan.is_busy {
            self.queue.at(1, SimEvent::Burst);
        }
        if self.scripted.is_some() {
            self.queue.at(1, SimEvent::Script { polls: true });
        } else {
            self.schedule_phases();
        }
        while !self.progress.done {
            let Some((time, what)) = self.queue.pop(self.now) else { break };
            self.handle(time, what)?;
        }
        Ok(())
    }

    /// Gives empty disks to the nodes that join later, if at all.
    pub(crate) fn empty_late_nodes(&mut self) {
        for n in self.plan.participants.bootstrap().len()..self.plan.participants.nodes {
            self.empty_disk(n, false);
        }
    }

    /// Moves the clock to an event, and handles it.
    pub(crate) fn handle(&mut self, time: u64, what: SimEvent<P, W>) -> CheckResult {
        self.now = time;
        if let Some((_, number)) = self.plan.options.fork.take_if(|(at, _)| *at <= time) {
            self.fork(number);
        }
        self.observed.stats.steps += 1;
        if self.observed.stats.steps > (time / 1_000_000 + 10) * STEPS_PER_SECOND {
            let detail =
                format!("the nodes do more and more while hardly any time passes; {}", self.busiest_link());
            return Err(Violation::new("time-moves-on", detail));
        }
        self.dispatch(what)
    }

    pub(crate) fn schedule_phases(&mut self) {
        let calm = self.plan.options.calm_at();
        self.queue.at(calm, SimEvent::Phase(Phase::Calm));
        self.queue.at(calm + SERVED_BOUND, SimEvent::Phase(Phase::Served));
        // Only the scenario's limits hold back the clients of a realistic run. Further load would cost more than the
        // scenario itself, so these clients stop as soon as each has been served.
        let quiet = if self.plan.options.is_realistic() { calm } else { self.plan.options.time_us.max(calm) };
        self.queue.at(quiet, SimEvent::Phase(Phase::Quiet));
    }

    /// Reseeds the random delays of the network and the nodes with `number`, so that the run diverges from here on.
    fn fork(&mut self, number: u64) {
        let seed = self.plan.options.variant_seed() ^ number.rotate_right(8);
        let stream = |stream: RngStream| Rng::new(seed, stream as u64);
        self.network.fork(stream(RngStream::Network));
        self.handover = stream(RngStream::Handover);
        self.costs.fork(stream(RngStream::Execution));
    }

    fn dispatch(&mut self, what: SimEvent<P, W>) -> CheckResult {
        match what {
            // Events of an earlier incarnation are dropped.
            SimEvent::Node { node, incarnation, .. } if !self.nodes[node].runs(incarnation) => {}
            SimEvent::Deliver { to, .. } if self.nodes[to].replica.is_none() => {
                self.observed.stats.messages_lost += 1;
            }
            SimEvent::Request { node, caller, .. } if self.nodes[node].replica.is_none() => {
                self.answer(node, caller, AttemptResult::Unreachable);
            }
            SimEvent::Node { node, .. }
            | SimEvent::Deliver { to: node, .. }
            | SimEvent::Request { node, .. }
            | SimEvent::Uplink { node, .. }
                if self.nodes[node].pause.faults > 0 =>
            {
                self.nodes[node].pause.events.push(what);
            }
            SimEvent::Node { node, .. }
            | SimEvent::Deliver { to: node, .. }
            | SimEvent::Request { node, .. }
                if self.is_preempted(node) =>
            {
                self.hold_until_slice(node, what);
            }
            SimEvent::TimeSlice(node) => self.on_time_slice(node),
            SimEvent::Node { node, incarnation, step } => {
                self.mix(node as u64 | u64::from(incarnation) << 8);
                self.step(node, step)?;
            }
            SimEvent::Deliver { from, to, id, message } => {
                self.mix((from as u64) << 16 | (to as u64) << 24 | 1);
                self.deliver(to, Some(Sent { by: from, id }), message)?;
            }
            SimEvent::Request { node, caller, request } => self.request(node, caller, *request),
            SimEvent::AttemptResult { caller: ReplyTo::Script { since }, node, answer }
                if matches!(*answer, AttemptResult::Reply(_)) =>
            {
                self.on_served_script(node, since)?;
            }
            SimEvent::AttemptResult { caller, node, answer } => W::on_answer(self, caller, node, *answer)?,
            SimEvent::Uplink { node, at } => self.on_uplink(node, at),
            SimEvent::GiveUp { client, attempt } => W::on_give_up(self, client, attempt),
            SimEvent::Client(client) => W::on_client(self, client),
            SimEvent::Restart { node, incarnation } => {
                if self.nodes[node].incarnation == incarnation && self.nodes[node].replica.is_none() {
                    self.start(node)?;
                }
            }
            SimEvent::Process(pid, step) => self.step_process(pid, *step)?,
            // An interactive run has none of the other events, so their code is not compiled for it.
            _ if W::IS_INTERACTIVE => {}
            SimEvent::Script { polls } => self.on_script(polls)?,
            SimEvent::Due(position) => self.on_due(position)?,
            SimEvent::Triggered(position) => self.inject(position)?,
            SimEvent::Heal(position) => self.heal(position),
            SimEvent::Recover(node) => self.recover_member(node),
            SimEvent::RecoveryDrill(seed) => drop(self.recover_cluster(&mut Rng::new(seed, 0))?),
            SimEvent::Burst => self.on_burst(),
            SimEvent::Operator => self.on_operator()?,
            SimEvent::Thief(node, left) => self.on_thief(node, left),
            SimEvent::Unauthenticated => self.on_unauthenticated()?,
            SimEvent::Phase(phase) => self.enter(phase)?,
        }
        Ok(())
    }

    /// Adds the probes (marked code branches) that were reached since the last call to the statistics, and returns
    /// them.
    pub(crate) fn count_probes(&mut self) -> Vec<&'static Probe> {
        let reached = Probe::take_reached();
        for probe in &reached {
            *self.observed.stats.probes.entry(probe.name).or_default() += 1;
        }
        reached
    }

    /// Hashes `value` and the current simulated time into the run's digest.
    pub(crate) fn mix(&mut self, value: u64) {
        self.observed.digest.mix(value ^ self.now << 1);
    }

    /// Counts a message, and sends it if there is a connection.
    pub(crate) fn transmit(&mut self, from: usize, to: usize, message: Box<P::Message>) {
        self.observed.traffic[from][to].count(message.kind());
        if !self.nodes[from].byzantine {
            self.observed.bytes += message.size() as u64;
        }
        self.replica(from).totals.links.messages_sent += 1;
        if self.has_link(from, to, &message) {
            self.send_over_uplink(from, to, message);
        } else {
            self.schedule_delivery(from, to, message, Delivery::Unconnected);
        }
    }

    /// Traces a message whose fate is known, and schedules its arrivals.
    fn schedule_delivery(&mut self, from: usize, to: usize, message: Box<P::Message>, delivery: Delivery) {
        self.network.sent += 1;
        let id = MessageId(self.network.sent);
        self.trace_sent(from, to, id, &message, delivery);
        match delivery {
            Delivery::Lost(_) | Delivery::Unconnected | Delivery::QueueFull => {
                self.observed.stats.messages_lost += 1;
            }
            Delivery::At(at) => self.queue.at(at, SimEvent::Deliver { from, to, id, message }),
            Delivery::Twice(at, again) => {
                self.observed.stats.messages_duplicated += 1;
                self.queue.at(at, SimEvent::Deliver { from, to, id, message: message.clone() });
                self.queue.at(again, SimEvent::Deliver { from, to, id, message });
            }
        }
    }

    /// Returns the indices of the nodes that receive a message from `from` to `to`.
    ///
    /// This is normally just `to`. If `to` is a Byzantine node that runs as two copies (twins), it is either copy or
    /// both. The choice stays the same for each sender for a while, so that the copies see different parts of the
    /// cluster.
    pub(crate) fn places(&self, from: usize, to: usize) -> impl Iterator<Item = usize> + Clone + use<P, W> {
        let id = self.nodes[to].id;
        let twin = (self.plan.participants.nodes..self.nodes.len()).find(|twin| self.nodes[*twin].id == id);

        let period = self.now / TWINS_PERIOD_US;
        let seed = self.plan.options.seed ^ period << 32 ^ (from as u64) << 8 ^ to as u64;
        let places = match twin.map(|_| Rng::new(seed, RngStream::Twins as u64).below(5)) {
            None | Some(0 | 1) => [Some(to), None],
            Some(2 | 3) => [twin, None],
            Some(_) => [Some(to), twin],
        };
        places.into_iter().flatten()
    }

    /// Schedules the delivery of `node`'s answer to `caller`. Does nothing if `caller` is `ReplyTo::Nobody`.
    pub(crate) fn answer(&mut self, node: usize, caller: ReplyTo, answer: AttemptResult<ReplyOf<W>>) {
        if caller == ReplyTo::Nobody {
            return;
        }
        let delay = self.workload.delay(caller);
        let answer = Box::new(answer);
        self.queue.at(self.now + delay, SimEvent::AttemptResult { caller, node, answer });
    }

    /// The counts so far.
    pub(crate) fn stats(&self) -> Stats {
        Stats {
            simulated_us: self.now,
            elections: self.observed.invariants.elections(),
            messages_delayed: self.network.delayed,
            messages_reordered: self.network.reordered,
            digests_compared: self.observed.agreement.compared,
            ..self.observed.stats.clone()
        }
    }

    /// The node that considers itself the leader; the one with the highest epoch if there are several.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |n: &usize| {
            let replica = self.nodes[*n].replica.as_ref()?;
            replica.sequencer.protocol().leads().then(|| replica.sequencer.status().epoch)
        };
        (0..self.nodes.len()).filter(|n| leads(n).is_some()).max_by_key(|n| leads(n))
    }

    /// Describes the link over which the most messages were sent.
    pub(crate) fn busiest_link(&self) -> String {
        let senders = self.observed.traffic.iter().enumerate();
        let links = senders
            .flat_map(|(from, links)| links.iter().enumerate().map(move |(to, kinds)| ((from, to), kinds)));
        let counts =
            links.flat_map(|(link, kinds)| kinds.iter().map(move |(kind, count)| (count, link, kind)));
        let busiest = counts.max();
        busiest.map_or("no messages were sent".to_owned(), |(count, (from, to), kind)| {
            let from = &self.nodes[from].name();
            let to = &self.nodes[to].name();
            format!(
                "most messages are {kind} from {from} to {to}, {count} of {}",
                self.observed.stats.messages
            )
        })
    }
}
