//! A [node] whose state machine is the key-value store, with the tasks that the store needs.
//!
//! One task passes the store's [changes] on to watches, one ends expired leases, and one votes on compactions,
//! the quota, disk space and the time. Further tasks log problems, hand over the [leadership] of a node that cannot be
//! reached, and [report](lost_writes) lost writes.
//!
//! The tasks use [`Handle`], and [`Node`] starts them, so their files and this one import each other.

mod changes;
pub(crate) mod fanout;
pub(crate) mod leadership;
pub(crate) mod lease_time;
mod leases;
pub(crate) mod lost_writes;
mod maintenance;
pub(crate) mod membership;
mod peers;
mod problem_log;
pub(crate) mod renewals;
pub(crate) mod revocations;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use changes::{Publisher, ToHub};
use consensusctl_core::machine::Observer;
use consensusctl_core::transport::Wire;
use consensusctl_core::{Decode as _, Digest, Encode as _, Index, NodeId, Proposal, Role, State};
use consensusctl_engine::Attestation;
use consensusctl_kv::{
    Alarm, AlarmKind, ChangeFeed, Expiry, KvError, Leadership, LeaseKeeper, MAX_AUTH_BYTES, Maintenance,
    Payload, Renewal, Reply, Settings, Store, StoreLimits,
};
use consensusctl_node::{self as node, CLIENT_THREADS, NodeConfig, NodeError, NodeReply, StartError};
use consensusctl_telemetry::{
    AlarmReport, Journal, Limit, NodeStatus, Recent, RunEnd, Sockets, Usage, Version,
};
use lease_time::LeaseClocks;
use maintenance::LogGrowth;
use peers::Peers;
use tokio::sync::{mpsc, watch};

use crate::admission::Admission;
use crate::admission::budget::log_reached;
use crate::api::settings::ApiSettings;
use crate::observe::activity::{Activity, DEFAULT_SLOW_REQUEST};
use crate::observe::{audit, operation_name};

/// The settings of a node that can [change](Handle::reload) while it runs.
#[derive(Clone, Debug)]
pub struct LocalSettings {
    /// The limits that the node votes for, unless the cluster has settings of its own.
    pub limits: StoreLimits,
    /// The latency threshold for logging a request as slow.
    pub slow_request: Duration,
    /// The API settings for the ports that are [served](crate::serve) from now on.
    pub api: ApiSettings,
    /// All settings of the node by name, for its status.
    pub reported: BTreeMap<String, String>,
    /// Set if the node runs with etcd's flags.
    pub etcd: Option<EtcdMode>,
}

/// The settings of a node that runs with etcd's flags. Such a node sends snapshots in etcd's format, and checks membership
/// changes as etcd does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdMode {
    /// Whether a member can be added only while all voters are connected: `--strict-reconfig-check`.
    pub needs_all_voters: bool,
    /// How many learners the cluster may have.
    pub max_learners: usize,
    /// Whether whoever reaches one of the node's peer ports counts as a member.
    pub peer_port_is_open: bool,
}

/// The version of this program, and of its formats.
pub fn version() -> Version {
    node::version::<Store>()
}

/// A running node of the key-value store. Dropping this value kills the node.
#[derive(Debug)]
pub struct Node {
    /// The running replica, through which the node is paused, stopped or killed.
    pub replica: node::Node<Store>,
    /// The node's handle, for the API and the supervisor.
    pub handle: Handle,
}

impl Node {
    /// Recovers the node from its disk and starts it. Must be called within a tokio runtime.
    pub fn start<P: Wire>(config: NodeConfig, limits: StoreLimits) -> Result<Self, StartError> {
        let (hub, updates) = mpsc::unbounded_channel();
        let publisher = Publisher::new(hub.downgrade());
        let (status, store_status) = watch::channel(StoreStatus::default());
        let activity = Arc::<Activity>::default();
        let leads = Arc::<AtomicBool>::default();
        let observer = StoreObserver {
            feed: ChangeFeed::default(),
            publisher: publisher.clone(),
            hub,
            status,
            recovered: Index::ZERO,
            measured_auth: None,
            log_growth: LogGrowth::default(),
            activity: Arc::clone(&activity),
            leads: Arc::clone(&leads),
        };
        let log_has_grown = Arc::clone(&observer.log_growth.has_grown);
        let data_dir = config.data_dir.clone();
        let replica = node::Node::start_observed::<P>(config, Store::default(), Box::new(observer))?;
        let node = replica.handle();
        let lease_keeper = LeaseKeeper::new(node.fault_model(), node.grace_period(), Expiry::MAX_VOTES);
        let settings = watch::Sender::new(LocalSettings {
            limits,
            slow_request: DEFAULT_SLOW_REQUEST,
            api: ApiSettings::default(),
            reported: BTreeMap::new(),
            etcd: None,
        });
        let shared = Arc::new(Shared {
            store_status,
            publisher: publisher.clone(),
            lease_keeper: Mutex::new(lease_keeper),
            lease_clocks: LeaseClocks::start(),
            lease_deciders: Peers::default(),
            settings,
            unusable_files: watch::Sender::default(),
            admission: watch::Sender::default(),
            activity,
            leads,
            is_stopping: AtomicBool::default(),
            journal: Mutex::default(),
            restarts: AtomicU64::default(),
            sockets: watch::Sender::default(),
            data_dir,
        });
        let handle = Handle { node, shared };
        // Next to the streams that it wakes.
        CLIENT_THREADS.spawn(changes::run_hub(updates, publisher));
        tokio::spawn(leases::run_leases(handle.clone()));
        tokio::spawn(maintenance::run_maintenance(handle.clone(), log_has_grown));
        tokio::spawn(leadership::hand_over_if_unreachable(handle.clone()));
        tokio::spawn(problem_log::observe(handle.clone()));
        Ok(Self { replica, handle })
    }
}

/// A copy of a few facts about the store, which can be read even while a long command keeps the apply thread busy.
#[derive(Clone, Debug, Default)]
struct StoreStatus {
    leases: Usage,
    /// The size of the users, roles and permissions, in bytes.
    auth_bytes: u64,
    compacted: i64,
    alarms: Vec<Alarm>,
    settings: Settings,
    revision: i64,
    bytes: u64,
    quota: Option<u64>,
    refusal: Option<KvError>,
    needs_login: bool,
}

/// Publishes the store's status and changes.
struct StoreObserver {
    feed: ChangeFeed,
    publisher: Publisher,
    hub: mpsc::UnboundedSender<ToHub>,
    status: watch::Sender<StoreStatus>,
    /// The index of the last slot that was in the log when the node started.
    recovered: Index,
    /// The revision of the users, roles and permissions whose size was last measured, and that size in bytes.
    measured_auth: Option<(u64, u64)>,
    log_growth: LogGrowth,
    activity: Arc<Activity>,
    leads: Arc<AtomicBool>,
}

impl Observer<Store> for StoreObserver {
    fn on_recovered(&mut self, last: Index) {
        self.recovered = last;
    }

    fn on_reply(&mut self, index: Index, proposal: &Proposal, reply: &Reply) {
        if index <= self.recovered {
            return;
        }
        self.log_growth.add(proposal.command.len());
        audit::executed(index, proposal, reply);
        match reply {
            Err(KvError::TooManyLeases) => log_reached(Limit::Leases, self.status.borrow().leases.capacity),
            Err(KvError::TooManyUsers) => log_reached(Limit::Users, MAX_AUTH_BYTES as u64),
            _ => {}
        }
        // Clients with a key send their commands to no port, so the leader counts them.
        if proposal.id.origin >= NodeId::FIRST_CLIENT && self.leads.load(Ordering::Relaxed) {
            self.activity.record(Duration::ZERO, || match Payload::from_bytes(proposal.command.clone()) {
                Ok(Payload::Client(_, command)) => Some((
                    operation_name(&command.op),
                    command.op.first_key().cloned(),
                    audit::name_of(proposal.id.origin),
                )),
                _ => None,
            });
        }
    }

    fn on_applied(&mut self, store: &Store) {
        self.feed.on_applied(store);
    }

    fn on_replaced(&mut self, store: &Store) {
        self.feed.on_replaced(store);
    }

    /// Publishes the store's current status, and forwards its latest changes to the watches.
    ///
    /// This runs before replies are sent, so a client that has its reply sees the command's effect in the status. A
    /// separate task notifies the watches, and yields after each group of them so that it does not hold up the replies.
    fn on_idle(&mut self, store: &Store) {
        let auth = store.auth();
        if self.measured_auth.is_none_or(|(revision, _)| revision != auth.revision) {
            self.measured_auth = Some((auth.revision, auth.to_bytes().len() as u64));
        }
        self.status.send_replace(StoreStatus {
            auth_bytes: self.measured_auth.map_or(0, |(_, bytes)| bytes),
            revision: store.revision(),
            bytes: store.memory(),
            leases: Usage { used: store.leases().len() as u64, capacity: store.max_leases() as u64 },
            quota: store.quota(),
            compacted: store.compacted(),
            alarms: store.alarms().collect(),
            settings: store.settings().clone(),
            refusal: store.refusal(),
            needs_login: store.auth_status().enabled,
        });
        self.feed.set_watched(self.publisher.fanout.has_subscribers(), store);
        for update in self.feed.drain() {
            // The hub ends only with the runtime.
            let _ = self.hub.send(ToHub::Update(update));
        }
    }
}

/// A handle to a running node of the key-value store, with any protocol. Cheap to clone. Extends the generic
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
    lease_keeper: Mutex<LeaseKeeper>,
    lease_clocks: LeaseClocks,
    /// The connections to the nodes that decide when leases end.
    lease_deciders: Peers,
    settings: watch::Sender<LocalSettings>,
    unusable_files: watch::Sender<Option<String>>,
    /// The limits of the server that serves the node.
    admission: watch::Sender<Weak<Admission>>,
    activity: Arc<Activity>,
    /// Whether the node was the leader at its last status.
    leads: Arc<AtomicBool>,
    is_stopping: AtomicBool,
    journal: Mutex<Journal>,
    restarts: AtomicU64,
    sockets: watch::Sender<Sockets>,
    data_dir: PathBuf,
}

impl Deref for Handle {
    type Target = node::Handle<Store>;

    fn deref(&self) -> &Self::Target {
        &self.node
    }
}

impl Handle {
    /// Proposes a maintenance command on behalf of this node.
    pub(crate) async fn maintain(&self, maintenance: Maintenance) -> Result<NodeReply<Reply>, NodeError> {
        self.execute(&Payload::Maintenance(maintenance)).await
    }

    async fn leadership(&self) -> Result<Leadership, NodeError> {
        let status = self.node.status(false).await?.replica;
        Ok(Leadership::of(self.id(), &status))
    }

    /// Whether auth is enabled, as of the last slot that this node has executed.
    pub(crate) fn needs_login(&self) -> bool {
        self.shared.store_status.borrow().needs_login
    }

    /// The store's revision, as of the last slot that this node has executed.
    pub(crate) fn revision(&self) -> i64 {
        self.shared.store_status.borrow().revision
    }

    /// The number of leases.
    pub(crate) fn leases(&self) -> u64 {
        self.shared.store_status.borrow().leases.used
    }

    /// How much of the store's limits is in use.
    pub(crate) fn store_usage(&self) -> Vec<(Limit, Usage)> {
        let store = self.shared.store_status.borrow();
        let users = Usage { used: store.auth_bytes, capacity: MAX_AUTH_BYTES as u64 };
        vec![(Limit::Leases, store.leases), (Limit::Users, users)]
    }

    /// Makes the node's status report how much of the limits in `admission` is in use.
    pub(crate) fn report_usage_of(&self, admission: &Arc<Admission>) {
        self.shared.admission.send_replace(Arc::downgrade(admission));
    }

    /// How much of each limit is in use, by the limit's name.
    fn usage(&self) -> BTreeMap<String, Usage> {
        let admission = self.shared.admission.borrow().upgrade();
        let of_server = admission.into_iter().flat_map(|admission| admission.usage());
        let all = of_server.chain(self.store_usage());
        all.map(|(limit, usage)| (limit.row().name.to_owned(), usage)).collect()
    }

    /// Publishes the changes of this node's store, which may be behind the leader's.
    pub(crate) fn publisher(&self) -> &Publisher {
        &self.shared.publisher
    }

    /// A copy of this node's store, to be read while the node continues. The copy holds all data that is overwritten in
    /// the meantime, so it should not be kept for long.
    pub(crate) async fn store(&self) -> Result<State<Store>, NodeError> {
        self.inspect(State::clone).await
    }

    /// Returns the time left until a lease expires, according to the nodes that decide on its expiry.
    ///
    /// `renewal` identifies the lease and its latest grant or keep-alive.
    pub(crate) async fn remaining_time(&self, renewal: Renewal) -> Result<Duration, tonic::Status> {
        self.shared.lease_clocks.remaining_time(self, renewal).await
    }

    /// Times the leases by this node's own clock.
    fn lease_keeper(&self) -> MutexGuard<'_, LeaseKeeper> {
        self.shared.lease_keeper.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The [status](node::Handle::status) of the node, with that of its store.
    pub async fn status(&self, digest: bool) -> Result<NodeStatus, NodeError> {
        let mut status = self.node.status(digest).await?;
        self.shared.leads.store(status.replica.role == Role::Leader, Ordering::Relaxed);
        let store = self.shared.store_status.borrow().clone();
        status.replica.why.extend(store.refusal.map(alarm_text));
        let has_diverged =
            status.divergence.is_some() || status.replica.lost.is_some_and(|lost| lost.is_executed);
        let diverged = has_diverged.then_some(Alarm { kind: AlarmKind::Corrupt, member: self.id() });
        Ok(NodeStatus {
            revision: store.revision,
            store_bytes: store.bytes,
            quota_bytes: store.quota.unwrap_or_else(|| self.limits().initial_quota()),
            compacted: store.compacted,
            alarms: store.alarms.into_iter().chain(diverged).map(alarm_report).collect(),
            auth_enabled: store.needs_login,
            peer_port_is_open: self.etcd_mode().is_some_and(|mode| mode.peer_port_is_open),
            shares_revocations: self.etcd_mode().is_none(),
            cluster_settings: store
                .settings
                .iter()
                .map(|(setting, value)| (setting.name().to_owned(), *value))
                .collect(),
            ..status
        }
        .reported())
    }

    /// Returns the node's status, including its measurements, settings and activity.
    ///
    /// This is slower than `status`. If `digest` is set, the digest of the node's state is included too.
    pub async fn full_status(&self, digest: bool) -> Result<NodeStatus, NodeError> {
        let status = self.status(digest).await?;
        let measurements = self.measurements().await?;
        let Shared { settings, unusable_files, activity, .. } = &*self.shared;
        let settings = settings.borrow().reported.clone();
        let unusable_files = unusable_files.borrow().clone();
        let limits = self.usage();
        let stalled_streams = activity.backlog.stalled();
        let slow_requests = activity.slow_requests();
        let recent = Recent { stalled_streams, slow_requests, ..self.journal().summary(self.now()) };
        let sockets = self.shared.sockets.borrow().clone();
        Ok(NodeStatus {
            measurements,
            limits,
            unusable_files,
            settings,
            activity: activity.report(),
            recent,
            sockets,
            restarts: self.shared.restarts.load(Ordering::Relaxed),
            ..status
        })
    }

    /// Tells the node what to report about its earlier runs: their number, and how long ago and how the latest of them
    /// have ended, the oldest first.
    pub fn report_earlier_runs(&self, restarts: u64, ends: Vec<(Duration, RunEnd)>) {
        self.shared.restarts.store(restarts, Ordering::Relaxed);
        for (age, end) in ends {
            self.journal().on_earlier_run(self.now(), age, end);
        }
    }

    pub(crate) fn report_sockets(&self, sockets: Sockets) {
        self.shared.sockets.send_replace(sockets);
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.shared.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Uses these settings from now on.
    pub fn reload(&self, settings: LocalSettings) {
        self.activity().slow_us.store(settings.slow_request.as_micros() as u64, Ordering::Relaxed);
        self.shared.settings.send_replace(settings);
    }

    pub(crate) fn api_settings(&self) -> ApiSettings {
        self.shared.settings.borrow().api
    }

    pub(crate) fn etcd_mode(&self) -> Option<EtcdMode> {
        self.shared.settings.borrow().etcd
    }

    fn limits(&self) -> StoreLimits {
        self.shared.settings.borrow().limits
    }

    /// Reports why the node's certificate files cannot be used. `None` reports that the files are usable.
    pub fn set_unusable_files(&self, why: Option<String>) {
        self.shared.unusable_files.send_replace(why);
    }

    pub(crate) fn activity(&self) -> &Arc<Activity> {
        &self.shared.activity
    }

    /// Prepares the node for a graceful shutdown.
    ///
    /// The node stops reporting itself as ready. If it is the leader, it transfers leadership to another voter if
    /// possible.
    pub async fn retire(&self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        leadership::hand_over(self).await;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.is_stopping.load(Ordering::Relaxed)
    }

    /// Signs a statement that this node has had the state with this digest, for a backup.
    ///
    /// Returns `None` if that state is not the snapshot that was pinned for the backup, or if the node has no signing
    /// key.
    pub(crate) async fn sign_state(&self, state: &Digest) -> Result<Option<Attestation>, NodeError> {
        let digest = *state;
        self.attest(digest, move |store| store.pinned_snapshot(&digest).is_some()).await
    }
}

/// Returns a message which explains that an alarm blocks writes. `refusal` is the error with which the writes fail.
fn alarm_text(refusal: KvError) -> String {
    let why = match refusal {
        KvError::NoSpace => "the store has reached its quota, or the disks are nearly full",
        _ => "acknowledged writes may be lost",
    };
    format!("an alarm refuses writes: {why} (see `kv alarm list`)")
}

pub(crate) fn alarm_report(Alarm { kind, member }: Alarm) -> AlarmReport {
    let name = match kind {
        AlarmKind::NoSpace => AlarmReport::NO_SPACE,
        AlarmKind::Corrupt => AlarmReport::CORRUPT,
    };
    AlarmReport { name: name.to_owned(), member: Some(member).filter(|id| *id != NodeId::ZERO) }
}
