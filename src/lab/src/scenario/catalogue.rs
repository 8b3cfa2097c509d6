//! The list of all scenarios, and how to select from it.

use std::sync::LazyLock;

use super::scripts::{byzantine, chaos, election, lease, members, replication, watch};
use super::{ANY_PROTOCOL, BFT, ClusterSpec, Scenario, byzantine_suite};

/// All scenarios, suite by suite, in the order in which they run.
pub static SCENARIOS: LazyLock<Vec<Scenario>> = LazyLock::new(|| {
    let mut scenarios = FIXED.to_vec();
    scenarios.extend(byzantine_suite::scenarios());
    scenarios
});

/// A log that is so short that a new node also needs a snapshot.
const SHORT_LOG: &[(&str, i64)] = &[("snapshot_log_bytes", 32 * 1024), ("keep_log_bytes", 1024)];

/// A checkpoint after every few writes of the load.
const FREQUENT_CHECKPOINTS: &[(&str, i64)] = &[
    ("checkpoint_interval", 8),
    ("window", 16),
    ("snapshot_bytes", 16 * 1024),
    ("keep_bytes", 0),
    ("max_batch_requests", 4),
];

/// The scenarios that do not depend on the protocols' attacks.
const FIXED: &[Scenario] = &[
    Scenario {
        suite: "election",
        name: "leader-election",
        shows: "a new cluster agrees on one leader and serves clients",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(election::leader_election(cluster)),
    },
    Scenario {
        suite: "election",
        name: "failover",
        shows: "when the leader is killed, another node takes over and serves clients",
        cluster: ClusterSpec { faults: 2, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(election::failover(cluster)),
    },
    Scenario {
        suite: "election",
        name: "rejoin",
        shows: "a follower or leader that was down catches up without disturbing the cluster",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(election::rejoin(cluster)),
    },
    Scenario {
        suite: "election",
        name: "split-vote",
        shows: "halves without a quorum acknowledge nothing, and nodes that all start together still elect a leader",
        cluster: ClusterSpec { spare_nodes: 1, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(election::split_vote(cluster)),
    },
    Scenario {
        suite: "election",
        name: "transfer",
        shows: "a rolling restart hands over leadership, and clients are served throughout",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(election::transfer(cluster)),
    },
    Scenario {
        suite: "replication",
        name: "log-replication",
        shows: "all nodes execute the same writes and reach the same state, and each serves current reads",
        cluster: ClusterSpec { faults: 2, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(replication::log_replication(cluster)),
    },
    Scenario {
        suite: "replication",
        name: "wal-persistence",
        shows: "no acknowledged write is lost when all nodes are killed together",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(replication::wal_persistence(cluster)),
    },
    Scenario {
        suite: "replication",
        name: "snapshot-catch-up",
        shows: "a node that was down for longer than the log is kept catches up from a snapshot",
        // A snapshot after about 150 writes of the load.
        cluster: ClusterSpec { settings: SHORT_LOG, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(replication::snapshot_catch_up(cluster)),
    },
    Scenario {
        suite: "replication",
        name: "exactly-once",
        shows: "writes that clients repeat because leaders are killed are executed once",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(replication::exactly_once(cluster)),
    },
    Scenario {
        suite: "members",
        name: "grow-and-shrink",
        shows: "a cluster grows from three nodes to seven and shrinks again, and clients are served throughout",
        cluster: ClusterSpec { settings: SHORT_LOG, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(members::grow_and_shrink(cluster)),
    },
    Scenario {
        suite: "members",
        name: "replace",
        shows: "nodes are replaced by new ones while leaders are killed, and no acknowledged write is lost",
        cluster: ClusterSpec { settings: SHORT_LOG, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(members::replace(cluster)),
    },
    Scenario {
        suite: "members",
        name: "lost-data",
        shows: "each node in turn loses its data and comes back, and no acknowledged write is lost",
        cluster: ClusterSpec { settings: SHORT_LOG, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(members::lost_data(cluster)),
    },
    Scenario {
        suite: "members",
        name: "old-copy",
        shows: "a node whose data was replaced by an older copy notices it, and no acknowledged write is lost",
        cluster: ClusterSpec { faults: 2, settings: SHORT_LOG, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(members::old_copy(cluster)),
    },
    Scenario {
        suite: "watch",
        name: "failover",
        shows: "watches return each change once, in order, when one leader after another is killed",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(watch::failover(cluster)),
    },
    Scenario {
        suite: "lease",
        name: "lifetime",
        shows: "leases last while they are kept alive, and end afterwards, when leaders are killed, paused and cut off",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(lease::lifetime(cluster)),
    },
    Scenario {
        suite: "lease",
        name: "liar",
        shows: "a lying replica neither ends nor prolongs a lease, and gives nobody a lock that another client has",
        cluster: ClusterSpec { adversaries: Some(&[(1, "equivocate")]), ..BFT },
        script: |cluster| Box::pin(lease::adversary(cluster)),
    },
    Scenario {
        suite: "lock",
        name: "exclusion",
        shows: "a lock has one holder at a time when leaders are killed, paused and cut off",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(lease::exclusion(cluster)),
    },
    Scenario {
        suite: "chaos",
        name: "leader-failure",
        shows: "no acknowledged write is lost when one leader after another is killed under load",
        cluster: ClusterSpec { faults: 2, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(chaos::leader_failure(cluster)),
    },
    Scenario {
        suite: "chaos",
        name: "network-partition",
        shows: "the majority elects a new leader, the minority acknowledges nothing, and both agree afterwards",
        cluster: ClusterSpec { faults: 2, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(chaos::network_partition(cluster)),
    },
    Scenario {
        suite: "chaos",
        name: "partition-shapes",
        shows: "a connected quorum serves clients in any partition: an isolated leader, a bridge, a ring",
        cluster: ClusterSpec { faults: 2, ..ANY_PROTOCOL },
        script: |cluster| Box::pin(chaos::partition_shapes(cluster)),
    },
    Scenario {
        suite: "chaos",
        name: "unreliable-links",
        shows: "links that lose, duplicate, reorder or delay messages, or fail in one direction, only cost time",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(chaos::unreliable_links(cluster)),
    },
    Scenario {
        suite: "chaos",
        name: "pause",
        shows: "a paused leader is replaced, and serves no stale reads when it resumes",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(chaos::pause(cluster)),
    },
    Scenario {
        suite: "chaos",
        name: "disk",
        shows: "no acknowledged write is lost when disks of a minority are slow, stall or fail",
        cluster: ANY_PROTOCOL,
        script: |cluster| Box::pin(chaos::disk(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "normal-operation",
        shows: "four replicas execute signed requests in the same order and reach the same state",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::normal_operation(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "byzantine-tolerance",
        shows: "a backup that votes for wrong digests does no harm",
        cluster: ClusterSpec { adversaries: Some(&[(4, "wrong-digest")]), ..BFT },
        script: |cluster| Box::pin(byzantine::byzantine_tolerance(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "primary-killed",
        shows: "when one primary after another is killed under load, the next view always serves clients",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::primary_killed(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "primary-partitioned",
        shows: "a primary that is cut off is replaced, acknowledges nothing, and follows once it is back",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::primary_partitioned(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "all-killed-and-restarted",
        shows: "no acknowledged write is lost when all replicas are killed together, even during a view change",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::all_killed_and_restarted(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "equivocating-primary",
        shows: "a first primary that sends each backup a different batch is replaced, and no two replicas diverge",
        cluster: ClusterSpec { adversaries: Some(&[(1, "equivocate")]), ..BFT },
        script: |cluster| Box::pin(byzantine::byzantine_primary(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "silent-primary",
        shows: "a first primary that sends nothing is replaced",
        cluster: ClusterSpec { adversaries: Some(&[(1, "silent")]), ..BFT },
        script: |cluster| Box::pin(byzantine::byzantine_primary(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "lying-primary",
        shows: "a first primary that proposes batches under wrong digests is replaced",
        cluster: ClusterSpec { adversaries: Some(&[(1, "wrong-digest")]), ..BFT },
        script: |cluster| Box::pin(byzantine::byzantine_primary(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "rejoin-after-garbage-collection",
        shows: "a replica that was down for longer than messages are kept catches up from a certified state",
        cluster: ClusterSpec { settings: FREQUENT_CHECKPOINTS, ..BFT },
        script: |cluster| Box::pin(replication::snapshot_catch_up(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "grow-and-shrink",
        shows: "a cluster grows from four replicas to seven and shrinks again, and clients are served throughout",
        cluster: ClusterSpec { settings: FREQUENT_CHECKPOINTS, ..BFT },
        script: |cluster| Box::pin(members::grow_and_shrink(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "replace-all",
        shows: "all replicas are replaced by new ones while primaries are killed, and no acknowledged write is lost",
        cluster: ClusterSpec { settings: FREQUENT_CHECKPOINTS, ..BFT },
        script: |cluster| Box::pin(members::replace_all(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "lost-data",
        shows: "each replica in turn loses its data and comes back with a new key, and no acknowledged write is lost",
        cluster: ClusterSpec { settings: FREQUENT_CHECKPOINTS, ..BFT },
        script: |cluster| Box::pin(members::lost_data(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "gateway",
        shows: "a gateway gives its callers correct answers, whatever a lying replica does",
        cluster: ClusterSpec { adversaries: Some(&[(1, "equivocate")]), ..BFT },
        script: |cluster| Box::pin(byzantine::gateway(cluster)),
    },
    Scenario {
        suite: "pbft",
        name: "two-clients-one-key",
        shows: "two processes that share one client's key do not interfere with each other",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::two_clients_one_key(cluster)),
    },
];

/// The suites, in order.
pub fn suites() -> Vec<&'static str> {
    let mut suites: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.suite).collect();
    suites.dedup();
    suites
}

/// The scenarios that `all`, a suite's name or `SUITE/NAME` selects. `None` if it is none of these.
pub fn select(what: &str) -> Option<Vec<&'static Scenario>> {
    let matches = |scenario: &&Scenario| what == "all" || what == scenario.suite || what == scenario.path();
    let selected: Vec<&Scenario> = SCENARIOS.iter().filter(matches).collect();
    (!selected.is_empty()).then_some(selected)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use consensusctl_cluster::config::is_valid_name;
    use consensusctl_protocols::{pbft, raft};

    use super::*;

    #[test]
    fn every_scenario_has_a_unique_path_and_a_name_that_is_valid_for_a_cluster() {
        consensusctl_protocols::register();
        let paths: BTreeSet<String> = SCENARIOS.iter().map(Scenario::path).collect();
        assert_eq!(paths.len(), SCENARIOS.len(), "two scenarios have the same path");
        for scenario in SCENARIOS.iter() {
            assert!(is_valid_name(scenario.name), "{}", scenario.name);
            assert_eq!(select(&scenario.path()).unwrap().len(), 1);
        }
        assert_eq!(select("all").unwrap().len(), SCENARIOS.len());
        assert_eq!(suites().iter().map(|suite| select(suite).unwrap().len()).sum::<usize>(), SCENARIOS.len());
        assert!(select("election/unknown").is_none());
    }

    #[test]
    fn every_protocol_accepts_the_settings_of_the_scenarios_that_apply_to_it() {
        for protocol in [raft(), pbft()] {
            for scenario in SCENARIOS.iter().filter(|scenario| scenario.applies_to(protocol)) {
                let mut options = (protocol.default_options)();
                options.extend(
                    scenario
                        .cluster
                        .settings
                        .iter()
                        .map(|(name, value)| ((*name).to_owned(), (*value).into())),
                );
                assert_eq!((protocol.check_options)(&options), Ok(()), "{scenario:?}");
            }
        }
    }
}
