//! Maintains the node's own [`RollbackMarker`], and those that it keeps for its peers.
//!
//! # Incarnations do not depend on the clock alone
//!
//! The cluster executes no command of a node's incarnation once it has seen a higher one. A new or copied directory
//! knows nothing of the incarnations in between, so it takes the next one from the clock. Since clocks can be wrong, it
//! is also above all that are known elsewhere: from the node's rollback marker at its start, and later from its peers
//! and from the client table. In these two cases, the node starts again.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_core::{CommitPoint, Configuration, DataId, Index, Lsn, NodeId, StateMachine};
use consensusctl_net::transport::{Handshake, HandshakeSetup};
use consensusctl_wal::{PeerMarkers, RealDisk, RollbackMarker, Run, WalError, restored_from};

use crate::config::NodeConfig;
use crate::failure::NodeFailure;
use crate::handle::Handle;
use crate::runtime::counters::Counters;

/// How often to write the rollback markers. An older copy is noticed if it lacks records from before the last time.
const INTERVAL: Duration = Duration::from_millis(500);

/// Ends the thread that writes the rollback markers.
#[derive(Debug)]
pub(crate) enum ToMarkers {
    /// This peer has shown that the node must start again. The handshake knows why.
    Outdated(NodeId),
    /// The client table has this incarnation of the node, so no command of the current one is executed.
    Superseded(u64),
    Stop,
}

/// What the core knows about committed slots, for the next incarnation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Commits {
    pub(crate) point: Option<CommitPoint>,
    /// Whether the node has taken part in a decision in this incarnation, and whether it was the only voter in one.
    pub(crate) has_decided: bool,
    pub(crate) was_alone: bool,
    /// As in [`PeerMarkers::answered`].
    pub(crate) answered: Option<(u64, Index)>,
    /// As in [`PeerMarkers::lost`].
    pub(crate) lost: Option<Index>,
}

impl Commits {
    /// The content of the file `peers`, given what the handshake of `incarnation` knows.
    fn add_to(self, known: PeerMarkers, incarnation: u64) -> PeerMarkers {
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

/// Whether a node can decide without any other.
pub(crate) fn is_only_voter(me: NodeId, configuration: &Configuration) -> bool {
    configuration.is_voter(me) && configuration.members().all(|(id, member)| id == me || !member.votes())
}

/// [`Commits`], shared by the core and the thread that writes the rollback markers.
#[derive(Clone, Debug)]
pub(crate) struct SharedCommits(Arc<Mutex<Commits>>);

impl SharedCommits {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Commits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reports when the cluster no longer executes the commands of this incarnation. The peers that knew the higher one may
/// all be gone.
pub(crate) async fn watch_incarnation<M: StateMachine>(node: Handle<M>, markers: Sender<ToMarkers>) {
    let (id, incarnation) = (node.id(), node.incarnation());
    while let Ok(floor) = node.inspect(move |state| state.clients.superseding(id, incarnation)).await {
        if let Some(floor) = floor.filter(|floor| *floor < DataId::MAX_INCARNATION) {
            // An error means that the node is stopping already.
            let _ = markers.send(ToMarkers::Superseded(floor));
            return;
        }
        tokio::time::sleep(2 * INTERVAL).await;
    }
}

/// The rollback markers on disk.
pub(crate) struct MarkerFiles {
    own_file: Option<PathBuf>,
    data_dir: PathBuf,
    own: Option<RollbackMarker>,
    of_peers: PeerMarkers,
}

impl MarkerFiles {
    pub(crate) fn read(config: &NodeConfig) -> Result<Self, WalError> {
        let own =
            config.marker.as_ref().map(|path| RollbackMarker::read(&RealDisk, path)).transpose()?.flatten();
        // The peers will say it again, and any problem with the directory shows when it is opened.
        let of_peers = PeerMarkers::read(&RealDisk, &config.data_dir).unwrap_or_else(|error| {
            tracing::warn!("cannot read the peers' rollback markers: {error}");
            PeerMarkers::default()
        });
        Ok(Self { own_file: config.marker.clone(), data_dir: config.data_dir.clone(), own, of_peers })
    }

    /// The node's last durable position, if it is known outside its log.
    pub(crate) fn known(&self) -> Option<RollbackMarker> {
        self.of_peers.old_copy.map(RollbackMarker::beyond).or(self.own)
    }

    /// The highest incarnation of the node that is known outside its data directory's counter.
    pub(crate) fn floor(&self) -> u64 {
        let own = self.own.map(|marker| marker.incarnation);
        own.max(self.of_peers.floor).unwrap_or_default().min(DataId::MAX_INCARNATION)
    }

    /// What the last incarnation knew to be committed.
    pub(crate) fn committed(&self) -> Option<CommitPoint> {
        self.of_peers.committed
    }

    /// The id of the directory, if it is an older copy that may have decided differently from the others.
    pub(crate) fn set_aside(&self) -> Option<DataId> {
        self.of_peers.old_copy.filter(|_| self.of_peers.set_aside)
    }

    /// What an incarnation starts with.
    pub(crate) fn commits(&self, point: Option<CommitPoint>) -> SharedCommits {
        let PeerMarkers { answered, lost, .. } = self.of_peers;
        SharedCommits(Arc::new(Mutex::new(Commits { point, answered, lost, ..Commits::default() })))
    }

    /// Records that an incarnation begins. Returns its handshake, which tells the thread through `alarm` if the node
    /// must restart. `survives_old_copy` is whether the protocol deals with older copies by itself.
    pub(crate) fn begin(
        &mut self,
        config: &NodeConfig,
        (run, key_is_spent): (Run, bool),
        counters: Arc<Counters>,
        survives_old_copy: bool,
        alarm: Sender<ToMarkers>,
    ) -> Result<Arc<Handshake>, WalError> {
        self.of_peers.runs.begin(&run);
        self.of_peers.write(&RealDisk, &self.data_dir)?;
        let is_bootstrap_member = run.found.data_id == DataId::BOOTSTRAP;
        let on_outdated = move |witness| {
            // An error means that the node is stopping already.
            let _ = alarm.send(ToMarkers::Outdated(witness));
        };
        let setup = HandshakeSetup {
            cluster_id: config.cluster_id,
            key: config.keys.secret().cloned(),
            run,
            key_is_spent,
            first_state: restored_from(&RealDisk, &self.data_dir)?.or(is_bootstrap_member.then(String::new)),
            durable: Box::new(move || Lsn(counters.durable.load(Ordering::Relaxed))),
            address: config.member().map(|member| member.address.clone()).unwrap_or_default(),
            survives_old_copy,
            on_outdated: Box::new(on_outdated),
        };
        Ok(Arc::new(Handshake::new(setup, self.of_peers.clone())))
    }

    /// Writes the rollback markers until the node ends.
    ///
    /// The node waits for this thread. Otherwise, a late write could replace its next incarnation's marker.
    pub(crate) fn run(
        mut self,
        handshake: &Handshake,
        incarnation: u64,
        commits: &SharedCommits,
        end: &Receiver<ToMarkers>,
    ) -> Result<(), NodeFailure> {
        let now = || {
            let known = handshake.remembered();
            commits.lock().add_to(known, incarnation)
        };
        let mut has_failed = false;
        let (failure, last) = loop {
            let written = self.write_own(handshake.marker()).and(self.write_peers(now()));
            if let (Err(error), false) = (&written, has_failed) {
                tracing::warn!("cannot write the rollback markers: {error}");
            }
            has_failed = written.is_err();
            match end.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(ToMarkers::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(ToMarkers::Superseded(floor)) => {
                    break (NodeFailure::Superseded, PeerMarkers { floor: Some(floor), ..now() });
                }
                Ok(ToMarkers::Outdated(witness)) => match now() {
                    last if last.old_copy.is_none() => break (NodeFailure::Superseded, last),
                    last => break (NodeFailure::OldCopy(witness), last),
                },
            }
        };
        self.write_peers(last).map_err(|error| NodeFailure::Broken(format!("{failure}; {error}")))?;
        Err(failure)
    }

    fn write_own(&mut self, marker: Option<RollbackMarker>) -> Result<(), WalError> {
        if let Some((path, marker)) = self.own_file.as_ref().zip(marker).filter(|_| self.own != marker) {
            marker.write(&RealDisk, path)?;
            self.own = Some(marker);
        }
        Ok(())
    }

    fn write_peers(&mut self, markers: PeerMarkers) -> Result<(), WalError> {
        if markers != self.of_peers {
            markers.write(&RealDisk, &self.data_dir)?;
            self.of_peers = markers;
        }
        Ok(())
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
        let markers = MarkerFiles { own_file: None, data_dir: PathBuf::new(), own: None, of_peers };
        let commits = *markers.commits(None).lock();
        assert_eq!(commits.add_to(PeerMarkers::default(), 9), markers.of_peers);
    }
}
