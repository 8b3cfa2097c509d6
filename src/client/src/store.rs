//! A client of the cluster's store.

use std::sync::{Arc, Weak};
use std::time::Duration;

use consensusctl_core::transport::Wire;
use consensusctl_core::{MembershipChange, VotingClient};
use consensusctl_kv::{
    Action, Alarm, AlarmOp, AlarmResponse, AuthOp, AuthResponse, AuthResult, Command, CompactionRequest,
    CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KeyRange, KvError, LeaseOp, LeaseResponse,
    LeaseResult, MembershipResponse, Op, Payload, PinSnapshotResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, Renewal, Reply, Response, SettingChange, TOKEN_LIFETIME, Token, TxnRequest, TxnResponse,
};
use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Error;
use crate::Maintenance;
use crate::download::Sources;
use crate::etcd::any_node::AnyNode;
use crate::login::{Login, sign_token};
use crate::options::{Consistency, Options, User};
use crate::proto::{MAX_BATCH_COMMANDS, Reason, ResultLimit};
use crate::quorum::{QuorumClient, QuorumConfig};
use crate::watch::{Watch, WatchScope};

/// How often a client that has logged in gets a new token: long before the old one expires.
const RELOGIN_INTERVAL: Duration = Duration::from_hours(1);

/// The least time between two attempts to get a new token.
const RELOGIN_PAUSE: Duration = Duration::from_secs(1);

/// A client of a cluster's store. Clones share the connections, and the session or the identity that signs requests.
/// See the [crate documentation](crate).
#[derive(Clone, Debug)]
pub struct Client(Arc<ClientKind>, Option<Arc<Relogin>>);

/// Keeps a client logged in until this is dropped.
#[derive(Debug)]
struct Relogin {
    /// Notified if the token may have become invalid.
    recheck: Arc<Notify>,
    _task: JoinSet<()>,
}

/// A client's implementation, which trusts either a single node or a quorum of replicas.
#[derive(Debug)]
enum ClientKind {
    /// Trusts whichever node answers.
    AnyNode(Box<AnyNode>),
    /// Trusts answers on which enough replicas agree.
    QuorumClient(QuorumClient),
}

impl Client {
    /// Creates a client that trusts the node that answers. `endpoints` are the addresses (`host:port`) of some or all
    /// nodes.
    ///
    /// Looks for the leader for a short time. Unreachable nodes are not an error here, but make later calls fail.
    ///
    /// # Errors
    /// Only if an address is invalid, or there are none.
    pub async fn connect<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self, Error> {
        let user = options.user.clone();
        let client =
            Self::of(ClientKind::AnyNode(Box::new(AnyNode::new(endpoints, options)?))).log_in(user).await?;
        if let ClientKind::AnyNode(nodes) = &*client.0 {
            nodes.look_for_leader().await;
        }
        Ok(client)
    }

    /// Creates a BFT client, which signs its requests and trusts answers on which enough replicas agree. Must be called
    /// within a tokio runtime.
    ///
    /// `C` is the client's part of the cluster's protocol, as listed in `consensusctl_server::registry`. Unreachable
    /// replicas are not an error here, but make later calls fail.
    ///
    /// # Errors
    /// Only if an address is invalid, or a key is missing or invalid.
    pub fn connect_as<C>(config: &QuorumConfig, options: Options) -> Result<Self, Error>
    where
        C: VotingClient<Protocol: Wire>,
    {
        QuorumClient::open::<C>(config, options).map(|quorum| Self::of(ClientKind::QuorumClient(quorum)))
    }

    fn of(kind: ClientKind) -> Self {
        Self(Arc::new(kind), None)
    }

    /// Logs in as `user`, and renews the login in the background. Does nothing if `user` is `None`.
    ///
    /// There is no need to call this after [`connect`](Self::connect), which already logs in.
    pub async fn log_in(self, user: Option<User>) -> Result<Self, Error> {
        let Some(user) = user else { return Ok(self) };
        self.get_token(&user).await?;
        let recheck = Arc::new(Notify::new());
        let mut task = JoinSet::new();
        task.spawn(stay_logged_in(Arc::downgrade(&self.0), user, Arc::clone(&recheck)));
        Ok(Self(self.0, Some(Arc::new(Relogin { recheck, _task: task }))))
    }

    /// Whether this client has a user, as whom it [logs in](Self::log_in) while auth is enabled.
    pub fn has_user(&self) -> bool {
        self.1.is_some()
    }

    /// Triggers a background check of this client's token, and a new login if the token is no longer valid. Does
    /// nothing if the client has no user.
    pub fn check_login(&self) {
        if let Some(relogin) = &self.1 {
            relogin.recheck.notify_one();
        }
    }

    /// Gets a new token, unless auth is disabled.
    async fn get_token(&self, user: &User) -> Result<(), Error> {
        let ask = || self.auth(AuthOp::Challenge(user.name.clone()));
        let mut answer = ask().await;
        if let Ok(AuthResult::BcryptChallenge(..)) = answer {
            self.replace_imported_password(user).await?;
            answer = ask().await;
        }
        let challenge = match answer {
            Ok(result) => result
                .challenge()
                .ok_or_else(|| Error::Unknown { message: format!("unexpected answer: {result:?}") })?,
            Err(Error::Refused { reason: Some(Reason::Store(KvError::AuthNotEnabled)), .. }) => return Ok(()),
            Err(error) => return Err(error),
        };
        let token = sign_token(user.clone(), challenge, TOKEN_LIFETIME).await;
        match self.acting_for(Some(&token)).auth(AuthOp::Check(Action::LogIn)).await {
            Err(Error::Refused {
                reason: Some(Reason::Store(KvError::InvalidAuthToken)), endpoint, ..
            }) => Err(Error::refused(&endpoint, KvError::AuthFailed)),
            checked => checked.map(|_| self.use_token(Some(&token))),
        }
    }

    /// Shows a node the password of a user who was imported from etcd, so that the node replaces the user's key.
    ///
    /// A BFT client does nothing, because it trusts no single replica with a password.
    pub async fn replace_imported_password(&self, user: &User) -> Result<(), Error> {
        if let ClientKind::AnyNode(_) = &*self.0 {
            self.acting_for(None).maintenance().await?.authenticate(Some(user)).await?;
        }
        Ok(())
    }

    fn use_token(&self, token: Option<&Token>) {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.login.set(token, None),
            ClientKind::QuorumClient(quorum) => quorum.login.set(token, Some(quorum.id)),
        }
    }

    /// Returns a client that shares this client's connections, but acts as the user of `token`, or anonymously with
    /// `None`.
    ///
    /// The new client inherits no rights from this client's user or certificate, and does not share its session.
    #[must_use]
    pub fn acting_for(&self, token: Option<&Token>) -> Self {
        let client = Self::of(match &*self.0 {
            ClientKind::AnyNode(nodes) => ClientKind::AnyNode(Box::new(nodes.with_login(&Login::default()))),
            ClientKind::QuorumClient(quorum) => {
                ClientKind::QuorumClient(quorum.with_login(&Login::default()))
            }
        });
        client.use_token(token);
        client
    }

    /// Reads a key or a range of keys. Use [`Pages`](consensusctl_kv::Pages) for a result of more than 60 MiB.
    pub async fn get(&self, range: RangeRequest, consistency: Consistency) -> Result<RangeResponse, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.get(range, consistency).await,
            ClientKind::QuorumClient(quorum) if consistency == Consistency::Serializable => {
                quorum.one_replica().get(range, consistency).await
            }
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Range(range)).await,
        }
    }

    /// Returns the nodes from which a snapshot of the store can be downloaded, for a backup. The snapshot includes
    /// every write that was acknowledged before this call.
    ///
    /// Under BFT, the replicas first agree on the snapshot's [digest](crate::Download::expected). Try the sources in
    /// turn until a download matches that digest.
    pub async fn download(&self) -> Result<Sources, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => Ok(Sources::trusted(nodes.download().await?)),
            ClientKind::QuorumClient(quorum) => {
                let PinSnapshotResponse { digest, .. } = quorum.execute(Op::PinSnapshot).await?;
                Ok(Sources::agreed(quorum.one_replica().endpoints(), digest))
            }
        }
    }

    /// Returns a client for maintenance calls, such as listing the members or moving the leader.
    ///
    /// # Errors
    /// Under BFT: the client distrusts the members, or gets no proof of the members in time.
    pub async fn maintenance(&self) -> Result<Maintenance, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => {
                Ok(Maintenance { nodes: nodes.with_login(&nodes.login), votes: 1, replicas: None })
            }
            ClientKind::QuorumClient(quorum) => quorum.maintenance().await,
        }
    }

    /// Fetches the list of members, and adds them to the nodes that this client uses. This also affects all clients
    /// that share its connections.
    ///
    /// A BFT client does not need this call, because it follows membership changes by itself.
    pub async fn follow_members(&self) -> Result<(), Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.follow_members().await,
            ClientKind::QuorumClient(_) => Ok(()),
        }
    }

    /// Submits a membership change that the operator has signed. `Ok` does not mean that the replicas have accepted the
    /// change: read the cluster's configuration to find out.
    pub async fn change_members(&self, change: MembershipChange) -> Result<(), Error> {
        let done: MembershipResponse = match &*self.0 {
            ClientKind::AnyNode(_) => {
                let why =
                    "this cluster takes no signed membership changes: ask one of its nodes for the change";
                return Err(Error::refused_locally(why.to_owned()));
            }
            ClientKind::QuorumClient(quorum) => quorum.order(&Payload::MembershipChange(change)).await?,
        };
        tracing::debug!(revision = done.revision, "a membership change was ordered");
        Ok(())
    }

    /// Writes one key.
    pub async fn put(&self, put: PutRequest) -> Result<PutResponse, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.put(put, None).await,
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Put(put)).await,
        }
    }

    /// Deletes a key or a range of keys.
    pub async fn delete(&self, delete: DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.delete(delete, None).await.map_err(Error::of_write),
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::DeleteRange(delete)).await,
        }
    }

    /// Executes a transaction: compares, then runs one of two lists of operations, in one step.
    pub async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.txn(txn, None).await.map_err(Error::of_write),
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Txn(txn)).await,
        }
    }

    /// Discards all values that were replaced or deleted before a revision.
    pub async fn compact(&self, compaction: CompactionRequest) -> Result<CompactionResponse, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.compact(compaction, None).await,
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Compact(compaction)).await,
        }
    }

    /// Creates or ends leases, keeps them alive, or reads them.
    pub async fn lease(&self, op: LeaseOp) -> Result<LeaseResult, Error> {
        let response: LeaseResponse = match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.lease(op, None).await?,
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Lease(op)).await?,
        };
        Ok(response.result)
    }

    /// Manages or reads users, roles and permissions.
    pub async fn auth(&self, op: AuthOp) -> Result<AuthResult, Error> {
        let response: AuthResponse = match &*self.0 {
            ClientKind::AnyNode(nodes) => match nodes.raw(Op::Auth(op), None).await? {
                Response::Auth(response) => response,
                other => return Err(Error::Unknown { message: format!("unexpected answer: {other:?}") }),
            },
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Auth(op)).await?,
        };
        Ok(response.result)
    }

    /// Changes a cluster-wide setting. While auth is enabled, this needs the role `root`.
    pub async fn configure(&self, change: SettingChange) -> Result<(), Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.raw(Op::Configure(change), None).await.map(drop),
            ClientKind::QuorumClient(quorum) => {
                quorum.execute(Op::Configure(change)).await.map(drop::<AuthResponse>)
            }
        }
    }

    /// Raises, disarms or lists alarms, and returns the alarms concerned.
    pub async fn alarm(&self, op: AlarmOp) -> Result<Vec<Alarm>, Error> {
        let response: AlarmResponse = match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.alarm(op, None).await?,
            ClientKind::QuorumClient(quorum) => quorum.execute(Op::Alarm(op)).await?,
        };
        Ok(response.alarms)
    }

    /// The remaining time of a lease. Replicas measure the time on their own clocks. Under BFT, the result is the
    /// median of several measurements.
    pub async fn remaining_time(&self, renewal: Renewal) -> Result<Duration, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.remaining_time(renewal, 1).await,
            ClientKind::QuorumClient(quorum) => quorum.remaining_time(renewal).await,
        }
    }

    /// Starts a watch that yields every change to `keys` from revision `from` on.
    ///
    /// To see only future changes, pass the current [`revision`](Self::revision) plus one.
    ///
    /// The watch survives node failures, and waits while no node responds. On a PBFT cluster, the watch ends with an
    /// error once the client is dropped, because only the client follows membership changes.
    pub fn watch(&self, keys: &KeyRange, from: i64) -> Watch {
        self.watch_scope(WatchScope::of(keys.clone()), from)
    }

    /// Like [`watch`](Self::watch), with a choice of what the watch returns and holds.
    pub fn watch_scope(&self, scope: WatchScope, from: i64) -> Watch {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.watch(scope, from),
            ClientKind::QuorumClient(quorum) => quorum.watch(scope, from),
        }
    }

    /// The store's revision. It includes every write that was acknowledged before the call.
    pub async fn revision(&self) -> Result<i64, Error> {
        self.get(RangeRequest::only_revision(), Consistency::Linearizable).await.map(|range| range.revision)
    }

    /// Closes the client. Call this before the process exits.
    ///
    /// A BFT client reports a replica that gave a wrong answer to the other replicas. This method waits briefly until
    /// such reports are sent, whereas dropping the client may lose them. If other clones exist, it only drops this
    /// clone.
    pub async fn close(self) {
        if let Ok(ClientKind::QuorumClient(quorum)) = Arc::try_unwrap(self.0) {
            quorum.close().await;
        }
    }

    /// Executes a command on behalf of another client, as a gateway does. Returns the store's reply, which may be an
    /// error.
    ///
    /// Reads are linearizable. A command that has a session id and sequence number keeps them. Other commands are
    /// treated like this client's own.
    pub async fn execute(&self, command: Command) -> Result<Reply, Error> {
        self.execute_within(command, ResultLimit::OnePage).await
    }

    /// Reads linearizably. The reply is [`ResultTooLarge`](consensusctl_kv::KvError::ResultTooLarge) instead of a result
    /// of more than `max_bytes`, which this client then does not receive. Only a
    /// [large result](crate::proto::LARGE_RESULT) is refused.
    ///
    /// Under BFT, the limit holds only for a range that the replicas deliver outside the log. The client's
    /// [own limit](Options::result_memory_bytes) also holds for results from the log.
    pub async fn read_within(&self, op: Op, max_bytes: usize) -> Result<Reply, Error> {
        self.execute_within(Command { session: None, op }, ResultLimit::AtMost(max_bytes)).await
    }

    async fn execute_within(&self, command: Command, limit: ResultLimit) -> Result<Reply, Error> {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes.execute(command, limit).await,
            ClientKind::QuorumClient(quorum) => quorum.reply_to(command, limit).await,
        }
    }

    /// Executes many operations with few messages, which is several times as fast as a call for each. Returns their
    /// results in the same order. This is not a transaction: each operation succeeds or fails by itself, and they may
    /// be executed in any order. Reads are linearizable.
    ///
    /// The operations are sent in batches of up to [`MAX_BATCH_COMMANDS`], one after the other. The timeout applies to
    /// each batch, and once more to the operations that it leaves open, which are then sent on their own.
    pub async fn execute_all(&self, ops: Vec<Op>) -> Vec<Result<Reply, Error>> {
        let mut results = Vec::with_capacity(ops.len());
        let mut ops = ops.into_iter();
        while ops.len() > 0 {
            let batch = ops.by_ref().take(MAX_BATCH_COMMANDS);
            results.extend(match &*self.0 {
                ClientKind::AnyNode(nodes) => nodes.execute_batch(batch.collect()).await,
                // This client always signs the commands that wait together.
                ClientKind::QuorumClient(quorum) => {
                    join_all(
                        batch.map(|op| quorum.reply_to(Command { session: None, op }, ResultLimit::OnePage)),
                    )
                    .await
                }
            });
        }
        results
    }

    #[cfg(test)]
    pub(crate) fn any_node(&self) -> &AnyNode {
        match &*self.0 {
            ClientKind::AnyNode(nodes) => nodes,
            ClientKind::QuorumClient(_) => panic!("this is a quorum client"),
        }
    }
}

/// Replaces a client's token at regular intervals, and when it turns out to be invalid.
async fn stay_logged_in(kind: Weak<ClientKind>, user: User, recheck: Arc<Notify>) {
    loop {
        let is_due = timeout(RELOGIN_INTERVAL, recheck.notified()).await.is_err();
        let Some(client) = kind.upgrade().map(|kind| Client(kind, None)) else { return };
        if (is_due || client.auth(AuthOp::Check(Action::LogIn)).await.is_err())
            && let Err(error) = client.get_token(&user).await
        {
            tracing::warn!(user = user.name, %error, "cannot log in again");
        }
        drop(client);
        sleep(RELOGIN_PAUSE).await;
    }
}
