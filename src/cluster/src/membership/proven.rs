//! How the operator's commands determine the current configuration under BFT.
//!
//! What the operator signs must not depend on the word of one node, and one node must not be able to hold it up. So the
//! members are the newest ones that any node can prove from the trusted checkpoint, once a quorum of them has reached
//! that configuration. The leader has no say.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::{Index, TrustedCheckpoint};
use consensusctl_engine::telemetry::ConfigurationReport;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::config::ClusterConfig;
use crate::observe::evidence_file::trusted_cluster;
use crate::observe::status::vouched;
use crate::{Access, ClusterStatus, ObservedNode};

/// How long a node may take to send its proofs.
const ANSWER: Duration = Duration::from_secs(5);

/// The current members, and the checkpoint that names them.
#[derive(Clone, Debug)]
pub(crate) struct Proven {
    pub(crate) members: ConfigurationReport,
    pub(crate) checkpoint: TrustedCheckpoint,
    /// The members that do not report this configuration yet, including learners.
    pub(crate) behind: BTreeSet<u64>,
}

/// The current members of the cluster in `config`, or why they are not known.
pub(crate) async fn proven_members(
    config: &ClusterConfig,
    access: &Access,
    status: &ClusterStatus,
) -> Result<Proven, String> {
    let (entry, trusted, checkpoint) = (config.entry(), trusted_cluster(config), config.trusted());
    let bootstrap = Proven::new(status, (&config.bootstrap()).into(), checkpoint);
    let mut newest = (checkpoint.index == Index::ZERO).then_some(bootstrap);
    let claimed = |node: &ObservedNode| Some(node.report.as_ref()?.configuration.index);
    let desired = vouched(entry.adversaries(status.nodes.len()), status.nodes.iter().filter_map(claimed));
    let ask = |address: String| async move {
        access.control_client(&address)?.with_timeout(ANSWER).member_proofs().await
    };
    let asked = status.nodes.iter().filter(|node| claimed(node) > Some(0));
    let mut answers: FuturesUnordered<_> = asked.map(|node| ask(node.address.clone())).collect();
    let mut refusal = None;
    // Do not wait for a node that is alone in claiming a newer configuration.
    while !newest.as_ref().is_some_and(|it| Some(it.members.index) >= desired && it.has_quorum(status))
        && let Some(answer) = answers.next().await
    {
        let Ok(proofs) = answer else { continue };
        let admitted = (entry.proven_members)(&trusted, &proofs).and_then(|proven| {
            checkpoint.admits(&proven.checkpoint).map_err(|why| why.to_string())?;
            Ok(Proven::new(status, (&proven.configuration).into(), proven.checkpoint))
        });
        match admitted {
            Ok(proven) if newest.as_ref().is_none_or(|it| it.members.index < proven.members.index) => {
                newest = Some(proven);
            }
            Ok(_) => {}
            Err(why) => refusal = Some(why),
        }
    }
    let current = newest.filter(|newest| newest.has_quorum(status));
    current.ok_or_else(|| match refusal {
        Some(why) => format!("{}; a node's proof was refused: {why}", status.headline),
        None => status.headline.clone(),
    })
}

impl Proven {
    fn new(status: &ClusterStatus, members: ConfigurationReport, checkpoint: TrustedCheckpoint) -> Self {
        let reported = |id| Some(status.node(id)?.report.as_ref()?.configuration.index);
        let behind = members
            .members
            .iter()
            .map(|member| member.id)
            .filter(|id| reported(*id) != Some(members.index))
            .collect();
        Self { members, checkpoint, behind }
    }

    /// Whether a quorum of the voters says that it has executed the change to this configuration, and no later one.
    fn has_quorum(&self, status: &ClusterStatus) -> bool {
        let there = self.members.voters().filter(|id| !self.behind.contains(id)).count();
        there as u64 >= status.entry().quorum(self.members.voters().count() as u64)
    }
}
