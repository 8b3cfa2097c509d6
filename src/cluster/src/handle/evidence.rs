//! Collects the evidence that the nodes of a cluster hold against each other.

use std::collections::BTreeMap;

use bytes::Bytes;

use consensusctl_core::{NodeId, Proofs};

use crate::config::ClusterConfig;
use crate::{Cluster, Result, VerifiedEvidence};

/// A piece of evidence, and the nodes that hold it.
#[derive(Clone, Debug)]
pub struct HeldEvidence {
    /// The evidence, verified against the configuration.
    pub evidence: VerifiedEvidence,
    /// The ids of the nodes that returned the evidence.
    pub nodes: Vec<NodeId>,
}

/// Collects the evidence of all nodes that may be running, and verifies it with the keys in the configuration. Warns
/// about pieces that prove nothing, and skips them.
pub async fn collect_evidence(
    config: &ClusterConfig,
    cluster: &mut Cluster,
    mut warn: impl FnMut(String),
) -> Result<Vec<HeldEvidence>> {
    let mut all: BTreeMap<(NodeId, Bytes), HeldEvidence> = BTreeMap::new();
    let roster = cluster.current_roster().await?;
    for node in roster.nodes.iter().filter(|node| node.state.may_answer()) {
        let reply = async { cluster.access().control_client(&node.address)?.evidence().await };
        let Proofs { pieces, members } = match reply.await {
            Ok(proofs) => proofs,
            Err(error) => {
                warn(format!("skipping node {}: {error}", node.id));
                continue;
            }
        };
        for piece in pieces {
            match VerifiedEvidence::judge(config, members.clone(), piece.clone()) {
                Ok(evidence) => {
                    let key = (evidence.judgement.accused, piece);
                    let held = all.entry(key).or_insert(HeldEvidence { evidence, nodes: Vec::new() });
                    held.nodes.push(node.id);
                }
                Err(why) => warn(format!("node {} returned evidence that proves nothing: {why}", node.id)),
            }
        }
    }
    Ok(all.into_values().collect())
}
