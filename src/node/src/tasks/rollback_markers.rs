//! Keeps a node's [`Markers`] on disk, and ends the node if it must start again.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_core::{Lsn, NodeId, StateMachine};
use consensusctl_engine::{Commits, Handshake, Launch, MarkerKeeper, Markers};
use consensusctl_net::transport::SharedHandshake;
use consensusctl_telemetry::StorageFault;
use consensusctl_wal::{Identity, OwnMarker, RealDisk, WalError};
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::failure::NodeFailure;
use crate::handle::Handle;
use crate::runtime::counters::NodeCounters;
use crate::runtime::quarantine::{Quarantine, storage_fault};

/// How often a sole voter looks whether it may run its protocol.
const FOUNDING_POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    pub(crate) fn new(commits: Commits) -> Self {
        Self(Arc::new(Mutex::new(commits)))
    }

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
        tokio::time::sleep(2 * MarkerKeeper::INTERVAL).await;
    }
}

/// Waits until the node [may run](consensusctl_engine::Founding::may_run) its protocol.
pub(crate) async fn await_founding(handshake: Arc<SharedHandshake>, marker: Option<PathBuf>) {
    let founding = handshake.with(|it, _| it.founding().clone());
    if founding.is_asking() {
        tracing::info!("founds a cluster once its peers have shown that none exists");
    } else if let Some((reason, marker)) = founding.wait_reason().zip(marker) {
        let marker = marker.display();
        tracing::warn!(
            "{reason}. To go on without them and give up later writes, stop the node and remove {marker}"
        );
    } else if founding.is_older_copy() {
        tracing::warn!(
            "goes on with an older copy of its data, and has no peer that could have the later writes"
        );
    }
    while !handshake.with(|it, _| it.founding().may_run()) {
        tokio::time::sleep(FOUNDING_POLL_INTERVAL).await;
    }
}

/// Prepares `handshake` for use by the node's links. `alarm` is notified if a handshake shows that the node must restart.
pub(crate) fn share_handshake(
    handshake: Handshake,
    counters: Arc<NodeCounters>,
    quarantine: Arc<Quarantine>,
    alarm: Sender<ToMarkers>,
) -> Arc<SharedHandshake> {
    let progress = move || {
        let has_leader = counters.has_leader.load(Ordering::Relaxed) && !quarantine.has_begun();
        (Lsn(counters.durable.load(Ordering::Relaxed)), has_leader)
    };
    let on_outdated = move |witness| {
        // An error means that the node is stopping already.
        let _ = alarm.send(ToMarkers::Outdated(witness));
    };
    Arc::new(SharedHandshake::new(handshake, progress, on_outdated))
}

/// The file outside the data directory that holds this node's rollback marker. A marker records how far a log was
/// durable, to detect a data directory that was replaced by an older copy.
pub(crate) struct OwnMarkerFile {
    /// Where the file is; `None` if the node has no such file.
    path: Option<PathBuf>,
    owner: Identity,
    names_witnesses: bool,
    /// Publishes the storage fault, if any, from the last attempt to write the file.
    pub(crate) fault: watch::Sender<Option<StorageFault>>,
}

impl OwnMarkerFile {
    pub(crate) fn new(config: &NodeConfig, owner: Identity) -> Self {
        let path = config.marker.clone();
        if path.is_none() && config.launch != Launch::Supervised {
            tracing::warn!(
                "has no rollback marker, so only its peers can notice that it has lost data: set XDG_STATE_HOME to a \
                 directory that it can write to"
            );
        }
        Self { path, owner, names_witnesses: config.allows_joint_restore, fault: watch::Sender::default() }
    }

    pub(crate) fn read(&self) -> Result<Option<OwnMarker>, WalError> {
        self.path.as_ref().map_or(Ok(None), |path| OwnMarker::read(&RealDisk, path, &self.owner))
    }

    /// What the file should hold now.
    fn current(&self, handshake: &Handshake) -> Option<OwnMarker> {
        let witnesses = self.names_witnesses.then(|| handshake.witnesses());
        Some(OwnMarker { reached: handshake.marker()?, witnesses })
    }

    /// Writes the marker, unless the file is up to date.
    ///
    /// A missing or damaged file is replaced. Fails if the file belongs to another node.
    fn write(&self, marker: Option<OwnMarker>) -> Result<(), WalError> {
        let Some((path, marker)) = self.path.as_ref().zip(marker) else { return Ok(()) };
        match self.read() {
            Ok(Some(found)) if found == marker => Ok(()),
            Ok(_) | Err(WalError::DamagedMarker { .. }) => marker.write(&RealDisk, path, &self.owner),
            Err(error) => Err(error),
        }
    }
}

/// Keeps the files with the rollback markers up to date until the node stops.
///
/// A stopping node waits for this function to return, so that a late write cannot overwrite a marker that is written
/// after the restart.
pub(crate) fn run_markers(
    mut keeper: MarkerKeeper,
    own_file: &OwnMarkerFile,
    handshake: &SharedHandshake,
    commits: &SharedCommits,
    quarantine: &Quarantine,
    end: &Receiver<ToMarkers>,
) -> Result<(), NodeFailure> {
    let write_own = || own_file.write(handshake.with(|it, _| own_file.current(it)));
    let current = |keeper: &MarkerKeeper| handshake.with(|it, _| keeper.current(it, &commits.lock()));
    let reason = loop {
        // In this order, a peer whose link opens in this round is among the witnesses, if the file can be written.
        let markers = current(&keeper);
        own_file.fault.send_replace(write_own().err().as_ref().and_then(storage_fault));
        match keeper.save_round(markers) {
            Ok(saved) => handshake.with(|it, _| it.on_stored(saved)),
            Err(error) => return quarantine.begin(&error),
        }
        match end.recv_timeout(MarkerKeeper::INTERVAL) {
            // A restart would destroy the state in memory.
            _ if quarantine.has_begun() => break ToMarkers::Stop,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break ToMarkers::Stop,
            Ok(reason) => break reason,
        }
    };
    if let Some(objection) = handshake.with(|it, _| it.founding().objection().cloned()) {
        return Err(NodeFailure::ClusterExists(objection));
    }
    let last = current(&keeper);
    let (failure, floor) = match reason {
        ToMarkers::Stop => {
            // If these writes fail, the markers are as old as after a crash.
            let _ = write_own();
            let _ = keeper.save_for_stop(&last);
            return Ok(());
        }
        ToMarkers::Superseded(floor) => (NodeFailure::Superseded, Some(floor)),
        ToMarkers::Outdated(witness) if last.old_copy.is_some() => (NodeFailure::OldCopy(witness), None),
        ToMarkers::Outdated(_) => (NodeFailure::Superseded, None),
    };
    keeper
        .save_for_restart(last, floor)
        .map_err(|error| NodeFailure::Broken(format!("{failure}; {error}")))?;
    Err(failure)
}
