//! What a server writes and executes, and the bookkeeping that must follow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Index, Input, InstallProgress, Lsn, NodeId, Pressure, Time, probe};

use super::{Shadow, Step};
use crate::server::Raft;
use crate::storage::record::{Entry, Record};

/// What a server has asked of its disk since its start, and what the disk has answered.
#[derive(Debug, Default)]
pub(super) struct ShadowDisk {
    /// The record up to which all records are durable.
    pub(super) durable: Lsn,
    /// The newest record of term and vote.
    pub(super) hard_state: Lsn,
    /// Whether the disk still has a log that recovery has discarded.
    pub(super) needs_reset: bool,
    pub(super) pressure: Pressure,
    /// The last record and the time of each step whose records are not durable yet.
    waiting: VecDeque<(Lsn, Time)>,
    /// When the pending health check was requested.
    probed: Option<Time>,
    /// The record that has replaced a configuration, until that record is durable.
    replaces_configuration: Option<Lsn>,
    /// The entry that has replaced an entry of a later term (§5.4.2, Figure 8), until that entry is committed.
    replaces_later_term: Option<Index>,
}

impl ShadowDisk {
    pub(super) fn on_durable(&mut self, lsn: Lsn) {
        self.durable = lsn;
        self.probed = None;
        while self.waiting.pop_front_if(|(last, _)| *last <= lsn).is_some() {}
        if self.replaces_configuration.take_if(|record| *record <= lsn).is_some() {
            probe!(Trigger, "the replacement of a configuration becomes durable");
        }
    }

    /// How long the oldest write or health check has been waiting.
    pub(super) fn lag(&self, now: Time) -> Duration {
        let busy_since = Time::earliest(&[self.waiting.front().map(|(_, since)| *since), self.probed]);
        now.since(busy_since.unwrap_or(now))
    }
}

impl Shadow {
    pub(super) fn apply_records(&mut self, step: &Step<'_>) -> CheckResult {
        let needs_reset = std::mem::take(&mut self.disk.needs_reset);
        require!(
            !needs_reset || step.resets_log(),
            "recovery-equals-replay",
            "leaves a log on its disk that does not continue its snapshot"
        );
        for (lsn, record) in &step.out.records {
            match record {
                Record::HardState { term, voted_for } => {
                    self.term = *term;
                    self.voted_for = *voted_for;
                    self.disk.hard_state = *lsn;
                }
                Record::Entry(entry) => self.apply_entry(step, *lsn, entry)?,
                Record::Reset { index, term } => self.log.reset(*index, *term),
                Record::Commit(_) => {}
            }
        }
        self.journal.extend_from_slice(&step.out.records);
        self.disk.waiting.extend(step.out.records.last().map(|(lsn, _)| (*lsn, step.now)));
        if step.out.probe {
            self.disk.probed.get_or_insert(step.now);
        }
        if let Input::Install(InstallProgress::Done(meta)) = step.input {
            require!(
                self.log.term_at(meta.index) == Some(meta.epoch),
                "snapshots-are-installed-rightly",
                "has a log that does not continue the installed snapshot {}",
                meta.index
            );
            self.log.configure(meta.index, Arc::new(meta.configuration.clone()));
            self.base = meta.index;
            self.commit = meta.index;
            self.applied = self.applied.max(meta.index);
            self.snapshot = meta.index;
            self.check_whole_log(step.replica)?;
        }
        Ok(())
    }

    fn apply_entry(&mut self, step: &Step<'_>, lsn: Lsn, entry: &Entry) -> CheckResult {
        let Entry { index, term, .. } = *entry;
        let follows = self.log.term_at(index.prev()).is_some_and(|before| before <= term);
        require!(
            follows && index > self.commit && term <= self.term,
            "logs-are-well-formed",
            "writes entry {index}@{term} in term {}, with entries up to {} and commit index {}",
            self.term,
            self.log.last_index(),
            self.commit
        );
        let has_undurable = self.log.durable_index() < self.log.last_index();
        let replaced = self.log.put(lsn, entry);
        let Some(first) = replaced.first() else { return Ok(()) };
        step.replica.assert_log_invariants();
        probe!(Rare, "an entry is replaced before it is durable", if has_undurable);
        probe!(
            "an entry is replaced for which a client waits",
            if replaced.iter().filter_map(Entry::id).any(|id| self.requests.has_proposal(id))
        );
        if first.term > term {
            self.disk.replaces_later_term = Some(index);
        }
        if replaced.iter().any(|entry| entry.configuration().is_some()) {
            self.disk.replaces_configuration = Some(lsn);
        }
        // Few servers ever read these records back for a follower, so the check tries the read at each server.
        let on_disk = replaced.into_iter().chain(step.written().cloned());
        let picked: Vec<Entry> = step.replica.server.log.pick(index, on_disk).collect();
        require!(
            picked.iter().eq(step.written()),
            "entries-equal-the-log",
            "would confuse new and replaced entries if it read its disk from entry {index} on"
        );
        Ok(())
    }

    /// Checks that the server executes the entries of its log, in order (invariant 3 of the contract).
    pub(super) fn apply_committed(&mut self, step: &Step<'_>) -> CheckResult {
        for slot in &step.out.committed {
            self.commit = self.commit.next();
            let is_equal = self.log.entry(self.commit).is_some_and(|entry| {
                (slot.index, slot.epoch) == (entry.index, entry.term)
                    && slot.proposals.iter().eq(entry.proposal())
                    && slot.configuration.as_ref() == entry.configuration()
            });
            require!(
                is_equal,
                "entries-equal-the-log",
                "executes a slot {} that is not its entry {}",
                slot.index,
                self.commit
            );
            require!(
                !self.is_installing(),
                "snapshots-are-installed-rightly",
                "executes entry {} while a snapshot replaces its state",
                slot.index
            );
        }
        if self.disk.replaces_later_term.take_if(|index| *index <= self.commit).is_some() {
            probe!(Trigger, "a server commits an entry that has replaced one of a later term");
        }
        Ok(())
    }

    /// Compares the server's bookkeeping with the shadow, without visiting each entry.
    pub(super) fn check_bookkeeping(&mut self, replica: &Raft) -> CheckResult {
        let log = &replica.server.log;
        let base = log.base_index();
        let evicted = log.evicted_index();
        let last = self.log.last_index();
        let durable = self.log.durable_index().max(base);
        let vote = |vote: Option<NodeId>| vote.unwrap_or_default().0;
        let values = [
            ("term", replica.term().0, self.term.0),
            ("vote", vote(replica.voted_for()), vote(self.voted_for)),
            ("commit index", replica.commit_index().0, self.commit.0),
            ("applied index", replica.server.applied.0, self.applied.0),
            ("snapshot", replica.server.snapshot_index().0, self.snapshot.0),
            ("last index", log.last_index().0, last.0),
            ("last term", log.last_term().0, self.log.last_term().0),
            ("durable index", log.durable_index().0, durable.0),
            ("term before the first entry", log.base_term().0, self.log.term_at(base).unwrap_or_default().0),
            ("bytes in memory", log.bytes() as u64, self.log.bytes(evicted, last) as u64),
            (
                "record of term and vote",
                replica.server.disk.hard_state().max(self.disk.durable).0,
                self.disk.hard_state.max(self.disk.durable).0,
            ),
        ];
        for (name, believed, real) in values {
            require!(
                believed == real,
                "state-follows-the-records",
                "has {believed} as its {name}, instead of {real}"
            );
        }
        require!(
            base <= self.snapshot && evicted <= self.commit.min(durable),
            "released-records-are-not-needed",
            "has dropped the entries up to {base} and evicted those up to {evicted}, with snapshot {}",
            self.snapshot
        );
        let used = replica.server.configurations.latest();
        require!(
            self.log.share_newest(used),
            "newest-configuration-applies",
            "uses configuration {}, which is not its newest configuration {}",
            used.index,
            self.log.configuration().index
        );
        self.check_position(replica, evicted)?;
        self.check_position(replica, last)
    }

    /// Checks that the server knows the term and the record of the entry at `index`.
    fn check_position(&self, replica: &Raft, index: Index) -> CheckResult {
        let log = &replica.server.log;
        if index < log.first_index() {
            return Ok(());
        }
        let records = log.records_around(index).unwrap_or_else(|| log.lsn_at(index)..=log.lsn_at(index));
        let record = self.log.lsn_at(index);
        let term = self.log.term_at(index);
        require!(
            log.term_at(index) == term && record.is_none_or(|record| records.contains(&record)),
            "state-follows-the-records",
            "expects entry {index}@{:?} in the records {records:?}, but has written {term:?} to {record:?}",
            log.term_at(index)
        );
        Ok(())
    }

    /// Compares each entry and each configuration of the server with the shadow.
    pub(super) fn check_whole_log(&self, replica: &Raft) -> CheckResult {
        replica.assert_log_invariants();
        for entry in self.log.entries_after(replica.first_index().prev()) {
            let index = entry.index;
            self.check_position(replica, index)?;
            require!(
                replica.entry(index).is_none_or(|kept| kept == entry),
                "entries-equal-the-log",
                "has an entry {index} that differs from its record"
            );
            let used = replica.configuration_at(index).index;
            require!(
                index < self.snapshot || used == self.log.configurations_since(index)[0].index,
                "newest-configuration-applies",
                "believes wrongly that configuration {used} applies at entry {index}"
            );
        }
        Ok(())
    }
}
