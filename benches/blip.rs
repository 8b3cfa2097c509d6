//! Measures how long a PBFT cluster of processes is slower than before, after its primary was paused for a second.
//!
//! ```text
//! cargo bench --profile dist --bench blip [-- ROUNDS]
//! ```
//!
//! Some callers write continuously. The cluster has recovered when the median latency of their writes, in each tenth of
//! a second, is at most twice that before the pause, for a second. The command fails if this takes a second or longer
//! in the median of the rounds.

#![expect(clippy::print_stdout, reason = "the output of a benchmark is its result")]
#![expect(clippy::disallowed_methods, reason = "a benchmark measures time")]

#[expect(dead_code, reason = "no node is killed")]
mod lab;

use std::cell::Cell;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use consensusctl_client::Client;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Condition, Target};
use consensusctl_kv::PutRequest;
use consensusctl_protocols::pbft;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use self::lab::{Failure, Lab, TIMEOUT};

const NODES: u64 = 4;
const CALLERS: usize = 16;
const SECOND: Duration = Duration::from_secs(1);
const WINDOW: Duration = Duration::from_millis(100);
/// The number of windows in a second, for which the latency must stay low.
const CALM_WINDOWS: usize = 10;
/// The number of windows that are observed after the pause.
const WINDOWS: u32 = 40;

/// When a write was acknowledged, and how long it took.
type Write = (Instant, Duration);

async fn write(client: &Client, is_over: &Cell<bool>) -> Result<Vec<Write>, Failure> {
    let mut writes = Vec::new();
    while !is_over.get() {
        let began = Instant::now();
        client.put(PutRequest { key: "key".into(), value: "v".into(), ..PutRequest::default() }).await?;
        writes.push((Instant::now(), began.elapsed()));
    }
    Ok(writes)
}

/// The median latency of the writes that were acknowledged during this time, if there were any.
fn latency(writes: &[Write], during: &Range<Instant>) -> Option<Duration> {
    let mut latencies: Vec<_> =
        writes.iter().filter(|(at, _)| during.contains(at)).map(|(_, took)| *took).collect();
    latencies.sort();
    latencies.get(latencies.len() / 2).copied()
}

/// How long the cluster takes to recover from one pause; [`Duration::MAX`] if it does not while it is observed.
async fn run_round(lab: &mut Lab, client: &Client) -> Result<Duration, Failure> {
    lab.cluster.wait(&[Condition::Ready], TIMEOUT).await?;
    let primary = lab.cluster.resolve(&[Target::Leader]).await?;
    let is_over = Cell::new(false);
    let writing = try_join_all((0..CALLERS).map(|_| write(client, &is_over)));
    let pausing = async {
        let began = Instant::now();
        sleep(SECOND).await;
        let before = began..Instant::now();
        lab.cluster.pause(primary.clone()).await?;
        sleep(SECOND).await;
        let resumed = Instant::now();
        lab.cluster.resume(primary).await?;
        sleep(WINDOW * WINDOWS).await;
        is_over.set(true);
        Ok((before, resumed))
    };
    let (writes, (before, resumed)) = tokio::try_join!(writing, pausing)?;
    let writes = writes.concat();
    let usual = latency(&writes, &before).ok_or("no write was acknowledged before the pause")?;
    let windows = (0..WINDOWS).map(|number| resumed + WINDOW * number..resumed + WINDOW * (number + 1));
    let calm: Vec<_> =
        windows.map(|window| latency(&writes, &window).is_some_and(|median| median <= usual * 2)).collect();
    let first = calm.windows(CALM_WINDOWS).position(|second| second.iter().all(|is_calm| *is_calm));
    Ok(first.map_or(Duration::MAX, |number| WINDOW * number as u32))
}

async fn run(rounds: usize) -> Result<bool, Failure> {
    let mut lab = Lab::start(ClusterConfig::defaults(pbft()), NODES).await?;
    let client = lab.client().await?;
    let mut times = Vec::new();
    for _ in 0..rounds {
        times.push(run_round(&mut lab, &client).await?);
    }
    lab.cluster.down().await?;
    times.sort();
    let text = |time: &Duration| {
        if *time == Duration::MAX { "never".to_owned() } else { format!("{:.1} s", time.as_secs_f64()) }
    };
    let median = times[times.len() / 2];
    println!("{NODES} replicas, {CALLERS} callers, primary paused {rounds} times for a second");
    let all: Vec<_> = times.iter().map(text).collect();
    println!("time from the end of the pause until the latency is as before, sorted: {}", all.join(", "));
    println!("median {} (limit 1 s)", text(&median));
    Ok(median < SECOND)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let rounds = std::env::args().find_map(|argument| argument.parse().ok().filter(|rounds| *rounds > 0));
    match run(rounds.unwrap_or(5)).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("benchmark failed: {error}");
            ExitCode::FAILURE
        }
    }
}
