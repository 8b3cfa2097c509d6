//! ReadIndex: Diss. §6.4.

use consensusctl_core::{DataId, Epoch, Index, ReadId, RejectReason, Role};

use super::cluster::Cluster;
use crate::{AppendEntriesResponse, AppendOutcome, Attempt, Body, ReadIndex, ReadIndexResponse, Rpc};

fn points(cluster: &Cluster, id: u64) -> Vec<(u64, u64)> {
    let point = |(read, result): &(ReadId, Result<Index, _>)| (read.0, result.as_ref().expect("a point").0);
    cluster.node(id).reads.iter().map(point).collect()
}

#[test]
fn any_server_gets_a_read_point_without_waiting_for_a_timer() {
    let mut cluster = Cluster::led(3);
    cluster.propose(1, "a");
    cluster.settle();
    let before = cluster.now;
    cluster.read(1, 1);
    cluster.read(2, 2);
    cluster.settle();
    assert_eq!((points(&cluster, 1), points(&cluster, 2)), (vec![(1, 2)], vec![(2, 2)]));
    assert_eq!(cluster.now, before);
}

#[test]
fn a_followers_request_needs_no_round_if_the_follower_and_the_leader_are_a_quorum() {
    for (size, needs_round) in [(2, false), (3, false), (4, true), (5, true)] {
        let mut cluster = Cluster::led(size);
        cluster.journal.clear();
        cluster.read(2, 1);
        cluster.settle();
        assert_eq!(points(&cluster, 2), [(1, 1)]);
        assert_eq!(cluster.journal.contains("AppendEntries"), needs_round, "{size} servers");
    }
}

#[test]
fn a_request_from_another_data_directory_confirms_nothing() {
    // The follower may have forgotten a vote in a later term.
    for (data, is_answered) in [(DataId::BOOTSTRAP, true), (DataId(7), false)] {
        let mut cluster = Cluster::led(3);
        cluster.inject(2, 1, 1, Body::ReadIndex(ReadIndex { attempt: Attempt::default(), data }));
        let is_response = matches!(cluster.take(1, 2).message.body, Body::ReadIndexResponse(_));
        assert_eq!(is_response, is_answered, "{data:?}");
    }
}

#[test]
fn a_follower_gets_no_read_point_before_the_terms_noop_is_committed() {
    let mut cluster = Cluster::led(3);
    cluster.crash(1);
    cluster.campaign(2);
    while cluster.role(2) != Role::Leader {
        cluster.deliver_if(|_| true);
    }
    cluster.journal.clear();
    cluster.inject(
        3,
        2,
        2,
        Body::ReadIndex(ReadIndex { attempt: Attempt::default(), data: DataId::BOOTSTRAP }),
    );
    cluster.settle();
    assert!(cluster.journal.contains("ReadIndexResponse attempt 0 at 2"), "{}", cluster.journal);
}

#[test]
fn a_single_server_answers_immediately() {
    let mut cluster = Cluster::led(1);
    cluster.read(1, 1);
    assert_eq!(points(&cluster, 1), [(1, 1)]);
}

#[test]
fn reads_need_no_disk() {
    let mut cluster = Cluster::led(3);
    for id in 1..=3 {
        cluster.node_mut(id).disk_on = false;
    }
    cluster.propose(1, "a");
    cluster.read(2, 1);
    cluster.settle();
    assert_eq!(points(&cluster, 2), [(1, 1)]);
}

#[test]
fn no_read_point_before_the_terms_noop_is_committed() {
    // The new leader knows only index 1 as committed, but the old one has committed index 2.
    let mut cluster = Cluster::led(3);
    cluster.propose(1, "a");
    while cluster.commit(1) < 2 {
        cluster.deliver_if(|_| true);
    }
    cluster.network.clear();
    assert_eq!(cluster.commit(2), 1);
    cluster.crash(1);
    cluster.campaign(2);
    while cluster.role(2) != Role::Leader {
        cluster.deliver_if(|_| true);
    }
    cluster.read(2, 1);
    assert_eq!(points(&cluster, 2), []);
    cluster.settle();
    assert_eq!(points(&cluster, 2), [(1, 3)]);
}

#[test]
fn answers_to_an_earlier_round_confirm_nothing() {
    // A read arrives during a round. The responses to that round may have been sent before the read arrived, and even
    // before another leader committed something. So the read waits for the next round.
    let mut cluster = Cluster::led(3);
    cluster.read(1, 1);
    cluster.read(1, 2);
    assert_eq!(cluster.network.len(), 2, "one round for both followers");
    assert!(cluster.deliver_if(|e| e.to == 2));
    assert!(cluster.deliver_if(|e| e.to == 1));
    assert_eq!(points(&cluster, 1), [(1, 1)]);
    // A duplicate response to the first round.
    let old = AppendEntriesResponse {
        round: 1,
        data: DataId::BOOTSTRAP,
        outcome: AppendOutcome::Matched(Index(1)),
    };
    cluster.inject(3, 1, 1, Body::AppendEntriesResponse(old));
    assert_eq!(points(&cluster, 1).len(), 1);
    cluster.settle();
    assert_eq!(points(&cluster, 1).len(), 2);
}

#[test]
fn a_deposed_leader_answers_no_read() {
    let mut cluster = Cluster::led(3);
    cluster.isolate(1);
    cluster.read(1, 1);
    cluster.advance(4_000);
    assert_eq!(points(&cluster, 1), []);
    cluster.propose(2, "a");
    cluster.heal();
    cluster.advance(900);
    assert_eq!(points(&cluster, 1).len(), 1, "asked the new leader");
    assert!(points(&cluster, 1)[0].1 >= 2);
}

#[test]
fn a_late_answer_to_another_attempt_is_ignored() {
    let mut cluster = Cluster::led(3);
    cluster.read(2, 1);
    cluster.network.clear();
    for attempt in [Attempt { incarnation: 0, counter: 1 }, Attempt { incarnation: 1, counter: 2 }] {
        cluster.inject(1, 2, 1, Body::ReadIndexResponse(ReadIndexResponse { attempt, index: Index(0) }));
    }
    assert_eq!(points(&cluster, 2), []);
    cluster.advance(1_300);
    assert_eq!(points(&cluster, 2), [(1, 1)], "asked again");
}

#[test]
fn a_read_without_a_leader_is_rejected_in_time() {
    let mut cluster = Cluster::new(3);
    cluster.isolate(1);
    cluster.read(1, 7);
    cluster.advance(5_001);
    let (read, result) = &cluster.node(1).reads[0];
    let rejection = result.clone().expect_err("no leader");
    assert_eq!((read.0, rejection.reason, rejection.never_executed), (7, RejectReason::NoLeader, true));
    assert_eq!(cluster.node(1).reads.len(), 1);
}

#[test]
fn waiting_reads_are_limited() {
    let mut cluster = Cluster::with_options(3, |options| options.max_pending_requests = 2);
    (0..3).for_each(|read| cluster.read(1, read));
    assert_eq!(cluster.node(1).reads.len(), 1);
    assert!(matches!(&cluster.node(1).reads[0].1, Err(r) if r.reason == RejectReason::TooManyRequests));
}

#[test]
fn a_late_response_to_a_request_from_an_earlier_term_confirms_no_round() {
    // n1 leads term 1, and its message of round 4 to n3 is delayed.
    let mut cluster = Cluster::led(3);
    for read in 1..=3 {
        cluster.read(1, read);
        cluster.settle();
    }
    cluster.read(1, 4);
    let late = cluster.take(1, 3);
    cluster.settle();
    assert_eq!(points(&cluster, 1).len(), 4, "n2 confirms it");
    // n1 hears from no other server, steps down, and is elected again. Then n3 answers the late request in term 2.
    while cluster.role(1) == Role::Leader {
        cluster.timeout(1);
        cluster.network.clear();
    }
    cluster.elect(1);
    assert_eq!(cluster.raft(3).term(), Epoch(2));
    cluster.deliver(late);
    let answer = cluster.take(3, 1);
    // n2 confirms rounds 1 to 3 of term 2. Then n1 is isolated, and n2 commits without it.
    cluster.block(1, 3);
    for read in 5..=7 {
        cluster.read(1, read);
        cluster.settle();
    }
    assert_eq!(points(&cluster, 1).len(), 7);
    cluster.isolate(1);
    cluster.elect(2);
    cluster.propose(2, "new");
    cluster.settle();
    assert!(cluster.commit(2) > cluster.commit(1));
    // A read starts round 4. n3's response to round 4 of term 1 arrives, and a duplicate of n2's response to round 3.
    cluster.read(1, 8);
    cluster.network.clear();
    cluster.heal();
    cluster.deliver(answer);
    let old = AppendEntriesResponse {
        round: 3,
        data: DataId::BOOTSTRAP,
        outcome: AppendOutcome::Matched(Index(1)),
    };
    cluster.inject(2, 1, 2, Body::AppendEntriesResponse(old));
    assert_eq!(points(&cluster, 1).len(), 7, "the read would return an old value");
}

#[test]
fn a_late_response_to_a_request_from_an_earlier_term_does_not_count_for_check_quorum() {
    // Check-quorum (Diss. §6.2): a server that only reports the end of an earlier term does not follow this leader.
    let mut cluster = Cluster::led(3);
    cluster.isolate(1);
    let mut answers = 0;
    while cluster.role(1) == Role::Leader {
        cluster.timeout(1);
        cluster.network.clear();
        cluster.heal();
        for rpc in [Rpc::AppendEntries, Rpc::InstallSnapshot, Rpc::RequestVote] {
            cluster.inject(3, 1, 1, Body::TermOver(rpc));
        }
        cluster.isolate(1);
        answers += 1;
        assert!(answers < 100, "it does not step down");
    }
}
