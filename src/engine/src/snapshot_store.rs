//! The stage that owns the snapshots: states of this replica kept in memory, snapshots of them on disk, and snapshots
//! that a peer sends.
//!
//! The protocol decides which states to keep, which to save, and when to drop them. A kept state takes memory: it
//! shares unchanged data with the current state, and holds the data that was overwritten since. The protocol limits the
//! number of kept states by releasing them.
//!
//! Snapshots are written to disk one piece per [`step`](SnapshotStore::step), so that a peer that requests a piece of
//! the previous snapshot never waits for a large one to be saved. The manifest of a received snapshot is checked
//! against the digest in its description, and each piece against the manifest. So a wrong piece is refused on its own,
//! and only matching data reaches the state machine.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::machine::{Restore, RestoreError, Snapshot};
use consensusctl_core::{
    Configuration, Digest, Epoch, FaultModel, Index, Install, InstallFailure, InstallProgress, NodeId,
    PieceRequest, Release, Shortage, SnapshotMeta, SnapshotPiece, SnapshotSize, State, StateMachine, probe,
};
use consensusctl_wal::{SnapshotReader, SnapshotWriter, Snapshots, WalError};

/// Work for the snapshot store.
#[derive(Debug)]
pub enum SnapshotWork {
    /// Keep this state of the replica in memory until it is released.
    Keep(KeptState),
    /// Save the in-memory state at this index to disk. Does nothing if a newer snapshot has been received from a peer.
    Save(Index),
    /// Drop the in-memory checkpoint states that the protocol no longer needs.
    Release(Release),
    /// Drop all in-memory checkpoint states, because the replica's state was found to be corrupt.
    Discard,
    /// Read a piece for a peer.
    Read(PieceRequest),
    /// Store a piece that a peer sent.
    Receive(Install),
    /// Compare the incoming snapshot with this local state, and report which parts are equal. Peers can then omit those
    /// parts, which are filled in from the local state.
    Compare(Arc<dyn Snapshot>),
    /// Discard the pieces of the snapshot that is being received.
    Abandon,
    /// Reports that the state machine has shrunk to less than half of its peak size. The fields are its applied index
    /// and its new size.
    Shrunk(Index, SnapshotSize),
}

/// A state kept in memory. A kept state shares data with the current state, so it takes up only as much memory as has
/// been overwritten since.
#[derive(Clone, Debug)]
pub struct KeptState {
    /// The epoch of the last executed slot.
    pub epoch: Epoch,
    /// The members of the cluster as of the last executed slot.
    pub configuration: Arc<Configuration>,
    /// The snapshot, from which pieces are read.
    pub snapshot: Arc<dyn Snapshot>,
}

impl KeptState {
    /// Returns the snapshot metadata for this state.
    ///
    /// The first call is slow, because it traverses the whole state to count the snapshot's pieces. The executor does
    /// not do this work in advance, because that would delay writes.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            index: self.snapshot.index(),
            epoch: self.epoch,
            configuration: Configuration::clone(&self.configuration),
            digest: self.snapshot.digest(),
            pieces: self.snapshot.pieces(),
        }
    }
}

/// The result of a [`step`](SnapshotStore::step).
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum SnapshotResult<M> {
    /// A snapshot of this replica's state is durable.
    Saved(SnapshotMeta),
    /// A requested piece.
    Piece(SnapshotPiece),
    /// The progress of a snapshot that is being received.
    Progress(InstallProgress),
    /// A received snapshot is durable and verified, and should replace the current state. With `repair`, the current
    /// state is corrupt and must be replaced even if it is newer.
    Received { meta: SnapshotMeta, state: Box<State<M>>, repair: bool },
    /// The disk is full. Saving the snapshot was abandoned until the next [`SnapshotStore::retry`].
    Full,
    /// The [size](SnapshotStore::size) of the state has fallen.
    Shrunk,
}

/// Writes, reads and receives snapshots.
#[derive(Debug)]
pub struct SnapshotStore<M: StateMachine> {
    snapshots: Snapshots,
    /// An empty state machine, which is cloned as the starting point for restoring a received snapshot.
    empty: M,
    fault_model: FaultModel,
    waiting: VecDeque<SnapshotWork>,
    /// The copies of the state machine's state that are kept in memory, by log index. The protocol limits their number.
    kept: BTreeMap<Index, KeptState>,
    /// The state to save once the current snapshot is written. A newer state replaces a waiting state.
    to_save: Option<KeptState>,
    saving: Option<Saving>,
    /// Whether a snapshot piece has been read for a peer since a piece was last written to disk.
    ///
    /// This makes reads and writes take turns while a snapshot is being saved.
    has_read: bool,
    /// A state that could not be saved because the disk was full.
    given_up: Option<KeptState>,
    receiving: Option<IncomingSnapshot<M>>,
    /// The index of the snapshot that is being received, and the local state that it was compared with.
    ///
    /// Peers omit the parts that both have in common, and those parts are copied from the local state. That state is
    /// kept even if the transfer restarts, because peers have already been told what to omit.
    compared: Option<(Index, Arc<dyn Snapshot>)>,
    /// The index and the size of the state when it was last reported to have shrunk.
    shrunk: Option<(Index, SnapshotSize)>,
    /// Whether the snapshot store's last operation failed because the disk was full.
    lacks_room: bool,
    /// The snapshot on disk that each peer is reading. Such a snapshot stays readable after a newer snapshot has
    /// replaced it.
    reading: BTreeMap<NodeId, PeerReader>,
}

#[derive(Debug)]
struct Saving {
    meta: SnapshotMeta,
    kept: KeptState,
    writer: SnapshotWriter,
    next: u32,
}

#[derive(Debug)]
struct PeerReader {
    snapshot: SnapshotReader,
    /// Whether a piece was read since the last snapshot was saved.
    recently_used: bool,
}

#[derive(Debug)]
struct IncomingSnapshot<M: StateMachine> {
    meta: SnapshotMeta,
    from: NodeId,
    writer: SnapshotWriter,
    restore: M::Restore,
    /// The snapshot's first piece, against which the other pieces are verified; `None` until it has arrived and is
    /// verified itself.
    manifest: Option<Bytes>,
    repair: bool,
    next: u32,
}

impl<M: StateMachine> SnapshotStore<M> {
    pub(crate) fn new(snapshots: Snapshots, empty: M, fault_model: FaultModel) -> Self {
        Self {
            snapshots,
            empty,
            fault_model,
            waiting: VecDeque::new(),
            kept: BTreeMap::new(),
            to_save: None,
            saving: None,
            has_read: false,
            given_up: None,
            receiving: None,
            compared: None,
            shrunk: None,
            lacks_room: false,
            reading: BTreeMap::new(),
        }
    }

    /// Adds `work` to the queue.
    ///
    /// The queue needs no limit of its own, because callers request only a few snapshots at a time, and a bounded
    /// number of pieces for each peer.
    pub fn push(&mut self, work: SnapshotWork) {
        self.waiting.push_back(work);
    }

    /// The newest durable snapshot.
    pub fn newest(&self) -> Option<SnapshotMeta> {
        self.snapshots.newest()
    }

    /// Returns the size of the newest durable snapshot. If the state has since shrunk considerably, returns that
    /// smaller size.
    pub fn size(&self) -> SnapshotSize {
        let is_later = |index| self.newest().is_some_and(|newest| newest.index < index);
        let shrunk = self.shrunk.filter(|(index, _)| is_later(*index));
        shrunk.map_or(self.snapshots.size(), |(_, size)| size.min(self.snapshots.size()))
    }

    /// The snapshot size that the caller must report to the protocol before passing on `result`; `None` if there is
    /// nothing to report.
    pub fn size_after(&self, result: &SnapshotResult<M>) -> Option<SnapshotSize> {
        match result {
            SnapshotResult::Saved(_) | SnapshotResult::Received { .. } | SnapshotResult::Shrunk => {
                Some(self.size())
            }
            SnapshotResult::Full | SnapshotResult::Progress(_) => {
                self.lacks_room.then_some(SnapshotSize::NO_ROOM)
            }
            SnapshotResult::Piece(_) => None,
        }
    }

    /// Returns whether the only remaining work is saving this replica's own snapshot.
    ///
    /// That work is not urgent, so the caller may pause between steps to leave the disk free for log writes.
    pub fn is_only_saving(&self) -> bool {
        self.waiting.is_empty() && !self.is_idle()
    }

    /// How many bytes of the snapshot that is being saved are written; zero if there is none.
    pub fn saved_bytes(&self) -> u64 {
        self.saving.as_ref().map_or(0, |saving| saving.writer.bytes())
    }

    /// Returns the number of this replica's snapshots that are held in memory.
    pub fn kept(&self) -> usize {
        self.kept.len()
    }

    /// Whether [`step`](Self::step) has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.saving.is_none() && self.to_save.is_none()
    }

    /// Returns whether the next [`step`](Self::step) takes negligible time, because it reads and writes no snapshot
    /// data.
    pub fn is_next_quick(&self) -> bool {
        !matches!(
            self.waiting.front(),
            None | Some(SnapshotWork::Read(_) | SnapshotWork::Receive(_) | SnapshotWork::Compare(_))
        )
    }

    /// Tries again to save a snapshot that failed because the disk was full, unless a newer one is waiting.
    pub fn retry(&mut self) {
        let given_up = self.given_up.take();
        self.to_save = self.to_save.take().or(given_up);
    }

    /// Whether a snapshot is waiting for [`retry`](Self::retry).
    pub fn wants_retry(&self) -> bool {
        self.given_up.is_some()
    }

    /// Does one unit of work. Queued work comes first, then the next piece of this replica's own snapshot. Reads for
    /// peers alternate with saving: otherwise, the log would grow without limit during long transfers.
    pub fn step(&mut self) -> Result<Option<SnapshotResult<M>>, WalError> {
        self.lacks_room = false;
        let is_saving = self.saving.is_some() || self.to_save.is_some();
        if is_saving && self.has_read && matches!(self.waiting.front(), Some(SnapshotWork::Read(_))) {
            return self.save();
        }
        match self.waiting.pop_front() {
            Some(SnapshotWork::Keep(kept)) => {
                self.kept.insert(kept.snapshot.index(), kept);
            }
            Some(SnapshotWork::Save(index)) => {
                self.to_save = self.kept.get(&index).cloned().or(self.to_save.take());
            }
            Some(SnapshotWork::Release(release)) => self.kept.retain(|index, _| release.keeps(*index)),
            Some(SnapshotWork::Discard) => self.kept.clear(),
            Some(SnapshotWork::Read(request)) => {
                self.has_read = true;
                return self.read(&request).map(Some);
            }
            Some(SnapshotWork::Receive(install)) => return self.receive(install),
            Some(SnapshotWork::Compare(own)) => return Ok(self.compare(own)),
            Some(SnapshotWork::Abandon) => (self.receiving, self.compared) = (None, None),
            Some(SnapshotWork::Shrunk(index, size)) => {
                let before = self.size();
                self.shrunk = Some((index, size));
                probe!("a state has become much smaller than its snapshot", if self.size() < before);
                let is_outdated = self.given_up.as_ref().is_some_and(|kept| kept.snapshot.index() < index);
                return Ok((self.size() < before || is_outdated).then_some(SnapshotResult::Shrunk));
            }
            None => return self.save(),
        }
        Ok(None)
    }

    /// Writes the next piece of the current snapshot, or starts the next snapshot. A snapshot is always finished before
    /// the next one starts. Otherwise, a slow disk that gets one request after another would never finish any.
    fn save(&mut self) -> Result<Option<SnapshotResult<M>>, WalError> {
        self.has_read = false;
        match (self.saving.take(), self.to_save.take()) {
            (Some(saving), waiting) => {
                self.to_save = waiting;
                self.save_piece(saving)
            }
            (None, Some(kept)) => self.begin_saving(kept),
            (None, None) => Ok(None),
        }
    }

    fn begin_saving(&mut self, kept: KeptState) -> Result<Option<SnapshotResult<M>>, WalError> {
        self.given_up = None;
        let meta = kept.meta();
        match self.snapshots.begin(meta.clone()) {
            Ok(writer) => {
                self.saving = Some(Saving { meta, kept, writer, next: 0 });
                Ok(None)
            }
            Err(error) => self.give_up(kept, error),
        }
    }

    fn save_piece(&mut self, mut saving: Saving) -> Result<Option<SnapshotResult<M>>, WalError> {
        if saving.next < saving.meta.pieces {
            let piece = saving.kept.snapshot.piece(saving.next).expect("a snapshot has all its pieces");
            if let Err(error) = saving.writer.put(saving.next, &piece) {
                return self.give_up(saving.kept, error);
            }
            saving.next += 1;
            probe!(Trigger, "a snapshot is about to replace its predecessor", if saving.next == saving.meta.pieces);
            self.saving = Some(saving);
            return Ok(None);
        }
        match saving.writer.finish() {
            Ok(meta) => {
                // A peer that has read nothing since the previous save has stopped reading: close its file.
                self.reading.retain(|_, reading| std::mem::take(&mut reading.recently_used));
                Ok(Some(SnapshotResult::Saved(meta)))
            }
            Err(error) => self.give_up(saving.kept, error),
        }
    }

    /// Handles an error while saving a snapshot. After a shortage such as a full disk, the state is kept for
    /// [`retry`](Self::retry). A superseded snapshot is dropped. Any other error is returned.
    fn give_up(&mut self, kept: KeptState, error: WalError) -> Result<Option<SnapshotResult<M>>, WalError> {
        if matches!(error, WalError::StaleSnapshot { .. }) {
            probe!(Rare, "a received snapshot overtakes the snapshot that is being saved");
            return Ok(None); // A snapshot from a peer has overtaken it.
        }
        if error.shortage().is_none() {
            return Err(error);
        }
        self.lacks_room = error.shortage() == Some(Shortage::Disk);
        // An older snapshot takes space for as long as it is open.
        let newest = self.newest();
        self.reading.retain(|_, reading| Some(reading.snapshot.meta()) == newest.as_ref());
        // The protocol has to hear again that a later state is smaller, so that it saves that one instead.
        let later = self.shrunk.filter(|(index, _)| *index > kept.snapshot.index());
        self.waiting.extend(later.map(|(index, size)| SnapshotWork::Shrunk(index, size)));
        self.given_up = Some(kept);
        Ok(Some(SnapshotResult::Full))
    }

    /// Reads a piece of a kept state, or of the newest snapshot on disk if the state is not kept.
    fn read(&mut self, request: &PieceRequest) -> Result<SnapshotResult<M>, WalError> {
        let (meta, data) = match self.kept.get(&request.index) {
            Some(kept) => (kept.meta(), kept.snapshot.piece_without(request.number, &request.shared)),
            None => match self.read_from_disk(request) {
                // The peer will request the piece again.
                Err(error) if error.shortage().is_some() => (missing(request.index), None),
                read => read?,
            },
        };
        Ok(SnapshotResult::Piece(SnapshotPiece { peer: request.to, meta, number: request.number, data }))
    }

    fn read_from_disk(&mut self, request: &PieceRequest) -> Result<(SnapshotMeta, Option<Bytes>), WalError> {
        let of = |snapshot: &SnapshotReader| snapshot.meta().index == request.index;
        if !self.reading.get(&request.to).is_some_and(|reading| of(&reading.snapshot)) {
            let open = self.reading.values().map(|reading| &reading.snapshot).find(|snapshot| of(snapshot));
            let snapshot = match open.cloned() {
                Some(snapshot) => Some(snapshot),
                None => self.snapshots.reader()?.filter(of),
            };
            let Some(snapshot) = snapshot else { return Ok((missing(request.index), None)) };
            self.reading.insert(request.to, PeerReader { snapshot, recently_used: true });
        }
        let Some(reading) = self.reading.get_mut(&request.to) else {
            return Ok((missing(request.index), None));
        };
        reading.recently_used = true;
        let meta = reading.snapshot.meta().clone();
        probe!(Cft, "a peer reads a snapshot that has been replaced", if self.snapshots.newest().is_some_and(|newest| newest != meta));
        let known = request.number < meta.pieces;
        let data = if known { Some(reading.snapshot.piece(request.number)?) } else { None };
        Ok((meta, data))
    }

    fn receive(&mut self, install: Install) -> Result<Option<SnapshotResult<M>>, WalError> {
        let Install { piece, repair } = install;
        let Some(data) = piece.data else { return Ok(None) };
        // The first piece starts over: a leader that sends it again does not know which pieces arrived before.
        if piece.number == 0
            && let Err(error) = self.begin_receiving(piece.meta.clone(), piece.peer)
        {
            return self.failed(piece.meta.index, error);
        }
        match self.receiving.as_mut() {
            Some(receiving) if receiving.meta == piece.meta => {
                receiving.from = piece.peer;
                receiving.repair = repair;
                let own = self.compared.as_ref().filter(|_| piece.number > 0);
                let data = own.map_or_else(|| data.clone(), |(_, own)| own.complete(data.clone()));
                self.store_piece(piece.number, &data)
            }
            _ => Ok(Some(stored(piece.meta.index, 0))),
        }
    }

    fn compare(&mut self, own: Arc<dyn Snapshot>) -> Option<SnapshotResult<M>> {
        let receiving = self.receiving.as_ref()?;
        let index = receiving.meta.index;
        let manifest = receiving.manifest.clone()?;
        let parts = self.compared.get_or_insert((index, own)).1.shared_with(manifest);
        Some(SnapshotResult::Progress(InstallProgress::Shared { index, parts }))
    }

    fn begin_receiving(&mut self, meta: SnapshotMeta, from: NodeId) -> Result<(), WalError> {
        probe!(Rare, "a partial transfer starts over", if self.compared.as_ref().is_some_and(|(index, _)| *index == meta.index));
        self.receiving = None;
        self.compared.take_if(|(index, _)| *index != meta.index);
        let writer = self.snapshots.begin(meta.clone())?;
        let empty = State::new(self.empty.clone(), &meta.configuration, self.fault_model);
        let restore = M::restore(empty, meta.index, meta.digest);
        self.receiving =
            Some(IncomingSnapshot { meta, from, writer, restore, manifest: None, repair: false, next: 0 });
        Ok(())
    }

    /// Stores piece `number` of the snapshot being received. A piece that is out of order is ignored.
    ///
    /// Reports which piece is needed next, or finishes the snapshot after the last piece.
    fn store_piece(&mut self, number: u32, data: &Bytes) -> Result<Option<SnapshotResult<M>>, WalError> {
        let Some(mut receiving) = self.receiving.take() else { return Ok(None) };
        let index = receiving.meta.index;
        if number == receiving.next {
            if let Err(error) = receiving.restore.add(number, data.clone()) {
                return Ok(Some(invalid(index, receiving.from, &error)));
            }
            if let Err(error) = receiving.writer.put(number, data) {
                return self.failed(index, error);
            }
            receiving.manifest.get_or_insert_with(|| data.clone());
            receiving.next += 1;
        }
        if receiving.next == receiving.meta.pieces {
            return self.finish_receiving(receiving);
        }
        let next = receiving.next;
        self.receiving = Some(receiving);
        Ok(Some(stored(index, next)))
    }

    fn finish_receiving(
        &mut self,
        receiving: IncomingSnapshot<M>,
    ) -> Result<Option<SnapshotResult<M>>, WalError> {
        let IncomingSnapshot { meta, from, writer, restore, repair, .. } = receiving;
        self.compared = None;
        let state = match restore.finish() {
            Ok(state) => state,
            Err(error) => return Ok(Some(invalid(meta.index, from, &error))),
        };
        match writer.finish() {
            Ok(meta) => Ok(Some(SnapshotResult::Received { meta, state: Box::new(state), repair })),
            Err(error) => self.failed(meta.index, error),
        }
    }

    /// Handles an error in storing the snapshot at `index` that a peer is sending.
    ///
    /// If a resource such as disk space is short, or a newer snapshot exists, only the installation is reported as
    /// failed. Any other error is returned, and stops the node.
    fn failed(&mut self, index: Index, error: WalError) -> Result<Option<SnapshotResult<M>>, WalError> {
        self.lacks_room = error.shortage() == Some(Shortage::Disk);
        if error.shortage().is_some() || matches!(error, WalError::StaleSnapshot { .. }) {
            let why = error.to_string();
            let progress = InstallProgress::Failed { index, cause: InstallFailure::Local, why };
            Ok(Some(SnapshotResult::Progress(progress)))
        } else {
            Err(error)
        }
    }
}

fn stored<M>(index: Index, next: u32) -> SnapshotResult<M> {
    SnapshotResult::Progress(InstallProgress::Stored { index, next })
}

fn invalid<M>(index: Index, from: NodeId, error: &RestoreError) -> SnapshotResult<M> {
    let why = format!("{error} (sent by node {from})");
    SnapshotResult::Progress(InstallProgress::Failed { index, cause: InstallFailure::InvalidState, why })
}

/// Returns placeholder metadata with zero pieces, which stands for a snapshot at `index` that does not exist.
fn missing(index: Index) -> SnapshotMeta {
    SnapshotMeta {
        index,
        epoch: Epoch::ZERO,
        configuration: Configuration::default(),
        digest: Digest::default(),
        pieces: 0,
    }
}
