//! What a node or a gateway says about itself: its headers, its status, and the members.

use std::net::SocketAddr;
use std::time::Duration;

use consensusctl_client::Client;
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_core::FaultModel;
use consensusctl_kv::{Action, AlarmOp};
use consensusctl_telemetry::{AlarmReport, NodeStatus};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Backend;
use super::gateway::Gateway;
use super::upstream::Upstream;
use crate::api::errors::{client_error, no_leader, node_error, store_error_of};
use crate::api::version::{CLUSTER_VERSION, VERSION};
use crate::node::{Handle, alarm_report, membership};

/// How long a gateway waits for the cluster, and again for the store's sizes. Both waits together are shorter than
/// etcd's tools wait for a status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl Backend {
    /// The client with which a gateway acts for the caller.
    pub(crate) async fn client_of(&self, gateway: &Gateway) -> Result<Client, Status> {
        Ok(self.identify().await?.client.as_deref().unwrap_or(gateway.anonymous()).clone())
    }

    /// The header for a response about the current state of the store.
    pub(crate) async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        match &self.upstream {
            Upstream::Node(node) => {
                node.status(false).await.map(|it| header_of(node, &it).at(it.revision)).map_err(node_error)
            }
            Upstream::Gateway(_) => self.read_point().await.map(|point| point.header.at(point.revision)),
        }
    }

    /// The header for the responses of a stream that begins now, without a revision.
    pub(crate) async fn stream_header(&self) -> Result<Header, Status> {
        match &self.upstream {
            Upstream::Node(node) => Ok(header_of(node, &node.status(false).await.map_err(node_error)?)),
            Upstream::Gateway(gateway) => Ok(gateway.base_header()),
        }
    }

    /// Whether the node knows a leader, or the cluster answers the gateway.
    pub(crate) async fn has_leader(&self) -> bool {
        match &self.upstream {
            Upstream::Node(node) => {
                node.status(false).await.is_ok_and(|status| status.replica.leader.is_some())
                // A BFT replica keeps its view while no request waits, even if it is cut off.
                && (node.fault_model() == FaultModel::Crash || node.hears_quorum().await.unwrap_or(false))
            }
            // A gateway that is busy says nothing about the cluster.
            Upstream::Gateway(_) => self
                .recent_read_point()
                .await
                .map_or_else(|error| error.code() == Code::ResourceExhausted, |_| true),
        }
    }

    /// Whether the server has reached a quorum since its start.
    pub(crate) fn has_had_quorum(&self) -> bool {
        self.authenticator.read_points.has_had_one()
    }

    /// The status of the node or gateway.
    pub(crate) async fn status(&self) -> Result<pb::StatusResponse, Status> {
        let (status, alarms) = match &self.upstream {
            Upstream::Node(node) => self.status_of_node(node).await?,
            Upstream::Gateway(gateway) => self.status_of_gateway(gateway).await?,
        };
        let leaderless = (status.leader == 0).then(|| no_leader().message().to_owned());
        Ok(pb::StatusResponse {
            version: VERSION.to_owned(),
            storage_version: CLUSTER_VERSION.to_owned(),
            // etcdctl divides by it.
            db_size: status.db_size.max(1),
            db_size_in_use: status.db_size.max(1),
            errors: leaderless.into_iter().chain(alarms.into_iter().map(alarm_text)).collect(),
            downgrade_info: Some(pb::DowngradeInfo::default()),
            ..status
        })
    }

    async fn status_of_node(&self, node: &Handle) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status> {
        self.check_own(Action::Inspect).await?;
        let mut status = node.status(false).await.map_err(node_error)?;
        let has_leader = self.has_leader().await;
        if status.disk_full {
            status
                .alarms
                .push(AlarmReport { name: AlarmReport::NO_SPACE.to_owned(), member: Some(status.id) });
        }
        let response = pb::StatusResponse {
            header: Some(header_of(node, &status).at(status.revision)),
            db_size: status.store_bytes as i64,
            db_size_quota: status.quota_bytes as i64,
            leader: status.replica.leader.filter(|_| has_leader).unwrap_or(0),
            raft_index: status.replica.committed,
            raft_term: status.replica.epoch,
            raft_applied_index: status.replica.applied,
            is_learner: node.configuration().get(node.id()).is_some_and(|member| !member.votes()),
            ..Default::default()
        };
        Ok((response, status.alarms))
    }

    async fn status_of_gateway(
        &self,
        gateway: &Gateway,
    ) -> Result<(pb::StatusResponse, Vec<AlarmReport>), Status> {
        let ask = async {
            self.check_own(Action::Inspect).await?;
            let client = self.client_of(gateway).await?;
            Ok((self.header().await?, client.alarm(AlarmOp::List).await.map_err(client_error)?, client))
        };
        let (header, alarms, client) = match timeout(STATUS_TIMEOUT, ask).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(refusal)) if store_error_of(&refusal).is_some() => return Err(refusal),
            // Anyone may learn that the cluster does not respond.
            _ => {
                return Ok((
                    pb::StatusResponse { header: Some(gateway.base_header().at(0)), ..Default::default() },
                    Vec::new(),
                ));
            }
        };
        let sizes = timeout(STATUS_TIMEOUT, client.maintenance().sizes()).await;
        let [db_size, db_size_quota] = sizes.ok().flatten().unwrap_or_default();
        // This gateway accepts writes, so it counts as the leader.
        let status = pb::StatusResponse {
            header: Some(header),
            leader: header.member_id,
            db_size,
            db_size_quota,
            ..Default::default()
        };
        Ok((status, alarms.into_iter().map(alarm_report).collect()))
    }

    /// The members of the cluster. `local_addr` is the address at which the caller reached this port.
    pub(crate) async fn members(
        &self,
        local_addr: Option<SocketAddr>,
    ) -> Result<pb::MemberListResponse, Status> {
        match &self.upstream {
            Upstream::Node(node) => {
                let members =
                    membership::members(&node.configuration(), node.advertised().await.map_err(node_error)?);
                Ok(pb::MemberListResponse { header: Some(self.header().await?), members })
            }
            Upstream::Gateway(gateway) => {
                Ok(gateway.members(self.client_of(gateway).await?.maintenance().members().await?, local_addr))
            }
        }
    }
}

fn header_of(node: &Handle, status: &NodeStatus) -> Header {
    Header { cluster_id: node.cluster_id(), member_id: node.id(), epoch: status.replica.epoch }
}

/// The text of an alarm as etcd prints it, with the space at the end.
fn alarm_text(AlarmReport { name, member }: AlarmReport) -> String {
    format!("{}alarm:{name} ", member.map(|id| format!("memberID:{id} ")).unwrap_or_default())
}
