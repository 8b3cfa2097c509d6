//! What a status contains.

use std::collections::BTreeMap;
use std::path::PathBuf;

use consensusctl_core::{Attack, MemberRole, NodeId, Role, Status};
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::{
    ConfigurationReport, DialError, LinkReport, NodeStatus, Standing, StorageFault, StorageFaultKind,
};
use serde::Serialize;

use super::no_answer::{NoAnswer, Silence};
use super::{Finding, Health};
use crate::roster::entry_of;
use crate::{NodeState, Partition};

/// The status of a cluster. The module `json` says how it is serialized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The name that `--cluster` selects.
    pub name: String,
    /// The name of the cluster's protocol in the registry.
    pub protocol: String,
    /// How many faulty nodes the cluster's protocol tolerates, given the number of nodes.
    pub tolerates: u64,
    /// The leader: the node that claims to lead and that a quorum follows.
    pub leader: Option<NodeId>,
    /// The verdict on the cluster, in one word.
    pub health: Health,
    /// Whether `health` is [`Health::Healthy`].
    pub healthy: bool,
    /// How many more faults the cluster tolerates; `None` unless it serves.
    pub tolerates_more: Option<u64>,
    /// The nodes that the quorum cannot spare, because too many others are faulty, behind or only just started.
    pub indispensable: Vec<NodeId>,
    /// What is wrong, the most urgent first.
    pub findings: Vec<Finding>,
    /// The cluster's status in one line, without its name: for example `leader 1, healthy`.
    pub headline: String,
    /// The reasons why the cluster is not [ready](super::Condition::Ready).
    pub why: Vec<String>,
    /// The injected partition.
    pub partition: Partition,
    /// What an operator should know although the cluster may be healthy, such as link faults or mixed versions.
    pub warnings: Vec<String>,
    /// Nodes that provably lied, according to evidence held by honest nodes. Sorted by id.
    pub convicted: Vec<ConvictedNode>,
    /// Nodes that honest nodes suspect without proof. Sorted by id.
    pub suspicions: Vec<SuspectedNode>,
    /// The cluster's members, as the leader knows them; under BFT, as f + 1 nodes do. They may differ from `nodes`
    /// during a membership change.
    pub configuration: Option<ConfigurationReport>,
    /// The cluster's nodes, sorted by id.
    pub nodes: Vec<ObservedNode>,
}

/// A node as seen from outside: its own report, and what the supervisor and the other nodes add to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedNode {
    /// The member id, starting at 1.
    pub id: NodeId,
    /// Where the node listens.
    pub address: String,
    /// The node's name, if the node or a peer reports a name.
    pub name: Option<String>,
    /// Whether the node is a member, and in which role. `None` if no node has reported a configuration.
    pub standing: Option<Standing>,
    /// The pid of the node's process, if it has one.
    pub pid: Option<u32>,
    /// The node's state as seen from outside.
    pub state: NodeState,
    /// Whether the node answers.
    pub reachable: bool,
    /// How the node has failed to answer, if it was asked.
    pub(crate) no_answer: Option<NoAnswer>,
    /// What the node says about itself, if it answers.
    pub report: Option<NodeStatus>,
    /// How many indices the node is behind the highest index that an honest node has certainly applied.
    pub behind: Option<u64>,
    /// The peers from which a partition cuts the node off.
    pub(crate) cut_off_from: Vec<NodeId>,
    /// The name of the node's attack, if it is an injected adversary.
    pub malicious: Option<String>,
    /// All settings of the node's attack.
    pub attack: Option<Attack>,
    /// The reasons why the node is not healthy.
    pub why: Vec<String>,
    /// The node's log file, if known.
    pub log: Option<PathBuf>,
}

/// A node that provably lied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ConvictedNode {
    /// The member id, starting at 1.
    pub id: NodeId,
    /// A description of what one of the newest pieces of evidence proves.
    pub newest: String,
    /// The largest number of pieces of evidence held by one node.
    pub pieces: u64,
    /// The honest nodes that hold evidence of this node's misbehaviour.
    pub held_by: Vec<NodeId>,
}

/// A node that is suspected of a fault, without proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SuspectedNode {
    /// The member id, starting at 1.
    pub id: NodeId,
    /// The suspected fault, for example `silent`.
    pub what: String,
    /// A description of what one of the nodes observed.
    pub why: String,
    /// The largest number of times that one node observed the fault.
    pub times: u64,
    /// The honest nodes that suspect the node.
    pub by: Vec<NodeId>,
}

impl ClusterStatus {
    /// The registry entry of the cluster's protocol.
    pub fn entry(&self) -> &'static Entry {
        entry_of(&self.protocol)
    }

    /// The node with this id.
    pub fn node(&self, id: NodeId) -> Option<&ObservedNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// The reports of the members that have answered, except for injected adversaries.
    pub fn reports(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes
            .iter()
            .filter(|node| node.is_member() && node.is_honest())
            .filter_map(|node| node.report.as_ref())
    }

    /// Returns whether the heartbeats of node `id` reach the members that reported their status.
    pub(super) fn is_heard(&self, id: NodeId) -> bool {
        self.links_show(id, LinkReport::is_heard)
    }

    /// Whether a quorum has just confirmed a linearizable read, according to more nodes than can lie.
    pub(super) fn has_confirmed_quorum(&self) -> bool {
        self.reports().filter(|report| report.has_confirmed_quorum).count() > self.adversaries()
    }

    /// Whether a node has failed to answer, but runs and is connected to the members that have answered.
    pub(super) fn is_only_unobserved(&self, node: &ObservedNode) -> bool {
        // A process that has just ended was heard a moment ago, but its connections are closed.
        node.no_answer.is_some()
            && self.links_show(node.id, |link| link.is_heard() && !link.is_deaf && link.dial_error.is_none())
    }

    /// Whether enough nodes report that their link with node `id` satisfies `holds`.
    ///
    /// There must be more such reports than possible adversaries, so that at least one is honest. If fewer other nodes
    /// have answered, all of them must report it.
    pub(super) fn links_show(&self, id: NodeId, holds: fn(&LinkReport) -> bool) -> bool {
        let hears = |report: &&NodeStatus| {
            report.measurements.links.iter().any(|link| link.peer == id && holds(link))
        };
        let others = self.reports().filter(|report| report.id != id).count();
        self.reports().filter(hears).count() > self.adversaries().min(others.saturating_sub(1))
    }

    /// How many of the [reports](Self::reports) may come from Byzantine nodes, and so may be false.
    pub fn adversaries(&self) -> usize {
        let known = self.nodes.iter().filter(|node| !node.is_honest()).count();
        self.entry().adversaries(self.nodes.len()).saturating_sub(known)
    }

    /// Whether an honest node holds evidence against node `id`.
    pub fn is_convicted(&self, id: NodeId) -> bool {
        let is_injected = self.node(id).is_some_and(|node| !node.is_honest());
        self.convicted.iter().any(|it| it.id == id && (is_injected || it.held_by.len() > self.adversaries()))
    }

    /// The values of a setting in the nodes' files, each with the nodes that have it.
    pub fn values_of(&self, setting: &str) -> BTreeMap<Option<&str>, Vec<NodeId>> {
        let mut values: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
        for report in self.reports().filter(|report| !report.settings.is_empty()) {
            values.entry(report.settings.get(setting).map(String::as_str)).or_default().push(report.id);
        }
        values
    }

    /// Returns whether the working voters other than node `id` form a quorum.
    ///
    /// Under BFT, this works without a known leader, because a Byzantine leader could deny that it leads. Under crash
    /// faults, the result is `false` unless a leader has reported the membership.
    pub fn has_quorum_without(&self, id: NodeId) -> bool {
        let entry = self.entry();
        let voters: Vec<NodeId> = match &self.configuration {
            Some(members) => members.voters().collect(),
            None if entry.signs => {
                self.nodes.iter().filter(|node| node.votes()).map(|node| node.id).collect()
            }
            None => return false,
        };
        let follows = |other: &&NodeId| {
            let is_connected = |node: &ObservedNode| {
                self.leader.is_some() || node.cut_off_from.iter().all(|peer| *peer == id)
            };
            **other != id
                && self
                    .node(**other)
                    .is_some_and(|node| node.reachable && !node.abstains() && is_connected(node))
        };
        voters.iter().filter(follows).count() as u64 >= entry.quorum(voters.len() as u64)
    }

    /// Returns a hint for the operator when the cluster would have no quorum without node `id`.
    pub(crate) fn how_to_do_without(&self, id: NodeId) -> String {
        let down: Vec<NodeId> =
            self.nodes.iter().filter(|node| node.id != id && !node.reachable).map(|node| node.id).collect();
        if down.is_empty() {
            "see `doctor`; a cluster that is too small to do without this node needs `cluster recover`"
                .to_owned()
        } else {
            format!("start {} first", crate::node_list(&down))
        }
    }

    /// Whether the voters whose data has no known fault form a quorum.
    ///
    /// If they do, nodes with faulty data can recover from them.
    pub fn has_quorum_of_files(&self) -> bool {
        let has_fault = |node: &ObservedNode| {
            self.findings.iter().any(|finding| finding.is_fault_of_data() && finding.nodes() == [node.id])
        };
        let voters = || self.nodes.iter().filter(|node| node.votes());
        let sound = voters().filter(|node| !has_fault(node)).count();
        sound as u64 >= self.entry().quorum(voters().count() as u64)
    }

    /// Whether so many voters are catching up that the rest are no quorum. Without a quorum, none of them can finish.
    pub fn has_too_few_intact_voters(&self) -> bool {
        let voters = || self.nodes.iter().filter(|node| node.votes());
        let is_catching_up =
            |node: &ObservedNode| node.quarantine().is_none() && node.replica().is_some_and(|it| it.abstains);
        let intact = voters().filter(|node| !is_catching_up(node)).count();
        (intact as u64) < self.entry().quorum(voters().count() as u64)
    }

    /// Returns the nodes whose memory may hold the last copy of an acknowledged write.
    ///
    /// These are the nodes that have lost files, if the voters with intact data no longer form a quorum.
    pub fn last_copies(&self) -> impl Iterator<Item = NodeId> {
        self.nodes
            .iter()
            .filter(|node| node.has_lost_files() && !self.has_quorum_of_files())
            .map(|node| node.id)
    }

    /// Whether `node` is healthy enough for its repair to count as complete.
    ///
    /// Two kinds of problems are ignored: cluster-wide alarms, and evidence that has convicted the node of Byzantine
    /// behaviour.
    pub(crate) fn is_ready(&self, node: &ObservedNode) -> bool {
        let convicted = self.convicted.iter().any(|one| one.id == node.id);
        let has_alarm = node.report.as_ref().is_some_and(NodeStatus::has_alarm_among_reasons);
        node.why.len() == usize::from(convicted) + usize::from(has_alarm)
    }

    /// Returns the node against which the other nodes are compared; `None` if there is no leader.
    ///
    /// This is normally the leader. If the leader is Byzantine, it is the reachable honest node whose log is furthest
    /// ahead.
    pub fn reference(&self) -> Option<&ObservedNode> {
        let leader = self.node(self.leader?)?;
        if leader.is_honest() {
            return Some(leader);
        }
        let honest = self.nodes.iter().filter(|node| node.is_honest() && node.reachable);
        honest.max_by_key(|node| (node.last(), node.applied()))
    }
}

impl ObservedNode {
    /// Where clients reach the node, according to the node's own report.
    pub fn client_address(&self) -> &str {
        self.report
            .as_ref()
            .and_then(|report| report.advertised.client_address.as_ref())
            .unwrap_or(&self.address)
    }

    /// The node's status in the protocol; `None` if the node does not answer.
    pub fn replica(&self) -> Option<&Status> {
        Some(&self.report.as_ref()?.replica)
    }

    /// The role that the node claims.
    pub fn role(&self) -> Option<Role> {
        Some(self.replica()?.role)
    }

    /// The node's term (Raft) or view (PBFT).
    pub fn epoch(&self) -> Option<u64> {
        Some(self.replica()?.epoch)
    }

    /// The leader that this node follows.
    pub fn leader(&self) -> Option<NodeId> {
        self.replica()?.leader
    }

    /// The highest index in the node's log.
    pub fn last(&self) -> Option<u64> {
        Some(self.replica()?.last)
    }

    /// The highest index that the node knows is committed.
    pub fn committed(&self) -> Option<u64> {
        Some(self.replica()?.committed)
    }

    /// The highest index that the node's store has executed.
    pub fn applied(&self) -> Option<u64> {
        Some(self.replica()?.applied)
    }

    /// The digest of the node's state.
    pub fn digest(&self) -> Option<&str> {
        self.report.as_ref()?.digest.as_deref()
    }

    /// Returns the log index at which the node computed its state digest, if it reported one.
    pub fn digest_at(&self) -> Option<u64> {
        self.report.as_ref()?.digest_at
    }

    /// Whether the node votes, as far as known.
    pub fn votes(&self) -> bool {
        matches!(self.standing, None | Some(Standing::Member(MemberRole::Voter | MemberRole::Leaving)))
    }

    /// Returns whether this node reports that it receives nothing from `other`.
    ///
    /// Returns `false` if either node's report is missing, or if `other` has started too recently to have connected.
    pub(super) fn has_lost(&self, other: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.report, &other.report) else { return false };
        other.measurements.is_settled()
            && own.measurements.links.iter().any(|link| link.peer == other.id && !link.is_heard())
    }

    /// How the node has failed to answer; `None` if the node has answered, or was not asked.
    pub(super) fn silence(&self) -> Option<Silence> {
        Some(self.no_answer.as_ref()?.silence)
    }

    /// Whether the node's only problem is that the connections between the node and `peer` are refused.
    pub(super) fn has_only_refused_link_to(&self, peer: NodeId) -> bool {
        let mut links = self.report.iter().flat_map(|report| &report.measurements.links);
        let error = links.find(|link| link.peer == peer).and_then(|link| link.dial_error.as_ref());
        // Each direction gives one reason.
        self.why.len() <= 2 && error.is_some_and(DialError::is_refusal)
    }

    /// Whether the node reports that it needs a new signing key, because it has lost its record of what it signed.
    pub fn needs_key(&self) -> bool {
        self.replica().is_some_and(|replica| replica.needs_key)
    }

    /// Whether the node reports that it counts towards no quorum, for example because it has lost its data.
    fn abstains(&self) -> bool {
        self.replica().is_some_and(|replica| replica.abstains)
    }

    /// The storage fault that has put the node into quarantine, where it runs but takes no part in the protocol.
    pub fn quarantine(&self) -> Option<&StorageFault> {
        self.report.as_ref()?.quarantine.as_ref()
    }

    /// Whether the node still runs, but cannot count on its files for a restart.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.quarantine().is_some_and(|fault| fault.kind != StorageFaultKind::Io)
    }

    /// Whether the node belongs to the cluster, as far as known.
    pub fn is_member(&self) -> bool {
        self.standing != Some(Standing::NotAMember)
    }

    /// Whether the node is not an injected adversary.
    pub fn is_honest(&self) -> bool {
        self.malicious.is_none()
    }

    /// Whether the cluster should be able to rely on the node: it is honest and was not stopped on purpose.
    pub(super) fn counts(&self) -> bool {
        self.state != NodeState::Stopped && self.is_honest()
    }
}
