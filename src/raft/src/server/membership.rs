//! Membership changes (§6, Diss. §4), always by joint consensus.
//!
//! A server uses the newest configuration in its log, whether or not it is committed. If the entry is replaced, the
//! configuration before it applies again. [`Configuration`] decides what the next step of a change is. This module
//! decides when the leader may take the step: when the previous configuration and an entry of the leader's own term are
//! both committed (erratum to §4.1, 2015).

use std::collections::VecDeque;
use std::sync::Arc;

use consensusctl_core::{
    Configuration, Index, MembershipChange, MembershipError, NodeId, Observed, Proposal, probe,
};

use super::leader::Leading;
use super::progress::Progress;
use super::{Out, Raft, Server, ignore_kind};
use crate::storage::record::{Entry, Payload};

/// The configurations in the log.
#[derive(Debug)]
pub(crate) struct Configurations {
    /// The configurations, in log order; never empty. The first is the one in effect where the log begins: it comes
    /// from a compacted entry, a snapshot, or the initial setup.
    history: VecDeque<Arc<Configuration>>,
}

impl Configurations {
    pub(crate) fn new(first: Configuration) -> Self {
        Self { history: VecDeque::from([Arc::new(first)]) }
    }

    /// The newest configuration, which is the one in effect.
    pub(crate) fn latest(&self) -> &Arc<Configuration> {
        self.history.back().expect("there is always one")
    }

    /// The newest configuration up to `index`.
    pub(crate) fn at(&self, index: Index) -> &Arc<Configuration> {
        let later = self.history.iter().rev().skip_while(|one| one.index > index);
        later.chain(self.history.front()).next().expect("there is always one")
    }

    /// The newest configuration that is known to be committed. A leader appends a configuration only when the previous
    /// configuration is committed. So the second newest is known to be committed even after a restart, when
    /// `commit_index` may be only the snapshot's index.
    pub(crate) fn decided(&self, commit_index: Index) -> &Arc<Configuration> {
        let second_newest = self.history.iter().rev().nth(1).map_or(Index::ZERO, |one| one.index);
        self.at(commit_index.max(second_newest))
    }

    /// The newest configuration up to `index`, and all later configurations.
    fn since(&self, index: Index) -> impl Iterator<Item = &Arc<Configuration>> {
        let first = self.at(index).index;
        self.history.iter().filter(move |one| one.index >= first)
    }

    /// Records the membership configuration in a newly appended log entry. Ignores other kinds of entries.
    pub(crate) fn append(&mut self, entry: &Entry) {
        if let Payload::Configuration(configuration, _) = &entry.payload {
            self.push(Arc::clone(configuration));
        }
    }

    /// Notes the next configuration in the log.
    pub(crate) fn push(&mut self, configuration: Arc<Configuration>) {
        self.history.push_back(configuration);
    }

    /// Forgets the configurations from `index` on, because their entries were removed.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        while self.history.len() > 1 && self.latest().index >= index {
            probe!("a configuration is truncated");
            self.history.pop_back();
        }
    }

    /// Forgets the configurations that are no longer needed now that the log begins after `base`.
    pub(crate) fn compact_to(&mut self, base: Index) {
        while self.history.get(1).is_some_and(|second| second.index <= base) {
            self.history.pop_front();
        }
    }

    /// Adopts the configuration of a snapshot that was installed at `index`. Configurations after `index` stay.
    pub(crate) fn install(&mut self, configuration: &Configuration, index: Index) {
        self.history.retain(|later| later.index > index);
        self.history.push_front(Arc::new(configuration.clone()));
    }
}

impl Server {
    /// The configuration in effect: the newest in the log, whether or not it is committed.
    pub(crate) fn configuration(&self) -> &Configuration {
        self.configurations.latest()
    }

    /// Whether the id of this server's data directory is listed in the last committed configuration or a later one.
    ///
    /// Otherwise, the server may have forgotten votes and acknowledgements, so it must not vote.
    pub(crate) fn is_trusted(&self) -> bool {
        self.configurations.since(self.commit_index).any(|one| one.trusts(self.id, self.data))
    }

    /// Whether this server may still be needed as a leader. That includes a server that removes itself: until the
    /// removal is committed, it may be the only server whose log is up to date (Diss. §4.2.2).
    pub(crate) fn may_lead(&self) -> bool {
        let votes = |one: &Arc<Configuration>| one.is_voter(self.id) && one.trusts(self.id, self.data);
        self.configurations.since(self.commit_index).any(votes)
    }

    /// Whether this server counts towards quorums.
    pub(crate) fn is_voter(&self) -> bool {
        self.configuration().is_voter(self.id) && self.configuration().trusts(self.id, self.data)
    }

    /// Whether a follower counts towards quorums: the id of its data directory must match the configuration.
    ///
    /// Also `true` if it has not responded in this term, which is safe because it has acknowledged nothing.
    pub(crate) fn counts(&self, id: NodeId, peer: &Progress) -> bool {
        peer.data.is_none_or(|data| self.configuration().trusts(id, data))
    }

    /// The index of the newest committed configuration, if that configuration shows that server `id` was removed.
    pub(crate) fn has_removed(&self, id: NodeId) -> Option<Index> {
        let committed = self.configurations.at(self.commit_index);
        let removed = committed.index > Index::ZERO && committed.index <= self.commit_index;
        (removed && committed.get(id).is_none()).then_some(committed.index)
    }
}

impl Leading<'_> {
    /// Validates a membership change, and returns the first configuration on the way to the requested members.
    pub(crate) fn plan_change(&self, change: &MembershipChange) -> Result<Configuration, MembershipError> {
        if self.server.commit_index < self.leader.term_start {
            probe!("a new leader refuses a membership change");
            return Err(MembershipError::NewLeader);
        }
        let now = self.server.configuration();
        if now.index > self.server.commit_index {
            return Err(MembershipError::InProgress);
        }
        let planned = now.towards(change)?;
        // New members are waited for, but those who vote already are needed at once.
        if !planned.will_have_quorum(|id| !now.is_voter(id) || self.responds(id)) {
            probe!("a membership change is refused for lack of a quorum");
            return Err(MembershipError::NoQuorum);
        }
        Ok(planned.next(|id| self.observe(id)).unwrap_or(planned))
    }

    /// Takes the next step of a membership change, if a step is left and may be taken now.
    pub(crate) fn advance_configuration(&mut self, out: &mut Out) {
        let server = &*self.server;
        let now = server.configuration();
        let is_committed = server.commit_index >= self.leader.term_start && now.index <= server.commit_index;
        if !is_committed || self.leader.transfer.is_some() {
            return;
        }
        if let Some(next) = now.next(|id| self.observe(id)) {
            // Without a quorum of the incoming voters, nothing could be committed any longer.
            if next.is_joint() && !next.has_quorum(|id| self.responds(id)) {
                return;
            }
            self.append_configuration(next, None, out);
            self.broadcast_append_entries(out);
        } else if !server.is_voter() {
            // Diss. §4.2.2: a leader that has removed itself manages the cluster until this is committed.
            probe!("a leader has removed itself");
            self.hand_over_leadership("transfers leadership because it was removed", out);
        }
    }

    /// Whether server `id` has responded recently, from the data directory that the configuration lists for it. Always
    /// `true` for the leader itself.
    ///
    /// A server that has not responded in this term does not count, because it may have lost its data and could then
    /// not help to form a quorum.
    fn responds(&self, id: NodeId) -> bool {
        let trusted = |data| self.server.configuration().trusts(id, data);
        let responds = |peer: &Progress| self.server.is_active(peer) && peer.data.is_some_and(trusted);
        id == self.server.id || self.leader.peers.get(&id).is_some_and(responds)
    }

    /// What a membership change needs to know about server `id`: the id of its data directory, and whether it has
    /// caught up.
    fn observe(&self, id: NodeId) -> Observed {
        if id == self.server.id {
            return Observed { data: Some(self.server.data), caught_up: true };
        }
        let Some(peer) = self.leader.peers.get(&id) else { return Observed::default() };
        // It must have the entry that names its directory, or it would refuse its vote to the next candidate.
        let caught_up = peer.catch_up.done && peer.match_index >= self.server.configuration().index;
        Observed { data: peer.data, caught_up }
    }

    /// Appends a configuration, with the operator's request if it is the first step of a change.
    pub(crate) fn append_configuration(
        &mut self,
        mut next: Configuration,
        proposal: Option<Proposal>,
        out: &mut Out,
    ) {
        let index = self.server.log.last_index().next();
        next.index = index;
        let now = self.server.configuration();
        assert!(
            now.index <= self.server.commit_index,
            "invariant 9: one configuration is committed before the next"
        );
        assert!(
            now.overlaps(&next),
            "invariant 9: quorums of neighbouring configurations have a member in common"
        );
        probe!(Trigger, "a leader appends a configuration");
        self.append_entry(Payload::Configuration(Arc::new(next), proposal), out);
        let server = &*self.server;
        let peers = &mut self.leader.peers;
        for id in server.configuration().ids().filter(|id| *id != server.id) {
            peers.entry(id).or_insert_with(|| Progress::new(server.log.last_index().prev(), server.now));
        }
    }

    /// Stops sending entries to removed members, once their removal is committed and they have been told.
    pub(crate) fn forget_removed_peers(&mut self) {
        let configuration = self.server.configurations.latest();
        if configuration.index <= self.server.commit_index {
            self.leader.peers.retain(|id, _| configuration.get(*id).is_some());
        }
    }

    /// Measures how far the new members have caught up.
    pub(crate) fn advance_rounds(&mut self) {
        let server = &*self.server;
        let patience = self.server.options.election_timeout_min();
        for (id, peer) in self.leader.peers.iter_mut() {
            if !server.configuration().is_voter(*id) {
                peer.catch_up.advance(peer.match_index, server.log.last_index(), server.now, patience);
            }
        }
    }
}

impl Raft {
    /// Handles another server's report that this server was removed at `index`.
    pub(crate) fn on_removed(&mut self, from: NodeId, index: Index, out: &mut Out) {
        let server = &mut self.server;
        if index > server.configuration().index && server.election.removed.is_none() {
            probe!("a candidate learns that it was removed");
            server.election.removed = Some(index);
            server.note("this server was removed from the cluster", out);
        } else {
            ignore_kind(out, from, "RequestVoteResponse", "it is older than this server's configuration");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_with_a_successor_is_decided() {
        let at = |index| {
            let mut configuration = Configuration::default();
            configuration.index = Index(index);
            Arc::new(configuration)
        };
        let configurations = Configurations { history: [0, 4, 7].map(at).into() };
        assert_eq!(configurations.decided(Index::ZERO).index, Index(4));
        assert_eq!(configurations.decided(Index(7)).index, Index(7));
    }
}
