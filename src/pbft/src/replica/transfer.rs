//! Connects the state transfer with the slots and checkpoints, and serves the pieces that other replicas request.

use consensusctl_core::{
    Index, InstallFailure, InstallProgress, Lsn, NodeId, PieceRequest, SnapshotMeta, SnapshotPiece,
    TraceEvent, probe,
};

use super::Replica;
use crate::message::{FetchState, Message, Sequence, State};
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;
use crate::state::repeats::Answer;
use crate::state::transfer::{Next, Refusal, Situation};

impl Replica {
    fn situation(&self) -> Situation {
        Situation {
            executed: self.ordering.executed(),
            stable: self.checkpoints.low_water_mark(),
            digest: self.checkpoints.stable().digest(),
            diverged: self.checkpoints.diverged().is_some(),
            last_batch: self.ordering.last_fetched(&self.ctx),
        }
    }

    /// Starts or updates a state transfer from a peer, if this replica needs one.
    ///
    /// It needs one if it cannot reach the last stable checkpoint by executing slots, or if its state has diverged.
    pub(super) fn consider_transfer(&mut self, out: &mut Out) {
        if !self.ctx.is_member() {
            return;
        }
        let at = self.situation();
        if at.diverged && self.checkpoints.saved() >= at.stable {
            return; // The wrong state is already on disk: the next stable one will replace it.
        }
        let can_execute = |sequence| self.ordering.can_execute(sequence);
        let next = self.transfer.consider(&at, can_execute, &self.ctx, out);
        self.continue_transfer(next, out);
    }

    pub(super) fn on_transfer_timer(&mut self, out: &mut Out) {
        let next = self.transfer.on_timer(&self.situation(), &self.ctx, out);
        self.continue_transfer(next, out);
    }

    fn continue_transfer(&mut self, next: Next, out: &mut Out) {
        if next == Next::Announce {
            self.broadcast_status(out);
            self.transfer.ask_for_pieces(&self.ctx, out);
        }
    }

    /// Handles a piece of the state that this replica is fetching.
    pub(super) fn on_state(&mut self, from: NodeId, state: State, out: &mut Out) -> Handled {
        let Err(refusal) = self.transfer.on_state(from, state, &self.ctx, out) else { return Ok(()) };
        let next = match refusal {
            Refusal::NotRequested => Next::Wait,
            Refusal::Gone => self.transfer.on_gone(&self.situation(), &self.ctx, out),
            Refusal::Invalid => {
                self.suspicions.suspect(from, Symptom::WrongState, &self.ctx);
                self.transfer.on_invalid(&self.ctx, out)
            }
        };
        self.continue_transfer(next, out);
        Err(refusal.why())
    }

    /// Handles the engine's progress report about the snapshot that is being installed.
    pub(super) fn on_install(&mut self, progress: InstallProgress, out: &mut Out) {
        match progress {
            InstallProgress::Stored { index, next } => {
                let next = self.transfer.on_stored(index.into(), next, &self.ctx, out);
                self.continue_transfer(next, out);
            }
            InstallProgress::Shared { index, parts } => {
                self.transfer.on_shared(index.into(), parts, &self.ctx, out);
            }
            InstallProgress::Failed { index, cause, why: _ } => {
                let source = self.transfer.on_install_failed(index.into(), &self.ctx);
                let is_wrong = cause == InstallFailure::InvalidState;
                probe!("a replica has received a wrong state", if is_wrong);
                if is_wrong && let Some(source) = source {
                    out.trace.push(TraceEvent::Noted { what: "received a wrong state", index });
                    self.suspicions.suspect(source, Symptom::WrongState, &self.ctx);
                }
            }
            InstallProgress::Done(meta) => self.on_installed(meta, out),
        }
    }

    fn on_installed(&mut self, meta: SnapshotMeta, out: &mut Out) {
        let sequence = Sequence::from(meta.index);
        out.trace.push(TraceEvent::Noted { what: "installed a state", index: meta.index });
        probe!(Trigger, "a replica installs a state");
        let repaired = self.transfer.finish(&self.ctx);
        probe!("a replica repairs its state", if repaired);
        if sequence < self.ordering.executed() && !repaired {
            return;
        }
        self.ordering.on_installed(sequence);
        self.checkpoints.installed(meta);
        out.request_status.extend(self.pool.on_installed(sequence));
        self.forget_slots();
        self.retain_needed(out);
        self.consider_transfer(out);
    }
}

/// Serving pieces of this replica's snapshots to peers.
impl Replica {
    pub(super) fn on_fetch_state(&mut self, from: NodeId, fetch: FetchState, out: &mut Out) -> Handled {
        let FetchState { sequence, number, shared } = fetch;
        if !self.checkpoints.holds(sequence) {
            self.peers.count_refusal(from)?;
            let state = State { sequence, pieces: 0, number, data: None };
            self.ctx.send(from, Message::State(state), Lsn::ZERO, out);
        } else if self.ctx.is_peer(from) {
            self.repeats.begin_answer(from, Answer::Piece(sequence, number), &self.ctx)?;
            self.peers.begin_piece(from)?;
            out.pieces.push(PieceRequest { to: from, index: Index(sequence.0), number, shared });
        }
        Ok(())
    }

    /// Sends a snapshot piece that has just been read to the peer that requested it.
    pub(super) fn on_piece(&mut self, piece: SnapshotPiece, out: &mut Out) {
        let SnapshotPiece { peer, meta, number, data } = piece;
        self.peers.end_piece(peer);
        let state = State { sequence: meta.index.into(), pieces: meta.pieces, number, data };
        self.ctx.send(peer, Message::State(state), Lsn::ZERO, out);
    }
}
