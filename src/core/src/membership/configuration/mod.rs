//! [`Configuration`]: the members of a cluster, and which of them form quorums.
//!
//! The configuration is replicated state. This is the only place that counts members: elections, commitment, reads and
//! `status` all ask it.
//!
//! # Membership changes
//!
//! A change of the voters needs *joint consensus* (Ongaro's dissertation, §4.3). Until the change is complete, two
//! groups of voters decide together: the *outgoing* one and the *incoming* one. A member may be in one of them or in
//! both, and the configuration is joint as long as the groups differ.
//!
//! An operator only says what the members should be ([`MembershipChange`]). Each member keeps this [`Goal`], and
//! [`next`] leads there step by step. Goals are part of the configuration, so the next leader continues the change.
//!
//! 1. A new member is a learner at first: it gets the log but has no vote (§4.2.1).
//! 2. Once all members that should vote have caught up, the groups change together.
//! 3. Once this is committed, the outgoing group is dissolved, and members that should leave are gone.
//!
//! # Ids are never reused
//!
//! A member's id is in its certificate, and in everything that it has promised or signed. A removed process may keep
//! running with all of that. So the configuration remembers the ids of [removed](Configuration::removed) members, and
//! no change brings such an id back.
//!
//! # Members that have lost their data
//!
//! A member's vote and acknowledgements are promises that are kept in its data directory. If the directory is lost, or
//! replaced by an older copy, the member no longer knows what it has promised. So a configuration also names the
//! directory of each member ([`DataId`]), and a member with another directory does not count. That member leaves the
//! voters, gets the log as a learner, and votes again once it has caught up, all by the same steps.
//!
//! [`next`]: Configuration::next

pub(crate) mod diff;
mod encoding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{DataId, Decode, Encode, Index, KeyChanges, NodeId, PublicKey, SecretKey, Signature, VecMap};

/// The members of a cluster, and which of them form quorums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Configuration {
    /// The log index at which the configuration takes effect. Zero for the bootstrap configuration.
    pub index: Index,
    /// The index of the previous configuration, in protocols where the previous members sign this configuration.
    ///
    /// The index keeps an attacker from omitting a configuration from the signed chain, which would go unnoticed if the
    /// voters were unchanged.
    pub previous: Index,
    members: VecMap<NodeId, Member>,
    /// The ids of all former members. Successive configurations share the set until it changes.
    removed: Arc<BTreeSet<NodeId>>,
    /// The keys of clients and of the operator that differ from those that the cluster started with.
    pub keys: KeyChanges,
}

/// A member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Member {
    /// The address on which the member listens for peers, clients and control, as `host:port`.
    pub address: String,
    /// The id of the member's data directory; `None` until the member first responds. The member's votes and
    /// acknowledgements count only while it runs on this directory.
    pub data: Option<DataId>,
    /// The member's public key. `None` in the bootstrap configuration, and in protocols without signatures.
    pub key: Option<PublicKey>,
    /// What the member should become.
    pub goal: Goal,
    /// Whether the member is among the old voters of joint consensus. Equal to `incoming` unless the voters are
    /// changing.
    outgoing: bool,
    /// Whether the member is among the new voters of joint consensus.
    incoming: bool,
}

/// The role that a member should have once the current membership change is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Goal {
    /// A member that votes.
    Voter,
    /// A member that gets the log, but does not vote.
    Learner,
    /// No longer a member.
    Gone,
}

/// A member's current role, as shown to operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// The member votes.
    #[default]
    Voter,
    /// The member gets the log, but does not vote.
    Learner,
    /// The member is catching up, and will vote.
    Joining,
    /// The member still votes, but is about to leave.
    Leaving,
    /// The member has lost its data, so its vote does not count for now.
    Recovering,
}

impl MemberRole {
    /// The role with this [name](Self::name); `None` if no role has the name.
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::Voter, Self::Learner, Self::Joining, Self::Leaving, Self::Recovering];
        all.into_iter().find(|role| role.name() == name)
    }

    /// The role's name, as `member list` prints it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
            Self::Recovering => "recovering",
        }
    }
}

/// What a leader knows about a member, for [`Configuration::next`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// The data directory id that the member reported to the leader; `None` if the leader has not heard from it.
    pub data: Option<DataId>,
    /// Whether the member has received nearly everything, so that it will not delay the others when it votes.
    pub caught_up: bool,
}

/// The result of counting votes. During joint consensus, the counts are for the group of voters (old or new) that is
/// further from a quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of voters that agree.
    pub agree: usize,
    /// The number of voters that a quorum needs.
    pub needed: usize,
    /// The number of voters.
    pub voters: usize,
}

impl Tally {
    const NO_VOTERS: Self = Self { agree: 0, needed: 1, voters: 0 };

    fn add_voter(&mut self, agrees: bool) {
        self.agree += usize::from(agrees);
        self.voters += 1;
        self.needed = self.voters / 2 + 1;
    }

    /// Whether enough voters agree.
    pub const fn is_quorum(self) -> bool {
        self.voters > 0 && self.agree >= self.needed
    }
}

impl Member {
    /// The member's current role.
    pub const fn role(&self) -> MemberRole {
        match (self.outgoing, self.incoming, self.goal) {
            (_, _, Goal::Gone) => MemberRole::Leaving,
            (true, false, _) => MemberRole::Recovering,
            (true, true, _) => MemberRole::Voter,
            (false, _, Goal::Voter) => MemberRole::Joining,
            (false, _, Goal::Learner) => MemberRole::Learner,
        }
    }

    /// Whether the member votes. During joint consensus, both the old and the new voters do.
    pub const fn votes(&self) -> bool {
        self.outgoing || self.incoming
    }

    /// Whether the member is among the outgoing voters, and whether the member is among the incoming voters.
    ///
    /// This lets the simulator count quorums by itself.
    pub const fn groups(&self) -> [bool; 2] {
        [self.outgoing, self.incoming]
    }
}

/// Looking up members, and counting quorums.
impl Configuration {
    /// The configuration that a cluster starts with: all members vote.
    pub fn bootstrap(members: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        let voter = |(id, address)| {
            let data = Some(DataId::BOOTSTRAP);
            (id, Member { address, data, key: None, goal: Goal::Voter, outgoing: true, incoming: true })
        };
        Self { members: members.into_iter().map(voter).collect(), ..Self::default() }
    }

    /// Creates a [`bootstrap`](Self::bootstrap) configuration whose members have empty addresses, for clusters without
    /// a real network.
    pub fn without_addresses(members: impl IntoIterator<Item = NodeId>) -> Self {
        Self::bootstrap(members.into_iter().map(|id| (id, String::new())))
    }

    /// All members, in ascending order of ids.
    #[inline]
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().map(|(id, member)| (*id, member))
    }

    /// The ids of all members, in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied()
    }

    /// A member; `None` if there is none with this id.
    #[inline]
    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// The ids of all former members. None of them can become a member again.
    pub fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// The id for the next new member: above those of all current and former members.
    pub fn next_id(&self) -> NodeId {
        let highest = self.members.keys().chain(self.removed()).max();
        NodeId(highest.map_or(1, |id| id.0.saturating_add(1)))
    }

    /// Whether this configuration has no members, as on a node that has not received the cluster's configuration yet.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether the outgoing and the incoming voters differ, so that both have to agree.
    #[inline]
    pub fn is_joint(&self) -> bool {
        self.members.values().any(|member| member.outgoing != member.incoming)
    }

    /// Whether the member `id` votes. During joint consensus, both the old and the new voters do.
    #[inline]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(Member::votes)
    }

    /// The approximate size of the encoded configuration in bytes.
    pub fn size(&self) -> usize {
        const MEMBER_BYTES: usize = 24;
        const KEY_BYTES: usize = 42;
        let members: usize = self.members.values().map(|member| MEMBER_BYTES + member.address.len()).sum();
        members + KEY_BYTES * self.keys.len() + size_of::<NodeId>() * self.removed.len()
    }

    /// Whether `data` is the data directory on record for the member `id`. A member that runs on another directory may
    /// have forgotten its votes and log entries.
    #[inline]
    pub fn trusts(&self, id: NodeId, data: DataId) -> bool {
        self.get(id).is_some_and(|member| member.data == Some(data))
    }

    /// The outgoing and the incoming group of voters.
    fn groups(&self) -> [Vec<NodeId>; 2] {
        let group = |votes: fn(&Member) -> bool| {
            let voters = self.members.iter().filter(|(_, member)| votes(member));
            voters.map(|(id, _)| *id).collect()
        };
        [group(|member| member.outgoing), group(|member| member.incoming)]
    }

    /// Returns three sets: the outgoing voters, the incoming voters, and the voters once the membership change is
    /// complete.
    ///
    /// This is meant for tests and the simulator. To decide on a quorum, use [`has_quorum`](Self::has_quorum).
    pub fn voters(&self) -> Vec<BTreeSet<NodeId>> {
        let goal = self.members.iter().filter(|(_, member)| member.goal == Goal::Voter).map(|(id, _)| *id);
        let groups = self.groups().into_iter().map(BTreeSet::from_iter);
        groups.chain([goal.collect()]).collect()
    }

    /// Whether `agrees` holds for a majority of the voters. Joint consensus needs a majority of both the old and the
    /// new voters.
    pub fn has_quorum(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.tally(agrees).is_quorum()
    }

    /// Whether `agrees` holds for a majority of the members that will vote once the membership change is complete.
    pub fn will_have_quorum(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        let voters = self.members.iter().filter(|(_, member)| member.goal == Goal::Voter);
        let (agree, others): (Vec<_>, Vec<_>) = voters.partition(|(id, _)| agrees(**id));
        agree.len() > others.len()
    }

    /// Counts the voters for which `agrees` holds. During joint consensus, returns the count of the group (old or new
    /// voters) that is further from a quorum.
    pub fn tally(&self, agrees: impl Fn(NodeId) -> bool) -> Tally {
        let mut outgoing = Tally::NO_VOTERS;
        let mut incoming = Tally::NO_VOTERS;
        for (id, member) in self.members().filter(|(_, member)| member.votes()) {
            let agrees = agrees(id);
            if member.outgoing {
                outgoing.add_voter(agrees);
            }
            if member.incoming {
                incoming.add_voter(agrees);
            }
        }
        let lacks = |tally: Tally| tally.needed.saturating_sub(tally.agree);
        if lacks(incoming) > lacks(outgoing) { incoming } else { outgoing }
    }

    /// The highest index that a majority of the voters has reached. Joint consensus needs a majority of both the old
    /// and the new voters.
    pub fn quorum_index(&self, reached: impl Fn(NodeId) -> Index) -> Index {
        let of_group = |votes: fn(&Member) -> bool| {
            let voters = self.members().filter(|(_, member)| votes(member));
            let mut indices = Vec::with_capacity(self.members.len());
            indices.extend(voters.map(|(id, _)| reached(id)));
            indices.sort_unstable_by(|a, b| b.cmp(a));
            indices.get(indices.len() / 2).copied().unwrap_or_default()
        };
        let outgoing = of_group(|member| member.outgoing);
        if self.is_joint() { outgoing.min(of_group(|member| member.incoming)) } else { outgoing }
    }

    /// Whether every quorum of this configuration has a member in common with every quorum of `other`, because they
    /// share a group of voters. One configuration may then directly follow the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        let ours = self.groups();
        let theirs = other.groups();
        ours.iter().any(|group| !group.is_empty() && theirs.contains(group))
    }
}

/// The desired settings of a member.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemberSpec {
    /// The member's address as `host:port`.
    pub address: String,
    /// Whether the member should vote.
    pub votes: bool,
    /// The member's public key; `None` in protocols without signatures.
    pub key: Option<PublicKey>,
}

impl MemberSpec {
    /// A member of a cluster whose protocol does not sign.
    pub const fn new(address: String, votes: bool) -> Self {
        Self { address, votes, key: None }
    }
}

/// A membership change that an operator requests.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MembershipChange {
    /// The index of the configuration that the operator has seen. If there is a newer one, the change is refused.
    pub base: Index,
    /// The complete list of members after the change.
    pub members: BTreeMap<NodeId, MemberSpec>,
    /// Changes to the public keys of clients and the operator, for protocols that use signatures. Keys that are not
    /// listed stay unchanged.
    pub keys: KeyChanges,
    /// The operator's signature. It is needed under BFT, because any node could request a change.
    pub signature: Option<Signature>,
}

impl MembershipChange {
    /// A change without a signature.
    pub const fn new(base: Index, members: BTreeMap<NodeId, MemberSpec>) -> Self {
        Self { base, members, keys: KeyChanges::new(), signature: None }
    }

    /// Signs the change with the operator's key, for this cluster only.
    #[must_use]
    pub fn sign(self, cluster_id: u64, operator: &SecretKey) -> Self {
        let signature = Some(operator.sign(&self.signed_bytes(cluster_id)));
        Self { signature, ..self }
    }

    /// Whether the operator with this key has signed the change.
    pub fn is_signed(&self, cluster_id: u64, operator: &PublicKey) -> bool {
        self.signature.is_some_and(|signature| operator.verify(&self.signed_bytes(cluster_id), &signature))
    }
}

/// Why a membership change is refused. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The change is based on a configuration that is not the current one.
    #[error("the configuration has changed in the meantime")]
    Outdated,
    /// An earlier change is still in joint consensus.
    #[error("another membership change is in progress")]
    InProgress,
    /// The new configuration has no voters.
    #[error("a cluster needs at least one member that votes")]
    NoVoters,
    /// The new voters have no live quorum.
    #[error("too many of the members that would vote do not respond")]
    NoQuorum,
    /// The leader has not committed an entry of its own term yet (Ongaro's erratum of 2015).
    #[error("the leader has only just been elected")]
    NewLeader,
    /// The change would turn a voter into a learner. A member can stop voting only by leaving the cluster.
    #[error("a voter cannot become a learner: remove it, and add it again")]
    Demotion,
    /// A new member has the id of a former one.
    #[error("the id of a removed member cannot be used again")]
    RemovedId,
}

/// Membership changes.
impl Configuration {
    /// Whether a change would give the id of a former member to a new one.
    pub fn would_reuse_id(&self, change: &MembershipChange) -> bool {
        change.members.keys().any(|id| self.removed.contains(id))
    }

    /// A copy of this configuration with other members. Current members that are not in `members` count as removed from
    /// now on.
    fn with_members(&self, members: VecMap<NodeId, Member>) -> Self {
        let mut gone = self.ids().filter(|id| !members.contains_key(id)).peekable();
        let removed = match gone.peek() {
            Some(_) => Arc::new(self.removed.iter().copied().chain(gone).collect()),
            None => Arc::clone(&self.removed),
        };
        Self { members, removed, keys: self.keys.clone(), ..*self }
    }

    /// Returns the configuration that begins `change`. It records each member's new [`Goal`], but keeps the current
    /// voters.
    pub fn towards(&self, change: &MembershipChange) -> Result<Self, MembershipError> {
        if change.base != self.index {
            return Err(MembershipError::Outdated);
        }
        if self.is_joint() {
            return Err(MembershipError::InProgress);
        }
        if !change.members.values().any(|spec| spec.votes) {
            return Err(MembershipError::NoVoters);
        }
        if self.would_reuse_id(change) {
            return Err(MembershipError::RemovedId);
        }
        let mut members = self.members.clone();
        members.retain(|id, member| member.votes() || change.members.contains_key(id));
        for member in members.values_mut() {
            member.goal = Goal::Gone;
        }
        for (id, MemberSpec { address, votes, key }) in &change.members {
            let newcomer = Member {
                address: String::new(),
                data: None,
                key: *key,
                goal: Goal::Learner,
                outgoing: false,
                incoming: false,
            };
            let member = members.entry(*id).or_insert(newcomer);
            if member.votes() && !votes {
                return Err(MembershipError::Demotion);
            }
            member.address.clone_from(address);
            member.goal = if *votes { Goal::Voter } else { Goal::Learner };
        }
        Ok(self.with_members(members))
    }

    /// Returns the configuration after applying `change` at `index` in a single step, without joint consensus.
    ///
    /// The result has no ids of data directories, because the protocols that use this method identify members by their
    /// public keys.
    #[must_use]
    pub fn after(&self, change: &MembershipChange, index: Index) -> Self {
        let member = |(id, MemberSpec { address, votes, key }): (&NodeId, &MemberSpec)| {
            let goal = if *votes { Goal::Voter } else { Goal::Learner };
            let address = address.clone();
            let outgoing = *votes;
            let incoming = *votes;
            (*id, Member { address, data: None, key: *key, goal, outgoing, incoming })
        };
        let keys = self.keys.iter().chain(&change.keys).map(|(id, key)| (*id, *key)).collect();
        Self {
            index,
            previous: self.index,
            keys,
            ..self.with_members(change.members.iter().map(member).collect())
        }
    }

    /// Returns the next configuration on the way to each member's [`Goal`]. `None` if the change is complete or has to
    /// wait. The current configuration must be committed.
    pub fn next(&self, observe: impl Fn(NodeId) -> Observed) -> Option<Self> {
        let is_settled = |(id, member): (NodeId, &Member)| {
            let should_vote = member.goal == Goal::Voter;
            member.groups() == [should_vote; 2]
                && observe(id).data.is_none_or(|data| member.data == Some(data))
        };
        if self.members().all(is_settled) {
            return None;
        }
        let mut next = self.clone();
        if self.is_joint() {
            next.dissolve_outgoing(&observe);
            return Some(next);
        }
        if next.learn_directories(&observe) {
            return Some(next);
        }
        let is_ready = |(id, member): (&NodeId, &Member)| {
            let joins = !member.votes() && member.goal == Goal::Voter;
            !joins || (member.data.is_some() && observe(*id).caught_up)
        };
        if !self.members.iter().all(is_ready) {
            return None;
        }
        for member in next.members.values_mut() {
            member.incoming = member.goal == Goal::Voter;
        }
        next.is_joint().then_some(next)
    }

    /// Ends joint consensus, so that only the incoming voters keep their votes.
    fn dissolve_outgoing(&mut self, observe: impl Fn(NodeId) -> Observed) {
        for (id, member) in self.members.iter_mut() {
            if member.outgoing && !member.incoming {
                // It comes back with the directory that it has now.
                member.data = observe(*id).data;
            }
            member.outgoing = member.incoming;
        }
        let mut members = self.members.clone();
        members.retain(|_, member| member.votes() || member.goal != Goal::Gone);
        *self = self.with_members(members);
    }

    /// Updates the configuration with the data directory ids that members have reported. Returns whether anything
    /// changed.
    ///
    /// A non-voter's id is simply recorded. A voter that reports a different id has lost its data, so it is removed
    /// from the incoming voters, unless all voters have lost their data.
    fn learn_directories(&mut self, observe: impl Fn(NodeId) -> Observed) -> bool {
        let voters = self.members.values().filter(|member| member.votes()).count();
        let differs = |(id, member): &(&NodeId, &mut Member)| {
            let data = observe(**id).data;
            data.is_some() && data != member.data
        };
        let (lost, new): (Vec<_>, Vec<_>) =
            self.members.iter_mut().filter(differs).partition(|(_, member)| member.votes());
        let changed = !new.is_empty() || (!lost.is_empty() && lost.len() < voters);
        if lost.len() < voters {
            for (_, member) in lost {
                member.incoming = false;
            }
        }
        for (id, member) in new {
            member.data = observe(*id).data;
        }
        changed
    }
}

#[cfg(test)]
mod tests;
