//! A load generator for etcd's API, built on the public crate `etcd-client`.
//!
//! Each caller makes one call after the other. The calls go to the endpoints in turn, as with etcd's own client, so the
//! result does not depend on which node leads. The first failed call ends the program with an error.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use etcd_client::{Client, Error, KvClient, ResponseHeader, Txn, TxnOp};
use tokio::task::JoinSet;

/// The number of puts in a transaction. etcd allows 128.
const PUTS_PER_TXN: u64 = 100;

#[derive(Clone, Copy, ValueEnum)]
enum Call {
    Put,
    /// A linearizable read of one key.
    Get,
    /// A transaction of 100 puts.
    Txn,
}

/// Calls the endpoints, and prints the number of calls per second.
#[derive(Parser)]
struct Options {
    call: Call,
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long, default_value_t = 64)]
    callers: usize,
    /// The size of a value, in bytes.
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// The number of keys, which the calls use in turn.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// The number of the first call, which selects the first key.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Stops after this many calls.
    #[arg(long, required_unless_present = "seconds")]
    calls: Option<u64>,
    /// Stops after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Compacts the store after every so many writing calls.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    compact_every: Option<u64>,
}

/// What the callers share.
struct Load {
    options: Options,
    /// A connection to each endpoint.
    clients: Vec<KvClient>,
    value: Vec<u8>,
    started: Instant,
    /// The number of calls that the callers have claimed.
    claimed: AtomicU64,
}

impl Load {
    /// Claims the next call and returns its number, unless the load is complete.
    fn next_call(&self) -> Option<u64> {
        let duration = self.options.seconds.map_or(Duration::MAX, Duration::from_secs);
        if self.started.elapsed() >= duration {
            return None;
        }
        let earlier_calls = self.claimed.fetch_add(1, Ordering::Relaxed);
        let max_calls = self.options.calls.unwrap_or(u64::MAX);
        (earlier_calls < max_calls).then_some(self.options.first + earlier_calls)
    }

    fn key(&self, number: u64) -> String {
        format!("load/{:09}", number % self.options.keys)
    }

    /// Makes a call, and returns the revision in its response.
    async fn call(&self, client: &mut KvClient, number: u64) -> Result<i64, Error> {
        let header = match self.options.call {
            Call::Put => client.put(self.key(number), self.value.clone(), None).await?.take_header(),
            Call::Get => client.get(self.key(number), None).await?.take_header(),
            Call::Txn => {
                let keys = (0..PUTS_PER_TXN).map(|offset| self.key(number * PUTS_PER_TXN + offset));
                let puts: Vec<_> = keys.map(|key| TxnOp::put(key, self.value.clone(), None)).collect();
                client.txn(Txn::new().and_then(puts)).await?.take_header()
            }
        };
        Ok(header.as_ref().map_or(0, ResponseHeader::revision))
    }

    /// Runs one caller until the load is complete, and returns the number of its calls.
    async fn run_caller(self: Arc<Self>) -> Result<u64, Error> {
        let mut clients = self.clients.clone();
        let mut calls = 0;
        while let Some(number) = self.next_call() {
            let client = &mut clients[number as usize % self.clients.len()];
            let revision = self.call(client, number).await?;
            if self.options.compact_every.is_some_and(|interval| (number + 1) % interval == 0) {
                client.compact(revision, None).await?;
            }
            calls += 1;
        }
        Ok(calls)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let options = Options::parse();
    let mut clients = Vec::new();
    for endpoint in &options.endpoints {
        clients.push(Client::connect([endpoint], None).await?.kv_client());
    }
    let value = (0..options.value_size).map(|_| rand::random()).collect();
    let load = Arc::new(Load { options, clients, value, started: Instant::now(), claimed: AtomicU64::new(0) });

    let mut callers = JoinSet::new();
    for _ in 0..load.options.callers {
        callers.spawn(Arc::clone(&load).run_caller());
    }
    let mut calls = 0;
    while let Some(result) = callers.join_next().await {
        calls += result??;
    }
    println!("{:.1}", calls as f64 / load.started.elapsed().as_secs_f64());
    Ok(())
}
