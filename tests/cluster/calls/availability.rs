//! A server that does not keep up says so in every way, and its clients move on.

use std::process::Command;
use std::time::Duration;

use consensusctl_client::proto::REQUIRE_LEADER;
use consensusctl_client::{Client, NodeClient, Options};
use consensusctl_kv::{KeyRange, WatchRequest};
use futures_util::future::join_all;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{
    bytes, call, client_methods, connect, healthy_cluster, leader_and_follower, message, metric, open, run,
};
use crate::support::{Gateway, Lab, TIMEOUT, eventually, http, is_installed};

const KEEP_ALIVE: &str = "LeaseKeepAlive";

fn post(address: &str, path: &str, body: &Value) -> Value {
    eventually(path, || {
        let (code, answer) = http(address, &format!("POST /v3/{path}"), &[], &body.to_string());
        (code == 200).then(|| serde_json::from_str(&answer).unwrap())
    })
}

/// Waits until `/readyz` answers with this code, and with a body that contains this text.
#[track_caller]
fn readiness_says(address: &str, code: u16, text: &str) {
    eventually(&format!("/readyz says {text}"), || {
        Some(http(address, "GET /readyz", &[], ""))
            .filter(|answer| answer.0 == code && answer.1.contains(text))
    });
}

/// The request with which a method stays open indefinitely, if there is such a request. Another client holds the lock.
fn endless_request(method: &MethodDescriptor, lock: &str) -> Option<Value> {
    match method.name() {
        "Watch" => Some(json!({"create_request": {"key": bytes("key")}})),
        "LeaseKeepAlive" => Some(json!({"ID": 1})),
        "Lock" | "Campaign" | "Observe" => Some(json!({"name": bytes(lock)})),
        "RangeStream" | "Snapshot" => None,
        other if method.is_server_streaming() => panic!("{other} is a new stream: does it end by itself?"),
        _ => None,
    }
}

async fn until_error(
    channel: Channel,
    method: MethodDescriptor,
    json: Value,
    requires_leader: bool,
) -> Result<(), Status> {
    let length = if method.is_client_streaming() { 2 } else { 1 };
    let messages = tokio_stream::once(message(&method, json)).chain(tokio_stream::pending()).take(length);
    let mut request = Request::new(messages);
    request.metadata_mut().insert(REQUIRE_LEADER, requires_leader.to_string().parse().unwrap());
    let mut responses = open(&channel, &method, request).await?;
    while responses.message().await?.is_some() {}
    Ok(())
}

/// The calls that can stay open. Keep-alives are apart, because they need only the leader or a quorum.
#[derive(Default)]
struct EndlessCalls {
    keep_alives: JoinSet<Result<(), Status>>,
    others: JoinSet<Result<(), Status>>,
}

/// Opens every call that can stay open, with and without `hasleader`.
fn open_endless_calls(address: &str) -> EndlessCalls {
    post(address, "lease/grant", &json!({"ID": 1, "TTL": 600}));
    // An election refuses calls that require a leader, and a busy machine may cause one.
    let mut refusals = Vec::new();
    for attempt in 0..10 {
        match try_to_open_endless_calls(address, &format!("lock-{attempt}")) {
            Ok(calls) => return calls,
            Err(refusal) => refusals.push(refusal),
        }
    }
    panic!("a healthy server ends calls: {refusals:#?}");
}

fn try_to_open_endless_calls(address: &str, lock: &str) -> Result<EndlessCalls, Status> {
    post(address, "lock/lock", &json!({"name": bytes(lock), "lease": 1}));
    let channel = connect(address);
    let mut calls = EndlessCalls::default();
    for method in client_methods() {
        let Some(request) = endless_request(&method, lock) else { continue };
        for requires_leader in [false, true] {
            let set = if method.name() == KEEP_ALIVE { &mut calls.keep_alives } else { &mut calls.others };
            set.spawn(until_error(channel.clone(), method.clone(), request.clone(), requires_leader));
        }
    }
    let queue = json!({"key": bytes(format!("{lock}/")), "range_end": bytes(format!("{lock}0"))});
    eventually("four calls wait for the lock", || {
        match calls.others.try_join_next().or_else(|| calls.keep_alives.try_join_next()) {
            Some(ended) => Some(Err(ended.unwrap().unwrap_err())),
            None => (post(address, "kv/range", &queue)["count"] == "5").then_some(Ok(())),
        }
    })?;
    Ok(calls)
}

async fn all_end_as_unavailable(calls: EndlessCalls) {
    end_as_unavailable(calls.keep_alives).await;
    end_as_unavailable(calls.others).await;
}

/// Waits until the server renews the lease of [`open_endless_calls`].
fn renews_the_lease(address: &str) {
    eventually("the lease is renewed", || {
        let (_, answer) = http(address, "POST /v3/lease/keepalive", &[], r#"{"ID": 1}"#);
        answer.contains(r#""TTL":"600""#).then_some(())
    });
}

async fn end_as_unavailable(calls: JoinSet<Result<(), Status>>) {
    for end in timeout(TIMEOUT, calls.join_all()).await.expect("all open calls end") {
        assert_eq!(end.map_err(|error| error.code()), Err(Code::Unavailable));
    }
}

/// Checks what the callers of a node see once the node has fallen behind.
async fn refuses_clients(lab: &Lab, node: u64) {
    let address = lab.address(node);
    readiness_says(&address, 503, "fallen behind");
    assert_eq!(http(&address, "GET /livez", &[], "").0, 200);
    let channel = connect(&address);
    let methods = client_methods();
    let for_data =
        methods.iter().filter(|it| !matches!(it.parent_service().name(), "Maintenance" | "Cluster"));
    let for_data = for_data.filter(|it| it.name() != KEEP_ALIVE);
    join_all(for_data.map(async |method| {
        let error = call(&channel, method, json!({})).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable, "{}: {error}", method.name());
    }))
    .await;
    if is_installed("etcdctl", "etcd-client") {
        let endpoints = format!("--endpoints={address},{}", lab.address(node % 4 + 1));
        for _ in 0..8 {
            let put = Command::new("etcdctl")
                .args([&endpoints, "--command-timeout=60s", "put", "a", "b"])
                .output()
                .unwrap();
            assert!(put.status.success(), "{put:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_leave_a_raft_node_whose_disk_is_full() {
    let lab = healthy_cluster("raft");
    let (full, other) = leader_and_follower(&lab);
    let calls = open_endless_calls(&lab.address(full));
    let key = KeyRange::prefix("key".into());
    let gateway = Gateway::start(&lab, &[]);
    let through_gateway = NodeClient::new(&gateway.address, None, TIMEOUT).unwrap();
    let mut gateway_watch =
        through_gateway.watch(&WatchRequest { keys: key.clone(), ..Default::default() }).await.unwrap();
    let client = Client::connect(&[lab.address(full), lab.address(other)], Options::default()).await.unwrap();
    let mut own_watch = client.watch(&key, 1);

    run(&lab, &format!("disk {full} --full"));
    let filler = json!({"key": bytes("filler"), "value": bytes("x".repeat(500_000))}).to_string();
    eventually("the disk is full", || {
        let (code, answer) = http(&lab.address(full), "POST /v3/kv/put", &[], &filler);
        assert!(matches!(code, 200 | 503), "{code}: {answer}");
        answer.contains("disk is full").then_some(())
    });
    lab.put("key", "new");
    end_as_unavailable(calls.others).await;
    refuses_clients(&lab, full).await;
    renews_the_lease(&lab.address(full));
    let both_see_the_put = async {
        while own_watch.next().await.unwrap().changes.is_empty() {}
        while gateway_watch.next().await.unwrap().changes.is_empty() {}
    };
    timeout(TIMEOUT, both_see_the_put).await.unwrap();
    run(&lab, "heal");
    readiness_says(&lab.address(full), 200, "ok");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_leave_a_pbft_replica_whose_disk_has_stalled() {
    let lab = healthy_cluster("pbft");
    let (_, node) = leader_and_follower(&lab);
    let calls = open_endless_calls(&lab.address(node));
    run(&lab, &format!("disk {node} --stall"));
    lab.put("key", "new");
    end_as_unavailable(calls.others).await;
    readiness_says(&lab.address(node), 503, "its disk has stalled");
    renews_the_lease(&lab.address(node));
}

#[test]
fn a_raft_follower_whose_disk_has_stalled_renews_leases_with_the_rights_of_its_caller() {
    let lab = healthy_cluster("raft");
    let (leader, follower) = leader_and_follower(&lab);
    let leader = lab.address(leader);
    let address = lab.address(follower);
    post(&leader, "lease/grant", &json!({"ID": 1, "TTL": 600}));
    post(&leader, "kv/put", &json!({"key": bytes("key"), "lease": 1}));
    for name in ["root", "nobody"] {
        post(&leader, "auth/user/add", &json!({"name": name, "password": "secret"}));
    }
    post(&leader, "auth/user/grant", &json!({"user": "root", "role": "root"}));
    post(&leader, "auth/enable", &json!({}));
    let [root, nobody] = ["root", "nobody"].map(|name| {
        let login = post(&address, "auth/authenticate", &json!({"name": name, "password": "secret"}));
        format!("Authorization: {}", login["token"].as_str().unwrap())
    });
    run(&lab, &format!("disk {follower} --stall"));
    let renew = |login: &str| http(&address, "POST /v3/lease/keepalive", &[login], r#"{"ID": 1}"#).1;
    for _ in 0..3 {
        eventually("the lease is renewed", || renew(&root).contains(r#""TTL":"600""#).then_some(()));
    }
    eventually("the other user is refused", || renew(&nobody).contains("permission denied").then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pbft_replica_that_is_alone_in_a_view_change_is_not_ready() {
    let lab = healthy_cluster("pbft");
    let (_, node) = leader_and_follower(&lab);
    let address = lab.address(node);
    let calls = open_endless_calls(&address);
    // The primary never gets the replica's request, and nobody learns of its view change.
    run(&lab, &format!("link set {node} all --cut --kinds Request,ViewChange"));
    http(&address, "POST /v3/kv/put", &[], &json!({"key": bytes("key")}).to_string());
    readiness_says(&address, 503, "it has no leader");
    all_end_as_unavailable(calls).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_shares_its_health_checks_and_ends_calls_without_a_cluster() {
    let lab = healthy_cluster("pbft");
    let gateway = Gateway::start(&lab, &["--timeout", "3s"]);
    readiness_says(&gateway.address, 200, "ok");
    let slots = || metric(&lab.address(1), "etcd_server_proposals_committed_total");
    let began = Instant::now();
    let before = slots();
    for path in ["/health", "/readyz", "/metrics"].repeat(30) {
        http(&gateway.address, &format!("GET {path}"), &[], "");
    }
    let ordered = (slots() - before) as u64;
    // The replicas of a new cluster also order some votes of their own.
    assert!(ordered <= began.elapsed().as_secs() + 12, "{ordered} slots in {:?}", began.elapsed());

    let calls = open_endless_calls(&gateway.address);
    run(&lab, "kill all");
    all_end_as_unavailable(calls).await;
    readiness_says(&gateway.address, 503, "linearizable_read failed");
}

#[test]
fn the_status_of_a_gateway_needs_a_quorum_and_has_no_term_or_index() {
    let lab = healthy_cluster("pbft");
    let gateway = Gateway::start(&lab, &[]);
    let ask = || post(&gateway.address, "maintenance/status", &json!({}));
    post(&gateway.address, "kv/put", &json!({"key": "aw=="}));
    let status =
        eventually("the status names a leader", || Some(ask()).filter(|it| it["leader"].is_string()));
    // The JSON leaves out each field that is zero.
    for field in ["/header/raft_term", "/raftTerm", "/raftIndex", "/raftAppliedIndex"] {
        assert_eq!(status.pointer(field), None, "{field}");
    }
    run(&lab, "kill 3");
    run(&lab, "kill 4");
    eventually("the status names no leader", || ask()["leader"].is_null().then_some(()));
}

#[test]
fn a_restarted_follower_knows_how_long_a_lease_lasts() {
    const TTL: Duration = Duration::from_mins(10);
    for protocol in ["raft", "pbft"] {
        let lab = healthy_cluster(protocol);
        let (leader, follower) = leader_and_follower(&lab);
        let seconds_left = |node| -> u64 {
            post(&lab.address(node), "lease/timetolive", &json!({"ID": 1}))["TTL"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap()
        };
        post(&lab.address(leader), "lease/grant", &json!({"ID": 1, "TTL": TTL.as_secs()}));
        eventually("the lease has aged", || (seconds_left(leader) <= TTL.as_secs() - 5).then_some(()));
        run(&lab, &format!("cluster restart {follower}"));
        let at_leader = seconds_left(leader);
        let at_follower = seconds_left(follower);
        assert!(at_follower <= at_leader + 1, "{protocol}: {at_follower} s instead of {at_leader} s");
    }
}
