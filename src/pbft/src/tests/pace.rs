//! Slow primaries, slow clusters, and suspicions (Aardvark §4.3, Prime §V).

use consensusctl_core::{NodeId, Signature};

use super::cluster::{Cluster, sequence, view};
use crate::message::{Commit, Message, Status};
use crate::options::Options;

/// Sends a request to all replicas. It is proposed after `propose_ms`, and decided after another `decide_ms`.
fn put_slowly(cluster: &mut Cluster, counter: u64, propose_ms: u64, decide_ms: u64) {
    let request = cluster.sign(counter, &format!("{counter}"));
    cluster.hold("PrePrepare");
    cluster.send_to_all(&request);
    cluster.advance(propose_ms);
    cluster.stop_holding_and_deliver();
    cluster.hold("Commit");
    cluster.advance(decide_ms);
    cluster.stop_holding_and_deliver();
    cluster.settle();
}

fn put_all_slowly(
    cluster: &mut Cluster,
    counters: std::ops::RangeInclusive<u64>,
    propose_ms: u64,
    decide_ms: u64,
) {
    counters.for_each(|counter| put_slowly(cluster, counter, propose_ms, decide_ms));
}

fn suspected(cluster: &Cluster, by: u64) -> Vec<(u64, String)> {
    let suspicions = cluster.status(by).suspicions;
    suspicions.iter().map(|suspicion| (suspicion.id.0, suspicion.what.to_string())).collect()
}

#[test]
fn a_primary_just_below_the_request_timer_is_replaced() {
    let mut cluster = Cluster::new(4);
    put_all_slowly(&mut cluster, 1..=2, 400, 0);
    assert!((2..=4).all(|id| suspected(&cluster, id).is_empty()), "two slow slots are not suspicious");
    put_all_slowly(&mut cluster, 3..=4, 400, 0);
    assert_eq!(cluster.view(2), 0, "a few slow slots are not enough");
    put_all_slowly(&mut cluster, 5..=7, 400, 0);
    assert!((1..=4).all(|id| cluster.view(id) == 1 && cluster.is_active(id)));
    assert!((2..=4).any(|id| cluster.node(id).traced("too slow")));
    assert!((2..=4).any(|id| suspected(&cluster, id).contains(&(1, "slow".into()))), "the suspicion remains");
    cluster.advance(31_000);
    assert!((1..=4).all(|id| suspected(&cluster, id).is_empty()), "the suspicion has expired");
}

#[test]
fn a_small_delay_costs_the_role_only_if_it_affects_many_requests() {
    for (pause_ms, view) in [(0, 1), (800, 0)] {
        let mut cluster = Cluster::new(4);
        for counter in 1..=40 {
            put_slowly(&mut cluster, counter, 40, 0);
            cluster.advance(pause_ms);
        }
        assert!((1..=4).all(|id| cluster.view(id) == view), "pauses of {pause_ms} ms");
    }
}

#[test]
fn a_primary_that_is_slow_because_of_the_network_stays() {
    let mut cluster = Cluster::new(4);
    put_all_slowly(&mut cluster, 1..=24, 300, 150);
    assert!((1..=4).all(|id| cluster.view(id) == 0));
}

/// Runs `syncs` rounds of disk syncs that take `sync_ms` each, and sends a request once every `pause` rounds.
fn load_slow_disks(cluster: &mut Cluster, counter: &mut u64, (sync_ms, syncs): (u64, u64), pause: u64) {
    (1..=4).for_each(|id| cluster.node_mut(id).disk_on = false);
    for sync in 0..syncs {
        if sync % pause == 0 {
            *counter += 1;
            cluster.send_to_all(&cluster.sign(*counter, "a"));
        }
        cluster.advance(sync_ms);
        (1..=4).for_each(|id| cluster.sync(id));
        cluster.settle();
    }
}

#[test]
fn the_request_timer_follows_slow_disks_up_and_down() {
    for (sync_ms, pause) in [(110, 1), (200, 1), (200, 5), (200, 30), (200, 45), (700, 1), (700, 2)] {
        let mut cluster = Cluster::with_options(4, |all| *all = Options::default());
        let mut counter = 0;
        load_slow_disks(&mut cluster, &mut counter, (sync_ms, 90.max(5 * pause)), pause);
        let settled = cluster.view(1);
        load_slow_disks(&mut cluster, &mut counter, (sync_ms, 120.max(5 * pause)), pause);
        assert!((1..=4).all(|id| cluster.view(id) == settled), "{sync_ms} ms, {pause}: after view {settled}");
        // Samples expire between rare requests. The timeout matters only while a request waits.
        load_slow_disks(&mut cluster, &mut counter, (sync_ms, 2), pause);
        for id in 1..=4 {
            let replica = cluster.replica(id);
            let timeout = replica.context().patience.least_timeout().max(replica.request_timeout());
            assert!(timeout > Options::default().request_timer(), "{sync_ms} ms, {pause}: node {id}");
        }
        load_slow_disks(&mut cluster, &mut counter, (20, 150), 10);
        assert!(
            (1..=4).all(|id| cluster.replica(id).request_timeout() == Options::default().request_timer())
        );
        (1..=4).for_each(|id| cluster.node_mut(id).disk_on = true);
        cluster.advance(14_000);
        assert!(cluster.replica(1).context().patience.least_timeout() < Options::default().request_timer());
    }
}

#[test]
fn a_large_batch_is_sent_again_only_to_a_replica_that_asks_for_it() {
    let mut cluster = Cluster::with_options(4, |all| *all = Options::default());
    let command = "a".repeat(20_000);
    cluster.send(1, &cluster.sign(1, &command));
    cluster.lose(|_| true);
    cluster.tick(100);
    cluster.deliver_kinds(&["Status"]);
    let resent = cluster.network.iter().filter_map(|envelope| match &envelope.message {
        Message::PrePrepare { batch, .. } => Some(batch.is_null()),
        _ => None,
    });
    assert_eq!(resent.collect::<Vec<_>>(), [true; 3]);
    cluster.settle();
    cluster.assert_equal(&[&command]);
}

/// A primary that steadily works through a long queue of requests is not judged to be slow.
///
/// The primary proposes each slot as soon as the previous one is executed. A backup sees a short delay before each
/// proposal, and must not blame the primary for the sum of these delays.
#[test]
fn a_primary_with_a_long_queue_is_not_slow() {
    for pause in [0, 100] {
        empty_a_long_queue(pause);
    }
}

fn empty_a_long_queue(pause: u64) {
    let mut cluster = Cluster::with_options(4, |options: &mut Options| {
        options.max_inflight_batches = 1;
        options.max_batch_requests = 1;
        options.request_timer_ms = 5000;
    });
    cluster.hold("PrePrepare");
    for counter in 1..=80 {
        let request = cluster.sign(counter, &format!("{counter}"));
        cluster.send_to_all(&request);
    }
    for (step, (held_next, delay)) in
        [("Commit", 6), ("PrePrepare", 8)].into_iter().cycle().take(160).enumerate()
    {
        cluster.advance(delay + if step % 10 == 0 { pause } else { 0 });
        cluster.stop_holding_and_deliver();
        cluster.hold(held_next);
    }
    cluster.stop_holding_and_deliver();
    cluster.settle();
    assert_eq!(cluster.answered(80), 4, "all replicas have executed the last request");
    assert!((1..=4).all(|id| cluster.view(id) == 0 && suspected(&cluster, id).is_empty()));
}

#[test]
fn a_cluster_that_is_slow_for_an_unknown_reason_settles_after_f_plus_1_primaries() {
    let mut cluster = Cluster::new(4);
    put_all_slowly(&mut cluster, 1..=60, 300, 0);
    assert!((1..=4).all(|id| cluster.view(id) == 3), "one more, because a primary does not judge itself");
    put_all_slowly(&mut cluster, 61..=120, 300, 0);
    assert!((1..=4).all(|id| cluster.view(id) == 3));
}

#[test]
fn two_slow_primaries_in_a_row_are_replaced_if_f_is_2() {
    let mut cluster = Cluster::new(7);
    put_all_slowly(&mut cluster, 1..=12, 400, 0);
    assert_eq!(cluster.view(4), 2);
    put_all_slowly(&mut cluster, 13..=40, 0, 0);
    assert!((1..=7).all(|id| cluster.view(id) == 2));
}

#[test]
fn a_silent_replica_is_suspected_until_it_sends_something() {
    let mut cluster = Cluster::new(4);
    cluster.crash(3);
    cluster.advance(2000);
    assert_eq!(suspected(&cluster, 1), []);
    cluster.advance(1500);
    assert_eq!(suspected(&cluster, 1), [(3, "silent".into())]);
    assert_eq!(cluster.status(1).suspicions[0].why, "not heard from for 3 s");
    cluster.restart(3);
    cluster.advance(200);
    assert_eq!(suspected(&cluster, 1), []);
}

/// Runs a test in which node 3 votes late, and returns whom replica 1 then suspects.
///
/// Twelve slots are decided while node 3 is down. It then sends `messages` unrelated messages, followed by its COMMITs
/// for those slots.
fn vote_late(messages: u64) -> Vec<(u64, String)> {
    let roomy = |options: &mut Options| (options.checkpoint_interval, options.window) = (64, 128);
    let mut cluster = Cluster::with_options(4, roomy);
    cluster.crash(3);
    (1..=12).for_each(|counter| cluster.put(counter, "a"));
    cluster.advance(1000);
    let request = cluster.sign(1, "a");
    for _ in 0..messages {
        cluster.inject(3, 1, Message::Request(request.clone()));
        cluster.advance(200);
    }
    for number in 1..=12 {
        let digest = cluster.replica(1).slots()[&sequence(number)].decided.expect("it is decided");
        let body = Commit { view: view(0), sequence: sequence(number), digest, replica: NodeId(3) };
        cluster.inject(3, 1, Message::Commit(cluster.signers.signer(3).sign(body)));
    }
    suspected(&cluster, 1)
}

#[test]
fn a_replica_that_votes_late_is_suspected_unless_it_is_catching_up() {
    assert_eq!(vote_late(1), []);
    assert_eq!(vote_late(20), [(3, "slow".into())]);
}

#[test]
fn a_primary_that_ignores_one_request_but_orders_others_censors() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    let censored = cluster.sign(2, "b");
    cluster.block_kind("Request", 1);
    (2..=4).for_each(|id| cluster.send(id, &censored));
    cluster.advance(10);
    cluster.unblock_kind("Request");
    cluster.put(3, "c");
    cluster.block_kind("Request", 1);
    cluster.advance(600);
    assert!((2..=4).any(|id| suspected(&cluster, id).contains(&(1, "censors".into()))));
    cluster.wait_executed(&["a", "c", "b"]);
}

#[test]
fn a_partition_that_begins_while_a_request_waits_is_not_blamed_on_the_primary() {
    for (cut, expected) in
        [(&[(1, 3), (1, 4), (2, 3), (2, 4)][..], None), (&[(1, 2), (1, 3), (1, 4)], Some("stalls"))]
    {
        let mut cluster = Cluster::new(4);
        cluster.put(1, "a");
        let waiting = cluster.sign(2, "b");
        cluster.block_kind("Request", 1);
        (2..=4).for_each(|id| cluster.send(id, &waiting));
        cluster.advance(10);
        cluster.unblock_kind("Request");
        cluster.put(3, "c");
        for &(one, other) in cut {
            cluster.block(one, other);
            cluster.block(other, one);
        }
        cluster.advance(600);
        let expected = Vec::from_iter(expected.map(|what| (1, what.to_owned())));
        (2..=4).for_each(|id| assert_eq!(suspected(&cluster, id), expected, "node {id}"));
    }
}

#[test]
fn a_reachable_primary_that_orders_nothing_leaves_out_requests_and_a_dead_one_stalls() {
    for (gone, what) in [(false, "leaves out requests"), (true, "stalls")] {
        let mut cluster = Cluster::new(4);
        cluster.put(1, "a");
        let request = cluster.sign(2, "b");
        if gone {
            cluster.crash(1);
        }
        cluster.block_kind("Request", 1);
        (2..=4).for_each(|id| cluster.send(id, &request));
        cluster.advance(700);
        let named: Vec<_> = (2..=4).flat_map(|id| suspected(&cluster, id)).collect();
        assert!(named.contains(&(1, what.into())), "{named:?}");
        assert!(named.iter().all(|(id, _)| *id == 1), "{named:?}");
    }
}

#[test]
fn a_suspicion_is_counted_in_one_entry_and_expires() {
    let mut cluster = Cluster::new(4);
    cluster.refuse(1, 3, 1);
    cluster.refuse(1, 3, 1);
    cluster.advance(29_000);
    assert_eq!(suspected(&cluster, 1), [(3, "invalid messages".into())]);
    cluster.advance(2000);
    assert_eq!(suspected(&cluster, 1), []);
}

#[test]
fn refused_messages_make_their_sender_suspicious() {
    let mut cluster = Cluster::new(4);
    let mut request = cluster.sign(1, "a");
    request.signature = Signature([9; 64]);
    assert!(cluster.refusal(1, 3, Message::Request(request)).is_some());
    cluster.refuse(1, 3, 5);
    assert_eq!(suspected(&cluster, 1), [(3, "invalid messages".into())]);
    assert_eq!(cluster.status(1).suspicions[0].times, 5);
    cluster.refuse(1, 1001, 5);
    assert_eq!(
        suspected(&cluster, 1).len(),
        1,
        "only replicas are suspected, not the client {}",
        NodeId(1001)
    );
}

/// A primary that missed a request, or whose pool was full, receives the request again in time.
#[test]
fn a_request_that_waits_for_long_is_forwarded_again() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    let unheard = cluster.sign(2, "b");
    cluster.send(3, &unheard);
    cluster.lose(|envelope| envelope.to == 1 && matches!(envelope.message, Message::Request(_)));
    cluster.advance(400);
    cluster.wait_executed(&["a", "b"]);
    assert_eq!(cluster.status(3).epoch, 0, "no view change was needed");
}

/// Four replicas that have executed forty slots and still have all of them.
fn with_forty_slots() -> Cluster {
    let mut cluster = Cluster::with_options(4, |options| {
        options.checkpoint_interval = 128;
        options.window = 256;
    });
    (1..=40).for_each(|counter| cluster.put(counter, "a"));
    cluster
}

/// Advances time by `millis`, then sends replica 2 a STATUS in which replica 4 claims to have committed up to slot
/// `committed`.
///
/// Returns the number of messages that replica 2 sends back. That replica is the first helper for these slots.
fn claim(cluster: &mut Cluster, committed: u64, millis: u64) -> usize {
    let zero = sequence(0);
    let committed = sequence(committed);
    let replica = NodeId(4);
    let view = view(0);
    let status =
        Status { view, active: true, view_changes: 0, stable: zero, committed, fetching: zero, replica };
    let status = Message::Status(cluster.signers.signer(4).sign(status));
    cluster.tick(millis);
    cluster.lose(|_| true);
    cluster.inject(4, 2, status);
    let answers = cluster.network.iter().filter(|envelope| (envelope.from, envelope.to) == (2, 4)).count();
    cluster.lose(|_| true);
    answers
}

/// The STATUS messages of a Byzantine replica must not make the others send it the same messages forever.
#[test]
fn a_replica_that_keeps_claiming_to_have_nothing_is_sent_less_and_less() {
    let mut cluster = with_forty_slots();
    let first = claim(&mut cluster, 0, 60);
    assert!(first > 40, "at first it is sent everything: {first}");
    let last: usize = (0..100).map(|_| claim(&mut cluster, 0, 60)).skip(60).sum();
    assert!((1..12).contains(&last), "later it is sent only the next slot from time to time: {last}");
}

#[test]
fn only_a_replica_that_is_further_than_ever_is_sent_the_next_slots_at_once() {
    let mut cluster = with_forty_slots();
    let start_over = |cluster: &mut Cluster| (0..10).for_each(|_| _ = claim(cluster, 0, 60));
    start_over(&mut cluster);
    assert!(claim(&mut cluster, 16, 0) > 0, "it has used what it was sent");
    start_over(&mut cluster);
    assert_eq!(claim(&mut cluster, 16, 0), 0, "it was sent these slots before");
}

#[test]
fn a_primary_is_not_blamed_for_slow_stores() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.stop_stores();
    for (counter, command) in [(2, "b"), (3, "c")] {
        let request = cluster.sign(counter, command);
        cluster.send_to_all(&request);
        cluster.advance(20_000);
        cluster.send_to_all(&request); // The client sends it again, and still gets no answer.
        cluster.advance(20_000);
    }
    assert!((1..=4).all(|id| cluster.view(id) == 0 && suspected(&cluster, id).is_empty()));
    cluster.resume_stores();
    cluster.wait_executed(&["a", "b", "c"]);
    assert_eq!(cluster.answered(3), 4, "all replicas answer");
}

/// Checks that replicas do not blame the primary while their own state machines (the stores) are stalled.
///
/// Stalled stores produce no checkpoints, so the window of sequence numbers fills up and the primary cannot order
/// anything.
#[test]
fn a_primary_is_not_blamed_for_a_window_that_waits_for_the_stores() {
    let mut cluster = Cluster::new(4);
    let commands = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    cluster.put(1, commands[0]);
    cluster.stop_stores();
    for (counter, command) in (2..).zip(&commands[1..]) {
        let request = cluster.sign(counter, command);
        cluster.send_to_all(&request);
        cluster.advance(50);
    }
    cluster.advance(20_000);
    assert!((1..=4).all(|id| cluster.view(id) == 0 && suspected(&cluster, id).is_empty()));
    cluster.resume_stores();
    cluster.wait_executed(&commands);
    assert!((1..=4).all(|id| cluster.view(id) == 0));
}

#[test]
fn a_primary_that_ignores_a_request_is_replaced_even_while_stores_are_busy() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.stop_stores();
    let ordered = cluster.sign(2, "b");
    cluster.send_to_all(&ordered);
    cluster.settle();
    let censored = cluster.sign(3, "c");
    cluster.block_kind("Request", 1);
    (2..=4).for_each(|id| cluster.send(id, &censored));
    cluster.advance(600);
    assert!((2..=4).all(|id| cluster.view(id) == 1));
    cluster.resume_stores();
    cluster.wait_executed(&["a", "b", "c"]);
}

#[test]
fn bursts_of_relays_are_no_flood_right_after_a_handover() {
    let mut cluster = Cluster::new(4);
    cluster.advance(crate::state::peers::CATCH_UP_PERIOD.as_millis() as u64);
    cluster.handle(1, consensusctl_core::Input::TransferLeadership(None));
    cluster.settle();
    let request = cluster.sign(1, "a");
    for is_flood in [false, true] {
        for _ in 0..5 {
            (0..200).for_each(|_| cluster.inject(3, 2, Message::Request(request.clone())));
            cluster.advance(100);
        }
        assert_eq!(suspected(&cluster, 2).contains(&(3, "floods".into())), is_flood);
    }
}
