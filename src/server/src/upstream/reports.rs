//! [`Reporting`]: what a server says about itself and the cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_node::NodeError;
use consensusctl_telemetry::AlarmReport;
use tonic::Status;

use super::maintenance::MaintenanceOps;
use super::store::CallerAccess;
use crate::availability::Availability;
use crate::observe::exposition::Metrics;
use crate::observe::sampler::Sampler;

/// Reports the status, the members and the metrics, and leads to the maintenance operations.
#[tonic::async_trait]
pub(crate) trait Reporting: Send + Sync {
    /// The header for a response about the current state of the store.
    async fn header(&self) -> Result<pb::ResponseHeader, Status>;

    /// Returns the response header for a newly opened stream. The header does not include a revision.
    fn stream_header(&self) -> Header;

    /// Whether this server is in contact with a cluster that has a leader.
    async fn has_leader(&self) -> bool;

    /// Starts to observe whether this server keeps up with the cluster. Must be called within a tokio runtime.
    fn observe_availability(self: Arc<Self>) -> Sampler<Availability>;

    /// Returns the part of etcd's `Status` response that this server can fill in, and the active alarms. Refuses a
    /// caller who may not inspect the cluster.
    async fn status(
        &self,
        caller: &dyn CallerAccess,
    ) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status>;

    /// The members of the cluster. `local_addr` is the address at which the caller reached this server.
    async fn members(
        &self,
        caller: &dyn CallerAccess,
        local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status>;

    /// The maintenance operations, for a caller whose call has been authorized.
    async fn maintenance<'a>(
        &'a self,
        caller: &dyn CallerAccess,
    ) -> Result<Box<dyn MaintenanceOps + 'a>, Status>;

    /// Adds the metrics that this kind of server has in addition to those of its ports.
    async fn add_metrics(&self, metrics: &mut Metrics) -> Result<(), NodeError>;
}
