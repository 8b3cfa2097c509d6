//! Strict protection against rollbacks: a server restarts with an older copy of its disk, and nobody can tell.

use std::sync::Arc;

use consensusctl_core::{
    DataId, Epoch, Index, LostCommit, MemberSpec, MembershipChange, NodeId, Observed, Protocol as _, Role,
};

use super::cluster::Cluster;
use crate::message::{AppendEntries, RecoveryResponse};
use crate::{Body, Entry, Payload, RequestVote, RollbackProtection};

fn strict(size: u64) -> Cluster {
    Cluster::led_with(size, |options| options.rollback_protection = RollbackProtection::Strict)
}

/// Stops a server that has acknowledged an entry which only `holders` have, and puts an older copy of its disk back.
fn with_old_copy(cluster: &mut Cluster, id: u64, holders: &[u64]) {
    let copy = cluster.records(id).len();
    for other in (1..=5).filter(|other| *other != id && !holders.contains(other)) {
        cluster.isolate(other);
    }
    cluster.propose(1, "acknowledged");
    cluster.settle();
    assert_eq!(cluster.commit(1), 2, "a quorum has it");
    cluster.crash(id);
    cluster.truncate_disk(id, copy);
    cluster.heal();
    for holder in holders {
        cluster.crash(*holder);
    }
}

#[test]
fn an_acknowledged_entry_is_missed_until_one_that_has_it_is_back() {
    let mut cluster = strict(5);
    with_old_copy(&mut cluster, 3, &[1, 2]);
    cluster.restart(3);
    cluster.advance(20_000);
    assert!(
        [3, 4, 5].iter().all(|id| cluster.role(*id) != Role::Leader),
        "three of five, but one has forgotten"
    );
    let why = cluster.node(3).status().why;
    let expected = "2 of the 3 others needed have said what may be missing here";
    assert!(why[0].contains(expected), "{why:?}");
    cluster.restart(2);
    cluster.advance(10_000);
    assert_eq!(cluster.role(2), Role::Leader, "only this one has everything");
    cluster.propose(2, "next");
    cluster.settle();
    assert_eq!(cluster.commands(4), ["acknowledged", "next"]);
}

#[test]
#[should_panic(expected = "two entries committed at 2")]
fn without_strict_protection_the_entry_would_be_lost() {
    let mut cluster = Cluster::led(5);
    with_old_copy(&mut cluster, 3, &[1, 2]);
    cluster.restart(3);
    cluster.advance(20_000);
}

#[test]
fn all_servers_may_restart_at_once() {
    for size in 1..=5 {
        let mut cluster = strict(size);
        cluster.propose(1, "a");
        cluster.settle();
        (1..=size).for_each(|id| cluster.restart(id));
        cluster.advance(10_000);
        let leader = (1..=size).find(|id| cluster.role(*id) == Role::Leader);
        assert!(leader.is_some_and(|leader| cluster.commit(leader) > 2), "{size} servers");
    }
}

#[test]
fn a_server_does_not_vote_in_a_term_in_which_it_may_have_voted() {
    let mut cluster = strict(3);
    cluster.crash(3);
    cluster.truncate_disk(3, 0);
    cluster.restart(3);
    cluster.timeout(3);
    cluster.settle();
    let term = cluster.raft(3).term();
    let request =
        |term: Epoch| RequestVote { pre_vote: false, transfer: true, last_index: Index(9), last_term: term };
    cluster.inject(2, 3, term.0, Body::RequestVote(request(term)));
    assert_eq!(cluster.raft(3).voted_for(), None, "term {term}");
    cluster.inject(2, 3, term.next().0, Body::RequestVote(request(term)));
    assert_eq!(cluster.raft(3).voted_for().map(|node| node.0), Some(2));
}

#[test]
fn a_server_does_not_repeat_a_vote_that_it_knows_only_from_its_disk() {
    let mut cluster = strict(3);
    cluster.restart(3);
    cluster.timeout(3);
    cluster.settle();
    let term = cluster.raft(3).term();
    assert_eq!(cluster.raft(3).voted_for(), Some(NodeId(1)));
    let request = RequestVote { pre_vote: false, transfer: true, last_index: Index(9), last_term: term };
    cluster.inject(1, 3, term.0, Body::RequestVote(request));
    let answer = cluster.take(3, 1).message.body;
    assert!(matches!(&answer, Body::RequestVoteResponse(response) if !response.granted), "{answer:?}");
}

#[test]
fn an_acknowledgement_of_an_earlier_incarnation_does_not_count() {
    let mut cluster = strict(5);
    cluster.propose(1, "a");
    cluster.deliver_if(|envelope| envelope.to == 3);
    let acknowledgement = cluster.take(3, 1);
    cluster.restart(3);
    cluster.timeout(3);
    cluster.deliver_if(|envelope| (envelope.from, envelope.to) == (3, 1));
    cluster.deliver(acknowledgement);
    let of_server_3 = cluster.raft(1).progress().find(|(id, ..)| id.0 == 3);
    assert_eq!(of_server_3.map(|(_, _, matched, _)| matched), Some(Index::ZERO));
    cluster.settle();
    cluster.advance(1_000);
    assert_eq!(cluster.commit(3), 2);
}

#[test]
fn a_server_that_missed_a_change_of_members_asks_the_new_ones() {
    let mut cluster = strict(3);
    cluster.crash(3);
    cluster.join(4);
    cluster.change_voters(1, &[1, 3, 4]);
    cluster.advance(5_000);
    cluster.crash(2);
    cluster.restart(3);
    cluster.advance(5_000);
    assert!(cluster.raft(3).configuration().ids().eq([1, 3, 4].map(NodeId)));
    assert!(!cluster.raft(3).server.recovery.is_in_doubt(), "server 2 is gone for good");
    cluster.crash(1);
    cluster.advance(10_000);
    assert!([3, 4].iter().any(|id| cluster.role(*id) == Role::Leader));
}

#[test]
fn nobody_hands_the_leadership_to_a_server_that_lacks_what_it_has_forgotten() {
    let mut cluster = strict(3);
    let copy = cluster.records(3).len();
    cluster.propose(1, "acknowledged");
    cluster.settle();
    cluster.crash(3);
    cluster.truncate_disk(3, copy);
    cluster.restart(3);
    cluster.timeout(3);
    while cluster
        .deliver_if(|envelope| matches!(envelope.message.body, Body::Recovery(_) | Body::RecoveryResponse(_)))
    {
    }
    assert!(!cluster.raft(3).server.recovery.is_in_doubt());
    let term = cluster.raft(1).term();
    let heartbeat = AppendEntries {
        prev_index: Index::ZERO,
        prev_term: Epoch::ZERO,
        commit: Index::ZERO,
        round: 0,
        reply: true,
        entries: Vec::new(),
    };
    cluster.inject(1, 3, term.0, Body::AppendEntries(heartbeat));
    cluster.inject(1, 3, term.0, Body::TimeoutNow);
    assert_eq!((cluster.role(3), cluster.raft(3).term()), (Role::Follower, term));
}

#[test]
fn nobody_waits_for_an_entry_that_only_the_owner_of_an_old_copy_had() {
    let mut cluster = strict(3);
    let copy = cluster.records(1).len();
    cluster.isolate(1);
    cluster.propose(1, "never committed");
    cluster.settle();
    cluster.heal();
    for id in 1..=3 {
        cluster.restart(id);
    }
    for id in [2, 3] {
        cluster.timeout(id);
        cluster.settle();
        assert!(!cluster.raft(id).server.recovery.is_in_doubt());
        assert!(cluster.raft(id).server.may_have_forgotten().is_some());
    }
    cluster.crash(1);
    cluster.truncate_disk(1, copy);
    cluster.restart(1);
    cluster.advance(20_000);
    assert!((1..=3).any(|id| cluster.role(id) == Role::Leader));
}

#[test]
fn a_server_whose_known_peers_were_all_replaced_asks_those_that_call_it() {
    let mut cluster = strict(3);
    cluster.crash(3);
    cluster.join(4);
    cluster.join(5);
    cluster.change_voters(1, &[3, 4, 5]);
    cluster.advance(10_000);
    cluster.crash(1);
    cluster.crash(2);
    cluster.restart(3);
    assert!(cluster.raft(3).survives_old_copy());
    cluster.advance(10_000);
    assert!(!cluster.raft(3).server.recovery.is_in_doubt());
    assert_eq!(cluster.commit(3), cluster.commit(4));
}

#[test]
fn a_configuration_that_was_overruled_does_not_name_those_who_must_answer() {
    let mut cluster = strict(7);
    cluster.isolate(1);
    for _ in 0..10 {
        cluster.propose(1, "never committed");
    }
    cluster.change_voters(1, &[1, 2, 3, 4, 5]);
    cluster.advance(5_000);
    let leader = (2..=7).find(|id| cluster.role(*id) == Role::Leader).unwrap();
    cluster.change_voters(leader, &[1, 6, 7]);
    cluster.advance(5_000);
    assert!(cluster.raft(1).configuration().index > cluster.raft(7).configuration().index);
    (1..=7).for_each(|id| cluster.crash(id));
    cluster.heal();
    cluster.restart(6);
    cluster.restart(7);
    cluster.restart(1);
    cluster.advance(20_000);
    assert!(cluster.commit(1) > 1 && cluster.commit(1) == cluster.commit(7));
}

/// Server 1 restarts with a configuration of term 1 at a high index, which was never committed.
fn with_overruled_configuration() -> Cluster {
    let mut cluster = strict(3);
    cluster.isolate(1);
    cluster.propose_batch(1, 10);
    cluster.change_voters(1, &[1, 2]);
    cluster.settle();
    cluster.restart(1);
    cluster.timeout(1);
    cluster
}

/// An answer to server 1, with a log of term 2 that ends in these members, at a lower index than its own.
fn answer(cluster: &Cluster, members: &[(u64, bool)]) -> RecoveryResponse {
    let specs = members.iter().map(|(id, votes)| (NodeId(*id), MemberSpec::new(format!("n{id}"), *votes)));
    let first = cluster.raft(2).configuration();
    let mut later = first.towards(&MembershipChange::new(first.index, specs.collect())).unwrap();
    while let Some(next) = later.next(|_| Observed { data: Some(DataId::BOOTSTRAP), caught_up: true }) {
        later = next;
    }
    later.index = cluster.raft(1).server.configuration().index.prev();
    RecoveryResponse {
        incarnation: cluster.raft(1).server.recovery.crash_vector.incarnation_of(NodeId(1)),
        last_index: later.index,
        last_term: Epoch(2),
        configuration: Arc::new(later),
        commit_term: Epoch(1),
        commit_index: Index(1),
        data: Some(DataId::BOOTSTRAP),
    }
}

/// Whether server 1 knows enough after this answer.
fn is_enough(cluster: &mut Cluster, from: u64, response: &RecoveryResponse) -> bool {
    cluster.inject(from, 1, 2, Body::RecoveryResponse(response.clone()));
    !cluster.raft(1).server.recovery.is_in_doubt()
}

#[test]
fn the_members_of_a_better_log_are_asked_even_if_their_index_is_lower_and_not_known_to_be_committed() {
    let mut cluster = with_overruled_configuration();
    let response = answer(&cluster, &[(1, true), (4, true), (5, true)]);
    assert_eq!(
        [2, 3, 5, 4].map(|from| is_enough(&mut cluster, from, &response)),
        [false, false, false, true]
    );
}

#[test]
fn only_the_members_of_the_best_log_must_answer_and_with_the_data_that_it_names() {
    let mut cluster = with_overruled_configuration();
    let response = answer(&cluster, &[(1, true), (4, true)]);
    assert!(!is_enough(&mut cluster, 4, &RecoveryResponse { data: Some(DataId(7)), ..response.clone() }));
    assert!(is_enough(&mut cluster, 4, &response));
}

#[test]
fn of_a_learners_log_only_the_committed_entries_are_missed() {
    for (commit_term, is_missed) in [(Epoch(1), false), (Epoch(2), true)] {
        let mut cluster = with_overruled_configuration();
        let response = RecoveryResponse { commit_term, ..answer(&cluster, &[(1, true), (4, false)]) };
        assert!(is_enough(&mut cluster, 4, &response));
        assert_eq!(cluster.raft(1).server.may_have_forgotten().is_some(), is_missed);
    }
}

#[test]
fn nobody_waits_for_entries_that_only_a_voter_has_who_does_not_know_that_it_votes() {
    let mut cluster = with_overruled_configuration();
    let unaware = answer(&cluster, &[(1, true), (4, false), (5, false)]);
    let mut best = answer(&cluster, &[(1, true), (4, true), (5, false)]);
    best.last_index = unaware.last_index.next();
    assert!(!is_enough(&mut cluster, 5, &best));
    assert!(is_enough(&mut cluster, 4, &unaware));
    assert_eq!(cluster.raft(1).server.may_have_forgotten(), None);
}

#[test]
fn a_server_asks_again_until_its_own_configuration_is_overruled() {
    let mut cluster = strict(5);
    cluster.isolate(1);
    cluster.change_voters(1, &[1, 4, 5]);
    cluster.settle();
    cluster.crash(5);
    cluster.heal();
    cluster.restart(1);
    cluster.timeout(1);
    cluster.settle();
    assert!(cluster.raft(1).server.recovery.is_in_doubt(), "node 5 does not answer");
    cluster.advance(10_000);
    assert!(!cluster.raft(1).server.recovery.is_in_doubt());
}

#[test]
fn a_server_that_asks_nobody_does_not_claim_to_survive_an_old_copy() {
    assert!(!strict(3).raft(1).survives_old_copy(), "its directory is new");
    let mut alone = strict(1);
    alone.restart(1);
    assert!(!alone.raft(1).survives_old_copy());
}

#[test]
fn a_server_reports_a_leader_that_lacks_what_was_committed() {
    for restarts in [false, true] {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, "acknowledged");
        cluster.settle();
        if restarts {
            let committed = cluster.raft(2).commit_point().unwrap();
            cluster.restart(2);
            cluster.raft_mut(2).remember(committed);
        }
        let old = cluster.raft(1).term();
        let new = cluster.raft(1).term().next();
        let mut append = |entries| {
            let prev_index = Index(1);
            let commit = Index(1);
            let append = AppendEntries { prev_index, prev_term: old, commit, round: 0, reply: true, entries };
            cluster.inject(3, 2, new.0, Body::AppendEntries(append));
            cluster.node(2).status().lost
        };
        assert_eq!(append(Vec::new()), None);
        let lost = append(vec![Entry { index: Index(2), term: new, payload: Payload::Noop }]);
        assert_eq!(lost, Some(LostCommit { index: 2, is_executed: !restarts }));
    }
}
