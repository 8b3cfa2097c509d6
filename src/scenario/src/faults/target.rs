//! [`Target`]: names nodes by id or role.

use std::str::FromStr;

use consensusctl_core::NodeId;

/// One or several nodes, by id or role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The node with this id.
    Id(NodeId),
    /// The leader (Raft) or primary (PBFT).
    Leader,
    /// The running node with the highest id that is not the leader.
    Follower,
    /// All nodes.
    All,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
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
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        text.split(',').map(|part| part.trim().parse()).collect()
    }

    /// Whether the target depends on which node leads.
    pub fn is_role(self) -> bool {
        matches!(self, Self::Leader | Self::Follower)
    }

    /// The ids that `targets` name, in their order and each once. `nodes` are all ids in ascending order, each with a
    /// flag that is true if the node is running. The error is the first target that names no node.
    pub fn resolve(
        targets: &[Self],
        nodes: &[(NodeId, bool)],
        leader: Option<NodeId>,
    ) -> Result<Vec<NodeId>, Self> {
        let mut ids = Vec::new();
        for &target in targets {
            let is_follower = |(id, runs): &&(NodeId, bool)| {
                *runs && leader.is_some_and(|it| it != *id) && !ids.contains(id)
            };
            let named: Vec<NodeId> = match target {
                Self::Id(id) => nodes.iter().map(|node| node.0).filter(|it| *it == id).collect(),
                Self::Leader => leader.into_iter().collect(),
                Self::Follower => nodes.iter().rfind(is_follower).map(|node| node.0).into_iter().collect(),
                Self::All => nodes.iter().map(|node| node.0).collect(),
            };
            if named.is_empty() {
                return Err(target);
            }
            let new: Vec<NodeId> = named.into_iter().filter(|id| !ids.contains(id)).collect();
            ids.extend(new);
        }
        Ok(ids)
    }
}
