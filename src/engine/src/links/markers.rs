//! [`Markers`]: what a node knows at its start about its earlier incarnations, and what it leaves for the next one.
//!
//! # Incarnations do not depend on the clock alone
//!
//! The cluster executes no command of a node's incarnation once it has seen a higher one. A new or copied directory
//! knows nothing of the incarnations in between, so it takes the next incarnation from the clock. Since clocks can be
//! wrong, the new incarnation is also above all incarnations that are known elsewhere: from the node's rollback marker
//! at its start, and later from its peers and from the client table. In these two cases, the node starts again.

use consensusctl_core::machine::ClientTable;
use consensusctl_core::{
    CommitHistory, Committed, DataId, DisasterRecovery, Index, NodeId, Protocol, WallTime, probe,
};
use consensusctl_wal::{OwnMarker, PeerMarkers, RollbackMarker};

use crate::EngineConfig;

/// The minimum number of incarnation numbers to skip when a node starts with a clock that is behind. The actual number
/// is random, up to twice this value.
///
/// An incarnation number is normally the node's start time, so that peers can tell which of two processes is newer. If
/// the clock is behind the [highest number that the cluster has seen](PeerMarkers::floor), the node counts up from that
/// number instead. It skips ahead because earlier starts may have used numbers that the cluster never saw.
const UNSEEN_INCARNATIONS: u64 = 30_000;

/// Tracks what a node has committed.
///
/// This information is saved across restarts. If the node's data directory is replaced by an older copy, the
/// information shows whether writes may have been lost.
#[derive(Clone, Debug, Default)]
pub struct Commits {
    history: CommitHistory,
    /// Whether the node has taken part in committing a slot since it started.
    has_decided: bool,
    /// Whether the node has committed a slot as the only voter since it started.
    was_alone: bool,
    /// The incarnation and the index of the last command that the node committed for its own clients: see
    /// [`PeerMarkers::answered`].
    answered: Option<(u64, Index)>,
    /// The index of a write that the cluster has probably lost.
    ///
    /// It is the last client command that this node committed while running on an outdated copy of its data. See
    /// [`PeerMarkers::lost`].
    pub lost: Option<Index>,
}

impl Commits {
    /// Continues the record in `saved`. `history` is that of the recovered replica.
    pub(super) fn resume(saved: &PeerMarkers, history: CommitHistory) -> Self {
        Self { history, answered: saved.answered, lost: saved.lost, ..Self::default() }
    }

    /// Records the commit progress of node `me` when it passes the committed `slots` to its state machine.
    pub fn on_commit<P: DisasterRecovery>(
        &mut self,
        (me, incarnation): (NodeId, u64),
        replica: &P,
        slots: &[Committed],
    ) {
        let is_own = |slot: &&Committed| {
            slot.proposals
                .iter()
                .any(|proposal| (proposal.id.origin, proposal.id.incarnation) == (me, incarnation))
        };
        let history = replica.commit_history();
        let members = replica.configuration();
        let is_alone =
            members.is_voter(me) && members.members().all(|(id, member)| id == me || !member.votes());
        // Under BFT, there is no commit point, and a copy among several voters is one of the tolerated faults.
        self.has_decided |= self.history.latest != history.latest || is_alone;
        self.history = history;
        self.was_alone |= is_alone;
        if self.has_decided {
            self.answered =
                slots.iter().rfind(is_own).map(|slot| (incarnation, slot.index)).or(self.answered);
        }
    }

    /// Returns the contents to save in the `peers` file, by combining this record of the node's commits with `known`.
    ///
    /// `known` is what the node has learned from handshakes with its peers. `incarnation` identifies the current start
    /// of the node.
    pub fn add_to(&self, known: PeerMarkers, incarnation: u64) -> PeerMarkers {
        let committed = self.history.clone();
        let markers = PeerMarkers { committed, answered: self.answered, lost: self.lost, ..known };
        if markers.old_copy.is_none() {
            return markers;
        }
        // Commands of the incarnation that the peer remembers, and of earlier ones, were in the directory when it was
        // copied, or are those of an original that a younger process has displaced. Only a wrong clock gives a copy
        // such a number.
        let ran_on_copy = |run: u64| Some(run) > markers.floor || (run == incarnation && self.was_alone);
        let lost = self.answered.filter(|(run, _)| ran_on_copy(*run)).map(|(_, index)| index);
        PeerMarkers {
            set_aside: self.has_decided || lost.is_some(),
            answered: None,
            lost: lost.or(self.lost),
            ..markers
        }
    }
}

/// The rollback markers that a node finds when it starts.
///
/// A rollback marker records how far a node's durable log had got, so that an older copy of its data can be detected.
#[derive(Clone, Debug, Default)]
pub struct Markers {
    /// The node's own last recorded durable position. It is stored outside the data directory, so that it can reveal a
    /// rollback of that directory.
    pub own: Option<OwnMarker>,
    /// The markers in the file `peers` in the node's data directory.
    pub of_peers: PeerMarkers,
}

impl Markers {
    /// Returns `config` with what the markers record about earlier starts, so that the engine can detect a rollback and
    /// choose a higher incarnation number.
    ///
    /// If the data directory turns out to be an older copy, it gets the id `new_id` or a higher id.
    pub fn inform<P: Protocol>(&self, config: EngineConfig<P>, new_id: DataId) -> EngineConfig<P> {
        let PeerMarkers { old_copy, floor, set_aside, .. } = self.of_peers;
        let unseen = if Some(config.started.0) < floor {
            UNSEEN_INCARNATIONS + config.seed % UNSEEN_INCARNATIONS
        } else {
            0
        };
        let floor = floor.map(|seen| seen.saturating_add(unseen));
        let own = self.own.as_ref().map(|own| own.reached.incarnation);
        let floor = own.max(floor).unwrap_or_default().min(DataId::MAX_INCARNATION);
        probe!("a node starts with a clock that is behind its last incarnation", if config.started.0 < floor);
        // A marker with witnesses is left to `Founding`.
        let binding = self.own.as_ref().filter(|own| own.witnesses.is_none()).map(|own| own.reached);
        EngineConfig {
            create: config.create.map(|id| if id == DataId::BOOTSTRAP { id } else { id.above(floor) }),
            known: RollbackMarker::furthest(binding, &self.of_peers)
                .map(|known| (known, new_id.above(floor))),
            set_aside: old_copy.filter(|_| set_aside),
            committed: self.of_peers.committed.clone(),
            started: config.started.max(WallTime(floor + 1)),
            ..config
        }
    }

    /// Checks whether the client table refuses this node's commands because it has seen a higher incarnation.
    ///
    /// If so, returns the [number](PeerMarkers::floor) that the node must exceed when it restarts.
    ///
    /// Handshakes alone cannot detect this, because all peers that knew the higher incarnation may be gone.
    pub fn superseded(clients: &ClientTable, (me, incarnation): (NodeId, u64)) -> Option<u64> {
        clients.superseding(me, incarnation).filter(|floor| *floor < DataId::MAX_INCARNATION)
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::testing::Toy;
    use consensusctl_core::{CommitPoint, Epoch, EpochStart, Proposal, RequestId};

    use super::*;
    use crate::links::tests::engine_config;

    /// Simulates a node learning that its data directory is an outdated copy. Returns the fields `set_aside` and `lost`
    /// of the `PeerMarkers` that it saves.
    ///
    /// The node is in incarnation 9, and its peer remembers incarnation 5.
    fn exposed(commits: &Commits) -> (bool, Option<Index>) {
        let known =
            PeerMarkers { old_copy: Some(DataId::BOOTSTRAP), floor: Some(5), ..PeerMarkers::default() };
        let written = commits.add_to(known, 9);
        (written.set_aside, written.lost)
    }

    #[test]
    fn only_a_copy_that_has_decided_something_sets_its_log_aside() {
        assert_eq!(exposed(&Commits::default()), (false, None));
        assert_eq!(exposed(&Commits { has_decided: true, ..Commits::default() }), (true, None));
    }

    #[test]
    fn writes_are_lost_if_any_incarnation_of_the_copy_has_committed_them() {
        let lost = |run| exposed(&Commits { answered: Some((run, Index(3))), ..Commits::default() }).1;
        assert_eq!([5, 8, 9].map(lost), [None, Some(Index(3)), Some(Index(3))]);
    }

    #[test]
    fn the_next_incarnation_keeps_what_is_not_reported_yet() {
        let of_peers =
            PeerMarkers { answered: Some((8, Index(4))), lost: Some(Index(3)), ..PeerMarkers::default() };
        let commits = Commits::resume(&of_peers, CommitHistory::default());
        assert_eq!(commits.add_to(PeerMarkers::default(), 9), of_peers);
    }

    fn history() -> CommitHistory {
        let latest = Some(CommitPoint { epoch: Epoch(1), index: Index(2) });
        let start = EpochStart { epoch: Epoch(1), index: Index(1), previous: Epoch(0), request: None };
        CommitHistory { latest, epoch_starts: [start].into() }
    }

    #[test]
    fn a_node_notes_its_own_last_command_once_its_commit_point_changes() {
        let slots = [(3, 9), (4, 8)].map(|(index, incarnation)| {
            let id = RequestId { origin: NodeId(1), incarnation, counter: 1 };
            let proposal = Proposal { id, time: WallTime(0), command: "put".into() };
            Committed::new(Index(index), Epoch(1), vec![proposal])
        });
        for (history, lost) in [(CommitHistory::default(), None), (history(), Some(Index(3)))] {
            let mut commits = Commits::resume(&PeerMarkers::default(), history.clone());
            assert_eq!(commits.add_to(PeerMarkers::default(), 9).committed, history);
            commits.on_commit((NodeId(1), 9), &Toy, &slots);
            assert_eq!(exposed(&commits), (lost.is_some(), lost));
        }
    }

    #[test]
    fn a_copy_with_a_wrong_clock_loses_only_what_it_has_just_committed_alone() {
        for (run, was_alone, lost) in [(4, true, Some(Index(3))), (4, false, None), (3, true, None)] {
            let known = PeerMarkers { old_copy: Some(DataId(1)), floor: Some(5), ..PeerMarkers::default() };
            let commits = Commits { answered: Some((run, Index(3))), was_alone, ..Commits::default() };
            let written = commits.add_to(known, 4);
            assert_eq!((written.lost, written.answered), (lost, None));
        }
    }

    #[test]
    fn an_exposed_copy_starts_above_all_incarnations_that_it_may_have_used() {
        let id = DataId::new(1, 1);
        let of_peers = PeerMarkers {
            old_copy: Some(id),
            floor: Some(50),
            set_aside: true,
            committed: history(),
            ..PeerMarkers::default()
        };
        let markers = Markers { of_peers, ..Markers::default() };
        for (clock, floor) in [(51, 50), (50, 50), (49, 50 + UNSEEN_INCARNATIONS + 7)] {
            let config =
                EngineConfig::<Toy> { create: Some(id), started: WallTime(clock), ..engine_config(()) };
            let config = markers.inform(config, id);
            assert_eq!((config.started, config.create), (WallTime(floor + 1), Some(id.above(floor))));
            assert_eq!(config.known, Some((RollbackMarker::beyond(id), id.above(floor))));
            assert_eq!((config.set_aside, config.committed), (Some(id), history()));
        }
    }

    #[test]
    fn a_node_is_superseded_only_by_a_higher_incarnation_that_it_can_exceed() {
        for (incarnation, floor) in [(5, None), (6, Some(6)), (DataId::MAX_INCARNATION, None)] {
            let mut clients = ClientTable::default();
            clients.record(RequestId { origin: NodeId(1), incarnation, counter: 1 }, || None);
            assert_eq!(Markers::superseded(&clients, (NodeId(1), 5)), floor);
        }
    }
}
