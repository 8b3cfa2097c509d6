//! [`Kv`]: the key-value store as a workload, with clients, watches, leases and locks.

mod client;
mod lease_tasks;
mod leases;
mod lockers;
mod model;
mod requests;
mod watch_tasks;
mod watchers;
mod work;

use client::Client;
use consensusctl_check::{Header, History, Limits, Recorder, Verdict, Witness};
use consensusctl_core::machine::Observer;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::text::counted;
use consensusctl_core::{Configuration, Decode as _, Index, NodeId, Proposal, State};
use consensusctl_engine::{ApplyResult, apply_slot};
use consensusctl_kv::{
    COMPACTION_STEP, ChangeFeed, Changes, Command, Compacted, MAX_SESSIONS, Op, Payload, Reply, Store,
    StoreConfig, WATCH_RESPONSE_BYTES,
};
use leases::{LeaseHolder, LeaseTimes};
use lockers::Locker;
use model::Oracle;
use watchers::{Expected, WatchStream, Watcher};

use super::{Workload, WorkloadSetup};
use crate::run::Report;
use crate::world::event::AttemptResult;
use crate::world::node::ReplyTo;
use crate::world::{RngStream, World};

/// The budget for checking a history. It is counted in steps, so that the verdict is the same on any machine.
const CHECK_STEPS: u64 = 3_000_000;

pub(crate) struct Kv {
    clients: Vec<Client>,
    /// For each node.
    programs: Vec<Programs>,
    recorder: Recorder,
    revisions: Revisions,
    /// How many bytes of changes a node keeps for watches, and the approximate size of its watch responses.
    buffer_bytes: usize,
    response_bytes: usize,
    config: StoreConfig,
    /// Whether programs attach keys to leases, and take locks.
    leased_keys: bool,
}

/// The programs that use a node, and the node's tasks that serve them. The tasks start over with the node.
#[derive(Debug)]
struct Programs {
    watcher: Watcher,
    holder: LeaseHolder,
    locker: Locker,
    leases: LeaseTimes,
    feed: ChangeFeed,
    /// The watcher's stream, unless the node is Byzantine.
    stream: Option<WatchStream>,
}

pub(crate) enum Task {
    /// The expiry task checks the leases.
    Leases,
    /// The client that watches keys is served.
    Watches,
    /// Past changes were read for a watch.
    PastRead(Box<Result<Changes, Compacted>>),
}

impl Workload for Kv {
    type Machine = Store;
    type Task = Task;

    fn new(&WorkloadSetup { options, protocol, participants, endpoints, pause }: &WorkloadSetup<'_>) -> Self {
        let varied =
            |stream: RngStream, number: u64| Rng::new(options.variant_seed(), stream as u64 + number);
        let leased_keys = Rng::new(options.seed, RngStream::Holders as u64).chance(250);
        let programs = |id: NodeId| Programs {
            watcher: Watcher::new(varied(RngStream::Watchers, id.0)),
            holder: LeaseHolder::new(id, leased_keys, varied(RngStream::Holders, id.0)),
            locker: Locker::new(id, varied(RngStream::Lockers, id.0)),
            leases: LeaseTimes::default(),
            feed: ChangeFeed::default(),
            stream: None,
        };
        let client =
            |number| Client::new(number, varied(RngStream::Clients, number as u64), pause, endpoints);
        let clients = counted(options.clients as u64, "client", "clients");
        let about = format!("{participants}, {clients}, faults {}", options.faults);
        let source = format!("sim --seed {}", options.seed);
        let mut settings = Rng::new(options.seed, RngStream::Watchers as u64);
        Self {
            clients: (0..options.clients).map(client).collect(),
            programs: participants.members().into_iter().chain(participants.twins()).map(programs).collect(),
            recorder: Recorder::new(Header {
                protocol: protocol.to_owned(),
                source,
                started: String::new(),
                about,
            }),
            revisions: Revisions::default(),
            buffer_bytes: *settings.pick(&[1 << 10, 16 << 10, 8 << 20]),
            response_bytes: *settings.pick(&[1 << 10, WATCH_RESPONSE_BYTES]),
            config: StoreConfig {
                max_sessions: *settings.pick(&[2, MAX_SESSIONS]),
                // A compaction is complete at once, or takes hundreds of slots.
                compaction_step: *settings.pick(&[4, 20, COMPACTION_STEP]),
                ..StoreConfig::default()
            },
            leased_keys,
        }
    }

    fn machine(&self) -> Store {
        Store::with_config(self.config.clone())
    }

    fn on_client<P: Simulated>(world: &mut World<P, Self>, client: usize) {
        world.on_client(client);
    }

    fn on_give_up<P: Simulated>(world: &mut World<P, Self>, client: usize, attempt: u64) {
        world.on_give_up(client, attempt);
    }

    fn on_answer<P: Simulated>(
        world: &mut World<P, Self>,
        caller: ReplyTo,
        node: usize,
        answer: AttemptResult<Reply>,
    ) -> CheckResult {
        match caller {
            ReplyTo::Client { client, attempt } => world.on_answer(client, attempt, node, answer),
            ReplyTo::Program { node, number } => world.on_lock_answer(node, number, &answer)?,
            ReplyTo::Nobody => {}
        }
        Ok(())
    }

    fn delay(&mut self, caller: ReplyTo) -> u64 {
        match caller {
            ReplyTo::Client { client, .. } => self.clients[client].delay(),
            ReplyTo::Program { node, .. } => self.programs[node].locker.delay(),
            ReplyTo::Nobody => 0,
        }
    }

    fn is_served(&self, client: usize) -> bool {
        self.clients[client].served
    }

    /// The order that the nodes agreed on only guides the checker's search.
    fn judge<P: Simulated>(world: &World<P, Self>, report: &mut Report) -> CheckResult {
        let programs = &world.workload.programs;
        let (witness, expected) = world.replay(&report.history)?;
        for (node, programs) in world.nodes.iter().zip(programs) {
            programs.watcher.judge(node.name(), &expected)?;
        }
        match consensusctl_check::check_with(&report.history, &witness, &Limits::steps(CHECK_STEPS)) {
            Verdict::Passed { .. } => {}
            Verdict::Violated(why) => return Err(Violation::new("linearizability", why.to_string())),
            Verdict::Unknown(why) => report.unknown = Some(why),
        }
        Ok(())
    }

    fn finish(&mut self, report: &mut Report) {
        report.history = std::mem::replace(&mut self.recorder, Recorder::new(Header::default())).finish();
        report.stats.changes_watched = self.programs.iter().map(|programs| programs.watcher.changes()).sum();
        report.stats.locks_taken = self.programs.iter().map(|programs| programs.locker.taken).sum();
    }

    fn on_start<P: Simulated>(world: &mut World<P, Self>, node: usize) {
        let programs = &mut world.workload.programs[node];
        (programs.leases, programs.feed, programs.stream) = Default::default();
        world.open_stream(node);
        world.start_leases(node);
    }

    fn on_task<P: Simulated>(world: &mut World<P, Self>, node: usize, task: Task) -> CheckResult {
        match task {
            Task::Leases => world.check_leases(node),
            Task::Watches => world.serve_watches(node),
            Task::PastRead(result) => {
                world.past_read(node, *result);
                Ok(())
            }
        }
    }

    fn observer(&mut self, node: usize) -> Option<&mut dyn Observer<Store>> {
        Some(&mut self.programs[node].feed)
    }

    fn on_executed<P: Simulated>(world: &mut World<P, Self>, node: usize, compares: bool) -> CheckResult {
        world.note_renewals(node);
        if !compares {
            return Ok(());
        }
        let (id, most) = (world.nodes[node].id, world.workload.config.max_sessions);
        let store = world.replica(node).executor.state();
        let (applied, revision, sessions) = (store.applied, store.revision(), store.sessions());
        world.workload.revisions.compare(id, applied, revision)?;
        if sessions > most {
            let detail = format!("node {id} keeps {sessions} sessions, but at most {most} are allowed");
            return Err(Violation::new("sessions-are-bounded", detail));
        }
        Ok(())
    }

    fn on_results<P: Simulated>(world: &mut World<P, Self>, node: usize) {
        world.publish(node);
    }

    fn on_fault(&mut self, now: u64, what: String) {
        self.recorder.fact(now, what);
    }

    fn unfinished<P: Simulated>(world: &mut World<P, Self>, nodes: &[usize]) -> Option<Violation> {
        let uninformed = world.uninformed(nodes);
        let name = |n: usize| world.nodes[n].name();
        let leases =
            |n| Violation::new("leases-end", format!("{} has leases that nobody keeps alive", name(n)));
        let watches =
            |n| Violation::new("convergence", format!("the watches at {} are missing changes", name(n)));
        world.holds_leases(nodes).map(leases).or(uninformed.map(watches))
    }

    fn work_of_command(proposal: &Proposal, store: &Store) -> u64 {
        work::of_command(proposal, store)
    }

    fn work_of_read(reply: &Reply) -> u64 {
        work::of_read(reply)
    }
}

/// The store's revision after each slot, and the first node that reported it; zero if it is unknown.
#[derive(Default)]
struct Revisions(Vec<(i64, NodeId)>);

impl Revisions {
    /// Compares states at the same index by their revision. This is cheap enough for every slot.
    fn compare(&mut self, node: NodeId, applied: Index, revision: i64) -> CheckResult {
        let position = applied.0 as usize;
        if self.0.len() <= position {
            self.0.resize(position + 1, (0, NodeId::ZERO));
        }
        let (known, first) = self.0[position];
        if known == 0 {
            self.0[position] = (revision, node);
        } else if known != revision {
            return Err(Violation::new(
                "equal-states",
                format!(
                    "after index {applied} node {node} is at revision {revision}, node {first} at {known}"
                ),
            ));
        }
        Ok(())
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Executes the agreed slots once more, to find the command behind each revision and all changes, and to judge the
    /// store's answers.
    fn replay(&self, history: &History) -> CheckResult<(Witness, Expected)> {
        let participants = &self.plan.participants;
        let bootstrap = Configuration::without_addresses(participants.bootstrap());
        let mut store = State::new(self.workload.machine(), &bootstrap, P::FAULT_MODEL);
        let mut answers =
            Oracle::new(store.config().clone(), participants.adversaries().into_iter().collect(), history);
        let mut witness = Witness::default();
        for slot in self.observed.agreement.order() {
            let executed = apply_slot(&mut store, slot, P::FAULT_MODEL, &mut ());
            if slot.configuration.is_some() {
                answers.change_members(store.config().members.to_vec(), store.config().expiry_votes);
            }
            for (proposal, (_, answered)) in slot.proposals.iter().zip(executed) {
                let ApplyResult::Now { reply, .. } = answered else { continue };
                match Payload::from_bytes(proposal.command.clone()) {
                    // The model knows no users, and auth is never enabled.
                    Ok(
                        Payload::Client(_, Command { op: Op::Auth(_), .. }) | Payload::MembershipChange(_),
                    )
                    | Err(_) => {
                        continue;
                    }
                    Ok(Payload::Maintenance(maintenance)) => {
                        answers.maintained(proposal.id.origin, &maintenance, &reply)?;
                    }
                    Ok(Payload::Client(_, command)) => {
                        answers.executed(&command, &reply)?;
                        if !matches!(command.op, Op::Lease(_)) {
                            if let Ok(response) = &reply {
                                witness.executed(command.op, response);
                            }
                            continue;
                        }
                    }
                }
                answers.ended_leases().for_each(|(revision, lease)| witness.lease_ended(revision, lease));
            }
        }
        Ok((witness, answers.finish()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_revisions_at_one_index_are_found() {
        let mut revisions = Revisions::default();
        revisions.compare(NodeId(1), Index(4), 9).unwrap();
        assert_eq!(revisions.compare(NodeId(2), Index(4), 8).unwrap_err().invariant, "equal-states");
    }
}
