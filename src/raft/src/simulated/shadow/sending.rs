//! The snapshots that a leader sends: only when needed, in order, and from where the follower has got to (§7).

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::ResendTimer;
use consensusctl_core::{Index, Input, NodeId, PieceRequest, SnapshotPiece, Time, probe};

use super::leader::Occasion;
use super::replication::Follower;
use super::{Shadow, Step};
use crate::message::{Body, InstallOutcome};
use crate::server::resend::Resent;

/// How many retries in a row must fail before a leader gives up a partly sent snapshot.
pub(super) const RETRIES: u32 = 3;

/// A snapshot on its way to a follower.
#[derive(Debug, Default)]
pub(super) struct Sending {
    pub(super) index: Index,
    pieces: u32,
    /// The number of pieces that the follower has stored.
    confirmed: u32,
    /// The number of the next piece to read.
    next: u32,
    /// The number of pieces that are being read.
    reading: u32,
    /// Runs since the transfer began, advanced, failed or was retried.
    timer: ResendTimer,
    /// When the disk last delivered a piece.
    read_at: Time,
    retries: u32,
    /// Whether the follower has the whole snapshot, or the leader's disk no longer has the snapshot.
    is_over: bool,
}

impl Sending {
    pub(super) fn on_report(&mut self, now: Time, outcome: InstallOutcome) {
        match outcome {
            InstallOutcome::Next(0) if self.confirmed > 0 => {
                probe!("a follower has lost the first pieces of a snapshot");
                self.confirmed = 0;
                self.next = 0;
            }
            InstallOutcome::Next(stored) if self.confirmed < stored && stored <= self.next => {
                self.confirmed = stored;
                self.timer.on_progress(now);
                self.retries = 0;
            }
            InstallOutcome::Next(_) => {}
            InstallOutcome::Failed => {
                self.confirmed = 0;
                // No piece is due until the next retry.
                self.next = self.pieces;
                self.timer = ResendTimer::start(now);
            }
            InstallOutcome::Done => self.is_over = true,
        }
    }

    /// Checks that the leader passes on a piece from its disk, exactly if the follower still needs the piece.
    fn check_piece(&mut self, leader: &Shadow, step: &Step<'_>, piece: &SnapshotPiece) -> CheckResult {
        let is_current = piece.meta.index == self.index;
        if is_current {
            self.reading = self.reading.saturating_sub(1);
            self.read_at = step.now;
        }
        let is_needed = is_current && piece.number >= self.confirmed;
        self.is_over |= is_needed && piece.data.is_none() && leader.snapshot > self.index;
        let due = piece
            .data
            .as_ref()
            .filter(|_| is_needed)
            .map(|data| (piece.peer, &piece.meta, piece.number, data));
        let sent = step.sent().find_map(|(to, body)| match body {
            Body::InstallSnapshot(sent) => Some((to, &sent.meta, sent.number, &sent.data)),
            _ => None,
        });
        require!(
            step.is_due_answer(sent, due),
            "snapshots-move-on",
            "mishandles piece {} of snapshot {} for node {}, with {self:?}",
            piece.number,
            piece.meta.index,
            piece.peer
        );
        Ok(())
    }

    fn is_overdue(&self, leader: &Shadow, step: &Step<'_>, to: NodeId) -> bool {
        self.reading == 0 && leader.links.is_lost(step, Resent::Piece, to, self.timer)
    }

    /// Whether a newer snapshot is better for the follower than the rest of this snapshot.
    fn should_give_way(&self, leader: &Shadow, step: &Step<'_>, to: NodeId) -> bool {
        self.is_over
            || (self.is_overdue(leader, step, to) && (self.confirmed == 0 || self.retries >= RETRIES))
    }

    fn has_room(&self, step: &Step<'_>) -> bool {
        let window = step.options.max_inflight_pieces;
        self.reading < window && self.next < self.confirmed.saturating_add(window).min(self.pieces)
    }
}

impl Follower {
    /// Checks the pieces that the leader reads and sends for this follower.
    pub(super) fn check_snapshot(
        &mut self,
        leader: &Shadow,
        step: &Step<'_>,
        occasion: Occasion,
    ) -> CheckResult {
        let id = self.id;
        if let (Input::Piece(piece), Some(sending)) = (step.input, &mut self.sending)
            && piece.peer == id
        {
            sending.check_piece(leader, step, piece)?;
        }
        for request in step.out.pieces.iter().filter(|request| request.to == id) {
            self.check_piece_request(leader, step, request)?;
        }
        let Some(sending) = &self.sending else { return Ok(()) };
        let needs_retry = occasion.is_heartbeat
            && self.is_active(step)
            && sending.is_overdue(leader, step, id)
            && step.fires(sending.read_at + step.patience());
        require!(
            !sending.is_over && !sending.has_room(step) && !needs_retry,
            "snapshots-move-on",
            "does not continue its snapshot for node {id}: {sending:?}"
        );
        Ok(())
    }

    fn check_piece_request(
        &mut self,
        leader: &Shadow,
        step: &Step<'_>,
        request: &PieceRequest,
    ) -> CheckResult {
        let id = self.id;
        let former = self
            .sending
            .take_if(|sending| leader.snapshot > sending.index && sending.should_give_way(leader, step, id));
        probe!("a leader starts over with a newer snapshot", if former.is_some());
        if self.sending.is_none() {
            let needed = step.next_index(id).unwrap_or_default().max(self.matched.next());
            require!(
                needed <= leader.base,
                "only-missed-bytes-are-sent",
                "sends node {id} a snapshot, although its log has the entries from {needed} on"
            );
            self.has_needed_snapshot = true;
            self.is_in_step = false;
        }
        let sending = self.sending.get_or_insert_with(|| Sending {
            index: leader.snapshot,
            pieces: leader.snapshot_pieces,
            timer: ResendTimer::start(step.now),
            ..Sending::default()
        });
        if sending.is_overdue(leader, step, id) {
            probe!("a leader resumes a partly sent snapshot", if sending.confirmed > 0);
            sending.next = sending.confirmed;
            sending.timer.back_off(step.now);
            sending.retries += 1;
        }
        require!(
            (request.index, request.number) == (sending.index, sending.next) && sending.has_room(step),
            "only-missed-bytes-are-sent",
            "reads piece {} of snapshot {} for node {id}, but that piece is not due: {sending:?}",
            request.number,
            request.index
        );
        sending.next += 1;
        sending.reading += 1;
        Ok(())
    }
}
