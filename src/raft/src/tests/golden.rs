//! Golden traces: each file in `testscripts` tells a story about a small cluster, as commands and what they lead to.
//!
//! After an intended change, rewrite the expected parts with `UPDATE_GOLDENFILES=1 cargo test golden`, and review the
//! diff.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;

use consensusctl_core::{Index, Input, NodeId, Pressure, Protocol as _, Shortage};
use goldenscript::{Context, Runner};

use super::cluster::{self, Cluster, Envelope, Node};
use crate::describe;
use crate::{Options, Raft};

/// The commands of the scripts. Servers are given by their numbers.
#[derive(goldenscript::Command)]
enum Command {
    /// Starts a cluster of this size, with these settings from Raft's section of `cluster.toml`.
    Cluster(u64, #[arg(key, many, optional)] BTreeMap<String, u64>),
    /// Starts a cluster that n1 leads in term 1, with its no-op committed everywhere.
    Led(u64, #[arg(key, many, optional)] BTreeMap<String, u64>),

    /// Delivers all messages, and those that they lead to.
    Settle,
    /// Delivers the oldest message from one server to another.
    Deliver(u64, u64),
    /// Loses all messages in flight, or only those from one server to another.
    Lose(Option<u64>, Option<u64>),
    /// Holds back the oldest message from one server to another until `release`.
    Hold(u64, u64),
    /// Puts the messages that were held back into the network again.
    Release,
    /// Puts a copy of the oldest message from one server to another into the network.
    Duplicate(u64, u64),
    /// Cuts the link from one server to another, in this direction only.
    Block(u64, u64),
    /// Cuts all links of a server.
    Isolate(u64),
    /// Repairs all links.
    Heal,

    /// Fires the next timer of one server, and of no other.
    Timeout(u64),
    /// Fires the timers of one server until it campaigns.
    Campaign(u64),
    /// Advances the time by this many milliseconds, with all timers and messages that are due.
    Advance(u64),
    /// Like `advance`, but shows only events, and no messages.
    Pass(u64),

    /// Starts a new server, or one that has lost its data.
    Join(u64),
    /// Asks the server in the first argument for a membership change that makes the remaining arguments the voters.
    Voters(u64, #[arg(pos, many)] Vec<u64>),

    /// Clients of a server propose a command, or several as one batch.
    Propose(u64, Option<u64>),
    /// A client of a server requests a linearizable read with this number.
    Read(u64, u64),
    /// The operator asks a leader to transfer its leadership to another server.
    Transfer(u64, u64),

    /// Crashes a server. What was not on its disk is lost.
    Crash(u64),
    /// Starts a server, after crashing it if it runs.
    Restart(u64),
    /// From now on, writes of a server are durable only after `sync`.
    Stall(u64),
    /// Makes everything durable that a server has written.
    Sync(u64),
    /// Fills a server's disk.
    Full(u64),
    /// Frees space on a server's disk.
    Space(u64),
    /// Saves the snapshot that a server has requested.
    Snapshot(u64),

    /// Shows the messages in flight.
    Network,
    /// Shows the role, the indices and the problems of each server.
    Status,
    /// Shows the log of each server as `index@term`, with a bar after what it knows to be committed.
    Logs,
    /// Shows the members that each server knows.
    Members,
    /// Shows the records on a server's disk.
    Disk(u64),
}

/// Runs a script on a cluster.
#[derive(Default)]
struct Script {
    cluster: Option<Cluster>,
    /// The messages that `hold` has taken from the network.
    held: Vec<Envelope>,
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        match command {
            Command::Cluster(size, settings) => {
                let options = parse(settings)?;
                self.cluster = Some(Cluster::with_options(*size, |all| all.clone_from(&options)));
            }
            Command::Led(size, settings) => {
                let options = parse(settings)?;
                let cluster = Cluster::led_with(*size, |all| all.clone_from(&options));
                self.cluster.insert(cluster).journal.clear();
            }
            _ => {}
        }
        let cluster = self.cluster.as_mut().ok_or("start with `cluster` or `led`")?;
        match *command {
            Command::Cluster(..) | Command::Led(..) => {}
            Command::Settle => cluster.settle(),
            Command::Deliver(from, to) => {
                let envelope = cluster.take(from, to);
                cluster.deliver(envelope);
            }
            Command::Lose(from, to) => cluster.network.retain(|envelope| {
                from.is_some_and(|from| from != envelope.from) || to.is_some_and(|to| to != envelope.to)
            }),
            Command::Hold(from, to) => self.held.push(cluster.take(from, to)),
            Command::Release => cluster.network.extend(self.held.drain(..)),
            Command::Duplicate(from, to) => {
                let envelope = cluster.take(from, to);
                cluster.network.push_front(envelope.clone());
                cluster.network.push_back(envelope);
            }
            Command::Block(from, to) => cluster.block(from, to),
            Command::Isolate(id) => cluster.isolate(id),
            Command::Heal => cluster.heal(),
            Command::Timeout(id) => cluster.timeout(id),
            Command::Campaign(id) => cluster.campaign(id),
            Command::Advance(millis) => cluster.advance(millis),
            Command::Pass(millis) => {
                cluster.advance(millis);
                let journal = std::mem::take(&mut cluster.journal);
                let events = journal.lines().filter(|line| !line.contains(" -> "));
                return Ok(events.flat_map(|line| [line, "\n"]).collect());
            }
            Command::Join(id) => cluster.join(id),
            Command::Voters(id, ref voters) => cluster.change_voters(id, voters),
            Command::Propose(id, count) => cluster.propose_batch(id, count.unwrap_or(1)),
            Command::Read(id, read) => cluster.read(id, read),
            Command::Transfer(from, to) => cluster.handle(from, Input::TransferLeadership(Some(NodeId(to)))),
            Command::Crash(id) => cluster.crash(id),
            Command::Restart(id) => cluster.restart(id),
            Command::Stall(id) => cluster.node_mut(id).disk_on = false,
            Command::Sync(id) => cluster.sync(id),
            Command::Full(id) => cluster.storage(id, Pressure::Full(Shortage::Disk)),
            Command::Space(id) => cluster.storage(id, Pressure::Ok),
            Command::Snapshot(id) => drop(cluster.finish_checkpoint(id)),
            Command::Network => {
                let line =
                    |e: &Envelope| format!("n{} => n{}: {}\n", e.from, e.to, cluster::describe(&e.message));
                return Ok(cluster.network.iter().map(line).collect());
            }
            Command::Status => return Ok(of_each_server(cluster, status)),
            Command::Logs => return Ok(of_each_server(cluster, log)),
            Command::Members => {
                return Ok(of_each_server(cluster, |raft| describe::members(raft.configuration())));
            }
            Command::Disk(id) => {
                let line = |record| format!("{}\n", describe::record(record));
                return Ok(cluster.records(id).iter().map(line).collect());
            }
        }
        Ok(std::mem::take(&mut cluster.journal))
    }
}

fn parse(settings: &BTreeMap<String, u64>) -> Result<Options, toml::de::Error> {
    let line = |(name, value): (&String, &u64)| format!("{name} = {value}\n");
    toml::from_str(&settings.iter().map(line).collect::<String>())
}

fn of_each_server(cluster: &Cluster, describe: fn(&Raft) -> String) -> String {
    let line = |(id, node): (&u64, &Node)| format!("n{id} {}\n", describe(node.raft()).trim_end());
    cluster.nodes.iter().filter(|(_, node)| node.is_running()).map(line).collect()
}

fn status(raft: &Raft) -> String {
    let status = raft.status();
    let role = status.role.name();
    let why = status.why.join("; ");
    format!("{role} term={} last={} committed={} {why}", status.epoch, status.last, status.committed)
}

fn log(raft: &Raft) -> String {
    let base = raft.first_index().prev();
    let mut line = String::new();
    for index in (base.0..=raft.last_index().0).map(Index) {
        if index > Index::ZERO {
            let covered = if index == base { "snapshot.." } else { "" };
            let term = raft.term_at(index).expect("it is in the log");
            let _ = write!(line, "{covered}{index}@{term} ");
        }
        if index == raft.commit_index() {
            line += "| ";
        }
    }
    line
}

macro_rules! golden {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                goldenscript::run(&mut Script::default(), format!("{FOLDER}/{}", stringify!($name))).unwrap();
            }
        )*

        #[test]
        fn every_file_is_run() {
            let files = std::fs::read_dir(FOLDER).unwrap();
            let files: BTreeSet<_> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
            assert_eq!(files, BTreeSet::from([$(stringify!($name).to_owned()),*]));
        }
    };
}

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testscripts");

golden! {
    append_base_missing_after_lost_entries,
    append_conflict_with_a_deposed_leader,
    appends_duplicated_and_reordered,
    candidate_follows_the_leader_of_its_term,
    check_quorum_deposes_a_leader_behind_a_bridge,
    command_survives_the_death_of_its_leader,
    commit_index_is_limited_to_what_matches,
    crash_before_the_vote_is_on_disk,
    election_of_three,
    election_with_a_split_vote,
    forwarded_command_is_appended_once,
    full_disk_of_a_follower,
    leader_counts_itself_after_its_fsync,
    old_term_entry_is_not_committed_by_counting,
    pre_vote_after_isolation_changes_no_term,
    pre_vote_refused_while_the_leader_lives,
    member_that_lost_its_data_returns,
    members_grow_and_the_leader_leaves,
    read_at_an_isolated_leader_gets_no_answer,
    read_confirmed_by_a_round,
    read_is_not_confirmed_by_a_late_answer,
    read_waits_for_the_noop_of_a_new_term,
    request_from_an_earlier_term_is_answered,
    restart_of_all_servers_keeps_committed_entries,
    restart_with_a_vote_on_disk,
    snapshot_replaces_a_conflicting_log,
    snapshot_that_arrives_late_removes_nothing,
    stalled_disk_ends_a_leadership,
    transfer_that_fails_gives_writes_back,
    transfer_waits_until_the_target_has_caught_up,
    vote_refused_to_a_log_that_is_behind,
    vote_that_arrives_in_the_next_term_does_not_count,
}
