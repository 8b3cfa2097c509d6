//! Connections to a port: what they may send, and how they end.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::rig::{TIMEOUT, client, http, kv, put, start};
use crate::wire::pb::etcdserverpb::{PutRequest, RangeRequest};

/// Calls the port with this `:authority`, in HTTP/2 as Go clients write it. Returns the type of the first frame in
/// response.
async fn answered_to(address: &str, authority: &[u8]) -> u8 {
    let path = b"/grpc.health.v1.Health/Check";
    let content = b"application/grpc";
    // POST, http, the path, the authority, and the content type.
    let block = [
        &[0x83, 0x86, 0x04, path.len() as u8][..],
        path,
        &[0x41, authority.len() as u8],
        authority,
        &[0x0f, 0x10, content.len() as u8],
        content,
    ]
    .concat();
    let call = [&[0, 0, block.len() as u8, 1, 4, 0, 0, 0, 1][..], &block].concat();
    let body = [0, 0, 5, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0];
    let mut stream = TcpStream::connect(address).await.unwrap();
    let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0, 0, 0, 4, 0, 0, 0, 0, 0][..]].concat();
    stream.write_all(&[&preface[..], &call, &body].concat()).await.unwrap();
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        stream.read_exact(&mut payload).await.unwrap();
        if head[5..] == [0, 0, 0, 1] && head[3] != 8 {
            return head[3];
        }
    }
}

#[tokio::test]
async fn any_authority_is_accepted() {
    let served = start(false).await;
    for authority in [
        "127.0.0.1:5001",
        "http://127.0.0.1:5001",
        "#initially=[http://127.0.0.1:5001;http://[::1]:5002]",
        "a b",
    ] {
        let answered =
            tokio::time::timeout(TIMEOUT, answered_to(&served.address, authority.as_bytes())).await;
        // HEADERS, not RST_STREAM.
        assert_eq!(answered, Ok(1), "{authority:?}");
    }
}

/// Such connections come from pools and health checks.
#[tokio::test]
async fn unused_connections_cost_the_clients_at_their_address_no_call() {
    let node = start(false).await;
    for _ in 0..100 {
        let mut unused = TcpStream::connect(&node.address).await.unwrap();
        unused.shutdown().await.unwrap();
        unused.read_to_end(&mut Vec::new()).await.unwrap();
    }
    let (writer, reader) = (kv(&node).await, kv(&node).await);
    let calls = (0..100).map(async |_| {
        let (mut writer, mut reader) = (writer.clone(), reader.clone());
        let put = writer.put(PutRequest { key: "k".into(), ..PutRequest::default() });
        let range = reader.range(RangeRequest { key: "k".into(), ..RangeRequest::default() });
        tokio::try_join!(put, range)
    });
    futures_util::future::try_join_all(calls).await.unwrap();
}

#[tokio::test]
async fn garbage_on_the_port_does_no_harm() {
    let node = start(true).await;
    let client = client(&node).await;
    for garbage in [
        &b"\0"[..],
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        &[0xff; 4096],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff",
    ] {
        let mut stream = TcpStream::connect(&node.address).await.unwrap();
        // The server may close the connection before everything is written.
        let _ = stream.write_all(garbage).await;
        let _ = stream.shutdown().await;
        let mut answer = Vec::new();
        let ended = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
        ended.expect("the server closes the connection").ok();
    }
    client.put(put("a", "1")).await.unwrap();
}

/// Clients must find a node that is paused within its process as silent as a process after SIGSTOP. Otherwise, a watch
/// would believe a node that reports no changes, and not move on to another one.
#[tokio::test]
async fn a_paused_node_is_silent_and_continues_where_it_was() {
    let node = start(true).await;
    // This call does not involve the node's threads.
    let mut version = Box::pin(http(&node.address, "GET /version", ""));
    node.node.pause();
    let early = tokio::time::timeout(Duration::from_millis(200), &mut version).await;
    assert!(early.is_err(), "a paused node answered: {early:?}");
    node.node.resume();
    let answer = tokio::time::timeout(TIMEOUT, version).await.expect("the node answers again");
    assert_eq!(answer.0, 200);
}

#[tokio::test]
async fn an_idle_connection_breaks_when_the_server_stops_or_is_dropped() {
    for orderly in [true, false] {
        let node = start(true).await;
        let mut idle = TcpStream::connect(&node.address).await.unwrap();
        client(&node).await.put(put("a", "1")).await.unwrap();
        if orderly {
            node.stop.send(()).unwrap();
            tokio::time::timeout(TIMEOUT, node.server).await.expect("stops").unwrap().unwrap();
        } else {
            node.server.abort();
        }
        let mut answer = Vec::new();
        let ended = tokio::time::timeout(TIMEOUT, idle.read_to_end(&mut answer)).await;
        ended.expect("the connection breaks").ok();
        assert!(TcpStream::connect(&node.address).await.is_err(), "the port is closed");
    }
}
