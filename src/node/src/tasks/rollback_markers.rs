//! Keeps a node's [`Markers`] on disk, and ends the node if it must start again.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_coordination::{Commits, HandshakeSetup, Markers};
use consensusctl_core::{DataId, FullProtocol, Lsn, NodeId, StateMachine};
use consensusctl_net::transport::SharedHandshake;
use consensusctl_telemetry::StorageFault;
use consensusctl_wal::{
    GuardedDisk, IncarnationStart, PeerMarkers, RealDisk, RollbackMarker, WalError, restored_from,
};
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::failure::NodeFailure;
use crate::handle::Handle;
use crate::runtime::counters::NodeCounters;
use crate::runtime::quarantine::{Quarantine, storage_fault};

/// How often the node writes its rollback markers, which record how far its log is durable. A restored copy of the data
/// directory is detected only if it is behind the last marker written.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// A message that ends the thread that writes the rollback markers, and says why.
#[derive(Debug)]
pub(crate) enum ToMarkers {
    /// The given peer has shown that this node's data directory or incarnation number is outdated, so the node must
    /// restart.
    Outdated(NodeId),
    /// The cluster knows a higher incarnation number for this node than the one that the node is using.
    ///
    /// An incarnation number identifies one start of a node. The field holds the higher number. The cluster ignores the
    /// node's commands until the node restarts with a number above it.
    Superseded(u64),
    Stop,
}

/// What the node knows to be committed. The core task updates this value, and the thread that writes the rollback
/// markers saves it for the next start.
#[derive(Clone, Debug)]
pub(crate) struct SharedCommits(Arc<Mutex<Commits>>);

impl SharedCommits {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Commits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Periodically checks whether the cluster has seen a [higher incarnation number](Markers::superseded) for this node
/// than its current one.
///
/// If so, sends that number to `markers`, whose receiver shuts the node down.
pub(crate) async fn watch_incarnation<M: StateMachine>(node: Handle<M>, markers: Sender<ToMarkers>) {
    let origin = (node.id(), node.incarnation());
    while let Ok(floor) = node.inspect(move |state| Markers::superseded(&state.clients, origin)).await {
        if let Some(floor) = floor {
            // An error means that the node is stopping already.
            let _ = markers.send(ToMarkers::Superseded(floor));
            return;
        }
        tokio::time::sleep(2 * WRITE_INTERVAL).await;
    }
}

/// The files with the rollback markers of this node and of its peers. A marker records how far a log was durable, to
/// detect a data directory that was replaced by an older copy.
pub(crate) struct MarkerFiles {
    own_file: Option<PathBuf>,
    /// Publishes the storage fault, if any, from the last attempt to write this node's own rollback marker file.
    pub(crate) own_fault: watch::Sender<Option<StorageFault>>,
    disk: GuardedDisk,
    pub(crate) on_disk: Markers,
}

impl MarkerFiles {
    pub(crate) fn read(config: &NodeConfig, disk: GuardedDisk) -> Result<Self, WalError> {
        let read_own = |path: &PathBuf| RollbackMarker::read(&RealDisk, path, disk.owner());
        let own = config.marker.as_ref().map(read_own).transpose()?.flatten();
        // If this file is damaged or has another owner, the directory cannot be opened.
        let of_peers = PeerMarkers::read(&disk, disk.dir()).unwrap_or_default();
        Ok(Self {
            own_file: config.marker.clone(),
            own_fault: watch::Sender::default(),
            disk,
            on_disk: Markers { own, of_peers },
        })
    }

    /// Records on disk that the node has started.
    ///
    /// Returns the shared state for handshakes with peers, and the shared state for tracking commits. `alarm` is
    /// notified if a handshake later shows that the node must restart.
    pub(crate) fn begin<P: FullProtocol>(
        &mut self,
        config: &NodeConfig,
        (run, key_is_spent): (IncarnationStart, bool),
        counters: Arc<NodeCounters>,
        replica: &P,
        options: &P::Options,
        alarm: Sender<ToMarkers>,
    ) -> Result<(Arc<SharedHandshake>, SharedCommits), WalError> {
        let is_bootstrap_member = run.found.data_id == DataId::BOOTSTRAP;
        let setup = HandshakeSetup {
            cluster_id: config.cluster_id,
            key: config.keys.secret().cloned(),
            run,
            key_is_spent,
            first_state: restored_from(&self.disk, self.disk.dir())?
                .or(is_bootstrap_member.then(String::new)),
            instance: rand::random(),
            process_id: std::process::id(),
            address: config.member().map(|member| member.address.clone()).unwrap_or_default(),
            shared_options: P::shared_options(options)
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            witnesses: config
                .members
                .iter()
                .map(|it| it.id)
                .filter(|id| config.is_static && *id != config.id)
                .collect(),
        };
        let (handshake, commits) = self.on_disk.begin(setup, replica.commit_point());
        self.on_disk.of_peers.write(&self.disk, self.disk.dir(), self.disk.owner())?;
        let durable = move || Lsn(counters.durable.load(Ordering::Relaxed));
        let on_outdated = move |witness| {
            // An error means that the node is stopping already.
            let _ = alarm.send(ToMarkers::Outdated(witness));
        };
        let handshake = SharedHandshake::new(handshake, durable, on_outdated);
        Ok((Arc::new(handshake), SharedCommits(Arc::new(Mutex::new(commits)))))
    }

    /// Keeps the rollback marker files up to date until the node stops. These files record how far the log has come.
    ///
    /// A stopping node waits for this method to return, so that a late write cannot overwrite a marker that is written
    /// after the restart.
    pub(crate) fn run(
        mut self,
        handshake: &SharedHandshake,
        incarnation: u64,
        commits: &SharedCommits,
        quarantine: &Quarantine,
        end: &Receiver<ToMarkers>,
    ) -> Result<(), NodeFailure> {
        let has_own_file = self.own_file.is_some();
        let reached_before = self.on_disk.of_peers.reached;
        let position = || handshake.with(|it, _| it.marker());
        let now = || {
            let mut known = handshake.with(|it, _| it.remembered().clone());
            if !has_own_file {
                known.reached = position().or(reached_before);
            }
            commits.lock().add_to(known, incarnation)
        };
        // Records how far the log has come. If that fails, the markers are as old as after a crash.
        let finish = |mut files: Self| {
            let _ = files.write_own(position());
            let _ =
                files.write_peers(PeerMarkers { reached: now().reached, ..files.on_disk.of_peers.clone() });
            Ok(())
        };
        let (failure, last) = loop {
            let own_error = self.write_own(position()).err();
            self.own_fault.send_replace(own_error.as_ref().and_then(storage_fault));
            // After a shortage, the next round tries again.
            if let Err(error) = self.write_peers(now())
                && error.shortage().is_none()
            {
                return quarantine.begin(&error);
            }
            handshake.with(|it, _| it.on_stored(&self.on_disk.of_peers));
            match end.recv_timeout(WRITE_INTERVAL) {
                // A restart would destroy the state in memory.
                _ if quarantine.has_begun() => return finish(self),
                Err(RecvTimeoutError::Timeout) => {}
                Ok(ToMarkers::Stop) | Err(RecvTimeoutError::Disconnected) => return finish(self),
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

    /// Writes this node's rollback marker, which records how far its log is durable, unless the file is up to date.
    ///
    /// A missing or damaged file is replaced. Fails if the file belongs to another node.
    fn write_own(&self, marker: Option<RollbackMarker>) -> Result<(), WalError> {
        let Some((path, marker)) = self.own_file.as_ref().zip(marker) else { return Ok(()) };
        match RollbackMarker::read(&RealDisk, path, self.disk.owner()) {
            Ok(found) if found == Some(marker) => Ok(()),
            Ok(_) | Err(WalError::DamagedMarker { .. }) => marker.write(&RealDisk, path, self.disk.owner()),
            Err(error) => Err(error),
        }
    }

    fn write_peers(&mut self, markers: PeerMarkers) -> Result<(), WalError> {
        if markers != self.on_disk.of_peers {
            markers.write(&self.disk, self.disk.dir(), self.disk.owner())?;
            self.on_disk.of_peers = markers;
        }
        Ok(())
    }
}
