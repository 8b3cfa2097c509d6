//! Resolves a [`Target`] on a running cluster.

use std::collections::BTreeSet;

use consensusctl_core::text::joined;
use consensusctl_core::{NodeId, SuggestedCommand};

use crate::{ClusterStatus, Error, NodeState, Result, Target};

/// Resolves `targets`, such as `leader` or `all`, to node ids, using the cluster's `status`.
///
/// `wait` is the command that the error suggests if a target cannot be resolved for lack of a leader.
pub(crate) fn resolve(
    targets: &[Target],
    status: &ClusterStatus,
    wait: &SuggestedCommand,
) -> Result<BTreeSet<NodeId>> {
    let nodes: Vec<_> = status.nodes.iter().map(|node| (node.id, node.state == NodeState::Running)).collect();
    let words = status.entry().vocabulary;
    match Target::resolve(targets, &nodes, status.leader) {
        Ok(ids) => Ok(ids.into_iter().collect()),
        Err(Target::Id(id)) => {
            let all = joined(nodes.iter().map(|node| node.0));
            let leader = words.leader;
            let follower = words.follower;
            Err(Error::usage(format!("there is no node {id}"))
                .hint(format!("valid targets are {all}, `{leader}`, `{follower}` and `all`")))
        }
        Err(_) if status.leader.is_none() => Err(no_leader(status, wait)),
        Err(_) => Err(Error::failed(format!("no {} is running", words.follower))),
    }
}

fn no_leader(status: &ClusterStatus, wait: &SuggestedCommand) -> Error {
    let why = if status.why.is_empty() { String::new() } else { format!(": {}", status.why.join("; ")) };
    let word = status.entry().vocabulary.leader;
    let wait = wait.clone().option("--until", word);
    Error::failed(format!("the cluster {} has no {word}{why}", status.name))
        .hint(format!("name a node by its id, or wait for a {word} with: {wait}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::samples::{SampleNode, assessed, node};

    fn ids(text: &str, status: &ClusterStatus) -> Result<Vec<NodeId>> {
        let targets = Target::parse_list(text).map_err(Error::usage)?;
        resolve(&targets, status, &SuggestedCommand::new("wait")).map(|ids| ids.into_iter().collect())
    }

    fn status_of(nodes: Vec<SampleNode>) -> ClusterStatus {
        assessed(consensusctl_protocols::raft(), nodes, crate::Partition::default())
    }

    #[test]
    fn targets_are_resolved_by_id_and_role() {
        let status = status_of((1..=5).map(|id| node(id, Some(2))).collect());
        assert_eq!(ids("3", &status).unwrap(), [NodeId(3)]);
        assert_eq!(ids("leader", &status).unwrap(), [NodeId(2)]);
        assert_eq!(ids("primary,1", &status).unwrap(), [1, 2].map(NodeId));
        assert_eq!(ids("follower", &status).unwrap(), [NodeId(5)]);
        assert_eq!(ids("backup", &status).unwrap(), [NodeId(5)]);
        assert_eq!(ids("follower,follower", &status).unwrap(), [4, 5].map(NodeId));
        assert_eq!(ids("all", &status).unwrap(), [1, 2, 3, 4, 5].map(NodeId));
    }

    #[test]
    fn unknown_targets_are_refused_with_the_valid_ones() {
        let status = status_of((1..=3).map(|id| node(id, None)).collect());
        assert!(ids("7", &status).unwrap_err().hint.unwrap().contains("1, 2, 3"));
        assert!(ids("chief", &status).unwrap_err().message.contains("`leader`, `follower`, `all`"));
        assert!(ids("leader", &status).unwrap_err().message.contains("has no leader"));
    }
}
