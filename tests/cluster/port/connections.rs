//! Connections to a port: what they may send, and how they end.

use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::{PutRequest, RangeRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::rig::{TIMEOUT, client, http, kv, put, start};

/// The flag of a stream's last frame.
const END_STREAM: u8 = 1;

/// The type of HTTP/2's `DATA` frame.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// A call, in HTTP/2 as Go clients write it.
fn call(stream: u8, path: &str, authority: &str, message: &[u8]) -> Vec<u8> {
    [headers(stream.into(), path, authority), data(END_STREAM, stream.into(), message)].concat()
}

fn data(flags: u8, stream: u32, message: &[u8]) -> Vec<u8> {
    frame(DATA, flags, stream, &[&[0, 0, 0, 0, message.len() as u8], message].concat())
}

fn headers(stream: u32, path: &str, authority: &str) -> Vec<u8> {
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    // POST, http, the path, the authority, and the content type.
    let block = [
        vec![0x83, 0x86, 0x04],
        text(path),
        vec![0x41],
        text(authority),
        vec![0x0f, 0x10],
        text("application/grpc"),
    ];
    frame(HEADERS, 4, stream, &block.concat())
}

async fn connect(address: &str, settings: &[u8], calls: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    stream.write_all(&[preface, &*frame(SETTINGS, 0, 0, settings), calls].concat()).await.unwrap();
    stream
}

/// The type and the stream of the next frame of a response.
async fn next_frame(stream: &mut TcpStream) -> (u8, u8) {
    loop {
        let mut head = [0; 9];
        tokio::time::timeout(TIMEOUT, stream.read_exact(&mut head)).await.unwrap().unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        if head[8] != 0 && head[3] != WINDOW_UPDATE {
            return (head[3], head[8]);
        }
    }
}

#[tokio::test]
async fn thousands_of_small_calls_at_once_are_all_answered() {
    const CALLS: u32 = 4000;
    let node = start(false).await;
    // One method takes the fast path, and the other does not.
    for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Lease/LeaseLeases"] {
        let on_key = [0x0a, 1, b'k'];
        let window = frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 24).to_be_bytes());
        let mut stream = connect(&node.address, &[], &[window, call(1, path, "a", &on_key)].concat()).await;
        // A connection without an answer would be read slowly anyway.
        for kind in [HEADERS, DATA, HEADERS] {
            assert_eq!(next_frame(&mut stream).await, (kind, 1));
        }
        // As Rust's clients do, end each request with a frame of its own.
        let unary =
            |id| [headers(id, path, "a"), data(0, id, &on_key), frame(DATA, END_STREAM, id, &[])].concat();
        let calls: Vec<u8> = (1..=CALLS).flat_map(|number| unary(2 * number + 1)).collect();
        stream.write_all(&calls).await.unwrap();
        let mut answers = 0;
        for _ in 0..3 * CALLS {
            answers += u32::from(next_frame(&mut stream).await.0 == DATA);
        }
        assert_eq!(answers, CALLS, "{path}");
    }
}

#[tokio::test]
async fn a_caller_that_takes_no_answer_gets_only_two_ranges_read() {
    let node = start(false).await;
    let on_key = |stream, method| call(stream, &format!("/etcdserverpb.KV/{method}"), "a", &[0x0a, 1, b'k']);
    let window = |bytes| [0, 4, 0, 0, 0, bytes];
    let ranges = [1, 3, 5].map(|stream| on_key(stream, "Range")).concat();
    let mut stream = connect(&node.address, &window(0), &ranges).await;
    for _ in 0..2 {
        assert_eq!(next_frame(&mut stream).await.0, HEADERS);
    }
    stream.write_all(&on_key(7, "Put")).await.unwrap();
    assert_eq!(next_frame(&mut stream).await, (HEADERS, 7), "the third range still waits");
    stream.write_all(&frame(SETTINGS, 0, 0, &window(255))).await.unwrap();
    // The third range begins, and each of the four responses has data and trailers.
    for _ in 0..9 {
        next_frame(&mut stream).await;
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
        let check = call(1, "/grpc.health.v1.Health/Check", authority, &[]);
        let mut stream = connect(&served.address, &[], &check).await;
        assert_eq!(next_frame(&mut stream).await, (HEADERS, 1), "{authority:?} is reset");
    }
}

/// Checks that connections that close without a call do not make later calls from the same address fail. Connection
/// pools and health checks open such connections.
#[tokio::test]
async fn unused_connections_cost_the_clients_at_their_address_no_call() {
    let node = start(false).await;
    for _ in 0..100 {
        let mut unused = TcpStream::connect(&node.address).await.unwrap();
        unused.shutdown().await.unwrap();
        unused.read_to_end(&mut Vec::new()).await.unwrap();
    }
    let writer = kv(&node).await;
    let reader = kv(&node).await;
    let calls = (0..100).map(async |_| {
        let mut writer = writer.clone();
        let mut reader = reader.clone();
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

/// Checks that pausing an in-process node makes it as silent as a process after SIGSTOP. Otherwise, a watching client
/// would stay with the paused node instead of moving to another one.
#[tokio::test]
async fn a_paused_node_is_silent_and_continues_where_it_was() {
    let node = start(true).await;
    // This call does not involve the node's threads.
    let mut version = Box::pin(http(&node.address, "GET /version", ""));
    node.node.replica.pause();
    let early = tokio::time::timeout(Duration::from_millis(200), &mut version).await;
    assert!(early.is_err(), "a paused node answered: {early:?}");
    node.node.replica.resume();
    let answer = tokio::time::timeout(TIMEOUT, version).await.expect("the node answers again");
    assert_eq!(answer.0, 200);
}

#[tokio::test]
async fn an_idle_connection_with_plain_http_outlasts_the_timeouts_of_libraries() {
    let node = start(true).await;
    let mut connection = TcpStream::connect(&node.address).await.unwrap();
    connection.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    while connection.read_u8().await.unwrap() != b'}' {}
    // The HTTP library would close the connection after 30 s.
    let closed = tokio::time::timeout(Duration::from_secs(32), connection.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_err(), "{closed:?}");
}

#[tokio::test]
async fn an_idle_connection_breaks_when_the_server_stops_or_is_dropped() {
    for orderly in [true, false] {
        let node = start(true).await;
        let mut idle = TcpStream::connect(&node.address).await.unwrap();
        client(&node).await.put(put("a", "1")).await.unwrap();
        if orderly {
            node.stop.send(()).unwrap();
            tokio::time::timeout(TIMEOUT, node.server).await.expect("stops").unwrap();
        } else {
            node.server.abort();
        }
        let mut answer = Vec::new();
        let ended = tokio::time::timeout(TIMEOUT, idle.read_to_end(&mut answer)).await;
        ended.expect("the connection breaks").ok();
        assert!(TcpStream::connect(&node.address).await.is_err(), "the port is closed");
    }
}
