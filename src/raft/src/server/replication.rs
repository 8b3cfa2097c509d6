//! Replication from the leader's side, and commitment (§5.3, §5.4.2, Diss. §10.2).

use consensusctl_core::{
    Decode as _, Index, Lsn, MessagePhase, NodeId, QuorumReached, ReadRecords, RecordRequest, TraceEvent,
    probe,
};

use super::leader::Leading;
use super::progress::{Mode, Progress};
use super::{Out, Server, ignore_kind};
use crate::message::{AppendEntries, AppendEntriesResponse, AppendOutcome, Body};
use crate::storage::record::{Entry, Record, Term};

/// Sending of log entries to followers.
impl Leading<'_> {
    /// Sends every follower its missing entries, within the limits on unacknowledged messages.
    pub(crate) fn broadcast_append_entries(&mut self, out: &mut Out) {
        for peer in self.followers() {
            self.send_append_entries(peer, out);
        }
    }

    /// Sends `to` its missing entries, within the limits on unacknowledged messages. The entries need not be durable on
    /// the leader yet (Diss. §10.2.1).
    pub(crate) fn send_append_entries(&mut self, to: NodeId, out: &mut Out) {
        loop {
            let Some(peer) = self.leader.peers.get(&to) else { return };
            let gone = peer.next_index <= self.server.log.base_index();
            // This includes a follower whose disk was full. Its next entry is gone, so there is nothing smaller to
            // offer. Heartbeats can only ask about the base, so the answers would never show that there is space again.
            if gone && matches!(peer.mode, Mode::Probe { waiting: false }) {
                return self.start_snapshot(to, out);
            }
            if !peer.has_room(&self.server.options) || peer.next_index > self.server.log.last_index() {
                return;
            }
            if gone {
                return self.start_snapshot(to, out);
            }
            if !self.send_entries(to, out) {
                return;
            }
        }
    }

    /// Whether `to` is a learner that gets no entries yet, because no entry of this term is committed.
    ///
    /// Otherwise, a learner could end up with a later term in its log than all running voters. The learner cannot
    /// campaign. It would also refuse its vote to a candidate that needs the vote because of an uncommitted promotion.
    pub(crate) fn withholds_entries(&self, to: NodeId) -> bool {
        self.server.commit_index < self.leader.term_start
            && self.server.configuration().get(to).is_some_and(|member| !member.votes())
    }

    /// Sends `to` one message with the next entries. Returns `false` if the entries are withheld, or have to be read
    /// from disk first.
    pub(crate) fn send_entries(&mut self, to: NodeId, out: &mut Out) -> bool {
        if self.withholds_entries(to) {
            return false;
        }
        let Server { log, options, .. } = &*self.server;
        let Some(peer) = self.leader.peers.get_mut(&to) else { return false };
        if let Some(records) = log.records_around(peer.next_index) {
            if !std::mem::replace(&mut peer.is_reading, true) {
                out.read_records.push(RecordRequest { peer: to, ranges: vec![records] });
            }
            return false;
        }
        let entries = log.slice(peer.next_index, peer.most_entries(options), options.max_append_bytes);
        self.send_next(to, entries, out);
        true
    }

    /// Sends a follower the log entries that were read from disk for it, if it still needs them.
    ///
    /// If the read returned no usable entry, it is retried when the follower next responds.
    pub(crate) fn on_records(&mut self, ReadRecords { peer: to, records }: ReadRecords, out: &mut Out) {
        let is_withheld = self.withholds_entries(to);
        let Server { log, options, .. } = &*self.server;
        let Some(peer) = self.leader.peers.get_mut(&to) else { return };
        peer.is_reading = false;
        let read = records.into_iter().filter_map(|bytes| match Record::from_bytes(bytes) {
            Ok(Record::Entry(entry)) => Some(entry),
            _ => None,
        });
        let entries: Vec<_> = log.pick(peer.next_index, read).take(peer.most_entries(options)).collect();
        let may_send = peer.has_room(options) || matches!(peer.mode, Mode::Probe { waiting: false });
        if may_send && !is_withheld && !entries.is_empty() {
            probe!("a leader sends entries from its disk");
            self.send_next(to, entries, out);
            self.send_append_entries(to, out);
        }
    }

    /// Sends `to` these entries, which begin at its next index.
    fn send_next(&mut self, to: NodeId, entries: Vec<Entry>, out: &mut Out) {
        let server = &*self.server;
        let round = self.leader.round;
        let Some(peer) = self.leader.peers.get_mut(&to) else { return };
        let first = peer.next_index;
        let (Some(last), Some(prev_term)) = (entries.last(), server.log.term_at(first.prev())) else {
            return;
        };
        let last = last.index;
        peer.on_sent(server.now, last, entries.iter().map(Entry::size).sum());
        let commit = server.commit_index.min(last);
        peer.commit_sent = peer.commit_sent.max(commit);
        let prev_index = first.prev();
        let append = AppendEntries { prev_index, prev_term, commit, round, reply: true, entries };
        out.messages.push(server.outgoing(to, Body::AppendEntries(append), Lsn::ZERO));
    }

    /// Sends an `AppendEntries` without entries to the follower `to`.
    ///
    /// With `reply`, the message asks for a response, and serves as a heartbeat or confirms leadership for reads.
    /// Without `reply`, it only announces the commit index. That index is capped at `prev_index`, because the
    /// follower's log is only checked to match up to there.
    pub(crate) fn send_empty(&mut self, to: NodeId, reply: bool, out: &mut Out) {
        let server = &*self.server;
        let round = self.leader.round;
        let Some(peer) = self.leader.peers.get_mut(&to) else { return };
        let prev_index = peer.next_index.prev().max(server.log.base_index());
        let prev_term = server.log.term_at(prev_index).expect("entries sent to a follower are in the log");
        let commit = server.commit_index.min(prev_index);
        peer.commit_sent = peer.commit_sent.max(commit);
        let append = AppendEntries { prev_index, prev_term, commit, round, reply, entries: Vec::new() };
        out.messages.push(server.outgoing(to, Body::AppendEntries(append), Lsn::ZERO));
    }

    /// Sends `to` the commit index, if that follower has entries that it does not know to be committed.
    fn send_commit(&mut self, to: NodeId, out: &mut Out) {
        let Some(peer) = self.leader.peers.get(&to) else { return };
        let news = self.server.commit_index.min(peer.next_index.prev()) > peer.commit_sent;
        if news && matches!(peer.mode, Mode::Replicate) {
            self.send_empty(to, false, out);
        }
    }
}

/// Handling followers' responses to `AppendEntries`, and advancing the commit index.
impl Leading<'_> {
    /// Handles a follower's response to `AppendEntries` (§5.3, §5.4).
    ///
    /// The response either acknowledges the entries, or hints at where the follower's log may match the leader's.
    pub(crate) fn on_append_entries_response(
        &mut self,
        from: NodeId,
        response: &AppendEntriesResponse,
        out: &mut Out,
    ) {
        const KIND: &str = "AppendEntriesResponse";
        let log = &self.server.log;
        let Some(peer) = self.leader.peers.get_mut(&from) else { return };
        if response.round > self.leader.round {
            return ignore_kind(out, from, KIND, "it answers a round that has not started");
        }
        if matches!(response.outcome, AppendOutcome::Matched(index) if index > log.last_index()) {
            return ignore_kind(out, from, KIND, "it matches beyond the end of the log");
        }
        if peer.data.is_some_and(|data| data > response.data) {
            // Ids grow with time. The member would lose its vote for a message that is merely late.
            return ignore_kind(out, from, KIND, "it is from an earlier data directory");
        }
        if peer.data.is_some_and(|data| data != response.data) {
            // It has another data directory now, so nothing that it has confirmed counts any longer.
            *peer = Progress::new(log.last_index(), self.server.now);
        }
        peer.data = Some(response.data);
        // Not earlier, because a refused response must not confirm anything.
        peer.last_heard = self.server.now;
        peer.round = peer.round.max(response.round);
        match response.outcome {
            AppendOutcome::Matched(index) => {
                peer.on_matched(index, log.base_index());
                self.advance_commit(out);
                self.continue_transfer(from, out);
            }
            AppendOutcome::Conflict { prev_index, index, term } => {
                self.back_off(from, prev_index, (index, term), out);
            }
            AppendOutcome::Receiving => return,
            AppendOutcome::Full => {
                peer.full = true;
                peer.become_probe(peer.match_index.next(), true);
            }
        }
        self.send_append_entries(from, out);
        self.send_commit(from, out);
        self.advance_read_round(out);
    }

    /// Advances the commit index to the last entry that a quorum has on disk, if that entry is from the current term
    /// (§5.3, §5.4.2, Figure 8).
    ///
    /// The leader counts itself only for entries that are durable on its own disk.
    pub(crate) fn advance_commit(&mut self, out: &mut Out) {
        if self.server.commit_index == self.server.log.last_index() {
            return;
        }
        let server = &mut *self.server;
        let peers = &self.leader.peers;
        let held_by = |id| match peers.get(&id) {
            Some(peer) if server.counts(id, peer) => peer.match_index,
            None if id == server.id => server.log.durable_index(),
            _ => Index::ZERO,
        };
        let held_by_quorum = server.configuration().quorum_index(held_by);
        if held_by_quorum <= server.commit_index || server.log.term_at(held_by_quorum) != Some(server.term) {
            return;
        }
        let (voters, of) = server.voters_that(|id| held_by(id) >= held_by_quorum);
        out.trace.push(TraceEvent::Quorum(QuorumReached {
            phase: MessagePhase::Accept,
            votes: "durable copies",
            voters,
            of,
            effect: if server.configuration().is_joint() {
                "so, with a majority of both C_old and C_new, commits"
            } else {
                "commits"
            },
            elects: false,
            epoch: server.term,
            index: Some(held_by_quorum),
        }));
        let first_new = out.committed.len();
        server.commit_to(held_by_quorum, out);
        for proposal in out.committed[first_new..].iter().flat_map(|slot| &slot.proposals) {
            self.leader.tail.remove(&proposal.id);
        }
        let sets_members = out.committed[first_new..].iter().any(|slot| slot.configuration.is_some());
        self.broadcast_commit(out);
        self.advance_read_round(out);
        if sets_members {
            self.forget_removed_peers();
            self.advance_configuration(out);
        }
    }

    /// Notifies the followers of a new commit index immediately, because their clients are waiting, too.
    fn broadcast_commit(&mut self, out: &mut Out) {
        for to in self.followers() {
            self.send_append_entries(to, out);
            self.send_commit(to, out);
        }
    }

    /// Lowers a follower's next index after its log has failed to match at `prev_index` (end of §5.3).
    ///
    /// `hint` is an index and a term from the follower's log. The leader next tries its own last entry that exceeds
    /// neither of them. Each round trip thus skips at least one whole term in one of the two logs.
    fn back_off(&mut self, from: NodeId, prev_index: Index, hint: (Index, Term), out: &mut Out) {
        let log = &self.server.log;
        let Some(peer) = self.leader.peers.get_mut(&from) else { return };
        // A heartbeat asks about the base if the follower's next entry has been compacted in the meantime.
        let newest = peer.next_index.prev().max(log.base_index());
        let relevant = match peer.mode {
            Mode::Probe { .. } => prev_index == newest,
            Mode::Replicate => prev_index <= newest,
            // It will match once it has the snapshot.
            Mode::Snapshot(_) => return,
        };
        // A follower that denies what it has confirmed would be sent the same entries again and again, without a pause.
        if !relevant || hint.0 > prev_index || prev_index <= peer.match_index {
            return ignore_kind(out, from, "AppendEntriesResponse", "the conflict is already resolved");
        }
        let base = (log.base_index(), log.base_term());
        let next_index = if hint.0 < base.0 {
            hint.0.next()
        } else {
            match log.last_not_above(hint.0, hint.1) {
                // Not even the base can match: the entries before it are gone.
                (index, term) if index == base.0 && term > hint.1 => index,
                (index, _) => index.next(),
            }
        };
        // Always move back, so that a follower with strange answers is not probed at the same position forever.
        peer.become_probe(next_index.min(prev_index.max(Index(1))), false);
    }
}

impl Server {
    /// Commits up to `index`: hands the new entries to the state machine, in order (§5.3), and triggers a snapshot when
    /// one is due. Does nothing while a received snapshot is about to replace the replicated state (invariant 8).
    pub(crate) fn commit_to(&mut self, index: Index, out: &mut Out) {
        if index <= self.commit_index || self.is_installing() {
            return;
        }
        assert!(index <= self.log.last_index(), "invariant 4: committed entries are in the log");
        let from = std::mem::replace(&mut self.commit_index, index);
        let committed = self.log.range(from, index).map(Entry::to_committed);
        let first_new = out.committed.len();
        out.committed.extend(committed);
        self.forget_committed(&out.committed[first_new..]);
        self.trigger_snapshot_if_due(out);
        self.note_commit();
    }
}
