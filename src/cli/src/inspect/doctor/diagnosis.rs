//! [`Diagnosis`]: chooses the [`Remedy`] for each finding.

use std::cmp::Reverse;

use consensusctl_cluster::status::{Absence, Finding, FindingKind, LinkSymptom, NoAnswer};
use consensusctl_cluster::{ClusterStatus, DiskFault, NodeState, ObservedNode, Roster};
use consensusctl_core::NodeId;
use consensusctl_kv::DiskSpace;
use consensusctl_telemetry::{
    DialError, NodeStatus, ProblemKind, StorageFault, StorageFaultKind, TlsProblem,
};
use serde::Serialize;

use super::remedy::{Particulars, Remedy};
use super::site::{ClusterLayout, Site};

/// A problem that `doctor` has found, and what to do about it.
#[derive(Serialize)]
pub(super) struct Diagnosis {
    #[serde(flatten)]
    pub(super) finding: Finding,
    pub(super) fix: String,
}

impl Diagnosis {
    pub(super) fn new(finding: &Finding, remedy: Remedy, site: &Site, particulars: &Particulars<'_>) -> Self {
        Self { finding: finding.clone(), fix: remedy.fix(site, particulars).to_string() }
    }

    /// The diagnosis for a finding about a running cluster.
    pub(super) fn in_cluster(
        finding: &Finding,
        status: &ClusterStatus,
        roster: &Roster,
        site: &Site,
    ) -> Self {
        let has_failing_disk = roster.nodes.iter().any(|node| node.disk == DiskFault::Fail);
        let has_lost_data = !status.has_quorum_of_files() && !has_failing_disk;
        let remedy = if finding.kind() == FindingKind::NoQuorum && has_lost_data {
            for_lost_data(status)
        } else if matches!(finding, Finding::Byzantine { node, .. } if status.is_convicted(*node)) {
            // A conviction outlasts the attack.
            Remedy::Replace
        } else {
            for_injected_fault(finding, roster).unwrap_or_else(|| for_real_fault(finding, status))
        };
        Self::with_status(finding, remedy, status, site)
    }

    /// The diagnosis for a finding about the node of this host, whose files were not found to be damaged. Nothing is known
    /// about the other nodes.
    pub(super) fn on_own_host(finding: &Finding, status: &ClusterStatus, site: &Site) -> Self {
        let remedy = match finding.file().filter(|_| finding.is_fault_of_data()) {
            Some(file) => for_data_file(file),
            None => for_real_fault(finding, status),
        };
        let remedy = match remedy {
            Remedy::Recover => Remedy::RecoverIfQuorum,
            Remedy::Start => Remedy::Restart,
            other => other,
        };
        Self::with_status(finding, remedy, status, site)
    }

    pub(super) fn with_status(
        finding: &Finding,
        remedy: Remedy,
        status: &ClusterStatus,
        site: &Site,
    ) -> Self {
        let nodes = finding.nodes();
        let first_address = status.nodes.first().map_or("", |node| &node.address);
        let particulars = Particulars {
            node: nodes.first().copied(),
            address: nodes.last().and_then(|id| status.node(*id)).map_or("", |node| &node.address),
            path: finding.file().map(|fault| fault.file.as_str()),
            protocol: &status.protocol,
            quota_bytes: median_quota(status),
            layout: ClusterLayout { nodes: status.nodes.len(), first_address },
            longest_log: status.reports().max_by_key(|report| report.replica.last).map(|report| report.id),
            node_to_back_up: node_to_back_up(status),
        };
        Self::new(finding, remedy, site, &particulars)
    }
}

/// The remedy that ends an injected fault which can explain the finding.
fn for_injected_fault(finding: &Finding, roster: &Roster) -> Option<Remedy> {
    use FindingKind as Kind;
    let kind = finding.kind();
    let Some(node) = roster.nodes.iter().find(|node| finding.nodes().contains(&node.id)) else {
        return (kind == Kind::NoQuorum && !roster.healing().is_empty()).then_some(Remedy::HealAll);
    };
    let has_disk_fault = node.disk != DiskFault::Ok;
    let may_be_network_fault = matches!(
        kind,
        Kind::NodeIsolated
            | Kind::Partition
            | Kind::LinkCut
            | Kind::OneWayCut
            | Kind::LossyLink
            | Kind::SlowLink
            | Kind::SaturatedLink
            | Kind::NodeUnwell
    );
    Some(match kind {
        Kind::SlowDisk | Kind::StalledDisk | Kind::FullDisk | Kind::NodeUnwell if has_disk_fault => {
            Remedy::HealDisk
        }
        Kind::NodeDown if has_disk_fault => Remedy::HealAll,
        Kind::Storage if node.disk == DiskFault::Fail => Remedy::HealAll,
        Kind::NodeFrozen if node.state == NodeState::Paused => Remedy::Resume,
        Kind::Byzantine if node.attack.is_some() => Remedy::EndAttack,
        _ if may_be_network_fault && !roster.partition.is_healed() => Remedy::HealPartition,
        _ if may_be_network_fault && !roster.links.is_empty() => Remedy::HealLinks,
        _ => return None,
    })
}

/// The remedy for a finding that no injected fault explains.
fn for_real_fault(finding: &Finding, status: &ClusterStatus) -> Remedy {
    // Files in another format are intact, however many nodes have them.
    let is_intact = finding.file().is_some_and(|file| file.kind == StorageFaultKind::OtherFormat);
    if finding.is_fault_of_data() && !is_intact && !status.has_quorum_of_files() {
        return for_lost_data(status);
    }
    match finding {
        Finding::TooFewReports { cause, .. } => for_no_answer(cause, status),
        Finding::NoLeader { .. } | Finding::TooFewWriters { .. } => {
            let is_empty = |node: &ObservedNode| node.replica().is_some_and(|it| it.abstains && it.last == 0);
            let is_gone = |other: &Finding| {
                matches!(other, Finding::Absent { absence: Absence::HostSilent { .. }, .. })
            };
            if status.nodes.iter().all(is_empty) {
                Remedy::Initialize
            } else if status.has_too_few_intact_voters() {
                Remedy::RescueDisks
            } else if status.findings.iter().any(is_gone) {
                Remedy::RegainQuorumOrSalvage
            } else {
                Remedy::RegainQuorum
            }
        }
        Finding::Absent { node, .. }
            if status.node(*node).is_some_and(|it| it.state == NodeState::Failed) =>
        {
            Remedy::CorrectAndStart
        }
        Finding::Absent { absence, .. } => for_absence(absence, status),
        Finding::Reported { problem, file, .. } => for_problem(problem.kind, file.as_ref(), status),
        Finding::UnusableFile { file, .. } => for_data_file(file),
        Finding::UnusableMarker { file, .. } => for_marker(file),
        Finding::ForeignData { .. } => Remedy::UseOwnConfiguration,
        Finding::Byzantine { .. } => Remedy::Replace,
        Finding::Suspected { .. } => Remedy::LookForEvidence,
        Finding::Isolated { refusal: Some(DialError::Tls(problem)), .. }
        | Finding::Untrusted { problem, .. } => for_tls(problem),
        Finding::Isolated { refusal: Some(_), .. } => Remedy::ResolveRefusal,
        Finding::Isolated { refusal: None, .. } | Finding::Partition { .. } => Remedy::CheckFirewalls,
        Finding::FaultyLinks { first, .. } => match first.symptom {
            LinkSymptom::Cut | LinkSymptom::OneWayCut => Remedy::CheckFirewalls,
            LinkSymptom::Lossy(_) | LinkSymptom::Flapping(_) => Remedy::TracePath,
            LinkSymptom::Slow(..) => Remedy::AllowForDistance,
            LinkSymptom::Saturated => Remedy::AddBandwidth,
        },
        Finding::Congested { .. } => Remedy::AddBandwidth,
        Finding::UnstableLeader { .. } => Remedy::StabilizeLeader,
        Finding::ClientPortClosed { .. } => Remedy::OpenClientPort,
        Finding::Unwell { node, .. } if status.node(*node).is_some_and(ObservedNode::needs_key) => {
            Remedy::Recover
        }
        Finding::Unwell { node, .. } if has_saturated_link(*node, status) => Remedy::AddBandwidth,
        Finding::Unwell { .. } => Remedy::ReadLog,
        Finding::MissedRevocation { .. } => for_outdated_certificates(status),
        Finding::OwnCertificateDue { .. } => Remedy::RenewOwnCertificate,
        Finding::QuotaNear { .. } => Remedy::RaiseQuota,
        Finding::LowSpace { .. } | Finding::NoRoomForCopy { .. } => Remedy::FreeSpace,
        Finding::ClockSkew { .. } => Remedy::SynchronizeClock,
        Finding::SettingsDiffer { .. } => Remedy::CorrectSetting,
        Finding::OpenPeerPort { .. } => Remedy::CertifyPeers,
        Finding::NoCompaction => Remedy::EnableCompaction,
        Finding::AuthOff => Remedy::EnableAuth,
    }
}

fn for_absence(absence: &Absence, status: &ClusterStatus) -> Remedy {
    match absence {
        Absence::Exited { .. } | Absence::PortClosed { .. } => Remedy::Start,
        Absence::CrashLoop { .. } => Remedy::FindCauseAndStart,
        Absence::Paused => Remedy::Restart,
        Absence::Frozen => Remedy::RestartUnlessStarved,
        Absence::RefusesConnections { .. } => Remedy::CheckListener,
        Absence::OnlySmallPacketsPass => Remedy::CheckPacketSize,
        Absence::Overloaded { .. } => Remedy::AddBandwidth,
        Absence::OnlyHeartbeatsArrive { .. } | Absence::OnlyPacketsArrive | Absence::HostSilent { .. } => {
            Remedy::CheckFirewalls
        }
        Absence::Untrusted { problem, .. } => for_tls(problem),
        Absence::Denied(cause) => for_no_answer(cause, status),
        Absence::OnlyPeersReach { .. } => for_access(None, status),
    }
}

fn for_problem(problem: ProblemKind, file: Option<&StorageFault>, status: &ClusterStatus) -> Remedy {
    match problem {
        ProblemKind::PeerLost(_) => Remedy::CheckFirewalls,
        ProblemKind::SlowLink(_) => Remedy::AllowForDistance,
        ProblemKind::LossyLink(_) => Remedy::TracePath,
        ProblemKind::ClockSkew(_) => Remedy::SynchronizeClock,
        ProblemKind::SlowDisk => Remedy::UseFasterDisk,
        ProblemKind::StalledDisk | ProblemKind::DiskStalls => Remedy::RepairDisk,
        ProblemKind::SlowRequests => Remedy::ReduceLoad,
        ProblemKind::FullDisk => Remedy::FreeSpace,
        ProblemKind::Quarantined => file.map_or(Remedy::Recover, for_data_file),
        ProblemKind::UnwritableMarker => Remedy::MakeMarkerWritable,
        ProblemKind::QuotaReached if status.reports().any(is_short_of_space) => Remedy::FreeSpaceAndDisarm,
        ProblemKind::QuotaReached if status.reports().any(NodeStatus::is_near_quota) => {
            Remedy::RaiseQuotaAndDisarm
        }
        ProblemKind::QuotaReached => Remedy::Disarm,
        ProblemKind::DataDiffers => Remedy::SaveLostWrites,
        ProblemKind::Corrupt => Remedy::RecoverAndDisarm,
        ProblemKind::CertificateDue | ProblemKind::UnusableFiles => for_outdated_certificates(status),
        ProblemKind::OutdatedFile => Remedy::CorrectSetting,
        ProblemKind::NearLimit(limit) => Remedy::RaiseLimit(limit.row().remedy),
        ProblemKind::OutdatedAddress => Remedy::MoveMember,
        ProblemKind::CrashLoop | ProblemKind::Crashed => Remedy::FindCauseOfCrash,
        ProblemKind::Starved | ProblemKind::SchedulingGaps => Remedy::GiveProcessorTime,
        ProblemKind::StalledStreams => Remedy::CheckClient,
        ProblemKind::LoopbackOnly => Remedy::ListenEverywhere,
    }
}

/// Chooses the remedy for a status request that has failed because of `cause`.
fn for_no_answer(cause: &NoAnswer, status: &ClusterStatus) -> Remedy {
    if cause.is_wrong_node { Remedy::CheckAddresses } else { for_access(cause.tls.as_ref(), status) }
}

/// Chooses the remedy for a failure to read the status of nodes that may well be healthy. `tls` is the TLS error, if
/// there was one.
fn for_access(tls: Option<&TlsProblem>, status: &ClusterStatus) -> Remedy {
    match tls {
        None | Some(TlsProblem::UnknownCa | TlsProblem::OwnRejected | TlsProblem::OwnRevoked)
            if has_external_ca(status) =>
        {
            Remedy::CheckAccess
        }
        None | Some(TlsProblem::OwnRejected | TlsProblem::OwnRevoked) => Remedy::UseOperatorCertificate,
        Some(TlsProblem::UnknownCa) => Remedy::UseClusterCa,
        Some(problem) => for_tls(problem),
    }
}

/// The remedy if TLS handshakes with a node fail.
fn for_tls(problem: &TlsProblem) -> Remedy {
    match problem {
        TlsProblem::Expired
        | TlsProblem::CaExpired
        | TlsProblem::OwnExpired
        | TlsProblem::InvalidCertificate { .. } => Remedy::RenewExpiredCertificates,
        TlsProblem::UnknownCa
        | TlsProblem::Revoked
        | TlsProblem::UnauthorizedIssuer
        | TlsProblem::OwnRejected
        | TlsProblem::OwnRevoked => Remedy::ReissueCertificates,
        TlsProblem::OtherSubject { .. }
        | TlsProblem::WrongName
        | TlsProblem::Plaintext
        | TlsProblem::Protocol { .. }
        | TlsProblem::Unknown => Remedy::CheckAddresses,
    }
}

/// Returns the remedy for a faulty file in a node's data directory, assuming that a quorum of nodes still has intact
/// files.
pub(super) fn for_data_file(fault: &StorageFault) -> Remedy {
    match fault.kind {
        StorageFaultKind::Missing | StorageFaultKind::Damaged => Remedy::Recover,
        StorageFaultKind::Foreign => Remedy::ReturnFiles,
        StorageFaultKind::OtherFormat => Remedy::UseMatchingVersion,
        StorageFaultKind::Io => Remedy::RestoreFileAccess,
    }
}

/// Returns the remedy for a node that cannot start because of a `fault` in its rollback marker file.
pub(super) fn for_marker(fault: &StorageFault) -> Remedy {
    match fault.kind {
        StorageFaultKind::Missing => Remedy::Restart,
        StorageFaultKind::Damaged | StorageFaultKind::OtherFormat => Remedy::RemoveMarker,
        StorageFaultKind::Foreign => Remedy::ReturnMarker,
        StorageFaultKind::Io => Remedy::RestoreFileAccess,
    }
}

/// Chooses a remedy for a cluster in which too few nodes have intact files.
///
/// The data is rescued from a node's memory if possible, and otherwise from the disks.
fn for_lost_data(status: &ClusterStatus) -> Remedy {
    let mut faults = status.findings.iter().filter_map(Finding::file);
    match node_to_back_up(status) {
        None => Remedy::RescueDisks,
        Some(_) if faults.all(|fault| fault.kind == StorageFaultKind::Io) => Remedy::SaveMemoryAndRepairDisks,
        Some(_) => Remedy::RescueMemory,
    }
}

/// The remedy that gives a running node new certificates and revocations.
fn for_outdated_certificates(status: &ClusterStatus) -> Remedy {
    if has_external_ca(status) { Remedy::ReplacePkiFiles } else { Remedy::RenewCertificates }
}

fn has_saturated_link(node: NodeId, status: &ClusterStatus) -> bool {
    status.findings.iter().any(|it| it.kind() == FindingKind::SaturatedLink && it.nodes().contains(&node))
}

fn has_external_ca(status: &ClusterStatus) -> bool {
    status.reports().any(|report| report.settings.contains_key("pki.members.ca"))
}

/// The node whose in-memory state should be saved as a backup, if any. A node that is quarantined after a storage fault
/// may hold writes in memory that are no longer on any disk.
fn node_to_back_up(status: &ClusterStatus) -> Option<NodeId> {
    status.reports().find(|report| report.quarantine.is_some())?;
    let mut reports: Vec<_> = status.reports().collect();
    reports.sort_by_key(|report| Reverse(report.replica.applied));
    // Under BFT, f + 1 replicas have executed each acknowledged write, and f may exaggerate.
    reports.get(status.adversaries()).or(reports.first()).map(|report| report.id)
}

/// The median of the quotas that the nodes report, in bytes. The median resists false reports by Byzantine replicas. If
/// a node's store exceeds its quota, the store's size is used instead.
fn median_quota(status: &ClusterStatus) -> u64 {
    let mut quotas: Vec<u64> = status.reports().map(|it| it.quota_bytes.max(it.store_bytes)).collect();
    quotas.sort_unstable();
    quotas.get(quotas.len() / 2).copied().unwrap_or_default()
}

/// Whether a node's disk may be the reason for the alarm `NOSPACE`.
fn is_short_of_space(report: &NodeStatus) -> bool {
    let space = report.measurements.disk.free_bytes.map(|available| DiskSpace { available, total: u64::MAX });
    space.is_some_and(|space| space.is_tight(report.store_bytes))
}

#[cfg(test)]
mod tests {
    use consensusctl_cluster::status::samples::{assessed, node};
    use consensusctl_cluster::{Partition, WrongNode};
    use consensusctl_protocols::raft;

    use super::*;

    #[test]
    fn an_answer_from_the_wrong_node_points_to_the_addresses() {
        let status = assessed(raft(), (1..=3).map(|id| node(id, Some(1))).collect(), Partition::default());
        let cause = NoAnswer::from(WrongNode::OtherMember(NodeId(3)));
        let absent = Finding::Absent { node: NodeId(2), absence: Absence::Denied(cause.clone()) };
        for finding in [absent, Finding::TooFewReports { silent: 2, voters: 3, cause }] {
            assert_eq!(for_real_fault(&finding, &status), Remedy::CheckAddresses);
        }
    }
}
