use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::testing::ToyMessage;
use consensusctl_core::transport::PEER_QUEUE;
use tokio_stream::StreamExt;
use tonic::{Code, Status};

use super::Queue;
use crate::transport::MAX_MESSAGE_BYTES;
use crate::transport::counters::TransportCounters;

fn queue() -> (Queue<ToyMessage>, Arc<TransportCounters>) {
    let counters = Arc::new(TransportCounters::default());
    (Queue::new(Arc::clone(&counters), PEER_QUEUE), counters)
}

fn large(number: u64, bytes: usize) -> ToyMessage {
    ToyMessage::Ask { number, payload: Bytes::from(vec![0; bytes]) }
}

#[tokio::test]
async fn only_a_few_new_messages_wait_for_a_stream() {
    let (queue, counters) = queue();
    for number in 0..4 {
        queue.push(large(number, 500_000));
    }
    let (drain, guard) = queue.open();
    drop(guard);
    assert_eq!(drain.collect::<Vec<_>>().await.len(), 0, "the stream has ended");
    let (mut drain, _guard) = queue.open();
    assert_eq!(drain.next().await.unwrap().unwrap().number(), 2);
    assert_eq!(drain.next().await.unwrap().unwrap().number(), 3);
    assert_eq!(counters.read().dropped_unconnected, 2);
}

#[tokio::test]
async fn only_the_newest_messages_of_a_broken_stream_are_kept() {
    let (queue, counters) = queue();
    let (drain, _guard) = queue.open();
    (0..1000).for_each(|number| queue.push(ToyMessage::ask(number)));
    assert_eq!(counters.read().dropped_unconnected, 0);
    drop(drain);
    let (mut drain, _guard) = queue.open();
    assert_eq!(drain.next().await.unwrap().unwrap().number(), 984);
    assert_eq!(counters.read().dropped_unconnected, 984);
}

#[tokio::test]
async fn a_newer_stream_ends_the_older_and_gets_the_messages() {
    let (queue, _) = queue();
    let (mut older, older_guard) = queue.open();
    let waiting = tokio::spawn(async move { older.next().await });
    tokio::task::yield_now().await;
    let (mut newer, _guard) = queue.open();
    assert_eq!(waiting.await.unwrap().unwrap().unwrap_err().code(), Code::Aborted);
    drop(older_guard);
    queue.push(ToyMessage::ask(1));
    assert_eq!(newer.next().await.unwrap().unwrap().number(), 1);
}

#[tokio::test]
async fn a_stream_ends_with_the_status_of_its_guard() {
    let (queue, _) = queue();
    let (mut drain, guard) = queue.open();
    guard.end(Status::invalid_argument("garbage"));
    assert_eq!(drain.next().await.unwrap().unwrap_err().message(), "garbage");
    assert!(drain.next().await.is_none());
}

#[test]
fn bytes_and_messages_are_bounded() {
    let (queue, counters) = queue();
    let (_drain, _guard) = queue.open();
    queue.push(large(0, MAX_MESSAGE_BYTES));
    assert_eq!(counters.read().dropped_by_full_queue, 1, "nobody could receive it");
    (0..20_000).for_each(|number| queue.push(ToyMessage::ask(number)));
    assert_eq!(counters.read().dropped_by_full_queue, 1 + 20_000 - 16 * 1024);
}
