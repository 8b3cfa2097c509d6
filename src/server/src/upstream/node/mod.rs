//! [`NodeUpstream`]: serves requests with a node's own replica.

mod maintenance;
mod metrics;
mod requests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Bearer, Header};
use consensusctl_coordination::{Availability, AvailabilityJudge, Freshness, ReadSummary};
use consensusctl_core::transport::Subject;
use consensusctl_core::{self as consensus, Encode as _, FaultModel, Time};
use consensusctl_kv::{
    Action, Alarm, AlarmKind, AuthOp, Command, Credential, KeyRange, Op, Payload, Renewal, Store,
};
use consensusctl_node::NodeError;
use consensusctl_telemetry::{AlarmReport, Limit, NodeStatus, SILENCE_TIMEOUT, Usage};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{StreamExt as _, unfold};
use maintenance::NodeMaintenance;
use metrics::add_node;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::availability::observation_interval;
use super::identity::UserIdentity;
use super::maintenance::MaintenanceOps;
use super::no_space::SpaceAlarm;
use super::read_points::{ReadPointSource, ReadPoints};
use super::{CallerAccess, ImportedPasswords, PastChanges, RequestTicket, SummarySigner, Synced, Upstream};
use crate::admission::fair_queue::Permit;
use crate::admission::queues::Queues;
use crate::api::errors::{ExecuteResult, node_error};
use crate::api::flow::Flow;
use crate::node::fanout::Subscriber;
use crate::node::{Handle, membership};
use crate::observe::exposition::Metrics;
use crate::observe::sampler::{Sample, Sampler};

/// How often a starting node checks whether it can attempt its first linearizable read.
const START_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The [`Upstream`] of a node, which serves requests through the node's own replica.
pub(crate) struct NodeUpstream {
    node: Handle,
    queues: Arc<Queues>,
    read_points: ReadPoints,
    space_alarm: SpaceAlarm,
}

impl NodeUpstream {
    /// Creates an upstream that serves requests from the local `node`.
    ///
    /// Must be called within a tokio runtime, because it spawns a background task for [`ReadPoints`].
    pub(crate) fn start(node: Handle, queues: Arc<Queues>) -> Self {
        let read_points = ReadPoints::start(Arc::new(node.clone()));
        Self { node, queues, read_points, space_alarm: SpaceAlarm::default() }
    }

    /// Whether the nodes of the cluster trust each other.
    fn trusts_members(&self) -> bool {
        self.node.fault_model() == FaultModel::Crash
    }

    fn header_of(&self, status: &NodeStatus) -> Header {
        Header { cluster_id: self.node.cluster_id(), member_id: self.node.id(), epoch: status.replica.epoch }
    }

    /// Returns a handle whose requests keep `permit` until the node has finished them.
    fn node_holding(&self, permit: Option<Arc<Permit>>) -> consensusctl_node::Handle<Store> {
        let node: &consensusctl_node::Handle<Store> = &self.node;
        permit.map_or_else(|| node.clone(), |permit| node.holding(permit))
    }

    /// The node's status with its measurements, and whether the node has a leader.
    async fn observe(&self) -> (NodeStatus, bool) {
        let ask = async {
            let measurements = self.node.measurements().await.ok()?;
            let status = NodeStatus { measurements, ..self.node.status(false).await.ok()? };
            Some((status, self.has_leader().await))
        };
        // A node that has stopped, or whose core does not answer, has no leader.
        timeout(SILENCE_TIMEOUT, ask).await.ok().flatten().unwrap_or_default()
    }
}

#[tonic::async_trait]
impl Upstream for NodeUpstream {
    fn name(&self) -> String {
        format!("node {}", self.node.id())
    }

    fn cluster_id(&self) -> u64 {
        self.node.cluster_id()
    }

    fn is_quarantined(&self) -> bool {
        self.node.is_quarantined()
    }

    async fn execute(&self, command: Command, ticket: RequestTicket) -> ExecuteResult {
        // The node keeps the permit even if the caller gives up.
        let node = self.node_holding(ticket.permit.clone());
        let credential = ticket.identity.credential;
        if self.space_alarm.concerns(&command.op) {
            self.space_alarm.check(|op| requests::read(&node, credential.clone(), op)).await?;
        }
        let guard = self.read_points.guard(&command.op, ticket.permit.as_ref());
        let payload = Payload::Client(credential, command);
        let answer = requests::execute(&node, &payload).await;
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

    fn offers_serializable_reads(&self) -> bool {
        true
    }

    async fn remaining_time(&self, caller: &dyn CallerAccess, renewal: Renewal) -> Result<Duration, Status> {
        let flow = caller.flow().await?;
        let _place = self.queues.lease_questions.acquire(&flow).await;
        self.node.remaining_time(renewal).await
    }

    fn summary_signer(&self) -> Result<&dyn SummarySigner, Status> {
        Ok(self)
    }

    fn read_points(&self) -> &ReadPoints {
        &self.read_points
    }

    fn freshness_levels(&self) -> &'static [Freshness] {
        &[Freshness::SinceStart, Freshness::Current]
    }

    async fn catch_up(&self, freshness: Freshness) -> Result<(), Status> {
        let read_point = match freshness.read_point(self.read_points.first()) {
            Some(known) => known,
            None => self.read_points.next().await?.auth.applied,
        };
        self.node.wait_until_applied(read_point).await.map_err(node_error)
    }

    fn is_fresh_since_start(&self) -> bool {
        let Some(first) = self.read_points.first() else { return false };
        matches!(self.node.wait_until_applied(first).now_or_never(), Some(Ok(())))
    }

    fn has_etcd_flags(&self) -> bool {
        self.node.etcd_mode().is_some()
    }

    fn writes_share_values(&self) -> bool {
        // Under BFT, the result of a write is decoded from the bytes on which the replicas have agreed.
        self.node.fault_model() == FaultModel::Crash
    }

    fn vouches_for_certificates(&self) -> bool {
        self.trusts_members()
    }

    fn is_open_to(&self, subject: Subject, action: &Action) -> bool {
        match subject {
            Subject::Operator => action.is_open_to_operator(),
            // A node that is about to join does not know its id yet.
            Subject::Node(_) => self.has_etcd_flags() && *action == Action::Inspect,
        }
    }

    fn is_outsider(&self, subject: Subject) -> bool {
        let Subject::Node(id) = subject else { return false };
        // Under etcd's flags, a certificate names no member, and clients may have theirs from the same CA.
        if self.has_etcd_flags() {
            return false;
        }
        self.node.configuration().get(id).is_none()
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

    fn store_usage(&self) -> Vec<(Limit, Usage)> {
        self.node.store_usage()
    }

    fn needs_login(&self) -> bool {
        self.node.needs_login()
    }

    fn ignores_invalid_tokens(&self) -> bool {
        !self.node.needs_login()
    }

    async fn challenge(&self, user: String, _flow: Option<&Flow>) -> ExecuteResult {
        // A quarantined node cannot catch up. Every other node checks the token against its own state.
        let freshness = if self.is_quarantined() { Freshness::SinceStart } else { Freshness::Current };
        self.catch_up(freshness).await?;
        self.read_nearest(Op::Auth(AuthOp::Challenge(user)), RequestTicket::default()).await
    }

    fn subscribe(&self) -> Subscriber {
        self.node.publisher().fanout.subscribe()
    }

    fn sync(&self, _subscriber: &Subscriber) -> Synced {
        let synced = self.node.publisher().sync(&self.node);
        Box::pin(async { synced.await.map_err(node_error) })
    }

    fn past_changes(&self, _subscriber: &Subscriber, keys: KeyRange, from: i64) -> PastChanges {
        let node = self.node.clone();
        Box::pin(async move {
            let changes = node.publisher().past(&node, keys, from).await;
            Ok(changes.map_err(node_error)?.map_err(Into::into))
        })
    }

    async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        let status = self.node.status(false).await.map_err(node_error)?;
        Ok(self.header_of(&status).at(status.revision))
    }

    async fn stream_header(&self) -> Result<Header, Status> {
        let status = self.node.status(false).await.map_err(node_error)?;
        Ok(self.header_of(&status))
    }

    async fn has_leader(&self) -> bool {
        let knows_leader = self.node.status(false).await.is_ok_and(|status| status.replica.leader.is_some());
        // A BFT replica keeps its view while no request waits, even if it is cut off.
        knows_leader
            && (self.node.fault_model() == FaultModel::Crash
                || self.node.hears_quorum().await.unwrap_or(false))
    }

    async fn blames_timeout_on_leader(&self) -> bool {
        self.node.status(false).await.is_ok_and(|status| status.replica.leader.is_none())
    }

    fn observe_availability(self: Arc<Self>) -> Sampler<Availability> {
        let state = (self, AvailabilityJudge::default(), Time::ZERO);
        let samples = unfold(state, |(upstream, mut judge, due)| async move {
            // The judge's clock leaves out the time by which an observation begins late, because the node did not run.
            let began = Instant::now();
            let (status, has_leader) = upstream.observe().await;
            let now = due + began.elapsed();
            let value = judge.node(now, &status, upstream.node.fault_model(), has_leader);
            // Observing a node is cheap, so a node is observed all the time.
            let sample = Sample { valid_for: observation_interval(&value), continues: true, value };
            let next_due = now + sample.valid_for;
            Some((sample, (upstream, judge, next_due)))
        });
        Sampler::start(samples.boxed(), true)
    }

    async fn status(
        &self,
        caller: &dyn CallerAccess,
    ) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status> {
        caller.authorize(Action::Inspect).await?;
        let node = &self.node;
        let mut status = node.status(false).await.map_err(node_error)?;
        let has_leader = self.has_leader().await;
        if status.disk_full {
            status
                .alarms
                .push(AlarmReport { name: AlarmReport::NO_SPACE.to_owned(), member: Some(status.id) });
        }
        let response = pb::StatusResponse {
            header: Some(self.header_of(&status).at(status.revision)),
            db_size: status.store_bytes as i64,
            db_size_quota: status.quota_bytes as i64,
            leader: status.replica.leader.filter(|_| has_leader).map_or(0, |leader| leader.0),
            raft_index: status.replica.committed,
            raft_term: status.replica.epoch,
            raft_applied_index: status.replica.applied,
            is_learner: node.configuration().get(node.id()).is_some_and(|member| !member.votes()),
            ..Default::default()
        };
        Ok((response, status.alarms))
    }

    async fn observed_alarms(&self) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        if self.node.status(false).await.is_ok_and(|status| status.disk_full) {
            alarms.push(Alarm { kind: AlarmKind::NoSpace, member: self.node.id() });
        }
        let links = self.node.measurements().await.map(|measured| measured.links).unwrap_or_default();
        let diverged = links.iter().filter(|link| link.has_diverged && link.is_heard());
        alarms.extend(diverged.map(|link| Alarm { kind: AlarmKind::Corrupt, member: link.peer }));
        alarms
    }

    async fn members(
        &self,
        _caller: &dyn CallerAccess,
        _local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status> {
        let configuration = self.node.configuration();
        let advertised = self.node.advertised().await.map_err(node_error)?;
        let members = membership::members(&self.node, &configuration, advertised);
        Ok(pb::MemberListResponse { header: Some(self.header().await?), members })
    }

    async fn maintenance<'a>(
        &'a self,
        _caller: &dyn CallerAccess,
    ) -> Result<Box<dyn MaintenanceOps + 'a>, Status> {
        Ok(Box::new(NodeMaintenance { node: &self.node, upstream: self }))
    }

    async fn add_metrics(&self, metrics: &mut Metrics) -> Result<(), NodeError> {
        add_node(metrics, &self.node).await
    }
}

impl SummarySigner for NodeUpstream {
    fn sign(&self, nonce: u64, range: &Bytes, summary: &Bytes) -> Option<Bytes> {
        let statement = ReadSummary::statement(self.node.cluster_id(), nonce, range, summary);
        Some(self.node.sign(&statement)?.to_bytes())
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
