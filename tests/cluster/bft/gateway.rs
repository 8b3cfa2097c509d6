//! `gateway`: serves etcd's API next to an application, so that it need not trust any single replica.

use bytes::Bytes;
use consensusctl_client::{Client, Consistency, Options};
use consensusctl_kv::{PutRequest, RangeRequest};
use serde_json::Value;

use crate::support::{CommandOutput, Gateway, Lab, Mode, TIMEOUT, eventually, signal};

/// An etcd client of a gateway, without retries.
async fn client_of(gateway: &Gateway) -> Client {
    let options = Options { timeout: TIMEOUT, attempt_timeout: TIMEOUT, sessions: false, ..Options::DEFAULT };
    Client::connect(&[&gateway.address], options).await.unwrap()
}

/// A lab with four PBFT replicas, started with more options for `cluster up`.
fn four(more: &[&str]) -> Lab {
    let lab = Lab::new(4, Mode::InProcess);
    lab.start_with(&[&["--protocol", "pbft"], more].concat()).ok();
    lab
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap()
}

fn put(key: &'static str, value: String) -> PutRequest {
    PutRequest { key: Bytes::from_static(key.as_bytes()), value: value.into(), ..PutRequest::default() }
}

/// Writes a key from many concurrent callers, `each` times per caller, and returns the key's version.
async fn write_concurrently(gateway: &Gateway, callers: usize, each: usize) -> i64 {
    let mut writing = Vec::new();
    let client = client_of(gateway).await;
    for caller in 0..callers {
        let client = client.clone();
        writing.push(tokio::spawn(async move {
            for time in 0..each {
                client.put(put("k", format!("{caller}.{time}"))).await.unwrap();
            }
        }));
    }
    for writing in writing {
        writing.await.unwrap();
    }
    let read = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    // A gateway does not serve serializable reads from a single replica.
    let old = client.get(read.clone(), Consistency::Serializable).await.unwrap();
    let new = client.get(read, Consistency::Linearizable).await.unwrap();
    assert_eq!(old, new);
    new.kvs[0].version
}

/// Tests attacks that affect the replies to clients, on a backup and on the first primary. The scenario `gateway`
/// tests all attacks.
#[test]
fn a_caller_gets_correct_answers_whichever_replica_lies() {
    let known = consensusctl_protocols::pbft().attacks.iter().map(|attack_kind| attack_kind.name);
    let known: Vec<&str> = known.collect();
    for liar in ["1=equivocate", "1=silent", "4=wrong-digest", "2=wrong-reply"] {
        if !known.contains(&liar.split_once('=').unwrap().1) {
            continue;
        }
        let lab = four(&["--malicious", liar]);
        let gateway = Gateway::start(&lab, &[]);
        assert_eq!(gateway.announced["votes"], 2);
        assert_eq!(runtime().block_on(write_concurrently(&gateway, 10, 5)), 50, "{liar}");
        assert_eq!(lab.run(&["kv", "get", "k", "--endpoints", &gateway.address]).ok().stderr, "");
    }
}

#[test]
fn each_write_of_many_callers_is_executed_once_while_replicas_die() {
    let lab = four(&[]);
    let gateway = Gateway::start(&lab, &[]);
    let version = runtime().block_on(async {
        let killing = async {
            for id in ["1", "2"] {
                tokio::task::block_in_place(|| lab.run(&["kill", id]).ok());
                tokio::task::block_in_place(|| lab.run(&["cluster", "restart", id]).ok());
            }
        };
        let (version, ()) = tokio::join!(write_concurrently(&gateway, 40, 20), killing);
        version
    });
    assert_eq!(version, 800);
}

#[test]
fn a_gateway_starts_before_the_cluster_and_serves_once_the_cluster_does() {
    let lab = four(&[]);
    lab.put("a", "1");
    lab.run(&["cluster", "down"]).ok();
    let gateway = Gateway::start(&lab, &["--timeout", "500ms"]);
    let early = lab.run(&["kv", "get", "a", "--endpoints", &gateway.address, "--timeout", "2s"]);
    assert!([1, 5].contains(&early.code), "{early:#?}");
    lab.start_with(&["--protocol", "pbft"]).ok();
    let read = || lab.run(&["kv", "get", "a", "--endpoints", &gateway.address]);
    let value = eventually("the gateway serves", || Some(read()).filter(|output| output.code == 0));
    assert_eq!(value.stdout, "1\n");
    assert_eq!(gateway.end("TERM"), 0);
}

#[test]
fn each_gateway_has_its_own_key_and_address() {
    let lab = four(&[]);
    let gateways: Vec<Gateway> = (0..4).map(|_| Gateway::start(&lab, &[])).collect();
    let clients: Vec<u64> =
        gateways.iter().map(|gateway| gateway.announced["client"].as_u64().unwrap()).collect();
    assert_eq!(clients, [1002, 1003, 1004, 1005]);
    let refused = |args: &[&str], error: &str| {
        lab.run(&[&["gateway", "--listen", "127.0.0.1:0"], args].concat()).fails(1, error);
    };
    refused(
        &[],
        "error: all client keys are in use by other gateways on this machine: client 1002, client 1003, client 1004, \
         client 1005\n\
         hint: stop one of them, or name the key of another client with --key FILE",
    );
    let key = |id: &str| lab.state_dir().join(&lab.name).join("keys").join(id).to_string_lossy().into_owned();
    let used = key("client-1003.key");
    let error = format!(
        "error: another gateway on this machine uses {used}\nhint: each gateway needs its own client key; \
         if that one is stopping, try again in a few seconds"
    );
    refused(&["--key", &used], &error);
    // The error names the process that uses the address.
    let taken = ["gateway", "--listen", &gateways[0].address, "--key", &key("client-1001.key")];
    let in_use = format!(
        "error: the gateway: {} is in use by consensusctl (pid {})\n\
         hint: stop that process, or choose another port with --listen ADDRESS",
        gateways[0].address, gateways[0].announced["pid"]
    );
    lab.run(&taken).fails(1, &in_use);
    // All gateways read what one has written, and a key is free again once its gateway has ended.
    let through = |gateway: &Gateway, args: &[&str]| -> CommandOutput {
        lab.run(&[args, &["--endpoints", &gateway.address]].concat()).ok()
    };
    through(&gateways[3], &["kv", "put", "a", "1"]);
    let mut gateways = gateways.into_iter();
    assert_eq!(gateways.next().unwrap().end("INT"), 0);
    let again = Gateway::start(&lab, &[]);
    assert_eq!(again.announced["client"], 1002);
    assert_eq!(through(&again, &["kv", "get", "a"]).stdout, "1\n");
}

#[test]
fn invalid_options_are_refused_with_a_hint() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    let state = lab.state_dir();
    let state = state.display();
    let none = format!(
        "error: no cluster is running (looked in {state})\n\
         hint: start one with: consensusctl cluster up --state-dir {state}"
    );
    lab.run(&["gateway"]).fails(5, &none);
    lab.start().ok();
    for address in ["2379", "127.0.0.1:x", ":2379", "127.0.0.1"] {
        let invalid = format!(
            "error: invalid value '{address}' for '--listen <ADDRESS>': write it as host:port, for example \
             127.0.0.1:2379"
        );
        lab.run(&["gateway", "--listen", address]).fails(2, &invalid);
    }
    lab.run(&["gateway", "--listen", "192.0.2.1:2379"]).fails(
        1,
        "error: the gateway: 192.0.2.1:2379 is not an address of this machine\n\
         hint: choose another address with --listen ADDRESS",
    );
    let unknown = format!("error: there is no cluster nowhere in {state}\nhint: existing clusters: lab");
    lab.run(&["gateway", "--cluster", "nowhere"]).fails(5, &unknown);
    let file = |name: &str| lab.state_dir().join(&lab.name).join(name).to_string_lossy().into_owned();
    let private = file("keys/node-1.key");
    let absent = file("keys/client-9.key");
    let not_a_client = format!(
        "error: {private} holds the private key of node 1, not of a client\n\
         hint: replicas accept requests only from clients that have a [[client]] section in the configuration"
    );
    lab.run(&["gateway", "--key", &private]).fails(2, &not_a_client);
    let unreadable =
        format!("error: key file {absent}: cannot be read: No such file or directory (os error 2)");
    lab.run(&["gateway", "--key", &absent]).fails(1, &unreadable);
    // This configuration names no key files.
    lab.run(&["gateway", "--config", &file("cluster.toml")]).fails(
        2,
        "error: a gateway needs the key of a client, but the only one is that of client 1001, which `kv` uses\n\
         hint: name a key file with --key FILE, or with `key_file` in a [[client]] section; docs/how-to/gateway.md \
         shows how to add a client",
    );
}

#[test]
fn on_raft_a_gateway_finds_the_leader_and_executes_each_write_once() {
    let lab = Lab::up(3, Mode::InProcess);
    let gateway = Gateway::start(&lab, &[]);
    assert_eq!((&gateway.announced["votes"], &gateway.announced["client"]), (&1.into(), &Value::Null));
    let version = runtime().block_on(async {
        let killing = async {
            tokio::task::block_in_place(|| lab.run(&["kill", "leader"]).ok());
            tokio::task::block_in_place(|| lab.run(&["cluster", "restart"]).ok());
        };
        let (version, ()) = tokio::join!(write_concurrently(&gateway, 20, 20), killing);
        version
    });
    assert_eq!(version, 400);
    let endpoints = format!("127.0.0.1:{},127.0.0.1:{}", lab.ports[0], lab.ports[1]);
    let other = Gateway::start(&lab, &["--endpoints", &endpoints]);
    assert!(lab.run(&["kv", "get", "k", "--endpoints", &other.address]).ok().stdout.contains('.'));
    let endless = lab.run(&["gateway", "--endpoints", &endpoints, "--key", "x"]);
    endless.fails(
        2,
        "error: --key needs the public keys of the cluster\nhint: name its configuration with --config …",
    );
}

#[test]
fn a_stopped_gateway_finishes_calls_in_progress_first() {
    let lab = four(&[]);
    let gateway = Gateway::start(&lab, &["--timeout", "60s"]);
    // From now on, neither the gateway nor a replica that has just started has a read of its own waiting.
    for address in (1..=4).map(|id| lab.address(id)).chain([gateway.address.clone()]) {
        lab.run(&["kv", "put", "a", "1", "--endpoints", &address]).ok();
    }
    lab.run(&["kill", "3", "4"]).ok();
    let last = || lab.status()["nodes"][0]["last"].as_u64();
    let before = last();
    runtime().block_on(async {
        let client = client_of(&gateway).await;
        let writing = tokio::spawn(async move { client.put(put("a", "2".to_owned())).await });
        tokio::task::block_in_place(|| {
            eventually("the primary has the write", || (last() > before).then_some(()));
            signal(gateway.pid(), "TERM");
            lab.run(&["cluster", "restart", "3,4"]).ok();
        });
        writing.await.unwrap().unwrap();
    });
    assert_eq!(gateway.end("TERM"), 0);
    assert_eq!(lab.get("a"), "2");
}

#[test]
fn a_range_is_not_sent_in_replies_even_while_replicas_are_stopped() {
    const VALUE_BYTES: usize = 1 << 20;
    let lab = four(&[]);
    let gateway = Gateway::start(&lab, &[]);
    let runtime = runtime();
    let client = runtime.block_on(client_of(&gateway));
    runtime.block_on(client.put(put("k", "v".repeat(VALUE_BYTES)))).unwrap();
    let sent = || {
        let status = lab.status();
        status["nodes"][0]["counters"]["bytes_sent"].as_u64().unwrap()
    };
    let before = sent();
    for stopped in ["2", "3", "4"] {
        lab.run(&["pause", stopped]).ok();
        for _ in 0..10 {
            let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
            let range = runtime.block_on(client.get(all, Consistency::Linearizable)).unwrap();
            assert_eq!((range.revision, range.kvs[0].value.len()), (2, VALUE_BYTES));
        }
        lab.run(&["resume", stopped]).ok();
    }
    // On a slow machine, a few of the thirty may be ordered.
    assert!(sent() - before < 15 * VALUE_BYTES as u64);
}
