//! How replicas that were away catch up (TOCS §4.6, §5.2).

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{Index, Input, InstallFailure, InstallProgress, Message as _, NodeId, SnapshotSize};

use super::cluster::{Cluster, PIECES};
use crate::message::{FetchMembers, FetchState, Message, Sequence, Status, View, lanes};
use crate::testing::Signers;

fn fill(cluster: &mut Cluster, counters: std::ops::RangeInclusive<u64>) {
    for counter in counters {
        cluster.put(counter, "x");
    }
}

/// Creates a cluster of four in which replica 4 needs a state transfer, because the others have discarded the messages
/// that it missed.
fn left_behind() -> Cluster {
    let mut cluster = Cluster::new(4);
    cluster.isolate(4);
    fill(&mut cluster, 1..=14);
    cluster.heal();
    cluster
}

#[test]
fn a_replica_that_is_a_little_behind_needs_only_messages() {
    let mut cluster = Cluster::new(4);
    cluster.isolate(4);
    fill(&mut cluster, 1..=3);
    cluster.heal();
    cluster.wait_executed(&["x"; 3]);
    assert!(!cluster.node(4).traced("fetches a state"));
}

#[test]
fn a_replica_that_is_one_slot_behind_a_checkpoint_needs_no_state() {
    let mut cluster = Cluster::new(4);
    fill(&mut cluster, 1..=3);
    let request = cluster.sign(4, "x");
    cluster.send(1, &request);
    // The checkpoint becomes stable at replica 4 before the COMMITs arrive.
    while cluster.deliver_if(|envelope| envelope.to != 4 || !matches!(envelope.message, Message::Commit(_))) {
    }
    assert_eq!((cluster.detail(4, "low_water_mark"), cluster.applied(4)), (4, 3));
    cluster.settle();
    assert_eq!(cluster.applied(4), 4);
    assert!(!cluster.node(4).traced("fetches a state"));
}

#[test]
fn a_replica_that_missed_the_last_votes_before_a_checkpoint_needs_no_state() {
    let mut cluster = Cluster::new(4);
    fill(&mut cluster, 1..=3);
    let request = cluster.sign(4, "x");
    cluster.send(1, &request);
    while cluster.deliver_if(|envelope| envelope.to != 4 || !matches!(envelope.message, Message::Commit(_))) {
    }
    cluster.lose(|envelope| envelope.to == 4);
    cluster.wait_executed(&["x"; 4]);
    assert!(!cluster.node(4).traced("fetches a state"), "the others still have them");
}

#[test]
fn a_replica_that_is_far_behind_fetches_the_state() {
    let mut cluster = left_behind();
    cluster.wait_executed(&["x"; 14]);
    assert!(cluster.node(4).traced("installed a state"));
    fill(&mut cluster, 15..=16);
    cluster.wait_executed(&["x"; 16]);
    assert_eq!(cluster.detail(4, "low_water_mark"), 16);
    cluster.restart(4);
    cluster.wait_executed(&["x"; 16]);
}

#[test]
fn a_source_is_suspected_only_for_an_invalid_state() {
    for (cause, is_suspected) in [(InstallFailure::Local, false), (InstallFailure::InvalidState, true)] {
        let mut cluster = left_behind();
        cluster.hold("State");
        cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
        let index = Index(cluster.detail(4, "low_water_mark"));
        cluster.handle(4, Input::Install(InstallProgress::Failed { index, cause, why: String::new() }));
        let suspicions = cluster.status(4).suspicions;
        assert_eq!(suspicions.iter().any(|suspicion| suspicion.what == "wrong state"), is_suspected);
        cluster.stop_holding();
        cluster.wait_executed(&["x"; 14]);
    }
}

#[test]
fn a_replica_fetches_the_state_only_if_it_has_missed_more() {
    for (state_bytes, fetches) in [(200_000, false), (50_000, true)] {
        let mut cluster = Cluster::new(4);
        (1..=3).for_each(|id| cluster.handle(id, Input::SnapshotSize(SnapshotSize(state_bytes))));
        cluster.isolate(4);
        fill(&mut cluster, 1..=80);
        assert!(cluster.node(1).saved_index() > 0 && cluster.slots(1) <= 12);
        let held = cluster.node(1).log_bytes();
        cluster.heal();
        cluster.wait_executed(&["x"; 80]);
        assert_eq!(cluster.node(4).traced("fetches a state"), fetches);
        cluster.advance(300);
        fill(&mut cluster, 81..=81);
        assert!(fetches || cluster.node(1).log_bytes() < held / 2, "the slots are released afterwards");
    }
}

#[test]
fn a_replica_that_went_away_while_the_cluster_was_idle_needs_no_state() {
    let mut cluster = Cluster::with_options(4, |options| options.snapshot_log_bytes = 1 << 20);
    fill(&mut cluster, 1..=1);
    cluster.advance(5000);
    cluster.isolate(4);
    fill(&mut cluster, 2..=80);
    cluster.heal();
    cluster.wait_executed(&["x"; 80]);
    assert!(!cluster.node(4).traced("fetches a state"));
}

#[test]
fn after_a_long_transfer_a_replica_accepts_slow_progress_by_messages() {
    let mut cluster = left_behind();
    cluster.hold("State");
    cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
    fill(&mut cluster, 15..=54);
    cluster.block_kind("Commit", 4);
    for _ in 0..PIECES {
        cluster.advance(400);
        cluster.deliver_one_held();
        cluster.settle();
    }
    cluster.stop_holding();
    cluster.hold("Batch");
    cluster.unblock_kind("Commit");
    cluster.advance(200);
    cluster.deliver_one_held();
    cluster.advance(1000);
    let events = cluster.node(4).trace.iter().map(|event| format!("{event:?}"));
    assert_eq!(
        (cluster.applied(4), events.filter(|event| event.contains("fetches a state")).count()),
        (13, 1)
    );
}

#[test]
fn an_idle_cluster_reaches_two_checkpoints_once_its_state_has_halved() {
    let mut cluster = Cluster::new(4);
    fill(&mut cluster, 1..=5);
    for bytes in [64 << 20, 60 << 20, 50 << 20] {
        assert_eq!(cluster.applied(1), 5);
        cluster.handle(2, Input::SnapshotSize(SnapshotSize(bytes)));
        cluster.advance(3000);
    }
    assert_eq!(cluster.applied(1), 12);
}

#[test]
fn an_idle_cluster_reaches_one_checkpoint_for_a_disk_without_room() {
    let mut cluster = Cluster::new(4);
    fill(&mut cluster, 1..=5);
    for size in [SnapshotSize(60 << 20), SnapshotSize::NO_ROOM] {
        cluster.handle(2, Input::SnapshotSize(size));
        cluster.advance(3000);
    }
    assert_eq!(cluster.applied(1), 8);
}

#[test]
fn the_log_of_a_single_replica_is_enough_even_after_its_restart() {
    let mut cluster = Cluster::with_options(4, |options| options.snapshot_log_bytes = 1 << 20);
    cluster.isolate(4);
    fill(&mut cluster, 1..=30);
    cluster.restart(2);
    assert_eq!(
        (cluster.applied(2), cluster.slots(2)),
        (27, 3),
        "the slots below the checkpoint are executed"
    );
    cluster.heal();
    cluster.block(1, 4);
    cluster.block(3, 4);
    cluster.wait_executed(&["x"; 30]);
    assert!(!cluster.node(4).traced("fetches a state"));
}

#[test]
fn a_state_arrives_even_if_all_replicas_are_slow() {
    let mut cluster = left_behind();
    cluster.hold("State");
    cluster.advance_with_late_messages(30_000, 1_300);
    assert!(cluster.node(4).traced("installed a state"));
}

#[test]
fn after_a_transfer_a_replica_gives_the_same_answers_as_the_others() {
    let mut cluster = left_behind();
    cluster.wait_executed(&["x"; 14]);
    cluster.replies.clear();
    for counter in 1..=14 {
        let request = cluster.sign(counter, "x");
        cluster.send_to_all(&request);
        cluster.settle();
        assert_eq!(cluster.answered(counter), 4, "the same answer from all replicas");
    }
}

#[test]
fn only_a_limited_number_of_queries_is_answered() {
    use crate::message::{Batch, FetchBatch, FetchState};
    let mut cluster = Cluster::new(4);
    let request = cluster.sign(1, "x");
    let digest = Batch(vec![request.clone()]).digest();
    fill(&mut cluster, 1..=1);
    for _ in 0..1000 {
        let fetch = FetchBatch { sequence: super::cluster::sequence(1), digest };
        cluster.inject(2, 1, Message::FetchBatch(fetch));
    }
    let answers = cluster.network.iter().filter(|envelope| matches!(envelope.message, Message::Batch { .. }));
    assert_eq!(answers.count(), 128);
    for _ in 0..1000 {
        let fetch = FetchState { sequence: super::cluster::sequence(4), number: 0, shared: Bytes::new() };
        cluster.inject(2, 1, Message::FetchState(fetch));
    }
    let answers = cluster.network.iter().filter(|envelope| matches!(envelope.message, Message::State(_)));
    assert_eq!(answers.count(), 4, "one would be enough to ask another replica");
}

#[test]
fn a_source_that_sends_wrong_pieces_is_replaced() {
    for byzantine in 1..=3 {
        let mut cluster = left_behind();
        cluster.node_mut(byzantine).lies = true;
        cluster.wait_executed(&["x"; 14]);
    }
}

#[test]
fn a_source_that_becomes_silent_is_replaced() {
    for silent in 1..=3 {
        let mut cluster = left_behind();
        cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
        cluster.block(silent, 4);
        cluster.wait_executed(&["x"; 14]);
    }
}

#[test]
fn pieces_are_accepted_out_of_order() {
    let mut cluster = left_behind();
    cluster.hold("State");
    for _ in 0..500 {
        if cluster.applied(4) >= 14 {
            break;
        }
        cluster.advance(5);
        cluster.deliver_held();
    }
    cluster.wait_executed(&["x"; 14]);
    let fetched =
        cluster.node(4).trace.iter().filter(|event| format!("{event:?}").contains("fetches a state"));
    assert_eq!(fetched.count(), 1, "{PIECES} pieces from one source");
}

#[test]
fn if_the_others_have_dropped_the_state_a_newer_one_is_fetched() {
    let mut cluster = left_behind();
    cluster.lose_kind("State");
    cluster.advance(500);
    fill(&mut cluster, 15..=40);
    cluster.heal();
    cluster.wait_executed(&["x"; 40]);
}

/// A slow state transfer must finish without restarting, even though newer checkpoints become stable in the meantime.
#[test]
fn a_transfer_that_takes_longer_than_a_checkpoint_interval_succeeds_under_load() {
    let mut cluster = left_behind();
    cluster.hold("State");
    cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
    for first in (15..=54).step_by(8) {
        fill(&mut cluster, first..=first + 7);
        cluster.advance(100);
        cluster.deliver_one_held();
        cluster.settle();
    }
    cluster.stop_holding();
    cluster.wait_executed(&["x"; 54]);
    let is_transfer =
        |event: &String| event.contains("fetches a state") || event.contains("installed a state");
    let events = cluster.node(4).trace.iter().map(|event| format!("{event:?}"));
    let transfers: Vec<_> = events.filter(is_transfer).collect();
    assert_eq!(transfers.len(), 2, "one state was fetched, and then only messages: {transfers:?}");
}

/// A replica that claims to fetch a state forever must not make the others keep everything.
#[test]
fn the_others_keep_a_limited_number_of_slots_for_a_transfer() {
    let mut cluster = left_behind();
    cluster.hold("State");
    cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
    cluster.deliver_one_held(); // The others keep this state, and the replica continues to fetch it.
    let value = "x".repeat(3 << 19);
    let mut most = 0;
    for counter in 15..=90 {
        cluster.put(counter, &value);
        cluster.advance(20);
        most = most.max(cluster.node(1).log_bytes() >> 20);
        assert!(cluster.slots(1) <= 12, "they are not in memory");
    }
    assert!((60..80).contains(&most), "{most} MiB: 64, and the slots since the last state");
}

#[test]
fn a_state_that_all_have_dropped_does_not_cause_endless_messages() {
    let mut cluster = left_behind();
    cluster.lose_kind("State");
    cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
    (1..=3).for_each(|id| cluster.node_mut(id).forgets = true);
    cluster.heal();
    let before = cluster.delivered;
    cluster.advance(1000);
    assert!(cluster.delivered - before < 2000, "{} messages in a second", cluster.delivered - before);
    (1..=3).for_each(|id| cluster.node_mut(id).forgets = false);
    fill(&mut cluster, 15..=24);
    cluster.wait_executed(&["x"; 24]);
}

#[test]
fn missing_messages_that_arrive_during_a_transfer_end_it() {
    let mut cluster = Cluster::new(4);
    fill(&mut cluster, 1..=3);
    let request = cluster.sign(4, "x");
    cluster.send(1, &request);
    cluster.block_kind("Commit", 4);
    cluster.hold("State");
    cluster.settle();
    cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
    // The COMMITs arrive, and its own checkpoint is saved, before the first piece arrives.
    cluster.unblock_kind("Commit");
    cluster.wait_until("replica 4 to execute the slot", |cluster| cluster.applied(4) == 4);
    cluster.deliver_held();
    cluster.advance(500);
    cluster.wait_executed(&["x"; 4]);
    assert!(cluster.status(4).why.is_empty(), "{:?}", cluster.status(4).why);
}

#[test]
fn a_transfer_survives_a_crash() {
    for pieces in 0..PIECES / 2 {
        let mut cluster = left_behind();
        cluster.hold("State");
        cluster.wait_until("the transfer", |cluster| cluster.node(4).traced("fetches a state"));
        for _ in 0..pieces {
            cluster.deliver_one_held();
            cluster.settle();
        }
        assert!(cluster.applied(4) < 14, "the transfer has ended before the crash");
        cluster.restart(4);
        cluster.stop_holding();
        cluster.wait_executed(&["x"; 14]);
    }
}

#[test]
fn a_replica_that_returns_after_a_view_change_learns_the_view_and_the_state() {
    let mut cluster = Cluster::new(4);
    cluster.crash(4);
    fill(&mut cluster, 1..=9);
    cluster.isolate(1);
    let request = cluster.sign(10, "y");
    cluster.send_to_all(&request);
    cluster.advance(3000);
    cluster.restart(4);
    cluster.send_to_all(&request);
    cluster.wait_until("replica 4 to catch up", |cluster| {
        (2..=4).all(|id| cluster.executed(id).len() == 10 && cluster.is_active(id))
    });
    cluster.heal();
    cluster.wait_until("the old primary to catch up", |cluster| {
        cluster.executed(1).len() == 10 && cluster.is_active(1)
    });
}

#[test]
fn a_replica_that_lacks_a_committed_batch_that_all_have_dropped_fetches_the_state() {
    let mut cluster = Cluster::new(4);
    // Replica 4 receives all votes, but no batches.
    for kind in ["PrePrepare", "Batch", "Stable", "Checkpoint"] {
        cluster.block_kind(kind, 4);
    }
    fill(&mut cluster, 1..=8);
    cluster.unblock_kind("Checkpoint");
    fill(&mut cluster, 9..=14);
    assert_eq!((cluster.applied(4), cluster.applied(1)), (0, 14));
    cluster.heal();
    cluster.wait_executed(&["x"; 14]);
}

/// Checks that a replica sends all missing membership changes in one message.
///
/// If the receiver got only some of them, it might know only members that have since left, and have nobody to ask for
/// the rest.
#[test]
fn whoever_lacks_many_changes_of_the_members_is_sent_all_of_them_at_once() {
    const CHANGES: u64 = 300;
    let mut cluster = Cluster::new(4);
    let signers = Signers::new(4);
    let change =
        |number| signers.config_certificate_after(number - 1, [1, 2, 3], &[1, 2, 3, 4], Sequence(number));
    for number in 1..=CHANGES {
        cluster.inject(2, 1, Message::Successors(vec![change(number)]));
        cluster.sync(1);
    }
    cluster.lose(|_| true);
    cluster.inject(2, 1, Message::FetchMembers(FetchMembers { after: Sequence::ZERO }));
    let sent = Cell::new(0);
    cluster.lose(|envelope| {
        if let Message::Members(changes) = &envelope.message {
            sent.set(changes.len());
        }
        true
    });
    assert_eq!(sent.get() as u64, CHANGES);
}

#[test]
fn a_fetched_state_is_kept_even_if_its_checkpoint_was_never_stable_here() {
    let mut cluster = Cluster::new(4);
    for counter in 1..=8 {
        cluster.put_without_checkpoints_to(2, counter, "x");
    }
    let fetching = Sequence(4);
    let status = Status {
        view: View::ZERO,
        active: true,
        view_changes: 0,
        stable: fetching,
        committed: Sequence::ZERO,
        fetching,
        replica: NodeId(4),
    };
    cluster.inject(4, 2, Message::Status(Signers::new(4).signer(4).sign(status)));
    while cluster.deliver_if(
        |envelope| matches!(envelope.message, Message::Checkpoint(vote) if vote.body.sequence == Sequence(8)),
    ) {}
    assert_eq!(cluster.detail(2, "low_water_mark"), 8);
    cluster.inject(
        4,
        2,
        Message::FetchState(FetchState { sequence: fetching, number: 0, shared: Bytes::new() }),
    );
    assert!(
        cluster.deliver_if(
            |envelope| matches!(&envelope.message, Message::State(state) if state.data.is_some())
        )
    );
}

/// Delivers the messages for replica 4 at 10 Mbit/s until that replica has executed `slots` slots. Returns their size.
fn catch_up_on_a_narrow_link(cluster: &mut Cluster, slots: u64) -> usize {
    const BYTES_PER_STEP: usize = 12_500;
    let mut streams: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
    let mut total = 0;
    for _ in 0..3000 {
        if cluster.applied(4) == slots {
            return total;
        }
        cluster.pause(10);
        (1..=4).for_each(|id| cluster.handle(id, Input::Timeout));
        while cluster.deliver_if(|envelope| envelope.to != 4) {}
        for envelope in cluster.network.drain(..) {
            let size = envelope.message.size();
            total += size;
            streams
                .entry((envelope.from, lanes::of(&envelope.message)))
                .or_default()
                .push_back((size, envelope));
        }
        streams.retain(|_, stream| !stream.is_empty());
        let share = BYTES_PER_STEP / streams.len().max(1);
        for (&(from, lane), stream) in &mut streams {
            let mut bytes = share;
            while let Some((left, envelope)) = stream.pop_front_if(|(left, _)| *left <= bytes) {
                bytes -= left;
                cluster.deliver(envelope);
            }
            if let Some((left, _)) = stream.front_mut() {
                *left -= bytes;
                cluster.handle(
                    4,
                    Input::Link { peer: NodeId(from), event: LinkEvent::Arriving { lane, bytes } },
                );
                cluster.handle(from, Input::Link { peer: NodeId(4), event: LinkEvent::Queued { lane } });
            }
        }
    }
    panic!("replica 4 is still at slot {} after {total} bytes", cluster.applied(4));
}

#[test]
fn a_replica_on_a_narrow_link_receives_at_most_twice_what_it_has_missed() {
    for (slots, bytes) in [(20, 120_000), (140, 3000)] {
        let mut cluster = Cluster::with_options(4, |options| {
            options.checkpoint_interval = 16;
            options.window = 256;
            options.snapshot_log_bytes = 16 << 20;
        });
        cluster.isolate(4);
        (1..=slots).for_each(|counter| cluster.put(counter, &"x".repeat(bytes)));
        cluster.heal();
        let received = catch_up_on_a_narrow_link(&mut cluster, slots);
        assert!(
            received <= 2 * bytes * slots as usize,
            "{received} bytes for {slots} slots of {bytes} bytes"
        );
        assert!(!cluster.node(4).traced("fetches a state"));
    }
}
