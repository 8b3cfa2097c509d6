//! Measures the write path of a durable three-node cluster on loopback: throughput, latency, and the number of fsyncs
//! per acknowledged write on each node, from the nodes' own counters.
//!
//! ```text
//! cargo bench --profile dist --bench write_path [-- SECONDS]
//! ```
//!
//! One fsync serves all waiting writes, so more writers mean fewer fsyncs per write. The limits per write and node are
//! 1.1 fsyncs with 1 writer, 0.2 with 64, and 0.06 with 256 or more. The command fails if a limit is exceeded.

#![expect(clippy::print_stdout, reason = "the output of a benchmark is its result")]
#![expect(clippy::disallowed_methods, reason = "a benchmark measures time")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use consensusctl_kv::{Command, Op, Payload, PutRequest};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_node::NodeConfig;
use consensusctl_protocols::raft;
use consensusctl_server as api;
use consensusctl_server::{Handle, Node};
use hdrhistogram::Histogram;
use tokio::net::TcpListener;

const NODES: u64 = 3;
const VALUE_BYTES: usize = 256;
/// Numbers of writers, each with the most fsyncs that a write may cost a node.
const LIMITS: [(usize, f64); 4] = [(1, 1.1), (64, 0.2), (256, 0.06), (1024, 0.06)];

struct Cluster {
    nodes: Vec<Node>,
    _dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::Builder::new().prefix("bench-").tempdir_in("target").expect("target exists");
        let mut listeners = Vec::new();
        for _ in 0..NODES {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.expect("a free port"));
        }
        let addresses: Vec<_> =
            listeners.iter().map(|listener| listener.local_addr().expect("bound").to_string()).collect();
        let configs = NodeConfig::bootstrap::<consensusctl_raft::Raft>(&addresses, dir.path())
            .expect("valid addresses");
        let mut nodes = Vec::new();
        for (config, listener) in configs.into_iter().zip(listeners) {
            let node =
                (raft().start)(config, consensusctl_server::StoreLimits::default()).expect("the node starts");
            tokio::spawn(api::serve(&node, ClientPolicy::default(), listener, std::future::pending()));
            nodes.push(node);
        }
        Self { nodes, _dir: dir }
    }

    /// Waits until the cluster executes a write, and returns its leader.
    async fn leader(&self) -> Handle {
        loop {
            for node in &self.nodes {
                let handle = node.handle.clone();
                let leads = handle
                    .status(false)
                    .await
                    .is_ok_and(|status| status.replica.leader == Some(handle.id().0));
                if leads && handle.execute(&put(0, 0)).await.is_ok() {
                    return handle;
                }
            }
        }
    }

    async fn fsyncs(&self) -> Vec<u64> {
        let mut counts = Vec::new();
        for node in &self.nodes {
            counts.push(node.handle.status(false).await.expect("the node runs").counters.fsyncs);
        }
        counts
    }
}

fn put(writer: usize, number: u64) -> Payload {
    let key = format!("key-{writer}-{}", number % 1000).into();
    let put = PutRequest { key, value: vec![b'v'; VALUE_BYTES].into(), ..PutRequest::default() };
    Command { session: None, op: Op::Put(put) }.into()
}

/// A histogram for microseconds, up to a minute.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("valid bounds and precision")
}

async fn write(handle: Handle, writer: usize, until: Instant) -> Histogram<u64> {
    let mut latencies = histogram();
    for number in 0.. {
        let start = Instant::now();
        if start >= until {
            break;
        }
        let answer = handle.execute(&put(writer, number)).await.expect("the cluster serves");
        answer.reply.expect("a put is never refused");
        latencies.saturating_record(start.elapsed().as_micros() as u64);
    }
    latencies
}

async fn measure(cluster: &Cluster, writers: usize, seconds: u64, limit: f64) -> bool {
    let leader = cluster.leader().await;
    let before = cluster.fsyncs().await;
    let start = Instant::now();
    let until = start + Duration::from_secs(seconds);
    let tasks: Vec<_> =
        (0..writers).map(|writer| tokio::spawn(write(leader.clone(), writer, until))).collect();
    let mut latencies = histogram();
    for task in tasks {
        latencies.add(task.await.expect("the writer ran")).expect("equal histograms");
    }
    let took = start.elapsed().as_secs_f64();
    let after = cluster.fsyncs().await;
    let count = latencies.len() as f64;
    let worst =
        before.iter().zip(&after).map(|(before, after)| (after - before) as f64 / count).fold(0.0, f64::max);
    let verdict = if worst <= limit { "ok" } else { "EXCEEDED" };
    println!(
        "{writers:>7}  {:>9.0}  {:>8.2}  {:>8.2}  {:>8.2}  {worst:>17.3}  {limit:>5}  {verdict}",
        count / took,
        latencies.value_at_quantile(0.5) as f64 / 1000.0,
        latencies.value_at_quantile(0.99) as f64 / 1000.0,
        latencies.max() as f64 / 1000.0,
    );
    worst <= limit
}

#[tokio::main]
async fn main() -> ExitCode {
    let seconds = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(3);
    println!(
        "{NODES} nodes, {VALUE_BYTES}-byte values, {seconds} s each; fsyncs per write on the node with the most"
    );
    println!("writers   writes/s    p50 ms    p99 ms    max ms  fsyncs/write/node  limit");
    let cluster = Cluster::start().await;
    let mut passed = true;
    for (writers, limit) in LIMITS {
        passed &= measure(&cluster, writers, seconds, limit).await;
    }
    for node in cluster.nodes {
        node.replica.stop().await;
    }
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
