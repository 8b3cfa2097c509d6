//! The entries and snapshots that a leader sends to each follower, from memory and from disk (§5.3, §7).

use std::collections::BTreeMap;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Index, Input, NodeId, probe};

use super::{Shadow, Step};
use crate::message::Body;

impl Shadow {
    /// Checks that each `AppendEntries` is an excerpt of the log, with the right commit index.
    pub(super) fn check_sent_entries(&self, step: &Step<'_>) -> CheckResult {
        for (to, body) in step.sent() {
            let Body::AppendEntries(append) = body else { continue };
            let prev = append.prev_index;
            let count = append.entries.len();
            let last = Index(prev.0 + count as u64);
            let is_excerpt = self.log.term_at(prev) == Some(append.prev_term)
                && self.log.entries_after(prev).take(count).eq(&append.entries);
            require!(
                is_excerpt,
                "entries-equal-the-log",
                "sends {count} entries after {prev}@{} to node {to}, but its own log differs",
                append.prev_term
            );
            require!(
                (step.earlier.commit.min(last)..=self.commit.min(last)).contains(&append.commit),
                "entries-equal-the-log",
                "has committed {}, and sends node {to} the commit index {} with entries up to {last}",
                self.commit,
                append.commit
            );
        }
        Ok(())
    }
}

/// What a server reads from its disk for each peer.
#[derive(Debug, Default)]
pub(super) struct DiskReads(BTreeMap<NodeId, PeerReads>);

#[derive(Debug, Default)]
struct PeerReads {
    /// The number of reads of records that are in progress.
    records: u32,
    /// The number of reads of pieces that are in progress.
    pieces: u32,
    /// The snapshot that the peer was being sent after the last step, and how many pieces the peer had confirmed.
    confirmed: Option<(Index, u32)>,
}

impl DiskReads {
    /// Checks that a leader waits only for reads that are in progress, and never takes confirmed pieces for lost.
    pub(super) fn check(&mut self, step: &Step<'_>) -> CheckResult {
        self.follow(step);
        for (id, reads) in &mut self.0 {
            let progress = step.leader().and_then(|leader| leader.peers.get(id));
            let sending = progress.and_then(|progress| progress.sending());
            require!(
                reads.records > 0 || progress.is_none_or(|progress| !progress.is_reading),
                "entries-move-on",
                "waits for records for node {id}, but reads none"
            );
            require!(
                sending.is_none_or(|sending| sending.reading <= reads.pieces),
                "snapshots-move-on",
                "waits for more pieces for node {id} than the {} that it reads",
                reads.pieces
            );
            let confirmed = sending.map(|sending| (sending.meta.index, sending.next));
            let earlier = std::mem::replace(&mut reads.confirmed, confirmed);
            require!(
                confirmed.is_none() || confirmed >= earlier || step.received().is_some(),
                "only-missed-bytes-are-sent",
                "goes back from the snapshot and piece {earlier:?} to {confirmed:?}, without a report of node {id}"
            );
        }
        Ok(())
    }

    fn follow(&mut self, step: &Step<'_>) {
        match step.input {
            Input::Records(read) => {
                let reads = self.0.entry(read.peer).or_default();
                reads.records = reads.records.saturating_sub(1);
            }
            Input::Piece(piece) => {
                let reads = self.0.entry(piece.peer).or_default();
                reads.pieces = reads.pieces.saturating_sub(1);
            }
            _ => {}
        }
        for request in &step.out.read_records {
            probe!(Trigger, "a leader reads entries back from its disk");
            self.0.entry(request.peer).or_default().records += 1;
        }
        for request in &step.out.pieces {
            self.0.entry(request.to).or_default().pieces += 1;
        }
    }
}
