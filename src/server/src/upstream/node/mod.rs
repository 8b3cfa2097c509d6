//! [`NodeUpstream`]: serves requests with a node's own replica.

mod maintenance;
mod metrics;
mod reports;
mod requests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::Bearer;
use consensusctl_core::transport::Subject;
use consensusctl_core::{self as consensus, Encode as _, FaultModel};
use consensusctl_kv::{
    Action, Alarm, AlarmKind, CatchUpRead, Command, Compacted, Credential, Freshness, KeyRange, Op, Payload,
    ReadSummary, Renewal, RevisionPart, SCAN_UNITS, Store, WATCH_RESPONSE_BYTES,
};
use consensusctl_node::CLIENT_THREADS;
use consensusctl_telemetry::{Limit, Usage};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::Status;

use super::Upstream;
use super::changes::{ChangeSource, PastChanges, Synced};
use super::identities::{Identities, ImportedPasswords, UserIdentity};
use super::no_space::SpaceAlarm;
use super::read_points::{ReadPointSource, ReadPoints};
use super::store::{CallerAccess, RequestTicket, StoreAccess};
use crate::admission::connection_slots::ConnectionMemory;
use crate::admission::fair_queue::Permit;
use crate::admission::work::{Lane, Work};
use crate::api::errors::{ExecuteResult, node_error};
use crate::api::flow::Flow;
use crate::node::Handle;
use crate::node::fanout::Subscriber;
use crate::node::renewals::{is_renewal, renew_at_leader};

/// How often a starting node checks whether it can attempt its first linearizable read.
const START_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The weight of a read of past changes. Two fill their lane, because linearizable reads of ranges wait behind them on
/// the query thread.
const PAST_READ_UNITS: usize = 32 * SCAN_UNITS;

/// The [`Upstream`] of a node, which serves requests through the node's own replica.
pub(crate) struct NodeUpstream {
    node: Handle,
    work: Work,
    read_points: Arc<ReadPoints>,
    space_alarm: SpaceAlarm,
}

impl NodeUpstream {
    /// Creates an upstream that serves requests from the local `node`.
    pub(crate) fn start(node: Handle, work: Work) -> Upstream {
        // The task of the read points runs next to the calls that wait for it.
        let _on_client_threads = CLIENT_THREADS.enter();
        let read_points = ReadPoints::start(Arc::new(node.clone()));
        let name = format!("node {}", node.id());
        let cluster_id = node.cluster_id();
        let space_alarm = SpaceAlarm::default();
        let this = Arc::new(Self { node, work, read_points: Arc::clone(&read_points), space_alarm });
        Upstream {
            name,
            cluster_id,
            store: this.clone(),
            identities: this.clone(),
            changes: this.clone(),
            reports: this.clone(),
            read_points,
            replica: Some(this),
        }
    }

    /// Whether the nodes of the cluster trust each other.
    fn trusts_members(&self) -> bool {
        self.node.fault_model() == FaultModel::Crash
    }

    /// Returns a handle whose requests keep `permit` until the node has finished them.
    fn node_holding(&self, permit: Option<Arc<Permit>>) -> consensusctl_node::Handle<Store> {
        let node: &consensusctl_node::Handle<Store> = &self.node;
        permit.map_or_else(|| node.clone(), |permit| node.holding(permit))
    }

    /// Whether this server has found a fault in its files, and so executes nothing more.
    pub(crate) fn is_quarantined(&self) -> bool {
        self.node.is_quarantined()
    }

    /// Whether this server runs with etcd's flags, and so knows the exact URLs of the members.
    pub(crate) fn has_etcd_flags(&self) -> bool {
        self.node.etcd_mode().is_some()
    }

    /// Waits until the state that [`StoreAccess::read_nearest`] reads is at least as fresh as `freshness`.
    pub(crate) async fn catch_up(&self, freshness: Freshness) -> Result<(), Status> {
        let read_point = match freshness.read_point(self.read_points.first()) {
            Some(known) => known,
            None => self.read_points.next().await?.auth.applied,
        };
        self.node.wait_until_applied(read_point).await.map_err(node_error)
    }

    /// Whether [`StoreAccess::read_nearest`] already sees every write that was acknowledged before this server
    /// started.
    pub(crate) fn is_fresh_since_start(&self) -> bool {
        let Some(first) = self.read_points.first() else { return false };
        matches!(self.node.wait_until_applied(first).now_or_never(), Some(Ok(())))
    }

    /// Whether the keys and values in the result of a write share their memory with a store in this process.
    pub(crate) fn writes_share_values(&self) -> bool {
        // Under BFT, the result of a write is decoded from the bytes on which the replicas have agreed.
        self.node.fault_model() == FaultModel::Crash
    }

    /// Whether the certificate of a member or of the operator allows `action` without a login.
    pub(crate) fn is_open_to(&self, subject: Subject, action: &Action) -> bool {
        match subject {
            Subject::Operator => action.is_open_to_operator(),
            // A node that is about to join does not know its id yet.
            Subject::Node(_) => self.has_etcd_flags() && *action == Action::Inspect,
        }
    }

    /// Whether `subject` is a node that does not belong to the cluster, such as a removed member.
    pub(crate) fn is_outsider(&self, subject: Subject) -> bool {
        let Subject::Node(id) = subject else { return false };
        // Under etcd's flags, a certificate names no member, and clients may have theirs from the same CA.
        if self.has_etcd_flags() {
            return false;
        }
        self.node.configuration().get(id).is_none()
    }

    /// How much of the store's limits is in use.
    pub(crate) fn store_usage(&self) -> Vec<(Limit, Usage)> {
        self.node.store_usage()
    }

    /// Whether a timeout can be blamed on a missing leader.
    pub(crate) async fn blames_timeout_on_leader(&self) -> bool {
        self.node.status(false).await.is_ok_and(|status| status.replica.leader.is_none())
    }

    /// Returns an alarm while this server's own disk is full, and one for each peer that has diverged.
    ///
    /// These alarms are not replicated in the store, because the node that they concern could not write them. They last as
    /// long as their cause.
    pub(crate) async fn observed_alarms(&self) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        if self.node.status(false).await.is_ok_and(|status| status.disk_full) {
            alarms.push(Alarm { kind: AlarmKind::NoSpace, member: self.node.id() });
        }
        let links = self.node.measurements().await.map_or_default(|measured| measured.links);
        let diverged = links.iter().filter(|link| link.has_diverged && link.is_heard());
        alarms.extend(diverged.map(|link| Alarm { kind: AlarmKind::Corrupt, member: link.peer }));
        alarms
    }

    /// Signs that the encoded request `range` with this nonce has the result `summary`, so that a BFT client can compare
    /// the results of several replicas. Returns the encoded signature, or `None` if the node has no key.
    pub(crate) fn sign_summary(&self, nonce: u64, range: &Bytes, summary: &Bytes) -> Option<Bytes> {
        let statement = ReadSummary::statement(self.node.cluster_id(), nonce, range, summary);
        Some(self.node.sign(&statement)?.to_bytes())
    }

    /// Reads a part of a revision: see [`Store::revision_part`].
    pub(crate) async fn revision_part(
        &self,
        flow: &Flow,
        keys: KeyRange,
        revision: i64,
        position: u32,
        max_bytes: usize,
    ) -> Result<Result<RevisionPart, Compacted>, Status> {
        let read = move |store: &Store| store.revision_part(&keys, revision, position, max_bytes);
        read_past(&self.node, &self.work, flow, read).await
    }
}

/// Has `read` look into the store, which also has the changes that have left the buffer of recent events.
async fn read_past<T: Send + 'static>(
    node: &Handle,
    work: &Work,
    flow: &Flow,
    read: impl FnOnce(&Store) -> T + Send + 'static,
) -> Result<T, Status> {
    let _permit = work.admit(Lane::LocalScans, flow, PAST_READ_UNITS, 0).await;
    node.scan(move |state| read(state)).await.map_err(node_error)
}

#[tonic::async_trait]
impl StoreAccess for NodeUpstream {
    async fn execute(&self, command: Command, ticket: RequestTicket) -> ExecuteResult {
        // The node keeps the permit even if the caller gives up.
        let node = self.node_holding(ticket.permit.clone());
        let credential = ticket.identity.credential;
        if self.space_alarm.concerns(&command.op) {
            self.space_alarm.check(|op| requests::read(&node, credential.clone(), op)).await?;
        }
        let guard = self.read_points.guard(&command.op, ticket.permit.as_ref());
        let may_ask_leader = is_renewal(&command) && self.trusts_members();
        let payload = Payload::Client(credential, command);
        let answer = if may_ask_leader {
            // In a box, because space for it would make every write larger.
            Box::pin(async { requests::renew(&node, &payload, renew_at_leader(&self.node, &payload)).await })
                .await
        } else {
            requests::execute(&node, &payload).await
        };
        guard.on_answer(&answer);
        answer.inspect_err(|status| self.space_alarm.on_refusal(status))
    }

    async fn read(&self, op: Op, ticket: RequestTicket) -> ExecuteResult {
        // A failed read leaves its permit behind. That starts a shared read, whose failure ends the waiting calls.
        let guard = self.read_points.guard(&op, ticket.permit.as_ref());
        let node = self.node_holding(ticket.permit);
        let answer = requests::read(&node, ticket.identity.credential, op).await;
        guard.on_answer(&answer);
        answer
    }

    async fn read_nearest(&self, op: Op, ticket: RequestTicket) -> ExecuteResult {
        let node = self.node_holding(ticket.permit);
        requests::read_serializable(&node, ticket.identity.credential, op).await
    }

    fn take_over_read<'a>(
        &'a self,
        _caller: &'a dyn CallerAccess,
        _op: &'a Op,
        _bytes: usize,
    ) -> Option<BoxFuture<'a, ExecuteResult>> {
        // A result shares its keys and values with the store, so no memory must be reserved.
        None
    }

    async fn remaining_time(&self, _caller: &dyn CallerAccess, renewal: Renewal) -> Result<Duration, Status> {
        self.node.remaining_time(renewal).await
    }
}

impl Identities for NodeUpstream {
    fn vouches_for_certificates(&self) -> bool {
        self.trusts_members()
    }

    fn identity_of_certificate(&self, name: String) -> UserIdentity {
        UserIdentity { credential: Credential::Certificate(name), client: None, is_read_only: false }
    }

    fn identity_of_bearer(&self, bearer: Bearer) -> Option<UserIdentity> {
        let is_read_only = matches!(bearer, Bearer::ReadOnly(_));
        let delegation = match bearer {
            Bearer::Token(token) => token.delegate_to(self.node.id()),
            Bearer::ReadOnly(proof) if proof.is_read_only_at(self.node.id()) => proof,
            Bearer::ReadOnly(_) => return None,
        };
        Some(UserIdentity {
            credential: Credential::Delegation(Arc::new(delegation)),
            client: None,
            is_read_only,
        })
    }

    fn imported_passwords(&self) -> ImportedPasswords<'_> {
        if self.trusts_members() { ImportedPasswords::Replace } else { ImportedPasswords::Keep }
    }

    fn needs_login(&self) -> bool {
        self.node.needs_login()
    }
}

impl ChangeSource for NodeUpstream {
    fn subscribe(&self) -> Subscriber {
        self.node.publisher().fanout.subscribe()
    }

    fn sync(&self, _subscriber: &Subscriber) -> Synced {
        let synced = self.node.publisher().sync(&self.node);
        Box::pin(async { synced.await.map_err(node_error) })
    }

    fn past_changes(&self, read: CatchUpRead, flow: Flow, _memory: Option<ConnectionMemory>) -> PastChanges {
        let work = self.work.clone();
        let node = self.node.clone();
        Box::pin(async move {
            let read = move |store: &Store| store.missed_changes(&read, WATCH_RESPONSE_BYTES);
            Ok(read_past(&node, &work, &flow, read).await?.map_err(Into::into))
        })
    }
}

#[tonic::async_trait]
impl ReadPointSource for Handle {
    async fn read_anonymously(&self, op: Op) -> ExecuteResult {
        requests::read(self, Credential::default(), op).await
    }

    /// Waits until a caller needs the first linearizable read, or until that read is likely to succeed.
    ///
    /// A node serves serializable reads only after one linearizable read. It makes that read unprompted, in case it
    /// loses the quorum later.
    async fn wait_for_first_read(&self, wanted: &Notify) {
        while timeout(START_POLL_INTERVAL, wanted.notified()).await.is_err() {
            match self.status(false).await {
                Ok(status) if can_read(&status.replica) => return,
                Ok(_) => {}
                Err(_) => return wanted.notified().await,
            }
        }
    }

    fn on_first_read_point(&self) {
        // In etcd's words, for which test harnesses wait.
        tracing::info!("ready to serve client requests");
    }
}

/// Whether enough of the cluster is up that a read is likely to succeed.
///
/// Reading earlier is harmful under PBFT: the read would wait for replicas that are still starting, and this replica
/// would blame the delay on the primary.
fn can_read(replica: &consensus::Status) -> bool {
    let reporting = replica.peers.iter().filter(|peer| peer.matched > 0).count();
    replica.leader.is_some() && replica.applied > 0 && 2 * reporting >= replica.peers.len()
}
