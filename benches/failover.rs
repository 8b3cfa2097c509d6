//! Measures how long a cluster of processes is unavailable after its leader is killed.
//!
//! ```text
//! cargo bench --profile dist --bench failover [-- ROUNDS]
//! ```
//!
//! A client writes continuously, one write at a time. Each round kills the leader with SIGKILL and measures the longest
//! gap between two acknowledged writes. With the default timeouts, the median must be under 1.0 s and the worst case
//! under 2.5 s. As many rounds use SIGTERM, whose median must be under a quarter of the election timeout.
//! At the end all nodes are killed together and every acknowledged write is read back. The command fails
//! if a limit is missed or a write is lost.

#![expect(clippy::print_stdout, reason = "the output of a benchmark is its result")]
#![expect(clippy::disallowed_methods, reason = "a benchmark measures time")]

mod lab;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use consensusctl_client::{Client, Consistency};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Condition, KillSignal, Target};
use consensusctl_kv::{PutRequest, RangeRequest};
use consensusctl_protocols::raft;

use self::lab::{Failure, Lab, TIMEOUT};

const NODES: u64 = 5;
const MEDIAN_LIMIT: Duration = Duration::from_secs(1);
const WORST_LIMIT: Duration = Duration::from_millis(2500);

/// Writes until `stop` is set. Returns the time at which each write was acknowledged.
async fn write(
    client: Client,
    signal: KillSignal,
    stop: Arc<AtomicBool>,
) -> Result<Vec<Instant>, consensusctl_client::Error> {
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let key = format!("key-{signal:?}-{:08}", acknowledged.len());
        client.put(PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() }).await?;
        acknowledged.push(Instant::now());
    }
    Ok(acknowledged)
}

async fn run_rounds(
    lab: &mut Lab,
    count: usize,
    signal: KillSignal,
) -> Result<(Vec<Duration>, usize), Failure> {
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write(lab.client().await?, signal, stop.clone()));
    let mut kills = Vec::new();
    for _ in 0..count {
        lab.cluster.wait(&[Condition::Leader], TIMEOUT).await?;
        kills.push(Instant::now());
        let leader = lab.cluster.resolve(&[Target::Leader]).await?;
        lab.cluster.kill(leader, signal).await?;
        lab.cluster.wait(&[Condition::Leader], TIMEOUT).await?;
        lab.restart().await?;
    }
    kills.push(Instant::now());
    stop.store(true, Ordering::Relaxed);
    let acknowledged = writer.await??;
    let gap = |window: &[Instant]| {
        let inside = acknowledged.windows(2).filter(|pair| pair[1] >= window[0] && pair[0] < window[1]);
        inside.map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    };
    Ok((kills.windows(2).map(gap).collect(), acknowledged.len()))
}

async fn count_lost(lab: &mut Lab, written: usize) -> Result<usize, Failure> {
    lab.kill(Target::All).await?;
    lab.restart().await?;
    let range =
        RangeRequest { key: "key-".into(), range_end: "key.".into(), count_only: true, ..Default::default() };
    let found = lab.client().await?.get(range, Consistency::Linearizable).await?;
    Ok(written.saturating_sub(found.count as usize))
}

async fn run(count: usize) -> Result<bool, Failure> {
    let mut lab = Lab::start(ClusterConfig::defaults(raft()), NODES).await?;
    let (mut handovers, before) = run_rounds(&mut lab, count, KillSignal::Term).await?;
    let (mut gaps, after) = run_rounds(&mut lab, count, KillSignal::Kill).await?;
    handovers.sort();
    let handover = handovers[handovers.len() / 2];
    let written = before + after;
    let limit = (raft().leader_timeout)(&(raft().default_options)()) / 4;
    gaps.sort();
    let median = gaps[gaps.len() / 2];
    let worst = gaps[gaps.len() - 1];
    let lost = count_lost(&mut lab, written).await?;
    lab.cluster.down().await?;
    println!("{NODES} nodes, leader killed {count} times during {written} acknowledged writes");
    println!("longest gap between two acknowledged writes in each round, sorted: {gaps:.2?}");
    println!("median {median:.2?} (limit {MEDIAN_LIMIT:.1?}), worst {worst:.2?} (limit {WORST_LIMIT:.1?})");
    println!("with SIGTERM: {handovers:.2?}; median {handover:.2?} (limit {limit:.1?})");
    println!("all nodes killed together: {lost} of {written} acknowledged writes lost");
    Ok(median < MEDIAN_LIMIT && worst < WORST_LIMIT && handover < limit && lost == 0)
}

#[tokio::main]
async fn main() -> ExitCode {
    let count = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(10);
    match run(count).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("benchmark failed: {error}");
            ExitCode::FAILURE
        }
    }
}
