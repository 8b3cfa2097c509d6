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
use consensusctl_client::proto::{Bearer, Header, LARGE_RESULT};
use consensusctl_kv::{Action, AlarmOp, CatchUpRead, Command, Credential, KvError, Op, Renewal};
use consensusctl_node::NodeError;
use consensusctl_telemetry::AlarmReport;
use feed::Feed;
use forwarder::{Forwarder, GatewayConfig};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{StreamExt as _, unfold};
use maintenance::GatewayMaintenance;
use observer::GatewayObserver;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Upstream;
use super::availability::observation_interval;
use super::changes::{ChangeSource, PastChanges, Synced};
use super::identities::{Identities, ImportedPasswords, UserIdentity};
use super::maintenance::MaintenanceOps;
use super::no_space::SpaceAlarm;
use super::read_points::ReadPoints;
use super::reports::Reporting;
use super::store::{CallerAccess, RequestTicket, StoreAccess};
use crate::admission::connection_slots::{ConnectionMemory, ConnectionSlots};
use crate::admission::fair_queue::{FairQueue, Permit};
use crate::admission::result_queue::capacity_for_results;
use crate::admission::work::{Lane, Work};
use crate::api::errors::{ExecuteResult, client_error, store_error_of};
use crate::api::flow::Flow;
use crate::availability::Availability;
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
    /// The memory for results that are being received from the cluster, in bytes.
    fetches: FairQueue,
    /// The size in bytes above which a result has to be read in pages.
    max_result_bytes: usize,
    feed: Feed,
    work: Work,
    read_points: Arc<ReadPoints>,
    space_alarm: SpaceAlarm,
    /// Held while a snapshot is downloaded. BFT replicas keep one state for each user, which the next download replaces.
    downloading: Arc<Mutex<()>>,
}

impl GatewayUpstream {
    /// Creates the upstream of a gateway, and starts the task behind its [`ReadPoints`]. Must be called within a tokio
    /// runtime.
    pub(crate) fn start(config: GatewayConfig, work: Work) -> Upstream {
        let cluster_id = config.cluster_id;
        let feed = Feed::new(config.watcher.clone(), work.clone(), config.orders_reads());
        let forwarder = Arc::new(Forwarder::new(config));
        let read_points = ReadPoints::start(forwarder.clone());
        let slots = ConnectionSlots::of_this_process();
        let this = Arc::new(Self {
            forwarder,
            fetches: FairQueue::new(capacity_for_results(slots.limit())),
            max_result_bytes: slots.max_result_bytes(),
            feed,
            work,
            read_points: Arc::clone(&read_points),
            space_alarm: SpaceAlarm::default(),
            downloading: Arc::default(),
        });
        Upstream {
            name: "gateway".to_owned(),
            cluster_id,
            store: this.clone(),
            identities: this.clone(),
            changes: this.clone(),
            reports: this,
            read_points,
            replica: None,
        }
    }

    /// Passes an admitted command to the cluster. Under BFT, a read may enter the log, too.
    async fn forward(&self, command: Command, ticket: RequestTicket) -> ExecuteResult {
        let guard = self.read_points.guard(&command.op, ticket.permit.as_ref());
        let answer = self.forwarder.execute(&ticket.identity, command).await;
        guard.on_answer(&answer);
        answer
    }

    /// How many bytes must be reserved to receive the result of a read; `None` if the result is small, or if it comes
    /// from the log, where the command's weight stands for it.
    fn bytes_to_reserve(&self, op: &Op) -> Option<usize> {
        let config = &self.forwarder.config;
        let max_values = match op {
            Op::Range(range) if range.count_only => return None,
            Op::Range(range) if !range.range_end.is_empty() => {
                usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
            }
            _ if config.orders_reads() => return None,
            Op::Range(_) => 1,
            Op::Txn(_) => usize::MAX,
            _ => return None,
        };
        Some(max_values.saturating_mul(config.settings.max_request_bytes).min(self.max_result_bytes))
    }

    /// Reads, after reserving `result_bytes` of memory for the result.
    ///
    /// If that much memory is not available, first tries the read with a small size limit, so that small results need
    /// not wait. Reservations keep many concurrent large reads from exhausting the gateway's memory and all timing out.
    async fn read_with_reservation(
        &self,
        caller: &dyn CallerAccess,
        op: &Op,
        bytes: usize,
        result_bytes: usize,
    ) -> ExecuteResult {
        let flow = caller.flow().await?;
        let reserve = || self.fetches.acquire_many(&flow, result_bytes);
        let read_within = async |max_bytes| {
            let ticket = caller.admit(op, bytes).await?;
            let guard = self.read_points.guard(op, ticket.permit.as_ref());
            let answer = self.forwarder.read_within(&ticket.identity, op.clone(), max_bytes).await;
            guard.on_answer(&answer);
            answer
        };
        let _reservation = match reserve().now_or_never() {
            Some(reservation) => reservation,
            None => match read_within(LARGE_RESULT).await {
                Err(status) if store_error_of(&status) == Some(KvError::ResultTooLarge) => reserve().await,
                answer => return answer,
            },
        };
        read_within(self.max_result_bytes).await
    }

    /// Waits for a caller's turn to ask the nodes about themselves. Their answers may be slow, and must not keep writes
    /// waiting.
    async fn turn_to_ask(&self, caller: &dyn CallerAccess) -> Result<Permit, Status> {
        Ok(self.work.admit(Lane::Lookups, &caller.flow().await?, 0, 0).await)
    }

    /// Authenticates a caller, and returns the client that acts for the caller.
    async fn client_of(&self, caller: &dyn CallerAccess) -> Result<Client, Status> {
        let identity = caller.identity().await?;
        Ok(self.forwarder.client_for(&identity).clone())
    }
}

#[tonic::async_trait]
impl StoreAccess for GatewayUpstream {
    async fn execute(&self, command: Command, ticket: RequestTicket) -> ExecuteResult {
        if ticket.bytes >= LARGE_WRITE_BYTES && self.space_alarm.concerns(&command.op) {
            self.space_alarm.check(|op| self.forwarder.read(&ticket.identity, op)).await?;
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
        let result_bytes = self.bytes_to_reserve(op)?;
        Some(Box::pin(self.read_with_reservation(caller, op, bytes, result_bytes)))
    }

    async fn remaining_time(&self, caller: &dyn CallerAccess, renewal: Renewal) -> Result<Duration, Status> {
        let identity = caller.identity().await?;
        let _permit = self.turn_to_ask(caller).await?;
        self.forwarder.remaining_time(&identity, renewal).await
    }
}

impl Identities for GatewayUpstream {
    fn vouches_for_certificates(&self) -> bool {
        self.forwarder.config.certified.is_some()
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
}

impl ChangeSource for GatewayUpstream {
    fn subscribe(&self) -> Subscriber {
        self.feed.subscribe()
    }

    fn sync(&self, subscriber: &Subscriber) -> Synced {
        self.feed.sync(subscriber.progress(), Arc::clone(&self.read_points))
    }

    fn past_changes(&self, read: CatchUpRead, flow: Flow, memory: Option<ConnectionMemory>) -> PastChanges {
        self.feed.past(read, flow, memory)
    }
}

#[tonic::async_trait]
impl Reporting for GatewayUpstream {
    async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        let point = self.read_points.next().await?;
        Ok(point.header.at(point.revision))
    }

    fn stream_header(&self) -> Header {
        self.forwarder.base_header()
    }

    async fn has_leader(&self) -> bool {
        match self.read_points.recent().await {
            Ok(_) => true,
            // A gateway that is busy says nothing about the cluster.
            Err(error) => error.code() == Code::ResourceExhausted,
        }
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
            let permit = self.turn_to_ask(caller).await?;
            let alarms = client.alarm(AlarmOp::List).await.map_err(client_error)?;
            Ok((header, alarms, client, permit))
        };
        let (header, alarms, client, _permit) = match timeout(STATUS_TIMEOUT, ask).await {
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

    async fn members(
        &self,
        caller: &dyn CallerAccess,
        local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status> {
        let client = self.client_of(caller).await?;
        let _permit = self.turn_to_ask(caller).await?;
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
