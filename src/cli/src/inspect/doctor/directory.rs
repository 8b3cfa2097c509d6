//! The findings about the data directory of a stopped node.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::Finding;
use consensusctl_node::{Clock, free_bytes, storage_fault};
use consensusctl_server::registry;
use consensusctl_telemetry::{DiskReport, Latency, Measurements, NodeStatus, ProblemKind};
use consensusctl_wal::{DirectoryReport, RealDisk, bytes_on_disk, holds_data, in_use};

use super::diagnosis::{Diagnosis, for_data_file, for_marker};
use super::remedy::{Particulars, Remedy};
use super::site::Site;
use crate::{CliError, CliResult};

/// Checks the files in the data directory `dir`, and tests its disk. Uses the settings in the configuration `file`, or
/// the defaults for `None`.
pub(super) fn examine(dir: &Path, file: Option<&Path>) -> CliResult<(Vec<Diagnosis>, DirectoryReport)> {
    if !dir.is_dir() || !holds_data(&RealDisk, dir) {
        return Err(CliError::usage(format!("{} is not the data directory of a node", dir.display())));
    }
    if in_use(&RealDisk, dir)? {
        return Err(CliError::failed(format!("{} is in use by a running node", dir.display()))
            .hint("leave out --data-dir to examine its cluster"));
    }
    let report = registry::verify_data_dir(dir, None)?;
    let identity = report.identity.as_ref();
    let entry =
        identity.and_then(|it| registry::find(&it.protocol)).unwrap_or_else(registry::default_protocol);
    let config = file.map_or_else(|| Ok(ClusterConfig::defaults(entry)), ClusterConfig::load)?;
    let node = identity.map(|it| it.node);
    let config_file = file.map_or_else(|| "FILE".to_owned(), |file| file.display().to_string());
    let site = Site::Hosts(vec![("--config", config_file)]);
    let path = dir.display().to_string();
    let particulars = Particulars { node, path: Some(&path), protocol: entry.name, ..Particulars::default() };
    let mut found = Vec::new();
    for fault in report.problems.iter().filter_map(storage_fault) {
        let file = fault.file.clone();
        let remedy = match for_data_file(&fault) {
            // Only the rollback marker is outside the directory.
            _ if !Path::new(&file).starts_with(dir) => for_marker(&fault),
            // Nothing is known about the other nodes.
            Remedy::Recover => Remedy::RecoverIfQuorum,
            other => other,
        };
        let particulars = Particulars { node, path: Some(&file), ..Particulars::default() };
        found.push(Diagnosis::new(&Finding::UnusableFile { node, file: fault }, remedy, &site, &particulars));
    }
    let mut add =
        |finding: Finding, remedy| found.push(Diagnosis::new(&finding, remedy, &site, &particulars));
    if let Some(owner) = identity.filter(|it| file.is_some() && it.cluster_id != config.cluster_id) {
        add(Finding::ForeignData { node: owner.node }, Remedy::UseOwnConfiguration);
    }
    let free_bytes = free_bytes(dir);
    let lacks_space = free_bytes.is_some_and(|free| free < config.segment_bytes);
    let disk =
        DiskReport { fsync: time_syncs(dir).ok().and_then(Latency::of), busy_ms: 0, free_bytes, lacks_space };
    let timeout_ms = (config.entry().leader_timeout)(&config.options).as_millis() as u64;
    let measurements = Measurements { timeout_ms, disk, ..Measurements::default() };
    for problem in (NodeStatus { measurements, ..NodeStatus::default() }).problems() {
        let remedy =
            if problem.kind == ProblemKind::FullDisk { Remedy::FreeSpace } else { Remedy::UseFasterDisk };
        add(Finding::Reported { node, problem, file: None }, remedy);
    }
    if let Some(free_bytes) = free_bytes.filter(|free| !lacks_space && *free < bytes_on_disk(dir)) {
        add(Finding::NoRoomForCopy { node, free_bytes }, Remedy::FreeSpace);
    }
    found.sort_by_key(|it| it.finding.kind());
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
