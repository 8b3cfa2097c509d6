//! The log as the protocol sees it, after a base that the snapshot covers. Only its tail is in memory.
//!
//! ```text
//!  base                                            evicted                last
//!   │ run │ run │ run │ run │ run │ run │ run │ run │ e e e e e e e e e e e │
//!   └─────────── on disk only ──────────────────────┴────── in memory ──────┘
//! ```

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

use consensusctl_core::{Index, Lsn};

use super::record::{Entry, Term};
use crate::options::Options;

/// The Raft log: its entries, each with the number of its record on disk. The *base* is the position just before the
/// first entry.
///
/// Invariants:
///
/// 1. Entries are consecutive: the first follows the base, and each of the others follows its predecessor.
/// 2. Terms never decrease from one entry to the next, and are never below the base's.
/// 3. Record numbers increase from each entry to the next, so the durable entries are a prefix. Record numbers are
///    never reused, so when the write of a replaced entry ends late, it is not mistaken for the write of the new entry
///    at the same index.
/// 4. `durable` is the last index of that prefix, and is not below the base.
/// 5. Only durable entries are evicted from memory, and they are never replaced.
#[derive(Debug, Default)]
pub(crate) struct Log {
    base_index: Index,
    base_term: Term,
    /// The number of the on-disk record that determines the log's base, the position just before its first entry.
    ///
    /// Zero if the base is known only from the snapshot.
    base_lsn: Lsn,
    /// The running total of entry bytes just before the first entry, counted since this log was created.
    base_end: u64,
    /// The entries that are only on disk, summarised in groups of consecutive entries.
    runs: VecDeque<StoredEntries>,
    /// The last index of the last run, or the base if there is no run.
    evicted: Index,
    /// The entries in memory, which follow the evicted entries.
    slots: VecDeque<LogSlot>,
    durable: Index,
}

/// A summary of a run of consecutive log entries that were evicted from memory and are now only on disk.
///
/// The entries of a run have the same term, and together fit into one message.
#[derive(Debug)]
struct StoredEntries {
    last: Index,
    term: Term,
    /// The range of on-disk records that holds these entries. It may also contain unrelated records.
    records: RangeInclusive<Lsn>,
    /// The cumulative size of the log's entries up to and including index `last`, counted as in [`LogSlot`].
    end: u64,
}

#[derive(Debug)]
struct LogSlot {
    entry: Entry,
    lsn: Lsn,
    /// The total size of all entries up to this entry, since this log was created. The difference of two such totals is
    /// the size of a range.
    end: u64,
}

impl Log {
    /// An empty log that continues after `index`.
    pub(crate) fn new(index: Index, term: Term, lsn: Lsn) -> Self {
        Self {
            base_index: index,
            base_term: term,
            base_lsn: lsn,
            evicted: index,
            durable: index,
            ..Self::default()
        }
    }

    pub(crate) fn base_index(&self) -> Index {
        self.base_index
    }

    pub(crate) fn base_term(&self) -> Term {
        self.base_term
    }

    pub(crate) fn first_index(&self) -> Index {
        self.base_index.next()
    }

    pub(crate) fn last_index(&self) -> Index {
        Index(self.evicted_index().0 + self.slots.len() as u64)
    }

    /// The index just before the first entry in memory.
    pub(crate) fn evicted_index(&self) -> Index {
        self.evicted
    }

    pub(crate) fn last_term(&self) -> Term {
        let evicted_term = || self.runs.back().map_or(self.base_term, |run| run.term);
        self.slots.back().map_or_else(evicted_term, |slot| slot.entry.term)
    }

    /// The last index up to which all entries are on this server's disk.
    pub(crate) fn durable_index(&self) -> Index {
        self.durable
    }

    /// The size of the entries in memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.slots.back().map_or(0, |slot| (slot.end - self.evicted_end()) as usize)
    }

    /// The size in bytes of the entries after `after`, up to `up_to`, which must not exceed the last index. The size is
    /// an estimate for entries that were evicted from memory.
    pub(crate) fn bytes_between(&self, after: Index, up_to: Index) -> usize {
        self.end_at(up_to).saturating_sub(self.end_at(after)) as usize
    }

    fn slot(&self, index: Index) -> Option<&LogSlot> {
        let offset = index.0.checked_sub(self.evicted_index().next().0)?;
        self.slots.get(offset as usize)
    }

    /// The position in `runs` of the group of evicted entries that contains `index`.
    fn run_position(&self, index: Index) -> Option<usize> {
        let is_evicted = self.base_index < index && index <= self.evicted;
        is_evicted.then(|| self.runs.partition_point(|run| run.last < index))
    }

    #[inline]
    fn run(&self, index: Index) -> Option<&StoredEntries> {
        match index.cmp(&self.evicted) {
            Ordering::Greater => None,
            Ordering::Equal => self.runs.back(),
            Ordering::Less => self.run_position(index).map(|position| &self.runs[position]),
        }
    }

    /// The log index just before `runs[position]`, and the running total of entry bytes at that index.
    fn before_run(&self, position: usize) -> (Index, u64) {
        let before = position.checked_sub(1).map(|position| &self.runs[position]);
        before.map_or((self.base_index, self.base_end), |run| (run.last, run.end))
    }

    /// The running total of entry bytes just before the first entry in memory.
    fn evicted_end(&self) -> u64 {
        self.runs.back().map_or(self.base_end, |run| run.end)
    }

    /// The running total of entry bytes up to `index`.
    #[inline]
    fn end_at(&self, index: Index) -> u64 {
        match index.cmp(&self.evicted) {
            Ordering::Greater => self.slot(index).map_or(self.base_end, |slot| slot.end),
            Ordering::Equal => self.evicted_end(),
            Ordering::Less => self.estimate_end_at(index),
        }
    }

    /// Estimates the running total of entry bytes at an evicted entry, as if all entries of its run had the same size.
    fn estimate_end_at(&self, index: Index) -> u64 {
        let Some(position) = self.run_position(index) else { return self.base_end };
        let run = &self.runs[position];
        let (before, start) = self.before_run(position);
        start + (run.end - start) * (index.0 - before.0) / (run.last.0 - before.0)
    }

    /// The entry at `index`, if it is in memory.
    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        self.slot(index).map(|slot| &slot.entry)
    }

    /// The term of the entry at `index`; `None` outside the log. The term is also known for the index just before the
    /// first entry.
    #[inline]
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base_index {
            Some(self.base_term)
        } else {
            self.entry(index).map(|entry| entry.term).or_else(|| Some(self.run(index)?.term))
        }
    }

    /// Returns the record number up to which the write-ahead log must be durable for all entries up to `index` to be
    /// durable.
    ///
    /// Returns zero if there is no record to wait for.
    #[inline]
    pub(crate) fn lsn_at(&self, index: Index) -> Lsn {
        let evicted = || self.run(index).map_or(self.base_lsn, |run| *run.records.end());
        self.slot(index).map_or_else(evicted, |slot| slot.lsn)
    }

    /// The oldest on-disk record that must be kept for the entries of this log.
    pub(crate) fn first_lsn(&self) -> Option<Lsn> {
        self.runs.front().map(|run| *run.records.start()).or_else(|| Some(self.slots.front()?.lsn))
    }

    /// The range of on-disk records to read for the evicted entry at `index`. It covers the whole [`StoredEntries`]
    /// that contains the entry.
    pub(crate) fn records_around(&self, index: Index) -> Option<RangeInclusive<Lsn>> {
        self.run(index).map(|run| run.records.clone())
    }

    /// Filters entries that were `read` from disk, keeping those from index `from` on that are still in this log.
    ///
    /// The disk may also hold entries that were replaced since. Comparing index and term is enough to tell them apart
    /// (Log Matching, §5.3).
    pub(crate) fn pick(&self, from: Index, read: impl Iterator<Item = Entry>) -> impl Iterator<Item = Entry> {
        let mut next = from;
        read.filter(move |entry| {
            let is_next = entry.index == next && self.term_at(next) == Some(entry.term);
            next = if is_next { next.next() } else { next };
            is_next
        })
    }

    /// The last index up to `up_to` for which `holds` is true, or else the index before the first entry. `holds` must
    /// be true for a prefix of the log.
    fn last_where(&self, up_to: Index, holds: impl Fn(Index) -> bool) -> Index {
        let mut low = self.base_index.0;
        let mut high = up_to.min(self.last_index()).0;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            (low, high) = if holds(Index(middle)) { (middle, high) } else { (low, middle - 1) };
        }
        Index(low)
    }

    /// Whether a log that ends with `last_index` and `last_term` is at least as up to date as this one (§5.4.1).
    pub(crate) fn is_up_to_date(&self, last_index: Index, last_term: Term) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last_index())
    }

    /// Returns the index and term of the last entry whose index is at most `index` and whose term is at most `term`.
    ///
    /// This is the last entry that can match another log which has `term` at `index`. The result is never below the
    /// base, the position at which this log begins.
    pub(crate) fn last_not_above(&self, index: Index, term: Term) -> (Index, Term) {
        // The terms are sorted because of invariant 2.
        let found = self.last_where(index, |index| self.term_at(index) <= Some(term));
        (found, self.term_at(found).unwrap_or(self.base_term))
    }

    /// Appends an entry after the last one.
    pub(crate) fn append(&mut self, entry: Entry, lsn: Lsn) {
        let last = self.last_index();
        assert_follows((last, self.last_term(), self.lsn_at(last)), &entry, lsn);
        let end = self.end_at(self.last_index()) + entry.size() as u64;
        self.slots.push_back(LogSlot { entry, lsn, end });
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        assert!(index > self.evicted_index(), "log invariant 5: evicted entries are never replaced");
        self.slots.truncate((index.0 - self.evicted_index().next().0) as usize);
        self.durable = self.durable.min(self.last_index());
    }

    /// Drops the oldest entries from memory. They remain on disk.
    ///
    /// Only durable entries up to the index `committed` are eligible, because later entries may still be replaced. The
    /// newest `keep` bytes of the eligible entries stay in memory.
    pub(crate) fn evict(&mut self, committed: Index, keep: usize, options: &Options) {
        let last = committed.min(self.durable);
        let end = self.end_at(last);
        while let Some(slot) =
            self.slots.pop_front_if(|slot| slot.entry.index <= last && end - slot.end >= keep as u64)
        {
            let LogSlot { entry: Entry { index, term, .. }, lsn, end } = slot;
            let (before, start) = self.before_run(self.runs.len().saturating_sub(1));
            let fits = index.0 - before.0 <= options.max_append_entries as u64
                && end - start <= options.max_append_bytes as u64;
            // A run whose beginning is compacted would always fit, and keep its first record for ever.
            let can_grow =
                |run: &mut StoredEntries| run.term == term && fits && *run.records.start() > self.base_lsn;
            let first = self.runs.pop_back_if(can_grow).map_or(lsn, |run| *run.records.start());
            self.runs.push_back(StoredEntries { last: index, term, records: first..=lsn, end });
            self.evicted = index;
        }
        // Release the memory when a long tail has become short.
        if self.slots.capacity() > 4096 && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(self.slots.len() * 2);
        }
    }

    /// Removes the entries up to `index`, which a durable snapshot covers.
    pub(crate) fn compact_to(&mut self, index: Index) {
        let Some(term) = self.term_at(index).filter(|_| index > self.base_index) else { return };
        (self.base_term, self.base_lsn, self.base_end) = (term, self.lsn_at(index), self.end_at(index));
        self.slots.drain(..index.0.saturating_sub(self.evicted_index().0) as usize);
        while self.runs.pop_front_if(|run| run.last <= index).is_some() {}
        self.base_index = index;
        self.evicted = self.evicted.max(index);
        self.durable = self.durable.max(index);
    }

    /// Sets the term of the entry just before the first one, which may be unknown after the log was read from disk.
    pub(crate) fn set_base_term(&mut self, term: Term) {
        self.base_term = term;
    }

    /// The highest index up to which the log can be compacted while retaining at least `keep` bytes of the entries up
    /// to `snapshot`.
    pub(crate) fn compaction_point(&self, snapshot: Index, keep: usize) -> Index {
        let snapshot = snapshot.min(self.last_index());
        self.last_where(snapshot, |index| self.bytes_between(index, snapshot) >= keep)
    }

    /// Notes that all records up to `lsn` are on disk.
    pub(crate) fn on_durable(&mut self, lsn: Lsn) {
        while let Some(slot) = self.slot(self.durable.next())
            && slot.lsn <= lsn
        {
            self.durable = self.durable.next();
        }
    }

    /// Entries from `from` on, which must be in memory, limited by number and size; at least one if there is any.
    pub(crate) fn slice(&self, from: Index, max_entries: usize, max_bytes: usize) -> Vec<Entry> {
        let start = from.0.saturating_sub(self.evicted_index().next().0) as usize;
        let limit = self.end_at(from.prev()) + max_bytes as u64;
        let slots = self.slots.range(start.min(self.slots.len())..);
        slots
            .take(max_entries)
            .enumerate()
            .take_while(|(position, slot)| *position == 0 || slot.end <= limit)
            .map(|(_, slot)| slot.entry.clone())
            .collect()
    }

    /// The entries in memory after `after`, up to `up_to`.
    pub(crate) fn range(&self, after: Index, up_to: Index) -> impl Iterator<Item = &Entry> {
        let evicted = self.evicted_index();
        let start = (after.0.saturating_sub(evicted.0) as usize).min(self.slots.len());
        let end = (up_to.0.saturating_sub(evicted.0) as usize).clamp(start, self.slots.len());
        self.slots.range(start..end).map(|slot| &slot.entry)
    }

    /// Checks the invariants for all entries in memory, so it takes time in proportion to their number.
    pub(crate) fn assert_invariants(&self) {
        let evicted = self.evicted_index();
        assert!(evicted <= self.durable, "log invariant 5: only durable entries are evicted");
        let mut before = (evicted, self.term_at(evicted).unwrap_or_default(), self.lsn_at(evicted));
        for LogSlot { entry, lsn, .. } in &self.slots {
            assert_follows(before, entry, *lsn);
            before = (entry.index, entry.term, *lsn);
        }
        assert!(
            (self.base_index..=self.last_index()).contains(&self.durable),
            "log invariant 4: the durable entries are a prefix"
        );
    }
}

/// Asserts log invariants 1 to 3 for an entry and the one before it.
fn assert_follows(before: (Index, Term, Lsn), entry: &Entry, lsn: Lsn) {
    assert_eq!(entry.index, before.0.next(), "log invariant 1: entries are consecutive");
    assert!(entry.term >= before.1, "log invariant 2: terms never decrease");
    assert!(lsn > before.2, "log invariant 3: record numbers increase");
}

#[cfg(test)]
mod tests;
