//! Snapshots: taking them, compacting the log, and sending and receiving them in pieces (§7, Diss. §5).

use bytes::Bytes;
use consensusctl_core::text::counted;
use consensusctl_core::transport::ResendTimer;
use consensusctl_core::{
    EpochStart, Index, Install, InstallProgress, Lsn, NodeId, PieceRequest, SnapshotMeta, SnapshotPiece,
    StoredAction, Time, TraceEvent, probe,
};

use super::leader::Leading;
use super::membership::Configurations;
use super::progress::{Mode, Progress, Sending};
use super::resend::Resent;
use super::{Out, Raft, Server, Snapshots, ignore_kind};
use crate::message::{Body, InstallOutcome, InstallSnapshot, InstallSnapshotResponse};
use crate::storage::log::Log;
use crate::storage::record::{Record, Term};

/// How many times the leader resends unacknowledged snapshot pieces before it starts over with a newer snapshot, if it
/// has one.
pub(crate) const MAX_PIECE_RETRIES: u32 = 3;

/// How long a follower waits for the next piece of a snapshot, in retry intervals.
///
/// A timeout restarts the transfer, so the wait must allow for a leader that reads pieces for several followers from a
/// slow disk.
const PIECE_TIMEOUT_INTERVALS: u32 = 8;

/// A snapshot that this server is receiving from a leader.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    from: NodeId,
    meta: SnapshotMeta,
    /// Where the terms of the snapshot's entries start. Empty until piece 0 has arrived.
    term_starts: Vec<EpochStart>,
    /// The number of snapshot pieces that have been passed to the engine.
    ///
    /// Once the engine has all pieces, it replaces the state machine's state, and this cannot be cancelled. It must
    /// then be given no entries to apply until it reports the result.
    handed: u32,
    /// When to give up waiting for the next piece.
    deadline: Time,
}

impl IncomingSnapshot {
    fn is_complete(&self) -> bool {
        self.handed == self.meta.pieces
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.is_complete()).then_some(self.deadline)
    }

    /// Describes the snapshot's progress, for `status`.
    pub(crate) fn describe(&self) -> String {
        format!(
            "receiving the snapshot at index {} from node {}: {} of {}",
            self.meta.index,
            self.from,
            self.handed,
            counted(self.meta.pieces.into(), "piece", "pieces")
        )
    }
}

impl Raft {
    /// Frees the memory and disk space of old log entries.
    ///
    /// An entry can be evicted from memory once it is durable and committed. It can be removed from disk once a
    /// snapshot covers it and no follower needs it.
    pub(crate) fn trim_log(&mut self, out: &mut Out) {
        let server = &mut self.server;
        server.log.evict(server.commit_index, server.options.keep_log_bytes, &server.options);
        let base = server.log.base_index();
        let wanted = server.snapshots.compact_to;
        if wanted <= base {
            return;
        }
        let point =
            self.leading().and_then(|leading| leading.oldest_needed()).map_or(wanted, |it| it.min(wanted));
        probe!("a leader keeps entries for a follower that is behind", if point < wanted);
        if point > base {
            self.server.log.compact_to(point);
            self.server.configurations.compact_to(point);
            self.server.retain_needed(out);
        }
    }
}

/// Methods for taking the server's own snapshots.
impl Server {
    /// Handles the news that a snapshot taken by this server is durable, and plans the log's compaction.
    ///
    /// The current term and vote are appended to the log again, so that the segment with their previous record can be
    /// deleted.
    pub(crate) fn on_saved(&mut self, meta: SnapshotMeta, out: &mut Out) {
        if self.snapshots.requested.is_some_and(|wanted| wanted <= meta.index) {
            self.snapshots.requested = None;
        }
        if meta.index <= self.snapshot_index() || meta.index > self.commit_index {
            return;
        }
        out.trace.push(TraceEvent::Noted { what: "took a snapshot", index: meta.index });
        self.snapshots.newest = Some(meta);
        self.plan_compaction();
        self.write_hard_state(out);
        self.retain_needed(out);
        // Enough may have been committed in the meantime for the next one.
        self.trigger_snapshot_if_due(out);
    }

    /// Chooses the index up to which the log will be compacted. Some entries before the snapshot are kept for followers
    /// that are slightly behind.
    pub(crate) fn plan_compaction(&mut self) {
        let tail = self.options.keep_log_bytes.max(self.snapshots.size.tail());
        self.snapshots.compact_to = self.log.compaction_point(self.snapshot_index(), tail);
    }

    /// Triggers a snapshot at the commit index if the log has grown enough since the last one (Diss. §5.1.2).
    pub(crate) fn trigger_snapshot_if_due(&mut self, out: &mut Out) {
        let due = self.options.snapshot_log_bytes.max(self.snapshots.size.next_snapshot_after());
        let grown = self.log.bytes_between(self.snapshot_index(), self.commit_index) >= due;
        if self.snapshots.requested.is_none() && grown {
            self.snapshots.requested = Some(self.commit_index);
            out.checkpoint = Some(self.commit_index);
        }
    }

    pub(crate) fn snapshot_index(&self) -> Index {
        self.snapshots.newest.as_ref().map_or(Index::ZERO, |meta| meta.index)
    }

    /// Lets the on-disk log delete the records that precede both the first retained entry and the latest record of term
    /// and vote.
    fn retain_needed(&self, out: &mut Out) {
        let hard_state = self.disk.hard_state();
        out.retain_from = Some(self.log.first_lsn().map_or(hard_state, |first| first.min(hard_state)));
    }

    /// Writes the records that recovery found missing, which must precede any new entry. These are the
    /// [`Record::Reset`] after an installed snapshot, and a term that recovery had to infer.
    pub(crate) fn write_pending_records(&mut self, out: &mut Out) {
        if std::mem::take(&mut self.election.term_pending) {
            self.write_hard_state(out);
        }
        if std::mem::take(&mut self.snapshots.reset_pending) {
            probe!("a server has crashed between a snapshot and the reset of its log");
            self.reset_log(self.log.base_index(), self.log.base_term(), out);
        }
        if std::mem::take(&mut self.snapshots.retention_pending) {
            self.retain_needed(out);
        }
    }

    /// Discards the log, in memory and on disk, and continues after `index`.
    fn reset_log(&mut self, index: Index, term: Term, out: &mut Out) {
        let hard_state = self.write_hard_state(out);
        let lsn = self.disk.write(self.now, Record::Reset { index, term }, &mut out.records);
        self.log = Log::new(index, term, lsn);
        out.retain_from = Some(hard_state);
    }
}

/// Sending snapshots.
impl Leading<'_> {
    /// The index after which the log must be kept for the slowest follower. Followers that are so far behind that they
    /// will get a snapshot are ignored.
    fn oldest_needed(&self) -> Option<Index> {
        let Server { log, options, snapshots: Snapshots { size, .. }, now, .. } = &*self.server;
        let needed = |peer: &Progress| {
            let is_gone = peer.next_index <= log.base_index();
            let matched = (!is_gone).then(|| peer.match_index.max(log.base_index()));
            let needed = peer.sending().map(|sending| sending.meta.index).or(matched)?;
            let is_catching_up = peer.has_needed_snapshot
                && !peer.full
                && now.since(peer.last_heard) < options.retry_interval() * MAX_PIECE_RETRIES;
            let most = if is_catching_up {
                size.most_missed_after_snapshot().max(options.catch_up_log_bytes)
            } else {
                size.most_missed()
            };
            (needed >= log.base_index() && log.bytes_between(needed, log.last_index()) <= most)
                .then_some(needed)
        };
        self.leader.peers.values().filter_map(needed).min()
    }

    /// Starts sending the newest snapshot to `to`, because its missing entries are gone.
    pub(crate) fn start_snapshot(&mut self, to: NodeId, out: &mut Out) {
        let Some(meta) = &self.server.snapshots.newest else { return };
        let Some(peer) = self.leader.peers.get_mut(&to) else { return };
        probe!(Trigger, "a leader starts to send a snapshot");
        peer.become_snapshot(meta.clone(), self.server.now);
        out.trace.push(TraceEvent::Noted { what: "started sending a snapshot", index: meta.index });
        self.request_pieces(to, out);
    }

    fn sending(&mut self, to: NodeId) -> Option<&mut Sending> {
        match &mut self.leader.peers.get_mut(&to)?.mode {
            Mode::Snapshot(sending) => Some(sending),
            Mode::Probe { .. } | Mode::Replicate => None,
        }
    }

    /// Asks the engine to read the next snapshot pieces for `to`, up to the limit on unacknowledged pieces.
    ///
    /// Pending disk reads have the same limit, because late responses can restart the transfer faster than the disk
    /// reads.
    fn request_pieces(&mut self, to: NodeId, out: &mut Out) {
        let window = self.server.options.max_inflight_pieces;
        let Some(sending) = self.sending(to) else { return };
        let limit = sending.next.saturating_add(window).min(sending.meta.pieces);
        while sending.asked < limit && sending.reading < window {
            out.pieces.push(PieceRequest {
                to,
                index: sending.meta.index,
                number: sending.asked,
                shared: Bytes::new(),
            });
            sending.asked += 1;
            sending.reading += 1;
        }
    }

    /// Sends a follower the snapshot piece that was read for it.
    ///
    /// If the piece's snapshot no longer exists, the transfer starts over with the newest snapshot.
    pub(crate) fn on_piece(&mut self, piece: SnapshotPiece, out: &mut Out) {
        let now = self.server.now;
        let newest = self.server.snapshot_index();
        let Some(sending) = self.sending(piece.peer) else { return };
        if sending.meta.index != piece.meta.index {
            return;
        }
        sending.reading = sending.reading.saturating_sub(1);
        sending.read_at = now;
        match piece.data {
            _ if piece.number < sending.next => {}
            Some(data) => {
                let meta = sending.meta.clone();
                let term_starts =
                    if piece.number == 0 { self.server.term_starts_up_to(meta.index) } else { Vec::new() };
                let install = InstallSnapshot { meta, number: piece.number, data, term_starts };
                self.server.send(piece.peer, Body::InstallSnapshot(install), Lsn::ZERO, out);
            }
            None if newest > sending.meta.index => return self.start_snapshot(piece.peer, out),
            None => {}
        }
        self.request_pieces(piece.peer, out);
    }

    /// Handles a follower's response to `InstallSnapshot`, which says how much of the snapshot it has received (§7).
    pub(crate) fn on_install_snapshot_response(
        &mut self,
        from: NodeId,
        response: &InstallSnapshotResponse,
        out: &mut Out,
    ) {
        let server = &*self.server;
        let Some(peer) = self.leader.peers.get_mut(&from) else { return };
        peer.last_heard = server.now;
        let Mode::Snapshot(sending) = &mut peer.mode else { return };
        if response.index != sending.meta.index || response.index > server.log.last_index() {
            return ignore_kind(out, from, "InstallSnapshotResponse", "it is about another snapshot");
        }
        match response.outcome {
            // The follower has restarted, or received another leader's snapshot in the meantime.
            InstallOutcome::Next(0) if sending.next > 0 => (sending.next, sending.asked) = (0, 0),
            InstallOutcome::Next(next) if next > sending.next && next <= sending.asked => {
                sending.next = next;
                sending.timer.on_progress(server.now);
                sending.retries = 0;
            }
            InstallOutcome::Failed => {
                // Wait for the retry timer, because the cause, such as a full disk, probably still exists.
                sending.next = 0;
                sending.asked = sending.meta.pieces;
                sending.timer = ResendTimer::start(server.now);
            }
            InstallOutcome::Done => {
                peer.on_matched(response.index, server.log.base_index());
                if matches!(peer.mode, Mode::Snapshot(_)) {
                    // A newer snapshot was taken in the meantime, and the log after this one is gone.
                    return self.start_snapshot(from, out);
                }
                return self.send_append_entries(from, out);
            }
            InstallOutcome::Next(_) => {}
        }
        self.request_pieces(from, out);
    }

    /// Resends snapshot pieces if the follower has acknowledged none for a while and no disk read is pending.
    ///
    /// Switches to a newer snapshot if retries have not helped, or if the follower has no pieces yet. Nothing is read
    /// for an unreachable follower, because that would delay the leader's own next snapshot.
    pub(crate) fn retry_snapshot(&mut self, to: NodeId, out: &mut Out) {
        let now = self.server.now;
        let newest = self.server.snapshot_index();
        let server = &*self.server;
        let is_overdue = |sending: &Sending| {
            sending.reading == 0
                && now.since(sending.read_at) >= server.options.retry_interval()
                && server.may_resend(Resent::Piece, to, sending.timer)
        };
        let active = self.leader.peers.get(&to).filter(|peer| server.is_active(peer));
        if !active.and_then(Progress::sending).is_some_and(is_overdue) {
            return;
        }
        let Some(sending) = self.sending(to) else { return };
        if newest > sending.meta.index && (sending.next == 0 || sending.retries >= MAX_PIECE_RETRIES) {
            return self.start_snapshot(to, out);
        }
        sending.retries += 1;
        sending.asked = sending.next;
        sending.timer.back_off(now);
        self.request_pieces(to, out);
    }
}

/// Receiving snapshots.
impl Raft {
    /// Handles a piece of the leader's snapshot (§7).
    ///
    /// If this server already has all entries that the snapshot covers, it discards the piece and reports the
    /// installation as done.
    pub(crate) fn on_install_snapshot(&mut self, from: NodeId, piece: InstallSnapshot, out: &mut Out) {
        if self.server.is_leader() {
            return ignore_kind(out, from, "InstallSnapshot", "this server is the leader of this term");
        }
        self.follow(from, out);
        self.server.check_snapshot_for_loss(&piece, out);
        if self.server.has_diverged() {
            return ignore_kind(out, from, "InstallSnapshot", "it would replace committed entries");
        }
        let server = &mut self.server;
        let index = piece.meta.index;
        if index <= server.commit_index {
            // A late or repeated snapshot must not remove entries that were acknowledged after it.
            return server.answer_install(from, index, InstallOutcome::Done, out);
        }
        if server.log_continues(&piece.meta) {
            probe!(Rare, "the log already has the last entry of a snapshot");
            // The entries after it stay.
            server.abandon_receiving(out);
            server.commit_to(index, out);
            return server.answer_install(from, index, InstallOutcome::Done, out);
        }
        server.receive_piece(from, piece, out);
    }

    /// Handles the engine's progress report about a received snapshot.
    pub(crate) fn on_install(&mut self, progress: InstallProgress, out: &mut Out) {
        match progress {
            InstallProgress::Stored { index, next } => self.server.on_stored(index, next, out),
            InstallProgress::Shared { .. } => {}
            InstallProgress::Done(meta) => self.on_installed(meta, out),
            InstallProgress::Failed { index, .. } => self.server.on_install_failed(index, out),
        }
    }

    /// Updates the log after a received snapshot has replaced the state machine's state (§7).
    ///
    /// If the log contains the last entry that the snapshot covers, the entries after it are kept. Otherwise, the whole
    /// log is discarded.
    fn on_installed(&mut self, meta: SnapshotMeta, out: &mut Out) {
        assert!(
            meta.index > self.server.commit_index,
            "invariant 8: nothing is committed while a snapshot is being installed"
        );
        probe!(Trigger, "a follower installs a snapshot");
        probe!(Rare, "a leader installs a snapshot", if self.server.is_leader());
        out.trace.push(TraceEvent::Noted { what: "installed a snapshot", index: meta.index });
        if self.server.is_leader() && !self.server.log_continues(&meta) {
            self.become_follower(self.server.term, "its log lacks committed entries", out);
        }
        self.server.continue_after(meta, out);
        if let Some(mut leading) = self.leading() {
            leading.advance_commit(out);
        }
    }
}

impl Server {
    /// Whether the log has the snapshot's last entry, and therefore all before it.
    fn log_continues(&self, meta: &SnapshotMeta) -> bool {
        self.log.term_at(meta.index) == Some(meta.epoch)
    }

    /// Updates the log, the membership and the commit index after a snapshot has been installed.
    ///
    /// If the current leader sent the snapshot, it is told that the installation is done.
    fn continue_after(&mut self, meta: SnapshotMeta, out: &mut Out) {
        let receiving = self.snapshots.receiving.take();
        let from = receiving.as_ref().map(|receiving| receiving.from);
        self.history.epoch_starts = receiving.map_or_default(|receiving| receiving.term_starts.into());
        let index = meta.index;
        if self.log_continues(&meta) {
            self.log.compact_to(index);
            probe!(Rare, "the log continues after an installed snapshot");
            self.configurations.install(&meta.configuration, index);
            self.write_hard_state(out);
            self.retain_needed(out);
        } else {
            probe!("a snapshot brings another configuration", if meta.configuration != *self.configuration());
            self.configurations = Configurations::new(meta.configuration.clone());
            self.reset_log(index, meta.epoch, out);
        }
        self.commit_index = index;
        self.applied = self.applied.max(index);
        self.snapshots.newest = Some(meta);
        self.snapshots.requested = None;
        if let Some(leader) = self.election.leader.filter(|leader| from == Some(*leader)) {
            self.answer_install(leader, index, InstallOutcome::Done, out);
        }
    }

    fn receive_piece(&mut self, from: NodeId, piece: InstallSnapshot, out: &mut Out) {
        let deadline = self.now + self.options.retry_interval() * PIECE_TIMEOUT_INTERVALS;
        let same = |receiving: &IncomingSnapshot| receiving.from == from && receiving.meta == piece.meta;
        if self.is_installing() && !self.snapshots.receiving.as_ref().is_some_and(same) {
            probe!(Rare, "a snapshot arrives during an installation");
            return ignore_kind(out, from, "InstallSnapshot", "another snapshot is being installed");
        }
        if !self.snapshots.receiving.as_ref().is_some_and(same) {
            out.trace
                .push(TraceEvent::Noted { what: "started receiving a snapshot", index: piece.meta.index });
            let meta = piece.meta.clone();
            self.snapshots.receiving =
                Some(IncomingSnapshot { from, meta, term_starts: Vec::new(), handed: 0, deadline });
        }
        let Some(receiving) = &mut self.snapshots.receiving else { return };
        if piece.number == receiving.handed {
            receiving.handed += 1;
            probe!(Trigger, "a follower gets the last piece of a snapshot", if receiving.is_complete());
            receiving.deadline = deadline;
            let InstallSnapshot { meta, number, data, term_starts } = piece;
            if number == 0 {
                receiving.term_starts = term_starts;
            }
            let piece = SnapshotPiece { peer: from, meta, number, data: Some(data) };
            out.install.push(Install { piece, repair: false });
        } else if !receiving.is_complete() {
            let outcome = InstallOutcome::Next(receiving.handed);
            self.answer_install(from, piece.meta.index, outcome, out);
        }
    }

    /// Keeps waiting for the snapshot from `from`, because a part of a piece has arrived.
    pub(crate) fn await_piece(&mut self, from: NodeId) {
        if let Some(receiving) = self.snapshots.receiving.as_mut().filter(|receiving| receiving.from == from)
        {
            receiving.deadline = self.now + self.options.retry_interval() * PIECE_TIMEOUT_INTERVALS;
        }
    }

    fn answer_install(&self, to: NodeId, index: Index, outcome: InstallOutcome, out: &mut Out) {
        let promise = match outcome {
            InstallOutcome::Done => self.log.lsn_at(index),
            _ => Lsn::ZERO,
        };
        let response = InstallSnapshotResponse { index, outcome };
        self.send(to, Body::InstallSnapshotResponse(response), promise, out);
    }

    fn on_stored(&mut self, index: Index, next: u32, out: &mut Out) {
        let Some(receiving) = &self.snapshots.receiving else { return };
        // The last piece is confirmed by the end of the installation.
        if receiving.meta.index == index
            && next < receiving.meta.pieces
            && self.election.leader == Some(receiving.from)
        {
            self.answer_install(receiving.from, index, InstallOutcome::Next(next), out);
        }
    }

    fn on_install_failed(&mut self, index: Index, out: &mut Out) {
        let Some(receiving) = self.snapshots.receiving.take_if(|receiving| receiving.meta.index == index)
        else {
            return;
        };
        probe!(Rare, "the installation of a snapshot fails");
        out.trace.push(TraceEvent::Noted { what: "could not install a snapshot", index });
        if self.election.leader == Some(receiving.from) {
            self.answer_install(receiving.from, index, InstallOutcome::Failed, out);
        }
    }

    /// Whether the engine has all pieces of a snapshot and is about to replace the state with it.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.receiving.as_ref().is_some_and(IncomingSnapshot::is_complete)
    }

    /// Gives up an incomplete snapshot, because it is no longer needed or no longer arrives.
    pub(crate) fn abandon_receiving(&mut self, out: &mut Out) {
        if let Some(receiving) = self.snapshots.receiving.take_if(|receiving| !receiving.is_complete()) {
            out.stored = Some(StoredAction::Abandon);
            out.trace.push(TraceEvent::Noted {
                what: "gave up receiving a snapshot",
                index: receiving.meta.index,
            });
        }
    }

    /// Gives up a snapshot if no piece of it has arrived for a while, because its leader is gone.
    pub(crate) fn on_receiving_timeout(&mut self, out: &mut Out) {
        let due = self
            .snapshots
            .receiving
            .as_ref()
            .and_then(IncomingSnapshot::deadline)
            .is_some_and(|at| at <= self.now);
        if due {
            self.abandon_receiving(out);
        }
    }
}
