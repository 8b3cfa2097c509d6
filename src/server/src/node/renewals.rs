//! Renews leases through Raft's leader, for a node that is too slow to execute the command itself.
//!
//! A node answers a command once it has executed it, which takes long if the node is catching up or its disk has stalled.
//! The client of a keep-alive would give its lease up in that time. A renewal may be executed twice.

use consensusctl_client::proto::pb::control::{RenewLeasesRequest, RenewLeasesResponse};
use consensusctl_core::{Decode as _, Encode as _, FaultModel};
use consensusctl_kv::{Action, AuthOp, Command, Credential, LeaseOp, MAX_RENEWALS, Op, Payload, Read, Reply};
use tokio::time::timeout;
use tonic::Status;

use super::Handle;
use crate::api::errors::node_error;

/// Whether the leader would execute `command` for another member.
pub(crate) fn is_renewal(command: &Command) -> bool {
    matches!(command, Command { session: None, op: Op::Lease(LeaseOp::KeepAlive(ids)) } if ids.len() <= MAX_RENEWALS)
}

/// Has the leader execute the keep-alive in `payload`. Returns `None` if no other node leads, or if it does not answer.
pub(crate) async fn renew_at_leader(node: &Handle, payload: &Payload) -> Option<Reply> {
    let leader = node.status(false).await.ok()?.replica.leader.filter(|leader| *leader != node.id())?;
    let request = &RenewLeasesRequest { payload: payload.to_bytes() };
    let peers = &node.shared.lease_deciders;
    peers.retain(&[leader]);
    let answer = peers.ask(node, leader, |mut peer| async move { peer.renew_leases(request.clone()).await });
    Reply::from_bytes(timeout(node.request_timeout(), answer).await.ok()??.reply).ok()
}

/// Renews leases for another member.
pub(crate) async fn renew_for_member(
    node: &Handle,
    request: RenewLeasesRequest,
) -> Result<RenewLeasesResponse, Status> {
    if node.fault_model() != FaultModel::Crash {
        return Err(Status::failed_precondition(
            "under BFT, a member's certificate does not speak for users",
        ));
    }
    let (credential, command) = match Payload::from_bytes(request.payload) {
        Ok(Payload::Client(credential, command)) if is_renewal(&command) => (credential, command),
        _ => {
            return Err(Status::invalid_argument(format!(
                "expected a keep-alive of at most {MAX_RENEWALS} leases"
            )));
        }
    };
    // A token's delegation lets only the asking member propose. So this node checks it, and vouches for the user.
    let vouched =
        credential.user().map_or(Credential::Anonymous, |user| Credential::Certificate(user.to_owned()));
    let login = Read { credential, op: Op::Auth(AuthOp::Check(Action::LogIn)) };
    let mut reply = node.read_serializable(login).await.map_err(node_error)?.reply;
    if reply.is_ok() {
        reply = node.execute(&Payload::Client(vouched, command)).await.map_err(node_error)?.reply;
    }
    Ok(RenewLeasesResponse { reply: reply.to_bytes() })
}
