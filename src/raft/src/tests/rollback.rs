//! A server restarts with an older copy of its disk, and nobody can tell.

use consensusctl_core::{
    CommitHistory, CommitPoint, Configuration, Digest, DisasterRecovery as _, Epoch, EpochStart, Index,
    Input, LostCommit, NodeId, RequestId, SnapshotMeta,
};

use super::cluster::Cluster;
use crate::message::{AppendEntries, InstallSnapshot, MAX_TERM_STARTS};
use crate::{Body, Entry, Options, Payload};

/// Makes server `id` forget a committed entry, by rolling back its disk.
///
/// The entry is first committed on `id` and `holders` only. Then all of these servers crash, and the disk of `id` is
/// reset to its state before the entry.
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

/// Restarts a server with its commit history, as a node does.
fn restart_remembering(cluster: &mut Cluster, id: u64) {
    let committed = cluster.raft(id).commit_history();
    cluster.restart(id);
    cluster.raft_mut(id).remember(committed);
}

/// The start of `term` at `index`, after an entry of the term `previous`.
fn start(term: u64, index: u64, previous: u64) -> EpochStart {
    EpochStart { epoch: Epoch(term), index: Index(index), previous: Epoch(previous), request: None }
}

/// The first of two pieces of a snapshot that ends with entry 9 of `term`.
fn first_piece(term: u64, term_starts: &[EpochStart]) -> Body {
    let configuration = Configuration::without_addresses((1..=3).map(NodeId));
    let meta = SnapshotMeta {
        index: Index(9),
        epoch: Epoch(term),
        configuration,
        digest: Digest::default(),
        pieces: 2,
    };
    let data = bytes::Bytes::from_static(b"p");
    Body::InstallSnapshot(InstallSnapshot { meta, number: 0, data, term_starts: term_starts.to_vec() })
}

#[test]
#[should_panic(expected = "two entries committed at 2")]
fn an_old_copy_that_nobody_notices_can_lose_an_entry() {
    let mut cluster = Cluster::led(5);
    with_old_copy(&mut cluster, 3, &[1, 2]);
    cluster.restart(3);
    cluster.advance(20_000);
}

#[test]
fn a_server_reports_a_leader_that_lacks_what_was_committed() {
    for restarts in [false, true] {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, "acknowledged");
        cluster.settle();
        if restarts {
            restart_remembering(&mut cluster, 2);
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
        assert_eq!(lost, Some(LostCommit { index: 2, is_executed: true }));

        cluster.inject(3, 2, new.0, first_piece(new.0, &[]));
        assert!(cluster.raft(2).server.snapshots.receiving.is_none(), "a snapshot would erase the entry");
        assert_eq!(cluster.terms(2), [old.0; 2], "it keeps the entry");
    }
}

#[test]
fn a_loss_is_reported_exactly_if_no_log_can_hold_both_entries() {
    // The server has executed entry 1@1, and remembers that 5@2 was committed.
    for (index, term, is_executed) in [
        (4, 2, None),
        (5, 2, None),
        (6, 2, None),
        (4, 3, Some(false)),
        (5, 1, Some(false)),
        (6, 1, Some(false)),
        (1, 3, Some(true)),
    ] {
        let mut cluster = Cluster::led(3);
        let latest = Some(CommitPoint { epoch: Epoch(2), index: Index(5) });
        cluster.raft_mut(2).remember(CommitHistory { latest, ..CommitHistory::default() });
        let heartbeat = AppendEntries {
            prev_index: Index(index),
            prev_term: Epoch(term),
            commit: Index(0),
            round: 0,
            reply: true,
            entries: Vec::new(),
        };
        (0..2).for_each(|_| cluster.inject(3, 2, 3, Body::AppendEntries(heartbeat.clone())));
        let status = cluster.node(2).status();
        assert_eq!(status.lost.map(|lost| lost.is_executed), is_executed, "{index}@{term}");
        assert_eq!(status.abstains, is_executed == Some(true));
        assert_eq!(status.why.concat().contains("acknowledged writes were lost"), status.abstains);
    }
}

/// Asks for a snapshot after every entry, and keeps no entries below it.
fn without_log(options: &mut Options) {
    options.snapshot_log_bytes = 1;
    options.keep_log_bytes = 0;
    options.catch_up_log_bytes = 0;
}

/// A cluster whose committed entries have the terms 1, 1, 2 and 2, and the requests in entries 2 and 4.
fn two_terms() -> (Cluster, [RequestId; 2]) {
    let mut cluster = Cluster::led_with(3, without_log);
    let first = cluster.propose(1, "first");
    cluster.settle();
    cluster.crash(1);
    cluster.restart(3);
    cluster.elect(2);
    let second = cluster.propose(2, "second");
    cluster.settle();
    assert_eq!((cluster.terms(2), cluster.commit(2)), (vec![1, 1, 2, 2], 4));
    (cluster, [first, second])
}

/// Whether server 2 refuses a snapshot with these starts of terms. Asserts that it then reports a loss, and only then.
fn refuses_snapshot(cluster: &mut Cluster, term_starts: &[EpochStart]) -> bool {
    let before = cluster.raft(2).commit_history();
    cluster.inject(3, 2, 3, first_piece(3, term_starts));
    let is_refused = cluster.raft(2).server.snapshots.receiving.is_none();
    assert_eq!(cluster.node(2).status().lost.map(|lost| lost.is_executed), is_refused.then_some(true));
    assert_eq!(cluster.raft(2).commit_history(), before, "nothing is taken over before the installation");
    is_refused
}

#[test]
fn a_snapshot_is_refused_exactly_if_its_log_has_other_terms_than_the_committed_entries() {
    for end_of_1 in 0..9 {
        for end_of_2 in end_of_1..9 {
            let term_at =
                |index| u64::from(index > 0) + u64::from(index > end_of_1) + u64::from(index > end_of_2);
            let changes = (1..=9).filter(|index| term_at(*index) > term_at(index - 1));
            let starts: Vec<_> =
                changes.map(|index| start(term_at(index), index, term_at(index - 1))).collect();
            let is_lost = (1..=4).map(term_at).ne([1, 1, 2, 2]);
            assert_eq!(refuses_snapshot(&mut two_terms().0, &starts), is_lost, "{starts:?}");

            // As after a snapshot from another server, only the snapshot shows how far the log is committed.
            let (mut cluster, _) = two_terms();
            while cluster.finish_checkpoint(2) < Index(4) {}
            cluster.restart(2);
            cluster.handle(2, Input::Timeout);
            assert_eq!((cluster.raft(2).first_index(), cluster.commit(2)), (Index(5), 4));
            assert_eq!(refuses_snapshot(&mut cluster, &starts), term_at(4) != 2, "{starts:?}");
        }
    }
}

#[test]
fn a_snapshot_is_refused_if_a_term_was_used_again_for_other_requests() {
    let (_, [other, same]) = two_terms();
    for (request, is_lost) in [(None, false), (Some(same), false), (Some(other), true)] {
        let starts = [EpochStart { request, ..start(2, 3, 1) }, start(3, 8, 2)];
        assert_eq!(refuses_snapshot(&mut two_terms().0, &starts), is_lost, "{request:?}");
    }
}

#[test]
fn a_server_knows_the_starts_of_terms_that_only_a_snapshot_has_brought() {
    let mut cluster = Cluster::led_with(3, without_log);
    cluster.isolate(3);
    let first = Some(cluster.propose(1, "first"));
    cluster.settle();
    restart_remembering(&mut cluster, 1);
    cluster.elect(2);
    let second = Some(cluster.propose(2, "second"));
    for _ in 0..2 {
        cluster.settle();
        cluster.finish_checkpoint(2);
    }
    cluster.heal();
    cluster.advance(1_000);
    assert!(cluster.journal.contains("n3: installed a snapshot"));
    let expected =
        [EpochStart { request: first, ..start(1, 1, 0) }, EpochStart { request: second, ..start(2, 3, 1) }];
    for id in 1..=3 {
        assert_eq!(*cluster.raft(id).commit_history().epoch_starts, expected, "server {id}");
    }
}

#[test]
fn only_the_latest_starts_of_terms_are_kept() {
    let mut cluster = Cluster::led(1);
    for _ in 0..MAX_TERM_STARTS {
        restart_remembering(&mut cluster, 1);
        cluster.elect(1);
    }
    let expected: Vec<_> = (2..).take(MAX_TERM_STARTS).map(|term| start(term, term, term - 1)).collect();
    assert_eq!(*cluster.raft(1).commit_history().epoch_starts, expected);
}

#[test]
fn a_server_that_has_lost_its_log_forgets_the_starts_of_its_terms() {
    let (mut cluster, _) = two_terms();
    let history = cluster.raft(2).commit_history();
    cluster.join(2);
    cluster.raft_mut(2).remember(history);
    assert_eq!(*cluster.raft(2).commit_history().epoch_starts, []);
}

#[test]
fn no_entry_is_executed_on_a_snapshot_that_the_leader_contradicts() {
    let (mut cluster, _) = two_terms();
    while cluster.finish_checkpoint(2) < Index(4) {}
    restart_remembering(&mut cluster, 2);
    cluster.handle(2, Input::Timeout);
    assert_eq!(cluster.raft(2).first_index(), Index(5));
    let entries =
        [4, 5].map(|index| Entry { index: Index(index), term: Epoch(9), payload: Payload::Noop }).into();
    let append = AppendEntries {
        prev_index: Index(3),
        prev_term: Epoch(2),
        commit: Index(5),
        round: 0,
        reply: true,
        entries,
    };
    cluster.inject(3, 2, 9, Body::AppendEntries(append));
    assert_eq!((cluster.raft(2).last_index(), cluster.commit(2)), (Index(4), 4));
}
