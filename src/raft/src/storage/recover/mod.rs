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

use consensusctl_core::{
    Committed, Configuration, DataId, Incomplete, Index, Lsn, NodeId, RecoverError, Recovered, Remains,
    Salvaged, Setup, SnapshotMeta, TrustedCluster,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng as _;

use super::disk::Disk;
use super::log::Log;
use super::record::{Entry, Record, Term};
use crate::message::CrashVector;
use crate::options::Options;
use crate::server::membership::Configurations;
use crate::server::proposals::Proposals;
use crate::server::reads::Reads;
use crate::server::rollback::RecoveryState;
use crate::server::{Clients, Election, Server, Snapshots};

/// Rebuilds a server. See [`consensusctl_core::Protocol::recover`].
pub(crate) fn recover(setup: Setup<Options>, recovered: Recovered<Record>) -> Result<Server, RecoverError> {
    let mut replay = Replay::of(recovered.records)?;
    // The record of the term may be missing if the log was repaired. Then the others do not count the server yet.
    let first = recovered.snapshot.as_ref().map_or(&setup.configuration, |meta| &meta.configuration);
    let counts = first.trusts(setup.id, setup.data) || replay.trusts(setup.id, setup.data);
    let term_pending = !counts && replay.assume_term();
    replay.check(recovered.snapshot.as_ref())?;
    let (log, reset_pending) = replay.build_log(recovered.snapshot.as_ref())?;
    let snapshot_term = recovered.snapshot.as_ref().map_or(Term::ZERO, |meta| meta.epoch);
    let (term, voted_for) = match replay.hard_state {
        Some((term, voted_for)) if term >= snapshot_term => (term, voted_for),
        _ => (snapshot_term, None),
    };
    let recovery = RecoveryState::new(&setup, replay.crash_vector);
    let commit_index = recovered.snapshot.as_ref().map_or(Index::ZERO, |meta| meta.index);
    let first = recovered.snapshot.as_ref().map_or(setup.configuration, |meta| meta.configuration.clone());
    let mut configurations = Configurations::new(first);
    log.range(log.base_index(), log.last_index()).for_each(|entry| configurations.append(entry));
    let election = Election {
        voted_for,
        leader: None,
        last_heard: setup.now,
        deadline: setup.now,
        removed: None,
        term_pending,
        rng: ChaCha8Rng::seed_from_u64(setup.seed),
    };
    let clients = Clients {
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
        disk: Disk::new(recovered.next_lsn, setup.now),
        commit_index,
        applied: commit_index,
        commit_point: None,
        lost: None,
        recovery,
        election,
        clients,
        snapshots: Snapshots { newest: recovered.snapshot, requested: None, receiving: None, reset_pending },
    };
    server.reset_election_timer();
    Ok(server)
}

/// See [`consensusctl_core::Protocol::salvage`]. A log has every committed entry if it could win an election among the
/// intact ones (§5.4.1).
pub(crate) fn salvage(
    trusted: &TrustedCluster,
    remains: Vec<Remains<Record>>,
) -> Vec<Result<Salvaged, RecoverError>> {
    let (mut logs, mut voters) = (Vec::new(), Vec::new());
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
    let mut replay = Replay::of(records)?;
    replay.assume_term();
    replay.check(snapshot)?;
    let (log, _) = replay.build_log(snapshot)?;
    Ok(log.range(log.base_index(), log.last_index()).map(Entry::to_committed).collect())
}

/// The state according to the records read so far.
#[derive(Default)]
struct Replay {
    last_lsn: Lsn,
    hard_state: Option<(Term, Option<NodeId>)>,
    crash_vector: CrashVector,
    /// The position after which the entries begin, if a record sets it.
    base: Option<(Index, Term)>,
    entries: Vec<(Lsn, Entry)>,
}

impl Replay {
    fn of(records: Vec<(Lsn, Record)>) -> Result<Self, RecoverError> {
        let mut replay = Self::default();
        for (lsn, record) in records {
            replay.apply(lsn, record).map_err(|why| RecoverError { lsn, why })?;
        }
        Ok(replay)
    }

    fn apply(&mut self, lsn: Lsn, record: Record) -> Result<(), String> {
        if lsn <= self.last_lsn {
            return Err(format!("it follows record {}", self.last_lsn));
        }
        self.last_lsn = lsn;
        match record {
            Record::HardState { term, voted_for, crash_vector } => {
                self.crash_vector = crash_vector;
                self.apply_hard_state(term, voted_for)
            }
            Record::Entry(entry) => self.apply_entry(lsn, entry),
            Record::Reset { index, term } => {
                self.base = Some((index, term));
                self.entries.clear();
                Ok(())
            }
        }
    }

    /// Terms never decrease, and a server votes at most once in each (§5.1, §5.2).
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

    /// An entry follows the last one, or replaces one and all after it.
    fn apply_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), String> {
        let Some(first) = self.entries.first().map(|(_, first)| first.index) else {
            return self.apply_first_entry(lsn, entry);
        };
        let last = self.entries.last().map_or(first, |(_, last)| last.index);
        if entry.index > last.next() {
            return Err(format!(
                "entry {} follows entry {last}: the entries between them are missing",
                entry.index
            ));
        }
        if entry.index < first {
            // It replaces entries that were cut, so none of the entries read so far are valid.
            self.entries.clear();
            return self.apply_first_entry(lsn, entry);
        }
        self.entries.truncate((entry.index.0 - first.0) as usize);
        if let Some((_, before)) = self.entries.last()
            && entry.term < before.term
        {
            return Err(format!(
                "entry {} of term {} follows one of term {}",
                entry.index, entry.term, before.term
            ));
        }
        self.entries.push((lsn, entry));
        Ok(())
    }

    fn apply_first_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), String> {
        if let Some((index, term)) = self.base {
            if entry.index != index.next() {
                return Err(format!("entry {} follows a log that was reset to {index}", entry.index));
            }
            if entry.term < term {
                return Err(format!("entry {} of term {} follows term {term}", entry.index, entry.term));
            }
        }
        if entry.index == Index::ZERO {
            return Err("there is no entry 0".to_owned());
        }
        self.entries.push((lsn, entry));
        Ok(())
    }

    /// Whether a configuration in the log trusts this data directory.
    fn trusts(&self, id: NodeId, data: DataId) -> bool {
        let mut configurations = self.entries.iter().filter_map(|(_, entry)| entry.configuration());
        configurations.any(|configuration| configuration.trusts(id, data))
    }

    /// The directory has a new id, because the end of its log was cut off, and perhaps the record of the term with it.
    /// The server promises nothing before it has caught up, so any term will do. Returns whether the record is missing.
    fn assume_term(&mut self) -> bool {
        let last = self.entries.last().map(|(_, last)| last.term);
        let missing = last.filter(|last| self.hard_state.is_none_or(|(term, _)| term < *last));
        if let Some(term) = missing {
            self.hard_state = Some((term, None));
        }
        missing.is_some()
    }

    /// Checks that need all records.
    fn check(&self, snapshot: Option<&SnapshotMeta>) -> Result<(), RecoverError> {
        let fail = |why: String| Err(RecoverError { lsn: self.last_lsn, why });
        let snapshot_index = snapshot.map_or(Index::ZERO, |meta| meta.index);
        let base = match (self.entries.first(), self.base) {
            (Some((_, first)), _) => first.index.prev(),
            (None, Some((index, _))) => index,
            (None, None) => Index::ZERO,
        };
        if base > snapshot_index {
            return fail(format!(
                "the log begins after index {base}, but the newest snapshot ends at {snapshot_index}: the \
                 entries between them are missing"
            ));
        }
        let term = self.hard_state.map(|(term, _)| term);
        match self.entries.last() {
            Some((lsn, last)) if term.is_none_or(|term| last.term > term) => Err(RecoverError {
                lsn: *lsn,
                why: format!(
                    "entry {} is of term {}, but there is no term record for it",
                    last.index, last.term
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Returns the log after the snapshot, and whether the one on disk must be discarded.
    fn build_log(&mut self, snapshot: Option<&SnapshotMeta>) -> Result<(Log, bool), RecoverError> {
        let (index, term) = snapshot.map_or((Index::ZERO, Term::ZERO), |meta| (meta.index, meta.epoch));
        let mut log = Log::new(index, term, Lsn::ZERO);
        let at_snapshot = match self.entries.iter().find(|(_, entry)| entry.index == index) {
            Some((_, entry)) => Some(entry.term),
            // The entries begin right after the snapshot. Their predecessor is the snapshot's last entry, because of a
            // cut or a reset.
            None if self.entries.first().is_some_and(|(_, first)| first.index == index.next()) => {
                Some(self.base.filter(|base| base.0 == index).map_or(term, |base| base.1))
            }
            None => None,
        };
        if at_snapshot != Some(term) {
            return Ok((
                log,
                !self.entries.is_empty() || self.base.is_some_and(|base| base != (index, term)),
            ));
        }
        for (lsn, entry) in self.entries.drain(..).filter(|(_, entry)| entry.index > index) {
            if entry.term < log.last_term() {
                let why = format!(
                    "entry {} of term {} follows a snapshot of a later term",
                    entry.index, entry.term
                );
                return Err(RecoverError { lsn, why });
            }
            log.append(entry, lsn);
        }
        log.on_durable(self.last_lsn);
        Ok((log, false))
    }
}

#[cfg(test)]
mod tests;
