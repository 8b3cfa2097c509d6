//! Keeps the anchors up to date: the node's own [`Anchor`], and those that it keeps for its peers.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use super::config::NodeConfig;
use super::counters::Counters;
use super::failure::NodeFailure;
use crate::consensus::{Lsn, NodeId};
use crate::transport::{Greeter, GreeterSetup};
use crate::wal::{Anchor, PeerAnchors, RealDisk, Run, WalError};

/// How often to write the anchors. An older copy is noticed if it lacks records from before the last time.
const INTERVAL: Duration = Duration::from_millis(500);

/// Ends the thread that writes the anchors.
#[derive(Debug)]
pub(super) enum ToAnchors {
    /// This peer has shown that the data directory is an older copy.
    OldCopy(NodeId),
    Stop,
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
        let beyond = |data_id| Anchor { data_id, incarnation: u64::MAX, last_lsn: Lsn::ZERO };
        self.of_peers.old_copy.map(beyond).or(self.own)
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
        let on_old_copy = move |witness| {
            // An error means that the node is stopping already.
            let _ = alarm.send(ToAnchors::OldCopy(witness));
        };
        let setup = GreeterSetup {
            cluster_id: config.cluster_id,
            key: config.keys.secret().cloned(),
            run,
            key_is_spent,
            durable: Box::new(move || Lsn(counters.durable.load(Ordering::Relaxed))),
            on_old_copy: if survives_old_copy { None } else { Some(Box::new(on_old_copy)) },
        };
        (Arc::new(Greeter::new(setup, self.of_peers.of.clone())), sender, receiver)
    }

    /// Writes the anchors until the node ends.
    ///
    /// The node waits for this thread. Otherwise, a late write could replace the anchor of its next run.
    pub(super) fn run(mut self, greeter: &Greeter, end: &Receiver<ToAnchors>) -> Result<(), NodeFailure> {
        let mut has_failed = false;
        loop {
            let written = self.write_own(greeter.anchor()).and(self.write_peers(greeter.remembered()));
            if let (Err(error), false) = (&written, has_failed) {
                tracing::warn!("cannot write down how far the nodes are: {error}");
            }
            has_failed = written.is_err();
            match end.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(ToAnchors::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(ToAnchors::OldCopy(witness)) => {
                    let failure = NodeFailure::OldCopy(witness);
                    self.write_peers(greeter.remembered())
                        .map_err(|error| NodeFailure::Broken(format!("{failure}; {error}")))?;
                    return Err(failure);
                }
            }
        }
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
