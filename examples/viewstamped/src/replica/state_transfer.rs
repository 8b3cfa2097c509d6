//! State transfer (§5.2): a replica fetches the log of its view, and a checkpoint if the log no longer reaches back
//! far enough.
//!
//! The replica that lacks something asks for one message at a time, which limits the work of both sides.

use consensusctl_core::bytes::Bytes;
use consensusctl_core::{
    Install, InstallProgress, NodeId, PieceRequest, SnapshotMeta, SnapshotPiece, StoredAction, Time,
    TraceEvent, probe,
};

use super::Replica;
use crate::log::Log;
use crate::message::PieceId;
use crate::{Body, Op, OpNumber, Out};

/// A state transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    /// The replica to fetch from: the primary or, on a new primary, the replica whose log was chosen.
    pub(super) source: NodeId,
    /// The op-number up to which the log must be known for the transfer to end.
    target: OpNumber,
    asked_at: Time,
}

/// A checkpoint that is being received. It is valid in any view, so it outlasts a [`Transfer`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Download {
    op_number: OpNumber,
    /// The piece that is needed next; `None` while the engine stores one.
    next: Option<u32>,
}

/// State transfer at the replica that asks.
impl Replica {
    pub(super) fn start_transfer(&mut self, source: NodeId, target: OpNumber, out: &mut Out) {
        self.current.transfer = Some(Transfer { source, target, asked_at: self.now });
        self.continue_transfer(out);
    }

    pub(super) fn retry_transfer(&mut self, out: &mut Out) {
        let patience = self.options.view_timeout() / 4;
        if self.current.transfer.is_some_and(|transfer| self.now.since(transfer.asked_at) >= patience) {
            self.continue_transfer(out);
        }
    }

    /// Ends the transfer if the log is complete, and otherwise asks for more.
    fn continue_transfer(&mut self, out: &mut Out) {
        let after = self.current.matched;
        let has_room = self.has_room();
        let Some(transfer) = &mut self.current.transfer else { return };
        if after >= transfer.target {
            self.current.transfer = None;
            if !self.is_normal() {
                self.become_normal(out);
            }
            return;
        }
        let piece = match self.download {
            _ if !has_room => return,
            Some(Download { next: None, .. }) => return,
            Some(Download { op_number, next: Some(next) }) if op_number > after => Some((op_number, next)),
            _ => None,
        };
        transfer.asked_at = self.now;
        let source = transfer.source;
        self.send(source, Body::GetState { after, piece }, out);
    }

    /// Takes the operations of a `NewState`. The replica keeps its own operations until one of them is contradicted
    /// (invariant 3).
    pub(super) fn on_new_state(&mut self, after: OpNumber, ops: Vec<Op>, out: &mut Out) {
        let Some(known) = self.current.matched.0.checked_sub(after.0) else { return };
        if known >= ops.len() as u64 || !self.has_room() {
            return;
        }
        for op in ops.into_iter().skip(known as usize) {
            let matched = self.current.matched;
            if self.log.view_at(matched.next()) == Some(op.view) {
                self.current.matched = matched.next();
            } else {
                probe!("state transfer replaces operations", if self.log.op_number() > matched);
                self.log.truncate(matched);
                self.append(op, out);
            }
        }
        if self.download.take_if(|download| download.next.is_some()).is_some() {
            out.stored = Some(StoredAction::Abandon);
        }
        self.continue_transfer(out);
    }

    /// Hands the next piece of a checkpoint to the engine, which verifies it. The first piece of another checkpoint
    /// starts over.
    pub(super) fn on_piece(&mut self, piece: SnapshotPiece, out: &mut Out) {
        let index = piece.meta.index;
        let expected = match self.download {
            Some(Download { op_number, next }) if op_number == index || next.is_none() => next,
            _ => Some(0),
        };
        // The checkpoint may have operations of this view, so it must not reach the disk before the view-number does.
        if expected == Some(piece.number) && index > self.current.matched && self.is_view_durable() {
            self.download = Some(Download { op_number: index, next: None });
            out.install.push(Install { piece, repair: false });
        }
    }

    pub(super) fn on_install(&mut self, progress: InstallProgress, out: &mut Out) {
        self.download = None;
        match progress {
            InstallProgress::Stored { index, next } => {
                self.download = Some(Download { op_number: index, next: Some(next) });
            }
            InstallProgress::Done(meta) => self.on_installed(&meta, out),
            // The next attempt waits for the timer, because the cause, such as a full disk, probably remains.
            InstallProgress::Failed { .. } | InstallProgress::Shared { .. } => return,
        }
        self.continue_transfer(out);
    }

    /// Continues after a received checkpoint has replaced the state. The log is discarded unless it contains the
    /// checkpoint's last operation (invariant 2).
    fn on_installed(&mut self, meta: &SnapshotMeta, out: &mut Out) {
        probe!(Trigger, "a replica installs a checkpoint");
        out.trace.push(TraceEvent::Noted { what: "installed a checkpoint", index: meta.index });
        if meta.index > self.commit_number {
            if self.log.view_at(meta.index) != Some(meta.epoch) {
                self.log = Log::after(meta);
                self.current.matched = meta.index;
            }
            self.commit_number = meta.index;
            self.current.matched = self.current.matched.max(meta.index);
        }
        self.on_checkpoint_durable(meta.index, out);
    }
}

/// State transfer at the replica that answers. That replica has the view's log, because it is the primary or was chosen
/// by the new primary.
impl Replica {
    pub(super) fn on_get_state(&mut self, to: NodeId, after: OpNumber, at: Option<PieceId>, out: &mut Out) {
        if after < self.log.base() {
            let (index, number) = at.unwrap_or((self.checkpoints.newest, 0));
            self.read_piece(to, index, number, out);
        } else if after < self.log.op_number() {
            let ops = self.log.ops_after(after, self.options.max_op_bytes);
            self.send(to, Body::NewState { after, commit_number: self.commit_number, ops }, out);
        }
        self.checkpoints.served_at = Some(self.now);
    }

    /// Reads at most one piece at a time for each replica, however often a replica repeats its request.
    fn read_piece(&mut self, to: NodeId, index: OpNumber, number: u32, out: &mut Out) {
        if self.checkpoints.reading_for.insert(to) {
            out.pieces.push(PieceRequest { to, index, number, shared: Bytes::new() });
        }
    }

    pub(super) fn on_piece_read(&mut self, piece: SnapshotPiece, out: &mut Out) {
        let SnapshotPiece { peer, meta, number, data } = piece;
        self.checkpoints.reading_for.remove(&peer);
        if let Some(data) = data {
            self.send(peer, Body::Checkpoint { meta: Box::new(meta), number, data }, out);
        } else if meta.index != self.checkpoints.newest {
            probe!("a replica asks for a checkpoint that is gone");
            self.read_piece(peer, self.checkpoints.newest, 0, out);
        }
    }
}
