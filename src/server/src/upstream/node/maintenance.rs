//! [`NodeMaintenance`]: maintenance of a node's own replica.

use consensusctl_client::MemberRequest;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_core::{Digest, FaultModel, NodeId, Role};
use consensusctl_kv::Freshness;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::NodeUpstream;
use crate::admission::fair_queue::Permit;
use crate::admission::stream_limit::Share;
use crate::api::errors::{WITHOUT_QUORUM, bad_transferee, node_error, stopped, store_error};
use crate::node::leadership::{TransferError, transfer};
use crate::node::{Handle, membership};
use crate::upstream::maintenance::{HashScope, MaintenanceOps};
use crate::upstream::reports::Reporting as _;
use crate::upstream::snapshot;
use crate::upstream::snapshot::SnapshotResponses;

/// The maintenance operations of a node.
pub(super) struct NodeMaintenance<'a> {
    pub(super) node: &'a Handle,
    pub(super) upstream: &'a NodeUpstream,
}

#[tonic::async_trait]
impl MaintenanceOps for NodeMaintenance<'_> {
    async fn hash(&self, scope: HashScope, permit: Permit) -> Result<pb::HashKvResponse, Status> {
        let mut store = self.node.store().await.map_err(node_error)?;
        let header = self.upstream.stream_header().at(store.revision());
        let compact_revision = store.compacted();
        let hashing = spawn_blocking(move || {
            let _permit = permit;
            match scope {
                HashScope::Everything => Ok(store.digest()),
                HashScope::KeysAt(revision) => store.hash_kv(revision),
            }
        });
        // The task fails only if the runtime is shutting down.
        let digest = hashing.await.map_err(|_| stopped())?.map_err(store_error)?;
        Ok(pb::HashKvResponse {
            header: Some(header),
            hash: to_32_bits(digest),
            compact_revision,
            hash_revision: scope.revision(header.revision),
        })
    }

    async fn prepare_snapshot(&self) -> Result<(), Status> {
        // Where a leader says what is committed, a node needs a quorum after each start to execute its own log. A
        // quarantined node executes nothing more.
        if self.node.is_quarantined() || self.node.fault_model() != FaultModel::Crash {
            return Ok(());
        }
        self.upstream.catch_up(Freshness::SinceStart).await.map_err(|why| {
            let what =
                "this node has reached no quorum since its start, so its store lacks what is only in its log";
            Status::failed_precondition(format!("{}; {what}; {WITHOUT_QUORUM}", why.message()))
        })
    }

    async fn snapshot(&self, pinned: Option<Digest>, slot: Share) -> Result<SnapshotResponses, Status> {
        snapshot::send(self.node, slot, pinned).await
    }

    async fn move_leader(&self, to: NodeId) -> Result<(), Status> {
        // The order of the checks is that of etcd.
        let leads = self.node.status(false).await.map_err(node_error)?.replica.role == Role::Leader;
        if leads && !self.node.configuration().is_voter(to) {
            return Err(bad_transferee());
        }
        let leader = transfer(self.node, Some(to)).await.map_err(transfer_error)?;
        if leader == to { Ok(()) } else { Err(transfer_error(TransferError::NoSuccessor)) }
    }

    async fn change_members(&self, request: &MemberRequest) -> Result<NodeId, Status> {
        membership::change(self.node, request).await
    }
}

/// Shortens a digest to 32 bits, the size of etcd's hashes.
fn to_32_bits(digest: Digest) -> u32 {
    let [first, second, third, fourth, ..] = digest.0;
    u32::from_be_bytes([first, second, third, fourth])
}

/// Converts an error to the one that etcd returns.
fn transfer_error(error: TransferError) -> Status {
    match error {
        TransferError::NotLeader(_) => Status::failed_precondition("etcdserver: not leader"),
        TransferError::NoSuccessor => {
            Status::unknown("etcdserver: request timed out, leader transfer took too long")
        }
        TransferError::Node(error) => node_error(error),
    }
}
