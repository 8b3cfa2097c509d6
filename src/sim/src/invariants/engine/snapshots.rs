//! [`SnapshotShadow`]: what the snapshot store owes for its queue of work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use consensusctl_core::machine::Snapshot;
use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Index, Install, InstallProgress, NodeId, PieceRequest, SnapshotMeta, SnapshotPiece};
use consensusctl_engine::{SnapshotResult, SnapshotWork};
use consensusctl_wal::FaultyDisk;

use super::files::{self, SnapshotFile};

/// The model of one node's snapshot store.
#[derive(Debug, Default)]
pub(crate) struct SnapshotShadow {
    newest: SnapshotFile,
    /// The states that the store has in memory once its queue is empty.
    kept: BTreeMap<Index, Arc<dyn Snapshot>>,
    /// The index of the last state that the store was asked to save.
    to_save: Index,
    /// The number of the node's own snapshots that were saved.
    saves: u64,
    /// The unanswered requests for pieces, each with the state in memory that must serve the request.
    requests: VecDeque<(PieceRequest, Option<Arc<dyn Snapshot>>)>,
    /// The snapshot that each peer has last read from disk, and the value of `saves` at that time.
    readers: BTreeMap<NodeId, (Index, u64)>,
    incoming: VecDeque<IncomingWork>,
    /// The snapshot that is being received, and the number of its next piece.
    receiving: Option<(SnapshotMeta, u32)>,
    /// The index of the incoming snapshot that was compared, and the index of the node's own state if that is certain.
    compared: Option<(Index, Option<Index>)>,
    /// The index and the size of a state that has halved, while that report may still be queued.
    shrinking: Option<(Index, usize)>,
    /// The index and the size of the last state that the store knows to have halved.
    shrunk: (Index, usize),
}

/// Queued work that concerns an incoming snapshot.
#[derive(Debug)]
enum IncomingWork {
    Piece(Box<Install>),
    Compare { own: Index },
    Abandon,
}

/// The store's answer to [`IncomingWork`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Receipt {
    Stored { index: Index, next: u32 },
    Shared { index: Index },
    Received { index: Index, repair: bool },
}

impl SnapshotShadow {
    pub(crate) fn new(newest: SnapshotFile) -> Self {
        Self { newest, ..Self::default() }
    }

    /// The newest durable snapshot.
    pub(crate) fn newest(&self) -> SnapshotFile {
        self.newest
    }

    /// The size in bytes to which the log's length must be proportional: the size of the newest snapshot's file, or the
    /// size of a later state that has halved.
    pub(crate) fn size(&self) -> usize {
        let (index, bytes) = self.shrunk;
        if index > self.newest.index { bytes.min(self.newest.bytes) } else { self.newest.bytes }
    }

    /// The index of the node's own state with which the incoming snapshot was compared.
    pub(crate) fn compared_state(&self) -> Option<Index> {
        self.compared?.1
    }

    /// Notes work that joins the store's queue.
    pub(crate) fn on_work(&mut self, work: &SnapshotWork) {
        match work {
            SnapshotWork::Keep(kept) => {
                self.kept.insert(kept.snapshot.index(), Arc::clone(&kept.snapshot));
            }
            SnapshotWork::Save(index) if self.kept.contains_key(index) => self.to_save = *index,
            SnapshotWork::Release(release) => {
                self.kept.retain(|index, _| *index >= release.below || release.except.contains(index));
            }
            SnapshotWork::Discard => self.kept.clear(),
            SnapshotWork::Read(request) => {
                self.requests.push_back((request.clone(), self.kept.get(&request.index).cloned()));
            }
            SnapshotWork::Receive(install) if install.piece.data.is_some() => {
                self.incoming.push_back(IncomingWork::Piece(Box::new(install.clone())));
            }
            SnapshotWork::Compare(own) => self.incoming.push_back(IncomingWork::Compare { own: own.index() }),
            SnapshotWork::Abandon => self.incoming.push_back(IncomingWork::Abandon),
            SnapshotWork::Shrunk(index, size) => self.shrinking = Some((*index, size.0)),
            SnapshotWork::Save(_) | SnapshotWork::Receive(_) => {}
        }
    }

    /// Checks a result of the store. `is_full` is whether the disk lacks space or file descriptors.
    pub(crate) fn on_result<M>(
        &mut self,
        result: &SnapshotResult<M>,
        disk: &FaultyDisk,
        is_full: bool,
    ) -> CheckResult {
        match result {
            SnapshotResult::Saved(meta) => {
                self.saves += 1;
                self.check_durable(meta.index, disk)
            }
            SnapshotResult::Received { meta, repair, .. } => {
                self.check_receipt(Some(Receipt::Received { index: meta.index, repair: *repair }))?;
                self.compared = None;
                self.check_durable(meta.index, disk)
            }
            SnapshotResult::Piece(piece) => self.check_piece(piece, is_full),
            SnapshotResult::Progress(InstallProgress::Stored { index, next }) => {
                self.check_receipt(Some(Receipt::Stored { index: *index, next: *next }))
            }
            SnapshotResult::Progress(InstallProgress::Shared { index, .. }) => {
                self.check_receipt(Some(Receipt::Shared { index: *index }))
            }
            SnapshotResult::Progress(InstallProgress::Failed { .. }) => {
                // The compared state is gone only if the last piece itself was accepted.
                if let Some(Receipt::Received { index, .. }) = self.next_receipt() {
                    self.compared = Some((index, None));
                }
                self.receiving = None;
                Ok(())
            }
            SnapshotResult::Full => {
                self.readers.clear();
                Ok(())
            }
            SnapshotResult::Shrunk | SnapshotResult::Progress(InstallProgress::Done(_)) => Ok(()),
        }
    }

    /// Checks that a store which goes to sleep owes nothing. `kept` is the number of states in the store's memory.
    /// `will_retry` is whether a timer will wake the store to try a full disk again.
    pub(crate) fn on_idle(&mut self, kept: usize, will_retry: bool) -> CheckResult {
        self.shrunk = self.shrinking.take().unwrap_or(self.shrunk);
        if let Some((request, _)) = self.requests.front() {
            return Err(Violation::new("pieces-are-served", format!("never answers {request:?}")));
        }
        if self.to_save > self.newest.index && !will_retry {
            let detail = format!("never saves its state at index {}", self.to_save);
            return Err(Violation::new("snapshots-are-saved", detail).at(self.to_save));
        }
        if kept != self.kept.len() {
            let detail = format!("keeps {kept} states in memory, but its protocol needs {}", self.kept.len());
            return Err(Violation::new("states-are-released", detail));
        }
        self.check_receipt(None)
    }

    fn check_durable(&mut self, index: Index, disk: &FaultyDisk) -> CheckResult {
        self.newest = files::newest_snapshot(disk);
        if self.newest.index == index {
            return Ok(());
        }
        let detail = format!(
            "reports snapshot {index} as durable, but a crash would leave snapshot {}",
            self.newest.index
        );
        Err(Violation::new("durable-means-on-disk", detail).at(index))
    }

    /// Checks a piece for a peer. The content is compared only if the piece omits parts of a state in memory. Other
    /// wrong content shows when the peer's state is checked.
    fn check_piece(&mut self, piece: &SnapshotPiece, is_full: bool) -> CheckResult {
        let SnapshotPiece { peer, meta, number, data } = piece;
        let violation = |what: &str| {
            let detail = format!("{what} piece {number} of snapshot {} for node {peer}", meta.index);
            Err(Violation::new("pieces-are-served", detail).at(meta.index))
        };
        let next = self.requests.pop_front();
        let Some((request, kept)) =
            next.filter(|(next, _)| (next.to, next.index, next.number) == (*peer, meta.index, *number))
        else {
            return violation("was not asked to read");
        };
        // A replaced snapshot stays open for a peer that reads at least once between two saves.
        let is_open =
            self.readers.values().any(|(index, saves)| *index == meta.index && self.saves <= saves + 1);
        let is_on_disk = meta.index == self.newest.index && self.newest.bytes > 0 && !is_full;
        let is_found = meta.pieces > 0;
        let must_be_found = kept.is_some() || is_open || is_on_disk;
        let is_in_range = *number < meta.pieces;
        if data.is_some() != is_in_range || (must_be_found && !is_found) {
            return violation("does not find");
        }
        if kept.is_none() && is_found {
            self.readers.insert(*peer, (meta.index, self.saves));
        }
        match kept.filter(|_| !request.shared.is_empty()) {
            Some(state) if state.piece_without(*number, &request.shared) != *data => {
                violation("does not omit exactly the shared parts of")
            }
            _ => Ok(()),
        }
    }

    fn check_receipt(&mut self, found: Option<Receipt>) -> CheckResult {
        let expected = self.next_receipt();
        if found == expected {
            return Ok(());
        }
        let detail = format!("reports {found:?} for an incoming snapshot instead of {expected:?}");
        Err(Violation::new("pieces-are-stored", detail))
    }

    /// Processes `incoming` up to the first item that has an answer. Returns the answer that a success would give.
    fn next_receipt(&mut self) -> Option<Receipt> {
        loop {
            match self.incoming.pop_front()? {
                IncomingWork::Piece(install) => return Some(self.receive(&install)),
                IncomingWork::Compare { own } => {
                    if let Some((meta, _)) = &self.receiving {
                        self.compared.get_or_insert((meta.index, Some(own)));
                        return Some(Receipt::Shared { index: meta.index });
                    }
                }
                IncomingWork::Abandon => {
                    self.receiving = None;
                    self.compared = None;
                }
            }
        }
    }

    fn receive(&mut self, Install { piece, repair }: &Install) -> Receipt {
        let index = piece.meta.index;
        if piece.number == 0 {
            self.receiving = Some((piece.meta.clone(), 0));
            self.compared.take_if(|(compared, _)| *compared != index);
        }
        let Some((_, next)) = self.receiving.as_mut().filter(|(meta, _)| *meta == piece.meta) else {
            return Receipt::Stored { index, next: 0 };
        };
        *next += u32::from(piece.number == *next);
        if *next < piece.meta.pieces {
            return Receipt::Stored { index, next: *next };
        }
        self.receiving = None;
        Receipt::Received { index, repair: *repair }
    }
}
