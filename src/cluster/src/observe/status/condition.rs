//! [`Condition`]: what `wait` can wait for.

use std::time::Duration;

use consensusctl_core::SuggestedCommand;

use super::FindingKind;
use super::types::{ClusterStatus, ObservedNode};
use crate::{Error, Result};

/// How often a condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A condition to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is a leader that a quorum follows.
    Leader,
    /// A quorum follows a leader, and every node that should be running keeps up. See the [module](super).
    Ready,
    /// The cluster is ready. Its only faults, if any, are nodes that were stopped on purpose, and Byzantine nodes.
    Healthy,
    /// The leader has committed and executed its whole log, and every node that should be running has the same state as
    /// the leader. See the [module](super).
    Converged,
    /// All honest nodes that should be running have executed everything up to this index.
    Applied(u64),
}

impl std::str::FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text {
            "leader" | "primary" => Ok(Self::Leader),
            "ready" => Ok(Self::Ready),
            "healthy" => Ok(Self::Healthy),
            "converged" => Ok(Self::Converged),
            _ => text
                .strip_prefix("applied>=")
                .and_then(|index| index.trim().parse().ok())
                .map(Self::Applied)
                .ok_or_else(|| {
                    format!("unknown condition `{text}`; use leader, ready, healthy, converged or applied>=N")
                }),
        }
    }
}

impl Condition {
    /// What is still missing, or `None` if the condition holds.
    pub fn missing(self, status: &ClusterStatus) -> Option<String> {
        let because = |what: &str| {
            let why =
                if status.why.is_empty() { String::new() } else { format!(": {}", status.why.join("; ")) };
            Some(format!("{what}{why}"))
        };
        match self {
            Self::Leader if status.leader.is_none() => {
                because(&format!("no {}", status.entry().vocabulary.leader))
            }
            Self::Ready if !status.why.is_empty() => because("not ready"),
            Self::Healthy if !status.why.is_empty() => because("not healthy"),
            Self::Healthy => status
                .findings
                .iter()
                .find(|it| it.kind().is_measured() && it.kind() != FindingKind::ClientPort)
                .map(|it| format!("not healthy: {it}")),
            Self::Converged => missing_convergence(status),
            Self::Applied(index) => {
                let short = |node: &&ObservedNode| node.counts() && node.applied() < Some(index);
                let nodes: Vec<String> = status.nodes.iter().filter(short).map(applied_of).collect();
                (!nodes.is_empty())
                    .then(|| format!("not all nodes have applied {index}: {}", nodes.join(", ")))
            }
            Self::Leader | Self::Ready => None,
        }
    }
}

fn applied_of(node: &ObservedNode) -> String {
    match node.applied() {
        Some(applied) => format!("node {} has applied {applied}", node.id),
        None => format!("node {} does not answer", node.id),
    }
}

fn missing_convergence(status: &ClusterStatus) -> Option<String> {
    let word = status.entry().vocabulary.leader;
    let Some(reference) = status.reference() else { return Some(format!("not converged: no {word}")) };
    let whose = if status.leader == Some(reference.id) {
        format!("the {word}'s")
    } else {
        format!("node {}'s", reference.id)
    };
    let counted: Vec<&ObservedNode> = status.nodes.iter().filter(|node| node.counts()).collect();
    let there = |node: &&ObservedNode| node.reachable && node.applied() == reference.last();
    if !counted.iter().all(there) {
        let all: Vec<String> = counted.into_iter().map(applied_of).collect();
        let last = reference.last().unwrap_or_default();
        let index = status.entry().vocabulary.index;
        return Some(format!("not converged: {whose} last {index} is {last}, {}", all.join(", ")));
    }
    if let Some(busy) = counted.iter().find(|node| node.digest().is_none()) {
        return Some(format!("not converged: node {} has not computed its digest yet", busy.id));
    }
    let differs = counted.iter().find(|node| node.digest() != reference.digest());
    differs.map(|node| format!("digests differ: node {}'s from {whose}", node.id))
}

/// Polls until all of `conditions` hold. If they do not within `limit`, the error says what is missing, and
/// its hint names the command `doctor`.
pub(crate) async fn until(
    conditions: &[Condition],
    limit: Duration,
    doctor: &SuggestedCommand,
    mut ask: impl AsyncFnMut(bool) -> Result<ClusterStatus>,
) -> Result<ClusterStatus> {
    let with_digest =
        conditions.iter().any(|c| matches!(c, Condition::Converged | Condition::Ready | Condition::Healthy));
    let mut missing = "its nodes have not answered".to_owned();
    let mut may_pass = true;
    let held = async {
        loop {
            let status = ask(with_digest).await?;
            // Nodes elect a leader and catch up by themselves, but time cures no other fault.
            let is_passing = |kind| {
                kind >= FindingKind::SlowDisk && !conditions.contains(&Condition::Healthy)
                    || kind >= FindingKind::NodeUnwell
                    || kind == FindingKind::NoQuorum
            };
            may_pass = status.partition.is_healed() && status.findings.iter().all(|it| is_passing(it.kind()));
            let lacking = conditions.iter().find_map(|condition| condition.missing(&status));
            match lacking {
                None => return Ok(status),
                Some(what) => missing = what,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if let Ok(held) = tokio::time::timeout(limit, held).await {
        return held;
    }
    let limit = humantime::format_duration(limit);
    Err(Error::failed(format!("timed out after {limit}: {missing}")).hint(format!(
        "{}find the cause and its fix with: {doctor}",
        if may_pass { "wait longer with --timeout, or " } else { "" }
    )))
}
