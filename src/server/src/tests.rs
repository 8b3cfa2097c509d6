//! Admission control in front of a real node. `tests/cluster/port` tests what callers see.

use std::time::Duration;

use consensusctl_kv::{Command, Op, PutRequest};
use consensusctl_node::NodeConfig;
use consensusctl_raft::Raft;
use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::StoreLimits;
use crate::admission::Admission;
use crate::admission::work::{Lane, Work};
use crate::api::flow::Flow;
use crate::node::Node;
use crate::upstream::node::NodeUpstream;
use crate::upstream::store::RequestTicket;

/// How long any step may take on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the only member of a cluster, without a port, and waits until it is the leader.
async fn start() -> (Node, TempDir) {
    let data = tempfile::tempdir().unwrap();
    let config = NodeConfig::bootstrap::<Raft>(&["127.0.0.1:1".to_owned()], data.path()).unwrap().remove(0);
    let node = Node::start::<Raft>(config, StoreLimits::default()).unwrap();
    while node.handle.status(false).await.unwrap().replica.committed == 0 {
        tokio::task::yield_now().await;
    }
    (node, data)
}

/// Password hashing (Argon2) cannot be cancelled, so an abandoned login uses its memory until the hashing ends.
#[tokio::test]
async fn an_abandoned_login_counts_until_its_work_has_ended() {
    let logins = Admission::new(Work::new(1, false)).logins;
    let abandoned = [(); 2].map(|()| {
        let (end, ended) = oneshot::channel::<()>();
        assert!(logins.run(None, ended, |_| false).now_or_never().is_none());
        end
    });
    let third = || logins.run(None, async {}, |()| false);
    assert!(timeout(Duration::from_millis(100), third()).await.is_err(), "there was a third permit");
    drop(abandoned);
    timeout(TIMEOUT, third()).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_cancelled_call_keeps_its_permit_until_its_request_ends() {
    let (node, _data) = start().await;
    let work = Work::new(1, false);
    let flow = Flow::default();
    let admit = || work.admit(Lane::Requests, &flow, 0, 0);
    let upstream = NodeUpstream::start(node.handle.clone(), work.clone());
    node.replica.pause();
    let command =
        Command { session: None, op: Op::Put(PutRequest { key: "a".into(), ..PutRequest::default() }) };
    let ticket = RequestTicket { permit: Some(admit().await.into()), ..RequestTicket::default() };
    assert!(upstream.store.execute(command, ticket).now_or_never().is_none());
    assert!(admit().now_or_never().is_none());
    node.replica.resume();
    timeout(TIMEOUT, admit()).await.unwrap();
}
