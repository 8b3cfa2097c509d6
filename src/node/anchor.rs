//! Keeps the anchors up to date: the node's own [`Anchor`], and those that it keeps for its peers.
//!
//! # Incarnations do not depend on the clock alone
//!
//! The cluster executes no command of a node's incarnation once it has seen a higher one. A new or copied directory knows nothing
//! of the incarnations in between, so it takes the next one from the clock. Since clocks can be wrong, it is also above all that
//! are known elsewhere: from the node's anchor at its start, and later from its peers and from the replicated store. In these two
//! cases, the node starts again.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::config::NodeConfig;
use super::counters::Counters;
use super::failure::NodeFailure;
use super::handle::Handle;
use crate::consensus::{CommitPoint, DataId, Index, Lsn, NodeId};
use crate::transport::{Greeter, GreeterSetup};
use crate::wal::{Anchor, PeerAnchors, RealDisk, Run, WalError};

/// How often to write the anchors. An older copy is noticed if it lacks records from before the last time.
const INTERVAL: Duration = Duration::from_millis(500);

/// Ends the thread that writes the anchors.
#[derive(Debug)]
pub(super) enum ToAnchors {
    /// This peer has shown that the node must start again. The greeter knows why.
    Outdated(NodeId),
    /// The store knows this incarnation of the node, and executes nothing of the present one.
    Superseded(u64),
    Stop,
}

/// What the core knows about committed slots, for the next run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Commits {
    pub(super) point: Option<CommitPoint>,
    /// The last command of this run's clients that was committed, as long as no other node votes.
    pub(super) alone: Option<Index>,
}

/// [`Commits`], shared by the core and the thread that writes the anchors.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedCommits(Arc<Mutex<Commits>>);

impl SharedCommits {
    pub(super) fn lock(&self) -> MutexGuard<'_, Commits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reports when the store no longer executes the commands of this incarnation. The peers that knew the higher one may all be gone.
pub(super) async fn watch_incarnation(node: Handle, anchors: Sender<ToAnchors>) {
    while let Ok(floor) = node.store().await.map(|store| store.superseding(node.id(), node.incarnation())) {
        if let Some(floor) = floor.filter(|floor| *floor < DataId::MAX_INCARNATION) {
            // An error means that the node is stopping already.
            let _ = anchors.send(ToAnchors::Superseded(floor));
            return;
        }
        tokio::time::sleep(2 * INTERVAL).await;
    }
}

/// The anchors on disk.
pub(super) struct Anchors {
    own_file: Option<PathBuf>,
    data_dir: PathBuf,
    own: Option<Anchor>,
    of_peers: PeerAnchors,
}

impl Anchors {
    pub(super) fn read(config: &NodeConfig) -> Result<Self, WalError> {
        let own = config.anchor.as_ref().map(|path| Anchor::read(&RealDisk, path)).transpose()?.flatten();
        // The peers will say it again, and any problem with the directory shows when it is opened.
        let of_peers = PeerAnchors::read(&RealDisk, &config.data_dir).unwrap_or_else(|error| {
            tracing::warn!("cannot read how far the other nodes were: {error}");
            PeerAnchors::default()
        });
        Ok(Self { own_file: config.anchor.clone(), data_dir: config.data_dir.clone(), own, of_peers })
    }

    /// How far the node was, if this is known from elsewhere than its log.
    pub(super) fn known(&self) -> Option<Anchor> {
        self.of_peers.old_copy.map(Anchor::beyond).or(self.own)
    }

    /// The highest incarnation of the node that is known from elsewhere than its count of starts.
    pub(super) fn floor(&self) -> u64 {
        let own = self.own.map(|anchor| anchor.incarnation);
        own.max(self.of_peers.floor).unwrap_or_default().min(DataId::MAX_INCARNATION)
    }

    /// What the last run knew to be committed.
    pub(super) fn committed(&self) -> Option<CommitPoint> {
        self.of_peers.committed
    }

    /// The last command that the last run has acknowledged although it had an older copy.
    pub(super) fn lost(&self) -> Option<Index> {
        self.of_peers.lost
    }

    /// The greeter for a run, and the channel to the thread. `survives_old_copy` is whether the protocol deals with older copies
    /// by itself.
    pub(super) fn greeter(
        &self,
        config: &NodeConfig,
        (run, key_is_spent): (Run, bool),
        counters: Arc<Counters>,
        survives_old_copy: bool,
    ) -> (Arc<Greeter>, Sender<ToAnchors>, Receiver<ToAnchors>) {
        let (sender, receiver) = mpsc::channel();
        let alarm = sender.clone();
        let on_outdated = move |witness| {
            // An error means that the node is stopping already.
            let _ = alarm.send(ToAnchors::Outdated(witness));
        };
        let setup = GreeterSetup {
            cluster_id: config.cluster_id,
            key: config.keys.secret().cloned(),
            run,
            key_is_spent,
            durable: Box::new(move || Lsn(counters.durable.load(Ordering::Relaxed))),
            address: config.member().map(|member| member.address.clone()).unwrap_or_default(),
            survives_old_copy,
            on_outdated: Box::new(on_outdated),
        };
        (Arc::new(Greeter::new(setup, self.of_peers.of.clone())), sender, receiver)
    }

    /// Writes the anchors until the node ends.
    ///
    /// The node waits for this thread. Otherwise, a late write could replace the anchor of its next run.
    pub(super) fn run(
        mut self,
        greeter: &Greeter,
        commits: &SharedCommits,
        end: &Receiver<ToAnchors>,
    ) -> Result<(), NodeFailure> {
        let now = || PeerAnchors { committed: commits.lock().point, ..greeter.remembered() };
        let mut has_failed = false;
        let (failure, last) = loop {
            let written = self.write_own(greeter.anchor()).and(self.write_peers(now()));
            if let (Err(error), false) = (&written, has_failed) {
                tracing::warn!("cannot write down how far the nodes are: {error}");
            }
            has_failed = written.is_err();
            match end.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(ToAnchors::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(ToAnchors::Superseded(floor)) => {
                    break (NodeFailure::Superseded, PeerAnchors { floor: Some(floor), ..now() });
                }
                Ok(ToAnchors::Outdated(witness)) => match now() {
                    last if last.old_copy.is_none() => break (NodeFailure::Superseded, last),
                    last => {
                        break (
                            NodeFailure::OldCopy(witness),
                            PeerAnchors { lost: commits.lock().alone, ..last },
                        );
                    }
                },
            }
        };
        self.write_peers(last).map_err(|error| NodeFailure::Broken(format!("{failure}; {error}")))?;
        Err(failure)
    }

    fn write_own(&mut self, anchor: Option<Anchor>) -> Result<(), WalError> {
        if let Some((path, anchor)) = self.own_file.as_ref().zip(anchor).filter(|_| self.own != anchor) {
            anchor.write(&RealDisk, path)?;
            self.own = Some(anchor);
        }
        Ok(())
    }

    fn write_peers(&mut self, anchors: PeerAnchors) -> Result<(), WalError> {
        if anchors != self.of_peers {
            anchors.write(&RealDisk, &self.data_dir)?;
            self.of_peers = anchors;
        }
        Ok(())
    }
}
