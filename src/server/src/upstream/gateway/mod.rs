//! [`GatewayUpstream`]: etcd's API, served by a client of the cluster next to an application.
//!
//! A gateway returns only what its client accepts: under BFT, only what at least f + 1 replicas agree
//! on. This decides which parts of etcd's responses it can fill in:
//!
//! - The revision is part of the vote.
//! - Term and index differ between honest replicas, so each would only be one replica's claim. They are zero. The
//!   gateway names itself as the responding member and as the leader, because it accepts writes.
//! - Sizes, hashes and members are [asked of all replicas](consensusctl_client::Maintenance).
//! - The members have no client URLs, so that clients that look for more endpoints
//!   do not bypass the gateway. The gateway itself is in the list too, with the URL at which the caller reached it.

mod feed;
pub(crate) mod forwarder;
mod maintenance;
mod observer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::Client;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Bearer, Header};
use consensusctl_coordination::{Availability, Freshness};
use consensusctl_core::transport::Subject;
use consensusctl_kv::{
    Action, Alarm, AlarmOp, AuthOp, Command, Credential, KeyRange, MAX_RESULT_BYTES, Op, RangeRequest,
    Renewal,
};
use consensusctl_node::NodeError;
use consensusctl_telemetry::AlarmReport;
use feed::Feed;
use forwarder::{Forwarder, GatewayConfig};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{StreamExt as _, unfold};
use maintenance::GatewayMaintenance;
use observer::GatewayObserver;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::availability::observation_interval;
use super::identity::UserIdentity;
use super::maintenance::MaintenanceOps;
use super::no_space::SpaceAlarm;
use super::read_points::ReadPoints;
use super::{CallerAccess, ImportedPasswords, PastChanges, RequestTicket, SummarySigner, Synced, Upstream};
use crate::admission::logins::LoginPause;
use crate::admission::queues::Queues;
use crate::api::errors::{ExecuteResult, client_error, store_error_of};
use crate::api::flow::Flow;
use crate::node::alarm_report;
use crate::node::fanout::Subscriber;
use crate::observe::exposition::Metrics;
use crate::observe::sampler::{Sample, Sampler};

/// The size in bytes from which a gateway checks the `NOSPACE` alarm before it forwards a write. Smaller writes are not
/// worth it, because under BFT the check itself takes space in the log.
const LARGE_WRITE_BYTES: usize = 4 << 10;

/// The timeout for each of the two steps in which a gateway answers a status request: querying the cluster, and
/// fetching the store's size and quota.
///
/// Twice this value is still less than the timeout of etcd's tools.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The [`Upstream`] of a gateway, which reaches the store as a client of the cluster.
pub(crate) struct GatewayUpstream {
    forwarder: Arc<Forwarder>,
    queues: Arc<Queues>,
    feed: Feed,
    read_points: ReadPoints,
    space_alarm: SpaceAlarm,
}

impl GatewayUpstream {
    /// Creates the upstream of a gateway, and starts the task behind its [`ReadPoints`]. Must be called within a tokio
    /// runtime.
    pub(crate) fn start(config: GatewayConfig, queues: Arc<Queues>) -> Self {
        let feed = Feed::new(config.watcher.clone());
        let forwarder = Arc::new(Forwarder::new(config, Arc::clone(&queues)));
        let read_points = ReadPoints::start(forwarder.clone());
        Self { forwarder, queues, feed, read_points, space_alarm: SpaceAlarm::default() }
    }

    /// Passes an admitted command to the cluster. Under BFT, a read may enter the log, too.
    async fn forward(&self, command: Command, ticket: RequestTicket) -> ExecuteResult {
        let guard = self.read_points.guard(&command.op, ticket.permit.as_ref());
        let answer = self.forwarder.execute(&ticket.identity, command, ticket.bytes).await;
        guard.on_answer(&answer);
        answer
    }

    /// How many bytes must be reserved to receive the result of a range; `None` if the read needs no reservation.
    fn bytes_to_reserve(&self, range: &RangeRequest) -> Option<usize> {
        let may_be_large = !range.range_end.is_empty() && !range.count_only && range.limit != 1;
        let max_keys = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let max_bytes = max_keys.saturating_mul(self.forwarder.config.settings.max_request_bytes);
        may_be_large.then_some(max_bytes.min(MAX_RESULT_BYTES))
    }

    /// Reads a range, after reserving `result_bytes` of memory for the result.
    ///
    /// If that much memory is not available, first tries the read with a small size limit, so that small results need
    /// not wait. Reservations keep many concurrent large reads from exhausting the gateway's memory and all timing out.
    async fn read_with_reservation(
        &self,
        caller: &dyn CallerAccess,
        range: &RangeRequest,
        bytes: usize,
        result_bytes: usize,
    ) -> ExecuteResult {
        let flow = caller.flow().await?;
        let op = Op::Range(range.clone());
        let reserve = || self.queues.fetches.acquire_many(&flow, result_bytes);
        let _reservation = if let Some(reservation) = reserve().now_or_never() {
            reservation
        } else {
            let RequestTicket { identity, permit, .. } = caller.admit(&op, bytes).await?;
            if let Some(answer) = self.forwarder.read_if_small(&identity, range.clone()).await? {
                return Ok(answer);
            }
            drop(permit);
            reserve().await
        };
        let ticket = caller.admit(&op, bytes).await?;
        self.read(op, ticket).await
    }

    /// Authenticates a caller, and returns the client that acts for the caller.
    async fn client_of(&self, caller: &dyn CallerAccess) -> Result<Client, Status> {
        let identity = caller.identity().await?;
        Ok(self.forwarder.client_for(&identity).clone())
    }
}

#[tonic::async_trait]
impl Upstream for GatewayUpstream {
    fn name(&self) -> String {
        "gateway".to_owned()
    }

    fn cluster_id(&self) -> u64 {
        self.forwarder.config.cluster_id
    }

    fn is_quarantined(&self) -> bool {
        false
    }

    async fn execute(&self, command: Command, ticket: RequestTicket) -> ExecuteResult {
        if ticket.bytes >= LARGE_WRITE_BYTES && self.space_alarm.concerns(&command.op) {
            self.space_alarm.check(|op| self.forwarder.read(&ticket.identity, op, 0)).await?;
        }
        let answer = self.forward(command, ticket).await;
        answer.inspect_err(|status| self.space_alarm.on_refusal(status))
    }

    async fn read(&self, op: Op, ticket: RequestTicket) -> ExecuteResult {
        self.forward(Command { session: None, op }, ticket).await
    }

    async fn read_nearest(&self, op: Op, ticket: RequestTicket) -> ExecuteResult {
        // A linearizable read is always correct, and its caller need not trust a single replica.
        self.read(op, ticket).await
    }

    fn take_over_read<'a>(
        &'a self,
        caller: &'a dyn CallerAccess,
        op: &'a Op,
        bytes: usize,
    ) -> Option<BoxFuture<'a, ExecuteResult>> {
        let Op::Range(range) = op else { return None };
        let result_bytes = self.bytes_to_reserve(range)?;
        Some(Box::pin(self.read_with_reservation(caller, range, bytes, result_bytes)))
    }

    fn offers_serializable_reads(&self) -> bool {
        false
    }

    async fn remaining_time(&self, caller: &dyn CallerAccess, renewal: Renewal) -> Result<Duration, Status> {
        let identity = caller.identity().await?;
        self.forwarder.remaining_time(&identity, renewal).await
    }

    fn summary_signer(&self) -> Result<&dyn SummarySigner, Status> {
        Err(Status::unimplemented("only replicas summarize their results"))
    }

    fn read_points(&self) -> &ReadPoints {
        &self.read_points
    }

    fn freshness_levels(&self) -> &'static [Freshness] {
        &[Freshness::Current]
    }

    async fn catch_up(&self, _freshness: Freshness) -> Result<(), Status> {
        Ok(())
    }

    fn is_fresh_since_start(&self) -> bool {
        true
    }

    fn writes_share_values(&self) -> bool {
        false
    }

    fn vouches_for_certificates(&self) -> bool {
        self.forwarder.config.certified.is_some()
    }

    fn is_open_to(&self, _subject: Subject, _action: &Action) -> bool {
        false
    }

    fn is_outsider(&self, _subject: Subject) -> bool {
        false
    }

    fn identity_of_certificate(&self, name: String) -> UserIdentity {
        let client = self.forwarder.config.certified.clone();
        UserIdentity { credential: Credential::Certificate(name), client, is_read_only: false }
    }

    fn identity_of_bearer(&self, bearer: Bearer) -> Option<UserIdentity> {
        let Bearer::Token(token) = bearer else { return None };
        let config = &self.forwarder.config;
        Some(UserIdentity {
            credential: Credential::Delegation(Arc::new(token.delegate_to(config.id))),
            client: Some(Arc::new(config.client.acting_for(Some(&token)))),
            is_read_only: false,
        })
    }

    fn imported_passwords(&self) -> ImportedPasswords<'_> {
        ImportedPasswords::Forward(&self.forwarder.config.client)
    }

    fn needs_login(&self) -> bool {
        self.read_points.needs_login()
    }

    fn ignores_invalid_tokens(&self) -> bool {
        // Auth may have been enabled without the gateway's knowledge. The store would then refuse the caller too, but
        // with the error for a missing token.
        false
    }

    async fn challenge(&self, user: String, flow: Option<&Flow>) -> ExecuteResult {
        let forwarder = Arc::clone(&self.forwarder);
        let op = Op::Auth(AuthOp::Challenge(user));
        let read = async move { forwarder.read(&UserIdentity::default(), op, 0).await };
        self.queues.logins.run(flow, read, |_| Some(LoginPause::Challenge)).await?
    }

    fn subscribe(&self) -> Subscriber {
        self.feed.subscribe()
    }

    fn sync(&self, subscriber: &Subscriber) -> Synced {
        self.feed.sync(subscriber.events.clone(), self.needs_login())
    }

    fn past_changes(&self, subscriber: &Subscriber, keys: KeyRange, from: i64) -> PastChanges {
        self.feed.past(keys, from, subscriber.events.borrow().through())
    }

    async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        let point = self.read_points.next().await?;
        Ok(point.header.at(point.revision))
    }

    async fn stream_header(&self) -> Result<Header, Status> {
        Ok(self.forwarder.base_header())
    }

    async fn has_leader(&self) -> bool {
        match self.read_points.recent().await {
            Ok(_) => true,
            // A gateway that is busy says nothing about the cluster.
            Err(error) => error.code() == Code::ResourceExhausted,
        }
    }

    async fn blames_timeout_on_leader(&self) -> bool {
        // That there is no leader would only be one replica's claim.
        false
    }

    fn observe_availability(self: Arc<Self>) -> Sampler<Availability> {
        let samples = unfold((self, GatewayObserver::new()), |(upstream, mut observer)| async move {
            let value = observer.observe(&upstream.read_points, &upstream.feed).await;
            // An observation costs a read of the cluster. So a gateway that keeps up is observed only while a caller
            // depends on the result.
            let sample =
                Sample { valid_for: observation_interval(&value), continues: !value.keeps_up(), value };
            Some((sample, (upstream, observer)))
        });
        Sampler::start(samples.boxed(), false)
    }

    async fn status(
        &self,
        caller: &dyn CallerAccess,
    ) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status> {
        let ask = async {
            caller.authorize(Action::Inspect).await?;
            let client = self.client_of(caller).await?;
            let header = self.header().await?;
            let alarms = client.alarm(AlarmOp::List).await.map_err(client_error)?;
            Ok((header, alarms, client))
        };
        let (header, alarms, client) = match timeout(STATUS_TIMEOUT, ask).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(refusal)) if store_error_of(&refusal).is_some() => return Err(refusal),
            // Anyone may learn that the cluster does not respond.
            _ => {
                let header = Some(self.forwarder.base_header().at(0));
                return Ok((pb::StatusResponse { header, ..Default::default() }, Vec::new()));
            }
        };
        let sizes = timeout(STATUS_TIMEOUT, async { client.maintenance().await.ok()?.sizes().await }).await;
        let [db_size, db_size_quota] = sizes.ok().flatten().unwrap_or_default();
        // This gateway accepts writes, so it counts as the leader.
        let status = pb::StatusResponse {
            header: Some(header),
            leader: header.member_id,
            db_size,
            db_size_quota,
            ..Default::default()
        };
        Ok((status, alarms.into_iter().map(alarm_report).collect()))
    }

    async fn observed_alarms(&self) -> Vec<Alarm> {
        Vec::new()
    }

    async fn members(
        &self,
        caller: &dyn CallerAccess,
        local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status> {
        let client = self.client_of(caller).await?;
        let cluster = client.maintenance().await.map_err(client_error)?;
        let members = cluster.members().await?;
        Ok(self.forwarder.members(members, local_addr))
    }

    async fn maintenance<'a>(
        &'a self,
        caller: &dyn CallerAccess,
    ) -> Result<Box<dyn MaintenanceOps + 'a>, Status> {
        let client = self.client_of(caller).await?;
        Ok(Box::new(GatewayMaintenance { client, upstream: self }))
    }

    async fn add_metrics(&self, metrics: &mut Metrics) -> Result<(), NodeError> {
        metrics.request_durations(&self.forwarder.requests);
        Ok(())
    }
}
