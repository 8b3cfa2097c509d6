//! Asks the nodes for what a [`MemberSearch`] needs.

use std::time::Duration;

use consensusctl_core::{Index, NodeId};
use consensusctl_engine::{CurrentMembers, MemberSearch, NodeClaim};
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::config::ClusterConfig;
use crate::observe::evidence_file::trusted_cluster;
use crate::{Access, ClusterStatus, ObservedNode};

/// The timeout for fetching the proofs of the cluster's membership from a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The current members of the cluster in `config`, or why they are not known.
pub(crate) async fn proven_members(
    config: &ClusterConfig,
    access: &Access,
    status: &ClusterStatus,
) -> Result<CurrentMembers, String> {
    let claims = status.nodes.iter().filter_map(claim_of).collect();
    let mut search = MemberSearch::new(config.trusted(), config.bootstrap(), config.members.len(), claims);
    let ask = |address: String| async move {
        access.control_client(&address)?.with_timeout(ANSWER_TIMEOUT).member_proofs().await
    };
    let asked = search.provers().into_iter().filter_map(|id| status.node(id));
    let mut answers: FuturesUnordered<_> = asked.map(|node| ask(node.address.clone())).collect();
    let trusted = trusted_cluster(config);
    while !search.is_done()
        && let Some(answer) = answers.next().await
    {
        if let Ok(proofs) = answer {
            search.on_proof((config.entry().proven_members)(&trusted, &proofs));
        }
    }
    search.finish().map_err(|refusal| match refusal {
        Some(why) => format!("{}; a node's proof was refused: {why}", status.headline),
        None => status.headline.clone(),
    })
}

fn claim_of(node: &ObservedNode) -> Option<(NodeId, NodeClaim)> {
    let report = node.report.as_ref()?;
    let claim = NodeClaim {
        configuration: Index(report.configuration.index),
        adopted: Index(report.replica.adopted.unwrap_or(report.configuration.index)),
        applied: Index(report.replica.applied),
        can_vote: !report.replica.needs_key && !report.disk_full,
    };
    Some((node.id, claim))
}
