//! What links record about messages.

use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::testing::ToyMessage;
use consensusctl_telemetry::EventKind;

use super::rig::{pair, until};
use crate::transport::{Direction, Effect, Rule};

#[tokio::test]
async fn both_ends_of_a_link_know_a_message_by_the_same_id() {
    let (mut one, mut two, _cluster) = pair().await;
    for number in 1..=3 {
        one.send(2, ToyMessage::ask(number));
        one.send(2, ToyMessage::Tell { number });
        two.send(1, ToyMessage::ask(number));
    }
    let sent = |replica: &super::rig::Replica| -> Vec<_> {
        let events = replica.events();
        assert!(events.iter().all(|event| event.kind() == EventKind::Send));
        let messages = events.iter().filter_map(|event| event.fact.message());
        messages.map(|message| (message.name.clone(), message.id.unwrap())).collect()
    };
    let mut arrived = Vec::new();
    for _ in 0..6 {
        let received = two.receive_with_id().await;
        let kind = consensusctl_core::Message::kind(received.message.get());
        arrived.push((kind.into(), received.id));
    }
    let mut left = sent(&one);
    left.sort_unstable();
    arrived.sort_unstable();
    assert_eq!(left, arrived);
    left.dedup_by_key(|(_, id)| *id);
    assert_eq!(left.len(), 6, "no two messages have the same id");
    for (_, id) in sent(&two) {
        assert_eq!(one.receive_with_id().await.id, id);
    }
}

/// A message has the same trace id at its sender and its receiver, even when injected faults delay or drop messages.
#[tokio::test]
async fn faults_do_not_mix_up_the_ids() {
    let (one, mut two, _cluster) = pair().await;
    let rule = |kind: &str, effect| Rule {
        peer: Some(NodeId(1)),
        direction: Some(Direction::In),
        kind: Some(kind.to_owned()),
        effect,
    };
    let by = Duration::from_millis(20);
    two.faults
        .set_rules(vec![rule("Ask", Effect::Delay { by, jitter: by }), rule("Tell", Effect::Drop(1.0))]);
    for number in 1..=5 {
        one.send(2, ToyMessage::ask(number));
        one.send(2, ToyMessage::Tell { number });
    }
    for _ in 0..5 {
        let received = two.receive_with_id().await;
        let number = received.message.get().number();
        let sent = one
            .events()
            .into_iter()
            .find(|event| event.message_key().is_some_and(|key| key.id == received.id))
            .unwrap();
        assert!(sent.text().ends_with(&format!("Ask: number {number}")), "{}", sent.text());
    }
    until("the others are lost", || two.events().len() == 5).await;
    for lost in two.events() {
        assert!(lost.is_loss() && lost.kind() == EventKind::Receive, "{lost:?}");
        let sent = one.events().into_iter().find(|event| event.message_key() == lost.message_key()).unwrap();
        assert_eq!(sent.fact.message_name(), Some("Tell"));
    }
}
