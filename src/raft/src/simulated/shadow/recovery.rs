//! Restarts: the shadow replays all records that the server ever wrote, including the deleted records.

use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Index, Lsn, SnapshotMeta, probe};

use super::Shadow;
use crate::server::Raft;
use crate::storage::record::{Entry, Record, Term};

impl Shadow {
    /// Forgets the records after `last`, which a crash has lost.
    pub(crate) fn found(&mut self, last: Lsn) {
        while self.journal.pop_if(|(lsn, _)| *lsn > last).is_some() {}
        self.disk.durable = last;
    }

    /// Checks that a restarted server has exactly the state that its snapshot and its records give.
    pub(crate) fn restarted(&mut self, replica: &Raft, snapshot: Option<&SnapshotMeta>) -> CheckResult {
        self.replay(replica, snapshot);
        let compared = self.check_bookkeeping(replica).and_then(|()| self.check_whole_log(replica));
        compared.map_err(|wrong| {
            self.blame(Violation::new("recovery-equals-replay", format!("restarts, and {}", wrong.detail)))
        })
    }

    /// Continues with what the server has read from an older copy of its disk, without checking that state.
    ///
    /// `entries` are the entries in the copy. The numbers of their records are unknown.
    pub(crate) fn adopt(&mut self, replica: &Raft, snapshot: Option<&SnapshotMeta>, entries: Vec<Entry>) {
        let log = &replica.server.log;
        let state = [
            Record::HardState { term: replica.term(), voted_for: replica.voted_for() },
            Record::Reset { index: log.base_index(), term: log.base_term() },
            Record::Commit(replica.commit_index()),
        ];
        let records = state.into_iter().chain(entries.into_iter().map(Record::Entry));
        self.journal = records.map(|record| (Lsn::ZERO, record)).collect();
        self.disk.durable = replica.server.disk.hard_state();
        self.replay(replica, snapshot);
    }

    /// Forgets all that a crash loses, and rebuilds the rest from the journal and the snapshot.
    fn replay(&mut self, replica: &Raft, snapshot: Option<&SnapshotMeta>) {
        let Self { id, data, bootstrap, journal, released, disk, .. } = std::mem::take(self);
        *self = Self { id, data, bootstrap, journal, released, ..Self::default() };
        let (index, term) = snapshot.map_or((Index::ZERO, Term::ZERO), |meta| (meta.index, meta.epoch));
        self.snapshot = index;
        self.commit = index;
        self.replay_journal();
        if self.term < term {
            probe!("a server restarts with a snapshot of a later term than its own");
            self.term = term;
            self.voted_for = None;
        }
        if self.log.term_at(index) != Some(term) {
            probe!(
                Rare, "a server restarts with a log that contradicts its snapshot",
                if self.log.last_index() >= index
            );
            self.disk.needs_reset = self.log.lsn_at(self.log.last_index()).is_some_and(|lsn| lsn >= released);
            self.log.reset(index, term);
            self.journal.push((Lsn::ZERO, Record::Reset { index, term }));
        }
        let first = snapshot.map(|meta| Arc::new(meta.configuration.clone()));
        self.log.configure(index, first.unwrap_or_else(|| Arc::clone(&self.bootstrap)));
        probe!("a server restarts during joint consensus", if self.log.configuration().is_joint());
        self.log.on_durable(disk.durable);
        self.disk.durable = disk.durable;
        self.applied = self.commit;
        self.base = replica.first_index().prev();
        self.election.deadline = Some(replica.server.election.deadline);
    }

    fn replay_journal(&mut self) {
        for (lsn, record) in &self.journal {
            match record {
                Record::HardState { term, voted_for } => {
                    self.term = *term;
                    self.voted_for = *voted_for;
                }
                Record::Entry(entry) => {
                    let is_kept = self.log.lsn_at(entry.index).is_some_and(|lsn| lsn >= self.released);
                    let replaced = self.log.put(*lsn, entry);
                    let would_apply =
                        |old: &Entry| old.index > self.snapshot && old.configuration().is_some();
                    probe!("a server restarts with a replaced entry on its disk", if is_kept);
                    probe!(
                        "a server restarts with a replaced configuration on its disk",
                        if is_kept && replaced.iter().any(would_apply)
                    );
                }
                Record::Reset { index, term } => self.log.reset(*index, *term),
                Record::Commit(index) => self.commit = self.commit.max(*index),
            }
        }
    }
}
