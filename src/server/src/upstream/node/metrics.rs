//! The metrics of a node. Where etcd has the same metric, ours has etcd's name.

use consensusctl_core::Role;
use consensusctl_node::{NodeError, Timings};
use consensusctl_telemetry::{AlarmReport, LinkReport, NodeStatus};

use crate::node::Handle;
use crate::observe::exposition::Metrics;

/// Adds the metrics of a node.
pub(super) async fn add_node(metrics: &mut Metrics, node: &Handle) -> Result<(), NodeError> {
    let status = node.full_status(false).await?;
    let bytes_on_disk = node.bytes_on_disk().await;
    let round_trips = node.round_trips().await?;
    add_etcd(metrics, &status, node.pending());
    metrics.gauge("consensusctl_disk_bytes", "The size of the log and snapshots on disk", bytes_on_disk);
    add_own(metrics, &status);
    let links = &status.measurements.links;
    let peers: Vec<String> = links.iter().map(|link| link.peer.to_string()).collect();
    let by_peer = |value: fn(&LinkReport) -> u64| {
        peers.iter().map(String::as_str).zip(links.iter().map(value)).collect::<Vec<_>>()
    };
    metrics.gauges(
        "consensusctl_peer_heard",
        "Whether heartbeats of a peer arrive",
        "peer",
        &by_peer(|it| it.is_heard().into()),
    );
    metrics.gauges(
        "consensusctl_peer_loss_per_mille",
        "The loss on the link from a peer",
        "peer",
        &by_peer(|it| it.loss_per_mille),
    );
    metrics.counters(
        "etcd_network_peer_sent_failures",
        "Connections to a peer that failed or broke",
        "To",
        &by_peer(|it| it.dial_failures),
    );
    metrics.gauge("consensusctl_leases", "Leases that have not ended", node.leases());
    metrics.gauge(
        "consensusctl_certificate_remaining_seconds",
        "The time until the first of the node's certificates expires",
        node.credentials().time_left().0.as_secs(),
    );
    let is_learner = !node.configuration().is_voter(node.id());
    metrics.gauge("etcd_server_is_learner", "Whether the node is a learner", is_learner);
    add_timings(metrics, node.timings());
    metrics.histograms(
        "etcd_network_peer_round_trip_time_seconds",
        "How long round trips to each peer take",
        round_trips.iter().map(|(peer, histogram)| (vec![("To", peer.to_string())], &**histogram)),
    );
    Ok(())
}

fn add_etcd(metrics: &mut Metrics, node: &NodeStatus, pending: usize) {
    let status = &node.replica;
    let counters = &node.counters;
    let leads = status.role == Role::Leader;
    metrics.counter("etcd_network_peer_sent_bytes", "Bytes sent to all peers", counters.links.bytes_sent);
    metrics.counter(
        "etcd_network_peer_received_bytes",
        "Bytes received from all peers",
        counters.links.bytes_received,
    );
    metrics.gauge("etcd_server_is_leader", "Whether the node is the leader", leads);
    metrics.counter(
        "etcd_server_leader_changes_seen",
        "How many times the node has seen a new leader, apart from planned turns",
        counters.leader_changes,
    );
    // etcd has these two as gauges, too: they are not reset by a restart, and can still be queried as counters.
    metrics.gauge(
        "etcd_server_proposals_committed_total",
        "The index of the last committed slot",
        status.committed,
    );
    metrics.gauge(
        "etcd_server_proposals_applied_total",
        "The index of the last executed slot",
        status.applied,
    );
    metrics.gauge("etcd_server_proposals_pending", "Requests of clients in progress", pending as u64);
    metrics.counter(
        "etcd_server_proposals_failed",
        "Requests of clients that were rejected",
        counters.rejected,
    );
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"] {
        metrics.gauge(
            name,
            "The memory that keys and values need, including old revisions",
            node.store_bytes,
        );
    }
    metrics.gauge("etcd_server_quota_backend_bytes", "The quota of the store", node.quota_bytes);
}

fn add_own(metrics: &mut Metrics, node: &NodeStatus) {
    let status = &node.replica;
    let links = &node.counters.links;
    let counters = &node.counters;
    let info = [(env!("CARGO_PKG_VERSION"), 1)];
    metrics.gauges("consensusctl_build_info", "The version of the program", "version", &info);
    let protocol = [(&*node.protocol, 1)];
    metrics.gauges("consensusctl_protocol_info", "The protocol of the cluster", "protocol", &protocol);
    let count = |name| (name, node.alarms.iter().filter(|alarm| alarm.name == name).count() as u64);
    metrics.gauges(
        "consensusctl_alarms",
        "Alarms in the store",
        "alarm",
        &[AlarmReport::NO_SPACE, AlarmReport::CORRUPT].map(count),
    );
    metrics.gauge(
        "consensusctl_peer_port_open",
        "Whether whoever reaches the peer port counts as a member",
        node.peer_port_is_open,
    );
    metrics.gauge("consensusctl_epoch", "Raft's term, PBFT's view", status.epoch);
    metrics.gauge("consensusctl_revision", "The store's revision", node.revision as u64);
    metrics.gauge("consensusctl_snapshot_index", "The index of the newest durable snapshot", status.snapshot);
    metrics.gauge(
        "consensusctl_problems",
        "The number of reasons why the node is unhealthy",
        (status.why.len() + node.problems().len()) as u64,
    );
    metrics.gauge("consensusctl_convicted_nodes", "Nodes that provably lied", status.convicted.len() as u64);
    metrics.gauge(
        "consensusctl_suspected_nodes",
        "Nodes that are suspected without proof",
        status.suspicions.len() as u64,
    );
    let messages = [("sent", links.messages_sent), ("received", links.messages_received)];
    metrics.counters("consensusctl_messages", "Messages between nodes", "direction", &messages);
    let bytes = [("sent", links.bytes_sent), ("received", links.bytes_received)];
    metrics.counters("consensusctl_message_bytes", "Bytes sent between nodes", "direction", &bytes);
    let dropped = [
        ("fault", links.dropped_by_fault),
        ("full_queue", links.dropped_by_full_queue),
        ("unconnected", links.dropped_unconnected),
        ("refused", links.refused),
    ];
    metrics.counters("consensusctl_messages_dropped", "Messages that had no effect", "why", &dropped);
    let signatures = [("made", counters.signatures), ("verified", counters.verifications)];
    metrics.counters("consensusctl_signatures", "Signatures of messages", "work", &signatures);
}

fn add_timings(metrics: &mut Metrics, timings: &Timings) {
    let Timings { fsync, commit, apply, request } = timings;
    metrics.request_durations(request);
    for (name, help, histogram) in [
        ("etcd_disk_wal_fsync_duration_seconds", "How long syncs of the log take", fsync),
        (
            "etcd_disk_backend_commit_duration_seconds",
            "How long the store, which is in memory, takes for a batch",
            apply,
        ),
        (
            "consensusctl_commit_duration_seconds",
            "How long commands of this node's clients take until they are committed",
            commit,
        ),
        (
            "consensusctl_apply_duration_seconds",
            "How long the store takes to execute what is committed together",
            apply,
        ),
    ] {
        metrics.histogram(name, help, histogram);
    }
}
