//! [`Target`]: names nodes by id or role.

use std::collections::BTreeSet;
use std::str::FromStr;

use consensusctl_core::text::joined;

use crate::{ClusterStatus, Error, NodeState, Result};

/// One or several nodes, by id or role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The node with this id.
    Id(u64),
    /// The leader (Raft) or primary (PBFT).
    Leader,
    /// The running node with the highest id that is not the leader.
    Follower,
    /// All nodes.
    All,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text {
            "leader" | "primary" => Ok(Self::Leader),
            "follower" | "backup" => Ok(Self::Follower),
            "all" => Ok(Self::All),
            _ => text.parse().map(Self::Id).map_err(|_| {
                format!(
                    "unknown target `{text}`; use an id, `leader`, `follower`, `all`, or a list like 1,2 (`primary` \
                     and `backup` also work)"
                )
            }),
        }
    }
}

impl Target {
    /// Parses a comma-separated list.
    pub fn parse_list(text: &str) -> std::result::Result<Vec<Self>, String> {
        text.split(',').map(|part| part.trim().parse()).collect()
    }

    /// Whether it depends on which node leads.
    pub fn is_role(self) -> bool {
        matches!(self, Self::Leader | Self::Follower)
    }
}

/// The ids of the nodes that `targets` name, given the status of their cluster. `command` makes a command line for it.
pub(crate) fn resolve(
    targets: &[Target],
    status: &ClusterStatus,
    command: &dyn Fn(String) -> String,
) -> Result<BTreeSet<u64>> {
    let all: BTreeSet<u64> = status.nodes.iter().map(|node| node.id).collect();
    let mut ids = BTreeSet::new();
    for target in targets {
        match target {
            Target::Id(id) if all.contains(id) => {
                ids.insert(*id);
            }
            Target::Id(id) => {
                let (words, all) = (status.entry().vocabulary, joined(&all));
                let (leader, follower) = (words.leader, words.follower);
                return Err(Error::usage(format!("there is no node {id}"))
                    .hint(format!("valid targets are {all}, `{leader}`, `{follower}` and `all`")));
            }
            Target::Leader => {
                ids.insert(status.leader.ok_or_else(|| no_leader(status, command))?);
            }
            Target::Follower => {
                let leader = status.leader.ok_or_else(|| no_leader(status, command))?;
                let mut followers = status.nodes.iter().rev();
                let follower = followers
                    .find(|node| {
                        node.id != leader && node.state == NodeState::Running && !ids.contains(&node.id)
                    })
                    .ok_or_else(|| {
                        Error::failed(format!("no {} is running", status.entry().vocabulary.follower))
                    })?;
                ids.insert(follower.id);
            }
            Target::All => ids.extend(&all),
        }
    }
    Ok(ids)
}

fn no_leader(status: &ClusterStatus, command: &dyn Fn(String) -> String) -> Error {
    let why = if status.why.is_empty() { String::new() } else { format!(": {}", status.why.join("; ")) };
    let word = status.entry().vocabulary.leader;
    let wait = command(format!("wait --until {word}"));
    Error::failed(format!("the cluster {} has no {word}{why}", status.name))
        .hint(format!("name a node by its id, or wait for a {word} with: {wait}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::samples::{Known, assessed, node};

    fn ids(text: &str, status: &ClusterStatus) -> Result<Vec<u64>> {
        let targets = Target::parse_list(text).map_err(Error::usage)?;
        resolve(&targets, status, &|words| words).map(|ids| ids.into_iter().collect())
    }

    fn status_of(nodes: Vec<Known>) -> ClusterStatus {
        assessed(consensusctl_protocols::raft(), nodes, crate::Partition::default())
    }

    #[test]
    fn targets_are_resolved_by_id_and_role() {
        let status = status_of((1..=5).map(|id| node(id, Some(2))).collect());
        assert_eq!(ids("3", &status).unwrap(), [3]);
        assert_eq!(ids("leader", &status).unwrap(), [2]);
        assert_eq!(ids("primary,1", &status).unwrap(), [1, 2]);
        assert_eq!(ids("follower", &status).unwrap(), [5]);
        assert_eq!(ids("backup", &status).unwrap(), [5]);
        assert_eq!(ids("follower,follower", &status).unwrap(), [4, 5]);
        assert_eq!(ids("all", &status).unwrap(), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn unknown_targets_are_refused_with_the_valid_ones() {
        let status = status_of((1..=3).map(|id| node(id, None)).collect());
        assert!(ids("7", &status).unwrap_err().hint.unwrap().contains("1, 2, 3"));
        assert!(ids("chief", &status).unwrap_err().message.contains("`leader`, `follower`, `all`"));
        assert!(ids("leader", &status).unwrap_err().message.contains("has no leader"));
    }
}
