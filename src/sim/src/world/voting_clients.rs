//! BFT clients, which sign their requests and compare the replicas' replies. They use the same [`QuorumCalls`] as real
//! clients.
//!
//! All client processes share one key. A gateway process runs for a long time, and serves many callers. A command-line
//! process makes one call, and starts with nothing but the trusted checkpoints on disk. While faults are injected, a
//! process shares the network links and the wall clock of the node at which it was started.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Rng, Simulated, Violation};
use consensusctl_core::transport::Lane;
use consensusctl_core::{
    Checked, ClientSetup, Committed, Configuration, Decode as _, Index, Keys, Message as _, NodeId, Proposal,
    RejectReason, Rejection, RequestId, StateMachine as _, Ticket, Time, TrustedCheckpoint, WallTime,
};
use consensusctl_engine::{ClientHost, Incarnations, QuorumCalls, QuorumError};
use consensusctl_scenario::FaultKind;
use consensusctl_telemetry::{ClientFact, Place};

use super::event::{AttemptResult, SimEvent, StageStep};
use super::network::Delivery;
use super::node::{ClientRequest, ReplyTo};
use super::stages::REQUEST_TIMEOUT;
use super::{CLUSTER_ID, ReplyOf, Workload, World};
use crate::invariants::quorums::max_liars;

/// The client id of the signing key that all BFT client processes share.
pub(crate) const CLIENT: NodeId = NodeId::FIRST_CLIENT;

/// After how long a request is sent again, as in real clients.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How often a process whose calls wait for replicas looks at its connections, in microseconds.
const POLL_US: u64 = 50_000;

/// The kind of simulated BFT client process that makes a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessKind {
    Gateway,
    Command,
    /// A command run by an attacker who has stolen the clients' key. It uses the highest possible incarnation numbers.
    Thief,
}

/// An event for a simulated BFT client process: a message arrives, or a timer expires.
pub(crate) enum ProcessStep<M> {
    Message {
        from: usize,
        message: M,
    },
    /// The timer that was set for this time expires.
    Timer(u64),
}

/// The BFT client processes (gateways and commands), and what they keep on disk.
pub(crate) struct VotingClients<P: Simulated> {
    running: BTreeMap<u32, VotingProcess<P>>,
    last_pid: u32,
    gateway: Option<u32>,
    /// The trusted membership checkpoint that a client process last saved to disk.
    ///
    /// The second element is the index of the checkpoint that the operator had given to that process, from which the
    /// saved one was verified.
    saved: (TrustedCheckpoint, Index),
    /// The key that was stolen last, and how many times the key had been replaced by then.
    pub(crate) stolen: Option<(Keys, usize)>,
    /// The log index of each configuration that replaced the clients' signing key, oldest first.
    replaced: Vec<Index>,
    /// Maps each client incarnation to the generation of the key that it signs with.
    ///
    /// The generation increases by one each time the clients' key is replaced.
    generations: BTreeMap<u64, usize>,
    rng: Rng,
}

struct VotingProcess<P: Simulated> {
    kind: ProcessKind,
    calls: QuorumCalls<P>,
    /// Verifies incoming messages. As in a real client, the checker is set once and never replaced.
    checker: P::Checker,
    host: Host,
    /// The node at which the process was started.
    node: usize,
    generation: usize,
    /// The replicas to which the process has links.
    members: Vec<NodeId>,
    /// The index of the trusted checkpoint that was in the operator's file when this client process started.
    given: Index,
    /// The version of the operator's trusted checkpoint that this client process last read; `None` before the first
    /// read.
    version: Option<u64>,
    callers: BTreeMap<u64, WaitingCaller>,
    timer_at: u64,
    /// The probability, in thousandths, that the process misses a reply while faults are being injected.
    ///
    /// This tests calls that get too few replies to complete.
    loss: u64,
    /// When the process last handed a command to the protocol's client.
    proposed_at: u64,
    /// The incarnations for which an answer has reached this process.
    answered: BTreeSet<u64>,
}

struct WaitingCaller {
    reply_to: ReplyTo,
    reads: bool,
    /// When the call must have ended, in microseconds of the run.
    deadline: u64,
    /// The id under which the caller's command was last proposed.
    id: Option<RequestId>,
    answers: Answers,
}

/// The replicas that have answered a call, by their answer and the index of their configuration.
type Answers = BTreeMap<(Bytes, Index), BTreeSet<NodeId>>;

impl<P: Simulated> VotingProcess<P> {
    /// Checks that the request `id` is a read, or belongs to an incarnation that a replica has answered.
    fn check_opened(&self, id: RequestId) -> CheckResult {
        let is_read = self.callers.get(&id.counter).is_none_or(|caller| caller.reads);
        if is_read || self.answered.contains(&id.incarnation) {
            return Ok(());
        }
        let detail = format!("a client sends the write {id} before any replica has answered its incarnation");
        Err(Violation::new("writes-follow-an-answer", detail))
    }

    /// Checks that no call is left whose deadline has come by `now`, and that the process wakes up for the others.
    fn check_deadlines(&self, now: u64) -> CheckResult {
        let Some(first) = self.callers.values().map(|caller| caller.deadline).min() else { return Ok(()) };
        if first > now && self.calls.deadline() <= time(first) {
            return Ok(());
        }
        Err(Violation::new("calls-end-in-time", "a client lets a call outlast its deadline"))
    }

    /// Checks that the process watches only with f + 1 voters of a configuration at or after its first checkpoint.
    fn check_witnesses(&self) -> CheckResult {
        let Ok(Some((members, needed))) = self.calls.witnesses() else { return Ok(()) };
        let voters = members.ids().filter(|id| members.is_voter(*id)).count();
        if members.index >= self.given && 3 * needed >= voters {
            return Ok(());
        }
        let detail = format!(
            "a client with checkpoint {} believes {needed} of the {voters} voters of configuration {}",
            self.given, members.index
        );
        Err(Violation::new("witnesses-are-proven", detail))
    }

    fn note_answers(&mut self, sender: NodeId, message: &P::Message) {
        let Some((configuration, outcomes)) = P::outcomes(message) else { return };
        for (id, outcome) in outcomes {
            self.answered.extend(outcome.answer().map(|_| id.incarnation));
            let caller = self.callers.get_mut(&id.counter).filter(|caller| caller.id == Some(id));
            if let Some((caller, answer)) = caller.zip(outcome.answer()) {
                caller.answers.entry((answer.clone(), configuration)).or_default().insert(sender);
            }
        }
    }
}

struct Host {
    incarnations: Incarnations,
    since_epoch: Duration,
    rng: Rng,
}

impl ClientHost for Host {
    fn wall_time(&self) -> WallTime {
        WallTime(self.since_epoch.as_millis() as u64)
    }

    fn new_incarnation(&mut self, above: u64) -> u64 {
        self.incarnations.next(self.since_epoch, above, self.rng.any())
    }
}

impl<P: Simulated> VotingClients<P> {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            running: BTreeMap::new(),
            last_pid: 0,
            gateway: None,
            saved: Default::default(),
            stolen: None,
            replaced: Vec::new(),
            generations: BTreeMap::new(),
            rng,
        }
    }

    /// How many times the clients' key has been replaced.
    pub(crate) fn generation(&self) -> usize {
        self.replaced.len()
    }

    /// The replicas that the gateway asks, and how many of them must agree.
    pub(crate) fn members_of_gateway(&self) -> Option<(Vec<NodeId>, usize)> {
        let (witnesses, votes) = self.running.get(&self.gateway?)?.calls.witnesses().ok()??;
        Some((voters_in(witnesses, usize::MAX), votes))
    }

    /// Whether the gateway runs, and still waits for the proof of its trusted checkpoint.
    pub(crate) fn gateway_lacks_proof(&self) -> bool {
        let gateway = self.gateway.and_then(|pid| self.running.get(&pid));
        gateway.is_some_and(|it| it.calls.witnesses() == Ok(None))
    }

    /// Checks that a slot has no command that was signed with a replaced key.
    pub(crate) fn check_keys(&self, slot: &Committed) -> CheckResult {
        let current = self.replaced.partition_point(|index| *index < slot.index);
        let is_void =
            |id: &RequestId| id.origin == CLIENT && self.generations.get(&id.incarnation) != Some(&current);
        let Some(id) = slot.proposals.iter().map(|proposal| proposal.id).find(is_void) else { return Ok(()) };
        let detail = format!("{id} is executed at index {}, although its key has been replaced", slot.index);
        Err(Violation::new("replaced-keys-are-void", detail).at(slot.index))
    }
}

fn time(micros: u64) -> Time {
    Time::from_origin(Duration::from_micros(micros))
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Sends `command` to the replicas through a simulated BFT client. The call ends by `deadline`.
    ///
    /// Uses the running gateway if `kind` is `Gateway` and there is one. Otherwise, starts a new client process at
    /// `node`.
    pub(crate) fn call_replicas(
        &mut self,
        (kind, node): (ProcessKind, usize),
        reply_to: ReplyTo,
        (command, reads): (Bytes, bool),
        deadline: u64,
    ) {
        let running = self.clients.gateway.filter(|_| kind == ProcessKind::Gateway);
        let Some(pid) = running.or_else(|| self.start_process(kind, node)) else {
            return self.answer(node, reply_to, AttemptResult::Unreachable);
        };
        let process = self.clients.running.get_mut(&pid).expect("it is running");
        let number = process.calls.on_call(command, reads, time(deadline));
        process
            .callers
            .insert(number, WaitingCaller { reply_to, reads, deadline, id: None, answers: BTreeMap::new() });
        // Calls that arrive in the meantime join the same request.
        let delay = self.clients.rng.below(300);
        self.wake_process(pid, self.now + delay);
    }

    fn start_process(&mut self, kind: ProcessKind, node: usize) -> Option<u32> {
        let contacts = self.listed();
        let given = self.operator.checkpoint;
        let clients = &mut self.clients;
        let stolen = clients.stolen.clone().filter(|_| kind == ProcessKind::Thief);
        let (keys, generation) =
            stolen.unwrap_or_else(|| (self.plan.keys[&CLIENT].clone(), clients.generation()));
        let keys = keys.trusting(given.or_saved(clients.saved.0, clients.saved.1));
        clients.last_pid += 1;
        let pid = clients.last_pid;
        let rng = Rng::new(clients.rng.any(), 0);
        let mut host =
            Host { incarnations: Incarnations::new(pid), since_epoch: self.clock_of(kind, node), rng };
        let setup = ClientSetup {
            max_command_bytes: usize::MAX,
            work_of: |command| W::Machine::work_of(None, command),
            id: CLIENT,
            incarnation: host.new_incarnation(0),
            cluster_id: CLUSTER_ID,
            bootstrap: Configuration::without_addresses(self.plan.participants.bootstrap()),
            contacts: contacts.clone(),
            keys,
            retry: RETRY_INTERVAL,
            request_timeout: REQUEST_TIMEOUT,
        };
        let client = P::voting_client(setup.clone(), &self.plan.settings)?;
        let votes = max_liars(P::FAULT_MODEL, contacts.len()) + 1;
        let calls =
            QuorumCalls::new(time(self.now), setup, votes, consensusctl_kv::opening_read(), |_| client);
        let process = VotingProcess {
            kind,
            checker: calls.checker(),
            calls,
            host,
            node,
            generation,
            members: contacts,
            given: given.index,
            version: None,
            callers: BTreeMap::new(),
            timer_at: u64::MAX,
            loss: if self.plan.options.faults.has(FaultKind::Loss) {
                *self.clients.rng.pick(&[0, 0, 600])
            } else {
                0
            },
            proposed_at: self.now,
            answered: BTreeSet::new(),
        };
        self.clients.running.insert(pid, process);
        if kind == ProcessKind::Gateway {
            self.clients.gateway = Some(pid);
        }
        Some(pid)
    }

    fn clock_of(&self, kind: ProcessKind, node: usize) -> Duration {
        match kind {
            ProcessKind::Thief => Duration::from_nanos(u64::MAX),
            _ => Duration::from_millis(self.wall_time(node).0),
        }
    }

    /// Records that the configuration at `index` has replaced the clients' signing key.
    ///
    /// Stops the gateway, so that it restarts with the new `keys`.
    pub(crate) fn on_client_key(&mut self, index: Index, keys: Keys) {
        self.plan.keys.insert(CLIENT, keys);
        self.clients.replaced.push(index);
        self.stop_gateway();
    }

    /// May crash the gateway together with node `n`, as if the two shared a host.
    pub(super) fn crash_gateway(&mut self, n: usize) {
        let gateway = self.clients.gateway.and_then(|pid| self.clients.running.get(&pid));
        let shares_host = !W::IS_INTERACTIVE && gateway.is_some_and(|gateway| gateway.node == n);
        if shares_host && self.clients.rng.chance(300) {
            self.stop_gateway();
        }
    }

    fn stop_gateway(&mut self) {
        let Some(gateway) = self.clients.gateway.take().and_then(|pid| self.clients.running.remove(&pid))
        else {
            return;
        };
        for caller in gateway.callers.into_values() {
            self.answer(gateway.node, caller.reply_to, AttemptResult::Broken);
        }
    }

    fn wake_process(&mut self, pid: u32, at: u64) {
        if let Some(process) = self.clients.running.get_mut(&pid).filter(|process| at < process.timer_at) {
            process.timer_at = at;
            self.queue.at(at, SimEvent::Process(pid, Box::new(ProcessStep::Timer(at))));
        }
    }

    /// The node whose network links a client process uses to reach `replica`.
    ///
    /// While faults are injected, this is `node`, where the process started. Afterwards it is `replica` itself, so that
    /// every replica is reachable. The client of a user always reaches every replica.
    fn place_of_process(&self, node: usize, replica: usize) -> usize {
        if W::IS_INTERACTIVE || self.progress.calm.is_some() { replica } else { node }
    }

    /// The times at which a message arrives: none if it is lost, and two if it is duplicated.
    fn arrivals(&mut self, from: usize, to: usize, message: &P::Message) -> Vec<u64> {
        match self.network.route(self.now, from, to, message.kind()) {
            Delivery::Lost(_) | Delivery::Unconnected | Delivery::QueueFull => Vec::new(),
            Delivery::At(at) => vec![at],
            Delivery::Twice(at, again) => vec![at, again],
        }
    }

    /// Sends a response from replica `from` to every simulated client process that is connected to it. Ignores other
    /// messages.
    pub(super) fn send_to_clients(&mut self, from: usize, message: &P::Message) {
        let is_linked = |process: &VotingProcess<P>| process.members.contains(&self.nodes[from].id);
        let linked = self.clients.running.iter().filter(|(_, process)| is_linked(process));
        let linked = linked.filter(|_| matches!(P::lane(message), Lane::Response(_)));
        for (pid, node) in linked.map(|(pid, process)| (*pid, process.node)).collect::<Vec<_>>() {
            self.trace_sent_to_client(from, message);
            for at in self.arrivals(from, self.place_of_process(node, from), message) {
                let step = ProcessStep::Message { from, message: message.clone() };
                self.queue.at(at, SimEvent::Process(pid, Box::new(step)));
            }
        }
    }

    /// Validates a message from a simulated BFT client, and queues it for the core of node `n`.
    pub(super) fn check_client_message(&mut self, n: usize, message: P::Message) -> CheckResult {
        match self.verify(n, CLIENT, message) {
            Ok(message) => {
                self.replica(n).loops.core.push_message(CLIENT, message, None);
                Ok(())
            }
            Err(_) if self.observed.members.rekeyed.contains(&CLIENT) => Ok(()),
            Err(refused) => {
                let detail = format!("node {} refuses a message of a client: {refused}", self.nodes[n].id);
                Err(Violation::new("honest-messages-pass", detail))
            }
        }
    }

    /// Gives `process` the operator's trusted checkpoint, if the checkpoint has changed.
    fn read_checkpoint(&self, process: &mut VotingProcess<P>) {
        if process.version.replace(self.operator.version) != Some(self.operator.version) {
            let listed = Configuration::without_addresses(self.listed());
            process.calls.on_checkpoint(time(self.now), self.operator.checkpoint, listed);
        }
    }

    /// Lets the gateway reread the trusted checkpoint, as a real client does before it passes on a watch's changes.
    pub(crate) fn refresh_gateway(&mut self) {
        let Some(pid) = self.clients.gateway else { return };
        let Some(mut process) = self.clients.running.remove(&pid) else { return };
        self.read_checkpoint(&mut process);
        self.clients.running.insert(pid, process);
    }

    pub(super) fn step_process(&mut self, pid: u32, step: ProcessStep<P::Message>) -> CheckResult {
        let Some(mut process) = self.clients.running.remove(&pid) else { return Ok(()) };
        let now = time(self.now);
        self.read_checkpoint(&mut process);
        match step {
            ProcessStep::Timer(at) if at == process.timer_at => process.timer_at = u64::MAX,
            ProcessStep::Timer(_) => {}
            ProcessStep::Message { .. }
                if self.progress.calm.is_none() && process.host.rng.chance(process.loss) => {}
            ProcessStep::Message { from, message } => {
                let checker = process.checker.clone();
                let sender = self.nodes[from].id;
                // An honest replica that lags may have less than the client's checkpoint demands.
                if let Ok(checked) = Checked::new::<P>(&checker, sender, message.clone()) {
                    if !self.nodes[from].byzantine
                        && *checked.get() == message
                        && self.is_varied(&message, true)
                    {
                        self.vary(&checker, sender, &message)?;
                    }
                    process.note_answers(sender, checked.get());
                    process.calls.on_message(now, sender, checked);
                }
                let links = P::newest_proven(&checker);
                let own = P::newest_proven(&process.calls.checker());
                if links != own {
                    let detail =
                        format!("process {pid} knows configuration {own}, but its links know {links}");
                    return Err(Violation::new("links-know-the-members", detail));
                }
            }
        }
        self.advance_process(pid, &mut process)?;
        process.check_deadlines(self.now)?;
        process.check_witnesses()?;
        if process.kind == ProcessKind::Gateway || !process.callers.is_empty() {
            let due = process.calls.deadline().since_origin().as_nanos().div_ceil(1000) as u64;
            let due = if process.calls.waits_for_replicas() { due.min(self.now + POLL_US) } else { due };
            self.clients.running.insert(pid, process);
            self.wake_process(pid, due.max(self.now + 1));
        }
        Ok(())
    }

    fn advance_process(&mut self, pid: u32, process: &mut VotingProcess<P>) -> CheckResult {
        let is_connected = |id: &&NodeId| {
            let n = id.position();
            self.nodes[n].replica.is_some() && self.hear_each_other(self.place_of_process(process.node, n), n)
        };
        let connected = process.members.iter().filter(is_connected).count();
        process.host.since_epoch = self.clock_of(process.kind, process.node);
        let out = process.calls.advance(time(self.now), connected, &mut process.host);
        let newest = self.operator.checkpoint.or_saved(self.clients.saved.0, self.clients.saved.1);
        if let Some(verified) = out.verified.filter(|verified| verified.index > newest.index) {
            self.clients.saved = (verified, process.given);
        }
        if !out.proposed.is_empty() {
            process.proposed_at = self.now;
        }
        let is_idle = self.now > process.proposed_at + 2 * REQUEST_TIMEOUT.as_micros() as u64;
        if let Some(members) = out.members {
            process.members = voters_in(&members, self.plan.participants.nodes);
        } else if is_idle && connected >= process.calls.votes() && process.calls.waits_for_replicas() {
            let detail = format!(
                "process {pid} holds calls back, although it has asked the replicas nothing for a while"
            );
            return Err(Violation::new("calls-wait-for-a-reason", detail));
        }
        self.note_proposals(process, &out.proposed)?;
        for (to, message) in out.messages.into_iter().filter(|(to, _)| process.members.contains(to)) {
            for place in self.places(process.node, to.position()) {
                for at in self.arrivals(self.place_of_process(process.node, place), place, &message) {
                    let incarnation = self.nodes[place].incarnation;
                    let step = StageStep::FromClient(Box::new(message.clone()));
                    self.queue.at(at, SimEvent::Node { node: place, incarnation, step });
                }
            }
        }
        if let Some(id) = out.dissenters.iter().find(|id| !self.nodes[id.position()].is_faulty()) {
            return Err(Violation::new(
                "no-honest-accused",
                format!("a client reports the answer of node {id} as wrong"),
            ));
        }
        for (number, result) in out.ended {
            // A user sees the answer itself.
            if !W::IS_INTERACTIVE {
                self.trace_elsewhere(Place::Process(pid), || ClientFact::CallEnded {
                    call: number,
                    error: result.as_ref().err().map(|error| format!("{error:?}")),
                });
            }
            let WaitingCaller { reply_to, reads, id, answers, .. } =
                process.callers.remove(&number).expect("a call ends once");
            result.iter().try_for_each(|accepted| self.recount(accepted, &answers))?;
            let answer = result_of::<W>(result)?;
            // A read may have been executed in an earlier incarnation, which does no harm.
            if let Some(id) = id.filter(|_| !reads || matches!(answer, AttemptResult::Reply(_))) {
                self.workload.on_reply(process.node, Ticket::Command(id), &answer);
            } else if matches!(answer, AttemptResult::Reply(_)) {
                return Err(Violation::new(
                    "answers-reach-their-callers",
                    "a call that was never sent has an answer",
                ));
            }
            self.answer(process.node, reply_to, answer);
        }
        Ok(())
    }

    /// Checks that an accepted answer came from f + 1 voters of one configuration that was committed.
    fn recount(&self, accepted: &Bytes, answers: &Answers) -> CheckResult {
        let bootstrap = Configuration::without_addresses(self.plan.participants.bootstrap());
        let is_quorum = |((answer, index), senders): (&(Bytes, Index), &BTreeSet<NodeId>)| {
            let slot = self.observed.agreement.order().get(index.prev().0 as usize);
            let members = if *index == Index::ZERO {
                Some(&bootstrap)
            } else {
                slot.and_then(|it| it.configuration.as_deref())
            };
            let voters = members.map_or_default(|members| voters_in(members, self.plan.participants.nodes));
            let faults = voters.len().saturating_sub(1) / 3;
            let is_trusted =
                *index >= self.operator.checkpoint.index && faults >= self.operator.checkpoint.min_faults;
            answer == accepted
                && is_trusted
                && voters.iter().filter(|id| senders.contains(id)).count() > faults
        };
        if self.plan.participants.outside_the_fault_model || answers.iter().any(is_quorum) {
            return Ok(());
        }
        Err(Violation::new(
            "answers-rest-on-a-quorum",
            "a client accepts an answer without f + 1 voters of one trusted configuration",
        ))
    }

    fn note_proposals(&mut self, process: &mut VotingProcess<P>, proposals: &[Proposal]) -> CheckResult {
        self.observed.invariants.proposed(CLIENT, proposals);
        for Proposal { id, command, .. } in proposals {
            process.check_opened(*id)?;
            self.clients.generations.insert(id.incarnation, process.generation);
            let request = ClientRequest::Command(command.clone());
            let committed = self.observed.agreement.last();
            self.workload.on_request(process.node, Ticket::Command(*id), &request, committed)?;
            if let Some(caller) = process.callers.get_mut(&id.counter)
                && let Some(before) = caller.id.replace(*id).filter(|_| !caller.reads)
            {
                return Err(Violation::new(
                    "at-most-once",
                    format!("the write {before} is sent again as {id}"),
                ));
            }
        }
        Ok(())
    }
}

/// The voters of a configuration, without any whose id exceeds the number of simulated `nodes`.
fn voters_in(members: &Configuration, nodes: usize) -> Vec<NodeId> {
    members.ids().filter(|id| members.is_voter(*id) && id.0 <= nodes as u64).collect()
}

fn result_of<W: Workload>(result: Result<Bytes, QuorumError>) -> CheckResult<AttemptResult<ReplyOf<W>>> {
    let (reason, never_executed) = match result.map(ReplyOf::<W>::from_bytes) {
        Ok(Ok(reply)) => return Ok(AttemptResult::Reply(reply)),
        Ok(Err(error)) => {
            let detail = format!("a client accepts an answer that cannot be read: {error}");
            return Err(Violation::new("answers-reach-their-callers", detail));
        }
        Err(QuorumError::Unknown(_) | QuorumError::AnswerLost) => (RejectReason::TimedOut, false),
        Err(QuorumError::Rejected(reason, _)) => (reason, true),
        Err(_) => (RejectReason::TimedOut, true),
    };
    Ok(AttemptResult::Rejected(Rejection { reason, never_executed, leader: None }))
}
