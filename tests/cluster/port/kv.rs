//! etcd's `KV` service.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::Consistency;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{OUTCOME, SESSION, reason_of};
use consensusctl_core::RejectReason;
use consensusctl_kv::{
    CompactionRequest, DeleteRangeRequest, MAX_TXN_DEPTH, PutRequest, TxnOp, TxnOpResponse, TxnRequest,
};
use tonic::{Code, Request, Status};

use super::rig::{client, kv, put, range, start, start_among};

#[tokio::test]
async fn a_client_can_write_read_change_and_delete() {
    let node = start(true).await;
    let client = client(&node).await;
    assert_eq!(client.put(put("a", "1")).await.unwrap().revision, 2);
    for consistency in [Consistency::Linearizable, Consistency::Serializable] {
        let found = client.get(range("a"), consistency).await.unwrap();
        assert_eq!((found.revision, found.count, &found.kvs[0].value[..]), (2, 1, &b"1"[..]));
    }
    let txn = TxnRequest {
        success: vec![TxnOp::Put(put("b", "2")), TxnOp::Range(range("b"))],
        ..Default::default()
    };
    let done = client.txn(txn).await.unwrap();
    assert!(done.succeeded && done.revision == 3, "{done:?}");
    assert!(matches!(&done.responses[1], TxnOpResponse::Range(range) if range.count == 1));
    let read = TxnRequest { failure: vec![], success: vec![TxnOp::Range(range("b"))], ..Default::default() };
    assert_eq!(client.txn(read).await.unwrap().revision, 3, "a read-only transaction changes nothing");
    client.compact(CompactionRequest { revision: 3 }).await.unwrap();
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: true };
    let deleted = client.delete(delete).await.unwrap();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (2, 2));
}

/// Codes and texts are those that etcd 3.4.23 returned for the same requests.
#[tokio::test]
async fn invalid_requests_are_refused_with_etcds_errors() {
    let node = start(true).await;
    let mut kv = kv(&node).await;
    let message = |put: PutRequest| pb::PutRequest::from(put);
    let check = |status: Status, code, text: &str| {
        assert_eq!((status.code(), status.message()), (code, text));
        assert_eq!(status.metadata().get(OUTCOME).unwrap(), "never-executed", "{text}");
    };
    let status = kv.put(message(put("", "x"))).await.unwrap_err();
    check(status, Code::InvalidArgument, "etcdserver: key is not provided");
    let status = kv.put(pb::PutRequest { lease: 7, ..message(put("a", "x")) }).await.unwrap_err();
    check(status, Code::NotFound, "etcdserver: requested lease not found");
    let status = kv.put(pb::PutRequest { ignore_value: true, ..message(put("a", "")) }).await.unwrap_err();
    check(status, Code::InvalidArgument, "etcdserver: key not found");
    let large = PutRequest { value: Bytes::from(vec![0; 1_700_000]), ..put("a", "") };
    let status = kv.put(message(large)).await.unwrap_err();
    check(status, Code::InvalidArgument, "etcdserver: request is too large");
    let status = kv.compact(pb::CompactionRequest { revision: 9, physical: true }).await.unwrap_err();
    check(status, Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
    let twice = vec![TxnOp::Put(put("a", "1")), TxnOp::Put(put("a", "2"))];
    let twice = TxnRequest { success: twice, ..Default::default() };
    let status = kv.txn(pb::TxnRequest::from(twice)).await.unwrap_err();
    check(status, Code::InvalidArgument, "etcdserver: duplicate key given in txn request");
    let many = TxnRequest { success: vec![TxnOp::Range(range("a")); 129], ..Default::default() };
    let status = kv.txn(pb::TxnRequest::from(many)).await.unwrap_err();
    check(status, Code::InvalidArgument, "etcdserver: too many operations in txn request");
    let nested = |depth: usize| {
        let innermost = TxnRequest { success: vec![TxnOp::Range(range("a"))], ..Default::default() };
        (1..depth)
            .fold(innermost, |inner, _| TxnRequest { success: vec![TxnOp::Txn(inner)], ..Default::default() })
    };
    kv.txn(pb::TxnRequest::from(nested(MAX_TXN_DEPTH))).await.unwrap();
    let status = kv.txn(pb::TxnRequest::from(nested(MAX_TXN_DEPTH + 1))).await.unwrap_err();
    check(status, Code::InvalidArgument, "etcdserver: too many operations in txn request");
    let mut request = Request::new(message(put("a", "x")));
    request.metadata_mut().insert(SESSION, "7".parse().unwrap());
    assert_eq!(kv.put(request).await.unwrap_err().code(), Code::InvalidArgument);
    let gigantic = PutRequest { value: Bytes::from(vec![0; 3_000_000]), ..put("a", "") };
    let status = kv.put(message(gigantic)).await.unwrap_err();
    assert_eq!(reason_of(&status), Some(RejectReason::TooLarge.into()), "{status}");
    let text = "grpc: received message larger than max (3000008 vs. 2097152)";
    check(status, Code::ResourceExhausted, text);
    assert_eq!(kv.range(pb::RangeRequest::from(range("a"))).await.unwrap().into_inner().count, 0);
}

#[tokio::test]
async fn without_a_quorum_the_caller_gets_the_reason_before_it_gives_up() {
    fn for_two_seconds<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(Duration::from_secs(2));
        request
    }
    let served = start_among(&[(2, "127.0.0.1:1"), (3, "127.0.0.1:1")], false).await;
    let mut kv = kv(&served).await;
    for outcome in ["never-executed", "unknown"] {
        // `Cancelled` is the caller's own error. On a stalled machine, it can come first now and then.
        let mut status = Status::cancelled("");
        for _ in 0..5 {
            status = if outcome == "unknown" {
                kv.put(for_two_seconds(pb::PutRequest::from(put("a", "1")))).await.unwrap_err()
            } else {
                kv.range(for_two_seconds(pb::RangeRequest::from(range("a")))).await.unwrap_err()
            };
            if status.code() != Code::Cancelled {
                break;
            }
        }
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
        assert_eq!(status.metadata().get(OUTCOME).unwrap(), outcome);
    }
}
