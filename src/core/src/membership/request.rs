//! [`MembershipRequest`]: an operator's request for a membership change.
//!
//! An operator names only what should change, and a [`MembershipChange`] names all members. The conversion needs the
//! current configuration.

use std::collections::BTreeMap;

use super::configuration::{Configuration, Goal, Member, MemberSpec, MembershipChange};
use crate::types::{Index, NodeId};

/// What an operator wants to change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipRequest {
    /// Members to add, or to change.
    pub set: Vec<DesiredMember>,
    /// Members to remove.
    pub remove: Vec<NodeId>,
    /// If given, the change is refused unless the configuration has this index.
    pub if_index: Option<Index>,
}

/// The requested settings of a member that is added or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredMember {
    /// The id of an existing member, or an id that was never used.
    pub id: NodeId,
    /// The member's address as `host:port`; `None` to keep the current address.
    pub address: Option<String>,
    /// Whether the member should vote.
    pub votes: bool,
}

/// Why a request does not fit the current configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMembershipRequest {
    /// There is no such member.
    #[error("node {0} is not a member of the cluster")]
    NotAMember(NodeId),
    /// A new member needs an address.
    #[error("node {0} is new, so its address is needed")]
    NoAddress(NodeId),
    /// Two members have the same address.
    #[error("node {0} already has the address {1}")]
    AddressInUse(NodeId, String),
    /// The request is based on an outdated membership configuration. Holds the index of the current one.
    #[error("the configuration has changed: its index is {0}")]
    Outdated(Index),
}

impl MembershipRequest {
    /// Computes the membership change that applies this request to the current configuration `now`.
    pub fn from(&self, now: &Configuration) -> Result<MembershipChange, InvalidMembershipRequest> {
        if self.if_index.is_some_and(|expected| expected != now.index) {
            return Err(InvalidMembershipRequest::Outdated(now.index));
        }
        let stays = |(_, member): &(NodeId, &Member)| member.goal != Goal::Gone;
        let as_is = |(id, member): (NodeId, &Member)| {
            (id, MemberSpec::new(member.address.clone(), member.goal == Goal::Voter))
        };
        let mut members: BTreeMap<_, _> = now.members().filter(stays).map(as_is).collect();
        for id in &self.remove {
            members.remove(id).ok_or(InvalidMembershipRequest::NotAMember(*id))?;
        }
        for DesiredMember { id, address, votes } in &self.set {
            let known = members.get(id).map(|spec| spec.address.clone());
            let address = address.clone().or(known).ok_or(InvalidMembershipRequest::NoAddress(*id))?;
            let same = |(other, spec): &(&NodeId, &MemberSpec)| *other != id && spec.address == address;
            if let Some((other, _)) = members.iter().find(same) {
                return Err(InvalidMembershipRequest::AddressInUse(*other, address));
            }
            members.insert(*id, MemberSpec::new(address, *votes));
        }
        Ok(MembershipChange::new(now.index, members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(id: u64, address: &str) -> DesiredMember {
        DesiredMember {
            id: NodeId(id),
            address: Some(address.to_owned()).filter(|it| !it.is_empty()),
            votes: true,
        }
    }

    #[test]
    fn a_change_names_all_members() {
        let now = Configuration::bootstrap([(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:1".to_owned())]);
        let change = |set, remove: &[u64], if_index| {
            let remove = remove.iter().copied().map(NodeId).collect();
            MembershipRequest { set, remove, if_index }.from(&now).map(|change| change.members)
        };
        let members = change(vec![set(3, "c:1"), set(1, "")], &[2], Some(Index(0))).unwrap();
        assert_eq!(members[&NodeId(1)], MemberSpec::new("a:1".to_owned(), true));
        assert_eq!(members.keys().map(|id| id.0).collect::<Vec<_>>(), [1, 3]);
        let refused = |set, remove, if_index| change(set, remove, if_index).unwrap_err().to_string();
        assert_eq!(refused(vec![], &[7], None), "node 7 is not a member of the cluster");
        assert_eq!(refused(vec![set(3, "")], &[], None), "node 3 is new, so its address is needed");
        assert_eq!(refused(vec![set(3, "a:1")], &[], None), "node 1 already has the address a:1");
        let outdated = refused(vec![], &[2], Some(Index(5)));
        assert_eq!(outdated, "the configuration has changed: its index is 0");
    }
}
