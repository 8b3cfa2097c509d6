//! Membership changes: §6, Diss. §4.

use consensusctl_core::{
    Configuration, Index, Input, MembershipError, NodeId, Protocol as _, Reconfiguration as _, RejectReason,
    Role,
};

use super::cluster::Cluster;
use crate::Body;
use crate::server::membership::Configurations;

fn assert_abstains(cluster: &Cluster, id: u64, reason: &str) {
    let status = cluster.node(id).status();
    assert_eq!((status.abstains, status.why), (true, vec![reason.to_owned()]));
}

#[test]
fn a_change_is_refused_while_it_could_block_the_cluster() {
    type Obstacle = fn(&mut Cluster);
    let cases: [(MembershipError, Obstacle); 3] = [
        (MembershipError::NewLeader, |cluster| {
            cluster.campaign(1);
            while cluster.role(1) != Role::Leader {
                assert!(cluster.deliver_if(|_| true));
            }
        }),
        (MembershipError::InProgress, |cluster| {
            cluster.elect(1);
            cluster.change_voters(1, &[1, 2, 3, 4]);
        }),
        (MembershipError::NoQuorum, |cluster| {
            cluster.elect(1);
            cluster.crash(2);
            cluster.advance(300);
        }),
    ];
    for (error, obstacle) in cases {
        let mut cluster = Cluster::new(3);
        obstacle(&mut cluster);
        cluster.change_voters(1, &[1, 2]);
        assert_eq!(cluster.node(1).rejected[0].1.reason, RejectReason::MembershipChange(error));
    }
}

/// The operator removes a leader that has just crashed, and calls the server that will succeed it.
#[test]
fn a_change_that_was_forwarded_to_a_crashed_leader_is_begun_by_the_next() {
    let mut cluster = Cluster::led(3);
    cluster.crash(1);
    cluster.change_voters(2, &[2, 3]);
    cluster.elect(2);
    cluster.advance(1_500);
    assert_eq!(cluster.node(2).rejected, []);
    assert!(!cluster.raft(2).decided_configuration().is_voter(NodeId(1)));
}

fn cluster_with_a_small_log() -> Cluster {
    Cluster::led_with(3, |options| {
        options.max_memory_log_bytes = 4096;
        options.keep_log_bytes = 0;
    })
}

/// Server 2 has just become the leader. A change of its client is waiting, and its log is full.
fn cluster_with_a_waiting_change() -> Cluster {
    let mut cluster = cluster_with_a_small_log();
    cluster.crash(1);
    cluster.change_voters(2, &[2, 3]);
    cluster.elect(2);
    // Only committed entries leave the memory, so the log fills while nothing is delivered.
    while cluster.node(2).rejected.is_empty() {
        cluster.propose(2, "fill");
    }
    cluster
}

#[test]
fn a_change_that_has_waited_at_the_leader_respects_the_limit_of_the_log() {
    type Occasion = fn(&mut Cluster);
    let occasions: [(&str, Occasion); 2] = [
        ("the retry timer", |cluster| {
            let now = cluster.now;
            cluster.raft_mut(2).server.clients.retry_deadline = now;
        }),
        ("a failed transfer", |cluster| {
            cluster.handle(2, Input::TransferLeadership(Some(NodeId(3))));
            let now = cluster.now;
            let leading = cluster.raft_mut(2).leading().unwrap();
            leading.leader.transfer.as_mut().unwrap().deadline = now;
        }),
    ];
    for (name, occasion) in occasions {
        let mut cluster = cluster_with_a_waiting_change();
        let full_at = cluster.raft(2).last_index();
        occasion(&mut cluster);
        cluster.handle(2, Input::Timeout);
        assert_eq!(cluster.raft(2).last_index(), full_at, "{name}");
        cluster.advance(1_500);
        assert!(
            cluster.raft(2).configuration().index > full_at,
            "{name}: the change begins once there is room"
        );
    }
}

#[test]
fn a_change_begins_although_its_own_batch_fills_the_log() {
    let mut cluster = cluster_with_a_small_log();
    let mut batch: Vec<_> = (0..200).map(|_| cluster.proposal(1, "fill")).collect();
    batch.push(cluster.change_proposal(1, &[1, 2]));
    cluster.handle(1, Input::Propose(batch));
    assert_eq!(cluster.raft(1).configuration().index, cluster.raft(1).last_index());

    cluster.propose(1, "late");
    assert_eq!(cluster.node(1).rejected[0].1.reason, RejectReason::TooManyRequests, "the log was full");
}

#[test]
fn a_new_server_abstains_until_it_has_caught_up() {
    let mut cluster = Cluster::led(3);
    cluster.join(4);
    assert_abstains(&cluster, 4, "waits for the cluster to add it: it has no data yet");
    cluster.change_voters(1, &[1, 2, 3, 4]);
    assert_eq!(cluster.raft(1).decided_configuration().index, Index(1));
    cluster.advance(50);
    assert_abstains(&cluster, 4, "does not vote until it has caught up");
    cluster.advance(200);
    assert!(cluster.raft(1).configuration().is_voter(NodeId(4)) && !cluster.node(4).status().abstains);
}

#[test]
fn a_server_that_missed_its_removal_learns_of_it_and_falls_silent() {
    let mut cluster = Cluster::led(3);
    cluster.inject(2, 3, 1, Body::Removed(Index(1)));
    assert!(!cluster.node(3).status().abstains, "the server is a member of configuration 1");
    cluster.isolate(3);
    cluster.change_voters(1, &[1, 2]);
    cluster.settle();
    assert_eq!(cluster.node(1).status().peers.len(), 1);
    cluster.heal();
    cluster.advance(1_500);
    assert_abstains(&cluster, 3, "was removed from the cluster");
    cluster.timeout(3);
    assert!(cluster.network.is_empty());
}

#[test]
fn the_configurations_follow_the_log() {
    type Edit = fn(&mut Configurations);
    fn at(index: u64) -> Configuration {
        let mut configuration = Configuration::default();
        configuration.index = Index(index);
        configuration
    }
    // The configurations in effect at the indices 1, 4 and 7.
    let cases: [(Edit, [u64; 3]); 6] = [
        (|all| all.truncate_from(Index(7)), [1, 4, 4]),
        (|all| all.truncate_from(Index(1)), [1, 1, 1]),
        (|all| all.compact_to(Index(3)), [1, 4, 7]),
        (|all| all.compact_to(Index(4)), [4, 4, 7]),
        (|all| all.install(&at(4), Index(5)), [4, 4, 7]),
        (|all| all.install(&at(6), Index(7)), [6, 6, 6]),
    ];
    for (edit, expected) in cases {
        let mut configurations = Configurations::new(at(1));
        configurations.push(at(4).into());
        configurations.push(at(7).into());
        edit(&mut configurations);
        assert_eq!([1, 4, 7].map(|index| configurations.at(Index(index)).index.0), expected);
    }
}

#[test]
fn a_learner_gets_no_entry_of_a_term_before_a_quorum_has_one() {
    let mut cluster = Cluster::led(3);
    cluster.join(4);
    cluster.change_voters(1, &[1, 2, 3, 4]);
    cluster.advance(50);
    let before = cluster.terms(4);
    cluster.handle(1, Input::TransferLeadership(Some(NodeId(2))));
    while cluster.role(2) != Role::Leader {
        assert!(cluster.deliver_if(|_| true));
    }
    cluster.block(1, 2);
    cluster.block(3, 2);
    cluster.advance(100);
    assert_eq!((cluster.terms(4), cluster.node(4).status().leader), (before, Some(NodeId(2))));
    cluster.heal();
    cluster.advance(100);
    assert_eq!(cluster.terms(4).last(), Some(&2));
}
