//! Replication: §5.3, §5.4.2, Diss. §10.2.

use consensusctl_core::{DataId, Epoch, Index, Input, NodeId, Role};

use super::cluster::{Cluster, Envelope};
use crate::{AppendEntries, AppendEntriesResponse, AppendOutcome, Body, Entry, Message, Payload};

fn noop(index: u64, term: u64) -> Entry {
    Entry { index: Index(index), term: Epoch(term), payload: Payload::Noop }
}

fn append(prev: (u64, u64), commit: u64, entries: Vec<Entry>) -> Body {
    let prev_index = Index(prev.0);
    let prev_term = Epoch(prev.1);
    Body::AppendEntries(AppendEntries {
        prev_index,
        prev_term,
        commit: Index(commit),
        round: 0,
        reply: true,
        entries,
    })
}

fn outcome(cluster: &Cluster, from: u64, to: u64) -> AppendOutcome {
    match &cluster.sent(from, to).last().expect("an answer").body {
        Body::AppendEntriesResponse(response) => response.outcome,
        other => panic!("{other:?}"),
    }
}

#[test]
fn all_servers_execute_commands_in_the_same_order() {
    let mut cluster = Cluster::led(5);
    for command in ["a", "b", "c"] {
        cluster.propose(1, command);
    }
    cluster.settle();
    for id in 1..=5 {
        assert_eq!(cluster.commands(id), ["a", "b", "c"], "n{id}");
    }
}

#[test]
fn an_entry_of_an_old_term_is_not_committed_by_counting() {
    // Figure 8: (a) 1 leads term 1 and replicates entry 2 to 2 only; (b) 5 leads term 2 with its own entry 2; (c) 1
    // leads term 3 and replicates entry 2 of term 1 to a quorum, but not its no-op. Nothing may be committed.
    let mut cluster = Cluster::led(5);
    for other in [3, 4, 5] {
        cluster.block(1, other);
    }
    cluster.propose(1, "a");
    cluster.settle();
    assert_eq!(cluster.terms(2), [1, 1]);
    cluster.crash(1);
    cluster.crash(2);
    cluster.heal();
    cluster.campaign(5);
    while cluster.role(5) != Role::Leader {
        assert!(cluster.deliver_if(Envelope::message_is_vote));
    }
    cluster.network.clear();
    assert_eq!(cluster.terms(5), [1, 2]);
    cluster.crash(5);
    cluster.restart(1);
    cluster.restart(2);
    cluster.campaign(1);
    for _ in 0..100 {
        if cluster.role(1) != Role::Leader && !cluster.deliver_if(Envelope::message_is_vote) {
            cluster.campaign(1);
        }
    }
    assert_eq!(cluster.role(1), Role::Leader);
    assert!(cluster.raft(1).term() > Epoch(2));
    // The followers get entry 2, but not the no-op after it.
    cluster.network.clear();
    let term = cluster.raft(1).term().0;
    let old = cluster.raft(1).entry(Index(2)).expect("it is in the log").clone();
    cluster.inject(1, 3, term, append((1, 1), 1, vec![old]));
    assert_eq!(cluster.terms(3), [1, 1]);
    for follower in [2, 3] {
        let matched = AppendEntriesResponse {
            round: 0,
            data: DataId::BOOTSTRAP,
            outcome: AppendOutcome::Matched(Index(2)),
        };
        cluster.inject(follower, 1, term, Body::AppendEntriesResponse(matched));
    }
    assert!(cluster.commit(1) < 2, "an entry of term 1 is on three of five servers, but not committed");
    cluster.settle();
    cluster.advance(1_000);
    assert_eq!(cluster.commit(1), 3, "committed together with the no-op");
}

#[test]
fn a_missing_base_is_found_with_one_exchange_per_term() {
    // Ten entries of a deposed leader conflict with the new one's; the hint skips them all at once.
    let mut cluster = Cluster::led(3);
    cluster.isolate(1);
    for _ in 0..10 {
        cluster.propose(1, "lost");
    }
    cluster.settle();
    cluster.elect(2);
    for _ in 0..10 {
        cluster.propose(2, "kept");
    }
    cluster.settle();
    cluster.heal();
    cluster.journal.clear();
    cluster.advance(200);
    assert_eq!(cluster.terms(1), cluster.terms(2));
    let conflicts = cluster.journal.matches("Conflict").count();
    assert!(conflicts <= 2, "{}", cluster.journal);
}

#[test]
fn a_hint_contains_the_last_position_that_can_match() {
    let mut cluster = Cluster::new(2);
    let entries = [1, 1, 1, 2, 2, 4].into_iter().zip(1..).map(|(term, index)| noop(index, term)).collect();
    cluster.inject(1, 2, 4, append((0, 0), 0, entries));
    for (prev, hint) in [((9, 4), (6, 4)), ((6, 3), (5, 2)), ((5, 1), (3, 1)), ((4, 3), (4, 2))] {
        cluster.inject(1, 2, 4, append(prev, 0, Vec::new()));
        let expected =
            AppendOutcome::Conflict { prev_index: Index(prev.0), index: Index(hint.0), term: Epoch(hint.1) };
        assert_eq!(outcome(&cluster, 2, 1), expected);
    }
}

#[test]
fn a_delayed_append_does_not_undo_later_ones() {
    // §5.3: only a conflict truncates.
    let mut cluster = Cluster::new(2);
    cluster.inject(1, 2, 1, append((0, 0), 0, vec![noop(1, 1), noop(2, 1), noop(3, 1)]));
    cluster.inject(1, 2, 1, append((0, 0), 0, vec![noop(1, 1)]));
    assert_eq!(cluster.terms(2), [1, 1, 1]);
    assert_eq!(outcome(&cluster, 2, 1), AppendOutcome::Matched(Index(1)));
}

#[test]
fn a_commit_index_beyond_what_matches_commits_only_what_matches() {
    // The follower has an entry of another leader at 2; the heartbeat proves only index 1.
    let mut cluster = Cluster::new(2);
    cluster.inject(1, 2, 1, append((0, 0), 0, vec![noop(1, 1), noop(2, 1)]));
    cluster.inject(1, 2, 2, append((1, 1), 1, Vec::new()));
    assert_eq!(cluster.commit(2), 1);
    // A message whose commit index is too high does not pass the check.
    let refused = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        cluster.inject(1, 2, 2, append((1, 1), 2, Vec::new()));
    }));
    assert!(refused.is_err());
    assert_eq!(cluster.commit(2), 1);
}

#[test]
fn an_entry_that_contradicts_a_committed_one_is_ignored() {
    let mut cluster = Cluster::led(3);
    cluster.propose(1, "a");
    cluster.settle();
    cluster.inject(3, 2, 7, append((1, 1), 1, vec![noop(2, 7)]));
    assert_eq!(cluster.terms(2), [1, 1]);
    assert_eq!(cluster.sent(2, 3), [] as [&Message; 0]);
}

#[test]
fn followers_learn_about_a_commit_immediately() {
    let mut cluster = Cluster::led(3);
    let before = cluster.now;
    cluster.propose(2, "a");
    cluster.settle();
    assert_eq!((cluster.now, cluster.commit(2)), (before, 2));
}

#[test]
fn a_commit_takes_few_messages() {
    let mut cluster = Cluster::led(3);
    cluster.journal.clear();
    cluster.propose(1, "a");
    cluster.settle();
    let messages = cluster.journal.lines().filter(|line| line.contains("->")).count();
    assert_eq!(messages, 6, "append, response, and commit for each of two followers:\n{}", cluster.journal);
}

#[test]
fn messages_in_flight_are_limited_and_continue_after_responses() {
    let mut cluster = Cluster::led_with(2, |options| {
        options.max_inflight_messages = 4;
        options.max_append_entries = 2;
    });
    for _ in 0..20 {
        let batch = (0..3).map(|_| cluster.proposal(1, "x")).collect();
        cluster.handle(1, Input::Propose(batch));
    }
    assert_eq!(cluster.sent(1, 2).len(), 4);
    cluster.settle();
    assert_eq!((cluster.commit(1), cluster.commit(2)), (61, 61));
}

#[test]
fn entries_in_a_message_are_limited_by_size_but_at_least_one_is_sent() {
    let mut cluster = Cluster::led_with(2, |options| options.max_append_bytes = 10);
    let batch = (0..3).map(|_| cluster.proposal(1, "larger than the limit of ten bytes")).collect();
    cluster.handle(1, Input::Propose(batch));
    assert_eq!(cluster.sent(1, 2).len(), 3);
    cluster.settle();
    assert_eq!(cluster.commands(2).len(), 3);
}

#[test]
fn lost_entries_are_resent_after_a_heartbeat() {
    let mut cluster = Cluster::led(3);
    cluster.propose(1, "a");
    cluster.propose(1, "b");
    cluster.network.clear();
    cluster.advance(60);
    assert_eq!(cluster.commands(3), ["a", "b"]);
}

#[test]
fn a_leader_forgets_what_it_knew_about_followers_in_earlier_terms() {
    // A match index of an earlier term must not count: the follower may have lost those entries to another leader.
    let mut cluster = Cluster::led(3);
    cluster.propose(1, "a");
    cluster.settle();
    cluster.isolate(1);
    cluster.advance(1_500);
    cluster.heal();
    cluster.advance(100);
    let leader = (2..=3).find(|id| cluster.role(*id) == Role::Leader).expect("there is another leader");
    let other = 5 - leader;
    cluster.isolate(other);
    cluster.handle(leader, Input::TransferLeadership(Some(consensusctl_core::NodeId(1))));
    cluster.settle();
    assert_eq!(cluster.role(1), Role::Leader);
    let status = cluster.node(1).status();
    let peer = status.peers.iter().find(|peer| peer.id == NodeId(other)).expect("a peer");
    assert_eq!(peer.matched, 0, "it matched entries only in term 1");
}

#[test]
fn invalid_responses_do_no_harm() {
    let mut cluster = Cluster::led(3);
    let answer = |outcome| {
        Body::AppendEntriesResponse(AppendEntriesResponse { round: 0, data: DataId::BOOTSTRAP, outcome })
    };
    cluster.inject(2, 1, 1, answer(AppendOutcome::Matched(Index(u64::MAX))));
    assert_eq!(cluster.commit(1), 1);
    let late = AppendEntriesResponse {
        round: 99,
        data: DataId::BOOTSTRAP,
        outcome: AppendOutcome::Matched(Index(1)),
    };
    cluster.inject(2, 1, 1, Body::AppendEntriesResponse(late));
    for prev in [0, 1, 5, u64::MAX] {
        let conflict = AppendOutcome::Conflict { prev_index: Index(prev), index: Index(0), term: Epoch(0) };
        cluster.inject(2, 1, 1, answer(conflict));
    }
    cluster.propose(1, "a");
    cluster.settle();
    assert_eq!(cluster.commands(2), ["a"]);
}

/// Checks that the leader sends only empty heartbeats to an unresponsive follower, instead of resending entries with
/// every new command.
#[test]
fn entries_are_not_repeated_to_a_follower_that_does_not_answer() {
    let mut cluster = Cluster::new(3);
    cluster.crash(3);
    cluster.elect(1);
    for _ in 0..20 {
        cluster.propose(1, "a");
        let sent = cluster.sent(1, 3);
        let empty = |body: &Body| matches!(body, Body::AppendEntries(append) if append.entries.is_empty());
        assert!(sent.iter().all(|message| empty(&message.body)), "{sent:?}");
        cluster.advance(60);
    }
    cluster.restart(3);
    cluster.advance(200);
    assert_eq!(cluster.commands(3).len(), 20);
}
