//! Clients: the lanes that they may open, and the messages that they get.

use consensusctl_core::NodeId;
use consensusctl_core::testing::{FORBIDDEN, Toy, ToyMessage};

use super::rig::{CLIENT, TestCluster, until};
use crate::transport::{ClientLinkSetup, ClientLinks, Inbox};

/// A client process of the test cluster: its links to the replicas, and its inbox.
struct Process {
    links: ClientLinks<Toy>,
    inbox: Inbox<ToyMessage>,
}

impl Process {
    fn start(cluster: &TestCluster, me: NodeId) -> Self {
        let (sender, inbox) = crate::transport::inbox(16);
        let members = cluster.members.iter().map(|(id, address)| (*id, address.to_string())).collect();
        let setup = ClientLinkSetup {
            me,
            cluster_id: 7,
            keys: cluster.keys(me),
            members,
            checker: (),
            inbox: sender,
            tls: None,
        };
        Self { links: ClientLinks::open(setup).unwrap(), inbox }
    }

    async fn connected(&self, replicas: &[u64]) {
        until("connected", || self.links.connected().iter().map(|id| id.0).eq(replicas.iter().copied()))
            .await;
    }

    async fn receive(&mut self) -> (u64, ToyMessage) {
        let received = self.inbox.recv().await.unwrap();
        (received.from.0, received.message.into_inner())
    }
}

#[tokio::test]
async fn a_client_asks_every_replica_and_gets_each_answer() {
    let mut cluster = TestCluster::new(2);
    let mut one = cluster.start(1).await;
    let mut two = cluster.start(2).await;
    let mut client = Process::start(&cluster, CLIENT);
    client.connected(&[1, 2]).await;
    client.links.send(NodeId(1), ToyMessage::ask(FORBIDDEN));
    for replica in [1, 2] {
        client.links.send(NodeId(replica), ToyMessage::ask(replica));
    }
    assert_eq!(
        one.receive().await,
        (CLIENT.0, ToyMessage::ask(1)),
        "a message that fails the check is skipped"
    );
    assert_eq!(two.receive().await, (CLIENT.0, ToyMessage::ask(2)));
    one.send(CLIENT.0, ToyMessage::Answer { number: 1 });
    assert_eq!(client.receive().await, (1, ToyMessage::Answer { number: 1 }));
    two.send(CLIENT.0, ToyMessage::Answer { number: 2 });
    assert_eq!(client.receive().await, (2, ToyMessage::Answer { number: 2 }));
}

#[tokio::test]
async fn all_processes_that_share_a_key_get_its_messages() {
    let mut cluster = TestCluster::new(1);
    let one = cluster.start(1).await;
    let mut first = Process::start(&cluster, CLIENT);
    let mut second = Process::start(&cluster, CLIENT);
    first.connected(&[1]).await;
    second.connected(&[1]).await;
    one.send(CLIENT.0, ToyMessage::Answer { number: 5 });
    assert_eq!(first.receive().await, (1, ToyMessage::Answer { number: 5 }));
    assert_eq!(second.receive().await, (1, ToyMessage::Answer { number: 5 }));
    assert_eq!(one.links.connected(), [], "a client is not a peer");
}

#[tokio::test]
async fn a_reply_goes_only_to_the_process_that_asked_if_that_is_known() {
    let mut cluster = TestCluster::new(1);
    let mut one = cluster.start(1).await;
    let mut processes = [(); 3].map(|()| Process::start(&cluster, CLIENT));
    for process in &processes {
        process.connected(&[1]).await;
    }
    // The second process changes its incarnation, and the third one asks nothing.
    for (process, number) in [(0, 1000), (1, 2000), (1, 3000)] {
        processes[process].links.send(NodeId(1), ToyMessage::ask(number));
        assert_eq!(one.receive().await, (CLIENT.0, ToyMessage::ask(number)));
    }
    for number in [1000, 2000, 3000, 4000] {
        one.send(CLIENT.0, ToyMessage::Answer { number });
    }
    let expected: [&[u64]; 3] = [&[1000, 2000, 4000], &[2000, 3000, 4000], &[2000, 4000]];
    for (process, numbers) in processes.iter_mut().zip(expected) {
        for number in numbers {
            assert_eq!(process.receive().await, (1, ToyMessage::Answer { number: *number }));
        }
    }
}

#[tokio::test]
async fn messages_to_an_absent_client_are_counted_and_it_can_come_back() {
    let mut cluster = TestCluster::new(1);
    let one = cluster.start(1).await;
    let first = Process::start(&cluster, CLIENT);
    first.connected(&[1]).await;
    drop(first);
    until("the stream has ended", || {
        one.send(CLIENT.0, ToyMessage::Answer { number: 1 });
        one.links.counters().dropped_unconnected > 0
    })
    .await;
    drop(one);
    let mut second = Process::start(&cluster, CLIENT);
    let one = cluster.start(1).await;
    second.connected(&[1]).await;
    one.send(CLIENT.0, ToyMessage::Answer { number: 2 });
    assert_eq!(second.receive().await, (1, ToyMessage::Answer { number: 2 }));
}

#[tokio::test]
async fn one_stream_too_many_ends_the_oldest() {
    let mut cluster = TestCluster::new(1);
    let _one = cluster.start(1).await;
    let oldest = Process::start(&cluster, CLIENT);
    oldest.connected(&[1]).await;
    let mut others = Vec::new();
    for _ in 0..64 {
        let process = Process::start(&cluster, CLIENT);
        process.connected(&[1]).await;
        others.push(process);
    }
    // The oldest reconnects immediately, which ends the next one.
    until("the oldest was closed and reconnected", || oldest.links.counters().connected > 1).await;
}

#[tokio::test]
async fn partitions_do_not_affect_clients() {
    let mut cluster = TestCluster::new(2);
    let mut one = cluster.start(1).await;
    let two = cluster.start(2).await;
    let client = Process::start(&cluster, CLIENT);
    client.connected(&[1, 2]).await;
    one.connected_to(&[2]).await;
    two.connected_to(&[1]).await;
    one.faults.set_blocked([NodeId(2), CLIENT]);
    two.send(1, ToyMessage::ask(7));
    client.links.send(NodeId(1), ToyMessage::ask(8));
    assert_eq!(one.receive().await, (CLIENT.0, ToyMessage::ask(8)));
}

#[tokio::test]
async fn a_client_without_a_key_is_refused() {
    let mut cluster = TestCluster::new(1);
    let one = cluster.start(1).await;
    let stranger = Process::start(&cluster, NodeId(1002));
    until("refused", || one.links.counters().refused > 1).await;
    assert_eq!(stranger.links.connected(), []);
    one.send(1002, ToyMessage::Answer { number: 1 });
    assert_eq!(one.links.counters().dropped_unconnected, 1);
}
