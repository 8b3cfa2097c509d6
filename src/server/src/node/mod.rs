//! A [node] whose state machine is the key-value store, with the tasks that the store needs.
//!
//! One task passes the store's [changes] on to watches, one ends expired leases, and one votes on compactions,
//! the quota and the time.
//!
//! The tasks use [`Handle`], and [`Node`] starts them, so their files and this one import each other.

mod changes;
mod leases;
mod maintenance;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use changes::{Publisher, ToHub};
use consensusctl_coordination::Leadership;
use consensusctl_core::machine::Observer;
use consensusctl_core::transport::Wire;
use consensusctl_core::{Digest, State};
use consensusctl_engine::Attestation;
use consensusctl_kv::{
    ChangeFeed, HistoryLimits, KvError, Maintenance, Payload, Renewal, Reply, Store, WantedQuota,
};
use consensusctl_node::{self as node, CLIENT_THREADS, NodeConfig, NodeError, NodeReply, StartError};
use consensusctl_telemetry::{ALARM, NodeStatus, Version};
use leases::RemainingTime;
use tokio::sync::{mpsc, oneshot, watch};

/// How large the store may become, and how much of its history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLimits {
    /// This node's vote on the [memory](Store::memory) that the store may need, in bytes. `None` for the quota that the
    /// cluster has, or for the [default](Self::default_quota) in a new one.
    pub quota: Option<u64>,
    /// The memory that this node's process may use, in bytes.
    pub memory: u64,
    /// The history that is kept. Without limits, it is kept until a client compacts it.
    pub history: HistoryLimits,
}

impl Default for StoreLimits {
    /// No automatic compaction, and a quota that suits small machines.
    fn default() -> Self {
        Self { quota: None, memory: 2 << 30, history: HistoryLimits::default() }
    }
}

impl StoreLimits {
    /// An eighth of the memory, so that several nodes on one machine have enough. In bytes.
    pub fn default_quota(&self) -> u64 {
        self.memory / 8
    }

    fn wanted_quota(&self) -> WantedQuota {
        self.quota.map_or(WantedQuota::Default(self.default_quota()), WantedQuota::Configured)
    }
}

/// The version of this program, and of its formats.
pub fn version() -> Version {
    node::version::<Store>()
}

/// A running node of the key-value store. Dropping it kills it.
#[derive(Debug)]
pub struct Node {
    /// Pauses, stops and kills it.
    pub replica: node::Node<Store>,
    /// For the API and the supervisor.
    pub handle: Handle,
}

impl Node {
    /// Recovers the node from its disk and starts it. Must be called within a tokio runtime.
    pub fn start<P: Wire>(config: NodeConfig, limits: StoreLimits) -> Result<Self, StartError> {
        let (hub, updates) = mpsc::unbounded_channel();
        let publisher = Publisher::new(hub.downgrade());
        let (status, store_status) = watch::channel(StoreStatus::default());
        let observer = StoreObserver {
            feed: ChangeFeed::default(),
            publisher: publisher.clone(),
            hub,
            status,
            quota: limits.wanted_quota(),
        };
        let replica = node::Node::start_observed::<P>(config, Box::new(observer))?;
        let (leases, questions) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared { store_status, publisher: publisher.clone(), leases });
        let handle = Handle { node: replica.handle(), shared };
        // Next to the streams that it wakes.
        CLIENT_THREADS.spawn(changes::run_hub(updates, publisher));
        tokio::spawn(leases::run_leases(handle.clone(), questions));
        tokio::spawn(maintenance::run_maintenance(handle.clone(), limits));
        Ok(Self { replica, handle })
    }
}

/// What callers need to know about the store without waiting for a long command.
#[derive(Clone, Copy, Debug, Default)]
struct StoreStatus {
    revision: i64,
    bytes: u64,
    quota: u64,
    refusal: Option<KvError>,
    needs_login: bool,
}

/// Publishes the store's status and changes.
struct StoreObserver {
    feed: ChangeFeed,
    publisher: Publisher,
    hub: mpsc::UnboundedSender<ToHub>,
    status: watch::Sender<StoreStatus>,
    quota: WantedQuota,
}

impl Observer<Store> for StoreObserver {
    fn on_applied(&mut self, store: &Store) {
        self.feed.on_applied(store);
    }

    fn on_replaced(&mut self, store: &Store) {
        self.feed.on_replaced(store);
    }

    /// A caller that gets a reply finds its effect in the status. The hub yields after each group of watches, so
    /// replies leave with the first group.
    fn on_idle(&mut self, store: &Store) {
        self.status.send_replace(StoreStatus {
            revision: store.revision(),
            bytes: store.memory(),
            quota: store.quota().unwrap_or_else(|| self.quota.bytes(None)),
            refusal: store.refusal(),
            needs_login: store.auth_status().enabled,
        });
        self.feed.set_watched(self.publisher.has_subscribers(), store);
        for update in self.feed.drain() {
            // The hub ends only with the runtime.
            let _ = self.hub.send(ToHub::Update(update));
        }
    }
}

/// A running node of the key-value store, with any protocol. Cheap to clone. It adds to the generic
/// [handle](node::Handle), to which it dereferences.
#[derive(Clone, Debug)]
pub struct Handle {
    node: node::Handle<Store>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    store_status: watch::Receiver<StoreStatus>,
    publisher: Publisher,
    leases: mpsc::UnboundedSender<RemainingTime>,
}

impl Deref for Handle {
    type Target = node::Handle<Store>;

    fn deref(&self) -> &Self::Target {
        &self.node
    }
}

impl Handle {
    /// See [`node::Handle::holding`].
    pub(crate) fn holding(&self, permit: impl std::fmt::Debug + Send + Sync + 'static) -> Self {
        Self { node: self.node.holding(permit), shared: Arc::clone(&self.shared) }
    }

    /// Proposes a maintenance command on behalf of this node.
    pub(crate) async fn maintain(&self, maintenance: Maintenance) -> Result<NodeReply<Reply>, NodeError> {
        self.execute(&Payload::Maintenance(maintenance)).await
    }

    async fn leadership(&self) -> Result<Leadership, NodeError> {
        let status = self.node.status(false).await?.replica;
        Ok(Leadership { leaderless: status.leaderless, leads: status.leader == Some(self.id().0) })
    }

    /// Whether auth is enabled, as of the last slot that this node has executed.
    pub(crate) fn needs_login(&self) -> bool {
        self.shared.store_status.borrow().needs_login
    }

    /// Publishes the changes of this node's store, which may be behind the leader's.
    pub(crate) fn publisher(&self) -> &Publisher {
        &self.shared.publisher
    }

    /// A copy of this node's store, to be read while the node continues. It holds all data that is overwritten in the
    /// meantime, so it should not be kept for long.
    pub(crate) async fn store(&self) -> Result<State<Store>, NodeError> {
        self.inspect(State::clone).await
    }

    /// How much of a renewal's time is left, as this node measures it.
    pub(crate) async fn remaining_time(&self, renewal: Renewal) -> Result<Duration, NodeError> {
        let (reply, remaining) = oneshot::channel();
        self.shared.leases.send(RemainingTime { renewal, reply }).map_err(|_| NodeError::Stopped)?;
        remaining.await.map_err(|_| NodeError::Stopped)
    }

    /// The [status](node::Handle::status) of the node, with that of its store.
    pub async fn status(&self, digest: bool) -> Result<NodeStatus, NodeError> {
        let mut status = self.node.status(digest).await?;
        let store = *self.shared.store_status.borrow();
        status.replica.why.extend(store.refusal.map(alarm_text));
        Ok(NodeStatus {
            revision: store.revision,
            store_bytes: store.bytes,
            quota_bytes: store.quota,
            ..status
        }
        .reported())
    }

    /// Attests that this node has a state. `None` unless it is the pinned snapshot, and the node has a key.
    pub(crate) async fn sign_state(&self, state: &Digest) -> Result<Option<Attestation>, NodeError> {
        let digest = *state;
        self.attest(digest, move |store| store.pinned_snapshot(&digest).is_some()).await
    }
}

/// What an alarm means for writes.
fn alarm_text(refusal: KvError) -> String {
    let why = match refusal {
        KvError::NoSpace => "the store has reached its quota",
        _ => "the nodes' states differ",
    };
    format!("{ALARM}: {why} (see `kv alarm list`)")
}
