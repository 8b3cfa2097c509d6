//! [`Upstream`]: how a server reaches the store.
//!
//! A [`node`] has a replica of the store. A [`gateway`] is a client of the cluster. The layers above see only the
//! trait, and [`assembly`](crate::assembly) chooses the implementation.
//!
//! The *nearest state* is the state that is cheapest to read. For a node, that is its own replica, which may be
//! behind. For a gateway, that is the current state of the cluster.
//!
//! The trait is used as a trait object, so that the services are compiled only once. A request to the store costs one
//! boxed future.

pub(crate) mod availability;
pub(crate) mod gateway;
pub(crate) mod identity;
pub(crate) mod maintenance;
mod no_space;
pub(crate) mod node;
pub(crate) mod read_points;
mod snapshot;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Bearer, Header};
use consensusctl_client::{Client, WatchEnd};
use consensusctl_coordination::{Availability, Freshness};
use consensusctl_core::transport::Subject;
use consensusctl_kv::{Action, Alarm, Changes, Command, KeyRange, Op, Renewal};
use consensusctl_node::NodeError;
use consensusctl_telemetry::{AlarmReport, Limit, Usage};
use futures_util::future::BoxFuture;
use identity::UserIdentity;
use maintenance::MaintenanceOps;
use read_points::ReadPoints;
use tonic::Status;

use crate::admission::fair_queue::Permit;
use crate::api::errors::ExecuteResult;
use crate::api::flow::Flow;
use crate::node::fanout::Subscriber;
use crate::observe::exposition::Metrics;
use crate::observe::sampler::Sampler;

/// A future that reads past changes of the store for a watch. The inner error ends only that watch.
pub(crate) type PastChanges = Pin<Box<dyn Future<Output = Result<Result<Changes, WatchEnd>, Status>> + Send>>;

/// A future that completes when a subscriber has caught up with the store's changes. Returned by `Upstream::sync`.
pub(crate) type Synced = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

/// What a server does about a password from etcd's snapshot, whose key anyone with that snapshot can derive.
pub(crate) enum ImportedPasswords<'a> {
    /// It refuses tokens with that key, and replaces the key when the user shows the password. This takes a node that
    /// the cluster trusts to act as root.
    Replace,
    /// It leaves that to a node, which it reaches with this client.
    Forward(&'a Client),
    /// It can do nothing, because the cluster trusts no single replica. A restore into such a cluster brings no such
    /// passwords.
    Keep,
}

/// Signs the summary of a read's result, such as its digest, so that a BFT client can compare the results of several
/// replicas.
pub(crate) trait SummarySigner: Sync {
    /// Signs that the encoded request `range` with this nonce has the result `summary`. Returns the encoded signature,
    /// or `None` if the server has no key.
    fn sign(&self, nonce: u64, range: &Bytes, summary: &Bytes) -> Option<Bytes>;
}

/// The context that accompanies a request to the store: the caller's identity, the request's size, and its fair queue
/// permit.
///
/// The default value describes an anonymous request that the server makes itself.
#[derive(Default)]
pub(crate) struct RequestTicket {
    /// The identity under which the store authorizes the request.
    pub(crate) identity: UserIdentity,
    /// The size of the request.
    pub(crate) bytes: usize,
    /// The request's permit from the fair queue, which is kept for as long as the server works on the request.
    pub(crate) permit: Option<Arc<Permit>>,
}

impl RequestTicket {
    /// Creates a ticket that bypasses the admission queues, for a small request that the server itself makes on behalf
    /// of a user.
    pub(crate) fn unqueued(identity: UserIdentity) -> Self {
        Self { identity, bytes: 0, permit: None }
    }
}

/// Lets an [`Upstream`] authenticate and authorize the caller on demand. Each method may wait or refuse the caller, so
/// an upstream calls only the methods that it needs.
#[tonic::async_trait]
pub(crate) trait CallerAccess: Sync {
    /// Authenticates the caller, and returns their identity.
    async fn identity(&self) -> Result<UserIdentity, Status>;

    /// Authenticates the caller, and returns the [`Flow`] under which their requests wait in fair queues.
    async fn flow(&self) -> Result<Flow, Status>;

    /// Refuses the caller unless they may perform `action`. A node may allow the action based on its own, possibly
    /// stale, replica.
    async fn authorize(&self, action: Action) -> Result<(), Status>;

    /// Authenticates the caller, validates `op`, and waits in the fair queue for requests to the cluster. `bytes` is
    /// the size of the request.
    async fn admit(&self, op: &Op, bytes: usize) -> Result<RequestTicket, Status>;
}

/// The backend through which a server reaches the store: a node's own replica, or a gateway's client of the cluster.
#[tonic::async_trait]
pub(crate) trait Upstream: Send + Sync {
    // Facts about the server.

    /// The name of this server in spans.
    fn name(&self) -> String;

    /// The id of the cluster; 0 if the id is not known.
    fn cluster_id(&self) -> u64;

    /// Whether this server has found a fault in its files, and so executes nothing more.
    fn is_quarantined(&self) -> bool;

    /// Whether this server runs with etcd's flags, and so knows the exact URLs of the members.
    fn has_etcd_flags(&self) -> bool {
        false
    }

    // Requests to the store.

    /// Orders and executes a command.
    async fn execute(&self, command: Command, ticket: RequestTicket) -> ExecuteResult;

    /// Reads linearizably. `op` must not write.
    async fn read(&self, op: Op, ticket: RequestTicket) -> ExecuteResult;

    /// Reads the *nearest state*: a node's own replica, or for a gateway the cluster's current state. A replica may be
    /// stale; call [`catch_up`](Self::catch_up) first to limit that.
    async fn read_nearest(&self, op: Op, ticket: RequestTicket) -> ExecuteResult;

    /// Gives the backend the chance to serve a linearizable read with its own admission control.
    ///
    /// A gateway takes over each range read that may return several keys, because it must reserve memory for the
    /// result. A node takes over no read, because its results share their memory with the store.
    ///
    /// The returned future calls [`CallerAccess::admit`] itself, possibly twice. Returns `None` if the request should
    /// go through [`read`](Self::read) as usual.
    fn take_over_read<'a>(
        &'a self,
        caller: &'a dyn CallerAccess,
        op: &'a Op,
        bytes: usize,
    ) -> Option<BoxFuture<'a, ExecuteResult>>;

    /// Whether callers may ask for state that is possibly stale. Otherwise, all their reads are linearizable.
    fn offers_serializable_reads(&self) -> bool;

    /// The remaining time of a lease.
    async fn remaining_time(&self, caller: &dyn CallerAccess, renewal: Renewal) -> Result<Duration, Status>;

    /// Returns the signer for summaries of read results, which BFT clients compare between replicas. Fails if this
    /// server offers no summaries.
    fn summary_signer(&self) -> Result<&dyn SummarySigner, Status>;

    // The freshness of the nearest state.

    /// Returns the `ReadPoints`, which look up the cluster's current revision and auth status.
    ///
    /// All callers that wait for such a lookup share one linearizable read.
    fn read_points(&self) -> &ReadPoints;

    /// The levels of freshness at which to try a check of a login or a permission, the cheapest first.
    ///
    /// The last level is [`Freshness::Current`]. Only a refusal at that level is final, because stale state may lack a
    /// new user or permission.
    fn freshness_levels(&self) -> &'static [Freshness];

    /// Waits until the state that [`read_nearest`](Self::read_nearest) reads is at least as fresh as `freshness`.
    async fn catch_up(&self, freshness: Freshness) -> Result<(), Status>;

    /// Whether [`read_nearest`](Self::read_nearest) already sees every write that was acknowledged before this server
    /// started.
    fn is_fresh_since_start(&self) -> bool;

    /// Whether the keys and values in the result of a write share their memory with a store in this process.
    fn writes_share_values(&self) -> bool;

    // Users and certificates.

    /// Whether the cluster trusts this server to report what a caller's certificate says.
    fn vouches_for_certificates(&self) -> bool;

    /// Whether the certificate of a member or of the operator allows `action` without a login.
    fn is_open_to(&self, subject: Subject, action: &Action) -> bool;

    /// Whether `subject` is a node that does not belong to the cluster, such as a removed member.
    fn is_outsider(&self, subject: Subject) -> bool;

    /// The identity under which this server acts for the holder of a client certificate with this name.
    fn identity_of_certificate(&self, name: String) -> UserIdentity;

    /// Returns the identity under which this server acts for the sender of a token. The token is not verified yet.
    /// Returns `None` if the token is not meant for this server.
    fn identity_of_bearer(&self, bearer: Bearer) -> Option<UserIdentity>;

    /// What this server does about passwords from etcd's snapshot.
    fn imported_passwords(&self) -> ImportedPasswords<'_>;

    /// Whether auth is enabled, as far as is known without asking the cluster.
    fn needs_login(&self) -> bool;

    /// How much of the store's limits is in use. Empty if this server has no store.
    fn store_usage(&self) -> Vec<(Limit, Usage)> {
        Vec::new()
    }

    /// Whether a caller with an invalid token can be treated as anonymous right away.
    ///
    /// If not, the server must first ask the cluster whether authentication is enabled.
    fn ignores_invalid_tokens(&self) -> bool;

    /// Reads the login challenge of `user`: the data that is needed, besides the password, to create a token. `flow`
    /// identifies the caller in fair queues.
    async fn challenge(&self, user: String, flow: Option<&Flow>) -> ExecuteResult;

    // Changes of keys.

    /// Adds a subscriber to the store's changes. The subscriber is up to date only after a [`sync`](Self::sync).
    fn subscribe(&self) -> Subscriber;

    /// Waits until `subscriber` has received every change to the store that a client of this server may already know
    /// about.
    fn sync(&self, subscriber: &Subscriber) -> Synced;

    /// Reads the changes from revision `from` on, for a subscriber that has missed them.
    fn past_changes(&self, subscriber: &Subscriber, keys: KeyRange, from: i64) -> PastChanges;

    // Status and maintenance.

    /// The header for a response about the current state of the store.
    async fn header(&self) -> Result<pb::ResponseHeader, Status>;

    /// Returns the response header for a newly opened stream. The header does not include a revision.
    async fn stream_header(&self) -> Result<Header, Status>;

    /// Whether this server is in contact with a cluster that has a leader.
    async fn has_leader(&self) -> bool;

    /// Whether a timeout can be blamed on a missing leader.
    ///
    /// A node blames the timeout on a missing leader if its replica knows no leader. A gateway never does, because it
    /// would have to trust the claim of a single replica.
    async fn blames_timeout_on_leader(&self) -> bool;

    /// Starts to observe whether this server keeps up with the cluster. Must be called within a tokio runtime.
    fn observe_availability(self: Arc<Self>) -> Sampler<Availability>;

    /// Returns the part of etcd's `Status` response that this server can fill in, and the active alarms. Refuses a
    /// caller who may not inspect the cluster.
    async fn status(
        &self,
        caller: &dyn CallerAccess,
    ) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status>;

    /// Returns an alarm while this server's own disk is full, and one for each peer that has diverged.
    ///
    /// These alarms are not replicated in the store, because the node that they concern could not write them. They last as
    /// long as their cause.
    async fn observed_alarms(&self) -> Vec<Alarm>;

    /// The members of the cluster. `local_addr` is the address at which the caller reached this server.
    async fn members(
        &self,
        caller: &dyn CallerAccess,
        local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status>;

    /// The maintenance operations, for a caller whose call has been authorized.
    async fn maintenance<'a>(
        &'a self,
        caller: &dyn CallerAccess,
    ) -> Result<Box<dyn MaintenanceOps + 'a>, Status>;

    /// Adds the metrics that this kind of server has in addition to those of its ports.
    async fn add_metrics(&self, metrics: &mut Metrics) -> Result<(), NodeError>;
}
