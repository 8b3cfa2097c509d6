//! What a node says about itself and the cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_core::Time;
use consensusctl_kv::Action;
use consensusctl_node::NodeError;
use consensusctl_telemetry::{AlarmReport, NodeStatus, SILENCE_TIMEOUT};
use futures_util::stream::{StreamExt as _, unfold};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::NodeUpstream;
use super::maintenance::NodeMaintenance;
use super::metrics::add_node;
use crate::api::errors::node_error;
use crate::availability::{Availability, AvailabilityJudge};
use crate::node::membership;
use crate::observe::exposition::Metrics;
use crate::observe::sampler::{Sample, Sampler};
use crate::upstream::availability::observation_interval;
use crate::upstream::maintenance::MaintenanceOps;
use crate::upstream::reports::Reporting;
use crate::upstream::store::CallerAccess;

impl NodeUpstream {
    /// The node's status with its measurements, and whether the node has a leader.
    async fn observe(&self) -> (NodeStatus, bool) {
        let ask = async {
            let measurements = self.node.measurements().await.ok()?;
            let status = NodeStatus { measurements, ..self.node.status(false).await.ok()? };
            Some((status, self.has_leader().await))
        };
        // A node that has stopped, or whose core does not answer, has no leader.
        timeout(SILENCE_TIMEOUT, ask).await.ok().flatten().unwrap_or_default()
    }
}

#[tonic::async_trait]
impl Reporting for NodeUpstream {
    async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        Ok(self.stream_header().at(self.node.revision()))
    }

    fn stream_header(&self) -> Header {
        Header { cluster_id: self.node.cluster_id(), member_id: self.node.id(), epoch: self.node.epoch() }
    }

    async fn has_leader(&self) -> bool {
        self.node.has_leader().await.unwrap_or(false)
    }

    fn observe_availability(self: Arc<Self>) -> Sampler<Availability> {
        let state = (self, AvailabilityJudge::default(), Time::ZERO);
        let samples = unfold(state, |(upstream, mut judge, due)| async move {
            // The judge's clock leaves out the time by which an observation begins late, because the node did not run.
            let began = Instant::now();
            let (status, has_leader) = upstream.observe().await;
            let now = due + began.elapsed();
            let value = judge.node(now, &status, upstream.node.fault_model(), has_leader);
            // Observing a node is cheap, so a node is observed all the time.
            let sample = Sample { valid_for: observation_interval(&value), continues: true, value };
            let next_due = now + sample.valid_for;
            Some((sample, (upstream, judge, next_due)))
        });
        Sampler::start(samples.boxed(), true)
    }

    async fn status(
        &self,
        caller: &dyn CallerAccess,
    ) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status> {
        caller.authorize(Action::Inspect).await?;
        let node = &self.node;
        let mut status = node.status(false).await.map_err(node_error)?;
        let has_leader = self.has_leader().await;
        if status.disk_full {
            status
                .alarms
                .push(AlarmReport { name: AlarmReport::NO_SPACE.to_owned(), member: Some(status.id) });
        }
        let response = pb::StatusResponse {
            header: Some(Header { epoch: status.replica.epoch, ..self.stream_header() }.at(status.revision)),
            db_size: status.store_bytes as i64,
            db_size_quota: status.quota_bytes as i64,
            leader: status.replica.leader.filter(|_| has_leader).map_or(0, |leader| leader.0),
            raft_index: status.replica.committed,
            raft_term: status.replica.epoch,
            raft_applied_index: status.replica.applied,
            is_learner: node.configuration().get(node.id()).is_some_and(|member| !member.votes()),
            ..Default::default()
        };
        Ok((response, status.alarms))
    }

    async fn members(
        &self,
        _caller: &dyn CallerAccess,
        _local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status> {
        let configuration = self.node.configuration();
        let advertised = self.node.advertised().await.map_err(node_error)?;
        let members = membership::members(&self.node, &configuration, advertised);
        Ok(pb::MemberListResponse { header: Some(self.header().await?), members })
    }

    async fn maintenance<'a>(
        &'a self,
        _caller: &dyn CallerAccess,
    ) -> Result<Box<dyn MaintenanceOps + 'a>, Status> {
        Ok(Box::new(NodeMaintenance { node: &self.node, upstream: self }))
    }

    async fn add_metrics(&self, metrics: &mut Metrics) -> Result<(), NodeError> {
        add_node(metrics, &self.node).await
    }
}
