//! [`Upstream`]: passes requests on to the store, under an identity. It refuses nobody: see
//! [`Backend`](super::Backend).

use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::proto::{Bearer, Header};
use consensusctl_core::{RejectReason, Rejection};
use consensusctl_kv::{Command, Credential, Op, Payload, Read};
use consensusctl_node::{NodeError, NodeReply};
use tokio::time::{Instant, sleep};

use super::gateway::Gateway;
use super::identity::UserIdentity;
use crate::admission::fair_queue::Permit;
use crate::api::errors::{ExecuteResult, node_error, store_error};
use crate::node::Handle;

/// The pause before a command is proposed again to a cluster that is overloaded.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(50);

/// What serves a port: a node of the cluster, or a gateway, which is a client of the cluster.
#[derive(Clone)]
pub(crate) enum Upstream {
    /// The node that serves the port.
    Node(Handle),
    /// A gateway next to an application.
    Gateway(Gateway),
}

impl Upstream {
    /// The identity under which this server acts for whoever has sent it this secret, which may be forged.
    pub(crate) fn identity(&self, bearer: Bearer) -> Option<UserIdentity> {
        let is_read_only = matches!(bearer, Bearer::ReadOnly(_));
        let (delegation, client) = match (self, bearer) {
            (Self::Node(node), Bearer::Token(token)) => (token.delegate_to(node.id()), None),
            (Self::Node(node), Bearer::ReadOnly(proof)) if proof.is_read_only_at(node.id()) => (proof, None),
            (Self::Gateway(gateway), Bearer::Token(token)) => {
                (token.delegate_to(gateway.id()), Some(Arc::new(gateway.client_for(&token))))
            }
            (_, Bearer::ReadOnly(_)) => return None,
        };
        Some(UserIdentity { credential: Credential::Delegation(Arc::new(delegation)), client, is_read_only })
    }

    /// A copy of this upstream for a request with this permit. A node takes the permit, and keeps it even if the caller
    /// gives up.
    pub(crate) fn holding(&self, permit: &mut Option<Permit>) -> Self {
        match self {
            Self::Node(node) => Self::Node(node.holding(permit.take())),
            Self::Gateway(_) => self.clone(),
        }
    }

    /// Orders and executes a command. `bytes` is the size of the request.
    pub(crate) async fn execute(
        &self,
        identity: UserIdentity,
        command: Command,
        bytes: usize,
    ) -> ExecuteResult {
        match self {
            Self::Node(node) => {
                let payload = Payload::Client(identity.credential, command);
                let mut answer = node.execute(&payload).await;
                if is_overloaded(&answer) {
                    answer = Box::pin(execute_later(node, &payload)).await;
                }
                response(node, answer)
            }
            // In a box, because space for it would make every call to a node larger.
            Self::Gateway(gateway) => {
                Box::pin(gateway.execute(identity.client.as_deref(), command, bytes)).await
            }
        }
    }

    /// Reads linearizably. `op` must not write.
    pub(crate) async fn read(&self, identity: UserIdentity, op: Op, bytes: usize) -> ExecuteResult {
        match self {
            Self::Node(node) => response(node, node.read(Read { credential: identity.credential, op }).await),
            Self::Gateway(_) => Box::pin(self.execute(identity, Command { session: None, op }, bytes)).await,
        }
    }

    /// Reads a node's own state, which may be old. A gateway has no state of its own, so it reads linearizably. That is
    /// always correct, and its callers need not trust a single replica.
    pub(crate) async fn read_own(&self, identity: UserIdentity, op: Op, bytes: usize) -> ExecuteResult {
        match self {
            Self::Node(node) => {
                response(node, node.read_serializable(Read { credential: identity.credential, op }).await)
            }
            Self::Gateway(_) => Box::pin(self.read(identity, op, bytes)).await,
        }
    }
}

type Answer = Result<NodeReply<consensusctl_kv::Reply>, NodeError>;

/// Whether a command was refused only because too many others are waiting, here or at the leader.
fn is_overloaded(answer: &Answer) -> bool {
    use RejectReason::{StorageSlow, TooManyRequests};
    matches!(
        answer,
        Err(NodeError::Rejected(Rejection {
            reason: TooManyRequests | StorageSlow,
            never_executed: true,
            ..
        }))
    )
}

/// Proposes a command until there is room for it, but no longer than a request may take. The command keeps its permit
/// in the meantime, so later calls wait in the fair queue.
async fn execute_later(node: &Handle, payload: &Payload) -> Answer {
    let deadline = Instant::now() + node.request_timeout();
    loop {
        sleep(OVERLOAD_PAUSE).await;
        let answer = node.execute(payload).await;
        if !is_overloaded(&answer) || Instant::now() >= deadline {
            return answer;
        }
    }
}

fn response(node: &Handle, answer: Answer) -> ExecuteResult {
    let NodeReply { reply, epoch } = answer.map_err(node_error)?;
    let header = Header { cluster_id: node.cluster_id(), member_id: node.id(), epoch };
    Ok((reply.map_err(store_error)?, header))
}
