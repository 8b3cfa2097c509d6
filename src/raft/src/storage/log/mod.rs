//! The log as the protocol sees it: in memory, after a base that the snapshot covers.

use std::collections::VecDeque;

use consensusctl_core::{Index, Lsn};

use super::record::{Entry, Term};

/// The entries after a base, each with the number of its record on disk.
///
/// Invariants:
///
/// 1. Entries are consecutive: the first follows the base, and each of the others follows its predecessor.
/// 2. Terms never decrease from one entry to the next, and are never below the base's.
/// 3. Record numbers increase from each entry to the next, so the durable entries are a prefix. Record numbers are
///    never reused, so when the write of a replaced entry ends late, it is not mistaken for the write of the new entry
///    at the same index.
/// 4. `durable` is the last index of that prefix, and is not below the base.
#[derive(Debug, Default)]
pub(crate) struct Log {
    base_index: Index,
    base_term: Term,
    /// The number of the record that sets the base; zero if only the snapshot does.
    base_lsn: Lsn,
    /// The total size of all entries up to the base, since this log was created.
    base_end: u64,
    slots: VecDeque<LogSlot>,
    durable: Index,
}

#[derive(Debug)]
struct LogSlot {
    entry: Entry,
    lsn: Lsn,
    /// The total size of all entries up to this one, since this log was created. The difference of two is the size of a
    /// range.
    end: u64,
}

impl Log {
    /// An empty log that continues after `index`.
    pub(crate) fn new(index: Index, term: Term, lsn: Lsn) -> Self {
        Self { base_index: index, base_term: term, base_lsn: lsn, durable: index, ..Self::default() }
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
        Index(self.base_index.0 + self.slots.len() as u64)
    }

    pub(crate) fn last_term(&self) -> Term {
        self.slots.back().map_or(self.base_term, |slot| slot.entry.term)
    }

    /// The last index up to which all entries are on this server's disk.
    pub(crate) fn durable_index(&self) -> Index {
        self.durable
    }

    /// The size of the entries in memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        (self.end_at(self.last_index()) - self.base_end) as usize
    }

    /// The size of the entries after `after`, up to `up_to`, in bytes. `up_to` must not be above the last index.
    pub(crate) fn bytes_between(&self, after: Index, up_to: Index) -> usize {
        self.end_at(up_to).saturating_sub(self.end_at(after)) as usize
    }

    fn slot(&self, index: Index) -> Option<&LogSlot> {
        let offset = index.0.checked_sub(self.first_index().0)?;
        self.slots.get(offset as usize)
    }

    fn end_at(&self, index: Index) -> u64 {
        self.slot(index).map_or(self.base_end, |slot| slot.end)
    }

    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        self.slot(index).map(|slot| &slot.entry)
    }

    /// The term of the entry at `index`, or of the base; `None` before and after the log.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base_index {
            Some(self.base_term)
        } else {
            self.entry(index).map(|entry| entry.term)
        }
    }

    /// The record that must be durable for all entries up to `index` to be durable; zero if there is none.
    pub(crate) fn lsn_at(&self, index: Index) -> Lsn {
        self.slot(index).map_or(self.base_lsn, |slot| slot.lsn)
    }

    /// The record of the first entry in memory.
    pub(crate) fn first_lsn(&self) -> Option<Lsn> {
        self.slots.front().map(|slot| slot.lsn)
    }

    /// Whether a log that ends with `last_index` and `last_term` is at least as up to date as this one (§5.4.1).
    pub(crate) fn is_up_to_date(&self, last_index: Index, last_term: Term) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last_index())
    }

    /// The last position at or before `index` whose term is not above `term`, with its term: the last position where
    /// two logs can match. Never below the base.
    pub(crate) fn last_not_above(&self, index: Index, term: Term) -> (Index, Term) {
        // The terms are sorted because of invariant 2.
        let count = self.slots.partition_point(|slot| slot.entry.index <= index && slot.entry.term <= term);
        let found = Index(self.base_index.0 + count as u64);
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
        assert!(index > self.base_index, "only entries in memory can be truncated");
        self.slots.truncate((index.0 - self.first_index().0) as usize);
        self.durable = self.durable.min(self.last_index());
    }

    /// Removes the entries up to `index`, which a durable snapshot covers.
    pub(crate) fn compact_to(&mut self, index: Index) {
        if index <= self.base_index {
            return;
        }
        let Some(slot) = self.slot(index) else { return };
        (self.base_term, self.base_lsn, self.base_end) = (slot.entry.term, slot.lsn, slot.end);
        self.slots.drain(..=(index.0 - self.first_index().0) as usize);
        self.base_index = index;
        self.durable = self.durable.max(index);
        // Release the memory when a large log has become small.
        if self.slots.capacity() > 4096 && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(self.slots.len() * 2);
        }
    }

    /// The highest index up to which entries can be removed while at least `keep` bytes up to `snapshot` stay.
    pub(crate) fn compaction_point(&self, snapshot: Index, keep: usize) -> Index {
        let end = self.end_at(snapshot.min(self.last_index()));
        let droppable =
            self.slots.partition_point(|slot| slot.entry.index <= snapshot && slot.end + keep as u64 <= end);
        Index(self.base_index.0 + droppable as u64)
    }

    /// Notes that all records up to `lsn` are on disk.
    pub(crate) fn on_durable(&mut self, lsn: Lsn) {
        while let Some(slot) = self.slot(self.durable.next())
            && slot.lsn <= lsn
        {
            self.durable = self.durable.next();
        }
    }

    /// Entries from `from` on, limited by number and size; at least one if there is any.
    pub(crate) fn slice(&self, from: Index, max_entries: usize, max_bytes: usize) -> Vec<Entry> {
        let start = from.0.saturating_sub(self.first_index().0) as usize;
        let limit = self.end_at(from.prev()) + max_bytes as u64;
        let slots = self.slots.range(start.min(self.slots.len())..);
        slots
            .take(max_entries)
            .enumerate()
            .take_while(|(position, slot)| *position == 0 || slot.end <= limit)
            .map(|(_, slot)| slot.entry.clone())
            .collect()
    }

    /// The entries after `after`, up to `up_to`.
    pub(crate) fn range(&self, after: Index, up_to: Index) -> impl Iterator<Item = &Entry> {
        let start = (after.0.saturating_sub(self.base_index.0) as usize).min(self.slots.len());
        let end = (up_to.0.saturating_sub(self.base_index.0) as usize).clamp(start, self.slots.len());
        self.slots.range(start..end).map(|slot| &slot.entry)
    }

    /// Checks the invariants for all entries, so it takes time in proportion to their number.
    pub(crate) fn assert_invariants(&self) {
        let mut before = (self.base_index, self.base_term, self.base_lsn);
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

/// Log invariants 1 to 3 for an entry and the one before it.
fn assert_follows(before: (Index, Term, Lsn), entry: &Entry, lsn: Lsn) {
    assert_eq!(entry.index, before.0.next(), "log invariant 1: entries are consecutive");
    assert!(entry.term >= before.1, "log invariant 2: terms never decrease");
    assert!(lsn > before.2, "log invariant 3: record numbers increase");
}

#[cfg(test)]
mod tests;
