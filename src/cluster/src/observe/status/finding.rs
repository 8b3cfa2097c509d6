//! [`Finding`]: something that is wrong with a cluster, and where.
//!
//! A finding holds facts. Its [kind](FindingKind), its place and its text all follow from these facts, and so does the
//! remedy that `doctor` names.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

use consensusctl_core::NodeId;
use consensusctl_core::text::{counted, joined};
use consensusctl_telemetry::{
    DialError, Latency, NodeStatus, Problem, ProblemKind, Slowness, StorageFault, TlsProblem,
};
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::no_answer::NoAnswer;
use crate::node_list;

/// Something that is wrong with a cluster. Its `Display` is a sentence with the measurements.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Finding {
    /// The cluster's health is unknown, because `silent` of its `voters` did not answer. `cause` says why the first of
    /// them did not.
    TooFewReports { silent: usize, voters: usize, cause: NoAnswer },
    /// No leader has a quorum.
    NoLeader { reason: String },
    /// Fewer than a `quorum` of the `voters` can vote and write.
    TooFewWriters { writers: usize, voters: usize, quorum: usize },
    /// A node does not tell its status.
    Absent { node: NodeId, absence: Absence },
    /// A problem that a node has detected in its own measurements.
    ///
    /// `node` is the affected node, or `None` if it is unknown or the whole cluster is affected. `file` describes the
    /// faulty file, if the problem concerns one.
    Reported { node: Option<NodeId>, problem: Problem, file: Option<StorageFault> },
    /// A file in the data directory of a stopped node is unusable.
    ///
    /// `node` is `None` if the damage makes it impossible to tell which node owns the directory.
    UnusableFile { node: Option<NodeId>, file: StorageFault },
    /// The rollback marker of a stopped node is unusable, and keeps the node from starting.
    UnusableMarker { node: NodeId, file: StorageFault },
    /// A data directory belongs to another cluster than the configuration.
    ForeignData { node: NodeId },
    /// A node provably lies, or runs an injected attack. `accusation` is what other nodes have observed.
    Byzantine { node: NodeId, accusation: Option<String> },
    /// Enough peers suspect `node` of misbehaving for it to be reported, but the misbehavior is not proven.
    Suspected { node: NodeId, accusation: String },
    /// A node answers status requests, but is cut off from all its peers in both directions.
    ///
    /// `refusal` holds the error if a connection to the node was refused.
    Isolated { node: NodeId, refusal: Option<DialError> },
    /// The peers of a node cannot connect to the node because of a certificate.
    Untrusted { node: NodeId, problem: TlsProblem },
    /// Nothing arrives between these groups of nodes. The largest group is the last.
    Partition { groups: Vec<BTreeSet<NodeId>> },
    /// The `first` link and all `others` have the same kind of fault.
    FaultyLinks { first: FaultyLink, others: Vec<FaultyLink> },
    /// So much is sent to a node that its links are saturated, and that some lose their heartbeats.
    Congested { node: NodeId },
    /// This host can connect to none of the `addresses` that a node advertises to clients. The node has bound `sockets`
    /// for clients.
    ClientPortClosed { node: NodeId, addresses: Vec<String>, sockets: Vec<SocketAddr> },
    /// A node is not ready, for `reasons` that no other finding explains.
    Unwell { node: NodeId, reasons: Vec<String> },
    /// The leader has changed this often within the last ten minutes, apart from planned turns.
    UnstableLeader { changes: u64 },
    /// These nodes lack a revocation that other nodes have.
    MissedRevocation { nodes: Vec<NodeId> },
    /// The caller's own certificate, or the CA's certificate, expires within `days`.
    OwnCertificateDue { days: u64 },
    /// The store is about to reach its quota.
    QuotaNear { used_bytes: u64, quota_bytes: u64 },
    /// The disk of a running node has room for less than twice the store.
    LowSpace { node: NodeId, free_bytes: u64 },
    /// The disk of a stopped node has less room than the data directory takes.
    NoRoomForCopy { node: Option<NodeId>, free_bytes: u64 },
    /// A node's clock is ahead of the clocks of these `peers` by `offset_ms`, which may be negative.
    ClockSkew { node: NodeId, offset_ms: i64, peers: Vec<NodeId> },
    /// The nodes' files have different `values` for a setting. The most frequent value is the last.
    SettingsDiffer { name: String, values: Vec<(Option<String>, Vec<NodeId>)> },
    /// A node takes whoever reaches its peer port for a member.
    OpenPeerPort { node: NodeId },
    /// The history was never compacted, and automatic compaction is off.
    NoCompaction,
    /// Clients need no login.
    AuthOff,
}

/// The reason why a node does not report its status, inferred from what its supervisor and its peers know.
///
/// The `Display` text completes a sentence that starts with the node's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant describes the variant and its fields")]
pub enum Absence {
    #[error("is down: {reason}")]
    Exited { reason: String },
    #[error("is down: nothing listens on {address}")]
    PortClosed { address: String },
    #[error("is down again, after {starts} restarts within ten minutes")]
    CrashLoop { starts: u64 },
    #[error("is paused")]
    Paused,
    #[error(
        "is frozen, starved or still starting: its host accepts connections, but the process does not answer"
    )]
    Frozen,
    #[error("is cut off in one direction: its peers hear it, but nothing reaches {address}")]
    OnlyHeartbeatsArrive { address: String },
    #[error("runs, but refuses connections at {address}: it listens elsewhere, or a firewall rejects them")]
    RefusesConnections { address: String },
    #[error("exchanges only small packets: its peers hear its heartbeats, but no larger exchange completes")]
    OnlySmallPacketsPass,
    #[error("is overloaded, or its network is congested: a round trip from its peers takes {round_trip}")]
    Overloaded { round_trip: Latency },
    #[error("is cut off in one direction: its packets arrive, but it receives none")]
    OnlyPacketsArrive,
    #[error("is cut off, or its host is down: {address} does not respond")]
    HostSilent { address: String },
    #[error("is not trusted: {address}: {problem}")]
    Untrusted { address: String, problem: TlsProblem },
    #[error("does not tell its status: {0}")]
    Denied(NoAnswer),
    #[error("does not answer at {address}, although its peers hear it")]
    OnlyPeersReach { address: String },
}

/// A link with a fault that its ends have measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultyLink {
    /// The sending end of the link.
    pub from: NodeId,
    /// The receiving end of the link.
    pub to: NodeId,
    /// What is wrong with the link.
    pub symptom: LinkSymptom,
}

/// What is wrong with a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkSymptom {
    /// Nothing arrives in either direction.
    Cut,
    /// Nothing arrives at the receiver, but the opposite direction works.
    OneWayCut,
    /// The link loses this many in a thousand packets.
    Lossy(u64),
    /// Round trips take this long, which is too long for the given reason.
    Slow(Latency, Slowness),
    /// The sender has more to send than the link carries.
    Saturated,
    /// The link has been cut this often within the last ten minutes.
    Flapping(u64),
}

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Writes fail, or may fail.
    Critical,
    /// The cluster is degraded.
    Fault,
    /// The finding may become a fault.
    Warning,
    /// A setting could be better.
    Advice,
}

/// The kinds of findings, in order of urgency. `docs/reference/health.md` defines them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the documentation has a table")]
pub enum FindingKind {
    Unknown,
    NoQuorum,
    DataDiffers,
    QuotaReached,

    Corrupt,
    Storage,
    Byzantine,
    CrashLoop,
    NodeDown,
    NodeFrozen,
    NodeIsolated,
    NodeUntrusted,
    NodeUnobserved,
    FullDisk,
    StalledDisk,
    LoopbackOnly,
    Partition,
    LinkCut,
    OneWayCut,
    ClientPort,
    Starved,
    LossyLink,
    SlowDisk,
    SlowLink,
    NodeUnwell,

    Suspected,
    Crashed,
    SchedulingGaps,
    DiskStalls,
    FlappingLink,
    StalledStreams,
    SaturatedLink,
    SlowRequests,
    UnstableLeader,
    LimitNear,
    OpenPeerPort,
    MissedRevocation,
    Certificate,
    QuotaNear,
    LowSpace,
    RollbackMarker,
    ClockSkew,
    SettingsDiffer,

    NoCompaction,
    AuthOff,
}

impl FindingKind {
    /// All kinds, in order of urgency.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// How urgent the findings of this kind are.
    pub fn severity(self) -> Severity {
        match self {
            _ if self < Self::Corrupt => Severity::Critical,
            _ if self < Self::Suspected => Severity::Fault,
            _ if self < Self::NoCompaction => Severity::Warning,
            _ => Severity::Advice,
        }
    }

    /// Whether a warning of this kind can explain slow or failed calls in a cluster that has no fault.
    pub fn shows_strain(self) -> bool {
        (Self::Crashed..=Self::LimitNear).contains(&self)
    }

    /// Returns whether a finding of this kind prevents the affected nodes from counting towards a quorum.
    pub(super) fn disables_nodes(self) -> bool {
        (Self::Corrupt..=Self::Partition).contains(&self)
    }

    /// Whether findings of this kind come only from health measurements, such as those of disks and links.
    ///
    /// Such a problem may be missing from the explanations that the nodes give for their own state.
    pub fn is_measured(self) -> bool {
        (Self::FullDisk..=Self::SlowLink).contains(&self)
            || matches!(
                self,
                Self::NodeIsolated | Self::NodeUntrusted | Self::Corrupt | Self::Storage | Self::CrashLoop
            )
    }
}

impl Finding {
    /// The kind of the finding, which scripts see.
    pub fn kind(&self) -> FindingKind {
        match self {
            Self::TooFewReports { .. } => FindingKind::Unknown,
            Self::NoLeader { .. } | Self::TooFewWriters { .. } => FindingKind::NoQuorum,
            Self::Absent { absence, .. } => absence.kind(),
            Self::Reported { problem, .. } => kind_of_problem(problem.kind),
            Self::UnusableFile { .. } | Self::UnusableMarker { .. } => FindingKind::Storage,
            Self::Byzantine { .. } => FindingKind::Byzantine,
            Self::Suspected { .. } => FindingKind::Suspected,
            Self::Isolated { .. } => FindingKind::NodeIsolated,
            Self::Untrusted { .. } => FindingKind::NodeUntrusted,
            Self::Partition { .. } => FindingKind::Partition,
            Self::FaultyLinks { first, .. } => first.symptom.kind(),
            Self::Congested { .. } => FindingKind::SlowLink,
            Self::ClientPortClosed { .. } => FindingKind::ClientPort,
            Self::Unwell { .. } | Self::ForeignData { .. } => FindingKind::NodeUnwell,
            Self::UnstableLeader { .. } => FindingKind::UnstableLeader,
            Self::MissedRevocation { .. } => FindingKind::MissedRevocation,
            Self::OwnCertificateDue { .. } => FindingKind::Certificate,
            Self::QuotaNear { .. } => FindingKind::QuotaNear,
            Self::LowSpace { .. } | Self::NoRoomForCopy { .. } => FindingKind::LowSpace,
            Self::ClockSkew { .. } => FindingKind::ClockSkew,
            Self::SettingsDiffer { .. } => FindingKind::SettingsDiffer,
            Self::OpenPeerPort { .. } => FindingKind::OpenPeerPort,
            Self::NoCompaction => FindingKind::NoCompaction,
            Self::AuthOff => FindingKind::AuthOff,
        }
    }

    /// How urgent the finding is.
    pub fn severity(&self) -> Severity {
        self.kind().severity()
    }

    /// The nodes that the finding is about. For a link, the sender comes first. Empty if the finding is about the whole
    /// cluster.
    pub fn nodes(&self) -> Vec<NodeId> {
        match self {
            Self::TooFewReports { .. }
            | Self::NoLeader { .. }
            | Self::TooFewWriters { .. }
            | Self::UnstableLeader { .. }
            | Self::OwnCertificateDue { .. }
            | Self::QuotaNear { .. }
            | Self::NoCompaction
            | Self::AuthOff => Vec::new(),
            Self::Absent { node, .. }
            | Self::UnusableMarker { node, .. }
            | Self::ForeignData { node }
            | Self::OpenPeerPort { node }
            | Self::Byzantine { node, .. }
            | Self::Suspected { node, .. }
            | Self::Isolated { node, .. }
            | Self::Untrusted { node, .. }
            | Self::Congested { node }
            | Self::ClientPortClosed { node, .. }
            | Self::Unwell { node, .. }
            | Self::LowSpace { node, .. }
            | Self::ClockSkew { node, .. } => vec![*node],
            Self::Reported { node, .. }
            | Self::UnusableFile { node, .. }
            | Self::NoRoomForCopy { node, .. } => node.as_slice().to_vec(),
            Self::MissedRevocation { nodes } => nodes.clone(),
            Self::Partition { groups } => without_last(groups).iter().flatten().copied().collect(),
            Self::SettingsDiffer { values, .. } => {
                without_last(values).iter().flat_map(|(_, nodes)| nodes).copied().collect()
            }
            Self::FaultyLinks { first, others } => place_of_links(first, others),
        }
    }

    /// The file that the finding is about.
    pub fn file(&self) -> Option<&StorageFault> {
        match self {
            Self::Reported { file, .. } => file.as_ref(),
            Self::UnusableFile { file, .. } | Self::UnusableMarker { file, .. } => Some(file),
            _ => None,
        }
    }

    /// The links that the finding is about.
    pub(super) fn links(&self) -> Vec<FaultyLink> {
        match self {
            Self::FaultyLinks { first, others } => [&[*first], &others[..]].concat(),
            _ => Vec::new(),
        }
    }

    /// Whether the finding can be a mere symptom of a `node` whose process often does not run, or cannot be reached.
    pub(super) fn is_symptom_at(&self, node: NodeId) -> bool {
        match self {
            Self::FaultyLinks { .. } => self.links().iter().all(|link| [link.from, link.to].contains(&node)),
            Self::Isolated { refusal: None, .. } | Self::Unwell { .. } => self.nodes() == [node],
            _ => false,
        }
    }

    /// Whether the finding says that the syncs of `node` take long, which they also do if its process does not run.
    pub(super) fn is_delay_of_disk_at(&self, node: NodeId) -> bool {
        matches!(self.kind(), FindingKind::SlowDisk | FindingKind::DiskStalls) && self.nodes() == [node]
    }

    /// Whether the finding says that a node cannot rely on its data directory.
    pub fn is_fault_of_data(&self) -> bool {
        self.kind() == FindingKind::Storage && !matches!(self, Self::UnusableMarker { .. })
    }

    /// Sorts findings by urgency, and then by the nodes that they concern.
    pub fn sort(findings: &mut [Self]) {
        findings.sort_by_cached_key(|finding| (finding.kind(), finding.nodes()));
    }
}

impl Absence {
    fn kind(&self) -> FindingKind {
        match self {
            Self::Exited { .. } | Self::PortClosed { .. } => FindingKind::NodeDown,
            Self::CrashLoop { .. } => FindingKind::CrashLoop,
            Self::Paused | Self::Frozen => FindingKind::NodeFrozen,
            Self::OnlyHeartbeatsArrive { .. }
            | Self::RefusesConnections { .. }
            | Self::OnlyPacketsArrive
            | Self::HostSilent { .. } => FindingKind::NodeIsolated,
            Self::Untrusted { .. } => FindingKind::NodeUntrusted,
            Self::Denied(_)
            | Self::OnlyPeersReach { .. }
            | Self::OnlySmallPacketsPass
            | Self::Overloaded { .. } => FindingKind::NodeUnobserved,
        }
    }
}

impl LinkSymptom {
    pub(super) fn kind(self) -> FindingKind {
        match self {
            Self::Cut => FindingKind::LinkCut,
            Self::OneWayCut => FindingKind::OneWayCut,
            Self::Lossy(_) => FindingKind::LossyLink,
            Self::Slow(..) => FindingKind::SlowLink,
            Self::Saturated => FindingKind::SaturatedLink,
            Self::Flapping(_) => FindingKind::FlappingLink,
        }
    }
}

fn kind_of_problem(problem: ProblemKind) -> FindingKind {
    match problem {
        ProblemKind::NearLimit(_) => FindingKind::LimitNear,
        ProblemKind::CrashLoop => FindingKind::CrashLoop,
        ProblemKind::Crashed => FindingKind::Crashed,
        ProblemKind::Starved => FindingKind::Starved,
        ProblemKind::SchedulingGaps => FindingKind::SchedulingGaps,
        ProblemKind::DiskStalls => FindingKind::DiskStalls,
        ProblemKind::SlowRequests => FindingKind::SlowRequests,
        ProblemKind::StalledStreams => FindingKind::StalledStreams,
        ProblemKind::LoopbackOnly => FindingKind::LoopbackOnly,
        ProblemKind::PeerLost(_) => FindingKind::LinkCut,
        ProblemKind::SlowLink(_) => FindingKind::SlowLink,
        ProblemKind::LossyLink(_) => FindingKind::LossyLink,
        ProblemKind::ClockSkew(_) => FindingKind::ClockSkew,
        ProblemKind::SlowDisk => FindingKind::SlowDisk,
        ProblemKind::StalledDisk => FindingKind::StalledDisk,
        ProblemKind::FullDisk => FindingKind::FullDisk,
        ProblemKind::Quarantined => FindingKind::Storage,
        ProblemKind::UnwritableMarker => FindingKind::RollbackMarker,
        ProblemKind::QuotaReached => FindingKind::QuotaReached,
        ProblemKind::DataDiffers => FindingKind::DataDiffers,
        ProblemKind::Corrupt => FindingKind::Corrupt,
        ProblemKind::CertificateDue | ProblemKind::UnusableFiles => FindingKind::Certificate,
        ProblemKind::OutdatedFile | ProblemKind::OutdatedAddress => FindingKind::SettingsDiffer,
    }
}

fn without_last<T>(items: &[T]) -> &[T] {
    &items[..items.len().saturating_sub(1)]
}

/// Returns the nodes that are an endpoint of every given link. If there is no such node, returns the endpoints of all
/// the links.
fn place_of_links(first: &FaultyLink, others: &[FaultyLink]) -> Vec<NodeId> {
    let ends = |link: &FaultyLink| [link.from, link.to];
    let mut common = Vec::from(ends(first));
    common.retain(|id| others.iter().all(|link| ends(link).contains(id)));
    if !common.is_empty() {
        return common;
    }
    let all: BTreeSet<NodeId> = others.iter().chain([first]).flat_map(ends).collect();
    all.into_iter().collect()
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// How many links are described after the first link.
        const MAX_OTHER_LINKS: usize = 3;
        match self {
            Self::TooFewReports { silent, voters, cause } => {
                write!(f, "{silent} of {voters} nodes do not tell their status: {cause}")
            }
            Self::NoLeader { reason } => f.write_str(reason),
            Self::TooFewWriters { writers, voters, quorum } => {
                write!(f, "no quorum: {writers} of {voters} nodes can vote and write, {quorum} needed")
            }
            Self::Absent { node, absence } => write!(f, "node {node} {absence}"),
            Self::Reported { node: Some(node), problem, .. } => write!(f, "node {node}: {}", problem.text),
            Self::Reported { node: None, problem, .. } => f.write_str(&problem.text),
            Self::UnusableFile { node: Some(node), file } => write!(f, "node {node}: {file}"),
            Self::UnusableMarker { node, file } => {
                write!(f, "node {node} cannot use its rollback marker: {file}")
            }
            Self::UnusableFile { node: None, file } => write!(f, "{file}"),
            Self::ForeignData { .. } => f.write_str("the data belongs to a cluster with another id"),
            Self::Byzantine { accusation: Some(accusation), .. } | Self::Suspected { accusation, .. } => {
                f.write_str(accusation)
            }
            Self::Byzantine { node, accusation: None } => write!(f, "node {node} runs an injected attack"),
            Self::Isolated { node, refusal: None } => {
                write!(f, "node {node} is cut off from all other nodes")
            }
            Self::Isolated { node, refusal: Some(refusal) } => {
                write!(f, "node {node} is cut off, because its links are refused: {refusal}")
            }
            Self::Congested { node } => {
                write!(
                    f,
                    "the network of node {node} is congested: messages queue up, and heartbeats are lost"
                )
            }
            Self::Untrusted { node, problem } => write!(f, "node {node} is not trusted: {problem}"),
            Self::Partition { groups } => {
                let groups: Vec<String> = groups.iter().map(joined).collect();
                write!(f, "the network is split: {}", groups.join(" | "))
            }
            Self::FaultyLinks { first, others } => {
                write!(f, "{first}")?;
                for link in others.iter().take(MAX_OTHER_LINKS) {
                    write!(f, "; {link}")?;
                }
                if others.len() > MAX_OTHER_LINKS {
                    write!(f, "; and {} more", others.len() - MAX_OTHER_LINKS)?;
                }
                Ok(())
            }
            Self::ClientPortClosed { node, addresses, sockets } => {
                write!(f, "node {node}: its client port cannot be reached from here: {}", joined(addresses))?;
                if sockets.is_empty() { Ok(()) } else { write!(f, "; it listens on {}", joined(sockets)) }
            }
            Self::Unwell { node, reasons } => write!(f, "node {node}: {}", reasons.join("; ")),
            Self::UnstableLeader { changes } => {
                write!(f, "the leader has changed {changes} times within ten minutes")
            }
            Self::MissedRevocation { nodes } => {
                write!(f, "revoked certificates are still accepted by {}", node_list(nodes))
            }
            Self::OwnCertificateDue { days } => {
                let days = counted(*days, "day", "days");
                write!(f, "your own certificate, or the CA's, has less than {days} left")
            }
            Self::QuotaNear { used_bytes, quota_bytes } => {
                let percent = used_bytes / (quota_bytes / 100).max(1);
                write!(f, "the store takes {percent} % of its quota of {} MiB", quota_bytes >> 20)
            }
            Self::LowSpace { node, free_bytes } => write!(
                f,
                "node {node}: its disk has {} MiB left, less than twice the store",
                free_bytes >> 20
            ),
            Self::NoRoomForCopy { free_bytes, .. } => {
                write!(f, "its disk has {} MiB left, less than its data takes", free_bytes >> 20)
            }
            Self::ClockSkew { node, offset_ms, peers } => {
                let seconds = *offset_ms as f64 / 1e3;
                write!(f, "the clock of node {node} differs by {seconds:+.1} s from {}", node_list(peers))
            }
            Self::SettingsDiffer { name, values } => {
                let values = values.iter().map(|(value, nodes)| {
                    format!("{} on {}", value.as_deref().unwrap_or("not set"), node_list(nodes))
                });
                write!(f, "{name} is {}", joined(values))
            }
            Self::OpenPeerPort { node } => write!(f, "node {node}: {}", NodeStatus::OPEN_PEER_PORT),
            Self::NoCompaction => {
                f.write_str("the history is never compacted, so the store will reach its quota")
            }
            Self::AuthOff => f.write_str("auth is off: whoever can connect can read and write all keys"),
        }
    }
}

impl fmt::Display for FaultyLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, symptom } = self;
        match symptom {
            LinkSymptom::Cut => write!(f, "nodes {from} and {to} do not hear each other"),
            LinkSymptom::OneWayCut => {
                write!(f, "the link from node {from} to node {to} is cut in that direction only")
            }
            LinkSymptom::Lossy(per_mille) => {
                write!(f, "the link from node {from} to node {to} loses {} %", per_mille / 10)
            }
            LinkSymptom::Saturated => write!(f, "the link from node {from} to node {to} is saturated"),
            LinkSymptom::Flapping(count) => {
                write!(
                    f,
                    "the link between nodes {from} and {to} has been cut {count} times within ten minutes"
                )
            }
            LinkSymptom::Slow(time, reason) => {
                write!(
                    f,
                    "the link between nodes {from} and {to} is slow: a round trip takes {time}, {reason}"
                )
            }
        }
    }
}

/// Writes the fields that `docs/reference/health.md` describes, which are the same for all variants.
impl Serialize for Finding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("severity", &self.severity())?;
        map.serialize_entry("kind", &self.kind())?;
        map.serialize_entry("nodes", &self.nodes())?;
        map.serialize_entry("what", &self.to_string())?;
        if let Some(file) = self.file() {
            map.serialize_entry("storage", file)?;
        }
        map.end()
    }
}
