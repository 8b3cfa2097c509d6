//! [`AnyNode`]: a client that trusts whichever node answers, over etcd's API.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use consensusctl_core::{Decode, DecodeError, Encode, NodeId};
use consensusctl_kv::{
    Command, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KvError,
    MAX_RESULT_BYTES, Op, OpenSessionResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, Reply,
    Response, Retry, SessionTag, TxnRequest, TxnResponse,
};
use futures_util::future::{BoxFuture, TryFutureExt};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Request;

use super::attempt::{MAX_TIMEOUT, Nodes, Timeouts};
use super::endpoint::{Connection, Endpoint, MAX_ANSWER_BYTES, MAX_BRIEF_ANSWER_BYTES};
use super::session::{ClientSession, SequenceNumber};
use crate::Error;
use crate::download::Download;
use crate::error::THIS_CLIENT;
use crate::login::Login;
use crate::options::{Consistency, Options};
use crate::proto::ResultLimit;
use crate::proto::etcd_texts::is_unknown_service;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::kv_client::KvClient;
use crate::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::pb::session::session_service_client::SessionServiceClient;
use crate::proto::pb::session::{ExecuteRequest, OpenRequest};
use crate::proto::{Reason, set_session};
use crate::watch::{SeenRevision, Watch, WatchScope, follow};
use crate::watch_budget::WatchBudget;

/// How long to look for the leader. Knowing the leader only saves time, so the search must be short.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_millis(300);

/// A client that sends each request to any one node over etcd's API, and trusts that node's answer.
///
/// Most calls return boxed futures, because an `async fn` would be compiled again in each crate that awaits it.
#[derive(Debug)]
pub(crate) struct AnyNode {
    pub(crate) nodes: Nodes,
    options: Options,
    pub(crate) login: Login,
    session: Mutex<Option<ClientSession>>,
    /// Whether writes belong to a session. False if the options disable sessions, or if the server has no sessions,
    /// like etcd.
    uses_sessions: AtomicBool,
    /// The highest revision that this client has seen. It is shared with the copies of this client that act for other
    /// users.
    seen: SeenRevision,
    /// The size limit for the answer to a read, in bytes.
    max_read_bytes: usize,
}

impl AnyNode {
    /// Creates a client of the nodes at these addresses (`host:port`). Sends nothing yet.
    ///
    /// # Errors
    /// If an address is invalid, or there are none.
    pub(crate) fn new<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self, Error> {
        let endpoint = |address: &S| endpoint(address.as_ref(), &options);
        let endpoints = endpoints.iter().map(endpoint).collect::<Result<Vec<_>, Error>>()?;
        Self::of_endpoints(endpoints, options)
    }

    /// Creates a client of the BFT replicas with these ids and addresses.
    pub(crate) fn of_replicas(replicas: &[(NodeId, String)], options: Options) -> Result<Self, Error> {
        let endpoints = replicas.iter().map(|(id, address)| Ok(endpoint(address, &options)?.of_replica(*id)));
        let client = Self::of_endpoints(endpoints.collect::<Result<_, Error>>()?, options)?;
        // Unlike etcd, a replica answers a read with one reply of the store.
        Ok(Self { max_read_bytes: MAX_RESULT_BYTES + MAX_BRIEF_ANSWER_BYTES, ..client })
    }

    fn of_endpoints(endpoints: Vec<Endpoint>, options: Options) -> Result<Self, Error> {
        let login = Login::default();
        if endpoints.is_empty() {
            return Err(Error::Unreachable { message: "no endpoint was given".to_owned() });
        }
        let nodes = Nodes::new(endpoints, &login);
        let uses_sessions = options.sessions.into();
        Ok(Self {
            nodes,
            options,
            login,
            session: Mutex::new(None),
            uses_sessions,
            seen: SeenRevision::default(),
            max_read_bytes: MAX_ANSWER_BYTES,
        })
    }

    /// A client that shares this client's connections, but makes its calls with `login`, in a session of its own.
    pub(crate) fn with_login(&self, login: &Login) -> Self {
        let nodes = self.nodes.with_login(login);
        let options = self.options.clone();
        let uses_sessions = options.sessions.into();
        Self {
            nodes,
            options,
            login: login.clone(),
            session: Mutex::new(None),
            uses_sessions,
            seen: self.seen.clone(),
            max_read_bytes: self.max_read_bytes,
        }
    }

    /// Executes an operation that etcd's API does not have.
    pub(crate) fn raw(&self, op: Op, tag: Option<SessionTag>) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(async move {
            let request = ExecuteRequest { command: op.to_bytes() };
            let send = |connection, request: Request<ExecuteRequest>| async move {
                let mut client =
                    SessionServiceClient::new(connection).max_decoding_message_size(MAX_ANSWER_BYTES);
                client.execute(request).await
            };
            let answer = self.call(op, tag, request, send).await?;
            let reply = Reply::from_bytes(answer.reply);
            let unreadable = |error: DecodeError| Error::Unknown { message: error.to_string() };
            reply
                .map_err(unreadable)?
                .map_err(|error| Error::refused("the cluster", error))
                .inspect(|response| self.seen.note(response.revision()))
        })
    }

    /// Looks for the leader for a short time. If that fails, calls still work, because every node can serve them.
    pub(crate) async fn look_for_leader(&self) {
        if self.nodes.endpoints().len() > 1 {
            let _ = timeout(LEADER_SEARCH_TIMEOUT, self.find_leader()).await;
        }
    }

    /// Executes a command and returns the store's reply, which may be an error. A command with a session tag keeps its
    /// tag.
    pub(crate) async fn execute(&self, command: Command, limit: ResultLimit) -> Result<Reply, Error> {
        let Command { session: tag, op } = command;
        let answer = match op {
            Op::Range(range) => {
                self.get_within(range, Consistency::Linearizable, limit).await.map(Response::Range)
            }
            Op::Put(put) => self.put(put, tag).await.map(Response::Put),
            Op::DeleteRange(delete) => self.delete(delete, tag).await.map(Response::DeleteRange),
            Op::Txn(txn) => self.txn_within(txn, tag, limit).await.map(Response::Txn),
            Op::Compact(compaction) => self.compact(compaction, tag).await.map(Response::Compact),
            Op::OpenSession => self.open_session(self.timeouts()).await.and_then(|session| {
                let session =
                    session.ok_or_else(|| Error::refused_locally("the server has no sessions".to_owned()))?;
                // Nodes do not return the revision, and no caller needs it.
                Ok(Response::OpenSession(OpenSessionResponse { revision: 0, session }))
            }),
            Op::Lease(op) => self.lease(op, tag).await.map(Response::Lease),
            Op::Alarm(op) => self.alarm(op, tag).await.map(Response::Alarm),
            op @ (Op::Auth(_) | Op::Configure(_)) => self.raw(op, tag).await,
            // Nodes do this by themselves, or return a copy without it.
            Op::ContinueCompaction | Op::PinSnapshot => Err(Error::refused(THIS_CLIENT, KvError::Malformed)),
        };
        match answer {
            Ok(response) => Ok(Ok(response)),
            Err(Error::Refused { reason: Some(Reason::Store(error)), .. }) => Ok(Err(error)),
            Err(error) => Err(error),
        }
    }

    /// Reads a key or a range of keys.
    pub(crate) fn get(
        &self,
        range: RangeRequest,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<RangeResponse, Error>> {
        self.get_within(range, consistency, ResultLimit::OnePage)
    }

    fn get_within(
        &self,
        range: RangeRequest,
        consistency: Consistency,
        limit: ResultLimit,
    ) -> BoxFuture<'_, Result<RangeResponse, Error>> {
        Box::pin(async move {
            let serializable = consistency == Consistency::Serializable;
            let request = pb::RangeRequest { serializable, ..range.into() };
            let send = |connection| {
                let request = limit.mark(Request::new(request.clone()));
                async move { kv(connection).max_decoding_message_size(self.max_read_bytes).range(request).await }
            };
            self.nodes
                .call(Retry::Always, self.timeouts(), send)
                .await
                .map(RangeResponse::from)
                .inspect(|response| self.seen.note(response.revision))
        })
    }

    /// Begins to download a snapshot that includes every write that was acknowledged before this call.
    pub(crate) async fn download(&self) -> Result<Download, Error> {
        let send = |connection: Connection| async move {
            let read = pb::RangeRequest::from(RangeRequest::only_revision());
            kv(connection.clone()).range(read).await?;
            let client = MaintenanceClient::new(connection).max_decoding_message_size(MAX_ANSWER_BYTES);
            { client }.snapshot(pb::SnapshotRequest {}).await
        };
        self.nodes.call(Retry::Always, self.timeouts(), send).await.map(Download::new)
    }

    /// Writes one key.
    pub(crate) fn put(
        &self,
        put: PutRequest,
        tag: Option<SessionTag>,
    ) -> BoxFuture<'_, Result<PutResponse, Error>> {
        let send = |connection, request| async move { kv(connection).put(request).await };
        let call = self.call(Op::Put(put.clone()), tag, pb::PutRequest::from(put), send);
        Box::pin(call.map_ok(PutResponse::from).inspect_ok(|response| self.seen.note(response.revision)))
    }

    /// Deletes a key or a range of keys.
    pub(crate) fn delete(
        &self,
        delete: DeleteRangeRequest,
        tag: Option<SessionTag>,
    ) -> BoxFuture<'_, Result<DeleteRangeResponse, Error>> {
        let send = |connection, request| async move { kv(connection).delete_range(request).await };
        let call =
            self.call(Op::DeleteRange(delete.clone()), tag, pb::DeleteRangeRequest::from(delete), send);
        Box::pin(
            call.map_ok(DeleteRangeResponse::from).inspect_ok(|response| self.seen.note(response.revision)),
        )
    }

    /// Executes a transaction: compares, then runs one of two lists of operations, in one step.
    pub(crate) fn txn(
        &self,
        txn: TxnRequest,
        tag: Option<SessionTag>,
    ) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        self.txn_within(txn, tag, ResultLimit::OnePage)
    }

    fn txn_within(
        &self,
        txn: TxnRequest,
        tag: Option<SessionTag>,
        limit: ResultLimit,
    ) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        Box::pin(async move {
            let send = |connection, request| async move { kv(connection).txn(limit.mark(request)).await };
            let answer = self.call(Op::Txn(txn.clone()), tag, pb::TxnRequest::from(txn), send).await?;
            // The transaction was executed, but an invalid answer does not show what it did.
            TxnResponse::try_from(answer)
                .inspect(|response| self.seen.note(response.revision))
                .map_err(|error| Error::Unknown { message: error.to_string() })
        })
    }

    /// Discards all values that were replaced or deleted before a revision.
    pub(crate) fn compact(
        &self,
        compaction: CompactionRequest,
        tag: Option<SessionTag>,
    ) -> BoxFuture<'_, Result<CompactionResponse, Error>> {
        let send = |connection, request| async move { kv(connection).compact(request).await };
        Box::pin(
            self.call(Op::Compact(compaction), tag, pb::CompactionRequest::from(compaction), send).ok_into(),
        )
    }

    /// Watches keys from revision `from` on, and returns the changes that a node reports.
    pub(crate) fn watch(&self, scope: WatchScope, from: i64) -> Watch {
        let endpoints = self.nodes.cycle();
        Watch::new(|reports| {
            follow(endpoints, scope, from, self.seen.clone(), WatchBudget::trusted(), reports)
        })
    }

    /// Adds these members to the nodes that the client calls.
    pub(crate) fn follow(&self, members: &[pb::Member]) {
        self.nodes.follow(members.iter().filter_map(|member| {
            let (_, address) = member.client_ur_ls.first()?.split_once("://")?;
            Some((NodeId(member.id), endpoint(address, &self.options).ok()?))
        }));
    }

    /// The addresses of all nodes.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.nodes.endpoints()
    }

    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            deadline: Instant::now() + self.options.timeout.min(MAX_TIMEOUT),
            attempt: self.options.attempt_timeout.min(MAX_TIMEOUT),
        }
    }

    /// Sends `request`, the etcd form of `op`, and retries it on other nodes as far as that is safe.
    ///
    /// `tag` is the session and sequence number with which the cluster detects duplicates, if the caller has its own
    /// session. Without `tag`, an operation that is not safe to repeat gets a number from this client's session, if
    /// there is one.
    pub(crate) async fn call<R, T, F>(
        &self,
        op: Op,
        tag: Option<SessionTag>,
        request: R,
        send: impl Fn(Connection, Request<R>) -> F,
    ) -> Result<T, Error>
    where
        R: Clone + prost::Message,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let timeouts = self.timeouts().for_request_of(prost::Message::encoded_len(&request));
        let with = |tag: Option<SessionTag>| {
            let retry = Retry::of(&op, tag.is_some());
            let request = &request;
            let send = &send;
            self.nodes.call(retry, timeouts, move |connection| {
                let mut request = Request::new(request.clone());
                if let Some(tag) = tag.filter(|_| retry == Retry::InSession) {
                    set_session(request.metadata_mut(), tag);
                }
                send(connection, request)
            })
        };
        if Retry::of(&op, tag.is_some()) != Retry::IfNotExecuted {
            return with(tag).await;
        }
        loop {
            let Some(session) = self.session(timeouts).await? else { return with(tag).await };
            let number = timeout_at(timeouts.deadline, session.next_number()).await;
            let number = number.map_err(|_| Error::too_many_requests())?;
            match with(Some(number.tag())).await {
                // The write certainly had no effect: after an attempt that may have had one, the error is `Unknown`.
                Err(Error::Refused { reason: Some(Reason::Store(KvError::SessionExpired)), .. }) => {
                    self.forget(&session).await;
                }
                answer => return answer,
            }
        }
    }

    /// Allocates `writes` sequence numbers from this client's session, one for each write.
    ///
    /// Returns an empty list if the client does not use sessions.
    pub(crate) async fn numbers(
        &self,
        writes: usize,
        timeouts: Timeouts,
    ) -> Result<Vec<SequenceNumber>, Error> {
        if writes == 0 {
            return Ok(Vec::new());
        }
        let Some(session) = self.session(timeouts).await? else { return Ok(Vec::new()) };
        timeout_at(timeouts.deadline, session.next_numbers(writes))
            .await
            .map_err(|_| Error::too_many_requests())
    }

    /// Returns the session, and opens it if there is none. `None` if this client uses no sessions.
    async fn session(&self, timeouts: Timeouts) -> Result<Option<ClientSession>, Error> {
        if !self.uses_sessions.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let late = |_| Error::Unreachable { message: "no session could be opened in time".to_owned() };
        let mut slot = timeout_at(timeouts.deadline, self.session.lock()).await.map_err(late)?;
        if slot.is_some() || !self.uses_sessions.load(Ordering::Relaxed) {
            return Ok(slot.clone());
        }
        let opened = match self.open_session(timeouts).await {
            // The write itself was not sent yet, so it certainly had no effect.
            Err(Error::Unknown { message }) => {
                return Err(Error::Unreachable { message: format!("while opening a session: {message}") });
            }
            opened => opened?,
        };
        self.uses_sessions.store(opened.is_some(), Ordering::Relaxed);
        *slot = opened.map(ClientSession::new);
        Ok(slot.clone())
    }

    /// Returns the id of a new session; `None` if the server serves only etcd's API.
    async fn open_session(&self, timeouts: Timeouts) -> Result<Option<u64>, Error> {
        let open = |connection| async move {
            match SessionServiceClient::new(connection).open(OpenRequest {}).await {
                Err(status) if is_unknown_service(&status) => Ok(tonic::Response::new(None)),
                opened => opened.map(|response| response.map(|opened| Some(opened.session))),
            }
        };
        self.nodes.call(Retry::of(&Op::OpenSession, false), timeouts, open).await
    }

    async fn forget(&self, expired: &ClientSession) {
        let mut slot = self.session.lock().await;
        if slot.as_ref().is_some_and(|session| session.id() == expired.id()) {
            *slot = None;
        }
    }

    /// Asks all nodes in parallel for their ids and the leader, until one reports that it leads.
    async fn find_leader(&self) {
        let mut asked = JoinSet::new();
        for (index, endpoint) in self.nodes.endpoints().iter().enumerate() {
            let mut client = MaintenanceClient::new(endpoint.connection());
            asked.spawn(async move { (index, client.status(pb::StatusRequest {}).await) });
        }
        let mut answered = None;
        while let Some(next) = asked.join_next().await {
            let Ok((index, Ok(status))) = next else { continue };
            let status = status.into_inner();
            let id = status.header.map_or(0, |header| header.member_id);
            self.nodes.learn(index, NodeId(id));
            if id == status.leader {
                return self.nodes.prefer(index);
            }
            if answered.is_none() {
                answered = Some(index);
                self.nodes.prefer(index);
            }
        }
    }
}

fn endpoint(address: &str, options: &Options) -> Result<Endpoint, Error> {
    let endpoint = Endpoint::new(address, options.tls.as_ref())?.of_cluster(options.cluster_id);
    Ok(endpoint.with_result_limit(options.result_memory_bytes.map(|bytes| bytes / 2)))
}

fn kv(connection: Connection) -> KvClient<Connection> {
    KvClient::new(connection).max_decoding_message_size(MAX_ANSWER_BYTES)
}
