//! The invariants within one server, with the numbers of the [crate docs](crate).
//!
//! [`Raft::assert_invariants`] runs after each input. Its cost does not depend on the length of the log. Tests
//! also call [`Raft::assert_log_invariants`] each time, which reads the whole log. Between the two, an
//! assertion in the code covers what is only visible at that moment, such as the votes that elect a leader.

use std::sync::Arc;

use consensusctl_core::{Configuration, Index, Lsn, NodeId, Outgoing};

use super::{Out, Raft, RoleState, Server};
use crate::message::{AppendOutcome, Body, InstallOutcome, Message};
use crate::storage::record::{Record, Term};

/// The server's state before an input, which the invariants compare with the state afterwards.
#[derive(Debug)]
pub(crate) struct Before {
    term: Term,
    voted_for: Option<NodeId>,
    commit_index: Index,
    configuration: Arc<Configuration>,
    /// The number of the write-ahead log record that holds the entry at the commit index.
    commit_lsn: Lsn,
    /// The length of the output's `records` before the server handled the input.
    records: usize,
    /// The number of outgoing messages that were already queued before the server handled the current input.
    messages: usize,
    /// The length of the output's `committed` list before the server handled the input.
    committed: usize,
}

impl Before {
    pub(crate) fn new(server: &Server, out: &Out) -> Self {
        Self {
            term: server.term,
            voted_for: server.election.voted_for,
            commit_index: server.commit_index,
            configuration: Arc::clone(server.configurations.latest()),
            commit_lsn: server.log.lsn_at(server.commit_index),
            records: out.records.len(),
            messages: out.messages.len(),
            committed: out.committed.len(),
        }
    }
}

impl Raft {
    /// Asserts the invariants of a Raft server that are cheap to check after a step.
    ///
    /// `before` is the state before the step, and `out` holds the step's output.
    pub(crate) fn assert_invariants(&self, before: &Before, out: &Out) {
        let server = &self.server;
        server.invariant_1_promises_are_durable_when_sent(&out.messages[before.messages..]);
        self.invariant_1_a_quorum_holds_what_a_leader_commits(before);
        server.invariant_2_term_and_vote_are_kept(before, out);
        self.invariant_3_the_durable_entries_are_a_prefix();
        server.invariant_4_the_commit_index_is_in_the_log(before);
        server.invariant_5_committed_entries_are_kept(before);
        server.invariant_5_the_disk_keeps_what_is_needed(out);
        server.invariant_6_no_entry_is_from_a_later_term();
        self.invariant_7_only_a_leader_considers_itself_the_leader();
        server.invariant_8_an_installation_is_not_disturbed(before, out);
    }

    /// Asserts that the log is well-formed (the crate's invariants 3 and 6). Visits every entry in memory.
    pub(crate) fn assert_log_invariants(&self) {
        self.server.log.assert_invariants();
    }

    /// Asserts that a quorum holds what the leader commits. The leader's own entries count once they are durable, like
    /// those of its followers.
    fn invariant_1_a_quorum_holds_what_a_leader_commits(&self, before: &Before) {
        let RoleState::Leader(leader) = &self.state else { return };
        let server = &self.server;
        let index = server.commit_index;
        if index >= leader.term_start && index > before.commit_index {
            let holders = before.configuration.tally(|id| match leader.peers.get(&id) {
                Some(peer) => peer.match_index >= index,
                None => id == server.id && server.log.durable_index() >= index,
            });
            assert!(
                holders.is_quorum(),
                "invariant 1: entry {index} is committed, but only durable on {holders:?}"
            );
        }
    }

    fn invariant_3_the_durable_entries_are_a_prefix(&self) {
        let log = &self.server.log;
        let disk = &self.server.disk;
        let durable = log.durable_index();
        assert!(
            durable <= self.server.snapshot_index() || disk.is_durable(log.lsn_at(durable)),
            "invariant 3: the log is durable up to entry {durable}, but its record is not"
        );
        if let RoleState::Leader(leader) = &self.state {
            assert!(
                durable.next() >= leader.term_start,
                "invariant 3: a leader's log is durable up to the start of its term"
            );
        }
    }

    fn invariant_7_only_a_leader_considers_itself_the_leader(&self) {
        assert_eq!(
            self.server.is_leader(),
            matches!(self.state, RoleState::Leader(_)),
            "invariant 7: a server considers itself the leader if and only if it is in the leader role"
        );
    }
}

impl Server {
    fn invariant_1_promises_are_durable_when_sent(&self, sent: &[Outgoing<Message>]) {
        for Outgoing { message, after, .. } in sent.iter().filter(|sent| sent.message.term == self.term) {
            let is_durable = |lsn: Lsn| lsn <= *after || self.disk.is_durable(lsn);
            assert!(
                is_durable(self.disk.hard_state()),
                "invariant 1: {message:?} is sent before term and vote"
            );
            let acknowledged = match &message.body {
                Body::AppendEntriesResponse(response) => match response.outcome {
                    AppendOutcome::Matched(index) => index,
                    AppendOutcome::Conflict { .. } | AppendOutcome::Full | AppendOutcome::Receiving => {
                        continue;
                    }
                },
                Body::InstallSnapshotResponse(response) if response.outcome == InstallOutcome::Done => {
                    response.index
                }
                _ => continue,
            };
            assert!(
                acknowledged <= self.snapshot_index() || is_durable(self.log.lsn_at(acknowledged)),
                "invariant 1: {message:?} is sent before the entries are durable"
            );
        }
    }

    fn invariant_2_term_and_vote_are_kept(&self, before: &Before, out: &Out) {
        let now = (self.term, self.election.voted_for);
        let then = (before.term, before.voted_for);
        if now == then {
            return;
        }
        assert!(
            now.0 > then.0 || (now.0 == then.0 && then.1.is_none()),
            "invariant 2: term and vote change from {then:?} to {now:?}"
        );
        let written = out.records[before.records..].iter().rev().find_map(|(_, record)| match record {
            Record::HardState { term, voted_for } => Some((*term, *voted_for)),
            Record::Entry(_) | Record::Reset { .. } | Record::Commit(_) => None,
        });
        assert_eq!(written, Some(now), "invariant 2: the newest record has both term and vote");
    }

    fn invariant_4_the_commit_index_is_in_the_log(&self, before: &Before) {
        assert!(self.commit_index <= self.log.last_index(), "invariant 4: committed entries are in the log");
        assert!(self.commit_index >= before.commit_index, "invariant 4: the commit index never goes back");
    }

    /// Asserts that no committed entry has been replaced or lost since `before`.
    ///
    /// To detect a replacement, it is enough to compare the LSN of the entry at the old commit index. Replacing that
    /// entry or any earlier one would change this LSN.
    fn invariant_5_committed_entries_are_kept(&self, before: &Before) {
        let base = self.log.base_index();
        assert!(
            base <= self.snapshot_index(),
            "invariant 5: the log begins after {base}, but the snapshot ends at {}",
            self.snapshot_index()
        );
        assert!(
            before.commit_index <= self.log.evicted_index()
                || self.log.lsn_at(before.commit_index) == before.commit_lsn,
            "invariant 5: the committed entry {} was replaced",
            before.commit_index
        );
        assert!(
            self.log.evicted_index() <= self.commit_index,
            "invariant 5: only committed entries are evicted"
        );
    }

    fn invariant_5_the_disk_keeps_what_is_needed(&self, out: &Out) {
        let first_needed = self.log.first_lsn().into_iter().chain([self.disk.hard_state()]).min();
        assert!(
            out.retain_from <= first_needed,
            "invariant 5: record {first_needed:?} is needed, but the disk may drop records below {:?}",
            out.retain_from
        );
    }

    fn invariant_6_no_entry_is_from_a_later_term(&self) {
        assert!(self.log.last_term() <= self.term, "invariant 6: no entry is from a later term");
    }

    fn invariant_8_an_installation_is_not_disturbed(&self, before: &Before, out: &Out) {
        assert!(
            !self.is_installing() || out.committed.len() == before.committed,
            "invariant 8: no entries are handed to the store while a snapshot replaces its state"
        );
    }
}
