//! [`QuorumClient`]: a client that signs its requests, and trusts only answers on which enough replicas agree.
//!
//! [`consensusctl_net::voting`] carries the calls. This module adds the store's operations, reads of ranges and watches.
//!
//! # Limits
//!
//! Each process that uses a key is a separate incarnation of the client. The replicas remember a limited number of
//! incarnations, so only that many processes can use a key at the same time.

mod current;
mod equivocating;
pub(crate) mod maintenance;
mod reading;
mod response;
#[cfg(test)]
mod scripted;
#[cfg(test)]
mod tests;
mod users;
mod watching;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::transport::{MAX_MESSAGE_BYTES, QueueLimits, Wire};
use consensusctl_core::{
    ClientSetup, Configuration, Decode, Encode, Keys, NodeId, Protocol, RejectReason, StateMachine as _,
    Time, VotingClient,
};
use consensusctl_engine::{ClientHost as _, QuorumCalls, QuorumError};
use consensusctl_kv::{
    Command, KvError, Limits, Op, Payload, RangeRequest, ReadAgreement, Renewal, Reply, Store, opening_read,
    validate,
};
use consensusctl_net::transport::{ClientLinkSetup, ClientLinks, Inbox, inbox_within};
pub use consensusctl_net::voting::CheckpointStore;
use consensusctl_net::voting::{self, INBOX_CAPACITY, MAX_CALLS, Replicas, ThisProcess, drive};
pub(crate) use current::MemberEndpoints;
pub use equivocating::{EquivocatingClient, VARIANT_A, VARIANT_B};
pub(crate) use response::FromResponse;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::Error;
use crate::Maintenance;
use crate::error::THIS_CLIENT;
use crate::etcd::any_node::AnyNode;
use crate::etcd::attempt::MAX_TIMEOUT;
use crate::login::Login;
use crate::options::Options;
use crate::proto::{LARGE_RESULT, ResultLimit};
use crate::watch::{Watch, WatchScope};

type Calls<P> = voting::Calls<P, QuorumError>;
type QuorumCall<T = Time> = voting::QuorumCall<QuorumError, T>;

/// The default time after which a request without enough replies is sent again, to all replicas. This is several times
/// as long as ordering takes, and short compared to the time after which replicas replace an idle primary.
pub const DEFAULT_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How many reads of a range a client sends through the log at a time. Each of them holds up all writes while the replicas
/// scan its range.
const MAX_ORDERED_SCANS: usize = 2;

/// The size in bytes of the largest reply that holds several results, with room to spare.
const SHARED_REPLY_BYTES: usize = 2 << 20;

/// The settings of a BFT client, which signs its requests and compares the replicas' answers: the cluster's members,
/// and the client's own identity.
#[derive(Clone, Debug)]
pub struct QuorumConfig {
    /// The id of the cluster, as in its configuration.
    pub cluster_id: u64,
    /// The cluster's members and their addresses (`host:port`), in ascending order of ids.
    pub members: Vec<(NodeId, String)>,
    /// The members that the cluster started with. They are the root of trust for verifying later membership changes.
    pub bootstrap: Configuration,
    /// The client's id, which is above all members' ids.
    pub id: NodeId,
    /// The client's secret key, the public keys of the members that the cluster started with, and the client's trusted
    /// checkpoint. The replicas must know the client's public key.
    pub keys: Keys,
    /// Where the client saves the newest membership configuration that it has verified. With `None`, that knowledge is
    /// lost when the client ends.
    pub checkpoints: Option<Arc<dyn CheckpointStore>>,
    /// How many replicas must give the same answer: f + 1. While fewer are connected, nothing is sent.
    pub votes: usize,
    /// After how long a request without enough replies is sent again, to all replicas.
    pub retry: Duration,
    /// The size limit for the client's commands, in bytes. The replicas must accept this size.
    pub max_command_bytes: usize,
    /// The limits for the client's requests, apart from their size in bytes.
    pub limits: Limits,
}

impl QuorumConfig {
    /// Creates the protocol's client, without any calls yet.
    fn calls<C: VotingClient>(&self, options: &Options) -> Calls<C::Protocol> {
        let setup = ClientSetup {
            id: self.id,
            incarnation: ThisProcess.new_incarnation(0),
            cluster_id: self.cluster_id,
            bootstrap: self.bootstrap.clone(),
            contacts: self.members.iter().map(|(id, _)| *id).collect(),
            keys: self.keys.clone(),
            retry: self.retry,
            request_timeout: timeout_of(options),
            max_command_bytes: self.max_command_bytes,
            work_of: |command| Store::work_of(None, command),
        };
        let quorum =
            QuorumCalls::new(Time::ZERO, setup, self.votes, opening_read(), |setup| Box::new(C::new(setup)));
        Calls::new(quorum, self.checkpoints.clone())
    }

    /// The size in bytes of the largest message that the client takes from a replica. Any single value fits.
    fn max_message_bytes(&self, options: &Options) -> usize {
        let share = options.result_memory_bytes.unwrap_or(usize::MAX) / self.members.len().max(1);
        share.max(self.max_command_bytes + SHARED_REPLY_BYTES).min(MAX_MESSAGE_BYTES)
    }

    /// Checks that the keys are complete; otherwise no request could get an answer.
    fn check(&self) -> Result<(), Error> {
        if self.keys.secret().is_none() {
            return Err(Error::refused_locally(format!("client {} has no private key", self.id)));
        }
        let Some(id) = self.bootstrap.ids().find(|id| self.keys.public(*id).is_none()) else { return Ok(()) };
        let why = format!("there is no public key for replica {id}, so its replies cannot be checked");
        Err(Error::refused_locally(why))
    }
}

/// The timeout of a call, limited so that deadlines do not overflow.
fn timeout_of(options: &Options) -> Duration {
    options.timeout.min(MAX_TIMEOUT)
}

/// A client that accepts only answers on which f + 1 replicas agree.
#[derive(Debug)]
pub(crate) struct QuorumClient {
    queue: mpsc::Sender<QuorumCall<Instant>>,
    /// The background task that exchanges messages with the replicas; `None` if this client shares the task of another
    /// client.
    driver: Option<JoinHandle<()>>,
    timeout: Duration,
    max_command_bytes: usize,
    limits: Limits,
    /// The members' endpoints, for calls that do not go through the protocol's client, such as serializable reads.
    members: Arc<MemberEndpoints>,
    /// The permits for [`MAX_ORDERED_SCANS`], which all clients of one background task share.
    ordered_scans: Arc<Semaphore>,
    /// How many messages the links have skipped for their size.
    skipped: Arc<AtomicU64>,
    pub(crate) id: NodeId,
    pub(crate) login: Login,
}

impl QuorumClient {
    /// Starts connecting to the replicas. Must be called within a tokio runtime.
    pub(crate) fn open<C>(config: &QuorumConfig, options: Options) -> Result<Self, Error>
    where
        C: VotingClient<Protocol: Wire>,
    {
        config.check()?;
        let limits = QueueLimits { messages: INBOX_CAPACITY, bytes: config.max_message_bytes(&options) };
        let (mailbox, replies) = inbox_within(limits);
        let calls = config.calls::<C>(&options);
        let links = ClientLinks::open(ClientLinkSetup {
            me: config.id,
            cluster_id: config.cluster_id,
            keys: config.keys.clone(),
            members: config.members.clone(),
            checker: calls.quorum.checker(),
            inbox: mailbox,
            tls: options.tls.clone(),
        });
        let links = links.map_err(|error| Error::refused_locally(error.to_string()))?;
        Self::start(config, options, calls, links, replies)
    }

    /// Creates a client, and spawns the background task that sends its calls to `replicas` and reads their messages
    /// from `replies`.
    fn start<P: Protocol>(
        config: &QuorumConfig,
        options: Options,
        calls: Calls<P>,
        replicas: impl Replicas<P>,
        replies: Inbox<P::Message>,
    ) -> Result<Self, Error> {
        let timeout = timeout_of(&options);
        let (refresh, refreshes) = mpsc::channel(MAX_CALLS);
        let members = Arc::new(MemberEndpoints::new(config, options, refresh)?);
        let (queue, queued) = mpsc::channel(MAX_CALLS);
        let endpoints = Arc::clone(&members);
        let skipped = replies.skipped();
        let driver = drive(calls, replicas, queued, refreshes, replies, move |now| endpoints.follow(now));
        let driver = tokio::spawn(driver);
        let QuorumConfig { id, max_command_bytes, limits, .. } = *config;
        Ok(Self {
            queue,
            driver: Some(driver),
            timeout,
            max_command_bytes,
            limits,
            members,
            ordered_scans: Arc::new(Semaphore::new(MAX_ORDERED_SCANS)),
            skipped,
            id,
            login: Login::default(),
        })
    }

    /// A client that shares this client's key and connections, and makes its calls with `login`.
    pub(crate) fn with_login(&self, login: &Login) -> Self {
        let queue = self.queue.clone();
        let members = Arc::clone(&self.members);
        let ordered_scans = Arc::clone(&self.ordered_scans);
        let skipped = Arc::clone(&self.skipped);
        Self { queue, driver: None, members, ordered_scans, skipped, login: login.clone(), ..*self }
    }

    /// Closes the client and waits for its background task to end.
    ///
    /// If a replica's reply differed from the accepted result, the task first takes a moment to report that reply to
    /// the other replicas.
    pub(crate) async fn close(self) {
        drop(self.queue);
        if let Some(driver) = self.driver
            && let Err(error) = driver.await
        {
            tracing::error!(%error, "the client's driver failed");
        }
    }

    /// A client that trusts a single replica.
    pub(crate) fn one_replica(&self) -> AnyNode {
        self.members.now().any_node.with_login(&self.login)
    }

    pub(crate) async fn maintenance(&self) -> Result<Maintenance, Error> {
        let witnesses = self.members.witnesses_by(Instant::now() + self.timeout).await?;
        let nodes = witnesses.any_node.with_login(&self.login);
        Ok(Maintenance { nodes, votes: witnesses.votes, replicas: Some(Arc::clone(&self.members)) })
    }

    /// Watches keys from revision `from` on, and returns the changes on which enough replicas agree.
    pub(crate) fn watch(&self, scope: WatchScope, from: i64) -> Watch {
        let members = Arc::clone(&self.members);
        let login = self.login.clone();
        Watch::new(move |reports| members.watch(login, scope, from, reports))
    }

    /// The remaining time of a lease, by the clocks of several replicas.
    pub(crate) async fn remaining_time(&self, renewal: Renewal) -> Result<Duration, Error> {
        let count = move |nodes: AnyNode, votes| async move { nodes.remaining_time(renewal, votes).await };
        self.members.vote(&self.login, count).await?
    }

    /// Executes an operation, and returns the answer on which enough replicas agree.
    pub(crate) async fn execute<A: FromResponse>(&self, op: Op) -> Result<A, Error> {
        validate(&op, &self.limits).map_err(|error| Error::refused(THIS_CLIENT, error))?;
        answer_in(self.reply_to(Command { session: None, op }, ResultLimit::OnePage).await?)
    }

    /// Submits a payload for ordering, and returns the answer on which enough replicas agree.
    pub(crate) async fn order<A: FromResponse>(&self, payload: &Payload) -> Result<A, Error> {
        answer_in(self.send(payload, Instant::now() + self.timeout).await?)
    }

    /// Executes a command, and returns the reply on which enough replicas agree. The reply may be an error of the
    /// store.
    pub(crate) async fn reply_to(&self, command: Command, limit: ResultLimit) -> Result<Reply, Error> {
        let deadline = Instant::now() + self.timeout;
        let Some(range) = ReadAgreement::range_of(&command) else {
            return self.send(&Payload::Client(self.login.credential(), command), deadline).await;
        };
        // In boxes, because space for them would make every call larger.
        match Box::pin(self.read(range.clone(), limit, deadline)).await? {
            Some(reply) => Ok(reply),
            // A call has no limit of its own for a result from the log.
            None if matches!(limit, ResultLimit::AtMost(..=LARGE_RESULT)) => Ok(Err(KvError::ResultTooLarge)),
            None => Box::pin(self.order_scan(command, deadline)).await,
        }
    }

    /// Sends a read of a range through the log, once fewer than [`MAX_ORDERED_SCANS`] others are on that way.
    async fn order_scan(&self, command: Command, deadline: Instant) -> Result<Reply, Error> {
        let Ok(Ok(permit)) = timeout_at(deadline, Arc::clone(&self.ordered_scans).acquire_owned()).await
        else {
            return Err(no_result_in_time());
        };
        let answer = self.submit(&Payload::Client(self.login.credential(), command), deadline).await?;
        // The command stays in the log if its caller gives up. So a task keeps the permit.
        let waiting = tokio::spawn(async move {
            let _permit = permit;
            answer.await
        });
        waiting.await.map_err(|_| stopped_during_call())?
    }

    /// Reads a range by comparing the answers of several replicas, without putting the range request through consensus.
    /// Returns `None` if the caller has to fall back to consensus.
    async fn read(
        &self,
        range: RangeRequest,
        size: ResultLimit,
        deadline: Instant,
    ) -> Result<Option<Reply>, Error> {
        let barrier = Command { session: None, op: Op::Range(RangeRequest::only_revision()) };
        let reply = self.send(&Payload::Client(self.login.credential(), barrier), deadline).await?;
        let Ok(response) = reply else { return Ok(None) };
        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        match self.members.read(&self.login, range, size, response.revision(), halfway).await {
            None if Instant::now() >= deadline => Err(no_result_in_time()),
            reply => Ok(reply),
        }
    }

    async fn send(&self, payload: &Payload, deadline: Instant) -> Result<Reply, Error> {
        self.submit(payload, deadline).await?.await
    }

    /// Passes a payload to the background task, and returns its future reply.
    async fn submit(
        &self,
        payload: &Payload,
        deadline: Instant,
    ) -> Result<impl Future<Output = Result<Reply, Error>> + use<>, Error> {
        let reads = matches!(payload, Payload::Client(_, command) if command.op.is_read_only());
        let command = payload.to_bytes();
        if command.len() > self.max_command_bytes {
            return Err(Error::refused(THIS_CLIENT, RejectReason::TooLarge));
        }
        let (caller, answer) = oneshot::channel();
        let reply = self.reply_in(answer, reads);
        let call = QuorumCall { command, reads, deadline, caller };
        match timeout_at(deadline, self.queue.send(call)).await {
            Ok(Ok(())) => Ok(reply),
            Ok(Err(_)) => Err(Error::Unreachable { message: "the client has stopped".to_owned() }),
            Err(_) => Err(Error::too_many_requests()),
        }
    }

    /// Waits for the reply on which enough replicas agree. `reads` tells whether the command only reads.
    fn reply_in(
        &self,
        answer: oneshot::Receiver<Result<Bytes, QuorumError>>,
        reads: bool,
    ) -> impl Future<Output = Result<Reply, Error>> + use<> {
        let skipped = Arc::clone(&self.skipped);
        let skipped_before = skipped.load(Ordering::Relaxed);
        async move {
            match answer.await.map_err(|_| stopped_during_call())? {
                Ok(agreed) => Reply::from_bytes(agreed).map_err(|error| unreadable(&error.to_string())),
                Err(QuorumError::AnswerLost) if skipped.load(Ordering::Relaxed) > skipped_before => {
                    Ok(Err(if reads { KvError::ResultTooLarge } else { KvError::ResultWithheld }))
                }
                Err(error) => Err(error.into()),
            }
        }
    }
}

/// The error of a range read whose time is up. The replicas may be busy, or gone.
fn no_result_in_time() -> Error {
    Error::Unreachable { message: "no replica has delivered the result in time".to_owned() }
}

fn stopped_during_call() -> Error {
    Error::Unknown { message: "the client has stopped".to_owned() }
}

fn answer_in<A: FromResponse>(reply: Reply) -> Result<A, Error> {
    match reply {
        Ok(response) => A::of(response).ok_or_else(|| unreadable("it is for another kind of request")),
        Err(error) if error.never_executed() => Err(Error::refused("the replicas", error)),
        Err(error) => Err(Error::Unknown { message: error.to_string() }),
    }
}

/// The error for an answer that the replicas agree on but this client does not understand.
fn unreadable(why: &str) -> Error {
    Error::Unknown { message: format!("the replicas' answer cannot be read: {why}") }
}
