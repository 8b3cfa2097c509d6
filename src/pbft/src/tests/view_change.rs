//! View changes (OSDI'99 §4.4, TOCS §4.5).

use super::cluster::{Cluster, sequence, view};
use crate::message::{Batch, Message, Stable};
use crate::state::ordering::Slot;
use crate::state::record::Record;

#[test]
fn a_silent_primary_is_replaced_and_the_request_executed() {
    for size in 4..=7 {
        let mut cluster = Cluster::new(size);
        cluster.crash(1);
        let request = cluster.sign(1, "a");
        cluster.send_to_all(&request);
        cluster.wait_executed(&["a"]);
        assert!((2..=size).all(|id| cluster.view(id) == 1), "one view change is enough");
        cluster.restart(1);
        cluster.wait_executed(&["a"]);
        cluster.wait_until("the old primary to enter the view", |cluster| {
            cluster.view(1) == 1 && cluster.is_active(1)
        });
    }
}

#[test]
fn two_silent_primaries_in_a_row_are_replaced() {
    let mut cluster = Cluster::new(7);
    cluster.crash(1);
    cluster.crash(2);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    cluster.wait_executed(&["a"]);
    assert_eq!(cluster.view(3), 2);
}

#[test]
fn a_batch_that_only_one_replica_has_executed_survives_a_view_change() {
    let mut cluster = Cluster::new(4);
    let request = cluster.sign(1, "a");
    cluster.send(1, &request);
    cluster.deliver_kinds(&["PrePrepare", "Prepare"]);
    // Only replica 2 receives the COMMITs and executes the batch. Then it and the primary are cut off.
    while cluster.deliver_if(|envelope| envelope.to == 2) {}
    cluster.network.clear();
    assert_eq!((cluster.applied(2), cluster.applied(3)), (1, 0));
    cluster.isolate(2);
    let other = cluster.sign(2, "b");
    (3..=4).for_each(|id| cluster.send(id, &other));
    cluster.isolate(1);
    cluster.advance(3000);
    assert!((3..=4).all(|id| cluster.applied(id) == 0), "two of four replicas are not a quorum");
    cluster.heal();
    cluster.isolate(1);
    cluster.send_to_all(&other);
    cluster.wait_until("the execution of both, in this order", |cluster| {
        (2..=4).all(|id| cluster.executed(id) == ["a", "b"])
    });
    let batch = Batch(vec![request]).digest();
    let again = cluster.durable_records(3).any(|record| {
        matches!(record, Record::PrePrepare { pre_prepare, .. }
            if pre_prepare.body.view > view(0) && (pre_prepare.body.sequence, pre_prepare.body.digest) == (sequence(1), batch))
    });
    assert!(again, "the new view proposed the batch again with the same number");
}

/// Slot 2 prepares at all replicas, slot 1 at none, and the primary is cut off. So the next view has a null request in
/// slot 1.
pub(super) fn with_a_gap() -> Cluster {
    let mut cluster = Cluster::new(4);
    let a = cluster.sign(1, "a");
    let b = cluster.sign(2, "b");
    cluster.send(1, &a);
    cluster.network.clear();
    cluster.send(1, &b);
    cluster.deliver_kinds(&["PrePrepare", "Prepare"]);
    cluster.isolate(1);
    cluster.send_to_all(&b);
    cluster.wait_until("the execution of slot 2", |cluster| (2..=4).all(|id| cluster.executed(id) == ["b"]));
    assert!((2..=4).all(|id| cluster.applied(id) >= 2), "the gap was filled with a null request");
    cluster
}

#[test]
fn a_gap_is_filled_with_a_null_request() {
    let mut cluster = with_a_gap();
    cluster.heal();
    let a = cluster.sign(1, "a");
    cluster.send_to_all(&a);
    cluster.wait_executed(&["b", "a"]);
}

#[test]
fn the_others_follow_f_plus_1_replicas_to_the_lowest_of_their_views() {
    let mut cluster = Cluster::new(4);
    for (replica, to) in [(3, 5), (4, 7)] {
        assert!((1..=2).all(|id| cluster.view(id) == 0), "one replica is not enough");
        let view_change = cluster.signers.view_change(replica, view(to), Stable::default(), Vec::new());
        for id in 1..=2 {
            cluster.inject(replica, id, Message::ViewChange(view_change.clone()));
        }
    }
    assert!((1..=2).all(|id| cluster.view(id) == 5 && !cluster.is_active(id)));
}

#[test]
fn replicas_that_wait_for_different_views_agree_on_one() {
    let mut cluster = Cluster::new(4);
    cluster.crash(1);
    let request = cluster.sign(1, "a");
    // First replica 3 is cut off, and then replica 2, so that they ask for different views.
    cluster.send_to_all(&request);
    cluster.isolate(3);
    cluster.advance(3000);
    cluster.heal();
    cluster.isolate(2);
    cluster.advance(3000);
    cluster.heal();
    cluster.send_to_all(&request);
    cluster.wait_executed(&["a"]);
}

#[test]
fn a_replayed_view_change_has_no_effect() {
    let mut cluster = Cluster::new(4);
    cluster.crash(1);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    let mut old = Vec::new();
    cluster.wait_until("view 1", |cluster| (2..=4).all(|id| cluster.is_active(id) && cluster.view(id) == 1));
    for replica in 2..=4 {
        let of = |record: &Record| match record {
            Record::ViewChange(signed) => Some(Message::ViewChange(signed.clone())),
            Record::NewView(signed) => Some(Message::NewView(signed.clone())),
            _ => None,
        };
        old.extend(cluster.durable_records(replica).filter_map(of).map(|message| (replica, message)));
    }
    assert!(old.len() >= 6);
    cluster.crash(2);
    cluster.restart(1);
    let request = cluster.sign(2, "b");
    cluster.send_to_all(&request);
    cluster.wait_until("a later view", |cluster| cluster.view(3) >= 2 && cluster.is_active(3));
    let seen = cluster.view(3);
    let executed = cluster.executed(3);
    for (replica, message) in old.clone().into_iter().chain(old) {
        cluster.inject(replica, 3, message);
    }
    assert_eq!((cluster.view(3), cluster.is_active(3)), (seen, true));
    cluster.settle();
    assert!(cluster.executed(3).starts_with(&executed));
}

#[test]
fn a_new_view_that_leaves_out_a_prepared_batch_is_refused() {
    let mut cluster = Cluster::new(4);
    let digest = consensusctl_core::Digest([7; 32]);
    let at_one = cluster.signers.prepared(view(0), sequence(1), digest);
    let changes = [2, 3, 4].map(|id| {
        let certificates = if id == 3 { vec![at_one.clone()] } else { Vec::new() };
        cluster.signers.view_change(id, view(1), Stable::default(), certificates)
    });
    let right = cluster.signers.new_view(view(1), changes.to_vec());
    assert_eq!(cluster.refusal(3, 2, Message::NewView(right.clone())), None);
    let null = Batch::default().digest();
    for wrong in [vec![], vec![cluster.signers.pre_prepare(view(1), sequence(1), null)]] {
        let mut body = right.body.clone();
        body.pre_prepares = wrong;
        let signed = cluster.signers.signer(2).sign(body);
        cluster.inject(2, 3, Message::NewView(signed));
        assert_eq!(cluster.view(3), 0);
        let held = cluster.status(3).convicted;
        assert!(held[0].newest.contains("O does not follow"), "{held:?}");
    }
}

#[test]
fn a_primary_whose_window_is_ahead_causes_no_view_change() {
    let mut cluster = Cluster::new(4);
    // Replica 4 receives no CHECKPOINTs for a while, so its window stays behind the primary's.
    cluster.hold("Checkpoint");
    for counter in 1..=4 {
        cluster.put(counter, "x");
    }
    cluster.deliver_held_except_to(4);
    for counter in 5..=12 {
        cluster.put(counter, "x");
        cluster.deliver_held_except_to(4);
    }
    assert_eq!((cluster.detail(1, "low_water_mark"), cluster.detail(4, "low_water_mark")), (12, 0));
    assert_eq!(cluster.applied(4), 8, "slots from 9 on are above its window");
    cluster.stop_holding();
    cluster.wait_executed(&["x"; 12]);
    assert!((1..=4).all(|id| cluster.view(id) == 0 && cluster.is_active(id)));
}

#[test]
fn a_lost_new_view_is_sent_again() {
    let mut cluster = Cluster::new(4);
    cluster.crash(1);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    cluster.wait_until("the NEW-VIEW", |cluster| cluster.is_active(2) && cluster.view(2) == 1);
    cluster.isolate(4);
    cluster.restart(4);
    cluster.wait_until("replica 3 to enter view 1", |cluster| cluster.view(3) == 1);
    cluster.heal();
    cluster.wait_until("replica 4 to enter view 1", |cluster| cluster.view(4) == 1 && cluster.is_active(4));
    cluster.wait_executed(&["a"]);
}

#[test]
fn the_cluster_recovers_after_all_view_changes_were_lost_for_a_while() {
    let mut cluster = Cluster::new(4);
    cluster.crash(1);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    cluster.lose_kind("ViewChange");
    cluster.lose_kind("NewView");
    cluster.advance(10_000);
    cluster.heal();
    cluster.wait_executed(&["a"]);
}

#[test]
fn timers_double_until_something_is_executed() {
    let mut cluster = Cluster::new(4);
    let request = cluster.sign(1, "a");
    cluster.lose_kind("NewView");
    cluster.crash(1);
    cluster.send_to_all(&request);
    cluster.advance(15_000);
    let high = cluster.view(2);
    assert!((2..=5).contains(&high), "views 1, 2, 3 and 4 take 1, 2, 4 and 8 seconds: {high}");
    cluster.heal();
    cluster.wait_executed(&["a"]);
    // The next silent primary is replaced as quickly as the first one.
    cluster.restart(1);
    cluster.wait_executed(&["a"]);
    let primary = cluster.status(2).leader.expect("a primary").0;
    let before = cluster.now;
    cluster.crash(primary);
    let request = cluster.sign(2, "b");
    cluster.send_to_all(&request);
    cluster.wait_executed(&["a", "b"]);
    assert!(cluster.now.since(before).as_millis() < 3000, "{:?}", cluster.now.since(before));
}

#[test]
fn a_replica_that_has_left_its_view_alone_still_executes_the_others_batches() {
    let mut cluster = Cluster::new(4);
    // Two Byzantine replicas make replica 4 leave the view. The others stay.
    let request = cluster.sign(1, "a");
    let one = cluster.signers.view_change(3, view(1), Stable::default(), Vec::new());
    let other = cluster.signers.view_change(2, view(1), Stable::default(), Vec::new());
    cluster.inject(3, 4, Message::ViewChange(one));
    cluster.inject(2, 4, Message::ViewChange(other));
    assert!(!cluster.is_active(4));
    cluster.network.clear();
    cluster.send(1, &request);
    cluster.wait_executed(&["a"]);
    assert!(!cluster.is_active(4) || cluster.view(4) > 0, "it does not go back");
}

#[test]
fn a_replica_that_was_paused_does_not_blame_the_primary() {
    let mut cluster = Cluster::new(4);
    cluster.isolate(4);
    let request = cluster.sign(1, "a");
    cluster.send(4, &request);
    (1..=3).for_each(|id| cluster.send(id, &request));
    cluster.settle();
    cluster.pause(20_000);
    cluster.heal();
    cluster.wait_executed(&["a"]);
    cluster.advance(2000);
    assert!((1..=4).all(|id| cluster.view(id) == 0 && cluster.is_active(id)), "no replica left the view");
}

#[test]
fn a_replica_that_was_cut_off_does_not_blame_the_primary() {
    let mut cluster = Cluster::new(4);
    cluster.isolate(4);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    cluster.advance(20_000);
    cluster.heal();
    cluster.wait_executed(&["a"]);
    cluster.advance(2000);
    assert!((1..=4).all(|id| cluster.view(id) == 0 && cluster.is_active(id)), "no replica left the view");
}

#[test]
fn a_restarted_replica_catches_up_before_it_blames_the_primary() {
    let mut cluster =
        Cluster::with_options(4, |options| (options.checkpoint_interval, options.window) = (64, 128));
    cluster.crash(4);
    let commands: Vec<String> = (1..=20).map(|counter| format!("c{counter}")).collect();
    for (counter, command) in (1..).zip(&commands) {
        cluster.put(counter, command);
    }
    for kind in ["PrePrepare", "Commit", "Batch"] {
        cluster.block_kind(kind, 4);
    }
    cluster.restart(4);
    cluster.settle();
    let executed = cluster.sign(20, "c20");
    cluster.send(4, &executed);
    cluster.advance(1200);
    assert_eq!((cluster.view(4), cluster.applied(4)), (0, 0), "the others have executed the request");
    cluster.heal();
    cluster.wait_until("the execution of all", |cluster| cluster.executed(4) == commands);
    cluster.advance(3000);
    assert!((1..=4).all(|id| cluster.view(id) == 0 && cluster.is_active(id)), "no replica left the view");
}

#[test]
fn a_primary_that_ignores_a_request_does_not_gain_time_by_keeping_a_replica_behind() {
    let mut cluster =
        Cluster::with_options(4, |options| (options.checkpoint_interval, options.window) = (512, 1024));
    cluster.block(4, 1);
    let ignored = cluster.sign(100, "ignored");
    cluster.send(4, &ignored);
    let mut counter = 0;
    while cluster.view(4) == 0 && counter < 400 {
        // Replica 4 is always ten slots behind.
        for kind in ["PrePrepare", "Commit", "Batch"] {
            cluster.block_kind(kind, 4);
        }
        for _ in 0..10 {
            counter += 1;
            cluster.put(counter, "c");
        }
        cluster.advance(110);
        for kind in ["PrePrepare", "Commit", "Batch"] {
            cluster.unblock_kind(kind);
        }
        cluster.advance(110);
    }
    assert!((1..100).contains(&counter), "it asked for another primary after {counter} slots");
}

/// Makes only replica 4 start a view change, by sending it a request that cannot reach the other replicas.
fn leave_alone(cluster: &mut Cluster, counter: u64) {
    let before = cluster.view(4);
    (1..=3).for_each(|id| cluster.block_kind("Request", id));
    let request = cluster.sign(counter, "a");
    cluster.send(4, &request);
    cluster.wait_until("the departure", |cluster| cluster.view(4) > before);
    cluster.heal();
    assert!((1..=3).all(|id| cluster.view(id) == before && cluster.is_active(id)));
    cluster.put(counter, "a");
}

#[test]
fn a_replica_that_left_on_its_own_is_followed_after_a_while() {
    let mut cluster = Cluster::new(4);
    leave_alone(&mut cluster, 1);
    cluster.advance(9000);
    assert!((1..=3).all(|id| cluster.view(id) == 0), "not at once, because it could be a Byzantine replica");
    cluster.wait_until("all to meet", |cluster| {
        (1..=4).all(|id| cluster.view(id) == 1 && cluster.is_active(id))
    });
    leave_alone(&mut cluster, 2);
    cluster.advance(18_000);
    assert!((1..=3).all(|id| cluster.view(id) == 1), "the second time, it waits twice as long");
    cluster.wait_until("all to meet", |cluster| {
        (1..=4).all(|id| cluster.view(id) == 2 && cluster.is_active(id))
    });
}

#[test]
fn a_batch_from_an_earlier_view_is_kept_for_later_views() {
    // Replicas 2 and 3 accepted a batch in view 0, but only the Byzantine replica 4 has its certificate. View 1
    // proposes a null request instead. View 5 uses the Byzantine replica's certificate, and the Byzantine replica does
    // not send the batch to anyone.
    let mut cluster = Cluster::new(4);
    cluster.crash(4);
    cluster.crash(1);
    let request = cluster.sign(1, "a");
    let batch = Batch(vec![request]);
    let digest = batch.digest();
    let pre_prepare = cluster.signers.pre_prepare(view(0), sequence(1), digest);
    for to in [2, 3] {
        cluster.inject(1, to, Message::PrePrepare { pre_prepare, batch: batch.clone() });
    }
    cluster.network.clear();
    // View 1 has a null request in slot 1, because it takes over a certificate for slot 2.
    let null = Batch::default().digest();
    let at_two = cluster.signers.prepared(view(0), sequence(2), null);
    let changes = [1, 2, 3].map(|id| {
        let certificates = if id == 1 { vec![at_two.clone()] } else { Vec::new() };
        cluster.signers.view_change(id, view(1), Stable::default(), certificates)
    });
    let first = cluster.signers.new_view(view(1), changes.to_vec());
    assert_eq!(first.body.pre_prepares[0].body.digest, null);
    cluster.inject(2, 3, Message::NewView(first));
    cluster.network.clear();
    // View 5, which has the same primary, proposes the batch again.
    let at_one = cluster.signers.prepared(view(0), sequence(1), digest);
    let changes = [1, 2, 4].map(|id| {
        let certificates = if id == 4 { vec![at_one.clone()] } else { Vec::new() };
        cluster.signers.view_change(id, view(5), Stable::default(), certificates)
    });
    let second = cluster.signers.new_view(view(5), changes.to_vec());
    assert_eq!(second.body.pre_prepares[0].body.digest, digest);
    cluster.inject(2, 3, Message::NewView(second));
    let voted = cluster.network.iter().any(|envelope| {
        matches!(&envelope.message, Message::Prepare(signed) if signed.body.view == view(5) && signed.body.digest == digest)
    });
    assert!(voted, "replica 3 has the batch from view 0");
}

#[test]
fn an_adversary_cannot_fill_the_memory_with_proposals_for_later_views() {
    let mut cluster = Cluster::new(4);
    for counter in 1..200 {
        let request = cluster.sign(counter, "junk");
        let batch = Batch(vec![request]);
        let pre_prepare = cluster.signers.pre_prepare(view(2), sequence(1), batch.digest());
        cluster.inject(3, 2, Message::PrePrepare { pre_prepare, batch });
    }
    let kept: usize = cluster.replica(2).slots().values().map(Slot::batches_kept).sum();
    assert!(kept <= 2, "{kept} batches are kept");
}

#[test]
fn an_inspection_still_describes_a_batch_that_a_later_view_has_replaced() {
    let mut cluster = Cluster::new(4);
    let lost = cluster.sign(1, "a");
    cluster.isolate(1);
    cluster.send(1, &lost);
    let other = cluster.sign(2, "b");
    (2..=4).for_each(|id| cluster.send(id, &other));
    cluster.wait_until("the others to fill the slot", |cluster| cluster.applied(2) == 1);
    cluster.heal();
    cluster.wait_until("the old primary to catch up", |cluster| cluster.applied(1) >= 1);

    let inspection = cluster.replica(1).inspection(cluster.now);
    assert_eq!(inspection.slots[0].commands, Some(("b".into(), 1)));
    let [replaced] = &inspection.alternatives[..] else { panic!("{inspection:?}") };
    assert_eq!(replaced.commands, Some(("a".into(), 1)));
    assert_eq!(replaced.digest, Some(Batch(vec![lost]).digest()));
}
