//! Passes requests to a node's replica, and converts the replies.

use std::pin::pin;
use std::time::Duration;

use consensusctl_client::proto::Header;
use consensusctl_core::{RejectReason, Rejection};
use consensusctl_kv::{Credential, Op, Payload, Read, Reply, Store};
use consensusctl_node::{Handle, NodeError, NodeReply};
use futures_util::future::{FusedFuture as _, FutureExt as _};
use tokio::time::{Instant, sleep, timeout};

use crate::api::errors::{ExecuteResult, node_error, store_error};

/// The pause before a command is proposed again to a cluster that is overloaded.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(50);

/// How long a node tries to execute a keep-alive before it also asks the leader.
const RENEWAL_PATIENCE: Duration = Duration::from_millis(250);

type NodeAnswer = Result<NodeReply<Reply>, NodeError>;

/// Orders and executes a command. While the cluster is overloaded, the command is proposed again.
pub(super) async fn execute(node: &Handle<Store>, payload: &Payload) -> ExecuteResult {
    let mut answer = node.execute(payload).await;
    if is_overloaded(&answer) {
        // In a box, because space for the retries would make every write larger.
        answer = Box::pin(execute_later(node, payload)).await;
    }
    response(node, answer)
}

/// Executes a keep-alive. If this node fails or is slow, `at_leader` has the leader do the same, and the first reply counts.
pub(super) async fn renew(
    node: &Handle<Store>,
    payload: &Payload,
    at_leader: impl Future<Output = Option<Reply>>,
) -> ExecuteResult {
    let mut here = pin!(node.execute(payload).fuse());
    let mut failure = match timeout(RENEWAL_PATIENCE, &mut here).await {
        Ok(Ok(reply)) => return response(node, Ok(reply)),
        Ok(Err(error)) => Some(error),
        Err(_) => None,
    };
    let mut at_leader = pin!(at_leader.fuse());
    loop {
        tokio::select! {
            answer = &mut here, if !here.is_terminated() => match answer {
                Ok(reply) => return response(node, Ok(reply)),
                Err(error) => failure = Some(error),
            },
            reply = &mut at_leader, if !at_leader.is_terminated() => if let Some(reply) = reply {
                return response(node, Ok(NodeReply { reply, epoch: node.epoch() }));
            },
            else => break,
        }
    }
    let answer = Err(failure.expect("this node has answered"));
    response(node, if is_overloaded(&answer) { execute_later(node, payload).await } else { answer })
}

/// Reads linearizably.
pub(super) async fn read(node: &Handle<Store>, credential: Credential, op: Op) -> ExecuteResult {
    response(node, node.read(Read { credential, op }).await)
}

/// Reads the node's own state, which may be old.
pub(super) async fn read_serializable(node: &Handle<Store>, credential: Credential, op: Op) -> ExecuteResult {
    response(node, node.read_serializable(Read { credential, op }).await)
}

/// Whether a command was refused only because too many others are waiting, here or at the leader.
fn is_overloaded(answer: &NodeAnswer) -> bool {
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

/// Retries a command that the node has refused because it is overloaded.
///
/// Returns the first other answer, or the last refusal once the request timeout has passed. The command keeps its
/// admission permit in the meantime, so later calls wait in the server's fair queue.
async fn execute_later(node: &Handle<Store>, payload: &Payload) -> NodeAnswer {
    let deadline = Instant::now() + node.request_timeout();
    loop {
        sleep(OVERLOAD_PAUSE).await;
        let answer = node.execute(payload).await;
        if !is_overloaded(&answer) || Instant::now() >= deadline {
            return answer;
        }
    }
}

fn response(node: &Handle<Store>, answer: NodeAnswer) -> ExecuteResult {
    let NodeReply { reply, epoch } = answer.map_err(node_error)?;
    let header = Header { cluster_id: node.cluster_id(), member_id: node.id(), epoch };
    Ok((reply.map_err(store_error)?, header))
}
