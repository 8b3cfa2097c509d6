//! Slow, stalled and full disks.

use consensusctl_core::{Index, Input, NodeId, Pressure, RejectReason, Role, Shortage};

use super::cluster::Cluster;

#[test]
fn a_leader_whose_disk_stalls_transfers_leadership() {
    let mut cluster = Cluster::led(3);
    cluster.node_mut(1).disk_on = false;
    cluster.propose(1, "a");
    cluster.advance(1_000);
    assert_ne!(cluster.role(1), Role::Leader);
    let leader = (2..=3).find(|id| cluster.role(*id) == Role::Leader).expect("there is another leader");
    assert_eq!(cluster.commands(leader), ["a"]);
    assert!(cluster.node(1).status().why.iter().any(|why| why.contains("disk has not answered")));
    // It does not become the leader while its disk is stalled, and catches up afterwards.
    cluster.advance(5_000);
    assert_eq!(cluster.role(leader), Role::Leader);
    cluster.node_mut(1).disk_on = true;
    cluster.sync(1);
    cluster.advance(200);
    assert_eq!(cluster.commands(1), ["a"]);
}

#[test]
fn a_leader_whose_disk_stalls_without_writes_transfers_leadership() {
    let mut cluster = Cluster::led(3);
    cluster.advance(5_000);
    assert_eq!(
        (cluster.role(1), cluster.records(1).len()),
        (Role::Leader, 2),
        "a probe of the disk writes nothing"
    );
    cluster.node_mut(1).disk_on = false;
    cluster.advance(3_000);
    assert_ne!(cluster.role(1), Role::Leader);
    assert!((2..=3).any(|id| cluster.role(id) == Role::Leader), "there is another leader");
    assert!(cluster.node(1).status().why.iter().any(|why| why.contains("disk has not answered")));
    cluster.node_mut(1).disk_on = true;
    cluster.sync(1);
    cluster.advance(200);
    assert!(cluster.node(1).status().why.is_empty(), "{:?}", cluster.node(1).status().why);
}

#[test]
fn data_waiting_for_a_stalled_disk_is_bounded() {
    // The leader changes many times while a follower's disk is stalled.
    let mut cluster = Cluster::led_with(3, |options| {
        options.max_append_bytes = 1_000;
        options.max_inflight_bytes = 4_000;
    });
    cluster.node_mut(3).disk_on = false;
    let mut leader = 1;
    for _ in 0..6 {
        for _ in 0..100 {
            cluster.propose(leader, "x");
            cluster.settle();
        }
        cluster.advance(2_000);
        cluster.handle(leader, Input::TransferLeadership(Some(NodeId(3 - leader))));
        cluster.settle();
        leader = 3 - leader;
        assert_eq!(cluster.role(leader), Role::Leader);
        let (bytes, messages) = cluster.node(3).waiting();
        assert!(
            bytes <= 8_000 && messages <= 200,
            "{bytes} bytes of records and {messages} messages are waiting"
        );
    }
    assert_eq!(cluster.commands(leader).len(), 600);
    cluster.node_mut(3).disk_on = true;
    cluster.sync(3);
    cluster.advance(2_000);
    assert_eq!(cluster.commands(3).len(), 600);
}

#[test]
fn a_server_whose_disk_has_stalled_does_not_campaign() {
    let mut cluster = Cluster::led(3);
    cluster.node_mut(2).disk_on = false;
    cluster.propose(1, "a");
    cluster.settle();
    cluster.crash(1);
    cluster.crash(3);
    cluster.advance(5_000);
    assert_eq!((cluster.role(2), cluster.raft(2).term().0), (Role::Follower, 1));
    // Not even if another server would vote for it.
    cluster.restart(3);
    cluster.advance(5_000);
    assert_eq!(cluster.role(2), Role::Follower);
}

#[test]
fn a_follower_with_a_full_disk_votes_and_accepts_entries_when_there_is_space() {
    let mut cluster = Cluster::led(3);
    cluster.storage(3, Pressure::Full(Shortage::Disk));
    cluster.journal.clear();
    cluster.propose(1, "a");
    cluster.propose(1, "b");
    cluster.advance(1_000);
    assert_eq!((cluster.commands(1).len(), cluster.raft(3).last_index().0), (2, 1));
    let refusals = cluster.journal.matches("AppendEntriesResponse the disk is full").count();
    assert!((10..=25).contains(&refusals), "one per heartbeat: {refusals}");
    let status = cluster.node(1).status();
    assert_eq!(status.peers[1].state, "disk full");
    let why = status.peers[1].why.as_deref();
    assert_eq!(why, Some("takes no entries: its disk is full"), "{status:?}");

    cluster.isolate(1);
    cluster.advance(700);
    cluster.elect(2);
    cluster.storage(3, Pressure::Ok);
    cluster.advance(200);
    assert_eq!(cluster.commands(3), ["a", "b"]);
}

#[test]
fn a_leader_with_a_full_disk_refuses_proposals_and_transfers_leadership() {
    let mut cluster = Cluster::led(3);
    cluster.storage(1, Pressure::Full(Shortage::Disk));
    cluster.propose(1, "a");
    assert_eq!(cluster.node(1).rejected.len(), 1);
    cluster.settle();
    assert_ne!(cluster.role(1), Role::Leader);
}

#[test]
fn a_leader_refuses_proposals_when_its_log_in_memory_is_full() {
    let mut cluster =
        Cluster::led_with(3, |options| (options.max_memory_log_bytes, options.keep_log_bytes) = (200, 0));
    for _ in 0..5 {
        cluster.propose(1, "x");
    }
    assert_eq!(cluster.node(1).rejected.len(), 2);
    let why = cluster.node(1).status().why;
    assert_eq!(why, ["the log in memory is full: new writes are refused until entries are committed"]);
    cluster.settle();
    cluster.propose(1, "x");
    assert_eq!(cluster.node(1).rejected.len(), 2, "the committed entries were evicted");
}

#[test]
fn a_follower_takes_no_more_entries_than_it_can_execute() {
    let mut cluster = Cluster::led_with(3, |options| {
        options.max_memory_log_bytes = 1000;
        options.keep_log_bytes = 0;
        options.max_append_entries = 1;
        options.max_inflight_messages = 2;
    });
    let execute = |cluster: &mut Cluster, id| {
        cluster.handle(id, Input::Applied { index: Index(cluster.commit(id)), outcomes: Vec::new() });
    };
    for _ in 0..50 {
        cluster.propose(1, "x");
        cluster.settle();
        execute(&mut cluster, 2);
    }
    cluster.advance(500);
    assert!(cluster.commit(1) == 51 && cluster.commit(3) < 12, "{}", cluster.commit(3));
    for _ in 0..10 {
        execute(&mut cluster, 3);
        cluster.advance(100);
    }
    assert_eq!(cluster.commit(3), 51);
}

#[test]
fn status_explains_problems() {
    let mut cluster = Cluster::led(3);
    cluster.isolate(3);
    cluster.advance(700);
    let status = cluster.node(1).status();
    assert!(status.why.is_empty(), "a follower's problem is reported for the follower: {status:?}");
    let why = status.peers[1].why.clone().unwrap_or_default();
    assert!(why.starts_with("has not answered the leader for 0."), "{why:?}");
    cluster.isolate(1);
    cluster.advance(400);
    let why = cluster.node(1).status().why;
    assert_eq!(why[0], "no quorum: 1 of 3 reachable", "{why:?}");
    cluster.advance(2_000);
    let why = cluster.node(1).status().why;
    assert!(why[0].starts_with("no leader known for ") && why[1] == "no quorum: 1 of 3 reachable", "{why:?}");
}

#[test]
fn if_all_disks_are_full_there_is_a_leader_that_serves_reads() {
    let mut cluster = Cluster::led(3);
    cluster.propose(1, "a");
    cluster.settle();
    (1..=3).for_each(|id| cluster.storage(id, Pressure::Full(Shortage::Disk)));
    cluster.advance(3_000);
    let leaders: Vec<u64> = (1..=3).filter(|id| cluster.role(*id) == Role::Leader).collect();
    assert_eq!(leaders.len(), 1);
    assert!(cluster.raft(leaders[0]).term().0 <= 3, "leadership is not passed around");
    cluster.read(leaders[0], 1);
    cluster.advance(100);
    assert_eq!(cluster.node(leaders[0]).reads.len(), 1);
    assert!(cluster.node(leaders[0]).reads[0].1.is_ok());
    cluster.propose(leaders[0], "b");
    assert_eq!(cluster.node(leaders[0]).rejected[0].1.reason, RejectReason::StorageFull);
    (1..=3).for_each(|id| cluster.storage(id, Pressure::Ok));
    cluster.propose(leaders[0], "c");
    cluster.advance(1_000);
    (1..=3).for_each(|id| assert_eq!(cluster.commands(id), ["a", "c"]));
}

#[test]
fn a_server_that_cannot_send_queues_no_messages() {
    let mut cluster = Cluster::led(3);
    // Its disk stalls while writing the record of a new term, and every message waits for that record.
    cluster.node_mut(3).disk_on = false;
    cluster.handle(1, Input::TransferLeadership(Some(NodeId(2))));
    cluster.advance(1_000);
    assert_eq!(cluster.node(3).status().leader, Some(NodeId(2)));
    for number in 0..100 {
        cluster.propose(3, "a");
        cluster.read(3, number);
    }
    cluster.advance(2_000);
    let held = cluster.node(3).held_kinds();
    assert!(!held.iter().any(|kind| matches!(*kind, "Forward" | "ReadIndex")), "{held:?}");
    cluster.node_mut(3).disk_on = true;
    cluster.sync(3);
    cluster.advance(2_000);
    assert_eq!(cluster.commands(2).len(), 100);
    assert_eq!(cluster.node(3).reads.len(), 100);
}

#[test]
fn a_follower_whose_disk_was_full_while_the_log_was_compacted_gets_the_snapshot() {
    let mut cluster = Cluster::led_with(3, |options| {
        options.snapshot_log_bytes = 300;
        options.keep_log_bytes = 0;
    });
    cluster.storage(3, Pressure::Full(Shortage::Disk));
    for _ in 0..20 {
        cluster.propose(1, "a");
        cluster.settle();
    }
    cluster.advance(500);
    cluster.finish_checkpoint(1);
    cluster.storage(3, Pressure::Ok);
    cluster.advance(2_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
}
