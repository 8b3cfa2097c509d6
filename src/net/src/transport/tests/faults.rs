//! Faults on existing connections.

use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::testing::ToyMessage;

use super::rig::{pair, until};
use crate::transport::{Direction, Effect, Rule};

#[tokio::test]
async fn a_partition_on_one_side_cuts_both_directions_and_heals() {
    let (mut one, mut two, _cluster) = pair().await;
    one.faults.set_blocked([NodeId(2)]);
    assert_eq!(one.faults.blocked(), [NodeId(2)]);
    one.send(2, ToyMessage::ask(1));
    two.send(1, ToyMessage::ask(2));
    until("replica 1 dropped both messages", || one.links.counters().dropped_by_fault == 2).await;
    assert_eq!((one.received(), two.received()), (None, None));
    assert_eq!(one.links.connected(), [NodeId(2)], "the connection stays open");
    assert_eq!(one.links.counters().connected, 1);

    one.faults.set_blocked([]);
    one.send(2, ToyMessage::ask(3));
    two.send(1, ToyMessage::ask(4));
    assert_eq!(two.receive().await, (1, ToyMessage::ask(3)));
    assert_eq!(one.receive().await, (2, ToyMessage::ask(4)));
}

#[tokio::test]
async fn a_rule_with_a_direction_applies_only_in_that_direction() {
    let (mut one, mut two, _cluster) = pair().await;
    one.faults.set_rules(vec![Rule {
        peer: Some(NodeId(2)),
        direction: Some(Direction::Out),
        kind: None,
        effect: Effect::Drop(1.0),
    }]);
    one.send(2, ToyMessage::ask(1));
    two.send(1, ToyMessage::ask(2));
    assert_eq!(one.receive().await, (2, ToyMessage::ask(2)));
    until("lost", || one.links.counters().dropped_by_fault == 1).await;
    assert_eq!(two.received(), None);
}

fn of_kind(kind: &str, effect: Effect) -> Rule {
    Rule { peer: None, direction: Some(Direction::In), kind: Some(kind.to_owned()), effect }
}

#[tokio::test]
async fn a_rule_applies_only_to_its_kind_of_message() {
    let (one, mut two, _cluster) = pair().await;
    two.faults.set_rules(vec![of_kind("Ask", Effect::Drop(1.0))]);
    one.send(2, ToyMessage::ask(1));
    until("the request was dropped", || two.links.counters().dropped_by_fault == 1).await;
    one.send(2, ToyMessage::Tell { number: 2 });
    assert_eq!(two.receive().await, (1, ToyMessage::Tell { number: 2 }));
}

#[tokio::test]
async fn a_duplicated_message_arrives_twice() {
    let (one, mut two, _cluster) = pair().await;
    two.faults.set_rules(vec![of_kind("Ask", Effect::Duplicate(1.0))]);
    one.send(2, ToyMessage::ask(1));
    one.send(2, ToyMessage::ask(2));
    let mut numbers = Vec::new();
    for _ in 0..4 {
        numbers.push(two.receive().await.1.number());
    }
    assert_eq!(numbers, [1, 1, 2, 2]);
}

#[tokio::test]
async fn a_delayed_message_is_overtaken_and_arrives_later() {
    let (one, mut two, _cluster) = pair().await;
    let by = Duration::from_millis(200);
    two.faults.set_rules(vec![of_kind("Ask", Effect::Delay { by, jitter: Duration::ZERO })]);
    let began = tokio::time::Instant::now();
    one.send(2, ToyMessage::ask(1));
    one.send(2, ToyMessage::Tell { number: 2 });
    assert_eq!(two.receive().await, (1, ToyMessage::Tell { number: 2 }));
    assert_eq!(two.receive().await, (1, ToyMessage::ask(1)));
    assert!(began.elapsed() >= by);
}

#[tokio::test]
async fn all_reordered_messages_arrive() {
    let (one, mut two, _cluster) = pair().await;
    let effect = Effect::Reorder { probability: 0.5, by: Duration::from_millis(20) };
    two.faults.set_rules(vec![of_kind("Ask", effect)]);
    for number in 0..100 {
        one.send(2, ToyMessage::ask(number));
    }
    let mut numbers = Vec::new();
    for _ in 0..100 {
        numbers.push(two.receive().await.1.number());
    }
    assert!(!numbers.is_sorted(), "no message was overtaken");
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..100));
}

#[tokio::test]
async fn a_throttled_link_keeps_to_its_rate() {
    let (one, mut two, _cluster) = pair().await;
    // A message has 9 bytes, so one arrives every 10 ms.
    two.faults.set_rules(vec![of_kind("Ask", Effect::Throttle { bytes_per_second: 900 })]);
    let began = tokio::time::Instant::now();
    for number in 0..20 {
        one.send(2, ToyMessage::ask(number));
    }
    for number in 0..20 {
        assert_eq!(two.receive().await, (1, ToyMessage::ask(number)));
    }
    assert!(began.elapsed() >= Duration::from_millis(190));
}

#[tokio::test]
async fn a_replaced_throttle_releases_its_messages_in_order() {
    let (one, mut two, _cluster) = pair().await;
    two.faults.set_rules(vec![of_kind("Ask", Effect::Throttle { bytes_per_second: 9 })]);
    for number in 0..200 {
        one.send(2, ToyMessage::ask(number));
    }
    assert_eq!(two.receive().await, (1, ToyMessage::ask(0)));
    two.faults.set_rules(vec![of_kind("Ask", Effect::Throttle { bytes_per_second: 1_000_000 })]);
    let replaced = tokio::time::Instant::now();
    one.send(2, ToyMessage::ask(200));
    for number in 1..=200 {
        assert_eq!(two.receive().await, (1, ToyMessage::ask(number)));
        assert!(replaced.elapsed() < Duration::from_secs(30), "the first throttle still applies");
    }
}

#[tokio::test]
async fn a_partition_drops_messages_that_are_already_delayed() {
    let (one, mut two, _cluster) = pair().await;
    let by = Duration::from_millis(100);
    two.faults.set_rules(vec![of_kind("Ask", Effect::Delay { by, jitter: Duration::ZERO })]);
    one.send(2, ToyMessage::ask(1));
    until("sent", || one.links.counters().messages_sent == 1).await;
    two.faults.set_blocked([NodeId(1)]);
    until("lost", || two.links.counters().dropped_by_fault == 1).await;
    assert_eq!(two.received(), None);
}

#[tokio::test]
async fn round_trips_include_the_delays_of_both_ends_and_only_current_peers() {
    let (mut one, two, _cluster) = pair().await;
    let effect = Effect::Delay { by: Duration::from_millis(100), jitter: Duration::ZERO };
    for replica in [&one, &two] {
        replica.faults.set_rules(vec![Rule {
            peer: None,
            direction: Some(Direction::Out),
            kind: None,
            effect,
        }]);
    }
    let (peer, round_trips) = one.links.round_trips().remove(0);
    assert_eq!(peer, NodeId(2));
    let median = || Some(one.links.measure(peer)?.round_trip?.median_us);
    until("most heartbeats are delayed in both directions", || median() >= Some(200_000)).await;
    assert!(round_trips.total().1 >= 200_000, "{round_trips:?}");
    assert_eq!(one.links.counters().messages_sent, 0, "probes are not messages");

    one.links.follow(&consensusctl_core::Configuration::default()).unwrap();
    assert!(one.links.round_trips().is_empty());
}
