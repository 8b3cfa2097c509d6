//! [`Survey`]: what the nodes say about themselves, and who the members are.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::transport::Subject;
use consensusctl_core::{ByzantineFaults as _, Configuration, Decode as _, Index, NodeId, TrustedCluster};
use consensusctl_engine::{CurrentMembers, MemberSearch, NodeClaim};
use consensusctl_net::transport::MAX_MESSAGE_BYTES;
use consensusctl_pbft::Pbft;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::Cluster;
use crate::connection::{node_client, tls_of};
use crate::error::Error;
use crate::files::{Identity, Protocol};
use crate::pb;

/// How long a node may take to describe itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A member of a cluster, or a node that is invited.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The node's id, which is never reused.
    pub id: u64,
    /// The node's `host:port`.
    pub address: String,
    /// Whether the node counts towards quorums; `None` if no quorum has said who the members are.
    pub votes: Option<bool>,
    /// The version of the state machine that the node runs; `None` if the node does not answer.
    pub active_version: Option<u32>,
    /// The newest version that the node's program has; `None` if the node does not answer.
    pub newest_version: Option<u32>,
}

/// The answers of the nodes that the operator knows.
pub(super) struct Survey {
    answers: BTreeMap<NodeId, Answer>,
}

struct Answer {
    configuration: Configuration,
    description: pb::DescribeResponse,
}

impl Survey {
    /// Asks all nodes at once.
    pub(super) async fn take(operator: &Identity) -> Result<Self, Error> {
        let tls = &tls_of(operator)?;
        let ask = |(id, address): (NodeId, String)| async move {
            // A member and its replacement may have the same address.
            let client = node_client(&address, &tls.clone().expecting(Subject::Node(id)))?;
            // The answer includes all earlier configurations.
            let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
            let answer = timeout(ANSWER_TIMEOUT, client.describe(pb::DescribeRequest {})).await;
            let description = answer.ok()?.ok()?.into_inner();
            let configuration = Configuration::from_bytes(description.configuration.clone()).ok()?;
            Some((id, Answer { configuration, description }))
        };
        let answers = join_all(operator.cluster.addresses().into_iter().map(ask)).await;
        Ok(Self { answers: answers.into_iter().flatten().collect() })
    }

    pub(super) fn description(&self, id: NodeId) -> Option<&pb::DescribeResponse> {
        self.answers.get(&id).map(|answer| &answer.description)
    }

    /// The members, or why they are not known.
    pub(super) fn members(&self, operator: &Identity) -> Result<Configuration, String> {
        match operator.cluster.protocol {
            Protocol::Raft => self.reported_members(operator).cloned(),
            Protocol::Pbft => self.proven_members(operator).map(|now| now.configuration),
        }
    }

    /// On Raft, the newest configuration that a node has executed, once a quorum of it has done so.
    fn reported_members(&self, operator: &Identity) -> Result<&Configuration, String> {
        let newest =
            self.answers.values().map(|answer| &answer.configuration).max_by_key(|members| members.index);
        let is_current = |newest: &&Configuration| {
            let agrees =
                |id| self.answers.get(&id).is_some_and(|answer| answer.configuration.index == newest.index);
            newest.index.0 >= operator.cluster.checkpoint.index && newest.has_quorum(agrees)
        };
        newest.filter(is_current).ok_or_else(|| self.no_quorum(operator))
    }

    /// On PBFT, the newest configuration that a node proves, once a quorum of it claims to have executed it.
    pub(super) fn proven_members(&self, operator: &Identity) -> Result<CurrentMembers, String> {
        let cluster = &operator.cluster;
        let claims = self.answers.iter().map(|(id, answer)| (*id, answer.claim())).collect();
        let mut search =
            MemberSearch::new(cluster.trusted(), cluster.bootstrap(), cluster.members.len(), claims);
        let members = cluster.bootstrap_members.keys().copied().collect();
        let trusted = TrustedCluster { cluster_id: cluster.id, members, keys: operator.keys() };
        for id in search.provers() {
            search.on_proof(Pbft::proven_members(&trusted, &self.answers[&id].description.proofs));
        }
        search.finish().map_err(|_| self.no_quorum(operator))
    }

    fn no_quorum(&self, operator: &Identity) -> String {
        let known = operator.cluster.members.len();
        format!("no quorum says who the members are, and {} of {known} nodes answer", self.answers.len())
    }
}

impl Answer {
    fn claim(&self) -> NodeClaim {
        NodeClaim {
            configuration: self.configuration.index,
            adopted: Index(self.description.adopted),
            applied: Index(self.description.applied),
            can_vote: self.description.can_vote,
        }
    }
}

impl Cluster {
    /// Asks the members and the invited nodes about themselves. Takes up to two seconds.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, Error> {
        let survey = Survey::take(&self.file.identity).await?;
        let members = survey.members(&self.file.identity).ok();
        let status = |(id, address): (NodeId, String)| MemberStatus {
            id: id.0,
            address,
            votes: members.as_ref().map(|members| members.is_voter(id)),
            active_version: survey.description(id).map(|node| node.active_version),
            newest_version: survey.description(id).map(|node| node.newest_version),
        };
        // An older copy of the operator's directory may lack some members.
        let current = members.iter().flat_map(Configuration::members);
        let mut addresses: BTreeMap<_, _> =
            current.map(|(id, member)| (id, member.address.clone())).collect();
        addresses.extend(self.description().addresses());
        Ok(addresses.into_iter().map(status).collect())
    }
}
