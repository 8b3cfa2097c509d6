//! The follower's side of replication: §5.3.

use consensusctl_core::{Index, Lsn, NodeId, TraceEvent, probe};

use super::{Out, Raft, Server, ignore_kind};
use crate::message::{AppendEntries, AppendEntriesResponse, AppendOutcome, Body};
use crate::storage::record::Entry;

impl Raft {
    /// Handles an `AppendEntries` message from the leader (§5.3).
    ///
    /// The entries are appended if the local log matches the leader's at the preceding index. The commit index advances
    /// only over entries that this message shows to match the leader's.
    pub(crate) fn on_append_entries(&mut self, from: NodeId, append: AppendEntries, out: &mut Out) {
        if self.server.is_leader() {
            return ignore_kind(out, from, "AppendEntries", "this server is the leader of this term");
        }
        self.follow(from, out);
        self.server.check_for_loss(append.prev_index, append.prev_term, out);
        append.entries.iter().for_each(|entry| self.server.check_for_loss(entry.index, entry.term, out));
        let round = append.round;
        let reply = append.reply;
        if let Some((outcome, promise)) = self.server.try_append(from, append, out)
            && reply
        {
            let response = AppendEntriesResponse { round, data: self.server.data, outcome };
            self.server.send(from, Body::AppendEntriesResponse(response), promise, out);
        }
    }
}

impl Server {
    /// Appends the leader's entries if the logs match.
    ///
    /// Returns the outcome to report, and the log record that must be durable before it is sent. Returns `None` if the
    /// message contradicts a committed entry.
    fn try_append(
        &mut self,
        from: NodeId,
        append: AppendEntries,
        out: &mut Out,
    ) -> Option<(AppendOutcome, Lsn)> {
        let AppendEntries { prev_index, prev_term, commit, mut entries, .. } = append;
        let last_new = Index(prev_index.0 + entries.len() as u64);
        let base = self.log.base_index();
        if prev_index >= base && self.log.term_at(prev_index) != Some(prev_term) {
            let (index, term) = self.log.last_not_above(prev_index, prev_term);
            return Some((AppendOutcome::Conflict { prev_index, index, term }, Lsn::ZERO));
        }
        // Entries up to the base are committed, so any leader's log matches there.
        if prev_index < base {
            probe!("entries arrive that a snapshot covers");
            entries.retain(|entry| entry.index > base);
        }
        self.abandon_receiving(out);
        if entries.is_empty() {
            // Without new entries to promise, the response reports what is already durable, and does not wait.
            self.commit_to(commit.min(last_new), out);
            let durable = last_new.min(self.log.durable_index());
            return Some((AppendOutcome::Matched(self.acknowledged(durable)), Lsn::ZERO));
        }
        if self.contradicts_committed(&entries) {
            ignore_kind(out, from, "AppendEntries", "it contradicts a committed entry");
            return None;
        }
        // What leaders add themselves fits into the reserved space. Without a no-op, a cluster whose disks are all full
        // could not even serve reads after an election.
        let is_small = entries.iter().all(|entry| entry.proposal().is_none());
        if self.disk.pressure.is_full() && last_new > self.log.last_index() && !is_small {
            probe!("a follower has no room for entries");
            return Some((AppendOutcome::Full, Lsn::ZERO));
        }
        self.append_new(entries, out);
        self.commit_to(commit.min(last_new), out);
        Some((AppendOutcome::Matched(self.acknowledged(last_new)), self.log.lsn_at(last_new)))
    }

    /// The index to acknowledge when the log matches the leader's up to `matched`.
    ///
    /// If the state machine is far behind, only applied entries are acknowledged. This backpressure slows the leader
    /// down, so that unapplied entries do not fill the follower's memory.
    fn acknowledged(&self, matched: Index) -> Index {
        let is_behind =
            self.log.bytes_between(self.applied, self.commit_index) > self.options.max_memory_log_bytes / 2;
        probe!(Rare, "a follower withholds acknowledgements", if is_behind);
        if is_behind { matched.min(self.applied) } else { matched }
    }

    /// Whether the entries, or the log that they continue, contradict a committed entry. A committed entry is never
    /// replaced (State Machine Safety, §5.4.3); a peer that requests a replacement is faulty.
    fn contradicts_committed(&self, entries: &[Entry]) -> bool {
        self.has_diverged() || entries.iter().any(|entry| self.replaces_kept(entry.index, entry.term))
    }

    /// Appends those of the leader's `entries` that the log does not have yet (§5.3).
    ///
    /// If an existing entry has the same index but a different term, it is removed first, together with all later
    /// entries. The log is truncated only on such a conflict, so that a delayed message cannot remove entries that
    /// newer messages have added.
    fn append_new(&mut self, entries: Vec<Entry>, out: &mut Out) {
        for entry in entries {
            match self.log.term_at(entry.index) {
                Some(term) if term == entry.term => continue,
                Some(_) => {
                    assert!(entry.index > self.commit_index, "a committed entry is never replaced");
                    out.trace.push(TraceEvent::EntriesReplaced { index: entry.index });
                    probe!(Trigger, "a follower truncates its log");
                    self.log.truncate_from(entry.index);
                    self.configurations.truncate_from(entry.index);
                }
                None => {}
            }
            self.append_to_log(entry, out);
        }
    }
}
