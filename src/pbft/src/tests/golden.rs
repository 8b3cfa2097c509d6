//! Golden traces: `testscripts/NAME` tells a story about four replicas, and contains commands and their output.
//!
//! | command | effect |
//! |---|---|
//! | `request a b to=1` | the client sends these requests to a replica, by default the primary of view 0 |
//! | `deliver PREPARE from=2 to=3` | delivers the messages in flight that match; with no argument, all of them |
//! | `drop COMMIT to=4` | loses the messages in flight that match |
//! | `lie PREPARE from=2 to=3 d=b` | the sender signs these messages in flight again, for the batch with request b |
//! | `settle PREPARE COMMIT` | delivers such messages until none are in flight |
//! | `timeout` | lets time pass until a replica leaves its view; all messages that are sent before that are lost |
//! | `wait 300` | lets milliseconds pass |
//! | `partition 1 2`, `heal` | separates these replicas from the others; reconnects all |
//! | `crash 2`, `restart 2` | |
//! | `status` | shows the replicas |
//!
//! The output is what the replicas send, note and answer as a result. They exchange STATUS messages while time passes,
//! which are not shown. After an intended change, rewrite the output with `UPDATE_GOLDENFILES=1 cargo test golden`, and
//! review the diff.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;

use consensusctl_core::{Presentation as _, Status};
use goldenscript::{Argument, Command, Context, Runner};

use super::cluster::{Cluster, Envelope};
use super::notation::Notation;
use crate::message::{Batch, Message, Request, Signed};
use crate::protocol::Pbft;

struct Story {
    cluster: Cluster,
    notation: Notation,
    /// The client's requests, by command text. If a script repeats a command, the identical request is sent again.
    requests: BTreeMap<String, Signed<Request>>,
}

/// The parsed arguments of a command in a golden test's script.
#[derive(Default)]
struct Arguments {
    words: Vec<String>,
    from: BTreeSet<u64>,
    to: BTreeSet<u64>,
    digest: Option<String>,
}

impl Arguments {
    fn parse(command: &Command) -> Result<Self, Box<dyn Error>> {
        let mut arguments = Self::default();
        for argument in &command.args {
            match argument {
                Argument::Positional(word) => arguments.words.push(word.clone()),
                Argument::KeyValue(key, id) if key == "from" => drop(arguments.from.insert(id.parse()?)),
                Argument::KeyValue(key, id) if key == "to" => drop(arguments.to.insert(id.parse()?)),
                Argument::KeyValue(key, name) if key == "d" => arguments.digest = Some(name.clone()),
                other => return Err(format!("unknown argument {other}").into()),
            }
        }
        Ok(arguments)
    }

    fn numbers(&self) -> Result<BTreeSet<u64>, Box<dyn Error>> {
        Ok(self.words.iter().map(|word| word.parse()).collect::<Result<_, _>>()?)
    }

    fn number(&self) -> Result<u64, Box<dyn Error>> {
        self.numbers()?.pop_first().ok_or_else(|| "a number is missing".into())
    }
}

impl Story {
    fn new() -> Self {
        let mut cluster = Cluster::with_options(4, |options| options.max_inflight_batches = 2);
        cluster.nodes.values_mut().for_each(|node| node.trace.clear());
        Self { cluster, notation: Notation::new(), requests: BTreeMap::new() }
    }

    fn request(&mut self, name: &str) -> Signed<Request> {
        let counter = self.requests.len() as u64 + 1;
        self.requests.entry(name.to_owned()).or_insert_with(|| self.cluster.sign(counter, name)).clone()
    }

    /// Removes and returns the in-flight messages whose kind, sender and receiver match `arguments`. Fails if there are
    /// none.
    fn take(&mut self, arguments: &Arguments) -> Result<Vec<Envelope>, Box<dyn Error>> {
        let Arguments { words, from, to, .. } = arguments;
        let mut taken = Vec::new();
        let mut left = Vec::new();
        for envelope in std::mem::take(&mut self.cluster.network) {
            let message = self.notation.message(&envelope.message);
            let kind = words.is_empty() || words.iter().any(|kind| message.split('(').next() == Some(kind));
            let from = from.is_empty() || from.contains(&envelope.from);
            let to = to.is_empty() || to.contains(&envelope.to);
            if kind && from && to { taken.push(envelope) } else { left.push(envelope) }
        }
        self.cluster.network = left.into();
        if taken.is_empty() { Err("no such message is in flight".into()) } else { Ok(taken) }
    }

    fn deliver(&mut self, messages: Vec<Envelope>) {
        for envelope in messages {
            self.cluster.deliver(envelope);
        }
        self.tick(0); // Runs timers that are due immediately, such as the one that continues an execution.
    }

    fn partition(&mut self, group: &BTreeSet<u64>) {
        let others: Vec<u64> = self.cluster.ids().into_iter().filter(|id| !group.contains(id)).collect();
        for (id, other) in group.iter().flat_map(|id| others.iter().map(move |other| (*id, *other))) {
            self.cluster.block(id, other);
            self.cluster.block(other, id);
        }
    }

    /// Rewrites `message` to refer to the batch `other`, and signs it again with the key of replica `from`.
    fn falsify(&self, from: u64, message: &mut Message, other: &Batch) -> Result<(), Box<dyn Error>> {
        let key = self.cluster.signers.signer(from);
        let digest = other.digest();
        match message {
            Message::PrePrepare { pre_prepare, batch } => {
                pre_prepare.body.digest = digest;
                *pre_prepare = key.sign(pre_prepare.body);
                *batch = other.clone();
            }
            Message::Prepare(signed) => {
                signed.body.digest = digest;
                *signed = key.sign(signed.body);
            }
            Message::Checkpoint(signed) => {
                signed.body.digest = digest;
                *signed = key.sign(signed.body);
            }
            Message::NewView(signed) => {
                for pre_prepare in &mut signed.body.pre_prepares {
                    pre_prepare.body.digest = digest;
                    *pre_prepare = key.sign(pre_prepare.body);
                }
                *signed = key.sign(signed.body.clone());
            }
            other => return Err(format!("no lie is known for {other:?}").into()),
        }
        Ok(())
    }

    /// Advances the cluster's clock by `millis`, and then delivers only the pending STATUS messages.
    fn tick(&mut self, millis: u64) {
        self.cluster.tick(millis);
        while self.cluster.deliver_if(|envelope| matches!(envelope.message, Message::Status(_))) {}
    }

    fn views(&self) -> Vec<u64> {
        let ids = self.cluster.ids().into_iter().filter(|id| self.cluster.runs(*id));
        ids.map(|id| self.cluster.view(id)).collect()
    }

    fn status(&self) -> String {
        let mut lines = String::new();
        for id in self.cluster.ids().into_iter().filter(|id| self.cluster.runs(*id)) {
            let Status { epoch, leader, .. } = self.cluster.status(id);
            let verb = if leader.is_some() { "in" } else { "waits for" };
            let low = self.cluster.detail(id, "low_water_mark");
            let high = self.cluster.detail(id, "high_water_mark");
            let executed = self.cluster.executed(id).join(" ");
            writeln!(lines, "{id}: {verb} view {epoch}, h={low}, H={high}, executed [{executed}]")
                .expect("a string takes any text");
        }
        lines
    }

    /// Formats the replicas' new trace events, messages and replies, one per line.
    ///
    /// Skips the first `known` messages in the network.
    fn report(&mut self, known: usize) -> String {
        let mut lines = Vec::new();
        for (id, node) in &mut self.cluster.nodes {
            for event in std::mem::take(&mut node.trace) {
                let line = format!("{id}: {}", Pbft::describe_event(&event));
                if !lines.contains(&line) {
                    lines.push(line);
                }
            }
        }
        let mut sent: Vec<(String, u64, BTreeSet<u64>)> = Vec::new();
        for Envelope { from, to, message } in self.cluster.network.iter().skip(known) {
            let text = self.notation.message(message);
            match sent.iter_mut().find(|(other, by, _)| *other == text && *by == *from) {
                Some((.., receivers)) => drop(receivers.insert(*to)),
                None => sent.push((text, *from, BTreeSet::from([*to]))),
            }
        }
        lines.extend(sent.into_iter().map(|(text, from, to)| format!("{text} {from} -> {}", list(&to))));
        for answers in std::mem::take(&mut self.cluster.replies).into_values() {
            let replicas = answers.keys().copied().collect();
            let answer = answers.into_values().next().unwrap_or_default();
            let answer = String::from_utf8_lossy(&answer);
            lines.push(format!("REPLY(r={answer:?}) {} -> client", list(&replicas)));
        }
        lines.into_iter().map(|line| line + "\n").collect()
    }
}

fn list(ids: &BTreeSet<u64>) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

impl Runner for Story {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let arguments = Arguments::parse(command)?;
        let mut known = self.cluster.network.len();
        match command.name.as_str() {
            "request" => {
                for name in &arguments.words {
                    let request = self.request(name);
                    let to = if arguments.to.is_empty() { &BTreeSet::from([1]) } else { &arguments.to };
                    for id in to {
                        self.cluster.send(*id, &request);
                    }
                }
            }
            "deliver" => {
                let taken = self.take(&arguments)?;
                known = self.cluster.network.len();
                self.deliver(taken);
            }
            "drop" => {
                self.take(&arguments)?;
                known = self.cluster.network.len();
            }
            "lie" => {
                let name = arguments.digest.as_deref().ok_or("d is missing")?;
                let other = if name == "null" { Batch::default() } else { Batch(vec![self.request(name)]) };
                let mut taken = self.take(&arguments)?;
                known = self.cluster.network.len();
                for Envelope { from, message, .. } in &mut taken {
                    self.falsify(*from, message, &other)?;
                }
                self.cluster.network.extend(taken);
            }
            "settle" => {
                let mut taken = self.take(&arguments)?;
                known = self.cluster.network.len();
                while !taken.is_empty() {
                    self.deliver(taken);
                    taken = self.take(&arguments).unwrap_or_default();
                }
            }
            "timeout" => {
                let before = self.views();
                let expired = (0..6000).any(|_| {
                    self.cluster.network.truncate(known);
                    self.tick(10);
                    self.views() != before
                });
                if !expired {
                    return Err("no replica has left its view within a minute".into());
                }
            }
            "wait" => (0..arguments.number()? / 10).for_each(|_| self.tick(10)),
            "partition" => self.partition(&arguments.numbers()?),
            "heal" => self.cluster.heal(),
            "crash" => self.cluster.crash(arguments.number()?),
            "restart" => self.cluster.restart(arguments.number()?),
            "status" => return Ok(self.status()),
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(self.report(known))
    }
}

macro_rules! golden {
    ($($name:ident),* $(,)?) => {$(
        #[test]
        fn $name() {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testscripts/", stringify!($name));
            goldenscript::run(&mut Story::new(), path).unwrap();
        }
    )*};
}

golden! {
    normal_case,
    batch_of_waiting_requests,
    retransmitted_request_is_answered_from_the_store,
    backup_relays_a_request_to_the_primary,
    silent_primary_is_replaced,
    view_change_carries_over_a_prepared_request,
    view_change_prefers_the_latest_certificate,
    null_request_fills_a_gap,
    f_plus_one_view_changes_take_a_replica_along,
    silent_next_primary_is_skipped,
    wrong_new_view_is_refused,
    checkpoint_becomes_stable_and_moves_the_window,
    full_window_stops_the_primary,
    wrong_checkpoint_is_outvoted,
    replica_that_was_away_fetches_the_state,
    equivocating_primary_is_convicted,
    restart_repeats_the_same_promises,
    restart_does_not_release_from_a_promise,
    half_a_cluster_commits_nothing,
}
