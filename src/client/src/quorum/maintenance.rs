//! [`Maintenance`]: etcd's `Maintenance` and `Cluster` services of a whole cluster, for gateways.
//!
//! These calls are not ordered, so all nodes are asked. Under BFT, an answer or a refusal counts once f + 1 voters have given
//! it. As with watches, the answers are not signed.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_kv::{AttemptFailure, RangeRequest, Retry};
use consensusctl_net::tls::Revocations;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use tokio::time::{sleep, sleep_until, timeout};
use tonic::{Code, Response, Status};

use super::MemberEndpoints;
use crate::Error;
use crate::etcd::any_node::AnyNode;
use crate::etcd::attempt::classify;
use crate::etcd::endpoint::{Connection, Endpoint, MAX_BRIEF_ANSWER_BYTES};
use crate::proto::pb::control::GetRevocationsRequest;
use crate::proto::pb::control::control_service_client::ControlServiceClient;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::pb::etcdserverpb::kv_client::KvClient;
use crate::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;

/// The pause before a node is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The size limit for answers that list members or their alarms: room for a hundred members with long names.
const MAX_LIST_BYTES: usize = 32 << 10;

/// How long to wait for each further answer after enough nodes have reported which certificates are revoked.
///
/// The slower nodes are worth waiting for, because they may know of a revocation that the faster ones have missed.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// The size limit for the revocations of a node: about 130,000 certificates.
const MAX_REVOCATION_BYTES: usize = 4 << 20;

/// A client for etcd's `Maintenance` and `Cluster` services across all nodes of a cluster. Errors are gRPC statuses, as
/// etcd returns them.
#[derive(Debug)]
pub struct Maintenance {
    pub(crate) nodes: AnyNode,
    /// The number of nodes that must give the same answer before the client accepts it.
    pub(crate) votes: usize,
    /// Under BFT, the source of the current members, which replace `nodes` and `votes` in each vote.
    pub(crate) replicas: Option<Arc<MemberEndpoints>>,
}

/// A membership change in etcd's API.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "rpc.proto describes them")]
pub enum MemberRequest {
    Add(pb::MemberAddRequest),
    Remove(pb::MemberRemoveRequest),
    Update(pb::MemberUpdateRequest),
    Promote(pb::MemberPromoteRequest),
}

impl Maintenance {
    /// The members, read linearizably.
    pub async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        self.agreed(|node| async move { Ok(cluster(node).member_list(request).await?.into_inner().members) })
            .await
    }

    /// Returns the store's size and its quota in bytes, or `None` if too few nodes answer.
    ///
    /// Each value is the median of 2f + 1 answers, so that f Byzantine nodes cannot move it outside the range of the
    /// honest answers.
    pub async fn sizes(&self) -> Option<[i64; 2]> {
        self.vote(|voters| async move { voters.median_sizes().await }).await.ok()?
    }

    async fn median_sizes(&self) -> Option<[i64; 2]> {
        let needed = 2 * self.votes - 1;
        let answers = self.ask_all(&status).filter_map(|answer| std::future::ready(answer.ok()));
        let (sizes, quotas): (Vec<_>, Vec<_>) =
            answers.take(needed).map(|it| (it.db_size, it.db_size_quota)).unzip().await;
        (sizes.len() == needed).then(|| [sizes, quotas].map(|mut all| *all.select_nth_unstable(needed / 2).1))
    }

    /// Fetches the revoked certificates that at least f + 1 nodes report. Returns `None` unless 2f + 1 nodes answer.
    ///
    /// Revocations that are in `known` may be left out. Byzantine replicas can neither revoke a certificate, nor hide a
    /// revocation that the honest replicas know.
    pub async fn revocations(&self, known: &Revocations) -> Option<Revocations> {
        let request = &GetRevocationsRequest { known: known.report().digest };
        self.agreed_revocations(|node| async move {
            let mut node = ControlServiceClient::new(node).max_decoding_message_size(MAX_REVOCATION_BYTES);
            match node.get_revocations(request.clone()).await {
                Ok(response) => Ok(Revocations::from_entries(&response.get_ref().entries)),
                // The server is no node, but for example etcd.
                Err(status) if status.code() == Code::Unimplemented => Ok(Revocations::default()),
                Err(status) => Err(status),
            }
        })
        .await
    }

    async fn agreed_revocations<F>(&self, ask: impl Fn(Connection) -> F) -> Option<Revocations>
    where
        F: Future<Output = Result<Revocations, Status>>,
    {
        let ask = &ask;
        self.vote(move |voters| async move { voters.count_revocations(ask).await }).await.ok()?
    }

    async fn count_revocations<F>(&self, ask: &impl Fn(Connection) -> F) -> Option<Revocations>
    where
        F: Future<Output = Result<Revocations, Status>>,
    {
        let mut answers = self.ask_all(ask);
        let mut reports = Vec::new();
        while reports.len() < 2 * self.votes - 1 {
            reports.extend(answers.next().await?.ok());
        }
        while let Ok(Some(answer)) = timeout(STRAGGLER_TIMEOUT, answers.next()).await {
            reports.extend(answer.ok());
        }
        Some(Revocations::agreed(&reports, self.votes))
    }

    /// The hash of the keys at a revision, which must not be 0. The response has no header.
    pub async fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Status> {
        self.agreed(|node| async move {
            // Otherwise, a node that is behind would refuse the revision.
            let mut kv = KvClient::new(node.clone()).max_decoding_message_size(MAX_BRIEF_ANSWER_BYTES);
            kv.range(pb::RangeRequest::from(RangeRequest::only_revision())).await?;
            let response = maintenance(node).hash_kv(pb::HashKvRequest { revision }).await?;
            Ok(pb::HashKvResponse { header: None, ..response.into_inner() })
        })
        .await
    }

    /// Makes `target` the leader. `voters` must be sorted. Under BFT, leadership rotates among the voters, so it passes
    /// through each voter in between.
    pub async fn move_leader(&self, voters: &[NodeId], target: NodeId) -> Result<(), Status> {
        let (mut epoch, mut leader) = self.agreed(leadership_at).await?;
        let ahead = |leader| voters.iter().filter(move |id| **id > leader).chain(voters).copied();
        let distance = |leader| ahead(leader).position(|id| id == target);
        loop {
            if leader == target {
                return Ok(());
            }
            let before = distance(leader);
            let next = ahead(leader).next().filter(|_| self.replicas.is_some()).unwrap_or(target);
            (epoch, leader) = match self.transfer(epoch, next).await {
                // After this code, etcd's clients would ask again until their own deadline.
                Err(status) if status.code() == Code::Unavailable => break,
                transferred => transferred?,
            };
            // It has passed the target, which does not take over.
            if leader != target && distance(leader) >= before {
                break;
            }
        }
        Err(Status::unknown("etcdserver: request timed out, leader transfer took too long"))
    }

    /// Asks the leader of `epoch` to transfer its leadership. Returns the new epoch and its leader's id.
    ///
    /// Waits for a later epoch, not just for a different leader, because a lagging node may still report an earlier
    /// leader.
    async fn transfer(&self, epoch: u64, target: NodeId) -> Result<(u64, NodeId), Status> {
        self.agreed(|node| async move {
            match maintenance(node.clone()).move_leader(pb::MoveLeaderRequest { target_id: target.0 }).await {
                Err(refusal) if refusal.code() == Code::PermissionDenied => {
                    let why = "for this, the gateway needs the operator's certificate";
                    Err(Status::permission_denied(format!("{}: {why}", refusal.message())))
                }
                _ => Some(leadership_at(node).await?)
                    .filter(|(now, _)| *now > epoch)
                    .ok_or_else(|| Status::unavailable("it still leads")),
            }
        })
        .await
    }

    /// Passes a membership change on to one node. Returns the id of the member.
    pub async fn change(&self, request: &MemberRequest) -> Result<NodeId, Status> {
        if self.replicas.is_some() {
            return Err(Status::permission_denied(
                "a membership change needs the operator's signature: use `consensusctl member`",
            ));
        }
        let send = |node| async move {
            let mut node = cluster(node);
            let answer = match request {
                MemberRequest::Add(add) => {
                    node.member_add(add.clone()).await.map(|it| it.into_inner().member.unwrap_or_default().id)
                }
                MemberRequest::Remove(remove) => node.member_remove(*remove).await.map(|_| remove.id),
                MemberRequest::Update(update) => node.member_update(update.clone()).await.map(|_| update.id),
                MemberRequest::Promote(promote) => node.member_promote(*promote).await.map(|_| promote.id),
            };
            match answer {
                Err(status) if classify(&status) == AttemptFailure::NotConnected => Err(status),
                answer => Ok(Response::new(answer.map(NodeId))),
            }
        };
        let answer = self.nodes.nodes.call(Retry::IfNotExecuted, self.nodes.timeouts(), send).await;
        answer.map_err(|error| Status::unavailable(error.to_string()))?
    }

    /// Calls `count` with a client of the nodes whose answers count. For BFT, see [`MemberEndpoints::vote`].
    async fn vote<T, F>(&self, count: impl Fn(Self) -> F) -> Result<T, Error>
    where
        F: Future<Output = T>,
    {
        let login = &self.nodes.login;
        // In a box, because space for the count would make every caller's future larger.
        let count_among =
            move |nodes: AnyNode, votes: usize| Box::pin(count(Self { nodes, votes, replicas: None }));
        match &self.replicas {
            Some(replicas) => replicas.vote(login, count_among).await,
            None => Ok(count_among(self.nodes.with_login(login), self.votes).await),
        }
    }

    /// Calls `ask` on all nodes concurrently, and retries temporary errors. Yields each node's answer or final refusal
    /// as it arrives, until the timeout.
    fn ask_all<T, F>(&self, ask: &impl Fn(Connection) -> F) -> impl Stream<Item = Result<T, Status>> + Unpin
    where
        F: Future<Output = Result<T, Status>>,
    {
        let insist = move |endpoint: Endpoint| async move {
            loop {
                match ask(endpoint.connection()).await {
                    Err(status) if !matches!(classify(&status), AttemptFailure::Final(_)) => {}
                    answer => return answer,
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let answers: FuturesUnordered<_> = self.nodes.endpoints().into_iter().map(insist).collect();
        answers.take_until(Box::pin(sleep_until(self.nodes.timeouts().deadline)))
    }

    async fn agreed<T: PartialEq, F>(&self, ask: impl Fn(Connection) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let ask = &ask;
        let outcome = self.vote(move |voters| async move { voters.count_answers(ask).await }).await;
        outcome.map_err(|error| Status::unavailable(error.to_string()))?
    }

    async fn count_answers<T: PartialEq, F>(&self, ask: &impl Fn(Connection) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut answers = self.ask_all(ask);
        let mut earlier = Vec::new();
        while let Some(answer) = answers.next().await {
            let answer = answer.map_err(|status| (status.code(), status.message().to_owned()));
            if 1 + earlier.iter().filter(|other| **other == answer).count() >= self.votes {
                return answer.map_err(|(code, message)| Status::new(code, message));
            }
            earlier.push(answer);
        }
        Err(Status::unavailable("etcdserver: request timed out"))
    }
}

impl AnyNode {
    /// Fetches the list of members from one node, and adds them to the nodes that this client uses.
    pub(crate) async fn follow_members(&self) -> Result<(), Error> {
        let ask =
            |node| async { cluster(node).member_list(pb::MemberListRequest { linearizable: true }).await };
        let answer = self.nodes.call(Retry::Always, self.timeouts(), ask).await?;
        self.follow(&answer.members);
        Ok(())
    }
}

fn maintenance(node: Connection) -> MaintenanceClient<Connection> {
    MaintenanceClient::new(node).max_decoding_message_size(MAX_LIST_BYTES)
}

fn cluster(node: Connection) -> ClusterClient<Connection> {
    ClusterClient::new(node).max_decoding_message_size(MAX_LIST_BYTES)
}

/// The epoch and its leader, as one node reports them.
async fn leadership_at(node: Connection) -> Result<(u64, NodeId), Status> {
    let pb::StatusResponse { raft_term, leader, .. } = status(node).await?;
    if leader == 0 { Err(Status::unavailable("no leader")) } else { Ok((raft_term, NodeId(leader))) }
}

async fn status(node: Connection) -> Result<pb::StatusResponse, Status> {
    maintenance(node).status(pb::StatusRequest {}).await.map(Response::into_inner)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::Options;

    #[tokio::test(start_paused = true)]
    async fn one_replica_can_neither_invent_nor_hide_a_revocation() {
        let nodes = AnyNode::new(&["a:1", "b:1", "c:1", "d:1"], Options::default()).unwrap();
        let cluster = Maintenance { nodes, votes: 2, replicas: None };
        let invented = Some(Revocations::from_entries(&[1; 32]));
        let real = Some(Revocations::from_entries(&[2; 32]));
        for (answers, expected) in
            [([&invented, &real, &real, &None], &real), ([&invented, &real, &None, &None], &None)]
        {
            let asked = Cell::new(0);
            let ask = |_| {
                let answer = answers[asked.replace(asked.get() + 1).min(3)].clone();
                std::future::ready(answer.ok_or_else(|| Status::unavailable("")))
            };
            assert_eq!(cluster.agreed_revocations(ask).await, *expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn neither_the_answer_nor_the_refusal_of_one_replica_counts() {
        let nodes = AnyNode::new(&["a:1", "b:1", "c:1", "d:1"], Options::default()).unwrap();
        let cluster = Maintenance { nodes, votes: 2, replicas: None };
        let denied = Err(Code::PermissionDenied);
        for (answers, expected) in [
            ([Ok(6), denied, Ok(1), Ok(1)], Ok(1)),
            ([Ok(6), denied, denied, denied], denied),
            ([Ok(6), denied, Ok(1), Err(Code::Internal)], Err(Code::Unavailable)),
        ] {
            let asked = Cell::new(0);
            let ask = |_| {
                std::future::ready(
                    answers[asked.replace(asked.get() + 1).min(3)].map_err(|code| Status::new(code, "")),
                )
            };
            assert_eq!(cluster.agreed(ask).await.map_err(|status| status.code()), expected);
        }
    }
}
