//! What links report about slow transfers and round trips.

use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::testing::{Toy, ToyMessage};
use consensusctl_core::transport::{LinkEvent, Wire as _};
use tokio::time::Instant;

use super::rig::{Replica, pair, until};
use crate::transport::{Direction, Effect, Rule};

fn rule(direction: Direction, effect: Effect) -> Rule {
    Rule { peer: None, direction: Some(direction), kind: None, effect }
}

fn throttle(bytes_per_second: u64) -> Rule {
    rule(Direction::Out, Effect::Throttle { bytes_per_second })
}

fn large() -> ToyMessage {
    ToyMessage::Ask { number: 1, payload: vec![7; 100_000].into() }
}

/// Takes the replica's events, and returns whether one of them is wanted.
fn has_reported(replica: &Replica, is_wanted: impl Fn(LinkEvent) -> bool) -> bool {
    replica.links.events().take().into_iter().any(|(_, event)| is_wanted(event))
}

fn is_transfer(event: LinkEvent) -> bool {
    !matches!(event, LinkEvent::RoundTrip(_))
}

#[tokio::test]
async fn both_ends_report_a_slow_request_or_response_until_it_has_arrived() {
    for (message, rate) in [(large(), 1000), (ToyMessage::Answer { number: u64::MAX - 1 }, 5)] {
        let (one, mut two, _cluster) = pair().await;
        let lane = Toy::lane(&message);
        one.faults.set_rules(vec![throttle(rate)]);
        one.send(2, message.clone());
        let is_arriving = |event| matches!(event, LinkEvent::Arriving { lane: seen, .. } if seen == lane);
        for _ in 0..2 {
            until("queued", || has_reported(&one, |event| event == LinkEvent::Queued { lane })).await;
            until("arriving", || has_reported(&two, is_arriving)).await;
        }
        one.faults.set_rules(Vec::new());
        assert_eq!(two.receive().await, (1, message));

        one.links.events().take();
        two.links.events().take();
        let (_, round_trips) = one.links.round_trips().remove(0);
        let before = round_trips.total().0;
        until("more heartbeats have arrived", || round_trips.total().0 > before + 1).await;
        assert!(!has_reported(&one, is_transfer));
        assert!(!has_reported(&two, is_transfer));
    }
}

#[tokio::test]
async fn paced_bytes_keep_to_their_rate() {
    let (one, mut two, _cluster) = pair().await;
    one.faults.set_rules(vec![throttle(500_000)]);
    let began = Instant::now();
    one.send(2, large());
    assert_eq!(two.receive().await, (1, large()));
    assert!(began.elapsed() >= Duration::from_millis(190));
}

#[tokio::test]
async fn nothing_is_reported_through_a_partition_a_cut_or_a_pause() {
    let obstacles: [fn(&Replica); 3] = [
        |replica| replica.faults.set_blocked([NodeId(1)]),
        |replica| replica.faults.set_rules(vec![rule(Direction::In, Effect::Drop(1.0))]),
        |replica| replica.gate.pause(),
    ];
    for obstruct in obstacles {
        let (one, two, _cluster) = pair().await;
        one.faults.set_rules(vec![throttle(1000)]);
        one.send(2, large());
        until("arriving", || has_reported(&two, is_transfer)).await;
        obstruct(&two);
        for _ in 0..5 {
            until("queued", || has_reported(&one, is_transfer)).await;
        }
        assert!(!has_reported(&two, is_transfer));
    }
}

#[tokio::test]
async fn a_cut_at_the_sender_holds_the_rest_of_a_message() {
    let (one, mut two, _cluster) = pair().await;
    one.faults.set_rules(vec![throttle(1000)]);
    one.send(2, large());
    until("arriving", || has_reported(&two, is_transfer)).await;
    one.faults.set_rules(vec![rule(Direction::Out, Effect::Drop(1.0))]);
    until("silent", || two.links.measure(NodeId(1)).unwrap().silent_ms > 300).await;
    assert_eq!(two.received(), None);
    one.faults.set_rules(Vec::new());
    assert_eq!(two.receive().await, (1, large()));
}

#[tokio::test]
async fn a_round_trip_includes_a_delay_once_even_if_heartbeats_are_more_frequent() {
    let by = Duration::from_millis(300);
    for direction in [Direction::Out, Direction::In] {
        let (one, _two, _cluster) = pair().await;
        one.faults.set_rules(vec![rule(direction, Effect::Delay { by, jitter: Duration::ZERO })]);
        let is_measured = |event| match event {
            LinkEvent::RoundTrip(trip) => trip.shortest >= by && trip.longest < 3 * by,
            _ => false,
        };
        until("measured", || has_reported(&one, is_measured)).await;
    }
}
