//! The status of a cluster, with reasons. It combines what the supervisor knows with what the nodes report.
//!
//! A cluster's [`Health`] follows from its [`Finding`]s. Commands wait for the conditions below.
//!
//! A cluster is **ready** if it has a leader that a quorum follows, and every node that should be running is reachable
//! and, within two heartbeats, has executed everything that the leader had committed when it was asked. Nodes at the
//! same index must have the same digest. A cluster is **converged** if it has a leader with nothing left to commit or
//! execute, and all nodes are at its index with its digest. Nodes that were stopped on purpose are ignored. Paused,
//! cut-off and failed nodes should be running, so they keep the cluster from being ready or converged.
//!
//! Injected adversaries do not affect these conditions. Quorums are determined among the other nodes, and if the leader
//! is an adversary, the most advanced honest node replaces it in comparisons. So a cluster is ready if its honest nodes
//! are, which is all that the protocol promises. It is not ready while its leader is a node that provably lied.
//!
//! Outside laboratory mode, the adversaries are unknown. So under BFT, a claim that would make *other* nodes look bad,
//! such as a higher index, a later view or other members, counts only as far as f + 1 nodes make it: see `vouched`.
//!
//! The [headline](ClusterStatus::headline) summarizes this in one line, with the same words for the same situation: the
//! leader, the health, and its main causes.
//! Details are in the status of each node.

mod accusations;
mod condition;
mod finding;
mod health;
mod json;
mod network;
mod no_answer;
mod node_findings;
mod reasons;
#[doc(hidden)]
pub mod samples;
mod types;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use condition::Condition;
pub(crate) use condition::until;
use consensusctl_client::ControlClient;
use consensusctl_core::text::counted;
use consensusctl_core::{NodeId, Role};
use consensusctl_engine::vouched;
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::{Advertised, ConfigurationReport, Latency, NodeStatus, Standing};
pub use finding::{Absence, FaultyLink, Finding, FindingKind, LinkSymptom, Severity};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
pub use health::Health;
pub use no_answer::NoAnswer;
use no_answer::Silence;
pub use node_findings::findings_of_one_node;
use tokio::net::TcpStream;
use tokio::time::Instant;
pub(crate) use types::ConvictedNode;
pub use types::{ClusterStatus, ObservedNode, SuspectedNode};

use crate::faults::assignment::outside_fault_model;
use crate::roster::entry_of;
use crate::{Access, DiskFault, NodeInfo, NodeState, Partition, Roster};

/// How long a healthy node may take to catch up with the leader on a fast network: about two heartbeats.
const HEALTHY_LAG: Duration = Duration::from_millis(100);
/// How many round trips a healthy node may lag in addition to [`HEALTHY_LAG`]: as many as a forwarded write takes.
const HEALTHY_LAG_ROUND_TRIPS: u32 = 2;
/// How often a lagging node is asked again while it has time to catch up.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How long a node may take to report its status. The time allows for a starved host, or for the four round trips that
/// it takes to connect to a distant host.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a node whose previous request has timed out, so that a frozen node does not hold up every status.
const SILENT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a last request to a node whose peers still hear it. Only the node can tell that it is starved.
const STARVED_TIMEOUT: Duration = Duration::from_secs(8);

/// Collects the status of nodes. Reuses its connections, so that repeated calls are cheap.
#[derive(Clone, Debug)]
pub struct StatusCollector {
    access: Access,
    clients: BTreeMap<String, ControlClient>,
    /// The addresses that were silent last time, and get only [`SILENT_TIMEOUT`].
    silent: BTreeSet<String>,
}

impl StatusCollector {
    /// A collector that connects to nodes with `access`.
    pub fn new(access: Access) -> Self {
        Self { access, clients: BTreeMap::new(), silent: BTreeSet::new() }
    }

    /// Returns the settings with which the collector connects to nodes.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Asks all nodes that may be running, in parallel. A node that does not answer in time counts as unreachable.
    pub async fn collect(&mut self, info: &Roster, with_digest: bool) -> ClusterStatus {
        let answers = self.ask_all(info, with_digest).await;
        self.conclude(info, answers, with_digest).await
    }

    pub(crate) async fn ask_all(&mut self, info: &Roster, with_digest: bool) -> StatusReplies {
        let running = |node: &&NodeInfo| node.state.may_answer();
        let answers = self.ask(info.nodes.iter().filter(running), with_digest).await;
        answers.into_iter().map(|(id, answer)| (id, recognized(info, id, answer))).collect()
    }

    /// Derives the cluster's status from the nodes' `answers`. Lagging nodes are first polled again for a short time,
    /// so that they can catch up. So are nodes that have answered before the end of a planned handover.
    pub(crate) async fn conclude(
        &mut self,
        info: &Roster,
        mut answers: StatusReplies,
        with_digest: bool,
    ) -> ClusterStatus {
        let goal = committed(info, &answers);
        if with_digest {
            self.await_starved(info, &mut answers).await;
        }
        let limit = Instant::now() + ANSWER_TIMEOUT;
        let mut patience = HEALTHY_LAG + typical_round_trip(&answers) * HEALTHY_LAG_ROUND_TRIPS;
        loop {
            let mut late = awaiting_handover(info, &answers);
            if !patience.is_zero() {
                late.extend(lagging(info, &answers, goal));
            }
            if late.is_empty() || Instant::now() > limit {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            let again = self.ask(info.nodes.iter().filter(|node| late.contains(&node.id)), with_digest).await;
            let again = again.into_iter().map(|(id, answer)| (id, recognized(info, id, answer)));
            answers.extend(again.filter(|(_, answer)| answer.is_ok()));
            patience = patience.saturating_sub(RETRY_INTERVAL);
        }
        let status = assess(entry_of(&info.protocol), info, &answers, goal);
        if !with_digest || !self.confirm_quorum(&status, &mut answers).await {
            return status;
        }
        assess(entry_of(&info.protocol), info, &answers, goal)
    }

    /// Gives more time to the nodes whose processes have not answered, although their peers hear them. Updates the `answers`.
    async fn await_starved(&mut self, info: &Roster, answers: &mut StatusReplies) {
        let hearers = |id: NodeId| {
            let hears = |report: &&NodeStatus| {
                report.measurements.links.iter().any(|link| link.peer == id && link.is_heard())
            };
            answers.values().flatten().filter(hears).count()
        };
        let seems_starved = |node: &&NodeInfo| {
            matches!(answers.get(&node.id), Some(Err(NoAnswer { silence: Silence::Frozen, .. })))
                && hearers(node.id) > unknown_adversaries(info)
        };
        let starved = info.nodes.iter().filter(seems_starved);
        let clients: Vec<_> =
            starved.filter_map(|node| Some((node.id, self.client(&node.address)?))).collect();
        let ask = |(id, client): (NodeId, ControlClient)| async move {
            let report = client.with_timeout(STARVED_TIMEOUT).diagnosed_status(false).await.ok()?;
            info.recognize(id, report).ok().filter(|report| report.id == id)
        };
        for report in join_all(clients.into_iter().map(ask)).await.into_iter().flatten() {
            answers.insert(report.id, Ok(report));
        }
    }

    /// Lets the nodes try a linearizable read if `status` shows no leader, but a quorum may be running. Updates the
    /// `answers`, and returns whether the nodes were asked.
    ///
    /// The answers come from different instants, and a slow node may not answer at all. So a cluster can seem to have no
    /// leader while it serves its clients.
    async fn confirm_quorum(&mut self, status: &ClusterStatus, answers: &mut StatusReplies) -> bool {
        let voters = || status.nodes.iter().filter(|node| node.votes());
        let may_run =
            |node: &&ObservedNode| node.reachable || node.silence().is_some_and(|it| it != Silence::Closed);
        let may_have_quorum =
            voters().filter(may_run).count() as u64 >= status.entry().quorum(voters().count() as u64);
        if !may_have_quorum || !matches!(status.findings.first(), Some(Finding::NoLeader { .. })) {
            return false;
        }
        let reachable = status.nodes.iter().filter(|node| node.reachable);
        let clients: Vec<_> =
            reachable.filter_map(|node| Some((node.id, self.client(&node.address)?))).collect();
        let ask = |(id, client): (NodeId, ControlClient)| async move {
            client.confirmed_status().await.ok().filter(|report| report.id == id)
        };
        for later in join_all(clients.into_iter().map(ask)).await.into_iter().flatten() {
            if let Some(Ok(report)) = answers.get_mut(&later.id) {
                // The read may have waited for an election.
                report.replica = later.replica;
                report.has_confirmed_quorum = later.has_confirmed_quorum;
            }
        }
        true
    }

    async fn ask(&mut self, nodes: impl Iterator<Item = &NodeInfo>, with_digest: bool) -> StatusReplies {
        let mut asked = Vec::new();
        for node in nodes {
            if let Some(client) = self.client(&node.address) {
                asked.push((
                    node,
                    tokio::spawn(ask_node(client, self.timeout_for(&node.address), with_digest)),
                ));
            }
        }
        let mut answers = StatusReplies::new();
        for (node, answer) in asked {
            let answer = answer.await.unwrap_or_else(|error| Err(NoAnswer::denied(error.to_string())));
            if matches!(answer, Err(NoAnswer { silence: Silence::Frozen | Silence::Unreachable, .. })) {
                self.silent.insert(node.address.clone());
            } else {
                self.silent.remove(&node.address);
            }
            answers.insert(node.id, answer);
        }
        answers
    }

    pub(crate) fn client(&mut self, address: &str) -> Option<ControlClient> {
        if !self.clients.contains_key(address) {
            self.clients.insert(address.to_owned(), self.access.control_client(address).ok()?);
        }
        Some(self.clients.get(address)?.clone().with_timeout(self.timeout_for(address)))
    }

    fn timeout_for(&self, address: &str) -> Duration {
        if self.silent.contains(address) { SILENT_TIMEOUT } else { ANSWER_TIMEOUT }
    }
}

/// Asks a node for its status.
///
/// If the request fails or is slow, also tries a plain TCP connection, to distinguish a stopped or frozen process from
/// an unreachable host.
async fn ask_node(client: ControlClient, limit: Duration, with_digest: bool) -> StatusReply {
    let began = Instant::now();
    let mut status = std::pin::pin!(client.diagnosed_status(!with_digest));
    let mut connected = std::pin::pin!(futures_util::future::maybe_done(async {
        tokio::time::timeout(limit * 3 / 4, TcpStream::connect(client.address())).await
    }));
    let answer = tokio::select! {
        answer = &mut status => answer,
        () = tokio::time::sleep(limit / 4).then(|()| &mut connected) => status.await,
    };
    let failure = match answer {
        Ok(mut report) => {
            if with_digest {
                report.closed_client_addresses =
                    closed_client_addresses(&report.advertised, limit * 3 / 4).await;
            }
            return Ok(report);
        }
        Err(failure) => failure,
    };
    let timed_out = began.elapsed() >= limit / 2;
    connected.as_mut().await;
    let silence = match connected.take_output() {
        Some(Ok(Ok(_))) if timed_out => Silence::Frozen,
        Some(Ok(Ok(_))) => Silence::Denied,
        Some(Ok(Err(error))) if error.kind() == std::io::ErrorKind::ConnectionRefused => Silence::Closed,
        _ => Silence::Unreachable,
    };
    Err(NoAnswer { silence, tls: failure.tls, is_wrong_node: false, message: failure.error.of_one_node() })
}

/// The TCP addresses that a node advertises to clients, if this host can connect to none of them within `limit`.
async fn closed_client_addresses(advertised: &Advertised, limit: Duration) -> Vec<String> {
    /// How many addresses are tried. The node chooses them, and may be Byzantine.
    const MAX_ADDRESSES: usize = 8;
    let of_urls =
        advertised.client_urls.iter().map(|url| url.strip_prefix("http://").or(url.strip_prefix("https://")));
    // Nobody can tell from here whether a Unix socket works.
    let Some(of_urls) = of_urls.collect::<Option<Vec<&str>>>() else { return Vec::new() };
    let all: BTreeSet<&str> = of_urls.into_iter().chain(advertised.client_address.as_deref()).collect();
    let addresses: Vec<String> = all.into_iter().take(MAX_ADDRESSES).map(str::to_owned).collect();
    let connect = |address: &String| tokio::time::timeout(limit, TcpStream::connect(address.clone()));
    let attempts = join_all(addresses.iter().map(connect)).await;
    if attempts.iter().any(|attempt| matches!(attempt, Ok(Ok(_)))) { Vec::new() } else { addresses }
}

/// Discards a report unless the report is from node `id` of this cluster.
fn recognized(info: &Roster, id: NodeId, answer: StatusReply) -> StatusReply {
    info.recognize(id, answer?).map_err(NoAnswer::from)
}

/// A node's report, or why there is none.
type StatusReply = Result<NodeStatus, NoAnswer>;

/// The answers of the nodes that were asked.
type StatusReplies = BTreeMap<NodeId, StatusReply>;

/// Returns the number of Byzantine nodes that the cluster tolerates, minus the number of nodes that were deliberately
/// made malicious.
fn unknown_adversaries(info: &Roster) -> usize {
    let known = info.nodes.iter().filter(|node| node.malicious.is_some()).count();
    entry_of(&info.protocol).adversaries(info.nodes.len()).saturating_sub(known)
}

/// The committed index reported by the leader, or 0 without a leader. Under BFT, the highest index that an honest node
/// has reached.
fn committed(info: &Roster, answers: &StatusReplies) -> u64 {
    let lies = |id: NodeId| info.nodes.iter().any(|node| node.id == id && node.malicious.is_some());
    let reports = || answers.values().filter_map(|answer| answer.as_ref().ok());
    let leaders = reports().filter(|report| report.replica.leader == Some(report.id));
    match leaders.max_by_key(|report| report.replica.epoch) {
        None => 0,
        Some(leader) if !entry_of(&info.protocol).signs => leader.replica.committed,
        Some(_) => {
            let honest = reports().filter(|report| !lies(report.id));
            vouched(unknown_adversaries(info), honest.map(|report| report.replica.committed)).unwrap_or(0)
        }
    }
}

/// Returns the newest membership in `answers` whose index at least one honest node has reached.
///
/// If nodes report different memberships for that index, the most frequent one is returned.
fn newest_members<'a>(
    entry: &Entry,
    info: &Roster,
    answers: &'a StatusReplies,
) -> Option<&'a ConfigurationReport> {
    let all = || answers.values().filter_map(|answer| Some(&answer.as_ref().ok()?.configuration));
    let index = vouched(entry.adversaries(info.nodes.len()), all().map(|members| members.index))?;
    let votes = |members: &&ConfigurationReport| {
        (!members.members.is_empty(), all().filter(|other| other == members).count())
    };
    all().filter(|members| members.index == index).max_by_key(votes)
}

/// The honest nodes that have not executed up to `goal`.
fn lagging(info: &Roster, answers: &StatusReplies, goal: u64) -> Vec<NodeId> {
    let honest = info.nodes.iter().filter(|node| node.malicious.is_none());
    let lags = |id: &NodeId| matches!(answers.get(id), Some(Ok(report)) if report.replica.applied < goal);
    honest.map(|node| node.id).filter(lags).collect()
}

/// The median round trip of all links that the nodes have measured; zero if there is no such link.
fn typical_round_trip(answers: &StatusReplies) -> Duration {
    let links = answers.values().flatten().flat_map(|report| &report.measurements.links);
    let round_trips = links.filter_map(|link| Some(Duration::from_micros(link.round_trip?.median_us)));
    Duration::from_micros(Latency::of(round_trips).unwrap_or_default().median_us)
}

/// The nodes that have no problem, but whose reports may predate the end of a planned change of the leader.
///
/// The nodes do not answer at the same instant. Reports from both sides of a handover may show no leader.
fn awaiting_handover(info: &Roster, answers: &StatusReplies) -> Vec<NodeId> {
    let honest = info.nodes.iter().filter(|node| node.malicious.is_none());
    let reports = honest.filter_map(|node| answers.get(&node.id)?.as_ref().ok());
    let untroubled =
        reports.filter(|report| report.replica.leader.is_some() && report.replica.why.is_empty());
    let taking_turns = untroubled.clone().filter(|report| report.replica.planned_epochs > 0);
    let Some(newest) = taking_turns.map(|report| report.replica.epoch).max() else { return Vec::new() };
    let is_early = |report: &&NodeStatus| {
        let is_incoming = report.replica.leader == Some(report.id) && report.replica.role != Role::Leader;
        // One handover skips fewer epochs than there are nodes.
        let epochs_behind = newest.saturating_sub(report.replica.epoch);
        is_incoming || (1..info.nodes.len() as u64).contains(&epochs_behind)
    };
    untroubled.filter(is_early).map(|report| report.id).collect()
}

/// Builds the cluster's status from its list of nodes, `info`, and from their `answers` to status requests.
///
/// A member whose applied index is below `goal` is reported as lagging.
fn assess(entry: &Entry, info: &Roster, answers: &StatusReplies, goal: u64) -> ClusterStatus {
    let node = |node: &NodeInfo| of_node(node.clone(), answers.get(&node.id).cloned(), &info.partition);
    let mut nodes: Vec<ObservedNode> = info.nodes.iter().map(node).collect();
    let applied = nodes.iter().filter(|node| node.is_honest()).filter_map(ObservedNode::applied);
    let highest = vouched(unknown_adversaries(info), applied);
    let newest = newest_members(entry, info, answers);
    if let Some(members) = newest.filter(|configuration| !configuration.members.is_empty()) {
        for node in &mut nodes {
            let member_role = members.get(node.id).map(|member| member.member_role);
            node.standing = Some(member_role.map_or(Standing::NotAMember, Standing::Member));
        }
    }
    for node in &mut nodes {
        let mut heard =
            answers.values().flatten().flat_map(|it| &it.measurements.links).filter(|it| it.peer == node.id);
        node.name = node
            .report
            .as_ref()
            .map_or_else(|| heard.find_map(|it| it.advertised.name.clone()), |it| it.advertised.name.clone());
        node.behind = node.applied().and_then(|applied| Some(highest?.saturating_sub(applied)));
        if node.is_member() && node.applied().is_some_and(|applied| applied < goal) {
            let behind = counted(node.behind.unwrap_or_default(), "index", "indices");
            node.why.push(format!("{behind} behind"));
        }
    }
    let adversaries = nodes.iter().filter(|node| !node.is_honest()).count();
    let mut status = ClusterStatus {
        name: info.name.clone(),
        protocol: info.protocol.clone(),
        tolerates: entry.max_faults(nodes.iter().filter(|node| node.votes()).count() as u64),
        leader: reasons::leader_of(entry, &nodes),
        healthy: false,
        health: Health::Unknown,
        tolerates_more: None,
        indispensable: Vec::new(),
        findings: Vec::new(),
        headline: String::new(),
        why: Vec::new(),
        partition: info.partition.clone(),
        warnings: outside_fault_model(entry, nodes.len(), adversaries)
            .into_iter()
            .chain(info.links.iter().map(|fault| format!("links {fault}")))
            .chain(warnings::of_nodes(&nodes))
            .collect(),
        convicted: accusations::convicted(&nodes),
        suspicions: accusations::suspected(&nodes),
        configuration: None,
        nodes,
    };
    if let Some(Ok(leader)) = status.leader.and_then(|id| answers.get(&id)) {
        if entry.signs {
            status.configuration = newest.cloned();
        } else {
            status.configuration = Some(leader.configuration.clone());
            reasons::add_leader_reports(&mut status, leader);
        }
    }
    reasons::compare_nodes(entry, &mut status);
    reasons::add_unconnected(&mut status);
    let mut causes = reasons::causes(entry, &status);
    status.why = reasons::all(&status, &causes);
    name_convicted(&mut status);
    // Without a leader, the first cause says so.
    let leader = status.leader.or(health::absent_leader(&status).inspect(|_| drop(causes.remove(0))));
    let serves = leader.is_some() || status.has_confirmed_quorum();
    if serves && leader.is_none() {
        "the reports disagree, but a quorum serves".clone_into(&mut causes[0]);
    }
    health::judge(&mut status, causes.first().filter(|_| !serves));
    let is_warning =
        |it: &&Finding| it.severity() == Severity::Warning && it.kind() != FindingKind::Suspected;
    status.warnings.extend(status.findings.iter().filter(is_warning).map(ToString::to_string));
    status.headline = reasons::headline(entry, &status, leader, causes);
    status
}

/// Adds a "convicted" entry to the problems of each node that is proven to be Byzantine.
///
/// Call this after `status.why` has been computed from the nodes' problems, so that a convicted backup does not keep
/// the cluster from counting as ready.
fn name_convicted(status: &mut ClusterStatus) {
    for ConvictedNode { id, newest, .. } in &status.convicted {
        if let Some(node) = status.nodes.iter_mut().find(|node| node.id == *id) {
            node.why.insert(0, format!("convicted: {newest}"));
        }
    }
}

fn of_node(node: NodeInfo, answer: Option<StatusReply>, partition: &Partition) -> ObservedNode {
    let mut why: Vec<String> = node.why.into_iter().collect();
    let mut status = ObservedNode {
        id: node.id,
        address: node.address,
        standing: None,
        pid: node.pid,
        state: node.state,
        reachable: false,
        no_answer: None,
        name: None,
        report: None,
        behind: None,
        cut_off_from: partition.blocked(node.id).into_iter().collect(),
        malicious: node.malicious,
        attack: node.attack,
        why: Vec::new(),
        log: node.log,
    };
    if node.state == NodeState::Paused {
        why.push("paused".to_owned());
    }
    match answer {
        None => {}
        Some(Err(error)) => {
            why.push(format!("does not answer: {error}"));
            status.no_answer = Some(error);
        }
        Some(Ok(report)) => {
            status.reachable = true;
            status.state = NodeState::Running;
            status.cut_off_from.extend(&report.blocked);
            status.cut_off_from.sort_unstable();
            status.cut_off_from.dedup();
            status.attack = status.attack.or_else(|| report.attack.clone());
            status.malicious = status.malicious.or_else(|| Some(report.attack.as_ref()?.attack_kind.clone()));
            why.extend_from_slice(&report.replica.why);
            status.report = Some(report);
        }
    }
    match node.disk {
        DiskFault::Ok => {}
        fault => why.push(format!("injected disk fault: {fault}")),
    }
    status.why = why;
    status
}

#[cfg(test)]
mod tests;
