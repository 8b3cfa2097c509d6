//! What to do about each kind of finding. A fix ends with a command, which can be pasted.

use consensusctl_cluster::status::{Finding, FindingKind as Kind};
use consensusctl_cluster::{Cluster, ClusterStatus, DiskFault, NodeState, ObservedNode, Roster};
use consensusctl_kv::DiskSpace;
use consensusctl_telemetry::NodeStatus;

use super::storage;

pub(super) fn of(finding: &Finding, status: &ClusterStatus, roster: &Roster, cluster: &Cluster) -> String {
    let has_failing_disk = roster.nodes.iter().any(|node| node.disk == DiskFault::Fail);
    if finding.kind == Kind::NoQuorum && !status.has_quorum_of_files() && !has_failing_disk {
        return storage::rescue(status, cluster);
    }
    undo(finding, roster).map_or_else(|| repair(finding, status, cluster), |words| cluster.command(words))
}

/// The subcommand that ends an injected fault which can explain the finding.
fn undo(finding: &Finding, roster: &Roster) -> Option<String> {
    let Some(node) = roster.nodes.iter().find(|node| finding.nodes.contains(&node.id)) else {
        return (finding.kind == Kind::NoQuorum && !roster.healing().is_empty()).then(|| "heal".to_owned());
    };
    let id = node.id;
    let has_disk_fault = node.disk != DiskFault::Ok;
    let is_of_links = matches!(
        finding.kind,
        Kind::NodeIsolated
            | Kind::Partition
            | Kind::LinkCut
            | Kind::OneWayCut
            | Kind::LossyLink
            | Kind::SlowLink
            | Kind::NodeUnwell
    );
    Some(match finding.kind {
        Kind::SlowDisk | Kind::StalledDisk | Kind::FullDisk | Kind::NodeUnwell if has_disk_fault => {
            format!("disk {id} --heal")
        }
        Kind::NodeDown if has_disk_fault => "heal".to_owned(),
        Kind::Storage if node.disk == DiskFault::Fail => "heal".to_owned(),
        Kind::NodeFrozen if node.state == NodeState::Paused => format!("resume {id}"),
        Kind::Byzantine if node.attack.is_some() => format!("byzantine clear {id}"),
        _ if is_of_links && !roster.partition.is_healed() => "partition heal".to_owned(),
        _ if is_of_links && !roster.links.is_empty() => "link heal".to_owned(),
        _ => return None,
    })
}

#[expect(clippy::too_many_lines, reason = "one arm for each kind")]
fn repair(finding: &Finding, status: &ClusterStatus, cluster: &Cluster) -> String {
    let run = |words: &str| cluster.command(words);
    let is_local = cluster.local_dir().is_some();
    let id = finding.nodes.first().copied().unwrap_or_default();
    let node = status.node(id);
    let restart = if is_local {
        run(&format!("cluster restart {id}"))
    } else {
        format!("on the host of node {id}: systemctl restart consensusctl@{id}")
    };
    let address = finding.nodes.last().and_then(|id| status.node(*id)).map_or("", |node| &node.address);
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let trace = format!(
        "trace the path from the other end: mtr --tcp --port {port} {}",
        host.trim_matches(['[', ']'])
    );
    let timeouts = format!("raise the timeouts in [{}] to ten times as long", status.protocol);
    let has_pki = status.reports().any(|it| it.settings.contains_key("pki.members.ca"));
    let best = status
        .reports()
        .max_by_key(|it| it.replica.last)
        .map(|it| format!(" (of those that answer, node {} has the most data)", it.id))
        .unwrap_or_default();
    let is_empty = |node: &ObservedNode| node.replica().is_some_and(|it| it.abstains && it.last == 0);
    let raise = format!(
        "delete keys and compact, or if the nodes have the memory: {}",
        run(&format!("config set quota_bytes {}MiB", (median_quota(status) >> 20).max(1) * 2))
    );
    let certify = format!(
        "check the clocks; or issue new certificates, and copy them to the hosts. With the cluster's own CA: {}",
        run("keys renew")
    );
    match finding.kind {
        Kind::NodeUntrusted => certify,
        Kind::Unknown if finding.what.to_lowercase().contains("expired") => certify,
        Kind::Unknown | Kind::NodeUnobserved => format!(
            "check the network from here to the nodes, and use the operator's certificate: {}",
            run(if has_pki { "status" } else { "status --cert keys/operator.pem" })
        ),
        Kind::NoQuorum if status.nodes.iter().all(is_empty) => {
            "no node has data: stop them and empty their directories; then restore a backup, \
             or for a new cluster, run on each host: consensusctl node init"
                .to_owned()
        }
        Kind::NoQuorum => format!(
            "fix the other findings; if too many disks are lost for good, and not just out of reach{best}: {}",
            run(if is_local { "cluster recover" } else { "cluster recover --data-dir DIR" })
        ),
        Kind::DataDiffers => format!(
            "compare the nodes' data, run `member recover` for those that are wrong, and then: {}",
            run("kv alarm disarm")
        ),
        Kind::QuotaReached if status.reports().any(is_short_of_space) => format!(
            "the disks are nearly full, so free space on them, or delete keys and run `kv compact`; then: {}",
            run("kv alarm disarm --node 0")
        ),
        Kind::QuotaReached if !status.reports().any(NodeStatus::is_near_quota) => format!(
            "unless writes are as large as the room that is left: {}",
            run("kv alarm disarm --node 0")
        ),
        Kind::QuotaReached => format!("{raise} && {}", run("kv alarm disarm --node 0")),
        Kind::QuotaNear => raise,
        Kind::Corrupt => format!(
            "{} && {}",
            run(&format!("member recover {id}")),
            run(&format!("kv alarm disarm --node {id}"))
        ),
        Kind::Storage => storage::fix(id, finding, status, cluster, &restart),
        Kind::RollbackMarker => format!(
            "let node {id} write a file of its own there, which it then does by itself; check with: {}",
            run("doctor")
        ),
        Kind::Byzantine => format!(
            "check the proof with `evidence list`, and then: {}",
            run(&format!("member replace {id}{}", if is_local { "" } else { " HOST:PORT" }))
        ),
        Kind::Suspected => format!(
            "a slow node can look the same; if it persists, replace the node. Look for proof with: {}",
            run("evidence list")
        ),
        Kind::NodeDown if !is_local => {
            format!("if it fails to start, `doctor --data-dir DIR` examines its files; {restart}")
        }
        Kind::NodeDown | Kind::NodeFrozen => restart,
        Kind::NodeIsolated | Kind::Partition | Kind::LinkCut | Kind::OneWayCut => {
            format!("check the firewalls, routes and any refused links in `status`; {trace}")
        }
        Kind::LossyLink => trace,
        Kind::SlowLink => format!("if the distance explains it, {timeouts}; otherwise, {trace}"),
        Kind::FullDisk | Kind::LowSpace => {
            format!(
                "free some space on the host of node {id}, which then continues by itself; see: df -h; df -i"
            )
        }
        Kind::StalledDisk => {
            format!("repair or replace the disk on the host of node {id}; see: dmesg --level=err,warn")
        }
        Kind::SlowDisk => format!(
            "give node {id} a faster disk of its own, or {timeouts}; see what else uses it: iostat -x 1"
        ),
        Kind::NodeUnwell if node.is_some_and(ObservedNode::needs_key) => run(&format!("member recover {id}")),
        Kind::NodeUnwell if is_local => {
            format!("if it does not catch up by itself, read its log: {}", run(&format!("logs {id}")))
        }
        Kind::NodeUnwell => {
            format!("if it does not catch up by itself, read its log: journalctl -u consensusctl@{id}")
        }
        Kind::ClientPort => format!(
            "unless this host is not meant to reach it, check the firewalls, and `client_listen` in: {}",
            run("config show")
        ),
        Kind::Certificate if node.is_none() => {
            format!("get a new one from your CA; with the cluster's own: {}", run("keys renew"))
        }
        Kind::Certificate | Kind::MissedRevocation if has_pki => {
            format!("replace the files in [pki] on the host of node {id}, which reads them by itself")
        }
        Kind::Certificate | Kind::MissedRevocation => run("keys renew"),
        Kind::ClockSkew => format!("on the host of node {id}: timedatectl set-ntp true"),
        Kind::SettingsDiffer if finding.what.contains("its address is") => format!(
            "correct the file, or if the node has moved: {}",
            run(&format!("member move {id} {address}"))
        ),
        Kind::SettingsDiffer => format!(
            "correct the setting in the file of node {id}, or remove it if the cluster has it; then {restart}"
        ),
        Kind::NoCompaction => {
            format!("unless a client compacts, as Kubernetes does: {}", run("config set keep_minutes 5"))
        }
        Kind::AuthOff => format!("{} && {}", run("user add root"), run("auth enable")),
    }
}

/// The median of the nodes' quotas, because a few replicas may lie. A store that exceeds its quota counts with its
/// size.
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
