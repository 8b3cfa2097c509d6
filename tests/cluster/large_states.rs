//! Large states: a node comes back after one key has got a history that is larger than any message, and returns memory.

use bytes::Bytes;
use consensusctl_client::Options;
use consensusctl_cluster::{Connector, StateDir};
use consensusctl_kv::{PutRequest, TxnOp, TxnRequest};
use consensusctl_net::transport::MAX_MESSAGE_BYTES;

use crate::support::{Lab, Mode, TIMEOUT, eventually, http};

const PUTS: usize = 52;
const VALUE_BYTES: usize = 1_400_000;

/// Kills node 3, writes one key many times, and restarts node 3.
fn restart_a_node_after_a_key_got_a_long_history(protocol: &'static str, nodes: usize, options: &str) {
    const { assert!(PUTS * VALUE_BYTES > MAX_MESSAGE_BYTES) };
    let lab = Lab::of(protocol, nodes, Mode::Processes);
    lab.write_config(options);
    lab.start().ok();
    lab.put("small", "1");
    lab.run(&["kill", "3"]).ok();
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let connector = Connector::to_local(&dir).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = connector.connect(Options { timeout: TIMEOUT, ..Options::default() }).await.unwrap();
        for number in 0..PUTS {
            let value = Bytes::from(vec![b'a' + (number % 26) as u8; VALUE_BYTES]);
            client.put(PutRequest { key: "k".into(), value, ..PutRequest::default() }).await.unwrap();
        }
        client.close().await;
    });
    lab.run(&["cluster", "restart", "3"]).ok();
    lab.wait_until("converged");
    let received = |text: &str| text.contains("received the snapshot") && !text.contains(": 2 pieces");
    eventually("node 3 has received the state in pieces", || {
        received(&lab.run(&["logs", "3"]).ok().stdout).then_some(())
    });
}

#[test]
fn raft_sends_a_state_that_is_larger_than_a_message() {
    restart_a_node_after_a_key_got_a_long_history("raft", 3, "");
}

#[test]
fn pbft_sends_a_state_that_is_larger_than_a_message() {
    let often = "[pbft]\ncheckpoint_interval = 8\nwindow = 16\n";
    restart_a_node_after_a_key_got_a_long_history("pbft", 4, often);
}

#[test]
fn an_idle_node_returns_the_memory_of_what_was_compacted() {
    let lab = Lab::of("raft", 1, Mode::Processes);
    lab.start().ok();
    let metric = |name: &str| -> f64 {
        let (_, metrics) = http(&lab.address(1), "GET /metrics", &[], "");
        metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    };
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let connector = Connector::to_local(&dir).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = connector.connect(Options { timeout: TIMEOUT, ..Options::default() }).await.unwrap();
        let value = Bytes::from(vec![b'v'; 4096]);
        for first in (0..30_000).step_by(100) {
            let put = |key| PutRequest {
                key: format!("k{key}").into(),
                value: value.clone(),
                ..PutRequest::default()
            };
            let success = (first..first + 100).map(put).map(TxnOp::Put).collect();
            client.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
        }
        client.close().await;
    });
    let stored = metric("etcd_mvcc_db_total_size_in_bytes");
    let full = metric("process_resident_memory_bytes");
    lab.run(&["kv", "del", "--prefix", "k"]).ok();
    lab.run(&["kv", "compact"]).ok();
    eventually("the memory is returned", || {
        #[expect(clippy::disallowed_methods, reason = "without a pause, the node would not be idle")]
        std::thread::sleep(std::time::Duration::from_millis(250));
        (metric("process_resident_memory_bytes") < full - stored * 0.6).then_some(())
    });
}
