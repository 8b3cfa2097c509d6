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
    CommitPoint, Committed, DataId, DisasterRecovery, Index, NodeId, Protocol, WallTime, probe,
};
use consensusctl_engine::EngineConfig;
use consensusctl_wal::{PeerMarkers, RollbackMarker};

use super::handshake::{Handshake, HandshakeSetup};

/// The minimum distance between a [floor](PeerMarkers::floor) and the new incarnation of a node whose clock is behind
/// that floor. The maximum is twice as far. Such a node's incarnations then count up by one, and the cluster may not
/// have seen the last ones before its host was lost. While the clock has always been right, an incarnation is the time
/// of the start. The comparison of two processes relies on that.
const UNSEEN_INCARNATIONS: u64 = 30_000;

/// What the core knows about committed slots, for the next incarnation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Commits {
    point: Option<CommitPoint>,
    /// Whether the node has taken part in a decision in this incarnation.
    has_decided: bool,
    /// Whether the node was the only voter in a decision in this incarnation.
    was_alone: bool,
    /// As in [`PeerMarkers::answered`].
    answered: Option<(u64, Index)>,
    /// As in [`PeerMarkers::lost`].
    pub lost: Option<Index>,
}

impl Commits {
    /// Notes that the node `me`, in its current incarnation, hands these slots to its state machine.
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
        let point = replica.commit_point();
        let members = replica.configuration();
        let is_alone =
            members.is_voter(me) && members.members().all(|(id, member)| id == me || !member.votes());
        // Under BFT, there is no commit point, and a copy among several voters is one of the tolerated faults.
        self.has_decided |= std::mem::replace(&mut self.point, point) != point || is_alone;
        self.was_alone |= is_alone;
        if self.has_decided {
            self.answered =
                slots.iter().rfind(is_own).map(|slot| (incarnation, slot.index)).or(self.answered);
        }
    }

    /// The content of the file `peers`, given what the handshake of `incarnation` knows.
    pub fn add_to(self, known: PeerMarkers, incarnation: u64) -> PeerMarkers {
        let markers =
            PeerMarkers { committed: self.point, answered: self.answered, lost: self.lost, ..known };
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
#[derive(Clone, Debug, Default)]
pub struct Markers {
    /// The node's own marker, from outside its data directory.
    pub own: Option<RollbackMarker>,
    /// The markers in the file `peers` in the node's data directory.
    pub of_peers: PeerMarkers,
}

impl Markers {
    /// Adds what the markers say to the settings of a start. The directory gets the id `new_id`, or a higher one, if it
    /// turns out to be an older copy.
    pub fn inform<P: Protocol>(&self, config: EngineConfig<P>, new_id: DataId) -> EngineConfig<P> {
        let PeerMarkers { old_copy, floor, set_aside, committed, .. } = self.of_peers;
        let unseen = if Some(config.started.0) < floor {
            UNSEEN_INCARNATIONS + config.seed % UNSEEN_INCARNATIONS
        } else {
            0
        };
        let floor = floor.map(|seen| seen.saturating_add(unseen));
        let own = self.own.map(|marker| marker.incarnation);
        let floor = own.max(floor).unwrap_or_default().min(DataId::MAX_INCARNATION);
        probe!("a node starts with a clock that is behind its last incarnation", if config.started.0 < floor);
        EngineConfig {
            create: config.create.map(|id| if id == DataId::BOOTSTRAP { id } else { id.above(floor) }),
            known: old_copy
                .map(RollbackMarker::beyond)
                .or(self.own)
                .or(self.of_peers.reached)
                .map(|known| (known, new_id.above(floor))),
            set_aside: old_copy.filter(|_| set_aside),
            committed,
            started: config.started.max(WallTime(floor + 1)),
            ..config
        }
    }

    /// Begins an incarnation whose replica has this commit point. [`of_peers`](Self::of_peers) must be durable before
    /// the handshake is used.
    pub fn begin(&mut self, setup: HandshakeSetup, point: Option<CommitPoint>) -> (Handshake, Commits) {
        self.of_peers.runs.begin(&setup.run);
        let PeerMarkers { answered, lost, .. } = self.of_peers;
        (
            Handshake::new(setup, self.of_peers.clone()),
            Commits { point, answered, lost, ..Commits::default() },
        )
    }

    /// The [floor](PeerMarkers::floor) with which the node must start again, if the cluster no longer executes the
    /// commands of this incarnation. The peers that knew the higher incarnation may all be gone.
    pub fn superseded(clients: &ClientTable, (me, incarnation): (NodeId, u64)) -> Option<u64> {
        clients.superseding(me, incarnation).filter(|floor| *floor < DataId::MAX_INCARNATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What incarnation 9 writes when a peer that remembers incarnation 5 has exposed it.
    fn exposed(commits: Commits) -> (bool, Option<Index>) {
        let known =
            PeerMarkers { old_copy: Some(DataId::BOOTSTRAP), floor: Some(5), ..PeerMarkers::default() };
        let written = commits.add_to(known, 9);
        (written.set_aside, written.lost)
    }

    #[test]
    fn only_a_copy_that_has_decided_something_sets_its_log_aside() {
        assert_eq!(exposed(Commits::default()), (false, None));
        assert_eq!(exposed(Commits { has_decided: true, ..Commits::default() }), (true, None));
    }

    #[test]
    fn writes_are_lost_if_any_incarnation_of_the_copy_has_committed_them() {
        let lost = |run| exposed(Commits { answered: Some((run, Index(3))), ..Commits::default() }).1;
        assert_eq!([5, 8, 9].map(lost), [None, Some(Index(3)), Some(Index(3))]);
    }

    #[test]
    fn the_next_incarnation_keeps_what_is_not_reported_yet() {
        let of_peers =
            PeerMarkers { answered: Some((8, Index(4))), lost: Some(Index(3)), ..PeerMarkers::default() };
        let (_, commits) =
            Markers { own: None, of_peers: of_peers.clone() }.begin(HandshakeSetup::default(), None);
        assert_eq!(commits.add_to(PeerMarkers::default(), 9), of_peers);
    }
}
