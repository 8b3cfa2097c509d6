//! The findings about the data directory of a stopped node.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::{Finding, FindingKind};
use consensusctl_core::text::shell_path;
use consensusctl_node::{Clock, free_bytes, storage_fault};
use consensusctl_server::registry;
use consensusctl_telemetry::{DiskReport, Latency, Measurements, NodeStatus, ProblemKind};
use consensusctl_wal::{DirectoryReport, RealDisk, bytes_on_disk, holds_data, in_use, verify};

use super::Diagnosis;
use crate::{CliError, CliResult};

/// Checks the files and tests the disk, against the settings in `file`, or else the defaults.
pub(super) fn examine(dir: &Path, file: Option<&Path>) -> CliResult<(Vec<Diagnosis>, DirectoryReport)> {
    if !dir.is_dir() || !holds_data(&RealDisk, dir) {
        return Err(CliError::usage(format!("{} is not the data directory of a node", dir.display())));
    }
    if in_use(&RealDisk, dir)? {
        return Err(CliError::failed(format!("{} is in use by a running node", dir.display()))
            .hint("leave out --data-dir to examine its cluster"));
    }
    let report = verify(&RealDisk, dir)?;
    let identity = report.identity.as_ref();
    let quoted = shell_path(dir);
    let entry =
        identity.and_then(|it| registry::find(&it.protocol)).unwrap_or_else(registry::default_protocol);
    let config = file.map_or_else(|| Ok(ClusterConfig::defaults(entry)), ClusterConfig::load)?;
    let id = identity.map(|it| it.node);
    let recover = format!(
        "if the other nodes are too few for a quorum, use `cluster recover`; otherwise, while they run: \
         consensusctl member recover {} --config {}",
        id.map_or("ID".to_owned(), |id| id.to_string()),
        file.map_or("FILE".to_owned(), shell_path)
    );
    let faults = report.problems.iter().filter_map(storage_fault);
    let mut found: Vec<_> = faults
        .map(|fault| Diagnosis { finding: Finding::of_file(id, fault), fix: recover.clone() })
        .collect();
    let mut find = |kind, what: String, fix: String| {
        found.push(Diagnosis { finding: Finding::new(kind, id, what), fix });
    };
    if file.is_some() && identity.is_some_and(|it| it.cluster_id != config.cluster_id) {
        find(
            FindingKind::NodeUnwell,
            "the data belongs to a cluster with another id".to_owned(),
            "use the configuration of that cluster, or move the directory aside".to_owned(),
        );
    }
    let free_bytes = free_bytes(dir);
    let lacks_space = free_bytes.is_some_and(|free| free < config.segment_bytes);
    let disk =
        DiskReport { fsync: time_syncs(dir).ok().and_then(Latency::of), busy_ms: 0, free_bytes, lacks_space };
    let timeout_ms = (config.entry().leader_timeout)(&config.options).as_millis() as u64;
    let measurements = Measurements { timeout_ms, disk, ..Measurements::default() };
    let make_room = format!("free some space; see: df -h {quoted}");
    for problem in (NodeStatus { measurements, ..NodeStatus::default() }).problems() {
        match problem.kind {
            ProblemKind::FullDisk => find(FindingKind::FullDisk, problem.text, make_room.clone()),
            _ => find(
                FindingKind::SlowDisk,
                problem.text,
                "use a faster disk, or raise the timeouts".to_owned(),
            ),
        }
    }
    if let Some(free) = free_bytes.filter(|free| !lacks_space && *free < bytes_on_disk(dir)) {
        find(
            FindingKind::LowSpace,
            format!("its disk has {} MiB left, less than its data takes", free >> 20),
            make_room,
        );
    }
    found.sort_by_key(|it| it.finding.kind);
    Ok((found, report))
}

/// Times a few small writes to a file without a name.
fn time_syncs(dir: &Path) -> std::io::Result<Vec<Duration>> {
    let file = tempfile::tempfile_in(dir)?;
    let clock = Clock::start();
    let sync = |_| {
        let began = clock.now();
        file.write_all_at(&[0; 512], 0).and_then(|()| file.sync_data()).map(|()| clock.now().since(began))
    };
    (0..Latency::SAMPLES).map(sync).collect()
}
