//! [`Scenario`]: a scenario file.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::text::joined;
use consensusctl_core::{FaultModel, NodeId};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use toml::Spanned;

use crate::hosts::HostLimits;
use crate::performance::{Goodput, LatencyLimits, Ratio, Targets};
use crate::step::{ScriptStep, duration};
use crate::{Invalid, Mistake, Result, line_at};

/// The maximum number of nodes in a scenario. This is the simulator's limit, which is the lowest of all engines.
const MAX_NODES: u64 = 15;
/// The most clients of one kind. Each has its own connections.
pub const MAX_CLIENTS: u64 = 200;

/// A parsed scenario file. It describes a fault test: the cluster, the client workload, the steps and the expected
/// results.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The scenario's name on the command line: a built-in name, or a path.
    pub name: String,
    /// The whole file.
    pub text: String,
    /// The heading of a lesson, if the file has one.
    pub title: Option<String>,
    /// What the scenario shows, in a sentence.
    pub shows: String,
    /// The cluster that the scenario needs.
    pub cluster: ClusterSpec,
    /// The limits of the hosts on which the nodes run.
    pub hosts: HostLimits,
    /// The clients that run from the start.
    pub workload: Workload,
    /// The conditions that a run must meet in addition to passing each step.
    pub expect: Expectations,
    /// A saved run, which the simulator repeats instead of following the steps.
    pub replay: Option<ReplaySection>,
    pub(crate) steps: Vec<ScriptStep>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    title: Option<String>,
    #[serde(default)]
    shows: String,
    steps: Spanned<String>,
    #[serde(default)]
    cluster: ClusterSpec,
    #[serde(default)]
    hosts: HostLimits,
    #[serde(default)]
    workload: BTreeMap<Spanned<String>, u64>,
    #[serde(default)]
    expect: Expectations,
    replay: Option<ReplaySection>,
}

/// The section `[cluster]` of a scenario file, which describes the cluster to test.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSpec {
    /// The only protocol that the scenario is for.
    pub protocol: Option<String>,
    nodes: Option<Size>,
    /// How many of a lesson's nodes are members from the start; `None` for all. The others wait for `member add`.
    pub members: Option<u64>,
    /// The initial adversaries, with their attacks.
    #[serde(default, deserialize_with = "adversaries")]
    pub malicious: BTreeMap<NodeId, String>,
    /// Settings of the protocol, as in its section of `cluster.toml`.
    #[serde(default)]
    pub settings: toml::Table,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected a number, or for example { crash = 5, byzantine = 4 }"
)]
enum Size {
    Fixed(u64),
    ByFaultModel { crash: u64, byzantine: u64 },
}

impl ClusterSpec {
    /// How many nodes the cluster has. The default is the fewest that tolerate a fault.
    pub fn nodes(&self, fault_model: FaultModel) -> u64 {
        match (self.nodes, fault_model) {
            (None, _) => fault_model.nodes_per_fault() as u64 + 1,
            (Some(Size::Fixed(nodes)), _)
            | (Some(Size::ByFaultModel { crash: nodes, .. }), FaultModel::Crash)
            | (Some(Size::ByFaultModel { byzantine: nodes, .. }), FaultModel::Byzantine) => nodes,
        }
    }

    /// Replaces the cluster's size.
    pub const fn set_nodes(&mut self, nodes: u64) {
        self.nodes = Some(Size::Fixed(nodes));
    }

    /// Applies the scenario's `settings` on top of a protocol's `options`. Returns `None` if the settings are invalid
    /// for the protocol.
    pub fn configure<O: Serialize + DeserializeOwned>(&self, options: O) -> Option<O> {
        if self.settings.is_empty() {
            return Some(options);
        }
        let mut table = toml::Table::try_from(options).ok()?;
        table.extend(self.settings.clone());
        table.try_into().ok()
    }
}

fn adversaries<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<NodeId, String>, D::Error> {
    let mut adversaries = BTreeMap::new();
    for text in Vec::<String>::deserialize(deserializer)? {
        let parsed =
            text.split_once('=').and_then(|(id, attack)| Some((id.parse().ok()?, attack.to_owned())));
        let (id, attack) =
            parsed.ok_or_else(|| D::Error::custom("expected ID=ATTACK, such as \"4=equivocate\""))?;
        if adversaries.insert(id, attack).is_some() {
            return Err(D::Error::custom(format!("node {id} is named twice")));
        }
    }
    Ok(adversaries)
}

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientKind {
    /// Puts, deletes and compare-and-swaps on a few shared keys.
    Writes,
    /// Linearizable and serializable reads of the shared keys.
    Reads,
    /// Increments of a counter, and rows of a ledger.
    Transactions,
    /// Clients that watch keys for changes.
    Watches,
    /// Leases that are kept alive for a while, and then expire.
    Leases,
    /// A lock that the clients take in turns.
    Locks,
    /// Compactions of the history.
    Compactions,
}

/// All kinds of clients, each with its name and its default number.
const CLIENTS: [(ClientKind, &str, u64); 7] = [
    (ClientKind::Writes, "writes", 2),
    (ClientKind::Reads, "reads", 2),
    (ClientKind::Transactions, "transactions", 3),
    (ClientKind::Watches, "watches", 0),
    (ClientKind::Leases, "leases", 0),
    (ClientKind::Locks, "locks", 0),
    (ClientKind::Compactions, "compactions", 0),
];

impl ClientKind {
    /// Parses the name of a kind of client, and checks that `count` clients of that kind are allowed.
    pub(crate) fn parse(name: &str, count: u64) -> Result<Self> {
        let kinds = joined(CLIENTS.map(|(_, name, _)| name));
        let unknown = Invalid::new(format!("there are no clients for `{name}`")).hint(format!("use {kinds}"));
        let (kind, ..) = CLIENTS.into_iter().find(|(_, known, _)| *known == name).ok_or(unknown)?;
        if count > MAX_CLIENTS {
            return Err(Invalid::new(format!("there can be at most {MAX_CLIENTS} clients of a kind")));
        }
        Ok(kind)
    }
}

/// The section `[workload]` of a scenario file: which clients run, and at what rate.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The number of clients of each kind.
    pub clients: BTreeMap<ClientKind, u64>,
    /// About how many operations the clients for writes, reads and transactions begin per second, all together.
    pub rate: Option<u64>,
}

impl Workload {
    /// Sets the rate, or the number of clients of one kind.
    pub fn set(&mut self, name: &str, number: u64) -> Result<()> {
        match (name, number) {
            ("rate", 1..=10_000) => self.rate = Some(number),
            ("rate", _) => {
                return Err(Invalid::new("the rate must be from 1 to 10000 operations per second"));
            }
            _ => drop(self.clients.insert(ClientKind::parse(name, number)?, number)),
        }
        Ok(())
    }

    /// The number of clients for writes, reads and transactions.
    pub fn key_value_clients(&self) -> u64 {
        self.clients.range(..=ClientKind::Transactions).map(|(_, count)| count).sum()
    }
}

/// The section `[expect]` of a scenario file: the conditions that must hold for the scenario to pass.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Expectations {
    /// Whether a violated history fails the scenario. The history is checked and shown in any case.
    pub linearizable: bool,
    /// The longest time without an acknowledged write.
    #[serde(deserialize_with = "some_time")]
    pub(crate) available_within: Option<Duration>,
    /// The nodes against which there must be evidence after the steps.
    pub(crate) convicted: Vec<NodeId>,
    min_goodput: Option<Goodput>,
    max_latency: LatencyLimits,
    min_goodput_ratio: Option<Ratio>,
    max_median_ratio: Option<Ratio>,
    #[serde(deserialize_with = "some_count")]
    max_leader_changes: Option<u64>,
}

impl Expectations {
    /// The performance that is expected in each measuring window.
    pub(crate) fn targets(&self) -> Targets {
        Targets {
            min_goodput: self.min_goodput,
            max_latency: self.max_latency.clone(),
            min_goodput_ratio: self.min_goodput_ratio,
            max_median_ratio: self.max_median_ratio,
            max_leader_changes: self.max_leader_changes,
        }
    }
}

impl Default for Expectations {
    fn default() -> Self {
        Self {
            linearizable: true,
            available_within: None,
            convicted: Vec::new(),
            min_goodput: None,
            max_latency: LatencyLimits::default(),
            min_goodput_ratio: None,
            max_median_ratio: None,
            max_leader_changes: None,
        }
    }
}

/// The section `[replay]`. Its fields are options of `consensusctl sim`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "the command documents them")]
pub struct ReplaySection {
    #[serde(deserialize_with = "seed")]
    pub seed: u64,
    #[serde(deserialize_with = "seed")]
    pub variant: u64,
    pub signatures: String,
    pub clients: std::num::NonZeroU8,
    #[serde(deserialize_with = "time")]
    pub time: Duration,
    pub faults: String,
    /// The faults to inject, in place of those that the seed would choose.
    pub schedule: Vec<ReplayedFault>,
}

/// A fault that the simulator injects when it replays a run from a scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplayedFault {
    /// The fault's name, as in `sim --faults`.
    pub fault: String,
    /// The node that the fault affects; `None` for the leader.
    pub node: Option<NodeId>,
    /// When the fault begins. If `when` is set, this is the time from which the fault waits for that trigger.
    #[serde(deserialize_with = "time")]
    pub at: Duration,
    /// The name of a code probe (an instrumented place in the code) that triggers the fault when it is reached.
    pub when: Option<String>,
    /// How long the fault lasts.
    #[serde(deserialize_with = "time")]
    pub lasts: Duration,
    /// Determines the fault's details.
    #[serde(deserialize_with = "seed")]
    pub seed: u64,
}

/// Deserializes a seed from a string. TOML's integers are signed, and cannot hold every `u64`.
fn seed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    duration(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

fn some_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    time(deserializer).map(Some)
}

fn some_count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    u64::deserialize(deserializer)
        .map(Some)
        .map_err(|_| D::Error::custom("expected a whole number, 0 or more"))
}

impl Scenario {
    /// Reads a file. Its steps are only checked by [`check`](Self::check), because their meaning depends on the engine.
    pub fn parse(name: &str, text: &str) -> Result<Self, Mistake> {
        let file: File = toml::from_str(text).map_err(|error| {
            let Mistake { line, why } = Mistake::of_toml(text, &error);
            let is_misplaced = text.lines().nth(line - 1).is_some_and(|line| line.starts_with("steps"))
                && text.lines().take(line).any(|line| line.starts_with('['));
            if is_misplaced { Invalid::new("`steps` must come before the first [section]") } else { why }
                .at(line)
        })?;
        let mut workload =
            Workload { clients: CLIENTS.map(|(kind, _, count)| (kind, count)).into(), rate: None };
        for (name, number) in &file.workload {
            workload.set(name.get_ref(), *number).map_err(|why| why.at(line_at(text, name.span().start)))?;
        }
        // TOML drops a line break that follows the opening quotes.
        let start = file.steps.span().start;
        let is_below = text.get(start + 3..).is_some_and(|rest| rest.starts_with(['\r', '\n']));
        let steps =
            ScriptStep::parse_all(file.steps.get_ref(), line_at(text, start) + usize::from(is_below))?;
        let File { title, shows, cluster, hosts, expect, replay, .. } = file;
        let scenario = Self {
            name: name.to_owned(),
            text: text.to_owned(),
            title,
            shows,
            cluster,
            hosts,
            workload,
            expect,
            replay,
            steps,
        };
        let sizes = [FaultModel::Crash, FaultModel::Byzantine].map(|model| scenario.cluster.nodes(model));
        if sizes.iter().any(|nodes| !(1..=MAX_NODES).contains(nodes)) {
            return Err(
                scenario.at("nodes", Invalid::new(format!("a cluster can have 1 to {MAX_NODES} nodes")))
            );
        }
        scenario.check_sections()?;
        Ok(scenario)
    }

    /// Whether the scenario is a lesson: it has narration, and runs with `consensusctl learn`.
    pub fn is_lesson(&self) -> bool {
        self.has_step(&["say"])
    }

    /// Refuses a lesson with a section that would have no effect.
    fn check_sections(&self) -> Result<(), Mistake> {
        if !self.is_lesson() {
            return Ok(());
        }
        let keys: BTreeMap<Spanned<String>, toml::Value> =
            toml::from_str(&self.text).map_err(|error| Mistake::of_toml(&self.text, &error))?;
        let is_allowed = |key: &str| ["title", "shows", "steps", "cluster"].contains(&key);
        let Some(key) = keys.keys().find(|key| !is_allowed(key.get_ref())) else { return Ok(()) };
        let why = Invalid::new(format!("a lesson has no [{}]", key.get_ref()))
            .hint("its steps make all requests, and say what they expect");
        Err(why.at(line_at(&self.text, key.span().start)))
    }

    /// Whether the scenario has clients of this kind, or a step that starts some.
    pub fn may_start(&self, kind: ClientKind) -> bool {
        let starts = |step: &ScriptStep| {
            let name = step.text.strip_prefix("start ").and_then(|rest| rest.split_whitespace().last());
            name.is_some_and(|name| ClientKind::parse(name, 0) == Ok(kind))
        };
        self.workload.clients.get(&kind) > Some(&0) || self.steps.iter().any(starts)
    }

    /// Whether the scenario has a [`Writer`](crate::Writer), or expects a goodput, a latency or a number of leader
    /// changes. An engine runs such a scenario with the default sizes and timeouts of real nodes.
    pub fn is_about_performance(&self) -> bool {
        !self.expect.targets().is_empty() || self.has_step(&["start", "writer"])
    }

    /// Whether any step begins with these words.
    pub(crate) fn has_step(&self, words: &[&str]) -> bool {
        self.steps.iter().any(|step| step.text.split_whitespace().take(words.len()).eq(words.iter().copied()))
    }

    /// Creates an error that points to the first line of the scenario file that sets `key`.
    pub fn at(&self, key: &str, why: Invalid) -> Mistake {
        let sets = |line: &str| {
            let mut keys = line.split('#').next().unwrap_or_default().split('=').rev().skip(1);
            keys.any(|before| before.trim_end().rsplit([' ', '\t', '{', ',', '.']).next() == Some(key))
        };
        why.at(self.text.lines().position(sets).map_or(1, |index| index + 1))
    }
}
