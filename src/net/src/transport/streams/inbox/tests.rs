//! The order in which messages are taken, and the limits for each sender.

use consensusctl_core::testing::{Toy, ToyMessage};

use super::*;

fn checked(from: u64, message: ToyMessage) -> Received<ToyMessage> {
    let from = NodeId(from);
    Received { from, id: MessageId::default(), message: Checked::new::<Toy>(&(), from, message).unwrap() }
}

fn of(from: u64, number: u64) -> Received<ToyMessage> {
    checked(from, ToyMessage::Tell { number })
}

fn large(from: u64) -> Received<ToyMessage> {
    checked(from, ToyMessage::Ask { number: 1, payload: vec![0; MAX_MESSAGE_BYTES / 2].into() })
}

fn senders(received: &[Received<ToyMessage>]) -> Vec<u64> {
    received.iter().map(|received| received.from.0).collect()
}

#[tokio::test]
async fn a_quiet_sender_waits_for_only_a_few_messages_of_each_other_sender() {
    let (mailbox, mut inbox) = inbox(1000);
    for number in 0..1000 {
        mailbox.send(of(1, number)).await.unwrap();
    }
    mailbox.send(of(2, 0)).await.unwrap();
    mailbox.send(of(3, 0)).await.unwrap();
    let mut taken = Vec::new();
    inbox.take(&mut taken, 1000);
    let position = |id| senders(&taken).iter().position(|from| *from == id).unwrap();
    assert_eq!((position(2), position(3)), (MESSAGES_PER_TURN, MESSAGES_PER_TURN + 1));
    assert_eq!(taken.len(), MAX_PER_SENDER + 2, "later messages do not wait for the whole queue");
}

#[tokio::test]
async fn messages_of_one_sender_stay_in_order_and_none_is_lost() {
    let (mailbox, mut inbox) = inbox(100);
    for number in 0..100 {
        mailbox.send(of(1 + number % 2, number)).await.unwrap();
    }
    drop(mailbox);
    let mut numbers: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    while let Some(received) = inbox.recv().await {
        numbers.entry(received.from.0).or_default().push(received.message.get().number());
    }
    assert!(numbers.values().all(|numbers| numbers.len() == 50 && numbers.is_sorted()));
}

#[tokio::test]
async fn a_full_queue_holds_back_only_its_sender() {
    let (mailbox, mut inbox) = inbox(2);
    mailbox.send(of(1, 0)).await.unwrap();
    mailbox.send(of(1, 1)).await.unwrap();
    let more = tokio::spawn({
        let mailbox = mailbox.clone();
        async move { mailbox.send(of(1, 2)).await }
    });
    tokio::task::yield_now().await;
    mailbox.send(of(2, 0)).await.unwrap();
    assert!(!more.is_finished(), "two messages of this sender are already waiting");
    assert_eq!(inbox.recv().await.unwrap().from, NodeId(1));
    more.await.unwrap().unwrap();
    let mut rest = Vec::new();
    inbox.take(&mut rest, 10);
    assert_eq!(rest.len(), 3);
}

#[tokio::test]
async fn a_queue_is_bounded_in_bytes_except_for_a_single_message() {
    let (mailbox, mut inbox) = inbox(100);
    mailbox.send(large(1)).await.unwrap();
    let mut more = std::pin::pin!(mailbox.send(large(1)));
    let waits = std::future::poll_fn(|cx| std::task::Poll::Ready(more.as_mut().poll(cx).is_pending()));
    assert!(waits.await, "together, the two messages exceed the limit");
    assert!(inbox.try_recv().is_some());
    more.await.unwrap();
}

#[tokio::test]
async fn sending_fails_once_the_inbox_is_dropped() {
    let (mailbox, inbox) = inbox(1);
    mailbox.send(of(1, 0)).await.unwrap();
    let mut more = std::pin::pin!(mailbox.send(of(1, 1)));
    let waits = std::future::poll_fn(|cx| std::task::Poll::Ready(more.as_mut().poll(cx).is_pending()));
    assert!(waits.await);
    drop(inbox);
    assert_eq!(more.await, Err(Closed));
}

#[tokio::test]
async fn refused_messages_are_counted_by_sender_and_reported_once() {
    let (mailbox, mut inbox) = inbox::<ToyMessage>(1);
    mailbox.refused(NodeId(3));
    mailbox.refused(NodeId(3));
    assert_eq!(inbox.take_refused(), [(NodeId(3), 2)]);
    assert_eq!(inbox.take_refused(), []);
}

#[tokio::test]
async fn the_queue_of_a_former_sender_is_freed_once_it_is_empty() {
    let (mailbox, mut inbox) = inbox(10);
    let former = [NodeId(1)].into();
    mailbox.send(of(1, 0)).await.unwrap();
    mailbox.forget(&former);
    assert!(inbox.try_recv().is_some());
    mailbox.forget(&former);
    assert!(inbox.0.lock().queues.is_empty());
}
