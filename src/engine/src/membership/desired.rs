//! [`DesiredMembers`]: the target of a membership change.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{DesiredMember, Index, MemberRole, MembershipRequest, NodeId};
use consensusctl_telemetry::{ConfigurationReport, MemberReport};
use serde::{Deserialize, Serialize};

/// Why a node cannot be added to the desired members, or removed from them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidEdit {
    /// The node is already among the desired members.
    IsMember(NodeId),
    /// The node with this id is not among the listed members.
    IsNoMember(NodeId, Vec<NodeId>),
}

/// The members that a cluster should have after a membership change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredMembers {
    /// Maps each member's id to its new address and to whether it should vote.
    ///
    /// The address is `None` if it stays the same.
    pub members: BTreeMap<NodeId, (Option<String>, bool)>,
    /// Former members whose files still exist, because the command that removed them was interrupted.
    pub removed: BTreeSet<NodeId>,
}

impl DesiredMembers {
    /// The current members, or those after the membership change in progress.
    pub fn from(now: &ConfigurationReport) -> Self {
        let stays = now.members.iter().filter(|member| member.member_role != MemberRole::Leaving);
        let votes = |member: &MemberReport| member.member_role != MemberRole::Learner;
        Self {
            members: stays.map(|member| (member.id, (None, votes(member)))).collect(),
            removed: BTreeSet::new(),
        }
    }

    /// The lowest id above all that are or were in use.
    pub fn next_id(&self, now: &ConfigurationReport) -> NodeId {
        let taken = self.members.keys().copied().chain(now.members.iter().map(|member| member.id));
        let highest = taken.chain(now.removed.iter().copied()).max().unwrap_or_default();
        NodeId(highest.0.saturating_add(1))
    }

    /// Adds a member and returns its id, which is the next free one if `id` is `None`.
    ///
    /// Fails if the node is already a member. As an exception, an existing learner is promoted if `votes` is set,
    /// because an interrupted command may have left it half added.
    pub fn add(
        &mut self,
        id: Option<NodeId>,
        address: Option<String>,
        votes: bool,
        now: &ConfigurationReport,
    ) -> Result<NodeId, InvalidEdit> {
        let id = id.unwrap_or_else(|| self.next_id(now));
        let is_there = self.members.get(&id).is_some_and(|(_, has_vote)| *has_vote || !votes);
        if is_there {
            return Err(InvalidEdit::IsMember(id));
        }
        self.members.insert(id, (address, votes));
        Ok(id)
    }

    /// Removes a member, and returns whether it would have voted.
    pub fn remove(&mut self, id: NodeId) -> Result<bool, InvalidEdit> {
        let removed = self.members.remove(&id).map(|(_, votes)| votes);
        removed.ok_or_else(|| InvalidEdit::IsNoMember(id, self.members.keys().copied().collect()))
    }

    /// Keeps the voters that are leaving, if these desired members give up all nodes that were to replace those voters.
    ///
    /// Otherwise, giving up a node that never started would cost a healthy voter. The nodes in `unwanted` leave anyway.
    pub fn keep_unreplaced(&mut self, now: &ConfigurationReport, unwanted: &BTreeSet<NodeId>) {
        let with_role = |role| now.members.iter().filter(move |member| member.member_role == role);
        let is_established =
            |id: &NodeId| now.get(*id).is_some_and(|it| it.member_role != MemberRole::Joining);
        if with_role(MemberRole::Joining).count() == 0 || !self.voters().iter().all(is_established) {
            return;
        }
        for member in with_role(MemberRole::Leaving).filter(|member| !unwanted.contains(&member.id)) {
            self.members.insert(member.id, (Some(member.address.clone()), true));
        }
    }

    /// Sets the number of voters to `nodes`, by adding voters or removing those with the highest ids.
    pub fn scale(&mut self, nodes: usize, now: &ConfigurationReport) -> Result<(), InvalidEdit> {
        while self.voters().len() < nodes {
            self.add(None, None, true, now)?;
        }
        self.voters().into_iter().skip(nodes).try_for_each(|id| self.remove(id).map(drop))
    }

    /// The members, and whether each votes.
    pub fn roles(&self) -> BTreeMap<NodeId, bool> {
        self.members.iter().map(|(id, (_, votes))| (*id, *votes)).collect()
    }

    /// The ids of the desired voters.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| *id).collect()
    }

    /// Returns the id of a desired member that `now` lists as removed from the cluster, if there is one.
    pub fn reused_id(&self, now: &ConfigurationReport) -> Option<NodeId> {
        self.members.keys().copied().find(|id| now.removed.contains(id))
    }

    /// Whether a member should get another address.
    pub fn changes_address(&self, now: &ConfigurationReport) -> bool {
        let moves = |member: &MemberReport| matches!(self.members.get(&member.id), Some((Some(address), _)) if *address != member.address);
        now.members.iter().any(moves)
    }

    /// Builds the request that changes the current membership, `now`, into this desired membership.
    pub fn change(&self, now: &ConfigurationReport, if_index: Option<Index>) -> MembershipRequest {
        let before = Self::from(now).members;
        let differs = |(id, desired): &(&NodeId, &(Option<String>, bool))| before.get(id) != Some(desired);
        let desired = |(id, (address, votes)): (&NodeId, &(Option<String>, bool))| DesiredMember {
            id: *id,
            address: address.clone(),
            votes: *votes,
        };
        MembershipRequest {
            set: self.members.iter().filter(differs).map(desired).collect(),
            remove: before.keys().filter(|id| !self.members.contains_key(id)).copied().collect(),
            if_index,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn members(index: u64, roles: &[(u64, MemberRole)]) -> ConfigurationReport {
        let member = |(id, member_role): &(u64, MemberRole)| MemberReport {
            id: NodeId(*id),
            address: format!("127.0.0.1:{}", 5000 + id),
            member_role: *member_role,
        };
        ConfigurationReport {
            index,
            members: roles.iter().map(member).collect(),
            ..ConfigurationReport::default()
        }
    }

    #[test]
    fn a_change_names_only_what_differs() {
        let now = members(
            7,
            &[
                (1, MemberRole::Voter),
                (2, MemberRole::Leaving),
                (3, MemberRole::Voter),
                (5, MemberRole::Learner),
            ],
        );
        let mut desired = DesiredMembers::from(&now);
        assert_eq!(desired.voters(), BTreeSet::from([NodeId(1), NodeId(3)]));
        assert_eq!(desired.add(None, None, true, &now).unwrap(), NodeId(6));
        desired.remove(NodeId(3)).unwrap();
        let change = desired.change(&now, None);
        let set: Vec<_> = change.set.iter().map(|member| (member.id.0, member.votes)).collect();
        assert_eq!((set, change.remove), (vec![(6, true)], vec![NodeId(3)]));
        assert!(desired.add(Some(NodeId(1)), None, true, &now).is_err());
        assert!(desired.add(Some(NodeId(5)), None, false, &now).is_err(), "a learner");
        assert_eq!(
            desired.add(Some(NodeId(5)), None, true, &now).unwrap(),
            NodeId(5),
            "which should vote now"
        );
    }

    #[test]
    fn a_leaving_voter_stays_only_if_nobody_replaces_it_and_nobody_names_it() {
        let now = members(7, &[(1, MemberRole::Voter), (2, MemberRole::Leaving), (3, MemberRole::Joining)]);
        let voters_after = |add: &[u64], remove: &[u64]| {
            let unwanted: BTreeSet<NodeId> = remove.iter().copied().map(NodeId).collect();
            let mut desired = DesiredMembers::from(&now);
            desired.members.retain(|id, _| !unwanted.contains(id));
            desired.members.extend(add.iter().map(|id| (NodeId(*id), (None, true))));
            desired.keep_unreplaced(&now, &unwanted);
            desired.voters().iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(voters_after(&[], &[3]), [1, 2]);
        assert_eq!(voters_after(&[], &[]), [1, 3]);
        assert_eq!(voters_after(&[4], &[3]), [1, 4]);
        assert_eq!(voters_after(&[], &[2, 3]), [1]);
    }

    #[test]
    fn scaling_skips_former_ids_and_removes_the_highest_voters() {
        let mut now = members(7, &[(1, MemberRole::Voter), (2, MemberRole::Learner)]);
        now.removed.insert(NodeId(3));
        let mut desired = DesiredMembers::from(&now);
        desired.scale(3, &now).unwrap();
        desired.scale(2, &now).unwrap();
        assert_eq!(desired.voters(), [1, 4].map(NodeId).into());
        assert_eq!(desired.reused_id(&now), None);
        desired.add(Some(NodeId(3)), None, true, &now).unwrap();
        assert_eq!(desired.reused_id(&now), Some(NodeId(3)));
    }
}
