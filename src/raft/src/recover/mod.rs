//! Rebuilding a server from its snapshot and its records.
//!
//! The log on disk is only cut at segment boundaries, so its first records may be older than the snapshot, and are not
//! needed. What counts is the state after the last record. A crash can leave three irregular states behind without any
//! disk fault, and recovery handles them:
//!
//! - The snapshot is newer than the log, or the log has another entry at its index: the server crashed between the
//!   installation of a leader's snapshot and the [`Record::Reset`] after it. The log is discarded.
//! - The snapshot's term is above the last term in the log: the snapshot was installed before the record of the term
//!   was durable. No promise of that term can have left the server, so it continues in that term without a vote.
//! - The log begins at or below the snapshot's index, because older records were cut.
//!
//! Any other inconsistency is an error, and the server does not start.
//!
//! The log may be as large as the state. So at each [`Record::Commit`], the entries up to it are executed and evicted.

use std::sync::Arc;

use consensusctl_core::transport::Paths;
use consensusctl_core::{
    CommitHistory, Committed, Configuration, Incomplete, Index, Lsn, NodeId, RecoverError, Recovered,
    Remains, Salvaged, Setup, SnapshotMeta, TrustedCluster,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng as _;

use crate::options::Options;
use crate::server::backlog::Backlog;
use crate::server::membership::Configurations;
use crate::server::proposals::Proposals;
use crate::server::reads::Reads;
use crate::server::silence::Arrivals;
use crate::server::stalls::Stalls;
use crate::server::{ClientRequests, Election, Server, Snapshots};
use crate::storage::disk::ServerDisk;
use crate::storage::log::Log;
use crate::storage::record::{Entry, Record, Term};

/// Rebuilds a server. See [`consensusctl_core::Protocol::recover`].
pub(crate) fn recover(
    setup: Setup<Options>,
    recovered: Recovered<'_, Record>,
) -> Result<Server, RecoverError> {
    let Recovered { snapshot, snapshot_size, records, next_lsn, mut execute, preview } = recovered;
    let mut replay = ReplayedState::new(snapshot.as_ref());
    for (lsn, record) in records {
        replay.apply(lsn, record)?;
        replay.execute_committed(&mut execute, &setup.options);
    }
    // The record of the term may be missing if the log was repaired. Then the others do not count the server yet.
    let first = snapshot.as_ref().map_or(&setup.configuration, |meta| &meta.configuration);
    let trusts = |configuration: &Configuration| configuration.trusts(setup.id, setup.data);
    let counts = trusts(first) || replay.configurations.iter().any(|configuration| trusts(configuration));
    let term_pending = !counts && replay.assume_term();
    replay.check()?;
    let (log, reset_pending) = replay.finish()?;
    log.range(replay.executed, log.last_index()).map(Entry::to_committed).for_each(preview);
    let snapshot_term = replay.snapshot.1;
    let (term, voted_for) = match replay.hard_state {
        Some((term, voted_for)) if term >= snapshot_term => (term, voted_for),
        _ => (snapshot_term, None),
    };
    let commit_index = replay.executed;
    let mut configurations = Configurations::new(first.clone());
    let later = |configuration: &Arc<Configuration>| configuration.index > replay.snapshot.0;
    replay.configurations.into_iter().filter(later).for_each(|later| configurations.push(later));
    let election = Election {
        voted_for,
        leader: None,
        last_heard: setup.now,
        deadline: setup.now,
        is_postponed: false,
        is_stalled: false,
        removed: None,
        term_pending,
        rng: ChaCha8Rng::seed_from_u64(setup.seed),
    };
    let clients = ClientRequests {
        proposals: Proposals::new(setup.incarnation),
        reads: Reads::new(setup.incarnation),
        timeout: setup.request_timeout,
        retry_deadline: setup.now + setup.options.retry_interval(),
    };
    let mut server = Server {
        id: setup.id,
        data: setup.data,
        configurations,
        options: setup.options,
        now: setup.now,
        term,
        log,
        disk: ServerDisk::new(next_lsn, replay.hard_state_lsn, setup.now),
        commit_index,
        recorded_commit: commit_index,
        applied: commit_index,
        history: CommitHistory::default(),
        lost: None,
        election,
        clients,
        snapshots: Snapshots {
            retention_pending: snapshot.is_some(),
            newest: snapshot,
            size: snapshot_size,
            compact_to: Index::ZERO,
            requested: None,
            receiving: None,
            reset_pending,
        },
        paths: Paths::default(),
        arrivals: Arrivals::default(),
        stalls: Stalls::default(),
        backlog: Backlog::new(),
    };
    server.plan_compaction();
    server.reset_election_timer();
    Ok(server)
}

/// Extracts the log entries from the data of stopped servers, for disaster recovery.
///
/// A log is marked as possibly incomplete unless it is at least as up to date as the intact logs of a quorum. A server
/// with such a log could win an election, and so has every committed entry (§5.4.1).
///
/// See [`consensusctl_core::DisasterRecovery::salvage`].
pub(crate) fn salvage(
    trusted: &TrustedCluster,
    remains: Vec<Remains<Record>>,
) -> Vec<Result<Salvaged, RecoverError>> {
    let mut logs = Vec::new();
    let mut voters = Vec::new();
    for Remains { id, intact, snapshot, records, .. } in remains {
        logs.push(entries_after(snapshot.as_ref(), records).map(|slots| {
            let base = snapshot.as_ref().map_or((Term::ZERO, Index::ZERO), |meta| (meta.epoch, meta.index));
            let last = slots.last().map_or(base, |slot| (slot.epoch, slot.index));
            voters.extend(intact.map(|data| (id, data, last)));
            (snapshot, slots, last)
        }));
    }
    let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
    let elect = |(snapshot, slots, last): (Option<SnapshotMeta>, Vec<Committed>, (Term, Index))| {
        let newest = slots.iter().rev().find_map(|slot| slot.configuration.as_deref());
        let members = newest.or(snapshot.as_ref().map(|meta| &meta.configuration)).unwrap_or(&bootstrap);
        let tally = members.tally(|id| {
            voters.iter().any(|(voter, data, own)| *voter == id && members.trusts(id, *data) && *own <= last)
        });
        let incomplete = (!tally.is_quorum()).then_some(Incomplete::NoQuorum(tally));
        Salvaged { slots, committed: snapshot.map_or(Index::ZERO, |meta| meta.index), incomplete }
    };
    logs.into_iter().map(|log| log.map(elect)).collect()
}

/// All entries after a snapshot, whether or not they were committed.
fn entries_after(
    snapshot: Option<&SnapshotMeta>,
    records: Vec<(Lsn, Record)>,
) -> Result<Vec<Committed>, RecoverError> {
    let mut replay = ReplayedState::new(snapshot);
    records.into_iter().try_for_each(|(lsn, record)| replay.apply(lsn, record))?;
    replay.assume_term();
    replay.check()?;
    let (log, _) = replay.finish()?;
    Ok(log.range(replay.snapshot.0, log.last_index()).map(Entry::to_committed).collect())
}

/// The state according to the records read so far.
#[derive(Default)]
struct ReplayedState {
    /// The position of the newest snapshot.
    snapshot: (Index, Term),
    last_lsn: Lsn,
    hard_state: Option<(Term, Option<NodeId>)>,
    hard_state_lsn: Lsn,
    /// The log read so far; `None` before the first entry or reset.
    log: Option<Log>,
    /// Whether the log starts at a [`Record::Reset`]. If not, older records may have been deleted, and the term of the
    /// entry before the first is unknown.
    is_reset: bool,
    /// The configurations in the log.
    configurations: Vec<Arc<Configuration>>,
    /// The last entry of the log that is known to be committed.
    committed: Index,
    /// The last entry that has been applied to the state machine, through the snapshot or during the replay.
    executed: Index,
}

impl ReplayedState {
    fn new(snapshot: Option<&SnapshotMeta>) -> Self {
        let snapshot = snapshot.map_or((Index::ZERO, Term::ZERO), |meta| (meta.index, meta.epoch));
        Self { snapshot, executed: snapshot.0, ..Self::default() }
    }

    fn apply(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoverError> {
        let last_lsn = std::mem::replace(&mut self.last_lsn, lsn);
        let applied = match record {
            _ if lsn <= last_lsn => Err(format!("it follows record {last_lsn}")),
            Record::HardState { term, voted_for } => {
                self.hard_state_lsn = lsn;
                self.apply_hard_state(term, voted_for)
            }
            Record::Entry(entry) => self.apply_entry(lsn, entry),
            Record::Reset { index, term } => self.apply_reset(index, term),
            Record::Commit(index) => self.apply_commit(index),
        };
        applied.map_err(|why| RecoverError { lsn, why })
    }

    /// Replays a record of term and vote. Terms never decrease, and a server votes at most once in each (§5.1, §5.2).
    fn apply_hard_state(&mut self, term: Term, voted_for: Option<NodeId>) -> Result<(), String> {
        if let Some((before, vote)) = self.hard_state {
            if term < before {
                return Err(format!("the term goes back from {before} to {term}"));
            }
            if term == before && vote.is_some() && vote != voted_for {
                return Err(format!("the vote in term {term} changes"));
            }
        }
        self.hard_state = Some((term, voted_for));
        Ok(())
    }

    /// Replays an entry. The entry either follows the last entry, or replaces an entry and all later entries.
    fn apply_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), String> {
        let Entry { index, term, .. } = entry;
        if index == Index::ZERO {
            return Err("there is no entry 0".to_owned());
        }
        if index <= self.committed {
            return Err(format!("entry {index} replaces one that was committed"));
        }
        // If it replaces entries that were cut, none of the entries read so far are valid.
        self.log.take_if(|log| index <= log.base_index() && !self.is_reset);
        let log = self.log.get_or_insert_with(|| Log::new(index.prev(), Term::ZERO, Lsn::ZERO));
        let base = log.base_index();
        let last = log.last_index();
        if index <= base || (index > last.next() && last == base) {
            return Err(format!("entry {index} follows a log that was reset to {base}"));
        }
        if index > last.next() {
            return Err(format!("entry {index} follows entry {last}: the entries between them are missing"));
        }
        log.truncate_from(index);
        if term < log.last_term() {
            return Err(format!("entry {index} of term {term} follows one of term {}", log.last_term()));
        }
        while self.configurations.pop_if(|configuration| configuration.index >= index).is_some() {}
        self.configurations.extend(entry.configuration().cloned());
        log.append(entry, lsn);
        log.on_durable(lsn);
        Ok(())
    }

    /// Replays a [`Record::Reset`], which discards the log after a snapshot was installed. Fails if the newest snapshot
    /// is older than the reset.
    fn apply_reset(&mut self, index: Index, term: Term) -> Result<(), String> {
        if self.executed > self.snapshot.0.max(index) {
            return Err(format!("the log is reset to {index}, but entry {} was committed", self.executed));
        }
        self.log = Some(Log::new(index, term, Lsn::ZERO));
        self.is_reset = true;
        self.configurations.clear();
        self.committed = Index::ZERO;
        Ok(())
    }

    fn apply_commit(&mut self, index: Index) -> Result<(), String> {
        // Without a log, the entries were cut.
        let Some(last) = self.log.as_ref().map(Log::last_index) else { return Ok(()) };
        if index > last {
            return Err(format!("entry {index} is committed, but the log ends at {last}"));
        }
        self.committed = self.committed.max(index);
        Ok(())
    }

    /// Whether the log has the last entry of the snapshot, or begins right after it.
    fn continues_snapshot(&self, log: &Log) -> bool {
        let (index, term) = self.snapshot;
        log.term_at(index) == Some(term) || (log.base_index() == index && !self.is_reset)
    }

    /// Passes the committed entries that have not been executed yet to `execute`, then evicts committed entries from
    /// memory.
    fn execute_committed(&mut self, execute: &mut dyn FnMut(Committed), options: &Options) {
        if let Some(log) = self.log.as_ref().filter(|log| self.continues_snapshot(log)) {
            log.range(self.executed, self.committed).map(Entry::to_committed).for_each(execute);
            self.executed = self.executed.max(self.committed);
        }
        if let Some(log) = &mut self.log {
            log.evict(self.committed, 0, options);
        }
    }

    /// The log, if it has any entry.
    fn entries(&self) -> Option<&Log> {
        self.log.as_ref().filter(|log| log.last_index() > log.base_index())
    }

    /// Raises the current term to the term of the last log entry, if the stored term is lower or missing. Returns
    /// whether it did so.
    ///
    /// The record that stores the term and vote can be lost when the end of the log is cut off. Inferring the term is
    /// safe, because the data directory then gets a new id, so the server does not count towards quorums until it has
    /// caught up.
    fn assume_term(&mut self) -> bool {
        let last = self.entries().map(Log::last_term);
        let missing = last.filter(|last| self.hard_state.is_none_or(|(term, _)| term < *last));
        if let Some(term) = missing {
            self.hard_state = Some((term, None));
        }
        missing.is_some()
    }

    /// Checks the fully replayed log: there must be no gap after the snapshot, and no entry's term may exceed the
    /// stored term.
    fn check(&self) -> Result<(), RecoverError> {
        let base = self.log.as_ref().map_or(Index::ZERO, Log::base_index);
        let snapshot = self.snapshot.0;
        if base > snapshot {
            let why = format!(
                "the log begins after index {base}, but the newest snapshot ends at {snapshot}: the entries between \
                 them are missing"
            );
            return Err(RecoverError { lsn: self.last_lsn, why });
        }
        match self.entries() {
            Some(log) if self.hard_state.is_none_or(|(term, _)| log.last_term() > term) => {
                let index = log.last_index();
                let term = log.last_term();
                let why = format!("entry {index} is of term {term}, but there is no term record for it");
                Err(RecoverError { lsn: log.lsn_at(index), why })
            }
            _ => Ok(()),
        }
    }

    /// Returns the log, and whether the log on disk must be discarded because it does not continue the snapshot.
    fn finish(&mut self) -> Result<(Log, bool), RecoverError> {
        let (index, term) = self.snapshot;
        let (mut log, is_discarded) = match self.log.take() {
            Some(log) if self.continues_snapshot(&log) => (log, false),
            other => {
                self.configurations.clear();
                (Log::new(index, term, Lsn::ZERO), other.is_some())
            }
        };
        if let Some(next) = log.term_at(index.next()).filter(|next| *next < term) {
            let why = format!("entry {} of term {next} follows a snapshot of a later term", index.next());
            return Err(RecoverError { lsn: log.lsn_at(index.next()), why });
        }
        if log.base_index() == index {
            log.set_base_term(term);
        } else if !self.is_reset && log.base_index() > Index::ZERO {
            // The first entry becomes the base, so that its term is known.
            log.compact_to(log.first_index());
        }
        Ok((log, is_discarded))
    }
}

#[cfg(test)]
mod tests;
