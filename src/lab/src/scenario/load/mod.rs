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
//! | recorded watches | watches a random node with random options | any broken guarantee of watches |
//!
//! Some scripts add clients that use leases, and clients that take a lock in turns. They would detect a lease that ends
//! early or never, and a lock with two holders.
//!
//! All of them use [`consensusctl_client::Client`], as the protocol's own clients do: with sessions, or with requests
//! that replicas vote on. In both cases a write is repeated until it is answered, and is still executed only once. The
//! history records all calls and answers. At the end, [`audit()`] checks the ledger and the counter again without the
//! checker: a simpler check is easier to trust.

pub(crate) mod audit;
mod clients;
mod journal;
mod leases;
mod recorded_watches;
mod recording_client;
mod watcher;

use std::sync::Arc;

pub(crate) use audit::audit;
use clients::{
    CounterClient, LedgerWriter, LinearizableReader, LoadClient, SerializableReader, SharedKeyWriter,
    run_client,
};
pub(crate) use clients::{everything, one};
use consensusctl_client::{Error, NodeClient};
use consensusctl_cluster::{Connector, NodeInfo};
pub(crate) use journal::Journal;
use leases::{LeaseHolder, LockUser};
use recorded_watches::RecordedWatches;
pub(crate) use recording_client::{BRIEF, PATIENT, RecordingClient};
use tokio::sync::watch;
use tokio::task::JoinSet;
pub(crate) use watcher::Watcher;

/// The number of writers.
const WRITERS: u64 = 2;
/// The number of clients that increment the counter.
const COUNTERS: u64 = 2;
/// The lowest id for clients that do not belong to the load.
pub(crate) const FIRST_EXTRA_CALLER: u64 = 100;

/// The running clients. Dropping this aborts them immediately.
#[derive(Debug)]
pub(crate) struct Workload {
    clients: JoinSet<()>,
    stop: watch::Sender<bool>,
    pub(crate) watchers: Vec<Watcher>,
}

impl Workload {
    /// Starts all clients. Those that trust a single node use only `honest` ones. `seed` determines the clients'
    /// requests, not their timing.
    pub(crate) async fn start(
        journal: &Arc<Journal>,
        connector: &Connector,
        honest: &[NodeInfo],
        seed: u64,
    ) -> Result<Self, Error> {
        let mut load =
            Self { clients: JoinSet::new(), stop: watch::Sender::new(false), watchers: Vec::new() };
        let mut next = 0;
        let mut caller = async || {
            next += 1;
            RecordingClient::for_cluster(next, connector, journal).await
        };
        for _ in 0..WRITERS {
            load.spawn(caller().await?, seed, |caller| SharedKeyWriter::new(caller, seed));
        }
        for _ in 0..COUNTERS {
            load.spawn(caller().await?, seed, |caller| CounterClient { caller });
        }
        load.spawn(caller().await?, seed, |caller| LedgerWriter { caller, rows: 0 });
        load.spawn(caller().await?, seed, |caller| LinearizableReader { caller });
        load.watchers.push(caller().await?.watch());
        let id = next + 1;
        let mut callers = Vec::new();
        for node in honest {
            callers.push(RecordingClient::for_node(id, node, journal, BRIEF).await?);
        }
        load.clients.spawn(run_client(SerializableReader { callers }, id, load.stop.subscribe(), seed));
        let connect = |node: &NodeInfo| Ok((node.id, NodeClient::new(&node.address, None, BRIEF.timeout)?));
        let nodes = honest.iter().map(connect).collect::<Result<_, Error>>()?;
        let watches = RecordedWatches { nodes, journal: Arc::clone(journal), revision: 1 };
        load.clients.spawn(run_client(watches, id + 1, load.stop.subscribe(), seed));
        Ok(load)
    }

    /// Adds a client that takes a lock again and again.
    pub(crate) fn add_lock_user(&mut self, caller: RecordingClient) {
        let seed = caller.id();
        self.spawn(caller, seed, |caller| LockUser { caller });
    }

    /// Adds a client that checks how long leases last.
    pub(crate) fn add_lease_holder(&mut self, caller: RecordingClient) {
        let seed = caller.id();
        self.spawn(caller, seed, |caller| LeaseHolder { caller });
    }

    fn spawn<C: LoadClient + 'static>(
        &mut self,
        caller: RecordingClient,
        seed: u64,
        new: impl FnOnce(RecordingClient) -> C,
    ) {
        let id = caller.id();
        self.clients.spawn(run_client(new(caller), id, self.stop.subscribe(), seed));
    }

    /// Stops all clients, and waits until their last calls are answered.
    pub(crate) async fn stop(&mut self) {
        self.stop.send_replace(true);
        while self.clients.join_next().await.is_some() {}
    }

    /// Aborts all clients immediately.
    pub(crate) async fn abort(&mut self) {
        self.clients.shutdown().await;
    }
}
