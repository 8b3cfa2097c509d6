//! A server that is short of memory refuses the new calls of whoever has taken it, and serves the others.

use prost_reflect::MethodDescriptor;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::{StreamExt as _, once, pending};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{bytes, call, client_methods, connect, message, metric, open};
use crate::support::{Gateway, Lab, Mode, TIMEOUT, http};

const CALL_MEMORY_BYTES: usize = 16 << 20;

/// More calls than fit into that memory, even without their messages.
const UNFINISHED_CALLS: usize = 3000;

fn method(name: &str) -> MethodDescriptor {
    client_methods().into_iter().find(|method| method.name() == name).unwrap()
}

#[track_caller]
fn assert_refused(result: Result<(), Status>, method: &str) {
    let error = result.expect_err(method);
    let expected = (Code::ResourceExhausted, "etcdserver: too many requests");
    assert_eq!((error.code(), error.message()), expected, "{method}");
}

/// Begins calls whose messages never come, until the server has refused one. They last until the result is dropped.
async fn take_the_memory(channel: &Channel, method: &MethodDescriptor) -> JoinSet<Result<(), Status>> {
    let mut calls = JoinSet::new();
    for _ in 0..UNFINISHED_CALLS {
        let channel = channel.clone();
        let method = method.clone();
        calls.spawn(async move { open(&channel, &method, Request::new(pending())).await.map(drop) });
    }
    let first = timeout(TIMEOUT, calls.join_next()).await.expect("a call is refused");
    assert_refused(first.unwrap().unwrap(), method.name());
    calls
}

async fn refuses_only_the_greedy(address: &str) {
    let greedy = connect(address);
    let _calls = take_the_memory(&greedy, &method("Put")).await;
    // Other connections still begin calls. These keep the memory short, even if a call of the cluster itself ends.
    let mut watches = Vec::new();
    for _ in 0..20 {
        let channel = connect(address);
        let watch = method("Watch");
        let create = once(message(&watch, json!({"create_request": {"key": bytes("k")}})));
        let mut responses = open(&channel, &watch, Request::new(create.chain(pending()))).await.unwrap();
        assert_eq!(responses.message().await.unwrap(), Some(()));
        watches.push((channel, responses));
    }
    for method in client_methods() {
        assert_refused(call(&greedy, &method, json!({})).await, method.name());
    }
    let txn = r#"grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    assert_eq!(
        metric(address, &format!(r#"grpc_server_handled_total{{{txn},grpc_code="ResourceExhausted""#)),
        1
    );

    let put = json!({"key": bytes("k")});
    call(&connect(address), &method("Put"), put.clone()).await.unwrap();
    assert_eq!(http(address, "POST /v3/kv/put", &[], &put.to_string()).0, 200);
    assert_eq!(http(address, "GET /health", &[], "").0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_is_refused_to_the_connection_that_has_taken_the_memory() {
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 1, Mode::Processes);
        let members = std::fs::read_to_string(lab.config()).unwrap();
        std::fs::write(lab.config(), format!("call_memory_bytes = {CALL_MEMORY_BYTES}\n{members}")).unwrap();
        lab.start().ok();
        lab.wait_until("healthy");
        let gateway = Gateway::start(&lab, &["--call-memory-bytes", &CALL_MEMORY_BYTES.to_string()]);
        refuses_only_the_greedy(&gateway.address).await;
        drop(gateway);
        refuses_only_the_greedy(&lab.address(1)).await;
    }
}
