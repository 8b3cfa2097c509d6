//! A burst of expensive requests does not fill the log ahead of other callers.

use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::proto::pb::etcdserverpb::{self as pb, request_op::Request};
use futures_util::future::{join, join_all};
use tokio::time::timeout;

use super::{connect, healthy_cluster, metric};
use crate::support::{Gateway, Lab, Mode, TIMEOUT, eventually};

const BURSTS: usize = 15;
const CALLS_PER_BURST: usize = 20;

/// How long the callers of a burst wait before they give up.
const CALLERS_PATIENCE: Duration = Duration::from_millis(100);

/// How many transactions with one large scan a server lets into the log at a time.
const MAX_SCANS: i64 = 4;

/// How many reads with a large scan a node works on at a time.
const MAX_READ_SCANS: i64 = 64;

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

/// A read of the first key in a range, like the one with which Go's `concurrency.Mutex` finds the holder of a lock.
fn first_key() -> pb::RangeRequest {
    pb::RangeRequest { key: "a".into(), range_end: "z".into(), limit: 1, ..Default::default() }
}

/// A read that is expensive even in an empty store, because the keys of an old revision are not counted.
fn expensive_scan() -> pb::RangeRequest {
    pb::RangeRequest { revision: 1, ..first_key() }
}

fn put_and(read: pb::RangeRequest) -> pb::TxnRequest {
    let ops = [Request::RequestPut(put("k")), Request::RequestRange(read)];
    pb::TxnRequest { success: ops.map(|op| pb::RequestOp { request: Some(op) }).into(), ..Default::default() }
}

/// Abandons many transactions with a scan while nothing can be committed. Returns how many are executed afterwards.
async fn executed_scans(lab: &Lab, address: &str) -> i64 {
    let txn = put_and(expensive_scan());
    let mut bystander = KvClient::new(connect(address));
    let before = bystander.put(put("other")).await.unwrap().into_inner().header.unwrap().revision;

    lab.run(&["disk", "1", "--stall"]).ok();
    for _ in 0..BURSTS {
        let client = KvClient::new(connect(address));
        let call = async || client.clone().txn(txn.clone()).await;
        let _ = timeout(CALLERS_PATIENCE, join_all((0..CALLS_PER_BURST).map(|_| call()))).await;
    }
    lab.run(&["disk", "1", "--heal"]).ok();

    lab.wait_until("healthy");
    // This call waits for a permit of the abandoned calls.
    let last = timeout(TIMEOUT, bystander.txn(txn)).await.unwrap().unwrap();
    last.into_inner().header.unwrap().revision - before - 1
}

#[test]
fn few_scans_enter_the_log_at_a_time_even_if_their_callers_give_up() {
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 1, Mode::Processes);
        lab.start().ok();
        let gateway = Gateway::start(&lab, &["--timeout", "60s"]);
        for (server, address) in [("node", &lab.address(1)), ("gateway", &gateway.address)] {
            let executed = tokio::runtime::Runtime::new().unwrap().block_on(executed_scans(&lab, address));
            // The server may learn late that the last bursts were abandoned.
            let allowed = 1..=MAX_SCANS + 3 * CALLS_PER_BURST as i64;
            assert!(
                allowed.contains(&executed),
                "{executed} scans were executed through a {server} of {protocol}"
            );
        }
    }
}

#[test]
fn transactions_with_small_ranges_enter_the_log_together() {
    const CALLS: usize = 100;
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 1, Mode::Processes);
        lab.start().ok();
        let address = lab.address(1);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let mut client = runtime.block_on(async { KvClient::new(connect(&address)) });
        runtime.block_on(client.put(put("k"))).unwrap();

        lab.run(&["disk", "1", "--stall"]).ok();
        for _ in 0..CALLS {
            let mut client = client.clone();
            runtime.spawn(async move { client.txn(put_and(first_key())).await });
        }
        eventually("the node has proposed all transactions", || {
            (metric(&address, "etcd_server_proposals_pending") >= CALLS).then_some(())
        });
        lab.run(&["disk", "1", "--heal"]).ok();
    }
}

/// A gateway's count needs the cluster, so here the disk is only slow.
#[test]
fn transactions_with_small_ranges_pass_a_gateway_together() {
    const CALLS: usize = 200;
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 1, Mode::Processes);
        lab.start().ok();
        let gateway = Gateway::start(&lab, &["--timeout", "60s"]);
        let fsyncs = || metric(&lab.address(1), "etcd_disk_wal_fsync_duration_seconds_count");
        lab.run(&["disk", "1", "--slow", "200ms"]).ok();

        let before = fsyncs();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let client = KvClient::new(connect(&gateway.address));
            let call = async || client.clone().txn(put_and(first_key())).await.unwrap();
            join_all((0..CALLS).map(|_| call())).await;
        });
        let needed = fsyncs() - before;
        let needed_by_large_scans = CALLS / MAX_SCANS as usize;
        assert!(needed < needed_by_large_scans, "{CALLS} transactions took {needed} fsyncs on {protocol}");
    }
}

#[test]
fn without_a_quorum_no_call_waits_for_ever_behind_unanswered_scans() {
    for protocol in ["raft", "pbft"] {
        let lab = healthy_cluster(protocol);
        let gateway = Gateway::start(&lab, &["--timeout", "3s"]);
        let burst = async |address: &str| {
            let client = KvClient::new(connect(address));
            let write = async || client.clone().txn(put_and(expensive_scan())).await.unwrap_err();
            let read = async || client.clone().range(expensive_scan()).await.unwrap_err();
            let writes = join_all((0..20 * MAX_SCANS).map(|_| write()));
            let reads = join_all((0..20 * MAX_READ_SCANS).map(|_| read()));
            timeout(TIMEOUT, join(writes, reads)).await.expect("all calls end");
        };
        let node = lab.address(1);
        lab.run(&["pause", "2,3,4"]).ok();
        tokio::runtime::Runtime::new().unwrap().block_on(join_all([burst(&node), burst(&gateway.address)]));
    }
}
