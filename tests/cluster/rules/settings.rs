//! No local setting decides whether a node can follow. One node has a high value for every setting and leads, and the
//! others have a low one. The names come from the code, so a new setting or flag fails a test until it has a row here.

use std::fmt::Write as _;

use consensusctl_cluster::EtcdFlags;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_core::{MAX_PAYLOAD_BYTES, NodeId, OptionRules as _};
use consensusctl_net::transport::MAX_MESSAGE_BYTES;
use consensusctl_pbft::Pbft;

use crate::support::is_installed;
use crate::support::shell::Shell;

/// The name of each setting, a low value, a high value, and the flags of etcd that set it. The timeouts are long enough
/// for a busy machine.
const SETTINGS: &str = "\
    name                          'a'        'b'
    request_timeout_ms            20000      60000
    segment_bytes                 2097152    16777216
    call_memory_bytes             16777216   4294967296
    quota_bytes                   67108864   4294967296  quota-backend-bytes
    keep_revisions                1          1000000     auto-compaction-mode
    keep_minutes                  1          1000000     auto-compaction-retention
    log                           'warn'     'info'      log-level
    log_format                    'text'     'json'      log-format
    log_file_max_bytes            4096       4294967296
    slow_request_ms               1          60000
    record_events                 false      true
    client_tls.mode               'required' 'optional'
    api.max_request_bytes         1024       10485760    max-request-bytes
    api.max_txn_ops               1          1000000     max-txn-ops
    api.watch_progress_ms         100        86400000    watch-progress-notify-interval
    api.token_lifetime_seconds    1          31536000    auth-token-ttl
    raft.election_timeout_min_ms  100000     2000        election-timeout
    raft.election_timeout_max_ms  200000     4000
    raft.heartbeat_interval_ms    1          500         heartbeat-interval
    raft.vote_retry_ms            10         1000
    raft.max_append_entries       1          4096
    raft.max_append_bytes         1          16777216
    raft.max_inflight_messages    1          1000000
    raft.max_inflight_bytes       1          4294967296
    raft.max_inflight_pieces      1          1000000
    raft.max_request_bytes        1          16777216
    raft.max_pending_requests     1          1000000
    raft.max_pending_bytes        66560      4294967296
    raft.snapshot_log_bytes       1          4294967296
    raft.keep_log_bytes           0          1073741824
    raft.max_memory_log_bytes            1          4294967296
    raft.catch_up_log_bytes       0          4294967296
    pbft.request_timer_ms         20000      60000
    pbft.view_change_timer_ms     20000      60000
    pbft.max_timer_ms             20000      600000
    pbft.client_retry_ms          2000       10000
    pbft.status_interval_ms       500        1000
    pbft.max_inflight_batches     0          256
    pbft.max_pending_requests     1          1000000
    pbft.max_pending_bytes        16777216   4294967296
    pbft.max_client_requests      1          1000000
    pbft.snapshot_log_bytes           16384      4294967296
    pbft.keep_log_bytes               0          4294967296
    pbft.max_undurable_bytes      1          4294967296";

const LOW: usize = 1;
const HIGH: usize = 2;
const FLAG: usize = 3;

/// Substrings of the flags that set a node's identity, addresses, trust and membership. These flags set no limit on
/// the replicated data, so they need no low and high values.
const IDENTITY_FLAGS: [&str; 19] = [
    "name",
    "data-dir",
    "-urls",
    "initial-",
    "force-new-cluster",
    "reconfig",
    "learners",
    "tls",
    "cipher",
    "auth-token",
    "bcrypt",
    "grpc-gateway",
    "-file",
    "cert",
    "-san-",
    "restore",
    "bump-revision",
    "version",
    "help",
];

const CLUSTER: &str = "
= node() { id=$1; shift; cat \"$@\" base.toml >$id.toml; exec consensusctl node --config $id.toml --id $id --data-dir d$id --create 2>$id.log; }
$ c cluster new all.toml --protocol $PROTOCOL --member 127.0.0.1:$P1,127.0.0.1:$P2,127.0.0.1:$P3,127.0.0.1:$P4
$ grep -Ev '^(name|quota_bytes|keep_)' all.toml >base.toml
";

fn rows() -> impl Iterator<Item = Vec<&'static str>> {
    SETTINGS.lines().map(|row| row.split_whitespace().collect())
}

fn shared_options() -> Vec<(&'static str, u64)> {
    Pbft::shared_options(&consensusctl_pbft::Options::default())
}

#[test]
fn every_setting_and_every_flag_has_a_row() {
    const { assert!(MAX_PAYLOAD_BYTES < MAX_MESSAGE_BYTES) };
    for protocol in [consensusctl_protocols::raft(), consensusctl_protocols::pbft()] {
        for name in ClusterConfig::generated(protocol).settings_of(NodeId(1)).into_keys() {
            let is_identity = name == "protocol" || name.starts_with("member.");
            let is_shared = shared_options().iter().any(|(shared, _)| name == format!("pbft.{shared}"));
            assert!(is_identity || is_shared || rows().any(|row| row[0] == name), "{name}");
        }
    }
    for line in EtcdFlags::help().lines() {
        let flag = line.split_whitespace().next().unwrap().trim_start_matches('-');
        let is_identity = IDENTITY_FLAGS.iter().any(|part| flag.contains(part));
        assert!(is_identity || rows().any(|row| row.get(FLAG) == Some(&flag)), "--{flag}");
    }
}

/// Checks that nodes with a low value for every setting can follow node 1, which has high values.
///
/// Node 1 leads because it has the shortest election timeout on Raft, and is the first primary on PBFT.
fn follow_a_leader_with_other_settings(protocol: &str, value_bytes: usize) {
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let mut script = format!("= PROTOCOL={protocol} BYTES={value_bytes}{CLUSTER}");
    for (file, column) in [("low", LOW), ("high", HIGH)] {
        let lines: Vec<_> = rows().map(|row| format!("{} = {}", row[0], row[column])).collect();
        writeln!(script, "$ printf \"{}\\n\" >{file}", lines.join("\\n")).unwrap();
    }
    script.push_str(
        r"
$ echo 'pbft.max_request_bytes = 10551296' >shared
& node 1 high shared
& node 2 low shared
& node 3 low shared
& node 4 low shared
~ head -c $BYTES /dev/zero | c kv put large --endpoints 127.0.0.1:$P1 --timeout 60s
$ printf '\nput a 1\nput b 2\n\n\n' | etcdctl --endpoints 127.0.0.1:$P1 --dial-timeout 60s --command-timeout 60s txn
$ c wait --config all.toml --until ready --until converged --timeout 60s",
    );
    Shell::new().follow(&script);
}

#[test]
fn raft_nodes_follow_a_leader_with_other_settings() {
    // The value is longer than a segment of the followers.
    follow_a_leader_with_other_settings("raft", 3_000_000);
}

#[test]
fn pbft_replicas_follow_a_primary_with_other_settings() {
    follow_a_leader_with_other_settings("pbft", 100_000);
}

#[test]
fn a_replica_that_differs_in_a_shared_option_is_told_so_at_once() {
    let mut script = format!("= PROTOCOL=pbft{CLUSTER}& node 1\n");
    for (name, usual) in shared_options() {
        let value = if name == "window" { usual + 1 } else { usual - 1 };
        let lines = format!(
            "\
$ printf 'api.max_request_bytes = 1024\\npbft.{name} = {value}\\n' >odd
& echo $$ >pid; node 2 odd
~ c status --config all.toml --output json | grep 'node 2 has {name} = {value}, but this replica has {usual}'
$ kill -9 $(cat pid) && flock d2/lock true
"
        );
        script.push_str(&lines);
    }
    Shell::new().follow(&script);
}
