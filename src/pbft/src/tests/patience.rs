//! Narrow links, distant hosts, paused replicas, and the turns of the primaries.

use std::time::Duration;

use consensusctl_core::transport::{Lane, LinkEvent, RoundTrip};
use consensusctl_core::{Input, NodeId};

use super::cluster::{Cluster, sequence, view};
use crate::message::{Batch, Message, PrePrepare, lanes};
use crate::state::record::Record;

/// A cluster whose backups wait for a request, and get no proposal.
fn with_a_waiting_request() -> Cluster {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.advance(200);
    cluster.hold("PrePrepare");
    cluster.send_to_all(&cluster.sign(2, "b"));
    cluster
}

/// Reports `bytes` of a proposal to each backup every 100 ms. Returns after how many milliseconds they leave the view.
fn trickle(cluster: &mut Cluster, bytes: usize) -> u64 {
    let event = LinkEvent::Arriving { lane: Lane::Request(lanes::PRE_PREPARE), bytes };
    let mut waited = 0;
    while cluster.view(2) == 0 {
        (2..=4).for_each(|id| cluster.handle(id, Input::Link { peer: NodeId(1), event }));
        cluster.advance(100);
        waited += 100;
    }
    waited
}

fn set_round_trips(cluster: &mut Cluster, to: &[u64], milliseconds: u64) {
    let time = Duration::from_millis(milliseconds);
    let event = LinkEvent::RoundTrip(RoundTrip { shortest: time, longest: time });
    for id in 1..=4 {
        for peer in to.iter().filter(|peer| **peer != id) {
            cluster.handle(id, Input::Link { peer: NodeId(*peer), event });
        }
    }
}

#[test]
fn arriving_bytes_buy_a_primary_a_bounded_time() {
    for (bytes, expected_ms) in [(1, 3500..=3600), (2000, 6600..=6900), (1 << 20, 10_400..=10_600)] {
        let waited = trickle(&mut with_a_waiting_request(), bytes);
        assert!(expected_ms.contains(&waited), "{bytes} bytes: {waited} ms");
    }
}

#[test]
fn leases_stop_while_a_transfer_holds_an_overdue_request() {
    let mut cluster = with_a_waiting_request();
    let event = LinkEvent::Arriving { lane: Lane::Request(lanes::PRE_PREPARE), bytes: 1 << 20 };
    (2..=4).for_each(|id| cluster.handle(id, Input::Link { peer: NodeId(1), event }));
    for working_primary in [Some(NodeId(1)), None] {
        cluster.advance(400);
        assert_eq!(cluster.replica(2).working_primary(), working_primary);
    }
    cluster.stop_holding_and_deliver();
    cluster.settle();
    assert_eq!(cluster.replica(2).working_primary(), Some(NodeId(1)));
}

#[test]
fn a_primary_that_dies_during_a_transfer_loses_its_credit() {
    let mut cluster = with_a_waiting_request();
    let event = LinkEvent::Arriving { lane: Lane::Request(lanes::PRE_PREPARE), bytes: 1 << 20 };
    (2..=4).for_each(|id| cluster.handle(id, Input::Link { peer: NodeId(1), event }));
    cluster.crash(1);
    cluster.advance(3600);
    assert_eq!(cluster.view(2), 1);
}

#[test]
fn a_replica_does_not_blame_the_primary_for_its_own_pauses() {
    let mut cluster = with_a_waiting_request();
    for _ in 0..3 {
        cluster.pause(400);
        cluster.advance(0);
    }
    assert_eq!(cluster.view(2), 0);
    cluster.advance(300);
    assert_eq!(cluster.view(2), 1);
}

#[test]
fn only_round_trips_of_f_plus_1_peers_lengthen_the_timeout() {
    for (distant, timeout_ms) in [(&[1][..], 0), (&[1, 3], 1200)] {
        let mut cluster = Cluster::new(4);
        set_round_trips(&mut cluster, distant, 300);
        cluster.advance(3000);
        assert_eq!(cluster.replica(2).context().patience.least_timeout().as_millis(), timeout_ms);
        assert_eq!(u128::from(cluster.detail(2, "timeout_ms")), timeout_ms.max(500));
    }
}

#[test]
fn the_slots_in_flight_follow_the_round_trip_and_are_evenly_spaced() {
    for (round_trip_ms, after_20_ms, in_the_end) in [(1, 1, 1), (10, 4, 4), (50, 2, 8)] {
        let mut cluster = Cluster::with_options(4, |options| *options = crate::Options::default());
        set_round_trips(&mut cluster, &[2, 3, 4], round_trip_ms);
        cluster.hold("Commit");
        let proposed: Vec<u64> = (1..=30)
            .map(|counter| {
                cluster.send(1, &cluster.sign(counter, "a"));
                cluster.advance(4);
                cluster.status(1).last
            })
            .collect();
        assert_eq!((proposed[4], proposed[29]), (after_20_ms, in_the_end), "{round_trip_ms} ms");
    }
}

/// Sends ten commands to all replicas after each `pause_ms`, for `seconds`. All commands must be executed at once.
fn load(cluster: &mut Cluster, pause_ms: u64, seconds: u64) {
    let first = cluster.executed(4).len() as u64 / 10;
    for round in first..first + seconds * 1000 / pause_ms {
        let applied = cluster.applied(4);
        let request = cluster.signers.request(round * 10 + 1..=round * 10 + 10);
        cluster.send_to_all(&request);
        cluster.advance(0);
        assert!(cluster.applied(4) > applied, "round {round}");
        cluster.advance(pause_ms);
    }
}

#[test]
fn primaries_take_turns_only_under_load() {
    for (pause_ms, turns) in [(100, 2), (250, 0)] {
        let mut cluster = Cluster::new(4);
        load(&mut cluster, pause_ms, 11);
        cluster.advance(10_000);
        for id in 1..=4 {
            let status = cluster.status(id);
            assert_eq!((status.epoch, status.planned_epochs), (turns, turns));
            assert_eq!(status.suspicions, []);
        }
    }
}

#[test]
fn a_silent_replica_misses_its_turn_without_a_timeout() {
    let mut cluster = Cluster::new(4);
    cluster.crash(2);
    load(&mut cluster, 100, 6);
    assert_eq!((cluster.view(4), cluster.status(4).planned_epochs), (2, 2));
}

#[test]
fn the_backups_end_a_turn_if_they_get_no_resignation() {
    let mut cluster = Cluster::new(4);
    cluster.overstay(1);
    load(&mut cluster, 100, 7);
    assert_eq!((cluster.view(4), cluster.status(4).planned_epochs), (1, 0));
    assert!((2..=4).any(|id| cluster.node(id).traced("overstayed")));
}

#[test]
fn slow_agreements_use_up_a_turn_although_only_the_primary_gets_the_requests() {
    let mut cluster = Cluster::new(4);
    cluster.overstay(1);
    load(&mut cluster, 40, 1);
    // The turn and its grace take six seconds.
    for counter in 251..=277 {
        cluster.hold("Commit");
        cluster.put(counter, "a");
        cluster.advance(200);
        cluster.stop_holding_and_deliver();
    }
    assert!((2..=4).any(|id| cluster.node(id).traced("overstayed")));
}

#[test]
fn a_backup_does_not_charge_its_own_isolation_to_the_turn() {
    let mut cluster = Cluster::new(4);
    load(&mut cluster, 40, 1);
    cluster.isolate(2);
    cluster.advance(600);
    cluster.send_to_all(&cluster.sign(251, "a"));
    cluster.advance(6000);
    cluster.heal();
    cluster.advance(1000);
    assert_eq!(cluster.view(2), 0);
    assert_eq!(cluster.status(2).suspicions, []);
}

#[test]
fn a_turn_ends_at_a_checkpoint_so_that_the_view_change_repeats_few_slots() {
    let mut cluster = Cluster::with_options(4, |options| *options = crate::Options::default());
    load(&mut cluster, 100, 6);
    let repeated = cluster.durable_records(4).find_map(|record| match record {
        Record::NewView(new_view) => Some(new_view.body.pre_prepares.len()),
        _ => None,
    });
    assert_eq!(repeated, Some(1), "only the slot that follows the closing slot");
}

#[test]
fn the_backups_leave_a_primary_that_closes_its_turn_twice() {
    let mut cluster = Cluster::new(4);
    cluster.advance(200);
    for (slot, expected_view) in [(1, 0), (2, 1)] {
        let batch = Batch::default();
        let body = PrePrepare {
            view: view(0),
            sequence: sequence(slot),
            digest: batch.digest(),
            replica: NodeId(1),
        };
        let proposal =
            Message::PrePrepare { pre_prepare: cluster.replica(1).context().signer.sign(body), batch };
        (2..=4).for_each(|id| cluster.inject(1, id, proposal.clone()));
        cluster.advance(200);
        assert_eq!(cluster.view(4), expected_view);
    }
}

#[test]
fn a_turn_ends_as_planned_under_a_load_that_hardly_moves_the_clocks_of_the_backups() {
    let mut cluster = Cluster::new(4);
    load(&mut cluster, 195, 22);
    for id in 1..=4 {
        let status = cluster.status(id);
        assert_eq!((status.epoch, status.planned_epochs), (1, 1));
    }
}

/// Sends `commands` commands to all replicas every `pause_ms`, for `seconds`. Each slot stays open until the next one.
fn load_with_open_slots(cluster: &mut Cluster, commands: u64, pause_ms: u64, seconds: u64) {
    for _ in 0..seconds * 1000 / pause_ms {
        let first = cluster.executed(4).len() as u64 + 1;
        cluster.hold("Commit");
        cluster.send_to_all(&cluster.signers.request(first..first + commands));
        cluster.advance(pause_ms);
        cluster.stop_holding_and_deliver();
        cluster.settle();
    }
}

/// Primaries count more load than backups, so the replicas disagree about loads near the thresholds.
#[test]
fn no_honest_primary_is_accused_after_a_load_that_only_primaries_find_heavy() {
    for (burst, pause_ms, seconds) in [(1, 215, 25), (90, 400, 8)] {
        let mut cluster = Cluster::with_options(4, |options| *options = crate::Options::default());
        cluster.send_to_all(&cluster.signers.request(1..=burst));
        cluster.advance(200);
        cluster.handle(1, Input::TransferLeadership(None));
        cluster.advance(200);
        load_with_open_slots(&mut cluster, 10, pause_ms, seconds);
        assert!(cluster.view(4) > 1, "a turn has ended");
        assert!((1..=4).all(|id| !cluster.node(id).traced("overstayed")), "a burst of {burst}");
    }
}

#[test]
fn turns_end_when_the_load_becomes_light_although_requests_always_wait() {
    let mut cluster = Cluster::with_options(4, |options| *options = crate::Options::default());
    load(&mut cluster, 40, 1);
    load_with_open_slots(&mut cluster, 8, 200, 18);
    let view = cluster.view(4);
    load_with_open_slots(&mut cluster, 8, 200, 12);
    assert_eq!(cluster.view(4), view);
}

#[test]
fn a_slow_primary_cannot_keep_its_role_by_following_a_weak_one() {
    let mut cluster = Cluster::new(4);
    cluster.overstay(3);
    load(&mut cluster, 100, 5);
    assert_eq!(cluster.view(4), 1);
    load_with_open_slots(&mut cluster, 1, 200, 13);
    assert!(cluster.node(4).traced("overstayed"));
    assert_eq!(cluster.view(4), 3);
}

#[test]
fn at_most_f_replicas_pass_their_turns_after_a_failure() {
    for (failed, expected) in [(&[1][..], &[1, 2, 3, 5, 6][..]), (&[1, 2], &[1, 2, 3, 5, 6, 7])] {
        let mut cluster = Cluster::with_options(4, |options| *options = crate::Options::default());
        for id in failed {
            load(&mut cluster, 100, 1);
            cluster.handle(*id, Input::TransferLeadership(None));
            cluster.advance(200);
        }
        load(&mut cluster, 100, 20);
        let views = cluster.durable_records(4).filter_map(|record| match record {
            Record::NewView(new_view) => Some(new_view.body.view.0),
            _ => None,
        });
        assert_eq!(views.collect::<Vec<_>>(), expected);
    }
}
