//! Reads whose result is larger than any reply of the store, or whose results together exceed the memory for calls.

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::proto::pb::etcdserverpb::{self as pb, request_op, response_op};
use consensusctl_client::{Client, Options};
use consensusctl_kv::{KvError, Op, RangeRequest, TxnOp, TxnRequest};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use prost::Message as _;
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use crate::support::{Gateway, Lab, Mode, http};

const KEYS: u8 = 100;
const VALUE_BYTES: usize = 700_000;

async fn connect(address: &str) -> KvClient<Channel> {
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Checks that a response has the keys with these numbers.
fn check(response: &pb::RangeResponse, numbers: impl Iterator<Item = u8>, more: bool) {
    let found: Vec<_> = response.kvs.iter().map(|kv| (kv.key[1], kv.value[0], kv.value.len())).collect();
    assert_eq!(found, numbers.map(|number| (number, number, VALUE_BYTES)).collect::<Vec<_>>());
    let revision = response.header.as_ref().map(|header| header.revision);
    assert_eq!((revision, response.count, response.more), (Some(1 + i64::from(KEYS)), KEYS.into(), more));
}

fn read_more_than_a_reply(protocol: &'static str, nodes: usize) {
    let lab = Lab::of(protocol, nodes, Mode::Processes);
    lab.start().ok();
    // So it reads most pages twice, and cannot hold the whole result.
    let gateway = Gateway::start(&lab, &["--call-memory-bytes", "134217728", "--timeout", "60s"]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut node = connect(&lab.address(2)).await;
        let mut gateway = connect(&gateway.address).await;
        for number in 0..KEYS {
            let key = Bytes::from(vec![b'k', number]);
            let value = vec![number; VALUE_BYTES].into();
            gateway.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        }
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        for client in [&mut node, &mut gateway] {
            let most = pb::RangeRequest { limit: 99, ..all.clone() };
            check(client.range(most).await.unwrap().get_ref(), 0..99, true);
            let mut parts = client.range_stream(all.clone()).await.unwrap().into_inner();
            let mut merged = pb::RangeResponse::default();
            while let Some(part) = parts.message().await.unwrap() {
                merged.merge(&part.range_response.unwrap().encode_to_vec()[..]).unwrap();
            }
            check(&merged, 0..KEYS, false);
        }
        // Together, they exceed the memory for calls, and the replies to one client on PBFT take more than a few MiB.
        let some = pb::RangeRequest { limit: 70, ..all.clone() };
        let one = pb::RangeRequest { key: vec![b'k', 7].into(), ..Default::default() };
        for (client, request, calls, keys) in
            [(&node, &some, 12, 70), (&gateway, &some, 4, 70), (&gateway, &one, 40, 1)]
        {
            let read = async || client.clone().range(request.clone()).await.unwrap().get_ref().kvs.len();
            assert_eq!(join_all((0..calls).map(|_| read())).await, vec![keys; calls]);
        }
        // A gateway tells the nodes how much it can take.
        let client = Client::connect(&[lab.address(2)], Options::DEFAULT).await.unwrap();
        let get = RangeRequest { key: one.key.clone(), ..RangeRequest::default() };
        let txn = TxnRequest { success: vec![TxnOp::Range(get.clone())], ..TxnRequest::default() };
        for op in [Op::Range(get), Op::Txn(txn)] {
            let error_within = async |bytes| client.read_within(op.clone(), bytes).await.unwrap().err();
            assert_eq!(error_within(VALUE_BYTES).await, Some(KvError::ResultTooLarge));
            assert_eq!(error_within(2 * VALUE_BYTES).await, None);
        }
        // The large ones take all of the gateway's permits. In the order of arrival, the small one would end last.
        let keys = pb::RangeRequest { keys_only: true, ..all.clone() };
        let read = async |request: &pb::RangeRequest| {
            gateway.clone().range(request.clone()).await.unwrap().get_ref().kvs.len()
        };
        let mut large: FuturesUnordered<_> = (0..6).map(|_| read(&some)).collect();
        large.next().await;
        tokio::select! {
            count = read(&keys) => assert_eq!(count, usize::from(KEYS)),
            _ = large.take(3).count() => panic!("a small range has waited for large ones"),
        }
        let descending =
            pb::RangeRequest { sort_order: pb::range_request::SortOrder::Descend.into(), ..all.clone() };
        check(node.range(descending.clone()).await.unwrap().get_ref(), (0..KEYS).rev(), false);
        assert_eq!(node.range_stream(descending.clone()).await.unwrap_err().code(), Code::Unimplemented);
        let refusal = gateway.range(descending).await.unwrap_err();
        assert!(refusal.message().contains("call_memory_bytes"), "{refusal}");

        let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestRange(all)) }];
        let txn = node.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap().into_inner();
        let Some(response_op::Response::ResponseRange(range)) = &txn.responses[0].response else {
            panic!("no range")
        };
        check(range, 0..KEYS, false);
    });
}

#[test]
fn raft_answers_reads_that_are_larger_than_a_reply() {
    read_more_than_a_reply("raft", 3);
}

#[test]
fn pbft_answers_reads_that_are_larger_than_a_reply() {
    read_more_than_a_reply("pbft", 4);
}

/// The number of keys that a read of `request` returns, alone or as the only operation of a transaction.
async fn count_keys(mut client: KvClient<Channel>, request: pb::RangeRequest, is_in_txn: bool) -> usize {
    if !is_in_txn {
        return client.range(request).await.unwrap().get_ref().kvs.len();
    }
    let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestRange(request)) }];
    let txn = client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap().into_inner();
    let Some(response_op::Response::ResponseRange(range)) = &txn.responses[0].response else {
        panic!("no range")
    };
    range.kvs.len()
}

#[test]
fn large_results_wait_for_memory_however_the_call_arrives() {
    const STORED_KEYS: u8 = 7;
    const CALLERS: usize = 16;

    let lab = Lab::new(1, Mode::Processes);
    let members = std::fs::read_to_string(lab.config()).unwrap();
    // This is room for three results.
    std::fs::write(lab.config(), format!("call_memory_bytes = 16777216\n{members}")).unwrap();
    lab.start().ok();
    let address = lab.address(1);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for number in 0..STORED_KEYS {
            let key = Bytes::from(vec![b'k', number]);
            let value = vec![number; VALUE_BYTES].into();
            connect(&address).await.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        }
        // Neither a long request nor a compressed one takes the fast path.
        for (end_bytes, is_compressed) in [(1, false), (20_000, false), (1, true)] {
            let range_end = vec![b'l'; end_bytes].into();
            let request = pb::RangeRequest { key: "k".into(), range_end, ..Default::default() };
            for is_in_txn in [false, true] {
                let read = async || {
                    let mut client = connect(&address).await;
                    if is_compressed {
                        client = client.send_compressed(CompressionEncoding::Gzip);
                    }
                    count_keys(client, request.clone(), is_in_txn).await
                };
                assert_eq!(join_all((0..CALLERS).map(|_| read())).await, [usize::from(STORED_KEYS); CALLERS]);
            }
        }
    });
    let range = r#"{"key": "aw==", "range_end": "bA=="}"#;
    let txn = format!(r#"{{"success": [{{"request_range": {range}}}]}}"#);
    let put = r#"{"request_put": {"key": "YQ=="}}"#;
    let writing_txn = format!(r#"{{"success": [{put}, {{"request_range": {range}}}]}}"#);
    for (call, body) in
        [("POST /v3/kv/range", range), ("POST /v3/kv/txn", &txn), ("POST /v3/kv/txn", &writing_txn)]
    {
        std::thread::scope(|scope| {
            for _ in 0..CALLERS {
                scope.spawn(|| {
                    let (status, json) = http(&address, call, &[], body);
                    assert_eq!((status, json.matches("create_revision").count()), (200, STORED_KEYS.into()));
                });
            }
        });
    }
    assert!(!lab.log(1).contains("is reached"), "{}", lab.log(1));
}
