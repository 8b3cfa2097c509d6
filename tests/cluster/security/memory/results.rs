//! A client makes many small requests with huge results, or does not read the results.

use std::fs::File;
use std::io::Write as _;

use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use consensusctl_client::proto::pb::etcdserverpb::{self as pb, request_op::Request};
use consensusctl_client::{Client, Consistency, Error, Options};
use consensusctl_kv::{DeleteRangeRequest, KeyRange, KvError, RangeRequest, TxnRequest};
use futures_util::future::join_all;
use tonic::transport::Channel;

use super::{Victim, mib};
use crate::support::{Gateway, Lab, Mode, TIMEOUT};

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn put(key: String) -> Request {
    Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() })
}

/// Writes this many keys from `k000` on, each with 1 MiB.
async fn fill(client: &mut KvClient<Channel>, keys: usize) {
    for number in 0..keys {
        let key = format!("k{number:03}").into();
        client
            .put(pb::PutRequest { key, value: vec![0; 1 << 20].into(), ..Default::default() })
            .await
            .unwrap();
    }
}

pub(super) fn one_node(protocol: &'static str, call_memory_mib: usize) -> Lab {
    let lab = Lab::of(protocol, 1, Mode::Processes);
    let members = std::fs::read_to_string(lab.config()).unwrap();
    std::fs::write(lab.config(), format!("call_memory_bytes = {}\n{members}", call_memory_mib << 20))
        .unwrap();
    lab.start().ok();
    lab
}

#[test]
fn the_results_of_writes_that_are_committed_together_do_not_pile_up() {
    const KEYS: usize = 128;
    const TRANSACTIONS_OF_KEYS: usize = 10;
    const RANGES: usize = 100;
    const CALLS: usize = 60;

    let lab = one_node("raft", 16);
    let node = Victim::new("the node", lab.pids()[0]);
    // A slow disk makes the calls wait for the same sync.
    lab.run(&["disk", "1", "--slow", "100ms"]).ok();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = KvClient::connect(format!("http://{}", lab.address(1))).await.unwrap();
        for number in 0..TRANSACTIONS_OF_KEYS {
            client.clone().txn(txn((0..KEYS).map(|key| put(format!("k{number}-{key}"))))).await.unwrap();
        }
        let range = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        // Each result takes about 20 MB of memory.
        let greedy = txn([vec![put("x".to_owned())], vec![Request::RequestRange(range); RANGES]].concat());
        let call = async || client.clone().txn(greedy.clone()).await.unwrap_err();
        for refusal in join_all((0..CALLS).map(|_| call())).await {
            assert!(refusal.message().starts_with("the request was executed"), "{refusal}");
        }
    });
    assert!(node.check("writes with huge results"));
}

#[test]
fn the_results_of_writes_that_nobody_reads_count_towards_the_limit() {
    const VALUE_BYTES: usize = 1_000_000;
    const RANGES: usize = 8;
    const CALLS: i64 = 50;

    for protocol in ["raft", "pbft"] {
        let lab = one_node(protocol, 32);
        let node = Victim::new(protocol, lab.pids()[0]);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let endpoint = Channel::from_shared(format!("http://{}", lab.address(1))).unwrap();
            let mut reader = KvClient::new(endpoint.connect().await.unwrap());
            let deaf = KvClient::new(endpoint.initial_stream_window_size(0).connect_lazy());
            let large =
                pb::PutRequest { key: "k".into(), value: vec![7; VALUE_BYTES].into(), ..Default::default() };
            reader.put(large).await.unwrap();
            let mut writes = async || {
                let range = pb::RangeRequest { key: "x".into(), ..Default::default() };
                reader.range(range).await.unwrap().get_ref().kvs.first().map_or(0, |kv| kv.version)
            };
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            let greedy =
                txn([vec![put("x".to_owned())], vec![Request::RequestRange(range); RANGES]].concat());
            for _ in 0..CALLS {
                let before = writes().await;
                let mut deaf = deaf.clone();
                let greedy = greedy.clone();
                let call = tokio::spawn(async move { deaf.txn(greedy).await });
                // On PBFT, the results of one slot have a common limit.
                while writes().await == before && !call.is_finished() {}
            }
        });
        assert!(node.check("writes whose results are not read"));
    }
}

#[test]
fn streams_of_ranges_that_nobody_reads_hold_up_no_other_read() {
    /// More than the node executes at a time.
    const STREAMS: usize = 1200;
    const CONNECTIONS: usize = 12;

    let lab = one_node("raft", 1024);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoint = Channel::from_shared(format!("http://{}", lab.address(1))).unwrap();
        let mut reader = KvClient::new(endpoint.clone().timeout(TIMEOUT).connect().await.unwrap());
        reader.txn(txn((0..128).map(|key| put(format!("k{key}"))))).await.unwrap();
        let range = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let mut unread = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut deaf = KvClient::new(endpoint.clone().initial_stream_window_size(0).connect_lazy());
            for _ in 0..STREAMS / CONNECTIONS {
                unread.push(deaf.range_stream(range.clone()).await.unwrap());
            }
        }
        reader.range(pb::RangeRequest { serializable: true, ..range }).await.unwrap();
    });
}

#[test]
fn a_read_in_pages_fits_into_little_memory_if_large_values_follow_small_ones() {
    const SMALL_VALUES: usize = 100;
    const LARGE_VALUES: usize = 50;

    let lab = one_node("raft", 32);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = KvClient::connect(format!("http://{}", lab.address(1))).await.unwrap();
        let mut client = client.max_decoding_message_size(usize::MAX);
        client.txn(txn((0..SMALL_VALUES).map(|key| put(format!("a{key}"))))).await.unwrap();
        for key in 0..LARGE_VALUES {
            let value = vec![7; 1_000_000].into();
            client
                .put(pb::PutRequest { key: format!("b{key}").into(), value, ..Default::default() })
                .await
                .unwrap();
        }
        let all = pb::RangeRequest { key: "a".into(), range_end: "c".into(), ..Default::default() };
        assert_eq!(client.range(all).await.unwrap().into_inner().kvs.len(), SMALL_VALUES + LARGE_VALUES);
    });
}

#[test]
fn a_gateway_holds_only_the_part_of_a_large_deletion_that_its_callers_watch() {
    const KEYS: usize = 120;
    const WATCHED_KEYS: usize = 10;

    for protocol in ["raft", "pbft"] {
        let lab = one_node(protocol, 256);
        let gateway = Gateway::start(&lab, &["--call-memory-bytes", "67108864"]);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let mut client = KvClient::connect(format!("http://{}", lab.address(1))).await.unwrap();
            fill(&mut client, KEYS).await;
            let caller = Client::connect(&[&gateway.address], Options::default()).await.unwrap();
            let mut watch = caller.watch(&KeyRange::prefix("k00".into()), 1);
            let mut see_all_keys = async || {
                let mut changes = 0;
                while changes < WATCHED_KEYS {
                    changes +=
                        tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().changes.len();
                }
            };
            see_all_keys().await;
            let before = mib(gateway.pid(), "VmRSS:").unwrap();

            let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
            client.delete_range(all).await.unwrap();
            see_all_keys().await;
            let added = mib(gateway.pid(), "VmHWM:").unwrap() - before;
            assert!(added < KEYS as u64 * 2 / 3, "{protocol}: the deletion has added {added} MiB");
        });
    }
}

#[test]
fn a_small_gateway_does_not_receive_a_result_that_exceeds_its_memory() {
    const KEYS: usize = 40;

    for (protocol, nodes) in [("raft", 1), ("pbft", 4)] {
        let lab = Lab::of(protocol, nodes, Mode::Processes);
        lab.start().ok();
        let gateway = Gateway::start(&lab, &["--call-memory-bytes", "33554432", "--timeout", "60s"]);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            fill(&mut KvClient::connect(format!("http://{}", lab.address(1))).await.unwrap(), KEYS).await;
            let options = Options { timeout: TIMEOUT, attempt_timeout: TIMEOUT, ..Options::default() };
            let caller = Client::connect(&[&gateway.address], options).await.unwrap();
            let put_and_read = async |end: &'static str| {
                let range = pb::RangeRequest { key: "k".into(), range_end: end.into(), ..Default::default() };
                let request = txn([put("x".to_owned()), Request::RequestRange(range)]);
                caller.txn(TxnRequest::try_from(request).unwrap()).await
            };
            put_and_read("k003").await.unwrap();
            let before = mib(gateway.pid(), "VmRSS:").unwrap();

            let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
            for error in [put_and_read("l").await.unwrap_err(), caller.delete(all).await.unwrap_err()] {
                assert!(matches!(error, Error::Unknown { .. }), "{protocol}: {error:?}");
                assert!(
                    error.to_string().ends_with(&KvError::ResultWithheld.to_string()),
                    "{protocol}: {error}"
                );
            }
            let added = mib(gateway.pid(), "VmHWM:").unwrap() - before;
            assert!(added < KEYS as u64 * 3 / 4, "{protocol}: the results have added {added} MiB");
            let rest = RangeRequest { key: "k".into(), range_end: "y".into(), ..RangeRequest::default() };
            let rest = caller.get(rest, Consistency::Linearizable).await.unwrap().kvs;
            let versions: Vec<_> = rest.iter().map(|kv| kv.version).collect();
            assert_eq!(versions, [2], "{protocol}: each write takes effect once");
        });
    }
}

#[test]
fn a_gateway_passes_on_a_snapshot_without_holding_the_store() {
    const KEYS: usize = 100;

    for protocol in ["raft", "pbft"] {
        let lab = one_node(protocol, 256);
        let gateway = Gateway::start(&lab, &[]);
        let before = mib(gateway.pid(), "VmRSS:").unwrap();
        let path = lab.dir.path().join("saved");
        let mut file = File::create(&path).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            fill(&mut KvClient::connect(format!("http://{}", lab.address(1))).await.unwrap(), KEYS).await;
            let mut client = MaintenanceClient::connect(format!("http://{}", gateway.address)).await.unwrap();
            let mut responses = client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
            while let Some(response) = responses.message().await.unwrap() {
                file.write_all(&response.blob).unwrap();
            }
        });
        let added = mib(gateway.pid(), "VmHWM:").unwrap() - before;
        assert!(added < KEYS as u64 * 2 / 3, "{protocol}: the snapshot has added {added} MiB");
        let verified = lab.run(&["backup", "verify", path.to_str().unwrap()]).ok().stdout;
        assert!(verified.contains(&format!("{KEYS} keys")), "{verified}");
    }
}
