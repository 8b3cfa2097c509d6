//! Streams and messages that are refused.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::NodeId;
use consensusctl_core::testing::{FORBIDDEN, Toy, ToyMessage};
use consensusctl_core::transport::{Identity, Lane, Wire};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_stream::StreamExt;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Request, Status, Streaming};

use super::rig::{CLIENT, Replica, TestCluster, pair, until};
use crate::transport::codec::LaneCodec;
use crate::transport::counters::TransportCounters;
use crate::transport::handshake::metadata::write_introduction;

/// Opens a stream on the first lane to replica 1 of `cluster` with this metadata, and keeps it open.
async fn open_stream(
    cluster: &TestCluster,
    metadata: &[(&'static str, &str)],
) -> Result<Streaming<ToyMessage>, Status> {
    let introduce = |all: &mut MetadataMap| {
        for (key, value) in metadata {
            all.insert(*key, AsciiMetadataValue::try_from(*value).unwrap());
        }
    };
    open_stream_with(cluster, Some(NodeId(2)), introduce).await
}

/// Opens a stream with the credentials of `caller`.
async fn open_stream_with(
    cluster: &TestCluster,
    caller: Option<NodeId>,
    introduce: impl Fn(&mut MetadataMap),
) -> Result<Streaming<ToyMessage>, Status> {
    let mut client = tonic::client::Grpc::new(cluster.endpoint(caller).connect().await.unwrap());
    client.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::iter([ToyMessage::ask(1)]).chain(tokio_stream::pending()));
    introduce(request.metadata_mut());
    let path = PathAndQuery::try_from(format!("/{}/Ask", Toy::SERVICE)).unwrap();
    let codec = LaneCodec::<Toy>::new(Lane::Response(0), Arc::new(TransportCounters::default()));
    client.streaming(request, path, codec).await.map(tonic::Response::into_inner)
}

const GOOD: [(&str, &str); 6] = [
    ("cluster-id", "7"),
    ("node-id", "2"),
    ("peer-id", "1"),
    ("protocol", "toy"),
    ("instance", "5"),
    ("process-id", "6"),
];

#[tokio::test]
async fn the_certificate_of_a_former_member_opens_no_link() {
    let (mut one, two, cluster) = pair().await;
    let (_, round_trips) = one.links.round_trips().remove(0);
    one.links.cut_off(&[NodeId(2)].into());
    until("replica 2 is told", || two.links.reporting_removal() == [NodeId(1)].into()).await;
    until("all streams have ended", || two.links.connected().is_empty()).await;
    let refused = open_stream(&cluster, &GOOD).await.unwrap_err();
    assert_eq!(refused.message(), "node 2 was removed from the cluster");
    assert!(one.links.refusals().is_empty(), "nothing is wrong with replica 1");
    until("no task or table holds the former member", || {
        // A handshake that was under way may add the peer again, until the node repeats this call.
        one.links.cut_off(&[NodeId(2)].into());
        Arc::strong_count(&round_trips) == 1
    })
    .await;
}

#[tokio::test]
async fn callers_that_reach_the_wrong_node_are_told_why() {
    let mut cluster = TestCluster::new(2);
    let mut one = cluster.start(1).await;
    for (key, value, words) in [
        ("cluster-id", "8", "this replica belongs to cluster 0000000000000007, not 0000000000000008"),
        ("protocol", "raft", "this cluster runs toy, not raft"),
        ("node-id", "9", "9 is neither a peer of replica 1 nor a client with a key"),
        ("node-id", "1", "1 is neither a peer of replica 1 nor a client with a key"),
        ("peer-id", "2", "this is replica 1, not 2: check the members' addresses"),
    ] {
        let metadata = GOOD.map(|(name, good)| (name, if name == key { value } else { good }));
        let status = open_stream(&cluster, &metadata).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, words));
    }
    for (missing, _) in GOOD {
        let metadata: Vec<_> = GOOD.into_iter().filter(|(key, _)| *key != missing).collect();
        let status = open_stream(&cluster, &metadata).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    }
    assert_eq!(one.links.counters().refused, 11);
    assert_eq!(one.received(), None);
}

/// Checks that a stream opened under someone else's id is refused, because it would replace that party's real stream.
///
/// Clients prove their ids with their signing keys, and members with their certificates.
#[tokio::test]
async fn no_one_can_connect_under_the_name_of_another() {
    let mut cluster = TestCluster::with_keys(3);
    let mut one = cluster.start(1).await;
    let mut two = cluster.start(2).await;
    until("connected", || [&one, &two].map(|it| it.links.connected().len()) == [1, 1]).await;
    let as_holder = |caller: Option<NodeId>, name: u64, key: NodeId, callee: u64| {
        let keys = cluster.keys(key);
        let identity = Identity { cluster_id: 7, me: NodeId(name), protocol: "toy", instance: name, keys };
        let cluster = &cluster;
        async move {
            let introduce = |all: &mut MetadataMap| {
                write_introduction(&identity.introduce(NodeId(callee)), all);
                all.insert("peer-id", AsciiMetadataValue::from(1));
            };
            open_stream_with(cluster, caller, introduce)
                .await
                .map(drop)
                .map_err(|status| status.message().to_owned())
        }
    };
    let as_if = |name, key, callee| as_holder(None, name, key, callee);
    let refused = |name: u64| Err(format!("the stream is not signed with the key of {name}"));
    let client = CLIENT.0;
    assert_eq!(as_if(client, NodeId(3), 1).await, refused(client));
    assert_eq!(
        as_if(client, CLIENT, 2).await,
        refused(client),
        "a signature for another receiver is not accepted"
    );
    two.send(1, ToyMessage::ask(5));
    assert_eq!(one.receive().await, (2, ToyMessage::ask(5)), "the real one is still connected");
    assert_eq!(
        as_holder(Some(NodeId(9)), client, CLIENT, 1).await,
        Err("the client has the certificate of node 9, which is no member".to_owned())
    );
    assert_eq!(as_if(client, CLIENT, 1).await, Ok(()));
    assert_eq!(two.received(), None);
}

/// A caller that claims to be a peer must present that peer's TLS certificate.
///
/// In a protocol without signing keys, such as Raft, the certificate is the only proof of identity.
#[tokio::test]
async fn no_one_can_connect_without_the_certificate_of_the_peer() {
    let mut cluster = TestCluster::new(3);
    let mut one = cluster.start(1).await;
    let introduce = |all: &mut MetadataMap| {
        for (key, value) in GOOD {
            all.insert(key, AsciiMetadataValue::from_static(value));
        }
    };
    for caller in [None, Some(NodeId(1)), Some(NodeId(3)), Some(CLIENT)] {
        let status = open_stream_with(&cluster, caller, introduce).await.unwrap_err();
        assert_eq!(
            (status.code(), status.message()),
            (Code::FailedPrecondition, "the caller has no certificate of node 2")
        );
    }
    let reported =
        "refuses links from 127.0.0.1, which claims to be node 2: the caller has no certificate of node 2";
    assert_eq!(one.links.refusals(), [reported]);
    assert_eq!(one.received(), None);
    open_stream_with(&cluster, Some(NodeId(2)), introduce).await.unwrap();
    assert_eq!(one.receive().await, (2, ToyMessage::ask(1)));
}

#[tokio::test]
async fn a_new_stream_of_a_peer_ends_the_old_one() {
    let mut cluster = TestCluster::new(2);
    let mut one = cluster.start(1).await;
    let mut older = open_stream(&cluster, &GOOD).await.unwrap();
    assert_eq!(one.receive().await, (2, ToyMessage::ask(1)));
    let mut newer = open_stream(&cluster, &GOOD).await.unwrap();
    assert_eq!(one.receive().await, (2, ToyMessage::ask(1)));
    assert_eq!(older.message().await.unwrap_err().code(), Code::Aborted);
    one.send(2, ToyMessage::Answer { number: 1 });
    assert_eq!(newer.message().await.unwrap(), Some(ToyMessage::Answer { number: 1 }));
}

#[tokio::test]
async fn members_of_two_clusters_do_not_connect() {
    let mut cluster = TestCluster::new(2);
    let one = cluster.start_as(1, 7).await;
    let two = cluster.start_as(2, 8).await;
    let refused = |replica: &Replica| replica.links.counters().refused;
    until("both refused the other", || refused(&one) > 0 && refused(&two) > 0).await;
    assert!(one.links.connected().is_empty() && two.links.connected().is_empty());
    // Each node reports both: that the other refuses it, and that it refuses the other.
    let address = cluster.address(2);
    let ours = "0000000000000007";
    let theirs = "0000000000000008";
    let expected = [
        format!(
            "node 2 at {address} refuses links from this node: this replica belongs to cluster {theirs}, not {ours}"
        ),
        format!(
            "refuses links from 127.0.0.1, which claims to be node 2: this replica belongs to cluster {ours}, not \
             {theirs}"
        ),
    ];
    until("it is reported", || one.links.refusals() == expected).await;
    // Once it is fixed, it is no longer reported.
    drop(two);
    let two = cluster.start_as(2, 7).await;
    one.connected_to(&[2]).await;
    two.connected_to(&[1]).await;
    until("it is no longer reported", || one.links.refusals().is_empty()).await;
}

#[tokio::test]
async fn of_two_processes_that_run_as_one_member_the_older_one_is_cut_off() {
    let (mut one, older, cluster) = pair().await;
    let younger = cluster.start_elsewhere(2).await;
    let process = format!("pid {} on 127.0.0.1", std::process::id());
    let expected =
        format!("two processes are running as node 2: {process} is younger and stays; stop {process}");
    let reports = |replica: &Replica| replica.links.refusals().iter().any(|why| why.ends_with(&expected));
    until("both ends report it", || reports(&one) && reports(&older)).await;
    one.connected_to(&[]).await;
    younger.connected_to(&[1]).await;
    older.send(1, ToyMessage::ask(1));
    younger.send(1, ToyMessage::ask(2));
    assert_eq!(one.receive().await, (2, ToyMessage::ask(2)));
    drop(older);
    until("it is no longer reported", || one.links.refusals().is_empty()).await;
}

#[tokio::test]
async fn a_message_that_fails_the_check_is_skipped_and_counted() {
    let (one, mut two, _cluster) = pair().await;
    one.send(2, ToyMessage::ask(FORBIDDEN));
    one.send(2, ToyMessage::ask(1));
    assert_eq!(two.receive().await, (1, ToyMessage::ask(1)));
    assert_eq!(two.links.counters().refused, 1);
    assert_eq!(one.links.counters().connected, 1, "the stream continued");
}

/// Bytes that are not HTTP/2, and HTTP/2 that is not gRPC.
const GARBAGE: [&[u8]; 4] = [
    b"\x00\xff\xfe\x13\x37",
    b"GET / HTTP/1.1\r\nHost: here\r\n\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff\xff\xff\xff\xff",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00\x00\x00\x04\x01\x05\x00\x00\x00\x01\xde\xad",
];

#[tokio::test]
async fn garbage_on_the_port_does_no_harm() {
    let (mut one, two, cluster) = pair().await;
    for garbage in GARBAGE {
        let mut socket = TcpStream::connect(cluster.address(1)).await.unwrap();
        socket.write_all(garbage).await.unwrap();
        socket.shutdown().await.unwrap();
        // Reads until the server closes the connection.
        let _ = socket.read_to_end(&mut Vec::new()).await;
    }
    two.send(1, ToyMessage::ask(1));
    assert_eq!(one.receive().await, (2, ToyMessage::ask(1)));
    assert_eq!(two.links.counters().connected, 1);
}

/// Sends `Bytes` unchanged, in gRPC's framing.
struct Raw;

impl tonic::codec::Codec for Raw {
    type Encode = Bytes;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl tonic::codec::Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buf: &mut tonic::codec::EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put(buf, item);
        Ok(())
    }
}

impl tonic::codec::Decoder for Raw {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, _buf: &mut tonic::codec::DecodeBuf<'_>) -> Result<Option<()>, Status> {
        Ok(None)
    }
}

#[tokio::test]
async fn a_malformed_message_ends_its_stream_with_a_reason() {
    let mut cluster = TestCluster::new(2);
    let mut one = cluster.start(1).await;
    let mut client = tonic::client::Grpc::new(cluster.endpoint(Some(NodeId(2))).connect().await.unwrap());
    client.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::iter([Bytes::from_static(b"\xff\xff\xff")]));
    for (key, value) in GOOD {
        request.metadata_mut().insert(key, AsciiMetadataValue::try_from(value).unwrap());
    }
    let path = PathAndQuery::try_from(format!("/{}/Ask", Toy::SERVICE)).unwrap();
    let mut answers = client.streaming(request, path, Raw).await.unwrap().into_inner();
    let status = answers.message().await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().starts_with("Ask: not a valid protobuf message for this RPC"), "{status}");
    assert_eq!(one.links.counters().refused, 1);
    assert_eq!(one.received(), None);
}

#[tokio::test]
async fn a_client_cannot_open_a_lane_for_replicas() {
    let mut cluster = TestCluster::new(2);
    let _one = cluster.start(1).await;
    let metadata = GOOD.map(|(name, good)| (name, if name == "node-id" { "1001" } else { good }));
    open_stream(&cluster, &metadata).await.unwrap();
    let mut client = tonic::client::Grpc::new(cluster.endpoint(Some(NodeId(2))).connect().await.unwrap());
    client.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::pending());
    for (key, value) in metadata {
        request.metadata_mut().insert(key, AsciiMetadataValue::try_from(value).unwrap());
    }
    let path = PathAndQuery::try_from(format!("/{}/Tell", Toy::SERVICE)).unwrap();
    let codec = LaneCodec::<Toy>::new(Lane::Response(1), Arc::new(TransportCounters::default()));
    let status = client.streaming(request, path, codec).await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::FailedPrecondition, "1001 is a client, but Tell is only for replicas")
    );
}
