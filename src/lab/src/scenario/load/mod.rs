//! The load that runs during a script: several clients at the same time, each of a different kind.
//!
//! | client | what it does | what it would detect |
//! |---|---|---|
//! | writer | puts, deletes, compare-and-swaps and reads on a few keys | lost, reordered or duplicated writes |
//! | paced writer | puts values of a chosen size at one node, for the step `start writer` | low goodput, high latency |
//! | ledger writer | adds a row to a ledger and updates a tally in one transaction | a lost row, half a transaction |
//! | counter | increments a shared counter by compare-and-swap | a write executed twice |
//! | linearizable reader | reads all keys of the writers | a stale read |
//! | [bound] writer and reader | put, delete and read those keys, at one node each | a stale read or a lost write at a node that the others avoid |
//! | serializable reader | reads the same keys from a random node | a state that never existed |
//! | watcher | builds a copy of the store from the changes of a watch | a change that a watch omits or repeats |
//! | recorded watches | watches a random node with random options | any broken guarantee of watches |
//! | lease holder | keeps a lease alive, and lets it expire | a lease that ends early or never |
//! | lock user | increments a number while it has a lock | a lock with two holders |
//! | impatient lock user | gives up calls for the lock, and repeats them at other nodes | a late call that takes a lock from its holder |
//! | compactor | compacts the history | together with watches, a change that is lost early |
//!
//! All of them use [`consensusctl_client::Client`], as the protocol's own clients do: with sessions, or with requests
//! that replicas vote on. In both cases a write is repeated until it is answered, and is still executed only once. Other
//! systems have neither, so there the outcome of a write without an answer stays unknown. The
//! history records all calls and answers. At the end, [`audit()`] checks the ledger and the counter again without the
//! checker: a simpler check is easier to trust.

mod audit;
mod bound;
mod clients;
mod journal;
mod leases;
mod lock_queue;
mod recorded_watches;
mod recording_client;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use audit::audit;
use bound::BoundClients;
use clients::{
    Compactor, CounterClient, LedgerWriter, LinearizableReader, LoadClient, SerializableReader,
    SharedKeyWriter, run_client, run_writer,
};
pub(crate) use clients::{one, put};
use consensusctl_client::{Consistency, Error, NodeClient, Options};
use consensusctl_cluster::Connector;
use consensusctl_core::NodeId;
use consensusctl_scenario::{
    ATTEMPT_TIMEOUT, CALL_TIMEOUT, ClientKind, Failure, MAX_CLIENTS, Scenario, Writer,
};
use futures_util::future::join_all;
pub(crate) use journal::Journal;
use leases::{ImpatientLockUser, LOCK, LeaseHolder, LockUser};
use lock_queue::QueueRecorder;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use recorded_watches::RecordedWatches;
pub(crate) use recording_client::RecordingClient;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use watcher::Watcher;

use super::StepResult;

/// The options for clients that keep retrying during a fault.
///
/// Sessions are enabled, so that writes can be retried safely.
pub(crate) const PATIENT: Options =
    Options { timeout: CALL_TIMEOUT, attempt_timeout: ATTEMPT_TIMEOUT, ..Options::DEFAULT };
/// The options of clients that use only etcd's standard API.
///
/// These clients have no sessions, which make it safe to retry a write. Their timeout is short because they must give
/// up a pending write before they can try another node.
const STANDARD: Options = Options { timeout: Duration::from_secs(2), sessions: false, ..PATIENT };
/// The options of a client of a single node. Such a client has no other node to turn to, and should not wait long for a
/// dead one.
const BRIEF: Options = Options { timeout: Duration::from_millis(500), ..STANDARD };
/// The options for calls to a node without a quorum: the timeout is long enough for several elections.
const NO_QUORUM: Options = Options { timeout: Duration::from_secs(3), ..STANDARD };
/// How many reads are sent to each paused node, so that they are waiting when it resumes.
const PENDING_READS: usize = 4;

/// The clients of a scenario. Dropping this aborts them immediately.
#[derive(Debug)]
pub(crate) struct ScenarioClients {
    pub(crate) journal: Arc<Journal>,
    /// How new clients of the whole cluster connect.
    pub(crate) connector: Connector,
    /// The addresses of the nodes.
    pub(crate) nodes: BTreeMap<NodeId, String>,
    /// The Byzantine nodes, whose answers no client may trust without confirmation by other nodes.
    untrusted: BTreeSet<NodeId>,
    /// Whether only etcd's standard API may be used.
    is_standard: bool,
    /// Whether the store is never compacted during the scenario, so that a watch can replay all of its changes.
    keeps_history: bool,
    seed: u64,
    /// The mean time between the steps of a client that writes or reads.
    interval: Option<Duration>,
    last_id: u64,
    started: BTreeMap<ClientKind, u64>,
    bound: BoundClients,
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
    watchers: Vec<Watcher>,
    lock_queue: Option<QueueRecorder>,
}

fn cannot_connect(error: Error) -> Failure {
    Failure::new("clients can connect", error)
}

impl ScenarioClients {
    /// Creates an empty set of clients. `seed` determines the clients' requests, not their timing.
    pub(super) fn new(
        scenario: &Scenario,
        seed: u64,
        journal: Arc<Journal>,
        connector: Connector,
        nodes: BTreeMap<NodeId, String>,
        is_standard: bool,
    ) -> Self {
        let workload = &scenario.workload;
        Self {
            journal,
            connector,
            nodes,
            untrusted: scenario.cluster.malicious.keys().copied().collect(),
            is_standard,
            keeps_history: !is_standard && !scenario.may_start(ClientKind::Compactions),
            seed,
            interval: workload
                .rate
                .map(|rate| Duration::from_secs(workload.key_value_clients().max(1)) / rate as u32),
            last_id: 0,
            started: BTreeMap::new(),
            bound: BoundClients::default(),
            tasks: JoinSet::new(),
            stop: watch::Sender::new(false),
            watchers: Vec::new(),
            lock_queue: None,
        }
    }

    /// Starts `count` more clients of the given kind.
    ///
    /// Some kinds have several variants, which are started in turn. For example, every second client of the kind
    /// `Reads` makes serializable reads.
    pub(crate) async fn start(&mut self, kind: ClientKind, count: u64) -> StepResult {
        for _ in 0..count {
            let number = self.next_number(kind)?;
            self.bound.follow(kind);
            let paced = self.interval;
            if kind == ClientKind::Locks && number == 0 && !self.is_standard {
                let client = self.connector.connect(PATIENT).await.map_err(cannot_connect)?;
                let recorder = QueueRecorder::start(client, &self.journal, LOCK).await;
                self.lock_queue = Some(recorder.map_err(cannot_connect)?);
            }
            match kind {
                ClientKind::Reads if number % 2 == 1 => {
                    // They share an id, since only one call is made at a time.
                    let id = self.new_id();
                    let mut callers = Vec::new();
                    for (node, address) in self.trusted() {
                        callers.push(self.caller_at(id, Some(node), address, BRIEF).await?);
                    }
                    self.spawn(SerializableReader { callers }, paced);
                }
                ClientKind::Watches if number % 2 == 1 || !self.keeps_history => {
                    let nodes = self.node_clients()?;
                    self.new_id();
                    self.spawn(
                        RecordedWatches { nodes, journal: Arc::clone(&self.journal), revision: 1 },
                        None,
                    );
                }
                _ => {
                    let caller = self.connect(if self.is_standard { STANDARD } else { PATIENT }).await?;
                    match kind {
                        ClientKind::Writes => {
                            self.spawn(SharedKeyWriter::new(caller.measured(), self.seed), paced);
                        }
                        ClientKind::Reads => {
                            self.spawn(LinearizableReader { caller }, paced);
                        }
                        ClientKind::Transactions if number.is_multiple_of(3) => {
                            self.spawn(LedgerWriter { caller: caller.measured(), rows: 0 }, paced);
                        }
                        ClientKind::Transactions => {
                            self.spawn(CounterClient { caller: caller.measured() }, paced);
                        }
                        ClientKind::Watches => self.watchers.push(caller.watch()),
                        ClientKind::Leases => {
                            self.spawn(LeaseHolder { caller }, None);
                        }
                        // The checker needs the history of the queue to judge calls that were cancelled.
                        ClientKind::Locks if number % 2 == 1 && self.keeps_history => {
                            let nodes = self.node_clients()?.into_iter().map(|(_, node)| node).collect();
                            self.spawn(ImpatientLockUser { caller, nodes, lease: None }, None);
                        }
                        ClientKind::Locks => {
                            self.spawn(LockUser::new(caller, paced.unwrap_or_default()), None);
                        }
                        ClientKind::Compactions => {
                            self.spawn(Compactor { caller }, None);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts a writer that calls only `node`.
    pub(crate) async fn start_writer(&mut self, node: NodeId, writer: Writer) -> StepResult {
        if self.untrusted.contains(&node) {
            return Err(Failure::new("a writer calls an honest node", format!("node {node} lies")));
        }
        self.next_number(ClientKind::Writes)?;
        let caller = self.caller_of(node, Options { timeout: Writer::TIMEOUT, ..STANDARD }).await?;
        self.tasks.spawn(run_writer(writer, caller.measured(), self.stop.subscribe()));
        Ok(())
    }

    /// Counts a new client, and returns the client's number among the clients of its kind, from 0.
    fn next_number(&mut self, kind: ClientKind) -> Result<u64, Failure> {
        let number = *self.started.entry(kind).and_modify(|number| *number += 1).or_default();
        if number >= MAX_CLIENTS {
            return Err(Failure::new(
                format!("there are at most {MAX_CLIENTS} clients of a kind"),
                "there would be more",
            ));
        }
        Ok(number)
    }

    /// A client with a short timeout for each trusted node, paired with the node's id.
    fn node_clients(&self) -> Result<Vec<(NodeId, NodeClient)>, Failure> {
        let tls = self.connector.access().store.as_ref();
        let connect = |(id, address)| Ok((id, NodeClient::new(address, tls, BRIEF.timeout)?));
        self.trusted().map(connect).collect::<Result<_, _>>().map_err(cannot_connect)
    }

    fn trusted(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.nodes
            .iter()
            .filter(|(id, _)| !self.untrusted.contains(id))
            .map(|(id, address)| (*id, address.as_str()))
    }

    /// Runs `client` as a background task, under the most recently allocated client id.
    fn spawn(&mut self, client: impl LoadClient + 'static, interval: Option<Duration>) -> AbortHandle {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed);
        rng.set_stream(self.last_id);
        self.tasks.spawn(run_client(client, rng, interval, self.stop.subscribe()))
    }

    /// A new id for a client in the history.
    pub(crate) const fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Creates a recording client of the whole cluster.
    pub(crate) async fn caller(&mut self) -> Result<RecordingClient, Failure> {
        self.connect(Options { sessions: !self.is_standard, ..PATIENT }).await
    }

    async fn connect(&mut self, options: Options) -> Result<RecordingClient, Failure> {
        let client = self.connector.connect(options).await.map_err(cannot_connect)?;
        Ok(RecordingClient::new(self.new_id(), None, client, &self.journal))
    }

    /// Creates a client that connects only to `address`, and records its calls in the journal under `id`.
    pub(crate) async fn caller_at(
        &self,
        id: u64,
        node: Option<NodeId>,
        address: &str,
        options: Options,
    ) -> Result<RecordingClient, Failure> {
        let connector = Connector::to_any_node(vec![address.to_owned()], self.connector.access().clone());
        Ok(RecordingClient::new(
            id,
            node,
            connector.connect(options).await.map_err(cannot_connect)?,
            &self.journal,
        ))
    }

    async fn caller_of(&mut self, node: NodeId, options: Options) -> Result<RecordingClient, Failure> {
        let id = self.new_id();
        let address = self
            .nodes
            .get(&node)
            .ok_or_else(|| Failure::new(format!("there is a node {node}"), "there is none"))?;
        self.caller_at(id, Some(node), address, options).await
    }

    /// Checks that each node in `ids` answers a linearizable and a serializable read of all keys.
    ///
    /// The results are verified later by the history checker.
    pub(crate) async fn expect_served(&mut self, ids: &[NodeId]) -> StepResult {
        for id in ids {
            let caller = self.caller_of(*id, PATIENT).await?;
            for consistency in [Consistency::Linearizable, Consistency::Serializable] {
                let read = caller.get(self.journal.range(""), consistency).await;
                read.map_err(|error| Failure::new(format!("node {id} serves reads"), error.of_read()))?;
            }
        }
        Ok(())
    }

    /// Checks that none of these nodes acknowledges a write. Each is asked separately.
    pub(crate) async fn expect_refused(&mut self, ids: &[NodeId]) -> StepResult {
        let mut callers = Vec::new();
        for id in ids {
            callers.push(self.caller_of(*id, NO_QUORUM).await?);
        }
        let answers =
            join_all(callers.iter().map(|caller| caller.put(put(caller.key("refused"), "x".into())))).await;
        match ids.iter().zip(answers).find_map(|(id, answer)| Some((id, answer.ok()?.revision))) {
            Some((id, revision)) => Err(Failure::new(
                "no write is acknowledged",
                format!("node {id} acknowledged one as revision {revision}"),
            )),
            None => Ok(()),
        }
    }

    /// Sends linearizable reads to the paused nodes `ids`, without waiting for the answers.
    ///
    /// The nodes handle these reads first when they resume. The reads are allowed to fail, but the history checker
    /// reports any stale answer.
    pub(crate) async fn send_reads(&mut self, ids: &BTreeSet<NodeId>) -> StepResult {
        for id in ids
            .iter()
            .filter(|id| !self.untrusted.contains(id))
            .flat_map(|id| [*id; PENDING_READS])
            .collect::<Vec<_>>()
        {
            let caller = self.caller_of(id, NO_QUORUM).await?;
            let range = self.journal.range("");
            self.tasks.spawn(async move { drop(caller.get(range, Consistency::Linearizable).await) });
        }
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Stops all clients, and waits until their last calls are answered. Watches go on.
    pub(crate) async fn stop(&mut self) {
        self.stop.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
    }

    /// Compares the final state with what the clients and watches observed.
    pub(crate) async fn audit(&mut self) -> StepResult {
        let caller = self.caller().await?;
        if let Some(lock_queue) = self.lock_queue.take() {
            lock_queue.finish().await;
        }
        audit(&caller, &mut self.watchers).await
    }

    /// Aborts all clients and watches immediately.
    pub(crate) async fn abort(&mut self) {
        self.watchers.clear();
        self.lock_queue = None;
        self.tasks.shutdown().await;
    }
}
