//! Snapshots: §7, Diss. §5.

use consensusctl_core::{
    Configuration, Digest, Epoch, Index, Input, InstallFailure, InstallProgress, NodeId, Role, SnapshotMeta,
    SnapshotSize,
};

use super::cluster::{Cluster, Envelope, PIECES};
use super::invariants::complaint;
use crate::{Body, InstallOutcome, InstallSnapshot, InstallSnapshotResponse, Options, Record};

/// Take a snapshot after every few entries, and keep no entries below it.
fn eager(options: &mut Options) {
    options.snapshot_log_bytes = 300;
    options.keep_log_bytes = 0;
}

fn write(cluster: &mut Cluster, leader: u64, count: usize) {
    for _ in 0..count {
        cluster.propose(leader, "x");
        cluster.settle();
    }
}

/// Creates a cluster of three in which servers 1 and 2 have taken a snapshot, while server 3 is isolated and behind.
fn one_behind() -> Cluster {
    let mut cluster = Cluster::led_with(3, eager);
    cluster.isolate(3);
    write(&mut cluster, 1, 10);
    cluster.finish_checkpoint(1);
    cluster.finish_checkpoint(2);
    cluster
}

fn meta(index: u64, epoch: u64) -> SnapshotMeta {
    let configuration = Configuration::without_addresses((1..=3).map(NodeId));
    SnapshotMeta {
        index: Index(index),
        epoch: Epoch(epoch),
        configuration,
        digest: Digest::default(),
        pieces: PIECES,
    }
}

fn piece(meta: &SnapshotMeta, number: u32) -> Body {
    Body::InstallSnapshot(InstallSnapshot {
        meta: meta.clone(),
        number,
        data: bytes::Bytes::from_static(b"p"),
        term_starts: Vec::new(),
    })
}

#[test]
fn a_durable_snapshot_bounds_the_log_in_memory_and_on_disk() {
    let mut cluster = Cluster::led_with(1, eager);
    write(&mut cluster, 1, 10);
    let wanted = cluster.node(1).checkpoint.expect("a checkpoint");
    write(&mut cluster, 1, 10);
    assert_eq!(cluster.node(1).checkpoint, Some(wanted), "one at a time");
    cluster.finish_checkpoint(1);
    assert_eq!(cluster.raft(1).first_index(), wanted.next());
    cluster.restart(1);
    assert_eq!((cluster.raft(1).last_index(), cluster.commit(1)), (Index(21), wanted.0));
    cluster.elect(1);
    assert_eq!(cluster.commit(1), 22);
}

#[test]
fn a_tail_is_kept_for_followers_that_are_slightly_behind() {
    let mut cluster = Cluster::led_with(3, |options| {
        eager(options);
        options.keep_log_bytes = 200;
    });
    write(&mut cluster, 1, 10);
    let index = cluster.finish_checkpoint(1);
    let first = cluster.raft(1).first_index();
    assert!(first <= index && first > Index(1), "{first} of {index}");
    assert!(cluster.records(1).len() > 2);
}

/// The leader compacts entries that a follower still needs, while the limit on in-flight messages to that follower is
/// reached.
///
/// Heartbeats then refer to the last compacted entry. The leader must not ignore the follower's response to them as
/// outdated.
#[test]
fn a_follower_behind_a_full_window_and_a_compacted_log_gets_the_snapshot() {
    let mut cluster = Cluster::led_with(3, |options| {
        eager(options);
        options.max_inflight_messages = 1;
    });
    cluster.isolate(3);
    write(&mut cluster, 1, 10);
    cluster.finish_checkpoint(1);
    cluster.heal();
    cluster.advance(1_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
}

#[test]
fn a_follower_that_is_far_behind_gets_the_snapshot_and_then_entries() {
    let mut cluster = one_behind();
    cluster.heal();
    cluster.advance(1_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
    assert!(cluster.journal.contains("n3: installed a snapshot"));
    let reset = |record: &Record| matches!(record, Record::Reset { .. });
    assert!(cluster.records(3).iter().any(reset));
    cluster.restart(3);
    assert_eq!(cluster.raft(3).last_index(), cluster.raft(1).last_index());
}

#[test]
fn lost_pieces_are_resent() {
    let mut cluster = one_behind();
    cluster.heal();
    cluster.timeout(1);
    while !cluster.deliver_kind("InstallSnapshot") {
        assert!(cluster.deliver_if(|_| true));
    }
    cluster.network.clear();
    cluster.advance(2_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
}

#[test]
fn a_follower_that_receives_a_snapshot_still_votes() {
    let mut cluster = one_behind();
    cluster.node_mut(3).install_on = false;
    cluster.heal();
    cluster.advance(500);
    assert!(cluster.node(3).status().why[0].contains("3 of 3 pieces"), "{:?}", cluster.node(3).status());
    cluster.crash(1);
    cluster.elect(2);
    assert!(cluster.commit(3) < 5, "nothing reaches the store while its state is being replaced");
    cluster.finish_install(3);
    cluster.advance(200);
    assert_eq!(cluster.commit(3), cluster.commit(2));
}

#[test]
fn a_stale_snapshot_removes_no_entries() {
    let mut cluster = Cluster::led(3);
    write(&mut cluster, 1, 5);
    cluster.inject(1, 2, 1, piece(&meta(3, 1), 0));
    assert_eq!(cluster.raft(2).last_index(), Index(6));
    assert!(matches!(
        &cluster.sent(2, 1)[0].body,
        Body::InstallSnapshotResponse(r) if r.outcome == InstallOutcome::Done
    ));
}

#[test]
fn a_snapshot_whose_entry_is_in_the_log_keeps_what_follows() {
    // Entries 2 to 4 are in the log but not known to be committed. The snapshot ends at 3.
    let mut cluster = Cluster::led(3);
    cluster.block(2, 1);
    cluster.block(3, 1);
    write(&mut cluster, 1, 3);
    assert_eq!((cluster.raft(2).last_index(), cluster.commit(2)), (Index(4), 1));
    cluster.inject(1, 2, 1, piece(&meta(3, 1), 0));
    assert_eq!((cluster.raft(2).last_index(), cluster.commit(2)), (Index(4), 3));
}

#[test]
fn a_snapshot_that_contradicts_the_log_replaces_it() {
    // Server 3 has uncommitted entries of its own term, which the others have replaced and compacted.
    let mut cluster = Cluster::led_with(3, eager);
    cluster.elect(3);
    cluster.isolate(3);
    for _ in 0..20 {
        cluster.propose(3, "lost");
    }
    cluster.advance(1_500);
    let leader = (1..=2).find(|id| cluster.role(*id) == Role::Leader).expect("a leader");
    write(&mut cluster, leader, 12);
    cluster.finish_checkpoint(leader);
    cluster.heal();
    cluster.advance(2_000);
    assert_eq!(cluster.commit(3), cluster.commit(leader));
    assert_eq!(cluster.raft(3).last_index(), cluster.raft(leader).last_index());
    cluster.restart(3);
    assert_eq!(cluster.terms(3).last(), cluster.terms(leader).last());
}

#[test]
fn a_crash_between_snapshot_and_reset_leaves_a_server_that_starts() {
    let mut cluster = Cluster::led_with(3, eager);
    cluster.elect(3);
    cluster.isolate(3);
    for _ in 0..20 {
        cluster.propose(3, "lost");
    }
    cluster.advance(1_500);
    let leader = (1..=2).find(|id| cluster.role(*id) == Role::Leader).expect("a leader");
    write(&mut cluster, leader, 12);
    let index = cluster.finish_checkpoint(leader);
    cluster.node_mut(3).disk_on = false;
    cluster.heal();
    while cluster.node(3).snapshot.is_none() {
        cluster.advance(50);
        cluster.node_mut(3).disk_on =
            cluster.raft(3).last_index() > Index(20) && cluster.node(3).snapshot.is_none();
        cluster.sync_unless_installed(3);
        cluster.node_mut(3).disk_on = false;
    }
    cluster.restart(3);
    assert_eq!((cluster.raft(3).last_index(), cluster.commit(3)), (index, index.0));
    cluster.node_mut(3).disk_on = true;
    cluster.advance(3_000);
    assert_eq!(cluster.commit(3), cluster.commit(leader));
    // The entries after the snapshot follow the reset on disk.
    cluster.restart(3);
    assert_eq!(cluster.raft(3).last_index(), cluster.raft(leader).last_index());
}

#[test]
fn a_leader_change_restarts_the_snapshot() {
    let mut cluster = one_behind();
    cluster.heal();
    cluster.timeout(1);
    while !cluster.deliver_kind("InstallSnapshot") {
        assert!(cluster.deliver_if(|_| true));
    }
    cluster.crash(1);
    cluster.network.clear();
    cluster.elect(2);
    cluster.advance(3_000);
    assert_eq!(cluster.commit(3), cluster.commit(2));
}

#[test]
fn a_newer_snapshot_is_sent_if_the_old_one_is_gone() {
    let mut cluster = one_behind();
    cluster.heal();
    cluster.timeout(1);
    while !cluster.deliver_kind("InstallSnapshot") {
        assert!(cluster.deliver_if(|_| true));
    }
    cluster.isolate(3);
    write(&mut cluster, 1, 400);
    while cluster.node(1).checkpoint.is_none() {
        cluster.advance(700);
        write(&mut cluster, 1, 10);
    }
    cluster.finish_checkpoint(1);
    cluster.heal();
    cluster.advance(4_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
}

/// A leader that has sent the first piece of a snapshot and has taken a newer one since.
fn sending_an_older_snapshot(options: impl Fn(&mut Options)) -> Cluster {
    let mut cluster = Cluster::led_with(3, options);
    cluster.isolate(3);
    write(&mut cluster, 1, 10);
    cluster.finish_checkpoint(1);
    cluster.heal();
    cluster.timeout(1);
    while !cluster.deliver_kind("InstallSnapshotResponse") {
        assert!(cluster.deliver_if(|_| true));
    }
    cluster.block(1, 3);
    write(&mut cluster, 1, 12);
    let older = cluster.node(1).snapshot.clone();
    let index = cluster.finish_checkpoint(1);
    assert!(
        index > older.as_ref().unwrap().index,
        "a newer snapshot is taken while an older one is being sent"
    );
    cluster.node_mut(1).older = older;
    cluster
}

fn snapshots_sent(cluster: &Cluster) -> usize {
    cluster.journal.matches("n1: started sending a snapshot").count()
}

#[test]
fn a_snapshot_that_makes_progress_is_completed_even_if_there_is_a_newer_one() {
    let mut cluster = sending_an_older_snapshot(eager);
    cluster.heal();
    cluster.advance(2_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
    assert_eq!(snapshots_sent(&cluster), 1, "the log after it is still there");
}

#[test]
fn a_snapshot_without_progress_is_replaced_by_a_newer_one() {
    let mut cluster = sending_an_older_snapshot(eager);
    cluster.heal();
    // The follower answers heartbeats, but no piece arrives. With backoff, the retries take more than 13 s.
    for _ in 0..280 {
        cluster.timeout(1);
        cluster.network.retain(|envelope| !matches!(envelope.message.body, Body::InstallSnapshot(_)));
        cluster.settle();
    }
    assert_eq!(snapshots_sent(&cluster), 2);
    cluster.advance(4_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
}

#[test]
fn the_log_after_an_older_snapshot_is_kept_only_up_to_a_limit() {
    let mut cluster = sending_an_older_snapshot(|options| {
        eager(options);
        options.catch_up_log_bytes = 600;
    });
    assert_eq!(
        Some(cluster.raft(1).first_index().prev()),
        cluster.node(1).snapshot.as_ref().map(|meta| meta.index)
    );
    cluster.heal();
    cluster.advance(4_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
    assert_eq!(snapshots_sent(&cluster), 2);
}

#[test]
fn the_log_between_snapshots_grows_with_the_snapshot() {
    let mut cluster = Cluster::led_with(1, eager);
    cluster.handle(1, Input::SnapshotSize(SnapshotSize(3000)));
    write(&mut cluster, 1, 19);
    assert_eq!(cluster.node(1).checkpoint, None);
    write(&mut cluster, 1, 4);
    assert!(cluster.node(1).checkpoint.is_some(), "2,000 bytes of entries");
}

#[test]
fn a_snapshot_that_found_no_room_is_replaced_once_the_state_has_shrunk() {
    let mut cluster = Cluster::led_with(1, eager);
    write(&mut cluster, 1, 20);
    cluster.finish_checkpoint(1);
    write(&mut cluster, 1, 20);
    let failed = cluster.node(1).checkpoint;
    cluster.handle(1, Input::SnapshotSize(SnapshotSize::NO_ROOM));
    write(&mut cluster, 1, 20);
    assert!(failed.is_some() && cluster.node(1).checkpoint == failed);
    cluster.handle(1, Input::SnapshotSize(SnapshotSize(10)));
    assert!(cluster.node(1).checkpoint > failed);
}

#[test]
fn a_follower_gets_a_snapshot_only_if_it_has_missed_more() {
    for (missed, snapshots) in [(30, 0), (40, 1)] {
        let mut cluster = Cluster::led_with(3, eager);
        cluster.handle(1, Input::SnapshotSize(SnapshotSize(3000)));
        cluster.isolate(3);
        write(&mut cluster, 1, missed);
        let index = cluster.finish_checkpoint(1);
        assert_eq!(cluster.raft(1).server.log.bytes(), 0, "nothing is in memory");
        cluster.heal();
        cluster.advance(1_000);
        assert_eq!((cluster.commit(3), snapshots_sent(&cluster)), (cluster.commit(1), snapshots));
        assert!(cluster.raft(1).first_index().0 > index.0 - 10, "the entries are released afterwards");
    }
}

#[test]
fn a_server_that_restarts_executes_what_it_has_recorded_as_committed() {
    let mut cluster = Cluster::led_with(1, |options| options.max_append_bytes = 300);
    write(&mut cluster, 1, 20);
    cluster.restart(1);
    assert!((17..21).contains(&cluster.commit(1)), "{}", cluster.commit(1));
    assert!(cluster.raft(1).server.log.bytes() < 400);
    cluster.elect(1);
    assert_eq!(cluster.commands(1).len(), 20);
}

#[test]
fn an_election_during_a_snapshot_waits_for_the_rewritten_term() {
    let mut cluster = Cluster::led_with(3, |options| options.snapshot_log_bytes = 1);
    cluster.propose(1, "a");
    cluster.settle();
    cluster.crash(1);
    cluster.campaign(2);
    while cluster.role(2) != Role::Candidate {
        assert!(cluster.deliver_if(Envelope::message_is_vote), "the pre-vote is won");
    }
    // Its own vote is durable and the other vote is in flight when the snapshot makes it write its term again.
    cluster.node_mut(2).disk_on = false;
    cluster.finish_checkpoint(2);
    cluster.settle();
    assert_eq!(cluster.role(2), Role::Candidate);
    cluster.sync(2);
    cluster.settle();
    assert_eq!(cluster.role(2), Role::Leader);
}

#[test]
fn pieces_are_not_repeated_to_a_follower_that_does_not_answer() {
    let mut cluster = one_behind();
    cluster.heal();
    let has_piece = |cluster: &Cluster| {
        cluster.sent(1, 3).iter().any(|message| matches!(message.body, Body::InstallSnapshot(_)))
    };
    while !has_piece(&cluster) {
        if !cluster.deliver_if(|_| true) {
            cluster.timeout(1);
        }
    }
    cluster.crash(3);
    cluster.settle();
    for _ in 0..100 {
        cluster.timeout(1);
        assert!(!has_piece(&cluster), "{:?}", cluster.sent(1, 3));
        cluster.settle();
    }
    cluster.restart(3);
    cluster.advance(3_000);
    assert_eq!(cluster.commit(3), cluster.commit(1));
}

#[test]
fn late_answers_do_not_pile_up_reads_of_pieces() {
    let mut cluster = one_behind();
    cluster.unread = Some(Vec::new());
    cluster.heal();
    cluster.advance(200);
    let index = cluster.unread.as_ref().unwrap()[0].index;
    for next in [1, 0].repeat(20) {
        let response = InstallSnapshotResponse { index, outcome: InstallOutcome::Next(next) };
        cluster.inject(3, 1, 1, Body::InstallSnapshotResponse(response));
    }
    let unread = cluster.unread.take().unwrap();
    assert_eq!(unread.len(), Options::default().max_inflight_pieces as usize);
    for request in unread {
        cluster.read_piece(1, request);
    }
    cluster.advance(200);
    assert_eq!(cluster.commit(3), cluster.commit(1), "the transfer continues without a retry");
}

/// Removes the messages in flight, and returns the answers to pieces among them.
fn take_answers(cluster: &mut Cluster) -> Vec<InstallOutcome> {
    let answer = |envelope: Envelope| match envelope.message.body {
        Body::InstallSnapshotResponse(response) => Some(response.outcome),
        _ => None,
    };
    cluster.network.drain(..).filter_map(answer).collect()
}

/// A cluster whose server 2 has received the first `pieces` of a snapshot at index 9, and has not installed it.
fn receiving(pieces: u32) -> Cluster {
    let mut cluster = Cluster::led(3);
    cluster.node_mut(2).install_on = false;
    (0..pieces).for_each(|number| cluster.inject(1, 2, 1, piece(&meta(9, 1), number)));
    cluster.network.clear();
    cluster
}

#[test]
fn a_follower_reports_only_on_the_snapshot_that_it_receives() {
    let stored = |index, next| InstallProgress::Stored { index: Index(index), next };
    let failed = |index| InstallProgress::Failed {
        index: Index(index),
        cause: InstallFailure::Local,
        why: String::new(),
    };
    for (progress, answer) in [
        (stored(9, 2), Some(InstallOutcome::Next(2))),
        (stored(9, PIECES), None),
        (stored(8, 2), None),
        (failed(9), Some(InstallOutcome::Failed)),
        (failed(8), None),
    ] {
        let mut cluster = receiving(PIECES);
        cluster.handle(2, Input::Install(progress));
        assert_eq!(take_answers(&mut cluster), answer.as_slice());
    }
}

#[test]
fn an_unexpected_piece_is_answered_with_the_needed_number() {
    for (index, needed) in [(9, 1), (12, 0)] {
        let mut cluster = receiving(1);
        cluster.inject(1, 2, 1, piece(&meta(index, 1), 2));
        assert_eq!(take_answers(&mut cluster), [InstallOutcome::Next(needed)]);
    }
}

#[test]
fn nothing_disturbs_an_installation() {
    let mut cluster = receiving(PIECES);
    cluster.inject(1, 2, 1, piece(&meta(9, 1), 0));
    cluster.inject(1, 2, 1, piece(&meta(12, 1), 0));
    let complaint = complaint(cluster.raft_mut(2), |raft, out| {
        out.committed.push(raft.entry(Index(1)).unwrap().to_committed());
    });
    assert!(complaint.starts_with("invariant 8"), "{complaint:?}");
    cluster.finish_install(2);
    assert_eq!(take_answers(&mut cluster), [InstallOutcome::Done]);
}

#[test]
fn a_follower_waits_long_for_the_next_piece_but_not_forever() {
    let mut cluster = receiving(1);
    cluster.crash(1);
    cluster.crash(3);
    for (millis, gave_up) in [(9_000, false), (1_000, true)] {
        cluster.advance(millis);
        assert_eq!(cluster.journal.contains("n2: gave up receiving a snapshot"), gave_up);
    }
}

#[test]
fn an_own_snapshot_counts_only_if_it_is_newer_and_committed() {
    let mut cluster = Cluster::led(3);
    write(&mut cluster, 1, 2);
    for (saved, newest) in [(2, 2), (1, 2), (4, 2), (3, 3)] {
        cluster.handle(1, Input::Saved(meta(saved, 1)));
        assert_eq!(cluster.node(1).status().snapshot, newest, "after {saved}");
    }
}

#[test]
fn each_answer_of_a_follower_selects_the_next_piece() {
    let mut cluster = one_behind();
    cluster.raft_mut(1).server.options.max_inflight_pieces = 1;
    cluster.heal();
    cluster.timeout(1);
    while !cluster.deliver_kind("InstallSnapshot") {
        assert!(cluster.deliver_if(|_| true));
    }
    let current = Index(cluster.node(1).status().snapshot);
    for (case, index, outcome, expected) in [
        ("nothing is stored yet", current, InstallOutcome::Next(0), None),
        ("another snapshot", current.prev(), InstallOutcome::Next(1), None),
        ("more than was sent", current, InstallOutcome::Next(2), None),
        ("the first piece", current, InstallOutcome::Next(1), Some(1)),
        ("the second piece", current, InstallOutcome::Next(2), Some(2)),
        ("a late answer", current, InstallOutcome::Next(1), None),
        ("a restart", current, InstallOutcome::Next(0), Some(0)),
        ("a failure", current, InstallOutcome::Failed, None),
    ] {
        cluster.network.clear();
        cluster.inject(3, 1, 1, Body::InstallSnapshotResponse(InstallSnapshotResponse { index, outcome }));
        let sent = cluster.sent(1, 3).into_iter().find_map(|message| match &message.body {
            Body::InstallSnapshot(piece) => Some(piece.number),
            _ => None,
        });
        assert_eq!(sent, expected, "{case}");
    }
    assert_eq!(
        cluster.node(1).status().peers[1].why.as_deref(),
        Some("is receiving a snapshot: 0 of 3 pieces")
    );
}
