//! The load that runs during a script: several clients at the same time, each of a different kind.
//!
//! | client | what it does | what it would detect |
//! |---|---|---|
//! | writer (2) | puts, deletes, compare-and-swaps and reads on a few keys | lost, reordered or duplicated writes |
//! | ledger writer | adds a row to a ledger and updates a tally in one transaction | a lost row, half a transaction |
//! | counter (2) | increments a shared counter by compare-and-swap | a write executed twice |
//! | linearizable reader | reads all keys of the writers | a stale read |
//! | serializable reader | reads the same keys from a random node | a state that never existed |
//! | watcher | builds a copy of the store from the changes of a watch | a change that a watch omits or repeats |
//!
//! Some scripts add clients that use leases, and clients that take a lock in turns. They would detect a lease that ends early
//! or never, and a lock with two holders.
//!
//! All of them use [`consensusctl_client::Client`], as the protocol's own clients do: with sessions, or with requests that
//! replicas vote on. In both cases a write is repeated until it is answered, and is still executed only once. The
//! history records all calls and answers. At the end, [`audit()`] checks the ledger and the counter again without the
//! checker: a simpler check is easier to trust.

pub(crate) mod audit;
mod caller;
mod clients;
mod journal;
mod leases;
mod watcher;

use std::sync::Arc;

pub(crate) use audit::audit;
pub(crate) use caller::RetryPolicy;
pub use caller::{Address, Caller};
use clients::{
    Counter, LedgerWriter, LinearizableReader, LoadClient, SerializableReader, Writer, run_client,
};
use consensusctl_client::Error;
use consensusctl_cluster::Connector;
pub(crate) use journal::Journal;
use leases::{LeaseHolder, LockUser};
use tokio::sync::watch;
use tokio::task::JoinSet;
pub use watcher::Watcher;

/// The number of writers.
const WRITERS: u64 = 2;
/// The number of clients that increment the counter.
const COUNTERS: u64 = 2;
/// The lowest id for clients that do not belong to the load.
pub const FIRST_EXTRA_CALLER: u64 = 100;

/// The running clients. Dropping this aborts them immediately.
#[derive(Debug)]
pub struct Load {
    clients: JoinSet<()>,
    stop: watch::Sender<bool>,
    watchers: Vec<Watcher>,
}

impl Load {
    /// Starts all clients. Those that trust a single node use only `honest` ones. `seed` determines the clients'
    /// requests, not their timing.
    pub async fn start(
        journal: &Arc<Journal>,
        connector: &Connector,
        honest: &[Address],
        seed: u64,
    ) -> Result<Self, Error> {
        let (stop, stopped) = watch::channel(false);
        let mut clients = JoinSet::new();
        let mut next = 0;
        let mut caller = async || {
            next += 1;
            Caller::for_cluster(next, connector, journal).await
        };
        for _ in 0..WRITERS {
            let caller = caller().await?;
            clients.spawn(run_client(Writer::new(caller, seed), stopped.clone(), seed));
        }
        for _ in 0..COUNTERS {
            clients.spawn(run_client(Counter { caller: caller().await? }, stopped.clone(), seed));
        }
        clients.spawn(run_client(LedgerWriter::new(caller().await?), stopped.clone(), seed));
        clients.spawn(run_client(LinearizableReader { caller: caller().await? }, stopped.clone(), seed));
        let watchers = vec![caller().await?.watch()];
        let id = next + 1;
        let mut callers = Vec::new();
        for node in honest {
            callers.push(Caller::for_node(id, node, journal).await?);
        }
        clients.spawn(run_client(SerializableReader { callers }, stopped, seed));
        Ok(Self { clients, stop, watchers })
    }

    /// Adds a client that takes a lock again and again.
    pub(crate) fn add_lock_user(&mut self, caller: Caller) {
        self.spawn(LockUser { caller });
    }

    /// Adds a client that checks how long leases last.
    pub(crate) fn add_lease_holder(&mut self, caller: Caller) {
        self.spawn(LeaseHolder { caller });
    }

    fn spawn(&mut self, client: impl LoadClient + 'static) {
        let seed = client.id();
        self.clients.spawn(run_client(client, self.stop.subscribe(), seed));
    }

    /// Adds a watcher.
    pub fn add(&mut self, watcher: Watcher) {
        self.watchers.push(watcher);
    }

    /// All watchers, for the audit.
    pub fn watchers(&mut self) -> &mut [Watcher] {
        &mut self.watchers
    }

    /// Stops all clients, and waits until their last calls are answered.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        while self.clients.join_next().await.is_some() {}
    }

    /// The same, and ends the watches too.
    pub(crate) async fn dismiss(&mut self) {
        self.stop().await;
        self.watchers.clear();
    }

    /// Aborts all clients immediately.
    pub async fn abort(&mut self) {
        self.clients.shutdown().await;
    }
}
