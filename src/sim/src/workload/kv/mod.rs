//! [`Kv`]: the key-value store as a workload, with clients, users, watches, leases, locks and maintenance.

mod behaviour;
mod client;
mod gateway_reads;
mod keepers;
mod leases;
mod lock_calls;
mod lock_rules;
mod lockers;
mod logins;
mod oracle;
mod paged_reads;
mod requests;
mod restores;
mod settings;
mod watches;
mod work;

use std::collections::BTreeMap;
use std::time::Duration;

use client::{KnownSession, KvClient};
use consensusctl_check::{CallOutcome, Consistency, Header, Limits, Recorder, Verdict};
use consensusctl_core::machine::Observer;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::text::counted;
use consensusctl_core::{Encode as _, FaultModel, Index, NodeId, Proposal, ReadId, State, Ticket, VecMap};
use consensusctl_kv::{
    Change, ChangeFeed, Command, Compacted, Credential, KvError, MissedChanges, Payload, Read, Reply,
    SessionTag, Store,
};
use consensusctl_scenario::{Failure, Writer};
use keepers::Keepers;
use leases::LeaseHolder;
use lock_calls::{LockRequest, NodeCall};
use lockers::Locker;
use logins::Logins;
use oracle::Answers;
use paged_reads::Listing;
use restores::FormerCluster;
use settings::WorkloadSettings;
use watches::driver::StreamInput;
use watches::eavesdroppers::Eavesdropper;
use watches::gateway::GatewayWatch;
use watches::watchers::{WatchStream, Watcher};

use crate::run::RunReport;
use crate::world::event::{AttemptResult, StageStep};
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::{RngStream, Workload, WorkloadSetup, World};

/// The budget for checking a history. It is counted in steps, so that the verdict is the same on any machine.
const CHECK_STEPS: u64 = 3_000_000;

pub(crate) struct Kv {
    settings: WorkloadSettings,
    /// The store with which each node starts. Its clones share one cache of verified delegations.
    empty_store: Store,
    clients: Vec<KvClient>,
    sessions: BTreeMap<usize, KnownSession>,
    /// The tag of the newest write in each of the `sessions`.
    newest_tags: BTreeMap<usize, SessionTag>,
    logins: Logins,
    /// For each node, the simulated clients and tasks that run there, such as its watcher, lease holder and lock
    /// client.
    programs: Vec<Programs>,
    gateway_watch: GatewayWatch,
    former: FormerCluster,
    recorder: Recorder,
    answers: Answers,
    summaries: Summaries,
    /// The first unsafe decision of a client about a write. The next task of any node reports the decision.
    unsafe_retry: Option<Violation>,
}

/// The simulated client programs at one node, and the node's tasks that serve them. The tasks are reset when the node
/// restarts.
#[derive(Debug)]
struct Programs {
    /// The random choices of the programs and tasks that have no generator of their own.
    rng: Rng,
    watcher: Watcher,
    eavesdropper: Eavesdropper,
    holder: LeaseHolder,
    locker: Locker,
    /// The calls that are waiting for a lock at this node, including those of simulated clients at other nodes.
    sleeping: Vec<NodeCall>,
    keepers: Keepers,
    feed: ChangeFeed,
    /// The watch stream of the simulated client that watches keys at this node; `None` if the node is Byzantine.
    stream: Option<WatchStream>,
    /// Who waits for the answer to each request, by the request's number.
    asked: BTreeMap<u64, Asker>,
    /// The number assigned to the most recent request of this node's simulated clients and tasks.
    last: u64,
}

#[derive(Debug)]
enum Asker {
    Eavesdropper,
    LeaseKeeper,
    Maintainer,
    Locker(LockRequest),
    Lister(Box<Listing>),
}

impl Programs {
    fn ask(&mut self, node: usize, asker: Asker) -> ReplyTo {
        self.last += 1;
        self.asked.insert(self.last, asker);
        ReplyTo::Program { node, number: self.last }
    }
}

pub(crate) enum Task {
    /// The recurring timer that drives a simulated node's periodic tasks and client programs.
    Tick,
    /// The lease keeper learns whether its proposal was ordered.
    ExpiryOutcome(bool),
    /// The node's maintenance task gets the reply to its proposal; `None` if there was no reply.
    MaintenanceOutcome(Option<Box<Reply>>),
    /// The node serves its simulated client's watch stream.
    Watches,
    /// Past changes were read for a watch.
    PastRead(Box<Result<MissedChanges, Compacted>>),
}

/// Converts a reply into the outcome that the clients' history records.
///
/// Errors that the history checker cannot reproduce are recorded as refusals. For example, the checker's store has the
/// default size limits, and a simulated store may have lower ones.
fn outcome_of(reply: Reply) -> CallOutcome {
    match reply {
        Ok(response) => CallOutcome::Ok(response),
        Err(error)
            if matches!(error, KvError::ResultTooLarge | KvError::TooManyOps) || !error.never_executed() =>
        {
            CallOutcome::Refused(error.to_string())
        }
        Err(error) => CallOutcome::Error(error),
    }
}

impl<P: Simulated> World<P, Kv> {
    /// The store of a running node.
    fn store(&self, n: usize) -> &Store {
        self.nodes[n].replica.as_ref().expect("the node is running").executor.state()
    }

    /// Returns a credential for `user` at node `n`. If `abuse` is set, the credential may randomly be a stolen or
    /// forged one.
    fn credential(&mut self, n: usize, user: &'static str, abuse: Option<&mut Rng>) -> Credential {
        self.credential_for(self.nodes[n].id, n, user, abuse)
    }

    /// Logs `user` in at node `n`, and returns a credential for commands that `origin` proposes.
    ///
    /// If `abuse` is `Some`, returns a random credential instead, which may be stolen or forged.
    fn credential_for(
        &mut self,
        origin: NodeId,
        n: usize,
        user: &'static str,
        abuse: Option<&mut Rng>,
    ) -> Credential {
        let node = &self.nodes[n];
        let now = self.wall_time(n);
        let Some(replica) = node.replica.as_ref().filter(|_| self.workload.settings.has_users) else {
            return Credential::Anonymous;
        };
        match abuse {
            Some(rng) => self.workload.logins.abuse(origin, replica.executor.state(), now, rng),
            None => self.workload.logins.log_in(user, origin, replica.executor.state(), now),
        }
    }

    /// Converts `command` to a client request.
    ///
    /// A read-only command becomes a read if `consistency` is given. Any other command is encoded to go through
    /// consensus.
    fn request_for(
        credential: Credential,
        command: Command,
        consistency: Option<Consistency>,
    ) -> ClientRequest<Store> {
        match consistency.filter(|_| command.op.is_read_only()) {
            Some(Consistency::Serializable) => {
                ClientRequest::Serializable(Read { credential, op: command.op })
            }
            Some(Consistency::Linearizable) => {
                ClientRequest::Linearizable(Read { credential, op: command.op })
            }
            None => ClientRequest::Command(Payload::Client(credential, command).to_bytes()),
        }
    }
}

impl Workload for Kv {
    type Machine = Store;
    type Task = Task;

    const HAS_VOTING_CLIENTS: bool = true;

    fn new(setup: &WorkloadSetup<'_>) -> Self {
        let WorkloadSetup { options, protocol, participants, endpoints, pause, is_busy } = *setup;
        let varied =
            |stream: RngStream, number: u64| Rng::new(options.variant_seed(), stream as u64 + number);
        let mut settings = WorkloadSettings::draw(
            &mut Rng::new(options.seed, RngStream::Watchers as u64),
            participants.nodes,
        );
        settings.has_hot_key = is_busy;
        if let Some(scenario) = options.script() {
            settings.fit(scenario);
        }
        let programs = |id: NodeId| Programs {
            rng: varied(RngStream::Programs, id.0),
            watcher: Watcher::new(varied(RngStream::Watchers, id.0), &settings),
            eavesdropper: Eavesdropper::new(varied(RngStream::Eavesdroppers, id.0), &settings),
            holder: LeaseHolder::new(id, settings.has_locks, varied(RngStream::Holders, id.0)),
            locker: Locker::new(id, varied(RngStream::Lockers, id.0)),
            sleeping: Vec::new(),
            // Replaced when the node starts.
            keepers: Keepers::new(id, FaultModel::Crash, Duration::ZERO, &settings),
            feed: ChangeFeed::default(),
            stream: None,
            asked: BTreeMap::new(),
            last: 0,
        };
        let client = |number| {
            let rng = varied(RngStream::Clients, number as u64);
            KvClient::new((number, options.clients), rng, pause, (endpoints, participants.is_bft), &settings)
        };
        let clients = counted(options.clients as u64, "client", "clients");
        let about = format!("{participants}, {clients}, faults {}", options.faults);
        let source = format!("sim --seed {}", options.seed);
        Self {
            clients: (0..options.clients).map(client).collect(),
            sessions: BTreeMap::new(),
            logins: Logins::default(),
            gateway_watch: GatewayWatch::default(),
            former: FormerCluster::default(),
            programs: participants.members().into_iter().chain(participants.twins()).map(programs).collect(),
            recorder: Recorder::new(Header {
                protocol: protocol.to_owned(),
                source,
                started: String::new(),
                about,
            }),
            answers: Answers::default(),
            summaries: Summaries::default(),
            unsafe_retry: None,
            newest_tags: BTreeMap::new(),
            empty_store: Store::with_config(settings.store.clone()),
            settings,
        }
    }

    fn machine(&self) -> Store {
        self.empty_store.clone()
    }

    fn is_large(&self) -> bool {
        self.settings.keys.len() > 100
    }

    fn on_client<P: Simulated>(world: &mut World<P, Self>, client: usize) {
        world.on_client(client);
    }

    fn start_writer<P: Simulated>(
        world: &mut World<P, Self>,
        node: usize,
        writer: Writer,
    ) -> Result<(), Failure> {
        world.start_writer(node, writer);
        Ok(())
    }

    fn bind_clients<P: Simulated>(world: &mut World<P, Self>) {
        world.bind_clients();
    }

    fn writer_bytes(&self) -> u64 {
        self.clients.iter().map(|client| client.behaviour.writer_bytes()).sum()
    }

    fn on_give_up<P: Simulated>(world: &mut World<P, Self>, client: usize, attempt: u64) {
        world.on_answer(client, attempt, None);
    }

    fn on_answer<P: Simulated>(
        world: &mut World<P, Self>,
        caller: ReplyTo,
        node: usize,
        answer: AttemptResult<Reply>,
    ) -> CheckResult {
        match caller {
            ReplyTo::Client { client, attempt } => world.on_reply(client, attempt, answer),
            ReplyTo::Summary { client, attempt, limit } => {
                world.on_summary((client, attempt), node, limit, answer)?;
            }
            ReplyTo::Program { node, number } => {
                let reply = if let AttemptResult::Reply(reply) = answer { Some(reply) } else { None };
                let task = match world.workload.programs[node].asked.remove(&number) {
                    Some(Asker::LeaseKeeper) => Task::ExpiryOutcome(reply.is_some()),
                    Some(Asker::Maintainer) => Task::MaintenanceOutcome(reply.map(Box::new)),
                    Some(Asker::Locker(call)) => return world.on_lock_reply(node, call, reply),
                    Some(Asker::Lister(listing)) => return world.on_page(node, listing, reply),
                    Some(Asker::Eavesdropper) => {
                        world.workload.programs[node].eavesdropper.on_read_point(reply.as_ref());
                        return Ok(());
                    }
                    None => return Ok(()),
                };
                if world.nodes[node].replica.is_some() {
                    world.later(node, 0, StageStep::Task(task));
                }
            }
            ReplyTo::Script { .. } | ReplyTo::Nobody => {}
        }
        Ok(())
    }

    fn delay(&mut self, caller: ReplyTo) -> u64 {
        match caller {
            ReplyTo::Client { client, .. } | ReplyTo::Summary { client, .. } => self.clients[client].delay(),
            ReplyTo::Program { .. } | ReplyTo::Script { .. } | ReplyTo::Nobody => 50,
        }
    }

    fn is_served(&self, client: usize) -> bool {
        self.clients[client].served
    }

    /// Checks the watches, the locks and the linearizability of a finished run.
    ///
    /// The linearizability checker gets the order in which the nodes committed the commands as a hint, but does not
    /// trust it.
    fn judge<P: Simulated>(world: &World<P, Self>, report: &mut RunReport) -> CheckResult {
        let (mut witness, expected) = world.replay()?;
        for (node, programs) in world.nodes.iter().zip(&world.workload.programs) {
            programs.watcher.judge(node.name(), &expected)?;
            programs.locker.judge(node.name(), &expected.changes)?;
        }
        world.workload.gateway_watch.judge(&expected)?;
        if world.workload.former.has_left_a_gap() {
            let revisions = expected.changes.iter().map(Change::revision).collect();
            report.history.rebase(&revisions);
            witness.rebase(&revisions);
        }
        match consensusctl_check::check_with(&report.history, &witness, &Limits::steps(CHECK_STEPS)) {
            Verdict::Passed { .. } => {}
            Verdict::Violated(why) => return Err(Violation::new("linearizability", why.to_string())),
            Verdict::Unknown(why) => report.unknown = Some(why),
        }
        Ok(())
    }

    fn finish(&mut self, report: &mut RunReport) {
        for fault in &report.faults {
            if fault.from < fault.until {
                self.recorder.fault(fault.from, fault.until, &fault.what);
            } else {
                self.recorder.fact(fault.from, &fault.what);
            }
        }
        report.history = std::mem::replace(&mut self.recorder, Recorder::new(Header::default())).finish();
        for calls in report.history.calls() {
            report.stats.calls.extend(calls.node.map(|node| (node.0, calls.total())));
        }
        report.stats.changes_watched = self.programs.iter().map(|programs| programs.watcher.changes()).sum();
        report.stats.locks_taken = self.locks_taken();
    }

    fn equal_parts(own: &Store, incoming: &Store) -> Vec<(usize, u64)> {
        own.equal_buckets(incoming)
    }

    fn revision(store: &Store) -> Option<i64> {
        Some(store.revision())
    }

    fn locks_taken(&self) -> u64 {
        self.programs.iter().map(|programs| programs.locker.taken).sum()
    }

    fn on_start<P: Simulated>(world: &mut World<P, Self>, node: usize) {
        let programs = &mut world.workload.programs[node];
        programs.feed = ChangeFeed::default();
        programs.stream = None;
        let grace_period = P::grace_period(&world.plan.settings);
        programs.keepers =
            Keepers::new(world.nodes[node].id, P::FAULT_MODEL, grace_period, &world.workload.settings);
        programs.asked.retain(|_, asker| matches!(asker, Asker::Locker(_)));
        programs.sleeping.clear();
        programs.eavesdropper.on_start(world.observed.agreement.last());
        world.open_stream(node);
        world.eavesdrop(node);
        world.later(node, 0, StageStep::Task(Task::Tick));
    }

    fn on_task<P: Simulated>(world: &mut World<P, Self>, node: usize, task: Task) -> CheckResult {
        world.workload.unsafe_retry.take().map_or(Ok(()), Err)?;
        match task {
            Task::Tick => world.on_tick(node)?,
            Task::ExpiryOutcome(is_ordered) => world.on_expiry_outcome(node, is_ordered)?,
            Task::MaintenanceOutcome(reply) => world.on_maintenance_outcome(node, reply.as_deref())?,
            Task::Watches => world.serve_watches(node)?,
            Task::PastRead(result) => world.tell_stream(node, StreamInput::Past(*result)),
        }
        Ok(())
    }

    fn observer(&mut self, node: usize) -> Option<&mut dyn Observer<Store>> {
        Some(&mut self.programs[node].feed)
    }

    fn on_request(
        &mut self,
        node: usize,
        ticket: Ticket,
        request: &ClientRequest<Store>,
        committed: Index,
    ) -> CheckResult {
        self.answers.asked(node, ticket, request, committed)
    }

    fn on_served(&mut self, node: usize, read: ReadId, applied: Index) -> CheckResult {
        self.answers.served(node, read, applied)
    }

    fn on_reply(&mut self, node: usize, ticket: Ticket, answer: &AttemptResult<Reply>) {
        self.answers.answered(node, ticket, answer);
    }

    fn on_executed<P: Simulated>(world: &mut World<P, Self>, node: usize, compares: bool) -> CheckResult {
        if !compares {
            return Ok(());
        }
        let id = world.nodes[node].id;
        let most = world.workload.settings.store.max_sessions;
        let store = world.store(node);
        let applied = store.applied();
        let summary = (store.revision(), store.memory());
        let sessions = store.sessions();
        world.workload.summaries.compare(id, applied, summary)?;
        if sessions > most {
            let detail = format!("node {id} keeps {sessions} sessions, but at most {most} are allowed");
            return Err(Violation::new("sessions-are-bounded", detail));
        }
        Ok(())
    }

    fn on_results<P: Simulated>(world: &mut World<P, Self>, node: usize) -> CheckResult {
        world.publish(node)
    }

    fn run_former_cluster<P: Simulated>(world: &mut World<P, Self>, rng: &mut Rng) -> Option<State<Store>> {
        Some(world.run_former_cluster(rng))
    }

    fn unfinished<P: Simulated>(world: &mut World<P, Self>, nodes: &[usize]) -> Option<Violation> {
        let uninformed = world.uninformed(nodes).map(|n| world.nodes[n].name());
        let watches =
            |name| Violation::new("convergence", format!("the watches at {name} are missing changes"));
        world
            .unfinished_maintenance(nodes)
            .or(uninformed.map(watches))
            .or_else(|| world.uninformed_gateway(nodes))
    }

    fn work_of_command(proposal: &Proposal, store: &Store) -> u64 {
        work::of_command(proposal, store)
    }

    fn work_of_read(reply: &Reply) -> u64 {
        work::of_read(reply)
    }
}

/// The store's revision and memory after each slot, and the first node that reported them.
#[derive(Default)]
struct Summaries(VecMap<Index, ((i64, u64), NodeId)>);

impl Summaries {
    /// Checks that `node` has the same `summary` (revision and memory use) as other nodes had at index `applied`.
    ///
    /// Unlike comparing digests, this is cheap enough to do for every slot.
    fn compare(&mut self, node: NodeId, applied: Index, summary: (i64, u64)) -> CheckResult {
        let (known, first) = *self.0.entry(applied).or_insert((summary, node));
        if known == summary {
            return Ok(());
        }
        let detail = format!(
            "after index {applied}, revision and memory are {summary:?} at node {node}, but {known:?} at node {first}"
        );
        Err(Violation::new("equal-states", detail).at(applied))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_revisions_at_one_index_are_found() {
        let mut summaries = Summaries::default();
        summaries.compare(NodeId(1), Index(4), (9, 0)).unwrap();
        assert_eq!(summaries.compare(NodeId(2), Index(4), (8, 0)).unwrap_err().invariant, "equal-states");
    }
}
