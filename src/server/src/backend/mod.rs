//! [`Backend`]: executes the requests of the services, in the name of a caller.
//!
//! A request is authenticated, validated, waits in the fair queue, and is then passed on to the store, which authorizes
//! it.
//!
//! [`calls`], [`deadline`], [`session`], [`status`] and [`subscription`] build on `Backend`. It passes requests to an [`upstream`]
//! node or [`gateway`], and uses the authenticator of [`admission`](crate::admission), which reads through the same
//! upstream: so these two folders import each other.

pub(crate) mod calls;
pub(crate) mod deadline;
pub(crate) mod gateway;
pub(crate) mod gateway_feed;
pub(crate) mod identity;
mod no_space;
pub(crate) mod read_points;
pub(crate) mod session;
mod status;
pub(crate) mod subscription;
pub(crate) mod upstream;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Bearer, Header};
use consensusctl_client::{User, hash_password};
use consensusctl_coordination::Freshness;
use consensusctl_core::FaultModel;
use consensusctl_core::transport::Subject;
use consensusctl_kv::{
    Action, AuthOp, AuthResponse, AuthResult, Command, KvError, MAX_RESULT_BYTES, Op, Password, RangeRequest,
    RangeResponse, Renewal, Response, SystemPrincipal, validate,
};
use futures_util::FutureExt as _;
use gateway::Gateway;
use identity::{UserClaim, UserIdentity};
use no_space::SpaceAlarm;
use read_points::ReadPoint;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};
use upstream::Upstream;

use crate::admission::authenticator::Authenticator;
use crate::admission::connection_slots::{ConnectionMemory, ConnectionSlots, HeldMemory};
use crate::admission::fair_queue::{FairQueue, Flow, Permit};
use crate::admission::result_queue::capacity_for_results;
use crate::api::errors::{ExecuteResult, store_error, store_error_of};
use crate::api::settings::ApiSettings;
use crate::listener::connection::ConnectionInfo;
use crate::observe::activity::Activity;
use crate::observe::{audit, printable};

/// How many calls of clients are executed at the same time: enough to use the capacity of a cluster. A call that has
/// left the fair queue waits behind the executing calls, so a higher limit would only add latency.
const MAX_EXECUTING: usize = 1024;

/// How many calls of clients are executed at the same time under BFT. A call takes longer under BFT. If too many calls
/// wait, replicas suspect that their primary is withholding them.
const MAX_EXECUTING_BFT: usize = 256;

/// The size of a unit in the fair queue for large requests, in bytes. A request of at least this size first waits in
/// that queue, long before a limit of the protocol would refuse it.
const UNIT_BYTES: usize = 8 << 10;

/// The number of units in the fair queue for large requests: 4 MiB in total.
const MAX_UNITS: usize = 512;

/// How many tasks may continue after their callers have given up. Each task may hold a large request.
const MAX_DETACHED: usize = 64;

/// How many large results are handed to the thread that computes digests. The thread takes results in the order of
/// their arrival.
const MAX_DIGESTS: usize = 2;

/// The advice for a caller whose snapshot is refused for lack of a quorum.
pub(crate) const WITHOUT_QUORUM: &str =
    "if the quorum is lost for good, save this node's data with `consensusctl cluster recover`";

fn may_be_large(range: &RangeRequest) -> bool {
    !range.range_end.is_empty() && !range.count_only && range.limit != 1
}

/// How many bytes the result of a range may have.
fn most_bytes(range: &RangeRequest, settings: &ApiSettings) -> usize {
    let keys = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    keys.saturating_mul(settings.max_request_bytes).min(MAX_RESULT_BYTES)
}

/// Executes the requests of the services, in the name of a caller.
#[derive(Clone)]
pub(crate) struct Backend {
    upstream: Upstream,
    pub(crate) settings: ApiSettings,
    authenticator: Arc<Authenticator>,
    /// Which user the caller claims to be.
    claim: UserClaim,
    /// The member or operator whose certificate the caller has.
    subject: Option<Subject>,
    /// The caller's address.
    host: Option<IpAddr>,
    pub(crate) activity: Arc<Activity>,
    /// The fair queue for requests that need the cluster, and may have to wait for it.
    queue: FairQueue,
    /// The fair queue for local requests, which do not need the cluster.
    local_queue: FairQueue,
    large: FairQueue,
    detached: FairQueue,
    digests: FairQueue,
    /// The fair queue for the results that a gateway is receiving. Its units are bytes.
    fetches: FairQueue,
    space_alarm: Arc<SpaceAlarm>,
    /// The caller's flow; `None` for the operator and this process, whose requests do not wait for others.
    flow: Option<Flow>,
    /// The memory that the requests of the caller's connection take.
    memory: Option<ConnectionMemory>,
}

impl Backend {
    /// Creates a backend that executes requests with `upstream`, for this process itself. Must be called within a tokio
    /// runtime.
    pub(crate) fn new(upstream: Upstream) -> Self {
        let most = match &upstream {
            Upstream::Node(node) if node.fault_model() == FaultModel::Byzantine => MAX_EXECUTING_BFT,
            _ => MAX_EXECUTING,
        };
        let queue = FairQueue::new(most);
        let local_queue = FairQueue::new(MAX_EXECUTING);
        let authenticator = Arc::new(Authenticator::new(upstream.clone()));
        let activity =
            if let Upstream::Node(node) = &upstream { Arc::clone(node.activity()) } else { Arc::default() };
        let settings = match &upstream {
            Upstream::Node(node) => node.api_settings(),
            Upstream::Gateway(gateway) => gateway.settings(),
        };
        Self {
            upstream,
            settings,
            authenticator,
            claim: UserClaim::Local,
            subject: None,
            host: None,
            activity,
            queue,
            local_queue,
            large: FairQueue::new(MAX_UNITS),
            detached: FairQueue::new(MAX_DETACHED),
            digests: FairQueue::new(MAX_DIGESTS),
            fetches: FairQueue::new(capacity_for_results(ConnectionSlots::of_this_process().limit())),
            space_alarm: Arc::default(),
            flow: None,
            memory: None,
        }
    }

    pub(crate) fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// A copy of this backend that acts for the caller of `request`.
    pub(crate) fn on_behalf_of<T>(&self, request: &Request<T>) -> Self {
        self.for_caller(request.metadata(), request.extensions())
    }

    /// A copy of this backend that acts for the caller of a request with this metadata and these extensions.
    pub(crate) fn for_caller(&self, metadata: &MetadataMap, extensions: &Extensions) -> Self {
        let vouches = match &self.upstream {
            Upstream::Node(node) => node.fault_model() == FaultModel::Crash,
            Upstream::Gateway(gateway) => gateway.certified().is_some(),
        };
        let connection = extensions.get::<ConnectionInfo>();
        Self {
            claim: UserClaim::of(metadata, connection.map(|connection| &connection.caller), vouches),
            subject: connection.and_then(|connection| connection.caller.subject()),
            host: connection.and_then(|connection| Some(connection.caller.addresses.remote_addr()?.ip())),
            memory: connection.map(|connection| connection.memory.clone()),
            flow: connection.and_then(ConnectionInfo::client_flow),
            ..self.clone()
        }
    }

    /// The id of the cluster; 0 if it is not known.
    pub(crate) fn cluster_id(&self) -> u64 {
        match &self.upstream {
            Upstream::Node(node) => node.cluster_id(),
            Upstream::Gateway(gateway) => gateway.base_header().cluster_id,
        }
    }

    /// The caller's identity. Refuses a caller without a login while auth is known to be enabled.
    pub(crate) async fn identify(&self) -> Result<UserIdentity, Status> {
        self.authenticator.identify(&self.claim, self.flow.as_ref()).await.inspect_err(|refusal| {
            if store_error_of(refusal) == Some(KvError::InvalidAuthToken) {
                audit::failed_login(self.claimed_user().as_deref(), &self.client());
            }
        })
    }

    /// The user in the caller's token, which may be forged.
    fn claimed_user(&self) -> Option<String> {
        let UserClaim::Token(text) = &self.claim else { return None };
        Some(match Bearer::from_text(text.as_bytes())? {
            Bearer::Token(token) => token.user().to_owned(),
            Bearer::ReadOnly(delegation) => delegation.user().to_owned(),
        })
    }

    /// The caller, for logs: its address, after its name if it has proved one.
    pub(crate) fn client(&self) -> String {
        let host = self.host.map_or_else(|| "this process".to_owned(), |host| host.to_string());
        let name = self
            .authenticator
            .user_of(&self.claim)
            .or_else(|| self.subject.map(|subject| subject.to_string()));
        name.map_or_else(|| host.clone(), |name| format!("{}@{host}", printable(name.as_bytes())))
    }

    pub(crate) fn claim(&self) -> &UserClaim {
        &self.claim
    }

    /// When the streams of the caller must end, in seconds since 1970. A read-only proof ends its streams when it
    /// expires. Other clients cannot be expected to log in again.
    pub(crate) async fn end_of_streams(&self) -> Result<Option<u64>, Status> {
        self.identify().await.map(|identity| identity.expires().filter(|_| identity.is_read_only))
    }

    /// Authenticates the caller, and returns the flow that their streams count towards.
    pub(crate) async fn flow(&self) -> Result<Flow, Status> {
        Ok(self.flow_of(&self.identify().await?).unwrap_or_default())
    }

    /// The flow that an action counts towards. A caller whose certificate allows the action needs no login.
    pub(crate) async fn flow_for(&self, action: &Action) -> Result<Flow, Status> {
        if self.is_open(action) { Ok(self.flow.clone().unwrap_or_default()) } else { self.flow().await }
    }

    /// Waits for the permit of a task that continues even if the caller gives up.
    pub(crate) async fn detach(&self) -> Result<Permit, Status> {
        Ok(self.detached.acquire(&self.flow().await?).await)
    }

    fn flow_of(&self, identity: &UserIdentity) -> Option<Flow> {
        let flow = self.flow.as_ref()?;
        // While auth is disabled, anyone can make up names.
        let user = identity.user().filter(|_| self.authenticator.read_points.needs_login());
        Some(user.map_or_else(|| flow.clone(), |user| flow.as_user(user)))
    }

    /// A copy of this backend that does not wait in the caller's flow. A command that many calls share must not wait
    /// behind the other calls of one caller.
    pub(crate) fn without_flow(&self) -> Self {
        Self { flow: None, ..self.clone() }
    }

    /// Counts the memory of a decoded request, before the request waits for anything. The encoded bytes are counted
    /// already.
    fn hold(&self, op: &Op) -> Option<HeldMemory> {
        let bytes = Some(op.list_bytes()).filter(|bytes| *bytes > 0)?;
        Some(self.memory.as_ref()?.hold(bytes))
    }

    /// See [`ConnectionMemory::hold_if_member`].
    pub(crate) fn hold_if_member(&self, bytes: usize) -> Option<HeldMemory> {
        self.memory.as_ref()?.hold_if_member(bytes)
    }

    /// An empty share of the memory of the caller's connection, to which a large result can be added. Calls from within
    /// this process have no connection.
    pub(crate) fn hold_nothing(&self) -> Result<HeldMemory, Status> {
        self.memory.as_ref().map(|memory| memory.hold(0)).ok_or_else(|| store_error(KvError::ResultTooLarge))
    }

    /// Authenticates the caller, validates their operation, and waits in the fair queue.
    async fn admit(
        &self,
        op: &Op,
        bytes: usize,
        queue: &FairQueue,
    ) -> Result<(UserIdentity, Option<Permit>), Status> {
        let identity = self.identify().await?;
        validate(op, &self.settings.limits()).map_err(store_error)?;
        let Some(flow) = self.flow_of(&identity) else { return Ok((identity, None)) };
        let attached = match bytes / UNIT_BYTES {
            0 => None,
            units => Some(Box::new(Box::pin(self.large.acquire_many(&flow, units)).await)),
        };
        let mut permit = queue.acquire(&flow).await;
        permit.attached = attached;
        Ok((identity, Some(permit)))
    }

    /// Orders and executes a command. `bytes` is the size of the request.
    pub(crate) async fn execute(&self, command: Command, bytes: usize) -> ExecuteResult {
        let _held = self.hold(&command.op);
        let (identity, mut permit) = self.admit(&command.op, bytes, &self.queue).await?;
        if identity.is_read_only {
            return Err(store_error(KvError::PermissionDenied));
        }
        if let Some(what) = command.op.administration() {
            audit::requested(&what, &self.client());
        }
        let upstream = self.upstream.holding(&mut permit);
        if self.space_alarm.concerns(&upstream, &command.op, bytes) {
            Box::pin(self.space_alarm.check(&upstream, identity.clone())).await?;
        }
        upstream
            .execute(identity, command, bytes)
            .await
            .inspect_err(|status| self.space_alarm.on_refusal(status))
    }

    /// Reads linearizably. `op` must not write.
    pub(crate) async fn read(&self, op: Op, bytes: usize) -> ExecuteResult {
        // In a box, because space for it would make every read larger.
        if op.is_public()
            && let Some(answer) = Box::pin(self.read_public(&op)).await?
        {
            return Ok(answer);
        }
        let _held = self.hold(&op);
        if let (Upstream::Gateway(gateway), Some(_), Op::Range(range)) = (&self.upstream, &self.flow, &op)
            && may_be_large(range)
        {
            return Box::pin(self.fetch(gateway, range, bytes)).await;
        }
        let (identity, mut permit) = self.admit(&op, bytes, &self.queue).await?;
        if identity.is_read_only {
            Box::pin(self.authenticator.read_points.catch_up(Freshness::Current)).await?;
            Box::pin(self.upstream.holding(&mut permit).read_own(identity, op, bytes)).await
        } else {
            self.upstream.holding(&mut permit).read(identity, op, bytes).await
        }
    }

    /// Reads a range of unknown size through a gateway. Too many large results at once would exceed the gateway's
    /// memory, and all miss their timeout. So a read needs a permit for the worst case, but waits for one only if its
    /// result is large.
    async fn fetch(&self, gateway: &Gateway, range: &RangeRequest, bytes: usize) -> ExecuteResult {
        let flow = self.flow().await?;
        let op = Op::Range(range.clone());
        let acquire = || self.fetches.acquire_many(&flow, most_bytes(range, &self.settings));
        let _fetch = if let Some(fetch) = acquire().now_or_never() {
            fetch
        } else {
            let (identity, permit) = self.admit(&op, bytes, &self.queue).await?;
            if let Some(answer) = gateway.read_if_small(identity.client.as_deref(), range.clone()).await? {
                return Ok(answer);
            }
            drop(permit);
            acquire().await
        };
        let (identity, _permit) = self.admit(&op, bytes, &self.queue).await?;
        self.upstream.read(identity, op, bytes).await
    }

    /// Reads state that may be old, if this is a node.
    pub(crate) async fn read_serializable(&self, op: Op, bytes: usize) -> ExecuteResult {
        if let Upstream::Gateway(_) = self.upstream {
            return Box::pin(self.read(op, bytes)).await;
        }
        let _held = self.hold(&op);
        self.authenticator.read_points.catch_up(Freshness::SinceStart).await?;
        let (identity, mut permit) = self.admit(&op, bytes, &self.local_queue).await?;
        self.upstream.holding(&mut permit).read_own(identity, op, bytes).await
    }

    /// Answers what anyone may ask, without a read of the caller's own. Returns `None` if the caller may have a read of
    /// its own.
    async fn read_public(&self, op: &Op) -> Result<Option<(Response, Header)>, Status> {
        match (op, &self.claim) {
            (Op::Auth(AuthOp::Challenge(name)), _) => {
                return self.authenticator.challenge(name.clone(), self.flow.as_ref()).await.map(Some);
            }
            (Op::Range(_), UserClaim::Local | UserClaim::Token(_) | UserClaim::Certificate(_)) => {
                return Ok(None);
            }
            _ => {}
        }
        let ReadPoint { auth, revision, header } = self.read_point().await?;
        let response = match op {
            Op::Auth(_) => Response::Auth(AuthResponse { revision, result: AuthResult::Status(auth) }),
            _ if auth.enabled => Response::Range(RangeResponse { revision, ..RangeResponse::default() }),
            _ => return Ok(None),
        };
        Ok(Some((response, header)))
    }

    /// The state of the cluster at some moment after this call, from the read that all callers share.
    pub(crate) async fn read_point(&self) -> Result<ReadPoint, Status> {
        self.authenticator.read_points.next().await
    }

    /// The state of the cluster within the last second, for health checks.
    pub(crate) async fn recent_read_point(&self) -> Result<ReadPoint, Status> {
        self.authenticator.read_points.recent().await
    }

    /// Waits until a node has executed everything that was acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        self.authenticator.read_points.catch_up(Freshness::Current).await
    }

    /// Refuses a caller who may not perform `action`. `freshness` says how recent the deciding state must be.
    pub(crate) async fn check(&self, freshness: Freshness, action: Action) -> Result<(), Status> {
        if !self.is_open(&action) {
            self.authenticator.read_points.catch_up(freshness).await?;
        }
        self.check_own(action).await
    }

    /// Refuses a caller who may not perform `action` according to the node's own state. The check needs no quorum once
    /// the node has caught up since its start.
    pub(crate) async fn check_own(&self, action: Action) -> Result<(), Status> {
        if self.is_open(&action) {
            return Ok(());
        }
        let identity = self.identify().await?;
        if identity.is_read_only && !action.is_read_only() {
            return Err(store_error(KvError::PermissionDenied));
        }
        let op = Op::Auth(AuthOp::Check(action));
        let read_points = &self.authenticator.read_points;
        read_points.catch_up(Freshness::SinceStart).await?;
        let checked = self.upstream.read_own(identity.clone(), op.clone(), 0).await;
        if checked.is_ok() || matches!(self.upstream, Upstream::Gateway(_)) {
            return checked.map(drop);
        }
        // The permission may be new.
        read_points.catch_up(Freshness::Current).await?;
        self.upstream.read_own(identity, op, 0).await.map(drop)
    }

    /// Whether this is a node that has found a fault in its files.
    pub(crate) fn is_quarantined(&self) -> bool {
        matches!(&self.upstream, Upstream::Node(node) if node.is_quarantined())
    }

    /// Waits until a node has executed its own log. Where a leader says what is committed, that takes a quorum after
    /// each start. A quarantined node executes nothing more.
    pub(crate) async fn await_own_data(&self) -> Result<(), Status> {
        if self.is_quarantined()
            || !matches!(&self.upstream, Upstream::Node(node) if node.fault_model() == FaultModel::Crash)
        {
            return Ok(());
        }
        self.authenticator.read_points.catch_up(Freshness::SinceStart).await.map_err(|why| {
            let what =
                "this node has reached no quorum since its start, so its store lacks what is only in its log";
            Status::failed_precondition(format!("{}; {what}; {WITHOUT_QUORUM}", why.message()))
        })
    }

    /// Whether the caller's certificate alone allows `action`.
    fn is_open(&self, action: &Action) -> bool {
        let Upstream::Node(node) = &self.upstream else { return false };
        let is_trusted =
            |id| node.fault_model() == FaultModel::Crash && node.configuration().get(id).is_some();
        match self.subject {
            Some(Subject::Operator) => action.is_open_to(SystemPrincipal::Operator),
            Some(Subject::Node(id)) => is_trusted(id) && action.is_open_to(SystemPrincipal::Member),
            None => false,
        }
    }

    /// Checks a user's password, and returns the text of a token with the header for the response.
    pub(crate) async fn log_in(&self, user: User) -> Result<(String, pb::ResponseHeader), Status> {
        let name = user.name.clone();
        let lifetime = self.settings.token_lifetime_seconds;
        self.authenticator.log_in(user, lifetime, self.flow.as_ref()).await.map_err(|refusal| {
            if store_error_of(&refusal) == Some(KvError::AuthFailed) {
                audit::failed_login(Some(&name), &self.client());
            }
            if self.is_quarantined() {
                // The user may be newer than the node's state, so the caller should try another node.
                return Status::unavailable(format!(
                    "{}, but this node is quarantined, and its users may be outdated",
                    refusal.message()
                ));
            }
            refusal
        })
    }

    /// Derives what the store keeps of a new password. That is a lot of work, so callers who may not set a password are
    /// refused first.
    pub(crate) async fn hash_password(&self, password: String) -> Result<Password, Status> {
        self.check_own(Action::SetPassword).await?;
        self.authenticator.throttled(self.flow.as_ref(), hash_password(password), |_| None).await
    }

    /// The remaining time of a lease.
    pub(crate) async fn remaining_time(&self, renewal: Renewal) -> Result<Duration, Status> {
        match &self.upstream {
            Upstream::Node(node) => node.remaining_time(&self.flow().await?, renewal).await,
            Upstream::Gateway(gateway) => {
                gateway.remaining_time(self.identify().await?.client.as_deref(), renewal).await
            }
        }
    }
}
