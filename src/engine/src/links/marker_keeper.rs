//! [`MarkerKeeper`]: what a running node saves in the file `peers` for its next start.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_wal::{Disk, Identity, PeerMarkers, RollbackMarker, WalError};

use super::handshake::Handshake;
use super::markers::Commits;

/// Keeps the file `peers` up to date. The file holds rollback markers, which record how far a node's log was durable.
///
/// Collecting the [current](Self::current) markers is separate from saving them, so that handshakes need not wait for
/// the disk.
pub struct MarkerKeeper {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) owner: Identity,
    pub(super) incarnation: u64,
    /// The node's own marker, as `peers` had it when the node started.
    pub(super) reached_before: Option<RollbackMarker>,
    pub(super) saved: PeerMarkers,
}

impl MarkerKeeper {
    /// How often a node saves its markers. A restored copy of the data directory is detected only if the copy is behind
    /// the last marker that was saved.
    pub const INTERVAL: Duration = Duration::from_millis(500);

    /// Records on disk that the node has started. This must succeed before the node's first handshake.
    pub fn save_start(&self) -> Result<(), WalError> {
        self.saved.write(&*self.disk, &self.dir, &self.owner)
    }

    /// The markers that the file should hold now.
    pub fn current(&self, handshake: &Handshake, commits: &Commits) -> PeerMarkers {
        let mut known = handshake.remembered().clone();
        known.reached = handshake.marker().or(self.reached_before);
        commits.add_to(known, self.incarnation)
    }

    /// Saves the `current` markers in a periodic round, and returns the markers on disk for [`Handshake::on_stored`].
    ///
    /// A shortage, such as a full disk, is left to the next round. Any other error is final.
    pub fn save_round(&mut self, current: PeerMarkers) -> Result<&PeerMarkers, WalError> {
        match self.save(current) {
            Err(error) if error.shortage().is_none() => Err(error),
            _ => Ok(&self.saved),
        }
    }

    /// Saves the `current` markers of a node that must start again. If `floor` is given, the node's next incarnation
    /// will be above that number.
    pub fn save_for_restart(&mut self, current: PeerMarkers, floor: Option<u64>) -> Result<(), WalError> {
        self.save(PeerMarkers { floor: floor.or(current.floor), ..current })
    }

    /// Saves how far the log of a stopping node has come, and nothing else of the `current` markers.
    pub fn save_for_stop(&mut self, current: &PeerMarkers) -> Result<(), WalError> {
        self.save(PeerMarkers { reached: current.reached, ..self.saved.clone() })
    }

    fn save(&mut self, markers: PeerMarkers) -> Result<(), WalError> {
        if markers != self.saved {
            markers.write(&*self.disk, &self.dir, &self.owner)?;
            self.saved = markers;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::NodeId;
    use consensusctl_wal::FaultyDisk;

    use super::*;
    use crate::HandshakeSetup;

    #[test]
    fn each_occasion_saves_its_part_and_only_a_shortage_can_wait() {
        let disk = FaultyDisk::new();
        let dir = PathBuf::from("/data");
        disk.create_dir(&dir).unwrap();
        let on_disk = || PeerMarkers::read(&disk, &dir).map(|it| (it.floor, it.reached.is_some())).unwrap();
        let mut keeper = MarkerKeeper {
            disk: Arc::new(disk.clone()),
            dir: dir.clone(),
            owner: Identity { cluster_id: 7, node: NodeId(1), protocol: "toy".to_owned() },
            incarnation: 9,
            reached_before: None,
            saved: PeerMarkers { floor: Some(3), ..PeerMarkers::default() },
        };
        let handshake = Handshake::new(HandshakeSetup::default(), PeerMarkers::default());
        let current = keeper.current(&handshake, &Commits::default());
        keeper.save_start().unwrap();
        assert_eq!(on_disk(), (Some(3), false));
        keeper.save_for_stop(&current).unwrap();
        assert_eq!(on_disk(), (Some(3), true));
        keeper.save_for_restart(current.clone(), Some(20)).unwrap();
        assert_eq!(on_disk(), (Some(20), true));

        disk.set_capacity(Some(0));
        assert_eq!(keeper.save_round(current.clone()).unwrap().floor, Some(20));
        disk.set_capacity(None);
        disk.fail_next_sync();
        assert!(keeper.save_round(current).is_err());
    }
}
