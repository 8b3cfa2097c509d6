//! Metrics for Prometheus. Where etcd has the same thing, it has etcd's name, so that etcd's dashboards and alerts work.
//!
//! They are written in the OpenMetrics format for those who ask for it, and otherwise in Prometheus's own, older one. The two
//! differ in the names of counters in comments, and at the end.

use std::fmt::{Display, Write as _};
use std::fs;

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;

use crate::consensus::Role;
use crate::node::{Handle, Timings};
use crate::telemetry::{Histogram, NodeStatus};

/// The formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    OpenMetrics,
    Prometheus,
}

impl Format {
    /// The format that a request accepts.
    pub(super) fn accepted(headers: &HeaderMap) -> Self {
        let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Prometheus }
    }

    pub(super) const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// Writes metrics.
struct Metrics {
    format: Format,
    text: String,
}

impl Metrics {
    fn new(format: Format) -> Self {
        Self { format, text: String::new() }
    }

    // Writing to a string cannot fail, so the results are ignored.

    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let name = match (self.format, kind) {
            (Format::OpenMetrics, "counter") => name.trim_end_matches("_total"),
            _ => name,
        };
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        let _ = writeln!(self.text, "{name} {value}");
    }

    /// The name must end with `_total`.
    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        let _ = writeln!(self.text, "{name} {value}");
    }

    /// A gauge or counter with a value for each of a few labels.
    fn labelled(&mut self, (name, kind): (&str, &str), help: &str, label: &str, values: &[(&str, u64)]) {
        self.head(name, kind, help);
        for (of, value) in values {
            let _ = writeln!(self.text, "{name}{{{label}=\"{of}\"}} {value}");
        }
    }

    fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.head(name, "histogram", help);
        let (buckets, total, sum) = histogram.read();
        for (bound, count) in buckets {
            let _ = writeln!(self.text, "{name}_bucket{{le=\"{bound:?}\"}} {count}");
        }
        let _ = write!(
            self.text,
            "{name}_bucket{{le=\"+Inf\"}} {total}\n{name}_sum {sum}\n{name}_count {total}\n"
        );
    }

    fn finish(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }
}

/// The metrics of a node.
pub(super) fn of_node(format: Format, node: &Handle, status: &NodeStatus, bytes_on_disk: u64) -> String {
    let mut metrics = Metrics::new(format);
    add_etcd(&mut metrics, status, bytes_on_disk, node.pending());
    add_own(&mut metrics, status);
    add_timings(&mut metrics, node.timings());
    add_process(&mut metrics);
    metrics.finish()
}

/// The metrics of a gateway, which has no state of its own.
pub(super) fn of_gateway(format: Format, has_leader: bool) -> String {
    let mut metrics = Metrics::new(format);
    metrics.gauge("etcd_server_has_leader", "Whether the cluster answers.", u8::from(has_leader));
    add_process(&mut metrics);
    metrics.finish()
}

fn add_etcd(metrics: &mut Metrics, node: &NodeStatus, bytes_on_disk: u64, pending: usize) {
    let (status, counters) = (&node.replica, &node.counters);
    let leads = u8::from(status.role == Role::Leader);
    metrics.gauge(
        "etcd_server_has_leader",
        "Whether the node knows a leader.",
        u8::from(status.leader.is_some()),
    );
    metrics.gauge("etcd_server_is_leader", "Whether the node is the leader.", leads);
    metrics.counter(
        "etcd_server_leader_changes_seen_total",
        "How many times the node has seen a new leader.",
        counters.leader_changes,
    );
    // etcd has these two as gauges, too: they go on after a restart, and can be queried as counters all the same.
    metrics.gauge(
        "etcd_server_proposals_committed_total",
        "The index of the last committed slot.",
        status.committed,
    );
    metrics.gauge(
        "etcd_server_proposals_applied_total",
        "The index of the last executed slot.",
        status.applied,
    );
    metrics.gauge("etcd_server_proposals_pending", "Requests of clients in progress.", pending);
    metrics.counter(
        "etcd_server_proposals_failed_total",
        "Requests of clients that were rejected.",
        counters.rejected,
    );
    metrics.gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "The size of the log and snapshots on disk.",
        bytes_on_disk,
    );
    metrics.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "The size of all keys and values, including old revisions.",
        node.store_bytes,
    );
}

fn add_own(metrics: &mut Metrics, node: &NodeStatus) {
    let (status, links, counters) = (&node.replica, &node.counters.links, &node.counters);
    let info = [(env!("CARGO_PKG_VERSION"), 1)];
    metrics.labelled(("consensusctl_build_info", "gauge"), "The version of the program.", "version", &info);
    let protocol = [(&*node.protocol, 1)];
    metrics.labelled(
        ("consensusctl_protocol_info", "gauge"),
        "The protocol of the cluster.",
        "protocol",
        &protocol,
    );
    metrics.gauge("consensusctl_epoch", "Raft's term, PBFT's view.", status.epoch);
    metrics.gauge("consensusctl_revision", "The store's revision.", node.revision);
    metrics.gauge(
        "consensusctl_snapshot_index",
        "The index of the newest durable snapshot.",
        status.snapshot,
    );
    metrics.gauge(
        "consensusctl_problems",
        "How many reasons the node has not to be healthy.",
        status.why.len(),
    );
    metrics.gauge("consensusctl_convicted_nodes", "Nodes that provably lied.", status.convicted.len());
    metrics.gauge(
        "consensusctl_suspected_nodes",
        "Nodes that are suspected without proof.",
        status.suspicions.len(),
    );
    let messages = [("sent", links.messages_sent), ("received", links.messages_received)];
    metrics.labelled(
        ("consensusctl_messages_total", "counter"),
        "Messages between nodes.",
        "direction",
        &messages,
    );
    let bytes = [("sent", links.bytes_sent), ("received", links.bytes_received)];
    metrics.labelled(
        ("consensusctl_message_bytes_total", "counter"),
        "Bytes in these messages.",
        "direction",
        &bytes,
    );
    let dropped = [
        ("fault", links.dropped_by_fault),
        ("full_queue", links.dropped_by_full_queue),
        ("unconnected", links.dropped_unconnected),
        ("refused", links.refused),
    ];
    metrics.labelled(
        ("consensusctl_messages_dropped_total", "counter"),
        "Messages that had no effect.",
        "why",
        &dropped,
    );
    let signatures = [("made", counters.signatures), ("verified", counters.verifications)];
    metrics.labelled(
        ("consensusctl_signatures_total", "counter"),
        "Signatures of messages.",
        "work",
        &signatures,
    );
}

fn add_timings(metrics: &mut Metrics, timings: &Timings) {
    let Timings { fsync, commit, apply, request } = timings;
    for (name, help, histogram) in [
        ("etcd_disk_wal_fsync_duration_seconds", "How long syncs of the log take.", fsync),
        (
            "consensusctl_commit_duration_seconds",
            "How long commands of this node's clients take until they are committed.",
            commit,
        ),
        (
            "consensusctl_apply_duration_seconds",
            "How long the store takes to execute what is committed together.",
            apply,
        ),
        ("consensusctl_request_duration_seconds", "How long requests of this node's clients take.", request),
    ] {
        metrics.histogram(name, help, histogram);
    }
}

/// What Prometheus's own libraries report about a process. Only on Linux.
fn add_process(metrics: &mut Metrics) {
    let read = |name: &str| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let (stat, status) = (read("stat"), read("status"));
    // The second field is the name, which may contain spaces.
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3).and_then(|value| value.parse::<f64>().ok());
    // Linux reports times in hundredths of a second to programs, whatever it uses itself.
    if let (Some(user), Some(system)) = (field(14), field(15)) {
        metrics.counter("process_cpu_seconds_total", "Processor time.", (user + system) / 100.0);
    }
    let resident = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    if let Some(kib) = resident {
        metrics.gauge("process_resident_memory_bytes", "Memory.", kib * 1024);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        metrics.gauge("process_open_fds", "Open file descriptors.", open.count());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_formats_differ_in_counters_and_at_the_end() {
        let written = |format| {
            let mut metrics = Metrics::new(format);
            metrics.counter("a_total", "Help.", 1);
            metrics.labelled(("b", "gauge"), "Help.", "of", &[("x", 2)]);
            metrics.finish()
        };
        let old = "# HELP a_total Help.\n# TYPE a_total counter\na_total 1\n# HELP b Help.\n# TYPE b gauge\nb{of=\"x\"} 2\n";
        assert_eq!(written(Format::Prometheus), old);
        let new = old.replace("HELP a_total", "HELP a").replace("TYPE a_total", "TYPE a") + "# EOF\n";
        assert_eq!(written(Format::OpenMetrics), new);
    }
}
