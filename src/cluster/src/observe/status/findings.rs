//! [`Finding`]: something that is wrong with a cluster, and where.
//!
//! Findings follow from what the nodes [measure](NodeStatus::problems), so a real fault looks like an injected one. Under BFT,
//! one node's word counts only against itself and its own links; all else takes f + 1.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::text::joined;
use consensusctl_core::{NodeId, Suspicion};
use consensusctl_telemetry::{NodeStatus, Problem, ProblemKind, StorageFault};
use serde::Serialize;

use super::types::{ClusterStatus, ObservedNode, Silence};
use crate::{NodeState, node_list};

/// Something that is wrong with a cluster. Findings sort by urgency.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// How urgent the finding is. The severity follows from the kind.
    pub severity: Severity,
    /// The kind of the finding, for scripts. `what` describes the finding for people.
    pub kind: FindingKind,
    /// The place: the nodes concerned, or the two ends of a link, the sender first. Empty for the whole cluster.
    pub nodes: Vec<NodeId>,
    /// A sentence that describes the finding, with the measurements.
    pub what: String,
    /// The file that the finding is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<StorageFault>,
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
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
    NodeDown,
    NodeFrozen,
    NodeIsolated,
    NodeUntrusted,
    NodeUnobserved,
    FullDisk,
    StalledDisk,
    Partition,
    LinkCut,
    OneWayCut,
    ClientPort,
    LossyLink,
    SlowDisk,
    SlowLink,
    NodeUnwell,

    Suspected,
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
    /// Whether the nodes of such a finding cannot count towards a quorum.
    pub(super) fn disables_nodes(self) -> bool {
        (Self::Corrupt..=Self::Partition).contains(&self)
    }

    /// Whether only measurements reveal this kind of finding, so that the nodes' own reasons may not mention it.
    pub fn is_measured(self) -> bool {
        (Self::FullDisk..=Self::SlowLink).contains(&self)
            || matches!(self, Self::NodeIsolated | Self::NodeUntrusted | Self::Corrupt | Self::Storage)
    }
}

impl Finding {
    /// A finding with the severity of its kind.
    pub fn new(kind: FindingKind, nodes: impl IntoIterator<Item = NodeId>, what: impl Into<String>) -> Self {
        let severity = match kind {
            _ if kind < FindingKind::Corrupt => Severity::Critical,
            _ if kind < FindingKind::Suspected => Severity::Fault,
            _ if kind < FindingKind::NoCompaction => Severity::Warning,
            _ => Severity::Advice,
        };
        Self { severity, kind, nodes: nodes.into_iter().collect(), what: what.into(), storage: None }
    }

    /// A fault in the files of a node that does not run. The damage may hide which node that is.
    pub fn of_file(node: Option<NodeId>, fault: StorageFault) -> Self {
        let what = node.map_or_else(|| fault.to_string(), |id| format!("node {id}: {fault}"));
        Self { storage: Some(fault), ..Self::new(FindingKind::Storage, node, what) }
    }
}

/// The findings about nodes, the store and the settings.
pub(super) fn of(status: &ClusterStatus) -> Vec<Finding> {
    let silent = status.nodes.iter().filter(|node| !node.reachable && node.is_member());
    let mut findings: Vec<_> = silent.map(|node| of_silent(node, status)).collect();
    let mut shared: BTreeMap<FindingKind, Vec<Finding>> = BTreeMap::new();
    for report in status.reports() {
        // A node that is behind, or has not replayed its log yet, may have an alarm that is over.
        let is_current = status.node(report.id).is_some_and(|node| node.behind == Some(0))
            && (status.leader.is_some() || report.replica.applied >= report.replica.last);
        for finding in of_report(report) {
            if !finding.nodes.is_empty() {
                findings.push(finding);
            } else if is_current {
                shared.entry(finding.kind).or_default().push(finding);
            }
        }
    }
    findings.extend(shared.into_values().filter_map(|all| all.into_iter().nth(status.adversaries())));
    findings.extend(
        status.nodes.iter().filter(|node| node.is_member()).filter_map(|node| of_accused(node, status)),
    );
    findings.extend(missed_revocations(status));
    findings.extend(differing_settings(status));
    findings
}

fn of_silent(node: &ObservedNode, status: &ClusterStatus) -> Finding {
    let ObservedNode { id, address, .. } = node;
    let mut links =
        status.reports().flat_map(|report| &report.measurements.links).filter(|link| link.peer == *id);
    let why = node.why.first().map_or("", |why| why.trim_start_matches("does not answer: "));
    let (kind, what) = match (node.state, node.silence) {
        (NodeState::Stopped | NodeState::Failed, _) => (FindingKind::NodeDown, format!("is down: {why}")),
        (NodeState::Paused, _) => (FindingKind::NodeFrozen, "is paused".to_owned()),
        (_, Some(Silence::Closed | Silence::Unreachable))
            if status.links_show(*id, |link| link.is_heard() && link.is_deaf) =>
        {
            (
                FindingKind::NodeIsolated,
                format!("is cut off in one direction: its peers hear it, but nothing reaches {address}"),
            )
        }
        (_, Some(Silence::Closed)) if !status.is_only_unobserved(node) => {
            (FindingKind::NodeDown, format!("is down: nothing listens on {address}"))
        }
        (_, Some(Silence::Denied))
            if why.contains("its certificate has expired")
                || why.contains("certificate") && !status.is_heard(*id) =>
        {
            (FindingKind::NodeUntrusted, format!("is not trusted: {why}"))
        }
        (_, Some(Silence::Denied)) => {
            (FindingKind::NodeUnobserved, format!("does not tell its status: {why}"))
        }
        _ if status.is_heard(*id) => {
            (FindingKind::NodeUnobserved, format!("does not answer at {address}, although its peers hear it"))
        }
        (_, Some(Silence::Frozen)) => (
            FindingKind::NodeFrozen,
            "is frozen, or still starting: its host accepts connections, but the process does not answer"
                .to_owned(),
        ),
        _ if links.any(|link| link.packets_arrive) => (
            FindingKind::NodeIsolated,
            "is cut off in one direction: its packets arrive, but it receives none".to_owned(),
        ),
        _ => (
            FindingKind::NodeIsolated,
            format!("is cut off, or its host is down: {address} does not respond"),
        ),
    };
    Finding::new(kind, [*id], format!("node {id} {what}"))
}

/// What a node says about itself, and about the whole cluster.
fn of_report(report: &NodeStatus) -> Vec<Finding> {
    let own = |kind, text: &str| Finding::new(kind, [report.id], format!("node {}: {text}", report.id));
    let of_problem = |Problem { kind, text }| {
        Some(match kind {
            ProblemKind::QuotaReached => Finding::new(FindingKind::QuotaReached, [], text),
            ProblemKind::DataDiffers => Finding::new(FindingKind::DataDiffers, [], text),
            ProblemKind::Corrupt => own(FindingKind::Corrupt, &text),
            ProblemKind::Quarantined => {
                Finding { storage: report.quarantine.clone(), ..own(FindingKind::Storage, &text) }
            }
            ProblemKind::UnwritableMarker => {
                Finding { storage: report.marker_fault.clone(), ..own(FindingKind::RollbackMarker, &text) }
            }
            ProblemKind::SlowDisk => own(FindingKind::SlowDisk, &text),
            ProblemKind::StalledDisk => own(FindingKind::StalledDisk, &text),
            ProblemKind::FullDisk => own(FindingKind::FullDisk, &text),
            ProblemKind::CertificateDue | ProblemKind::UnusableFiles => own(FindingKind::Certificate, &text),
            ProblemKind::OutdatedFile => own(FindingKind::SettingsDiffer, &text),
            // These take the views of both ends.
            ProblemKind::PeerLost(_)
            | ProblemKind::SlowLink(_)
            | ProblemKind::LossyLink(_)
            | ProblemKind::ClockSkew(_) => return None,
        })
    };
    let mut findings: Vec<_> = report.problems().into_iter().filter_map(of_problem).collect();
    if let Some(address) = report.advertised.client_address.as_ref().filter(|_| report.client_port_is_closed)
    {
        findings.push(own(
            FindingKind::ClientPort,
            &format!("its client port cannot be reached from here: {address}"),
        ));
    }
    let used = report.store_bytes;
    let quota = report.quota_bytes;
    let disk = report.measurements.disk;
    if report.is_near_quota() && report.alarms.is_empty() {
        findings.push(Finding::new(
            FindingKind::QuotaNear,
            [],
            format!("the store takes {} % of its quota of {} MiB", used / (quota / 100).max(1), quota >> 20),
        ));
    }
    if let Some(free) = disk.free_bytes.filter(|free| free / 2 < used && !disk.lacks_space) {
        findings.push(own(
            FindingKind::LowSpace,
            &format!("its disk has {} MiB left, less than twice the store", free >> 20),
        ));
    }
    let is_limited = |name: &str| {
        report.cluster_settings.get(name).map_or(report.settings.contains_key(name), |it| *it > 0)
    };
    if report.compacted < 0 && !is_limited("keep_revisions") && !is_limited("keep_minutes") {
        findings.push(Finding::new(
            FindingKind::NoCompaction,
            [],
            "the history is never compacted, so the store will reach its quota",
        ));
    }
    if !report.auth_enabled && report.replica.leader.is_some() {
        findings.push(Finding::new(
            FindingKind::AuthOff,
            [],
            "auth is off: whoever can connect can read and write all keys",
        ));
    }
    findings
}

fn of_accused(node: &ObservedNode, status: &ClusterStatus) -> Option<Finding> {
    let convicted = status.convicted.iter().find(|it| it.id == node.id);
    // The links show silence better. A node with a fault of its own suspects everyone.
    let suspicions = status.suspicions.iter().filter(|it| {
        it.id == node.id
            && it.by.len() > status.adversaries()
            && (it.what != Suspicion::SILENT || status.is_heard(node.id) && node.quarantine().is_none())
    });
    let suspected = suspicions.max_by_key(|it| it.by.len()).map(ToString::to_string);
    let observed = convicted.map(ToString::to_string).or(suspected);
    let is_certain = !node.is_honest() || status.is_convicted(node.id);
    let what =
        observed.or_else(|| is_certain.then(|| format!("node {} runs an injected attack", node.id)))?;
    Some(Finding::new(
        if is_certain { FindingKind::Byzantine } else { FindingKind::Suspected },
        [node.id],
        what,
    ))
}

fn missed_revocations(status: &ClusterStatus) -> Option<Finding> {
    let misses = |report: &&NodeStatus| {
        let own: BTreeSet<_> = report.revoked.iter().collect();
        let knows_more = |other: &&NodeStatus| {
            other.revoked_in_lists > report.revoked_in_lists
                || other.revoked.iter().any(|it| !own.contains(it))
        };
        status.reports().filter(knows_more).count() > status.adversaries()
    };
    let ids: Vec<NodeId> = status.reports().filter(misses).map(|report| report.id).collect();
    let what = (!ids.is_empty())
        .then(|| format!("revoked certificates are still accepted by {}", node_list(&ids)))?;
    Some(Finding::new(FindingKind::MissedRevocation, ids, what))
}

/// The settings that should be the same in all files, and are not. Each finding names the nodes with the rarer values.
fn differing_settings(status: &ClusterStatus) -> Vec<Finding> {
    let is_local = |name: &str| {
        ["log", "member.", "data_dir", "slow_", "record_"].iter().any(|it| name.starts_with(it))
            || [".ca", ".cert", ".key", ".crl", ".crls", ".revoked"].iter().any(|it| name.ends_with(it))
    };
    let names = status.reports().flat_map(|report| {
        report.settings.keys().filter(|name| !report.cluster_settings.contains_key(*name)).take(200)
    });
    let differs = |name: &String| {
        let mut values: Vec<_> = status.values_of(name).into_iter().collect();
        values.sort_by_key(|(_, ids)| ids.len());
        let what = joined(
            values.iter().map(|(value, ids)| format!("{} on {}", value.unwrap_or("not set"), node_list(ids))),
        );
        values.pop();
        (!values.is_empty()).then(|| {
            Finding::new(
                FindingKind::SettingsDiffer,
                values.into_iter().flat_map(|(_, ids)| ids),
                format!("{name} is {what}"),
            )
        })
    };
    names.filter(|name| !is_local(name)).collect::<BTreeSet<_>>().into_iter().filter_map(differs).collect()
}
