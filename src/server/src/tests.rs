//! Admission control in front of a real node. `tests/cluster/port` tests what callers see.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_kv::{
    Command, DeleteRangeRequest, LeaseOp, Op, PutRequest, RangeRequest, TxnOp, TxnRequest, UNCOUNTED,
    expensive_work,
};
use consensusctl_node::NodeConfig;
use consensusctl_raft::Raft;
use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::StoreLimits;
use crate::admission::queues::{AnsweredBy, Queues};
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
    let logins = Queues::new(1).logins;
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
    let queues = Arc::new(Queues::new(1));
    let flow = Flow::default();
    let admit = || queues.admit(&flow, None, 0, AnsweredBy::Cluster);
    let upstream = NodeUpstream::start(node.handle.clone(), Arc::clone(&queues));
    node.replica.pause();
    let command =
        Command { session: None, op: Op::Put(PutRequest { key: "a".into(), ..PutRequest::default() }) };
    let ticket = RequestTicket { permit: Some(admit().await.into()), ..RequestTicket::default() };
    assert!(upstream.store.execute(command, ticket).now_or_never().is_none());
    assert!(admit().now_or_never().is_none());
    node.replica.resume();
    timeout(TIMEOUT, admit()).await.unwrap();
}

#[tokio::test]
async fn expensive_requests_wait_for_each_other_but_others_do_not_wait_for_them() {
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let scan = RangeRequest { range_end: "l".into(), ..get.clone() };
    let keep = PutRequest { ignore_value: true, ..put.clone() };
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    let txn = |failure| TxnRequest { failure, ..TxnRequest::default() };
    let nested = |ops| Op::Txn(txn(vec![TxnOp::Txn(txn(ops))]));
    let cheap = nested(vec![TxnOp::Put(put.clone()), TxnOp::Range(get.clone())]);
    assert_eq!(expensive_work(&cheap, UNCOUNTED), None);

    let cases = [
        (Op::Range(scan.clone()), 64),
        (Op::Put(keep.clone()), 128),
        (Op::DeleteRange(delete.clone()), 4),
        (Op::Lease(LeaseOp::List), 64),
        (Op::Lease(LeaseOp::KeepAlive(vec![1; 1024])), 4),
        (nested(vec![TxnOp::Put(put.clone()); 128]), 32),
        (nested(vec![TxnOp::Put(keep); 128]), 1),
        (nested(vec![TxnOp::Put(put), TxnOp::Range(scan.clone())]), 4),
        (nested(vec![TxnOp::Range(scan); 128]), 1),
        (nested(vec![TxnOp::DeleteRange(delete), TxnOp::Range(get)]), 2),
    ];
    for (op, at_a_time) in cases {
        let queues = Queues::new(1000);
        let flow = Flow::default();
        let units = expensive_work(&op, UNCOUNTED).unwrap();
        let admit =
            |answered_by| queues.work_queue(&op, answered_by).acquire_many(&flow, units).now_or_never();
        let admitted: Vec<_> = std::iter::from_fn(|| admit(AnsweredBy::Cluster)).collect();
        assert_eq!(admitted.len(), at_a_time, "{op:?}");
        assert!(admit(AnsweredBy::OwnState).is_some(), "a serializable read");
    }
}
