//! Replicas send only what survives a crash. Whether a message contradicts one from before a restart is checked in all
//! tests, for every message that is sent.

use consensusctl_core::Input;

use super::cluster::{Cluster, sequence, small, view};
use crate::message::{Batch, Message, Stable};

#[test]
fn messages_are_sent_and_own_votes_count_only_when_they_are_durable() {
    let mut cluster = Cluster::new(4);
    (1..=4).for_each(|id| cluster.node_mut(id).disk_on = false);
    let request = cluster.sign(1, "a");
    cluster.send(1, &request);
    assert!(cluster.node(1).held_kinds().contains("PrePrepare"));
    cluster.settle();
    assert_eq!(cluster.status(2).last, 0, "the PRE-PREPARE waits for the primary's disk");
    cluster.sync(1);
    cluster.settle();
    assert!(cluster.node(2).held_kinds().contains("Prepare"));
    cluster.sync(2);
    cluster.sync(3);
    cluster.settle();
    assert!(!cluster.node(4).held_kinds().contains("Commit"), "its own PRE-PREPARE is not durable");
    assert!(cluster.node(2).held_kinds().contains("Commit"), "its certificate is not durable");
    cluster.sync(2);
    cluster.sync(3);
    cluster.settle();
    assert_eq!(cluster.applied(1), 0, "there are two COMMITs, and its own does not count yet");
    cluster.sync(1);
    cluster.settle();
    assert_eq!(cluster.applied(1), 1);
}

#[test]
fn a_checkpoint_is_sent_only_when_everything_that_it_covers_is_durable() {
    let mut cluster = Cluster::new(4);
    (1..=3).for_each(|counter| cluster.put(counter, "x"));
    cluster.node_mut(4).disk_on = false;
    cluster.put(4, "x");
    assert_eq!(cluster.detail(1, "stable_checkpoint"), 4, "three replicas are enough");
    cluster.sync(4);
    cluster.settle();
    cluster.sync(4);
    cluster.settle();
    cluster.sync(4);
    cluster.settle();
    assert_eq!(cluster.detail(4, "stable_checkpoint"), 4);
}

#[test]
fn view_changes_and_new_views_are_sent_only_when_they_are_durable() {
    let mut cluster = Cluster::new(4);
    cluster.crash(1);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    (2..=4).for_each(|id| cluster.node_mut(id).disk_on = false);
    cluster.wait_until("a view change", |cluster| {
        !cluster.is_active(2) && !cluster.is_active(3) && !cluster.is_active(4)
    });
    assert!((2..=4).all(|id| cluster.node(id).held_kinds().contains("ViewChange")));
    cluster.sync(3);
    cluster.sync(4);
    cluster.settle();
    assert!(!cluster.is_active(2), "its own VIEW-CHANGE is the third one, and is not durable");
    cluster.sync(2);
    cluster.settle();
    assert!(cluster.node(2).held_kinds().contains("NewView"));
    assert!(!cluster.is_active(3));
    (2..=4).for_each(|id| cluster.node_mut(id).disk_on = true);
    cluster.sync(2);
    cluster.wait_executed(&["a"]);
}

/// Checks that a request is executed although node `victim` crashes and restarts after `messages` deliveries.
///
/// If `with_disk` is `false`, the victim's disk is stalled during these deliveries. Returns whether all messages had
/// been delivered before the crash.
fn crash_after(victim: u64, messages: usize, with_disk: bool) -> bool {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.block(1, 4);
    let request = cluster.sign(2, "b");
    cluster.send_to_all(&request);
    cluster.node_mut(victim).disk_on = with_disk;
    for _ in 0..messages {
        if !cluster.deliver_if(|_| true) {
            break;
        }
    }
    let done = cluster.network.is_empty();
    cluster.node_mut(victim).disk_on = true;
    cluster.restart(victim);
    cluster.heal();
    cluster.send_to_all(&request);
    cluster.wait_executed(&["a", "b"]);
    assert_eq!(cluster.answered(2), 4);
    done
}

#[test]
fn a_replica_may_crash_at_any_point_and_keeps_its_promises() {
    for victim in [1, 2, 4] {
        for with_disk in [true, false] {
            let done = (0..60).any(|messages| crash_after(victim, messages, with_disk));
            assert!(done, "the run has more messages than the test tries");
        }
    }
}

#[test]
fn all_replicas_are_killed_during_a_view_change() {
    for messages in 0..24 {
        let mut cluster = Cluster::new(4);
        (1..=5).for_each(|counter| cluster.put(counter, "x"));
        let request = cluster.sign(6, "last");
        cluster.send_to_all(&request);
        cluster.deliver_kinds(&["PrePrepare", "Prepare"]);
        cluster.lose_kind("Commit");
        cluster.isolate(1);
        cluster.wait_until("a view change", |cluster| (2..=4).any(|id| !cluster.is_active(id)));
        for _ in 0..messages {
            cluster.deliver_if(|_| true);
        }
        let views: Vec<u64> = (1..=4).map(|id| cluster.view(id)).collect();
        cluster.network.clear();
        (1..=4).for_each(|id| cluster.restart(id));
        assert!((1..=4).all(|id| cluster.view(id) >= views[id as usize - 1]), "views never go back");
        cluster.heal();
        cluster.send_to_all(&request);
        cluster.wait_executed(&["x", "x", "x", "x", "x", "last"]);
    }
}

#[test]
fn all_replicas_are_killed_right_after_a_stable_checkpoint() {
    for save in [1, usize::MAX] {
        let mut cluster = Cluster::with_options(4, |options| options.snapshot_log_bytes = save);
        (1..=4).for_each(|counter| cluster.put(counter, "x"));
        assert!((1..=4).all(|id| cluster.detail(id, "stable_checkpoint") == 4));
        assert_eq!(cluster.node(1).saved_index(), if save == 1 { 4 } else { 0 });
        cluster.network.clear();
        (1..=4).for_each(|id| cluster.restart(id));
        cluster.settle();
        cluster.assert_equal(&["x"; 4]);
        cluster.put(5, "y");
        cluster.wait_executed(&["x", "x", "x", "x", "y"]);
    }
}

#[test]
fn answered_requests_survive_repeated_kills_of_all_replicas() {
    let mut cluster = Cluster::new(4);
    for round in 1..=12 {
        let request = cluster.sign(round, "x");
        cluster.send_to_all(&request);
        cluster.wait_until("an answer", |cluster| cluster.answered(round) >= 2);
        (1..=4).for_each(|id| cluster.restart(id));
        cluster.network.clear();
    }
    cluster.wait_executed(&["x"; 12]);
}

#[test]
fn null_requests_survive_a_restart() {
    let mut cluster = super::view_change::with_a_gap();
    (1..=4).for_each(|id| cluster.restart(id));
    cluster.settle();
    let applied: Vec<u64> = (2..=4).map(|id| cluster.applied(id)).collect();
    assert!(applied.iter().all(|applied| *applied >= 2), "{applied:?}");
    cluster.heal();
    let request = cluster.sign(9, "after");
    cluster.send_to_all(&request);
    cluster.wait_until("another request", |cluster| {
        (1..=4).all(|id| cluster.executed(id).contains(&"after".to_owned()))
    });
}

/// Returns a cluster whose replica 4 has restarted with a snapshot at sequence 4, but without the log record that marks
/// this checkpoint as stable.
fn saved_state_ahead_of_the_log() -> Cluster {
    let mut cluster = Cluster::new(4);
    (1..=3).for_each(|counter| cluster.put(counter, "x"));
    let request = cluster.sign(4, "x");
    cluster.send(1, &request);
    cluster.deliver_kinds(&["PrePrepare", "Prepare"]);
    cluster.node_mut(4).disk_on = false;
    cluster.settle();
    assert_eq!((cluster.node(4).saved_index(), cluster.detail(4, "low_water_mark")), (4, 4));
    cluster.node_mut(4).disk_on = true;
    cluster.restart(4);
    assert_eq!((cluster.applied(4), cluster.detail(4, "low_water_mark")), (4, 0));
    cluster
}

#[test]
fn with_a_saved_state_ahead_of_the_log_a_replica_keeps_its_promises() {
    let mut cluster = saved_state_ahead_of_the_log();
    let batch = Batch(vec![cluster.sign(9, "another")]);
    let pre_prepare = cluster.signers.pre_prepare(view(0), sequence(4), batch.digest());
    cluster.inject(1, 4, Message::PrePrepare { pre_prepare, batch });
    assert!(cluster.node(4).traced("proposed another batch"));
    cluster.put(5, "y");
    cluster.wait_executed(&["x", "x", "x", "x", "y"]);
}

#[test]
fn with_a_saved_state_ahead_of_the_log_a_replica_keeps_its_certificates() {
    let mut cluster = saved_state_ahead_of_the_log();
    for replica in [2, 3] {
        let view_change = cluster.signers.view_change(replica, view(1), Stable::default(), Vec::new());
        cluster.inject(replica, 4, Message::ViewChange(view_change));
    }
    let proved = |cluster: &Cluster| {
        cluster.network.iter().any(|envelope| {
            matches!(&envelope.message, Message::ViewChange(signed)
                if signed.body.replica.0 == 4 && signed.body.prepared.len() == 4)
        })
    };
    assert!(proved(&cluster), "its VIEW-CHANGE has the certificates above its low water mark");
}

#[test]
fn records_and_messages_that_wait_for_a_stalled_disk_are_limited() {
    const LIMIT: usize = 8_000;
    let mut cluster = Cluster::with_options(4, |options| options.max_undurable_bytes = LIMIT);
    cluster.node_mut(4).disk_on = false;
    for counter in 1..=100 {
        cluster.put(counter, "x");
        cluster.advance(50);
        let (bytes, messages) = cluster.node(4).waiting();
        assert!(bytes <= LIMIT + 2_000, "{bytes} bytes of records wait after {counter} requests");
        assert!(messages <= 100, "{messages} messages wait after {counter} requests");
    }
    assert_eq!(cluster.applied(1), 100, "three replicas are enough");
    assert!(cluster.applied(4) < 50, "{} slots are executed", cluster.applied(4));
    assert!(cluster.status(4).why.iter().any(|why| why.contains("disk does not keep up")));
    cluster.node_mut(4).disk_on = true;
    cluster.sync(4);
    cluster.wait_executed(&["x"; 100]);
}

/// After a snapshot is saved, rewriting log records must wait while the log's disk writes are behind.
///
/// This matters because the rewritten records include evidence, which may be large.
#[test]
fn what_a_snapshot_writes_again_waits_until_the_disk_has_caught_up() {
    let mut cluster = Cluster::with_options(4, |options| options.max_undurable_bytes = 500);
    (1..=3).for_each(|counter| cluster.put(counter, "x"));
    cluster.node_mut(4).disk_on = false;
    cluster.put(4, "x");
    let behind = cluster.node(4).waiting();
    let saved = cluster.node(1).saved.clone().unwrap().0;
    cluster.handle(4, Input::Saved(saved));
    assert_eq!(cluster.node(4).waiting(), behind, "nothing is written again yet");
    cluster.sync(4);
    assert!(cluster.node(4).waiting().0 > 0, "it is written now");
}

#[test]
fn the_limit_for_a_stalled_disk_also_holds_during_view_changes() {
    const LIMIT: usize = 8_000;
    let mut cluster = Cluster::with_options(4, |options| options.max_undurable_bytes = LIMIT);
    cluster.node_mut(4).disk_on = false;
    for counter in 1..=12 {
        // The primary does not receive the request, so the others leave it.
        let request = cluster.sign(counter, "x");
        let primary = (cluster.view(2).max(cluster.view(3)) % 4) + 1;
        (1..=4).filter(|id| *id != primary).for_each(|id| cluster.send(id, &request));
        cluster.lose(|envelope| matches!(envelope.message, Message::Request(_)));
        cluster.advance(4_000);
        let (bytes, messages) = cluster.node(4).waiting();
        assert!(bytes <= 2 * LIMIT, "{bytes} bytes of records wait after {counter} requests");
        assert!(messages <= 100, "{messages} messages wait after {counter} requests");
    }
    cluster.node_mut(4).disk_on = true;
    cluster.sync(4);
    let request = cluster.sign(13, "last");
    cluster.send_to_all(&request);
    cluster.wait_until("the last request", |cluster| {
        (1..=4).all(|id| cluster.executed(id).contains(&"last".to_owned()))
    });
}

#[test]
fn a_primary_reports_a_stalled_disk_even_without_requests() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    let stalls = |cluster: &Cluster, id| {
        cluster.status(id).why.iter().any(|why| why.contains("the disk has not answered for"))
    };
    cluster.advance(5_000);
    assert!(!stalls(&cluster, 1));
    let records = cluster.node(1).log_length();
    cluster.node_mut(1).disk_on = false;
    cluster.advance(3_000);
    assert!(stalls(&cluster, 1), "{:?}", cluster.status(1));
    cluster.node_mut(1).disk_on = true;
    cluster.sync(1);
    assert!(!stalls(&cluster, 1));
    assert_eq!(cluster.node(1).log_length(), records, "a probe writes nothing");
}

#[test]
fn the_only_voter_counts_its_own_votes_after_a_crash_between_any_two_syncs() {
    for (syncs, resigns) in (0..6).flat_map(|syncs| [(syncs, false), (syncs, true)]) {
        let mut cluster = Cluster::with_options(1, small);
        (1..=3).for_each(|counter| cluster.put(counter, "a"));
        let request = cluster.sign(4, "b");
        cluster.node_mut(1).disk_on = false;
        if resigns {
            cluster.handle(1, Input::TransferLeadership(None));
        }
        cluster.send(1, &request);
        for _ in 0..syncs {
            cluster.sync(1);
        }
        cluster.restart(1);
        cluster.node_mut(1).disk_on = true;
        cluster.send(1, &request);
        cluster
            .wait_until("the first checkpoint to become stable", |it| it.replica(1).low_water_mark().0 == 4);
    }
}
