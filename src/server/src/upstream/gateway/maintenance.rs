//! [`GatewayMaintenance`]: maintenance through a client of the cluster.

use std::sync::Arc;

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::{Client, MemberRequest};
use consensusctl_core::{Digest, NodeId};
use tonic::Status;

use super::GatewayUpstream;
use crate::admission::fair_queue::Permit;
use crate::admission::stream_limit::Share;
use crate::api::errors::{bad_transferee, client_error};
use crate::upstream::maintenance::{HashScope, MaintenanceOps};
use crate::upstream::reports::Reporting as _;
use crate::upstream::snapshot;
use crate::upstream::snapshot::SnapshotResponses;

/// The maintenance operations of a gateway.
pub(super) struct GatewayMaintenance<'a> {
    /// The client that acts for the caller.
    pub(super) client: Client,
    pub(super) upstream: &'a GatewayUpstream,
}

#[tonic::async_trait]
impl MaintenanceOps for GatewayMaintenance<'_> {
    async fn hash(&self, scope: HashScope, permit: Permit) -> Result<pb::HashKvResponse, Status> {
        let header = self.upstream.header().await?;
        let cluster = self.client.maintenance().await.map_err(client_error)?;
        let agreed = cluster.hash_kv(scope.revision(header.revision)).await?;
        drop(permit);
        Ok(pb::HashKvResponse { header: Some(header), ..agreed })
    }

    async fn prepare_snapshot(&self) -> Result<(), Status> {
        // A gateway has no log.
        Ok(())
    }

    async fn snapshot(&self, _pinned: Option<Digest>, slot: Share) -> Result<SnapshotResponses, Status> {
        let turn = Arc::clone(&self.upstream.downloading).lock_owned().await;
        let config = &self.upstream.forwarder.config;
        snapshot::relay(&self.client, config.cluster_id, config.orders_reads(), slot, turn).await
    }

    async fn move_leader(&self, to: NodeId) -> Result<(), Status> {
        let cluster = self.client.maintenance().await.map_err(client_error)?;
        let members = cluster.members().await?;
        let voters: Vec<_> =
            members.iter().filter(|member| !member.is_learner).map(|member| NodeId(member.id)).collect();
        if !voters.contains(&to) {
            return Err(bad_transferee());
        }
        cluster.move_leader(&voters, to).await
    }

    async fn change_members(&self, request: &MemberRequest) -> Result<NodeId, Status> {
        let cluster = self.client.maintenance().await.map_err(client_error)?;
        cluster.change(request).await
    }
}
