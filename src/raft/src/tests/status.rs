//! What a server tells the operator and the web UI about itself.

use bytes::Bytes;
use consensusctl_core::{
    DataId, Epoch, FailureDetection as _, Index, Input, Inspection, NodeId, Presentation as _, Pressure,
    Shortage,
};

use super::cluster::Cluster;
use crate::{Body, Raft, RequestVoteResponse};

#[test]
fn the_status_shows_how_far_entries_have_got() {
    let mut cluster = Cluster::led_with(3, |options| options.snapshot_log_bytes = 1);
    cluster.finish_checkpoint(1);
    cluster.propose_batch(1, 2);
    cluster.settle();
    cluster.handle(1, Input::Applied { index: Index(2), outcomes: Vec::new() });
    cluster.propose(1, "a");
    let status = cluster.node(1).status();
    assert_eq!((status.snapshot, status.applied, status.committed, status.last), (1, 2, 3, 4));
    assert!(!status.abstains);
    assert_eq!(cluster.raft(2).working_leader(), Some(NodeId(1)));
}

#[test]
fn a_leader_shows_the_state_of_each_follower() {
    let mut cluster = Cluster::new(5);
    cluster.crash(5);
    cluster.elect(1);
    cluster.storage(4, Pressure::Full(Shortage::Disk));
    cluster.propose(1, "a");
    cluster.advance(300);
    let peers = cluster.node(1).status().peers;
    let shown: Vec<_> = peers.iter().map(|peer| (peer.matched, &*peer.state, peer.why.as_deref())).collect();
    let expected = [
        (2, "replicating", None),
        (2, "replicating", None),
        (1, "disk full", Some("takes no entries: its disk is full")),
        (0, "probing", Some("has not answered the leader for 0.3 s")),
    ];
    assert_eq!(shown, expected);
}

#[test]
fn a_candidate_counts_refusals_as_signs_of_life() {
    let mut cluster = Cluster::led(5);
    cluster.inject(1, 2, 1, Body::TimeoutNow);
    let mut answer = |from, granted| {
        let response = RequestVoteResponse { pre_vote: false, granted, data: DataId::BOOTSTRAP };
        cluster.inject(from, 2, 2, Body::RequestVoteResponse(response));
        cluster.node(2).status().why
    };
    assert_eq!(answer(3, true)[1], "no quorum: 2 of 5 reachable");
    assert_eq!(answer(4, false), ["no leader known for 0.0 s: vote got 2 of 3 needed, 1 refused"]);
    assert!(answer(5, true).contains(&"the term's first entry is not committed yet".to_owned()));
}

#[test]
fn an_inspection_shows_each_kind_of_entry_and_what_is_not_on_disk() {
    let mut cluster = Cluster::led(3);
    cluster.change_voters(1, &[2, 3]);
    cluster.advance(200);
    let leader = cluster.raft(2).working_leader().unwrap().0;
    cluster.node_mut(leader).disk_on = false;
    cluster.propose(leader, "a");
    let slots = cluster.raft(leader).inspect(cluster.now).slots;
    let kinds: Vec<_> = slots[..4].iter().map(|slot| slot.what).collect();
    assert_eq!(kinds, ["configuration", "C_old,new", "configuration", "no-op"]);
    let unsynced = slots.into_iter().filter(|slot| slot.is_unsynced);
    let unsynced: Vec<_> = unsynced.map(|slot| (slot.index, slot.epoch, slot.commands)).collect();
    assert_eq!(unsynced, [(Index(5), Some(Epoch(2)), Some((Bytes::from_static(b"a"), 1)))]);
}

#[test]
fn an_inspection_shows_the_end_of_the_log_and_the_state_of_the_role() {
    let mut cluster = Cluster::led(2);
    cluster.propose_batch(1, 99);
    let leader = cluster.raft(1).inspect(cluster.now);
    assert_eq!((leader.slots.len(), leader.slots.last().unwrap().index), (Inspection::SLOTS, Index(100)));
    assert_eq!((leader.timer, leader.next), (None, vec![(NodeId(2), Index(101))]));
    let expiry = cluster.now + cluster.raft(2).inspect(cluster.now).timer.unwrap().left;
    cluster.campaign(2);
    assert_eq!(cluster.now, expiry);
}

#[test]
fn the_announced_timeouts_enclose_the_replacement_of_a_leader() {
    let mut cluster = Cluster::led(3);
    let options = cluster.raft(1).server.options.clone();
    let isolated_at = cluster.now;
    cluster.isolate(1);
    while cluster.raft(1).working_leader().is_some() {
        cluster.timeout(1);
    }
    let unnoticed = cluster.now.since(isolated_at);
    assert!((options.heartbeat_interval()..unnoticed).contains(&Raft::leader_timeout(&options)));
    assert!(unnoticed + options.election_timeout_max() < Raft::grace_period(&options));
}

#[test]
fn stored_records_are_shown_with_their_commands() {
    let mut cluster = Cluster::led(2);
    cluster.propose(1, "abc");
    let show = |record| Raft::show_record(record, |command| format!("{} bytes", command.len()));
    let records = cluster.records(1);
    let lines: Vec<_> = records.iter().map(show).collect();
    assert_eq!(lines, ["term 1, vote for n1", "1  term 1  members 1, 2", "2  term 1  3 bytes"]);
    assert!(lines[0].starts_with(Raft::VOCABULARY.epoch), "shared code uses the same word");
}
