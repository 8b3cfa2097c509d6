//! Copies of invitations or directories begin no second history. `tests/cluster/rules/founding` has the other ways to start.

#![expect(clippy::unwrap_used, reason = "tests panic on anything unexpected")]

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use consensusctl_embed::{Cluster, Node, NodeOptions, Protocol, StateMachine};
use consensusctl_wal::{EMBEDDED_DATA, PeerMarkers, RealDisk};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Flag(bool);

impl StateMachine for Flag {
    type Command = ();
    type Query = ();
    type Reply = bool;

    fn apply(&mut self, (): ()) -> bool {
        self.0 = true;
        self.0
    }

    fn query(&self, (): ()) -> bool {
        self.0
    }
}

/// Sets a host up as a deployment tool would: with an empty directory, and with a copy of the invitation.
async fn set_up(cluster: &Cluster, hosts: &Path, id: u64) -> Node<Flag> {
    let invitation = hosts.join(format!("invitation-{id}"));
    fs::copy(cluster.invitation(id), &invitation).unwrap();
    let dir = hosts.join(id.to_string());
    if dir.exists() {
        fs::remove_dir_all(&dir).unwrap();
    }
    Node::join(invitation, dir, NodeOptions::default()).await.unwrap()
}

fn create(protocol: Protocol, size: u64, hosts: &Path) -> Cluster {
    // A host of its own keeps other tests from the ports while a node is down. Only Linux has such hosts.
    let [a, b] = [(); 2].map(|()| rand::random_range(1..=254));
    let host = if cfg!(target_os = "linux") { format!("127.79.{a}.{b}") } else { "127.0.0.1".to_owned() };
    let ports: Vec<_> = (0..size).map(|_| TcpListener::bind((&*host, 0)).unwrap()).collect();
    let addresses: Vec<_> = ports.into_iter().map(|port| port.local_addr().unwrap().to_string()).collect();
    Cluster::create::<Flag>(hosts.join("operator"), protocol, &addresses).unwrap()
}

/// Creates a cluster with the members' directories in `hosts`, and starts all members.
async fn found(protocol: Protocol, size: u64, hosts: &Path) -> (Cluster, Vec<Node<Flag>>) {
    let cluster = create(protocol, size, hosts);
    let mut nodes = Vec::new();
    for id in 1..=size {
        nodes.push(set_up(&cluster, hosts, id).await);
    }
    for node in &nodes {
        node.ready().await.unwrap();
        // A quorum is ready before all members have met. A copy from that time is no witness for the others.
        let data = hosts.join(node.id().to_string()).join(EMBEDDED_DATA);
        while (PeerMarkers::read(&RealDisk, &data).unwrap().of.len() as u64) < size - 1 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    (cluster, nodes)
}

async fn open(hosts: &Path, ids: impl IntoIterator<Item = u64>) -> Vec<Node<Flag>> {
    let mut nodes = Vec::new();
    for id in ids {
        nodes.push(Node::open(hosts.join(id.to_string()), NodeOptions::default()).await.unwrap());
    }
    nodes
}

async fn stop(nodes: Vec<Node<Flag>>) {
    for node in nodes {
        node.stop().await;
    }
}

/// Replaces the directories of these members in `to` with copies of those in `from`.
fn copy(from: &Path, to: &Path, ids: impl IntoIterator<Item = u64>) {
    for id in ids.into_iter().map(|id| id.to_string()) {
        if to.join(&id).exists() {
            fs::remove_dir_all(to.join(&id)).unwrap();
        }
        assert!(
            Command::new("cp").arg("-a").args([from.join(id), to.to_owned()]).status().unwrap().success()
        );
    }
}

/// The state, as soon as `node` can read it.
async fn read(node: &Node<Flag>) -> bool {
    node.ready().await.unwrap();
    node.query(&()).await.unwrap()
}

async fn only_all_members_can_go_back(protocol: Protocol, size: u64) {
    let [hosts, copies] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (_cluster, nodes) = found(protocol, size, hosts.path()).await;
    stop(nodes).await;
    copy(hosts.path(), copies.path(), 1..=size);
    let nodes = open(hosts.path(), 1..size).await;
    while nodes[0].execute(&()).await.is_err() {}
    stop(nodes).await;

    // The first member keeps the write, and the last has never seen it.
    copy(copies.path(), hosts.path(), 2..size);
    let nodes = open(hosts.path(), 2..=size).await;
    assert!(nodes.last().unwrap().query(&()).await.is_err(), "they serve a second history");
    stop(nodes).await;

    copy(copies.path(), hosts.path(), 1..=size);
    assert!(!read(&open(hosts.path(), 1..=size).await[0]).await);
}

async fn rebuilt_hosts_found_nothing(protocol: Protocol, size: u64) {
    let hosts = tempfile::tempdir().unwrap();
    let (cluster, mut nodes) = found(protocol, size, hosts.path()).await;
    while nodes[0].execute(&()).await.is_err() {}
    for node in nodes.drain(..) {
        node.stop().await;
    }

    // All but the last are a quorum.
    for id in 1..size {
        nodes.push(set_up(&cluster, hosts.path(), id).await);
    }
    assert!(nodes[0].query(&()).await.is_err(), "they serve a second history");
    let last = Node::<Flag>::open(hosts.path().join(size.to_string()), NodeOptions::default()).await.unwrap();
    let answers = tokio::join!(nodes[0].query(&()), last.query(&()));
    assert!(!matches!(answers, (Ok(false), _) | (_, Ok(false))), "the write is gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilt_hosts_found_no_second_raft_cluster() {
    rebuilt_hosts_found_nothing(Protocol::Raft, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilt_hosts_found_no_second_pbft_cluster() {
    rebuilt_hosts_found_nothing(Protocol::Pbft, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn older_copies_of_some_raft_members_lose_no_command() {
    only_all_members_can_go_back(Protocol::Raft, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn older_copies_of_some_pbft_members_lose_no_command() {
    only_all_members_can_go_back(Protocol::Pbft, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_marker_keeps_even_a_sole_member_from_serving_an_older_copy() {
    let [hosts, copies] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (_cluster, nodes) = found(Protocol::Raft, 1, hosts.path()).await;
    stop(nodes).await;
    copy(hosts.path(), copies.path(), [1]);
    let open_with_marker = async || {
        let mut options = NodeOptions::default();
        options.rollback_marker = Some(hosts.path().join("marker"));
        Node::<Flag>::open(hosts.path().join("1"), options).await.unwrap()
    };
    let node = open_with_marker().await;
    while node.execute(&()).await.is_err() {}
    node.stop().await;

    copy(copies.path(), hosts.path(), [1]);
    assert!(open_with_marker().await.query(&()).await.is_err(), "it serves the older copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_that_a_sole_founder_cannot_serve_yet_gets_its_whole_timeout() {
    const TIMEOUT: Duration = Duration::from_millis(500);

    let hosts = tempfile::tempdir().unwrap();
    let cluster = create(Protocol::Raft, 1, hosts.path());
    let mut options = NodeOptions::default();
    options.request_timeout = TIMEOUT;
    let node = Node::<Flag>::join(cluster.invitation(1), hosts.path().join("1"), options).await.unwrap();
    let call = async |number: u32| {
        tokio::time::sleep(TIMEOUT / 4 * number).await;
        let began = Instant::now();
        node.execute(&()).await.err().map(|_| began.elapsed())
    };
    let refused_after: Vec<_> = join_all((0..8).map(call)).await.into_iter().flatten().collect();
    assert!(refused_after.iter().all(|wait| *wait >= TIMEOUT), "{refused_after:?}");
    node.ready().await.unwrap();
}
