//! Delivery, reconnection, limits, and the gate.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::testing::ToyMessage;
use consensusctl_core::{Keys, NodeId};
use tokio::net::TcpListener;

use super::rig::{Replica, TestCluster, pair, until};

#[tokio::test]
async fn requests_and_responses_arrive_in_order_both_ways() {
    let (mut one, mut two, _cluster) = pair().await;
    for number in 0..100 {
        one.send(2, ToyMessage::ask(number));
    }
    for number in 0..100 {
        assert_eq!(two.receive().await, (1, ToyMessage::ask(number)));
        two.send(1, ToyMessage::Answer { number });
    }
    for number in 0..100 {
        assert_eq!(one.receive().await, (2, ToyMessage::Answer { number }));
    }
    two.send(1, ToyMessage::Tell { number: 1 });
    assert_eq!(one.receive().await, (2, ToyMessage::Tell { number: 1 }));
    let sent = one.links.counters();
    let received = two.links.counters();
    assert_eq!((sent.messages_sent, sent.bytes_sent), (100, 900));
    assert_eq!((received.messages_received, received.bytes_received), (100, 900));
}

#[tokio::test]
async fn only_the_newest_messages_wait_for_a_peer_that_is_not_up() {
    let mut cluster = TestCluster::new(2);
    let one = cluster.start(1).await;
    for number in 0..100 {
        one.send(2, ToyMessage::Tell { number });
    }
    let mut two = cluster.start(2).await;
    assert_eq!(two.receive().await, (1, ToyMessage::Tell { number: 84 }));
    assert_eq!(one.links.counters().dropped_unconnected, 84);
}

#[tokio::test]
async fn a_peer_that_restarts_on_the_same_port_is_reconnected() {
    let (one, two, mut cluster) = pair().await;
    drop(two);
    until("replica 1 notices", || one.links.connected().is_empty()).await;
    let mut two = cluster.start(2).await;
    two.connected_to(&[1]).await;
    one.connected_to(&[2]).await;
    one.send(2, ToyMessage::ask(1));
    assert_eq!(two.receive().await, (1, ToyMessage::ask(1)));
}

#[tokio::test]
async fn dropping_links_ends_the_streams_that_peers_opened() {
    let mut cluster = TestCluster::new(3);
    let one = cluster.start(1).await;
    let two = cluster.start(2).await;
    let three = cluster.start(3).await;
    for (replica, peers) in [(&one, [2, 3]), (&two, [1, 3]), (&three, [1, 2])] {
        replica.connected_to(&peers).await;
    }
    drop(three);
    one.connected_to(&[2]).await;
    two.connected_to(&[1]).await;
}

#[tokio::test]
async fn a_node_that_is_dropped_while_paused_closes_its_connections() {
    let (one, two, _cluster) = pair().await;
    two.gate.pause();
    let gate = two.gate.clone();
    drop(two);
    until("replica 1 notices", || one.links.connected().is_empty()).await;
    assert!(gate.is_paused());
}

#[tokio::test]
async fn a_peer_that_stopped_reading_costs_bounded_memory_and_no_time() {
    const MESSAGES: u64 = 40_000;
    let (one, mut two, _cluster) = pair().await;
    two.gate.pause();
    let payload = Bytes::from(vec![7; 16 * 1024]);
    for number in 0..MESSAGES {
        one.send(2, ToyMessage::Ask { number, payload: payload.clone() });
        if number % 64 == 0 {
            tokio::task::yield_now().await;
        }
    }
    let dropped = one.links.counters().dropped_by_full_queue;
    assert!(dropped > MESSAGES / 2, "only {dropped} of {MESSAGES} were dropped");

    two.gate.resume();
    // The peer's backlog has overflowed, which ends the stream. Later messages arrive on a new connection.
    let mut last = None;
    for _ in 0..MESSAGES / 4 {
        one.send(2, ToyMessage::ask(MESSAGES));
        let Ok((_, message)) = tokio::time::timeout(Duration::from_millis(10), two.receive()).await else {
            continue;
        };
        assert!(last < Some(message.number()), "out of order");
        assert!(last.is_some() || message.number() == 0, "the backlog was lost");
        last = Some(message.number());
        if last == Some(MESSAGES) {
            return;
        }
    }
    panic!("the link has not recovered");
}

#[tokio::test]
async fn a_full_inbox_loses_nothing_that_fits_into_the_backlog() {
    let two = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let one = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peers = vec![
        (NodeId(1), one.local_addr().unwrap().to_string()),
        (NodeId(2), two.local_addr().unwrap().to_string()),
    ];
    let cluster = TestCluster::new(0);
    let start = |id, listener| {
        let me = (NodeId(id), cluster.credentials(NodeId(id)), Keys::default());
        Replica::start(me, 7, &peers, listener, 1)
    };
    let one = start(1, one);
    let mut two = start(2, two);
    one.connected_to(&[2]).await;
    for number in 0..5_000 {
        one.send(2, ToyMessage::ask(number));
    }
    for number in 0..5_000 {
        assert_eq!(two.receive().await, (1, ToyMessage::ask(number)));
    }
}

#[tokio::test]
async fn a_paused_node_neither_reads_nor_sends_until_it_is_resumed() {
    let (mut one, mut two, _cluster) = pair().await;
    two.gate.pause();
    one.send(2, ToyMessage::ask(1));
    two.send(1, ToyMessage::Tell { number: 2 });
    until("replica 1 has sent", || one.links.counters().messages_sent == 1).await;
    assert_eq!(two.links.counters().messages_received, 0);
    assert_eq!(two.links.counters().messages_sent, 0);
    assert_eq!(one.links.connected(), [NodeId(2)], "connections stay open");

    two.gate.resume();
    assert_eq!(two.receive().await, (1, ToyMessage::ask(1)));
    assert_eq!(one.receive().await, (2, ToyMessage::Tell { number: 2 }));
}

#[tokio::test]
async fn a_paused_node_accepts_no_new_stream() {
    let mut cluster = TestCluster::new(2);
    let two = cluster.start(2).await;
    two.gate.pause();
    let one = cluster.start(1).await;
    until("replica 1 reached the port", || one.links.counters().connected == 1).await;
    assert_eq!(one.links.connected(), []);
    two.gate.resume();
    one.connected_to(&[2]).await;
}

#[tokio::test]
async fn a_replica_calls_back_a_caller_whose_address_it_does_not_know() {
    let mut cluster = TestCluster::new(2);
    let mut one = cluster.start(1).await;
    one.links.follow(&consensusctl_core::Configuration::default()).unwrap();
    let mut two = cluster.start(2).await;
    two.connected_to(&[1]).await;
    let request = ToyMessage::ask(1);
    one.links.call_back(NodeId(2), &request);
    one.connected_to(&[2]).await;
    one.send(2, request.clone());
    assert_eq!(two.receive().await, (1, request));
}
