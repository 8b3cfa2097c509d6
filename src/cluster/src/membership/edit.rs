//! [`MemberEdit`]: a membership change as a user asks for it.

use std::collections::BTreeSet;

use consensusctl_core::{MemberRole, NodeId};
use consensusctl_engine::DesiredMembers;
use consensusctl_telemetry::ConfigurationReport;
use serde::{Deserialize, Serialize};

use crate::Result;

/// A membership change, relative to the current members. A [`PendingChange`](crate::PendingChange) stores the edit as
/// JSON, so the names of the variants and fields are a file format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum MemberEdit {
    /// Add `members` as voters, or as learners if `learner` is set.
    Add { members: Vec<NewMember>, learner: bool },
    /// Remove the members with these ids.
    Remove { ids: Vec<NodeId> },
    /// Replace the member `old` by a `new` member with the same role.
    Replace { old: NodeId, new: NewMember },
    /// Give the member `id` another address.
    Move { id: NodeId, address: String },
    /// Make the learners with these ids voters.
    Promote { ids: Vec<NodeId> },
    /// Make exactly the nodes with these ids the voters. Other learners stay.
    SetVoters { ids: Vec<NodeId> },
    /// Add or remove voters until the cluster has this number of voters.
    Scale { voters: usize },
}

/// A member to add to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    /// The new member's id, or `None` for the next free id.
    pub id: Option<NodeId>,
    /// The new member's address, or `None` if the configuration file or the supervisor provides the address.
    pub address: Option<String>,
}

impl MemberEdit {
    /// The members after this edit. `leftovers` are the nodes in the configuration file that are not members.
    pub fn desired_members(
        &self,
        now: &ConfigurationReport,
        leftovers: &BTreeSet<NodeId>,
    ) -> Result<DesiredMembers> {
        let mut desired = DesiredMembers::from(now);
        match self {
            Self::Add { members, learner } => {
                for new in members {
                    desired.add(new.id, new.address.clone(), !learner, now)?;
                }
            }
            Self::Remove { ids } => {
                desired.removed.extend(ids);
                let is_leaving =
                    |id| now.get(id).is_some_and(|member| member.member_role == MemberRole::Leaving);
                for id in ids.iter().filter(|id| !leftovers.contains(id) && !is_leaving(**id)) {
                    desired.remove(*id)?;
                }
                desired.keep_unreplaced(now, &ids.iter().copied().collect());
            }
            Self::Replace { old, new } => {
                let votes = desired.remove(*old)?;
                desired.add(new.id, new.address.clone(), votes, now)?;
            }
            Self::Move { id, address } => {
                let votes = desired.remove(*id)?;
                desired.members.insert(*id, (Some(address.clone()), votes));
            }
            Self::Promote { ids } => {
                for id in ids {
                    desired.remove(*id)?;
                    desired.members.insert(*id, (None, true));
                }
            }
            Self::SetVoters { ids } => {
                desired.members.retain(|id, (_, votes)| !*votes || ids.contains(id));
                desired.members.extend(ids.iter().map(|id| (*id, (None, true))));
            }
            Self::Scale { voters } => desired.scale(*voters, now)?,
        }
        Ok(desired)
    }
}
