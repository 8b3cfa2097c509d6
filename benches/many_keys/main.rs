//! Measures what a large store costs: memory, the time for a restart, and how long work on all keys holds up a writer.
//!
//! ```text
//! cargo bench --bench many_keys [-- KEYS [NODES]]
//! ```
//!
//! The defaults are a million keys and three nodes. Values have 256 bytes. The command fails if an answer is wrong, or if
//! a writer waits longer than the shortest election timeout for each million keys.

#![expect(clippy::print_stdout, reason = "the output of a benchmark is its result")]
#![expect(clippy::disallowed_methods, reason = "a benchmark measures time")]

mod lab;

use std::cell::Cell;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensusctl_client::{Client, Consistency};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Condition, Target};
use consensusctl_kv::{
    CompactionRequest, DeleteRangeRequest, LeaseOp, PutRequest, RangeRequest, TxnOp, TxnRequest,
};
use consensusctl_protocols::raft;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use self::lab::{Failure, Lab, TIMEOUT};

const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);
/// The start of the range that contains all keys.
const FIRST: &str = "key/";
const END: &str = "key0";
const LEASE: i64 = 1;

/// The longest acceptable write latency per million keys in the store. It equals the shortest default election timeout.
const WAIT_LIMIT: Duration = Duration::from_millis(300);
/// How many keys a transaction writes when the store is filled.
const BATCH: usize = 100;
/// How many transactions are in progress while the store is filled.
const FILLERS: usize = 4;
const MILLION: usize = 1_000_000;
/// How many callers overwrite keys.
const CALLERS: usize = 64;
/// How many puts all callers make together. In an empty store, that is too little for a snapshot.
const PUTS: usize = 32_000;

struct Bench {
    lab: Lab,
    client: Client,
    keys: usize,
    /// The longest wait of the writer so far.
    longest: Cell<Duration>,
}

impl Bench {
    async fn start(keys: usize, nodes: usize) -> Result<Self, Failure> {
        let lab = Lab::start(ClusterConfig::defaults(raft()), nodes as u64).await?;
        Ok(Self { client: lab.client().await?, lab, keys, longest: Cell::default() })
    }

    /// The put with this number. The keys are written in no particular order, so that neighbours are not next to each
    /// other in memory.
    fn put(&self, number: usize, lease: i64) -> PutRequest {
        let scattered = ((number % self.keys) as u32).wrapping_mul(0x9e37_79b1);
        PutRequest {
            key: format!("{FIRST}{scattered:010}").into(),
            value: VALUE,
            lease,
            ..Default::default()
        }
    }

    async fn fill(&self, lease: i64) -> Result<(), Failure> {
        let filler = async |filler: usize| {
            for first in (filler * BATCH..self.keys).step_by(FILLERS * BATCH) {
                let puts = (first..self.keys.min(first + BATCH)).map(|key| TxnOp::Put(self.put(key, lease)));
                self.client.txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() }).await?;
            }
            Ok::<_, Failure>(())
        };
        try_join_all((0..FILLERS).map(filler)).await.map(drop)
    }

    async fn observe_puts(&self, when: &str) -> Result<(), Failure> {
        let caller = async |caller: usize| {
            for number in (caller..PUTS).step_by(CALLERS) {
                self.client.put(self.put(number, 0)).await?;
            }
            Ok::<_, Failure>(())
        };
        let all = async { try_join_all((0..CALLERS).map(caller)).await.map(drop) };
        self.observe(&format!("{PUTS} puts by {CALLERS} callers, {when}"), all).await
    }

    /// Reads the first thousand keys, and checks the number of all keys.
    async fn list(&self, expected: usize) -> Result<(), Failure> {
        let range =
            RangeRequest { key: FIRST.into(), range_end: END.into(), limit: 1000, ..Default::default() };
        match self.client.get(range, Consistency::Linearizable).await?.count as usize {
            count if count == expected => Ok(()),
            count => Err(format!("there are {count} keys instead of {expected}").into()),
        }
    }

    async fn delete(&self) -> Result<(), Failure> {
        let all = DeleteRangeRequest { key: FIRST.into(), range_end: END.into(), prev_kv: false };
        Ok(self.client.delete(all).await.map(drop)?)
    }

    async fn revoke(&self) -> Result<(), Failure> {
        Ok(self.client.lease(LeaseOp::Revoke(LEASE)).await.map(drop)?)
    }

    async fn compact(&self) -> Result<(), Failure> {
        let revision = self.client.revision().await?;
        Ok(self.client.compact(CompactionRequest { revision }).await.map(drop)?)
    }

    /// Enough time for the nodes to finish what they do in the background.
    fn aftermath(&self) -> Duration {
        Duration::from_secs(1) + Duration::from_micros(5 * self.keys as u64)
    }

    /// Prints how long `work` takes, and the longest latency of a concurrent writer during `work` and the background
    /// activity that follows.
    async fn observe(
        &self,
        what: &str,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let writer = self.lab.client().await?;
        let is_over = Cell::new(false);
        let writing = async {
            let mut longest = Duration::ZERO;
            while !is_over.get() {
                let began = Instant::now();
                writer.put(PutRequest { key: "other".into(), ..PutRequest::default() }).await?;
                longest = longest.max(began.elapsed());
            }
            Ok::<_, Failure>(longest)
        };
        let working = async {
            let began = Instant::now();
            work.await?;
            let took = began.elapsed();
            sleep(self.aftermath()).await;
            is_over.set(true);
            Ok(took)
        };
        let (longest, took) = tokio::try_join!(writing, working)?;
        println!(
            "{what:<44}{:>7} ms; another writer waits up to {} ms",
            took.as_millis(),
            longest.as_millis()
        );
        self.longest.set(self.longest.get().max(longest));
        Ok(())
    }

    async fn print_memory(&self, what: &str) -> Result<(), Failure> {
        let mut most = 0;
        for pid in self.lab.cluster.info().await?.nodes.iter().filter_map(|node| node.pid) {
            let kib = Command::new("ps").args(["-o", "rss=", "-p", &pid.to_string()]).output()?.stdout;
            most = most.max(String::from_utf8(kib)?.trim().parse::<u64>()?);
        }
        println!("{what:<44}{:>7} MiB", most >> 10);
        Ok(())
    }

    async fn restart(&mut self) -> Result<(), Failure> {
        self.lab.kill(Target::All).await?;
        let began = Instant::now();
        let serving = async {
            self.client.revision().await?;
            Ok(began.elapsed())
        };
        let (serving, ()) = tokio::try_join!(serving, self.lab.restart())?;
        println!("{:<44}{:>7} ms", "serving again after all nodes were killed", serving.as_millis());
        println!("{:<44}{:>7} ms", "all of them healthy", began.elapsed().as_millis());
        Ok(())
    }

    async fn run(&mut self) -> Result<(), Failure> {
        self.observe("write all keys, with snapshots", self.fill(0)).await?;
        self.print_memory("memory of the largest node").await?;
        self.restart().await?;
        self.observe("read 1000 keys, and count all", self.list(self.keys)).await?;
        self.print_memory("memory after the restart").await?;
        self.observe_puts("full store").await?;
        self.observe("delete all keys", self.delete()).await?;
        self.list(0).await?;
        self.observe("compact them", self.compact()).await?;
        self.client.lease(LeaseOp::Grant { id: LEASE, ttl: 100_000 }).await?;
        self.fill(LEASE).await?;
        // The nodes may still be busy with a snapshot of the new keys.
        self.observe("revoke a lease with as many keys", self.revoke()).await?;
        self.list(0).await?;
        Ok(self.lab.cluster.wait(&[Condition::Converged], TIMEOUT).await.map(drop)?)
    }
}

async fn run(keys: usize, nodes: usize) -> Result<(), Failure> {
    println!("keys: {keys}, nodes: {nodes}");
    let empty = Bench::start(PUTS, nodes).await?;
    let result = empty.observe_puts("empty store").await;
    empty.lab.cluster.down().await?;
    result?;
    let mut bench = Bench::start(keys, nodes).await?;
    let result = bench.run().await;
    bench.lab.cluster.down().await?;
    result?;
    let limit = WAIT_LIMIT * keys.div_ceil(MILLION) as u32;
    if bench.longest.get() > limit {
        return Err(format!("a writer waited longer than {limit:?}").into());
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = std::env::args().skip(1).filter(|argument| argument != "--bench");
    let numbers: Vec<usize> = arguments.map(|argument| argument.parse().unwrap_or(0)).collect();
    let result = match numbers[..] {
        [] => run(MILLION, 3).await,
        [keys @ (1..)] => run(keys, 3).await,
        [keys @ (1..), nodes @ (1..)] => run(keys, nodes).await,
        _ => Err("usage: cargo bench --bench many_keys [-- KEYS [NODES]]".into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("benchmark failed: {error}");
            ExitCode::FAILURE
        }
    }
}
