//! `kv` and the library's client under BFT: their answers, whom they trust, and their errors.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use consensusctl_client::{Client, Consistency, Options};
use consensusctl_cluster::{Connector, StateDir};
use consensusctl_core::NodeId;
use consensusctl_core::machine::MAX_INCARNATIONS;
use consensusctl_kv::{PutRequest, RangeRequest, TxnOp, TxnRequest};
use futures_util::future::try_join_all;

use crate::support::{CommandOutput, Lab, Mode, TIMEOUT};

/// A running cluster of four replicas, with more options for `cluster up`.
fn four(more: &[&str]) -> Lab {
    let lab = Lab::new(4, Mode::InProcess);
    lab.start_with(&[&["--protocol", "pbft"], more].concat()).ok();
    lab
}

fn cluster_file(lab: &Lab, name: &str) -> String {
    let path: PathBuf = lab.state_dir().join(&lab.name).join(name);
    path.to_string_lossy().into_owned()
}

#[test]
fn kv_returns_the_answers_of_honest_replicas() {
    let lab = four(&["--malicious", "4=wrong-digest"]);
    lab.put("colour", "green");
    assert_eq!(lab.get("colour"), "green");
    lab.put("colour", "blue");
    let all = lab.run(&["kv", "get", "--prefix", "", "--output", "json"]).ok().json();
    assert_eq!(all["kvs"][0]["value"], "blue");
    assert_eq!(all["kvs"][0]["version"], 2, "{all:#}");
    assert_eq!(lab.run(&["kv", "del", "colour"]).ok().stdout, "1\n");
    lab.run(&["kv", "get", "colour"]).fails(1, "error: key not found: \"colour\"");
    lab.run(&["kv", "get", "colour", "--revision", "99"]).fails(
        1,
        "error: the replicas refused: etcdserver: mvcc: required revision is a future revision\n\
             hint: the store has not reached this revision yet",
    );
}

#[test]
fn kv_acts_as_the_client_whose_key_it_has() {
    let lab = four(&[]);
    lab.put("a", "1");
    let config = cluster_file(&lab, "cluster.toml");
    let client = cluster_file(&lab, "keys/client-1001.key");
    let named = ["kv", "get", "a", "--config", &config, "--key", &client];
    assert_eq!(lab.run(&named).ok().stdout, "1\n");
    let node = cluster_file(&lab, "keys/node-1.key");
    let not_a_client = format!(
        "error: {node} holds the private key of node 1, not of a client\n\
         hint: replicas accept requests only from clients that have a [[client]] section in the configuration"
    );
    lab.run(&["kv", "get", "a", "--config", &config, "--key", &node]).fails(2, &not_a_client);
    lab.run(&["kv", "get", "a", "--config", &config]).fails(
        2,
        "error: pbft clients sign their requests, but there is no private key\n\
         hint: name its file with --key FILE or `key_file` in a [[client]] section",
    );

    // Without a key, each node is trusted, and `kv` prints a note about it.
    let endpoints = format!("127.0.0.1:{},127.0.0.1:{}", lab.ports[1], lab.ports[2]);
    let believed = lab.run(&["kv", "get", "a", "--endpoints", &endpoints]).ok();
    assert_eq!(believed.stdout, "1\n");
    assert_eq!(
        believed.stderr,
        "note: this is a BFT cluster, but --endpoints trusts any node that answers; use --config and --key to \
         accept only answers that enough nodes agree on\n"
    );
    let one = lab.run(&["kv", "get", "a", "--serializable"]).ok();
    assert_eq!(
        one.stderr,
        "note: a serializable read trusts a single replica, whose answer may be stale or false\n"
    );
}

#[test]
fn errors_say_how_many_replicas_are_missing() {
    let lab = four(&[]);
    lab.put("a", "1");
    let put = ["kv", "put", "a", "2", "--timeout", "2s"];
    lab.run(&["kill", "3", "4"]).ok();
    let why = [1, 2].map(|id| format!("node {id}: hears 2 of 4 replicas, itself included; a quorum is 3…"));
    lab.run(&put).fails(1, &lab.no_quorum(&why));
    lab.run(&["kill", "2"]).ok();
    let too_few = format!(
        "error: this client refused: 1 of 4 replicas could be reached, but 2 must agree on the answer\n{}",
        lab.quorum_hint()
    );
    lab.run(&put).fails(1, &too_few);
    lab.run(&["kill", "1"]).ok();
    let none = lab.unreachable().replace('…', "none of the 4 replicas answers");
    lab.run(&put).fails(5, &none);
}

#[test]
fn the_expensive_commands_of_a_client_are_all_executed_but_one_at_a_time() {
    const CALLS: u64 = 30;
    let lab = four(&[]);
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let connector = Connector::to_local(&dir).unwrap();
    let applied = || {
        let nodes = lab.status()["nodes"].as_array().unwrap().clone();
        nodes.iter().filter_map(|node| node["applied"].as_u64()).max().unwrap()
    };
    // A read of an old revision is expensive even in an empty store.
    let scan =
        RangeRequest { key: "a".into(), range_end: "z".into(), revision: 1, ..RangeRequest::default() };
    let txn = TxnRequest { success: vec![TxnOp::Range(scan); 8], ..TxnRequest::default() };
    let before = applied();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = connector.connect(Options { timeout: TIMEOUT, ..Options::default() }).await.unwrap();
        try_join_all((0..CALLS).map(|_| client.txn(txn.clone()))).await.unwrap();
    });
    // Replicas that let different requests in can fill a slot together.
    let slots = applied() - before;
    assert!(slots >= CALLS / 4, "{CALLS} transactions took {slots} slots");
}

#[test]
fn two_clients_with_one_key_do_not_disturb_each_other() {
    const EACH: usize = 20;
    let lab = four(&[]);
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let connector = Connector::to_local(&dir).unwrap();
    assert!(connector.counts_votes());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let options = Options { timeout: TIMEOUT, ..Options::default() };
        let one = connector.connect(options.clone()).await.unwrap();
        let other = connector.connect(options).await.unwrap();
        let (left, right) = tokio::join!(
            tokio::spawn(write(one.clone(), "left", EACH)),
            tokio::spawn(write(other, "right", EACH))
        );
        left.unwrap();
        right.unwrap();
        for key in ["left", "right"] {
            let range = RangeRequest { key: Bytes::from(key), ..RangeRequest::default() };
            let found = one.get(range.clone(), Consistency::Linearizable).await.unwrap();
            assert_eq!(
                found.kvs[0].version, EACH as i64,
                "{key} was not written once for each acknowledgement"
            );
            one.get(range, Consistency::Serializable).await.unwrap();
        }
    });
}

/// The library that changes a program's clock, if it is installed.
fn faketime() -> Option<String> {
    // Not the program `faketime`, which fails if an earlier one with the same process id was killed.
    let libraries =
        ["x86_64", "aarch64"].map(|cpu| format!("/usr/lib/{cpu}-linux-gnu/faketime/libfaketimeMT.so.1"));
    let found = libraries.into_iter().find(|library| Path::new(library).exists());
    crate::support::has_tool(found.is_some(), "libfaketime", "apt-get install faketime");
    found
}

/// Overfills the reply cache by running `kv put` many times with a clock that is a year ahead. Checks that the same
/// client can then still write with a correct clock.
#[test]
fn a_host_whose_clock_is_ahead_locks_no_other_out() {
    let Some(library) = faketime() else { return };
    let lab = four(&[]);
    for time in 0..=MAX_INCARNATIONS {
        let mut ahead = lab.command(&["kv", "put", "ahead", &time.to_string()]);
        ahead.env("LD_PRELOAD", &library).env("FAKETIME", "+1y").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        CommandOutput::from(ahead.output().unwrap()).ok();
    }
    for time in 0..3 {
        lab.put("now", &time.to_string());
    }
    assert_eq!(lab.get("now"), "2");
    let all = lab.run(&["kv", "get", "--prefix", "", "--output", "json"]).ok().json();
    let versions: Vec<_> = all["kvs"].as_array().unwrap().iter().map(|kv| kv["version"].clone()).collect();
    assert_eq!(versions, [MAX_INCARNATIONS + 1, 3], "each write was executed once: {all:#}");
}

/// Writes a key `times` times, with concurrent calls.
async fn write(client: Client, key: &'static str, times: usize) {
    let mut writing = tokio::task::JoinSet::new();
    for time in 0..times {
        let client = client.clone();
        let put = PutRequest { key: key.into(), value: format!("{time}").into(), ..PutRequest::default() };
        writing.spawn(async move { client.put(put).await });
    }
    while let Some(written) = writing.join_next().await {
        written.unwrap().unwrap();
    }
}

#[test]
fn a_client_follows_a_reconfiguration_in_a_new_incarnation_and_remembers_it() {
    let lab = four(&[]);
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let connector = Connector::to_local(&dir).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connect =
        || runtime.block_on(connector.connect(Options { timeout: TIMEOUT, ..Options::default() })).unwrap();
    let read = |client: &Client| runtime.block_on(client.revision()).unwrap();
    let client = connect();
    read(&client);
    for _ in 0..MAX_INCARNATIONS {
        read(&connect());
    }
    read(&client);
    lab.run(&["keys", "add", "1050"]).ok();
    read(&client);
    assert!(dir.key(NodeId(1001)).with_added_extension("checkpoint").exists());
}

#[test]
fn a_client_with_an_old_file_does_not_follow_a_cluster_that_tolerates_fewer_faults() {
    let lab = four(&[]);
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let old = dir.path().join("old.toml");
    let key = dir.key(NodeId(1002));
    std::fs::copy(dir.config(), &old).unwrap();
    lab.run(&["member", "remove", "4"]).ok();
    lab.put("a", "1");
    let as_client = ["--config", old.to_str().unwrap(), "--key", key.to_str().unwrap()];
    for command in [&["kv", "get", "a"][..], &["kv", "watch", "b", "--revision", "1"]] {
        let run = lab.run(&[command, &as_client].concat());
        assert!(run.code != 0 && run.stderr.contains("tolerates fewer faults than the 1 that"), "{run:#?}");
    }
    std::fs::remove_file(old).unwrap();
}
