//! Leases, for clients that trust the node that answers.

use std::time::Duration;

use consensusctl_kv::Retry;
use consensusctl_kv::{LeaseInfo, LeaseOp, LeaseResponse, LeaseResult, Op, Renewal, SessionTag};
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use tonic::{Response, Status};

use super::any_node::AnyNode;
use super::endpoint::{Connection, MAX_ANSWER_BYTES, MAX_BRIEF_ANSWER_BYTES};
use crate::Error;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::lease_client::LeaseClient;

impl AnyNode {
    /// Executes an operation on leases.
    pub(crate) fn lease(
        &self,
        op: LeaseOp,
        tag: Option<SessionTag>,
    ) -> BoxFuture<'_, Result<LeaseResponse, Error>> {
        Box::pin(async move {
            let whole = Op::Lease(op.clone());
            match op {
                LeaseOp::Grant { id, ttl } => {
                    let request = pb::LeaseGrantRequest { id, ttl };
                    let grant =
                        |connection, request| async move { client(connection).lease_grant(request).await };
                    let pb::LeaseGrantResponse { header, id, ttl, .. } =
                        self.call(whole, tag, request, grant).await?;
                    Ok(response(header, LeaseResult::Granted { id, ttl }))
                }
                LeaseOp::Revoke(id) => {
                    let request = pb::LeaseRevokeRequest { id };
                    let revoke =
                        |connection, request| async move { client(connection).lease_revoke(request).await };
                    let revoked = self.call(whole, tag, request, revoke).await?;
                    Ok(response(revoked.header, LeaseResult::Revoked))
                }
                LeaseOp::KeepAlive(ids) => {
                    let send = |connection| keep_alive(connection, ids.clone());
                    self.nodes.call(Retry::of(&whole, false), self.timeouts(), send).await
                }
                LeaseOp::Show { id, keys } => {
                    let request = pb::LeaseTimeToLiveRequest { id, keys };
                    let send =
                        |connection| async move { client(connection).lease_time_to_live(request).await };
                    let pb::LeaseTimeToLiveResponse { header, ttl, granted_ttl, keys, .. } =
                        self.nodes.call(Retry::Always, self.timeouts(), send).await?;
                    // The number of the renewal concerns only the replicas.
                    let lease = LeaseInfo { ttl: granted_ttl, renewal: 0, keys };
                    Ok(response(header, LeaseResult::Shown((ttl >= 0).then_some(lease))))
                }
                LeaseOp::List => {
                    let send = |connection| async move {
                        client(connection).lease_leases(pb::LeaseLeasesRequest {}).await
                    };
                    let listed = self.nodes.call(Retry::Always, self.timeouts(), send).await?;
                    let ids = listed.leases.into_iter().map(|lease| lease.id).collect();
                    Ok(response(listed.header, LeaseResult::Listed(ids)))
                }
            }
        })
    }

    /// Asks the nodes for the remaining time of a lease, and returns the median of the first `2 * votes - 1` answers.
    ///
    /// If fewer than `votes` nodes are Byzantine, the median lies within the range of the honest answers.
    pub(crate) async fn remaining_time(&self, renewal: Renewal, votes: usize) -> Result<Duration, Error> {
        let request = pb::LeaseTimeToLiveRequest { id: renewal.lease, keys: false };
        let mut asked = JoinSet::new();
        for endpoint in self.endpoints() {
            let mut client = client(endpoint.connection()).max_decoding_message_size(MAX_BRIEF_ANSWER_BYTES);
            asked.spawn(async move { client.lease_time_to_live(request).await });
        }
        let mut times = Vec::new();
        let deadline = self.timeouts().deadline;
        while times.len() < 2 * votes - 1
            && let Ok(Some(answer)) = timeout_at(deadline, asked.join_next()).await
        {
            if let Ok(Ok(answer)) = answer {
                // A lease that has ended in the meantime has -1.
                times.push(answer.into_inner().ttl.clamp(0, renewal.ttl.max(0)).unsigned_abs());
            }
        }
        times.sort_unstable();
        let median = (times.len() == 2 * votes - 1).then(|| Duration::from_secs(times[votes - 1]));
        median.ok_or_else(|| Error::Unreachable { message: "too few nodes answered in time".to_owned() })
    }
}

fn client(connection: Connection) -> LeaseClient<Connection> {
    LeaseClient::new(connection).max_decoding_message_size(MAX_ANSWER_BYTES)
}

fn response(header: Option<pb::ResponseHeader>, result: LeaseResult) -> LeaseResponse {
    LeaseResponse { revision: header.map_or(0, |header| header.revision), result }
}

/// Opens a keep-alive stream, and renews each of these leases once.
async fn keep_alive(connection: Connection, ids: Vec<i64>) -> Result<Response<LeaseResponse>, Status> {
    let count = ids.len();
    let mut header = None;
    let mut ttls = Vec::new();
    let requests = tokio_stream::iter(ids.into_iter().map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut responses = client(connection).lease_keep_alive(requests).await?.into_inner();
    while ttls.len() < count {
        let kept = responses.message().await?;
        let kept = kept.ok_or_else(|| Status::unavailable("the node ended the stream of keep-alives"))?;
        header = kept.header;
        ttls.push(kept.ttl);
    }
    Ok(Response::new(response(header, LeaseResult::KeptAlive(ttls))))
}
