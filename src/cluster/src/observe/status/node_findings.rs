//! Derives the [`Finding`]s about nodes, the store and the settings. `network` derives the findings about links.
//!
//! Findings follow from what the nodes [measure](NodeStatus::problems), so a real fault looks like an injected one. Under BFT,
//! one node's word counts only against itself and its own links; all else takes f + 1.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{NodeId, Suspicion};
use consensusctl_telemetry::{DialError, Latency, NodeStatus, Problem, ProblemKind, Recent, TlsProblem};

use super::finding::{Absence, Finding, FindingKind, LinkSymptom, Severity};
use super::no_answer::Silence;
use super::types::{ClusterStatus, ObservedNode};
use crate::NodeState;

/// How many recent changes of the leader are not reported. One failure or a rolling restart can cause a few changes.
const MAX_LEADER_CHANGES: u64 = 5;

/// Returns the problems that `status` reveals in individual nodes, in the store and in the nodes' settings.
pub(super) fn of(status: &ClusterStatus) -> Vec<Finding> {
    let silent = status.nodes.iter().filter(|node| !node.reachable && node.is_member());
    let mut findings: Vec<_> =
        silent.map(|node| Finding::Absent { node: node.id, absence: absence_of(node, status) }).collect();
    let mut shared: BTreeMap<FindingKind, Vec<Finding>> = BTreeMap::new();
    for report in status.reports() {
        // A node that is behind, or has not replayed its log yet, may have an alarm that is over.
        let is_current = status.node(report.id).is_some_and(|node| node.behind == Some(0))
            && (status.leader.is_some() || report.replica.applied >= report.replica.last);
        for finding in of_report(report) {
            if !finding.nodes().is_empty() {
                findings.push(finding);
            } else if is_current {
                shared.entry(finding.kind()).or_default().push(finding);
            }
        }
    }
    findings.extend(shared.into_values().filter_map(|all| all.into_iter().nth(status.adversaries())));
    findings.extend(
        status.nodes.iter().filter(|node| node.is_member()).filter_map(|node| of_accused(node, status)),
    );
    findings.extend(unstable_leader(status));
    findings.extend(missed_revocations(status));
    findings.extend(differing_settings(status));
    findings
}

/// The findings about node `id`, for a caller whom no other node tells its status. They include the problems of the node's
/// links as the node itself sees them.
pub fn findings_of_one_node(status: &ClusterStatus, id: NodeId) -> Vec<Finding> {
    let Some(node) = status.node(id) else { return Vec::new() };
    let Some(report) = &node.report else {
        return vec![Finding::Absent { node: id, absence: absence_of(node, status) }];
    };
    let mut findings = of_report(report);
    if findings.iter().all(|finding| finding.kind() != FindingKind::LoopbackOnly) {
        // Only silence points to the network. The replica itself says why it is turned away.
        let mut problems = report.problems();
        for link in &report.measurements.links {
            let is_closed = link.dial_error == Some(DialError::PortClosed);
            if is_closed || link.is_turned_away() {
                problems.retain(|problem| problem.kind != ProblemKind::PeerLost(link.peer));
            }
            if let Some(peer) = status.node(link.peer).filter(|_| is_closed && !link.is_heard()) {
                let absence = Absence::PortClosed { address: peer.address.clone() };
                findings.push(Finding::Absent { node: peer.id, absence });
            }
        }
        let of_links = problems.into_iter().filter(|problem| is_about_link(problem.kind));
        findings.extend(of_links.map(|problem| Finding::Reported { node: Some(id), problem, file: None }));
    }
    let is_cause = |it: &Finding| it.severity() <= Severity::Fault && it.kind() != FindingKind::NodeDown;
    if !report.replica.why.is_empty() && !findings.iter().any(is_cause) {
        findings.push(Finding::Unwell { node: id, reasons: report.replica.why.clone() });
    }
    Finding::sort(&mut findings);
    findings
}

/// Removes the findings that a cause at one node explains. A lack of processor time becomes a fault if it explains one.
pub(super) fn prefer_causes_at_nodes(status: &ClusterStatus, findings: &mut Vec<Finding>) {
    for report in status.reports().filter(|report| report.recent.is_short_of_processor()) {
        let mut faults = findings.iter().filter(|it| it.severity() == Severity::Fault);
        let does_harm = faults.any(|it| it.is_symptom_at(report.id) || it.is_delay_of_disk_at(report.id));
        for finding in findings.iter_mut().filter(|_| does_harm) {
            if let Finding::Reported { node, problem, .. } = finding
                && (*node, problem.kind) == (Some(report.id), ProblemKind::SchedulingGaps)
            {
                problem.kind = ProblemKind::Starved;
            }
        }
    }
    let congested: Vec<NodeId> = status
        .reports()
        .map(|report| report.id)
        .filter(|node| is_congested(*node, status, findings))
        .collect();
    findings.extend(congested.into_iter().map(|node| Finding::Congested { node }));
    let is_cause = |finding: &&Finding| {
        matches!(finding.kind(), FindingKind::CrashLoop | FindingKind::Starved | FindingKind::LoopbackOnly)
            || matches!(finding, Finding::Congested { .. })
    };
    let nodes: Vec<NodeId> = findings.iter().filter(is_cause).flat_map(Finding::nodes).collect();
    findings.retain(|finding| !nodes.iter().any(|node| finding.is_symptom_at(*node)));
    let starved = findings.iter().filter(|finding| finding.kind() == FindingKind::Starved);
    let starved: Vec<NodeId> = starved.flat_map(Finding::nodes).collect();
    findings.retain(|finding| !starved.iter().any(|node| finding.is_delay_of_disk_at(*node)));
    // Any fault can make requests slow.
    if findings.iter().any(|finding| finding.severity() <= Severity::Fault) {
        findings.retain(|finding| finding.kind() != FindingKind::SlowRequests);
    }
}

/// Whether more links to `node` are saturated than liars could pretend, while several of its links seem cut.
fn is_congested(node: NodeId, status: &ClusterStatus, findings: &[Finding]) -> bool {
    let links = findings.iter().flat_map(Finding::links).filter(|link| [link.from, link.to].contains(&node));
    let cuts = links.clone().filter(|link| matches!(link.symptom, LinkSymptom::Cut | LinkSymptom::OneWayCut));
    let saturated = links.filter(|link| link.to == node && link.symptom == LinkSymptom::Saturated);
    cuts.count() > 1 && saturated.count() > status.adversaries()
}

/// Determines why `node` did not answer a status request, using what the other nodes report about it.
fn absence_of(node: &ObservedNode, status: &ClusterStatus) -> Absence {
    let address = node.address.clone();
    let is_heard = status.is_heard(node.id);
    let is_deaf = status.links_show(node.id, |link| link.is_heard() && link.is_deaf);
    let mut links = status.reports().flat_map(|report| &report.measurements.links);
    let packets_arrive = links.any(|link| link.peer == node.id && link.packets_arrive);
    match node.state {
        NodeState::Stopped | NodeState::Failed => {
            return Absence::Exited { reason: node.why.first().cloned().unwrap_or_default() };
        }
        NodeState::Paused => return Absence::Paused,
        _ => {}
    }
    if let Some(denial) = node.no_answer.as_ref().filter(|it| it.silence == Silence::Denied) {
        // If the peers accept the node, the caller's own files are more likely to be wrong. But links that are open
        // outlast the end of a certificate.
        let is_fault_of_node = |problem: &TlsProblem| match problem {
            TlsProblem::Expired | TlsProblem::CaExpired => true,
            TlsProblem::OwnRejected | TlsProblem::OwnExpired | TlsProblem::OwnRevoked => false,
            _ => problem.is_about_certificate() && !is_heard,
        };
        return match denial.tls.clone().filter(is_fault_of_node) {
            Some(problem) => Absence::Untrusted { address, problem },
            None => Absence::Denied(denial.clone()),
        };
    }
    match node.silence() {
        Some(Silence::Closed) if is_deaf => Absence::RefusesConnections { address },
        Some(Silence::Frozen | Silence::Unreachable)
            if let Some(round_trip) = long_round_trip(node.id, status) =>
        {
            Absence::Overloaded { round_trip }
        }
        Some(Silence::Unreachable) if is_deaf => Absence::OnlyHeartbeatsArrive { address },
        Some(Silence::Closed) if !status.is_only_unobserved(node) => {
            let seen = status.reports().map(|report| report.recent.peer_restarts.get(&node.id).copied());
            match super::vouched(status.adversaries(), seen).flatten() {
                Some(starts @ Recent::CRASH_LOOP..) => Absence::CrashLoop { starts },
                _ => Absence::PortClosed { address },
            }
        }
        Some(Silence::Frozen) if is_heard => Absence::OnlySmallPacketsPass,
        _ if is_heard => Absence::OnlyPeersReach { address },
        Some(Silence::Frozen) => Absence::Frozen,
        _ if packets_arrive => Absence::OnlyPacketsArrive,
        _ => Absence::HostSilent { address },
    }
}

/// The time of a round trip to `node`, if more peers than can lie find that time longer than their protocol's timeout.
fn long_round_trip(node: NodeId, status: &ClusterStatus) -> Option<Latency> {
    let measured = |report: &NodeStatus| {
        let round_trip =
            report.measurements.links.iter().find(|link| link.peer == node && link.is_heard())?.round_trip?;
        Some(round_trip.median_us).filter(|median_us| median_us / 1000 > report.measurements.timeout_ms)
    };
    let median_us = super::vouched(status.adversaries(), status.reports().map(measured))??;
    Some(Latency { median_us, ..Latency::default() })
}

const fn is_about_link(problem: ProblemKind) -> bool {
    matches!(
        problem,
        ProblemKind::PeerLost(_)
            | ProblemKind::SlowLink(_)
            | ProblemKind::LossyLink(_)
            | ProblemKind::ClockSkew(_)
    )
}

/// Converts a problem in a node's report to a finding. Returns `None` for link problems, which are judged from the
/// reports of both ends.
fn of_problem(problem: Problem, report: &NodeStatus) -> Option<Finding> {
    let node = match problem.kind {
        kind if is_about_link(kind) => return None,
        ProblemKind::QuotaReached | ProblemKind::DataDiffers => None,
        ProblemKind::NearLimit(limit) if limit.is_of_store() => None,
        _ => Some(report.id),
    };
    let file = match problem.kind {
        ProblemKind::Quarantined => report.quarantine.clone(),
        ProblemKind::UnwritableMarker => report.marker_fault.clone(),
        _ => None,
    };
    Some(Finding::Reported { node, problem, file })
}

/// Returns the problems that one node's status report reveals about that node or the whole cluster.
fn of_report(report: &NodeStatus) -> Vec<Finding> {
    let node = report.id;
    let mut findings: Vec<_> =
        report.problems().into_iter().filter_map(|problem| of_problem(problem, report)).collect();
    if !report.closed_client_addresses.is_empty() {
        let addresses = report.closed_client_addresses.clone();
        findings.push(Finding::ClientPortClosed { node, addresses, sockets: report.sockets.clients.clone() });
    }
    if report.peer_port_is_open {
        findings.push(Finding::OpenPeerPort { node });
    }
    let used_bytes = report.store_bytes;
    let disk = report.measurements.disk;
    if report.is_near_quota() && report.alarms.is_empty() {
        findings.push(Finding::QuotaNear { used_bytes, quota_bytes: report.quota_bytes });
    }
    if let Some(free_bytes) = disk.free_bytes.filter(|free| free / 2 < used_bytes && !disk.lacks_space) {
        findings.push(Finding::LowSpace { node, free_bytes });
    }
    let is_limited = |name: &str| {
        report.cluster_settings.get(name).map_or(report.settings.contains_key(name), |it| *it > 0)
    };
    if report.compacted < 0 && !is_limited("keep_revisions") && !is_limited("keep_minutes") {
        findings.push(Finding::NoCompaction);
    }
    if !report.auth_enabled && report.replica.leader.is_some() {
        findings.push(Finding::AuthOff);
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
    let accusation = convicted.map(ToString::to_string).or(suspected);
    if !node.is_honest() || status.is_convicted(node.id) {
        return Some(Finding::Byzantine { node: node.id, accusation });
    }
    Some(Finding::Suspected { node: node.id, accusation: accusation? })
}

fn unstable_leader(status: &ClusterStatus) -> Option<Finding> {
    let counts = status.reports().map(|report| report.measurements.recent_leader_changes);
    let changes = super::vouched(status.adversaries(), counts)?;
    (changes > MAX_LEADER_CHANGES).then_some(Finding::UnstableLeader { changes })
}

fn missed_revocations(status: &ClusterStatus) -> Option<Finding> {
    let misses = |report: &&NodeStatus| {
        let own: BTreeSet<_> = report.revoked.iter().collect();
        let knows_more = |other: &&NodeStatus| {
            other.revoked_in_lists > report.revoked_in_lists
                || other.revoked.iter().any(|it| !own.contains(it))
        };
        !report.shares_revocations && status.reports().filter(knows_more).count() > status.adversaries()
    };
    let nodes: Vec<NodeId> = status.reports().filter(misses).map(|report| report.id).collect();
    (!nodes.is_empty()).then_some(Finding::MissedRevocation { nodes })
}

/// Returns a finding for each setting that should be the same in all nodes' configuration files, but differs.
///
/// A finding lists each value with the nodes that use it, rarest value first.
fn differing_settings(status: &ClusterStatus) -> Vec<Finding> {
    let is_local = |name: &str| {
        ["log", "member.", "data_dir", "slow_", "record_"].iter().any(|it| name.starts_with(it))
            || [".ca", ".cert", ".key", ".crl", ".crls", ".revoked"].iter().any(|it| name.ends_with(it))
    };
    let names = status.reports().flat_map(|report| {
        report.settings.keys().filter(|name| !report.cluster_settings.contains_key(*name)).take(200)
    });
    let differs = |name: &String| {
        let mut values: Vec<_> =
            status.values_of(name).into_iter().map(|(value, ids)| (value.map(str::to_owned), ids)).collect();
        values.sort_by_key(|(_, ids)| ids.len());
        (values.len() > 1).then(|| Finding::SettingsDiffer { name: name.clone(), values })
    };
    names.filter(|name| !is_local(name)).collect::<BTreeSet<_>>().into_iter().filter_map(differs).collect()
}
