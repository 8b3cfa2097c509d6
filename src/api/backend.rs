//! [`Backend`]: executes the requests of the services.

use std::net::SocketAddr;
use std::time::Duration;

use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Status};

use super::author::author_of;
use super::connection::ConnectionInfo;
use super::errors::{ExecuteResult, node_error, store_error};
use super::fair_queue::{FairQueue, Flow, Permit};
use super::gateway::Gateway;
use super::membership;
use super::version::VERSION;
use crate::consensus::{Answers, NodeId};
use crate::kv::{AuthOp, Author, Command, Op, Renewal};
use crate::node::{Answer, Handle, NodeError};
use crate::telemetry::NodeStatus;
use crate::wire::Header;
use crate::wire::pb::etcdserverpb as pb;

/// How many calls of clients are executed at the same time: enough to use the capacity of a cluster. A call whose turn has
/// come waits for these, so more would only add latency.
const MAX_EXECUTING: usize = 1024;

/// The same where replicas may lie. There, it takes longer to execute a call, and if too many wait, replicas suspect that
/// their primary is withholding them.
const MAX_VOTED: usize = 256;

/// Executes the requests of the services, in the name of a caller.
#[derive(Clone)]
pub(super) struct Backend {
    server: Server,
    /// Who makes the requests; `None` if they have not said.
    author: Option<Author>,
    /// For what the whole cluster does, which may have to wait for it, and for what the server does alone.
    queue: FairQueue,
    local_queue: FairQueue,
    /// The caller's flow; `None` for members and this process, whose requests do not wait for others.
    flow: Option<Flow>,
}

/// What serves a port: a node of the cluster, or a gateway, which is a client of the cluster.
#[derive(Clone)]
pub(super) enum Server {
    /// The node that serves the port.
    Node(Handle),
    /// A gateway next to an application.
    Gateway(Gateway),
}

impl Backend {
    /// Executes requests with `server`, as nobody in particular.
    pub(super) fn new(server: Server) -> Self {
        let most = match &server {
            Server::Node(node) if node.answers() == Answers::ByVote => MAX_VOTED,
            _ => MAX_EXECUTING,
        };
        let (queue, local_queue) = (FairQueue::new(most), FairQueue::new(MAX_EXECUTING));
        Self { server, author: None, queue, local_queue, flow: None }
    }

    /// What serves the port.
    pub(super) fn server(&self) -> &Server {
        &self.server
    }

    /// The same for the caller of a request.
    pub(super) fn on_behalf_of<T>(&self, request: &Request<T>) -> Self {
        self.for_caller(request.metadata(), request.extensions())
    }

    /// The same for the caller of a request with this metadata and these extensions.
    pub(super) fn for_caller(&self, metadata: &MetadataMap, extensions: &Extensions) -> Self {
        let vouches = matches!(&self.server, Server::Node(node) if node.answers() == Answers::ByNode);
        let connection = extensions.get::<ConnectionInfo>();
        Self {
            author: author_of(metadata, connection.map(|connection| &connection.caller), vouches),
            flow: connection.and_then(ConnectionInfo::client_flow),
            ..self.clone()
        }
    }

    /// The origin of the requests, for which a token must be valid; 0 for any.
    pub(super) fn holder(&self) -> NodeId {
        match &self.server {
            Server::Node(node) if node.answers() == Answers::ByVote => node.id(),
            Server::Node(_) => NodeId::ZERO,
            Server::Gateway(gateway) => gateway.id(),
        }
    }

    /// The flow that the caller's streams count towards.
    pub(super) fn flow(&self) -> Flow {
        self.flow.clone().unwrap_or_default()
    }

    async fn admit(&self, queue: &FairQueue) -> Option<Permit> {
        Some(queue.acquire(self.flow.as_ref()?).await)
    }

    /// The operation in the name of the caller.
    fn in_name_of_caller(&self, op: Op) -> Op {
        match (&self.author, op) {
            (Some(author), op) if !matches!(op, Op::As(..)) => Op::As(author.clone(), Box::new(op)),
            (_, op) => op,
        }
    }

    /// Refuses a caller who may not do what `check` stands for.
    pub(super) async fn check(&self, check: AuthOp) -> Result<(), Status> {
        self.read_serializable(Op::Auth(check), 0).await.map(drop)
    }

    /// Orders and executes a command. `bytes` is the size of the request.
    pub(super) async fn execute(&self, command: Command, bytes: usize) -> ExecuteResult {
        let permit = self.admit(&self.queue).await;
        let command = Command { op: self.in_name_of_caller(command.op), ..command };
        match &self.server {
            Server::Node(node) => node_response(node, node.holding(permit).execute(&command).await),
            // In a box, because space for it would make every call to a node larger.
            Server::Gateway(gateway) => Box::pin(gateway.execute(command, bytes)).await,
        }
    }

    /// The id of the cluster; 0 if it is not known.
    pub(super) fn cluster_id(&self) -> u64 {
        match &self.server {
            Server::Node(node) => node.cluster_id(),
            Server::Gateway(gateway) => gateway.base_header().cluster_id,
        }
    }

    /// Reads linearizably. `op` must not write.
    pub(super) async fn read(&self, op: Op, bytes: usize) -> ExecuteResult {
        let permit = self.admit(&self.queue).await;
        let op = self.in_name_of_caller(op);
        match &self.server {
            Server::Node(node) => node_response(node, node.holding(permit).read(op).await),
            Server::Gateway(gateway) => Box::pin(gateway.execute(Command { session: None, op }, bytes)).await,
        }
    }

    /// Reads state that may be old. A gateway has no state of its own, and its purpose is that callers need not trust a
    /// single replica, so it reads linearizably, which is always correct.
    pub(super) async fn read_serializable(&self, op: Op, bytes: usize) -> ExecuteResult {
        match &self.server {
            Server::Node(node) => {
                let permit = self.admit(&self.local_queue).await;
                node_response(node, node.holding(permit).read_serializable(self.in_name_of_caller(op)).await)
            }
            Server::Gateway(_) => self.read(op, bytes).await,
        }
    }

    /// The remaining time of a lease.
    pub(super) async fn remaining_time(&self, renewal: Renewal) -> Result<Duration, Status> {
        match &self.server {
            Server::Node(node) => node.remaining_time(renewal).await.map_err(node_error),
            Server::Gateway(gateway) => gateway.remaining_time(renewal).await,
        }
    }

    /// The header for a response about the current state of the store.
    pub(super) async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        match &self.server {
            Server::Node(node) => Ok(header_at(node, &node.status(false).await.map_err(node_error)?)),
            Server::Gateway(gateway) => gateway.header().await,
        }
    }

    /// The header for the responses of a stream that begins now, without a revision.
    pub(super) async fn stream_header(&self) -> Result<Header, Status> {
        match &self.server {
            Server::Node(node) => {
                let epoch = node.status(false).await.map_err(node_error)?.replica.epoch;
                Ok(Header { cluster_id: node.cluster_id(), member_id: node.id(), epoch })
            }
            Server::Gateway(gateway) => Ok(gateway.base_header()),
        }
    }

    /// Whether the node knows a leader, or the cluster answers the gateway.
    pub(super) async fn has_leader(&self) -> bool {
        match &self.server {
            Server::Node(node) => {
                node.status(false).await.is_ok_and(|status| status.replica.leader.is_some())
            }
            Server::Gateway(gateway) => {
                // A gateway that is busy says nothing about the cluster.
                gateway.header().await.map_or_else(|error| error.code() == Code::ResourceExhausted, |_| true)
            }
        }
    }

    /// The status of the node or gateway.
    pub(super) async fn status(&self) -> Result<pb::StatusResponse, Status> {
        match &self.server {
            Server::Node(node) => {
                let status = node.status(false).await.map_err(node_error)?;
                Ok(status_of(node, status, node.bytes_on_disk().await))
            }
            Server::Gateway(gateway) => Ok(gateway.status().await),
        }
    }

    /// The members of the cluster. `local_addr` is the address at which the caller reached this port.
    pub(super) async fn members(
        &self,
        local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status> {
        match &self.server {
            Server::Node(node) => {
                let status = node.status(false).await.map_err(node_error)?;
                Ok(members_of(node, &status))
            }
            Server::Gateway(gateway) => Ok(gateway.members(local_addr)),
        }
    }
}

fn node_response(node: &Handle, answer: Result<Answer, NodeError>) -> ExecuteResult {
    let Answer { reply, epoch } = answer.map_err(node_error)?;
    let header = Header { cluster_id: node.cluster_id(), member_id: node.id(), epoch };
    Ok((reply.map_err(store_error)?, header))
}

fn header_at(node: &Handle, status: &NodeStatus) -> pb::ResponseHeader {
    let header = Header { cluster_id: node.cluster_id(), member_id: node.id(), epoch: status.replica.epoch };
    header.at(status.revision)
}

fn status_of(node: &Handle, status: NodeStatus, on_disk: u64) -> pb::StatusResponse {
    let header = Some(header_at(node, &status));
    let NodeStatus { replica: status, store_bytes, .. } = status;
    pb::StatusResponse {
        header,
        version: VERSION.to_owned(),
        db_size: on_disk as i64,
        leader: status.leader.unwrap_or(0),
        raft_index: status.committed,
        raft_term: status.epoch,
        raft_applied_index: status.applied,
        errors: status.why,
        db_size_in_use: store_bytes as i64,
        is_learner: node.configuration().get(node.id()).is_some_and(|member| !member.votes()),
    }
}

fn members_of(node: &Handle, status: &NodeStatus) -> pb::MemberListResponse {
    let members = membership::members(&node.configuration());
    pb::MemberListResponse { header: Some(header_at(node, status)), members }
}
