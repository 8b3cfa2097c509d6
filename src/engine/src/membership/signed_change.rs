//! Membership changes under BFT: how the operator finds out who the members are, and which step to sign next.
//!
//! Under BFT, the cluster does not complete a change by itself, because no node may decide who the members are. So the
//! operator's command drives the steps, and each step depends only on the current members. If the program is
//! interrupted, the same command continues where it stopped.
//!
//! 1. New members start as learners: they get the data, but do not vote.
//! 2. Once the learners have the data, the desired voters take over at once. The former voters remain for a while,
//!    because the new voters may still need something from them.
//! 3. Once a quorum of the voters has caught up, the members that are no longer wanted leave.
//!
//! What the operator signs must not depend on the word of one node, and one node must not be able to hold it up. So the
//! members are the newest ones that any node can prove from the trusted checkpoint, once a quorum of them has reached
//! that configuration. The leader has no say.
//!
//! After each step, the configuration file gets the new trusted checkpoint. Before a step that lowers f, the file gets
//! the lower limit, so that the command and the file's other users can follow the cluster wherever the command is
//! interrupted.
//!
//! A change that raises f is complete, and the file gets the higher limit, only once *every* member has adopted the new
//! configuration. Until then, a member believes the previous, weaker configuration. So f Byzantine replicas could
//! deceive the member, which would then pass on their false claims.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{
    Configuration, FaultModel, Index, MemberSpec, MembershipChange, NodeId, ProvenMembers, PublicKey,
    TrustedCheckpoint, probe,
};

use super::desired::DesiredMembers;

const BFT: FaultModel = FaultModel::Byzantine;

/// The number of slots by which a node under load may lag, and still count as caught up.
const MAX_LAG_SLOTS: u64 = 128;

/// The address and the public key of each node in the operator's configuration file.
pub type ListedNodes = BTreeMap<NodeId, (String, Option<PublicKey>)>;

/// What a node says about itself. The node may be Byzantine.
#[derive(Clone, Copy, Debug)]
pub struct NodeClaim {
    /// The log index of the newest membership configuration that the node claims to have applied.
    pub configuration: Index,
    /// The log index of the membership configuration that the node uses to verify proofs.
    ///
    /// A node switches to a new configuration shortly after it has executed the membership change.
    pub adopted: Index,
    /// The last slot that the node has executed.
    pub applied: Index,
    /// Whether the node is able to vote: it can still sign with its key, and its disk is not full.
    ///
    /// Other health problems are ignored, because they need not be the node's fault. Examples are cluster-wide alarms,
    /// and bad links to a Byzantine peer.
    pub can_vote: bool,
}

/// Returns the highest `reported` value that at least one honest node is sure to have reached.
///
/// Up to `adversaries` nodes may lie, so that many of the highest values are skipped. If this would skip all values,
/// returns the lowest one.
pub fn vouched<T: Ord>(adversaries: usize, reported: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = reported.collect();
    values.sort_unstable_by(|a, b| b.cmp(a));
    values.into_iter().take(adversaries + 1).next_back()
}

/// Determines the current members of a BFT cluster from the signed proofs of configurations that its nodes send.
#[derive(Debug)]
pub struct MemberSearch {
    trusted: TrustedCheckpoint,
    claims: BTreeMap<NodeId, NodeClaim>,
    /// The highest configuration index that enough nodes claim to have reached for at least one of them to be honest.
    vouched: Option<Index>,
    newest: Option<ProvenMembers>,
    refusal: Option<String>,
}

impl MemberSearch {
    /// Starts a search for the cluster's current members.
    ///
    /// The search begins at `trusted`, the checkpoint that the operator trusts. If that checkpoint has index zero, it
    /// begins at the initial configuration, `bootstrap`.
    ///
    /// `nodes` is the number of nodes in the configuration file. `claims` holds what each responding node has reported.
    pub fn new(
        trusted: TrustedCheckpoint,
        bootstrap: Configuration,
        nodes: usize,
        claims: BTreeMap<NodeId, NodeClaim>,
    ) -> Self {
        let vouched = vouched(BFT.max_byzantine(nodes), claims.values().map(|claim| claim.configuration));
        let newest = (trusted.index == Index::ZERO)
            .then_some(ProvenMembers { configuration: bootstrap, checkpoint: trusted });
        Self { trusted, claims, vouched, newest, refusal: None }
    }

    /// Returns the nodes that report a membership change since bootstrap, and can therefore be asked for proof of it.
    pub fn provers(&self) -> Vec<NodeId> {
        self.claims.iter().filter(|(_, claim)| claim.configuration > Index::ZERO).map(|(id, _)| *id).collect()
    }

    /// Returns whether the search has found the cluster's current configuration.
    ///
    /// This is the case once a quorum of the newest proven configuration claims to be in that configuration. Claims of
    /// a newer configuration prolong the search only if so many nodes make them that one of these nodes must be honest.
    pub fn is_done(&self) -> bool {
        let newest = self.newest.as_ref().map(|newest| &newest.configuration);
        newest.is_some_and(|newest| Some(newest.index) >= self.vouched && self.has_quorum(newest))
    }

    /// Handles the result of [verifying](consensusctl_core::ByzantineFaults::proven_members) one node's proof of the
    /// membership.
    ///
    /// Keeps the newest membership that is consistent with the trusted checkpoint.
    pub fn on_proof(&mut self, proof: Result<ProvenMembers, String>) {
        let admit = |proven: ProvenMembers| match self.trusted.admits(&proven.checkpoint) {
            Ok(()) => Ok(proven),
            Err(why) => Err(why.to_string()),
        };
        match proof.and_then(admit) {
            Ok(proven)
                if self.newest.as_ref().is_none_or(|it| it.checkpoint.index < proven.checkpoint.index) =>
            {
                self.newest = Some(proven);
            }
            Ok(_) => {}
            Err(why) => self.refusal = Some(why),
        }
    }

    /// Whether a quorum of the voters in `members` report `members` as the latest configuration that they have
    /// executed.
    fn has_quorum(&self, members: &Configuration) -> bool {
        let is_there = |id: &NodeId| self.claims.get(id).is_some_and(|it| it.configuration == members.index);
        voters(members).filter(is_there).count() >= BFT.quorum(voters(members).count())
    }

    /// Ends the search, and returns the newest proven membership.
    ///
    /// Fails if no membership was proven, or if the newest lacks a quorum. If a proof was rejected during the search,
    /// the error holds the reason.
    pub fn finish(mut self) -> Result<CurrentMembers, Option<String>> {
        let newest = self.newest.take().filter(|newest| self.has_quorum(&newest.configuration));
        let ProvenMembers { configuration, checkpoint } = newest.ok_or(self.refusal)?;
        Ok(CurrentMembers { configuration, checkpoint, trusted: self.trusted, claims: self.claims })
    }
}

fn voters(members: &Configuration) -> impl Iterator<Item = NodeId> {
    members.ids().filter(|id| members.is_voter(*id))
}

/// What a membership change needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeStep {
    /// Sign a membership change that results in this set of members. Each id maps to whether that member votes.
    Take(BTreeMap<NodeId, bool>),
    /// Wait until these members have caught up.
    CatchUp(BTreeSet<NodeId>),
    /// Wait until the listed members have adopted the new configuration.
    ///
    /// No further change is needed, but the cluster's fault tolerance does not increase until these members have caught
    /// up.
    Spread(BTreeSet<NodeId>),
    /// The change is complete.
    Done,
}

/// The members that a [`MemberSearch`] has found.
#[derive(Clone, Debug)]
pub struct CurrentMembers {
    /// The configuration that lists the current members.
    pub configuration: Configuration,
    checkpoint: TrustedCheckpoint,
    /// The trusted checkpoint from the cluster's configuration file, against which the members were verified.
    trusted: TrustedCheckpoint,
    claims: BTreeMap<NodeId, NodeClaim>,
}

impl CurrentMembers {
    /// The members, and whether each votes.
    fn roles(&self) -> BTreeMap<NodeId, bool> {
        self.configuration.members().map(|(id, member)| (id, member.votes())).collect()
    }

    /// Returns the members, including learners, that have yet to adopt a configuration which raises f, the number of
    /// tolerated faults.
    ///
    /// The set is empty if the current configuration does not raise f. The higher f must not be required in the
    /// configuration file until the set is empty.
    fn uninformed(&self) -> BTreeSet<NodeId> {
        let raises = self.checkpoint.min_faults > self.trusted.min_faults;
        let claimed = |id: &NodeId| self.claims.get(id).map(|claim| claim.adopted);
        self.configuration
            .ids()
            .filter(|id| raises && claimed(id) != Some(self.configuration.index))
            .collect()
    }

    /// Returns the trusted checkpoint to write to the configuration file; `None` if the file needs no update.
    ///
    /// `in_file` is the file's current checkpoint, which another command may have advanced since the members were
    /// looked up.
    pub fn new_checkpoint(&self, in_file: TrustedCheckpoint) -> Option<TrustedCheckpoint> {
        let limit = if self.uninformed().is_empty() { self.checkpoint } else { self.trusted };
        let next = TrustedCheckpoint { min_faults: limit.min_faults, ..self.checkpoint };
        (next != self.trusted && next.index >= in_file.index).then_some(next)
    }

    /// Builds the membership change that leads to `members`, which maps each id to whether the member votes.
    ///
    /// New members get their keys and addresses from `file`. Current members keep theirs, because the file may be
    /// outdated. An address in `desired` takes precedence in both cases.
    ///
    /// # Errors
    /// The id of a member that is not in the file.
    pub fn change_to(
        &self,
        members: &BTreeMap<NodeId, bool>,
        desired: &DesiredMembers,
        file: &ListedNodes,
    ) -> Result<MembershipChange, NodeId> {
        let spec = |(id, votes): (&NodeId, &bool)| {
            let (address, key) = file.get(id).ok_or(*id)?;
            let current = self.configuration.get(*id);
            let moved = desired.members.get(id).and_then(|(address, _)| address.as_ref());
            let address = moved.or(current.map(|member| &member.address)).unwrap_or(address).clone();
            let key = current.and_then(|member| member.key).or(*key);
            Ok((*id, MemberSpec { address, votes: *votes, key }))
        };
        Ok(MembershipChange::new(
            self.configuration.index,
            members.iter().map(spec).collect::<Result<_, NodeId>>()?,
        ))
    }

    /// Builds the change that sets the public key of a member, a client or the operator. A `key` of `None` revokes the
    /// key. Returns `None` if the configuration already has this change.
    ///
    /// # Errors
    /// As for [`change_to`](Self::change_to).
    pub fn key_change(
        &self,
        (id, key): (NodeId, Option<PublicKey>),
        file: &ListedNodes,
    ) -> Result<Option<MembershipChange>, NodeId> {
        let now = &self.configuration;
        if now.get(id).map(|member| member.key).or(now.keys.get(&id).copied()) == Some(key) {
            return Ok(None);
        }
        let mut change = self.change_to(&self.roles(), &DesiredMembers::default(), file)?;
        match change.members.get_mut(&id) {
            Some(spec) => spec.key = key,
            None => change.keys.extend([(id, key)]),
        }
        Ok(Some(change))
    }

    /// Returns the trusted checkpoint that must be saved in the configuration file before `change` is submitted, if
    /// any.
    ///
    /// One is needed if the new voters tolerate fewer faults than `trusted.min_faults`. It equals `trusted`, with
    /// `min_faults` lowered to what they tolerate.
    pub fn checkpoint_before(
        change: &MembershipChange,
        trusted: TrustedCheckpoint,
    ) -> Option<TrustedCheckpoint> {
        let min_faults = BFT.max_byzantine(change.members.values().filter(|spec| spec.votes).count());
        probe!(Bft, "the operator lowers f", if min_faults < trusted.min_faults);
        (min_faults < trusted.min_faults).then_some(TrustedCheckpoint { min_faults, ..trusted })
    }

    /// Whether the node `id` is ready to vote. It must have the current configuration, be able to vote, and be close to
    /// the applied index that f + 1 voters report.
    pub fn is_caught_up(&self, id: NodeId) -> bool {
        let members = &self.configuration;
        let applied = voters(members).filter_map(|id| Some(self.claims.get(&id)?.applied));
        let goal = vouched(BFT.max_byzantine(voters(members).count()), applied).unwrap_or_default();
        self.claims.get(&id).is_some_and(|claim| {
            claim.configuration >= members.index
                && claim.can_vote
                && claim.applied.0.saturating_add(MAX_LAG_SLOTS) >= goal.0
        })
    }

    /// The next step towards the `desired` members.
    pub fn next_step(&self, desired: &DesiredMembers) -> ChangeStep {
        let moves = desired.changes_address(&(&self.configuration).into());
        let current = self.roles();
        let desired = &desired.roles();
        if moves && current == *desired {
            return ChangeStep::Take(current);
        }
        if desired.keys().any(|id| !current.contains_key(id)) {
            return ChangeStep::Take(desired.keys().map(|id| (*id, false)).chain(current).collect());
        }
        if current == *desired {
            let uninformed = self.uninformed();
            probe!(Bft, "the operator waits for all members before it raises f", if !uninformed.is_empty());
            return if uninformed.is_empty() { ChangeStep::Done } else { ChangeStep::Spread(uninformed) };
        }
        let vote_now: BTreeSet<NodeId> = voters(&self.configuration).collect();
        let will_vote: BTreeSet<NodeId> =
            desired.iter().filter(|(_, votes)| **votes).map(|(id, _)| *id).collect();
        let lacking =
            |ids: &BTreeSet<NodeId>| ids.iter().copied().filter(|id| !self.is_caught_up(*id)).collect();
        if vote_now == will_vote {
            let lacking: BTreeSet<NodeId> = lacking(&will_vote);
            let is_enough = will_vote.len() - lacking.len() >= BFT.quorum(will_vote.len());
            return if is_enough { ChangeStep::Take(desired.clone()) } else { ChangeStep::CatchUp(lacking) };
        }
        // Current voters may be down: the others have to do without them in any case.
        let lacking = lacking(&(&will_vote - &vote_now));
        if lacking.is_empty() {
            ChangeStep::Take(current.into_keys().map(|id| (id, will_vote.contains(&id))).collect())
        } else {
            ChangeStep::CatchUp(lacking)
        }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Scheme, SecretKey};

    use super::*;

    fn roles(voters: &[u64], learners: &[u64]) -> BTreeMap<NodeId, bool> {
        voters.iter().chain(learners).map(|id| (NodeId(*id), voters.contains(id))).collect()
    }

    fn desired(voters: &[u64], learners: &[u64]) -> DesiredMembers {
        let members = roles(voters, learners).into_iter().map(|(id, votes)| (id, (None, votes))).collect();
        DesiredMembers { members, ..DesiredMembers::default() }
    }

    /// Creates a test membership that took effect at index 7.
    ///
    /// `roles` says whether each member votes. The nodes in `up` report that they have caught up.
    fn members(roles: BTreeMap<NodeId, bool>, up: &[u64]) -> CurrentMembers {
        let specs = roles.into_iter().map(|(id, votes)| (id, MemberSpec::new(String::new(), votes)));
        let change = MembershipChange::new(Index::ZERO, specs.collect());
        let claim =
            NodeClaim { configuration: Index(7), adopted: Index(7), applied: Index(9), can_vote: true };
        CurrentMembers {
            configuration: Configuration::default().after(&change, Index(7)),
            checkpoint: TrustedCheckpoint::default(),
            trusted: TrustedCheckpoint::default(),
            claims: up.iter().map(|id| (NodeId(*id), claim)).collect(),
        }
    }

    fn steps(mut now: BTreeMap<NodeId, bool>, voters: &[u64]) -> Vec<BTreeMap<NodeId, bool>> {
        let mut steps = Vec::new();
        while let ChangeStep::Take(next) = members(now, &[1, 2, 3, 4, 5]).next_step(&desired(voters, &[])) {
            steps.push(next.clone());
            now = next;
        }
        steps
    }

    #[test]
    fn new_members_learn_first_and_old_ones_stay_until_they_are_not_needed() {
        let four = || roles(&[1, 2, 3, 4], &[]);
        assert_eq!(steps(four(), &[1, 2, 3, 4]), []);
        assert_eq!(
            steps(four(), &[2, 3, 4, 5]),
            [roles(&[1, 2, 3, 4], &[5]), roles(&[2, 3, 4, 5], &[1]), roles(&[2, 3, 4, 5], &[])]
        );
        assert_eq!(steps(four(), &[1]), [roles(&[1], &[2, 3, 4]), roles(&[1], &[])]);
        assert_eq!(steps(roles(&[1, 2, 3, 4], &[5]), &[1, 2, 3, 4]), [four()], "after an interruption");
    }

    #[test]
    fn one_voter_does_not_hold_up_a_new_member() {
        let is_ready = |ahead: &[u64], index| {
            let mut now = members(roles(&[1, 2, 3, 4], &[5]), &[1, 2, 3, 4, 5]);
            for id in ahead {
                now.claims.get_mut(&NodeId(*id)).unwrap().applied = Index(u64::MAX);
            }
            now.claims.get_mut(&NodeId(5)).unwrap().configuration = Index(index);
            now.is_caught_up(NodeId(5))
        };
        assert!(is_ready(&[], 7) && is_ready(&[1], 7) && is_ready(&[4], 7));
        assert!(!is_ready(&[1, 4], 7), "one of two is honest");
        assert!(!is_ready(&[], 0), "it has not executed the change that added it");
    }

    #[test]
    fn a_step_waits_for_those_who_will_vote() {
        let waits_for = |ids: &[u64]| ChangeStep::CatchUp(ids.iter().copied().map(NodeId).collect());
        let promote = |up| members(roles(&[1, 2, 3, 4], &[5]), up).next_step(&desired(&[2, 3, 4, 5], &[1]));
        assert_eq!(promote(&[2, 3, 4]), waits_for(&[5]));
        assert!(matches!(promote(&[5]), ChangeStep::Take(_)), "the others vote already");
        let leave = |up| members(roles(&[2, 3, 4, 5], &[1]), up).next_step(&desired(&[2, 3, 4, 5], &[]));
        assert_eq!(leave(&[2, 3]), waits_for(&[4, 5]));
        assert!(matches!(leave(&[2, 3, 5]), ChangeStep::Take(_)), "a quorum has everything");
    }

    fn checkpoint(index: u64, min_faults: usize) -> TrustedCheckpoint {
        TrustedCheckpoint { index: Index(index), min_faults, ..TrustedCheckpoint::default() }
    }

    #[test]
    fn a_search_ends_at_the_newest_proof_once_a_quorum_is_there() {
        for (claimed, provers, is_found) in [([7, 7, 7, 99], 4, true), ([7, 7, 0, 5], 3, false)] {
            let mut now = members(roles(&[1, 2, 3, 4], &[]), &[1, 2, 3, 4]);
            for (claim, index) in now.claims.values_mut().zip(claimed) {
                claim.configuration = Index(index);
            }
            let mut search = MemberSearch::new(checkpoint(1, 1), Configuration::default(), 4, now.claims);
            assert_eq!(search.provers().len(), provers);
            for index in [5, 7, 6] {
                let mut configuration = now.configuration.clone();
                configuration.index = Index(index);
                search.on_proof(Ok(ProvenMembers { configuration, checkpoint: checkpoint(index, 1) }));
            }
            assert_eq!(search.is_done(), is_found);
            assert_eq!(search.finish().is_ok(), is_found);
        }
    }

    #[test]
    fn the_file_demands_a_higher_f_only_once_every_member_has_adopted_it() {
        for (up, f_before, f_after, step) in [
            (&[1, 2, 3][..], 0, 0, ChangeStep::Spread([NodeId(4)].into())),
            (&[1, 2, 3, 4], 0, 1, ChangeStep::Done),
            (&[1, 2, 3], 1, 1, ChangeStep::Done),
        ] {
            let mut now = members(roles(&[1, 2, 3, 4], &[]), up);
            now.checkpoint = checkpoint(7, 1);
            now.trusted = checkpoint(3, f_before);
            assert_eq!(now.next_step(&desired(&[1, 2, 3, 4], &[])), step);
            assert_eq!(now.new_checkpoint(now.trusted), Some(checkpoint(7, f_after)));
            assert_eq!(now.new_checkpoint(checkpoint(8, 1)), None, "another command got further");
        }
    }

    #[test]
    fn the_file_accepts_a_lower_f_before_the_change_is_signed() {
        let specs = (1..=4).map(|id| (NodeId(id), MemberSpec::new(String::new(), true)));
        let change = MembershipChange::new(Index(7), specs.collect());
        let lowered = |min_faults| CurrentMembers::checkpoint_before(&change, checkpoint(7, min_faults));
        assert_eq!([0, 1, 2].map(lowered), [None, None, Some(checkpoint(7, 1))]);
    }

    #[test]
    fn a_key_or_an_address_needs_a_step_only_if_it_is_new() {
        let id = NodeId(1);
        let now = members(roles(&[1], &[]), &[1]);
        let file = [(id, (String::new(), None))].into();
        let key = Some(SecretKey::from_seed(Scheme::Ed25519, [1; 32]).public());
        assert_eq!(now.key_change((id, None), &file), Ok(None));
        assert_eq!(now.key_change((id, key), &file).unwrap().unwrap().members[&id].key, key);
        for (address, step) in [("", ChangeStep::Done), ("moved", ChangeStep::Take(now.roles()))] {
            let members = [(id, (Some(address.to_owned()), true))].into();
            assert_eq!(now.next_step(&DesiredMembers { members, ..DesiredMembers::default() }), step);
        }
    }
}
