//! [`ShadowLog`]: a log that keeps all of its entries in memory, and is never compacted.

use std::sync::Arc;

use consensusctl_core::{Configuration, Index, Lsn};

use crate::storage::record::{Entry, Term};

/// The entries that a server has written since its log was last discarded, without the replaced entries.
#[derive(Debug, Default)]
pub(super) struct ShadowLog {
    /// The index just before the first entry.
    origin: Index,
    origin_term: Term,
    slots: Vec<Slot>,
    /// The number of entries whose records are durable.
    durable: usize,
    /// The configurations in log order. The first precedes all entries, and each of the others comes from an entry.
    configurations: Vec<Arc<Configuration>>,
}

#[derive(Debug)]
struct Slot {
    entry: Entry,
    /// The entry's record. Zero if the entry comes from an older copy of the disk.
    lsn: Lsn,
    /// The size of this entry and all earlier entries, in bytes.
    end: usize,
}

impl ShadowLog {
    /// The number of entries up to `index`.
    fn count(&self, index: Index) -> usize {
        (index.0.saturating_sub(self.origin.0) as usize).min(self.slots.len())
    }

    fn slot(&self, index: Index) -> Option<&Slot> {
        self.slots.get(index.0.checked_sub(self.origin.0 + 1)? as usize)
    }

    /// The index at which the first `count` entries end.
    fn index_after(&self, count: usize) -> Index {
        Index(self.origin.0 + count as u64)
    }

    pub(super) fn last_index(&self) -> Index {
        self.index_after(self.slots.len())
    }

    pub(super) fn last_term(&self) -> Term {
        self.slots.last().map_or(self.origin_term, |slot| slot.entry.term)
    }

    pub(super) fn durable_index(&self) -> Index {
        self.index_after(self.durable)
    }

    pub(super) fn entry(&self, index: Index) -> Option<&Entry> {
        self.slot(index).map(|slot| &slot.entry)
    }

    pub(super) fn entries_after(&self, index: Index) -> impl Iterator<Item = &Entry> {
        self.slots[self.count(index)..].iter().map(|slot| &slot.entry)
    }

    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        self.entry(index).map(|entry| entry.term).or((index == self.origin).then_some(self.origin_term))
    }

    /// The record of the entry at `index`, if the record is known.
    pub(super) fn lsn_at(&self, index: Index) -> Option<Lsn> {
        self.slot(index).map(|slot| slot.lsn).filter(|lsn| *lsn != Lsn::ZERO)
    }

    /// The last entry whose term is at most `term`.
    pub(super) fn last_up_to_term(&self, term: Term) -> Index {
        self.index_after(self.slots.partition_point(|slot| slot.entry.term <= term))
    }

    /// The exact size of the entries after `after`, up to `up_to`.
    pub(super) fn bytes(&self, after: Index, up_to: Index) -> usize {
        let end = |index| self.slots[..self.count(index)].last().map_or(0, |slot| slot.end);
        end(up_to).saturating_sub(end(after))
    }

    /// The newest configuration, which is the configuration in effect.
    pub(super) fn configuration(&self) -> &Configuration {
        self.configurations.last().expect("a server's log is configured at its start")
    }

    /// Whether `used` equals the newest configuration. If so, both share one allocation from now on, so that the next
    /// comparison needs only their addresses.
    pub(super) fn share_newest(&mut self, used: &Arc<Configuration>) -> bool {
        let Some(newest) = self.configurations.last_mut() else { return false };
        if !Arc::ptr_eq(newest, used) && **newest == **used {
            *newest = Arc::clone(used);
        }
        Arc::ptr_eq(newest, used)
    }

    /// The configuration that applies at `index`, and all later configurations.
    pub(super) fn configurations_since(&self, index: Index) -> &[Arc<Configuration>] {
        let first = self.configurations.iter().rposition(|configuration| configuration.index <= index);
        &self.configurations[first.unwrap_or(0)..]
    }

    /// Sets the configuration that applies at `index`, and takes all later configurations from the entries.
    pub(super) fn configure(&mut self, index: Index, first: Arc<Configuration>) {
        let later = self.entries_after(index).filter_map(Entry::configuration).cloned();
        self.configurations = std::iter::once(first).chain(later).collect();
    }

    /// Stores an entry, and returns the entries that the new entry replaces.
    pub(super) fn put(&mut self, lsn: Lsn, entry: &Entry) -> Vec<Entry> {
        let kept = self.count(entry.index.prev());
        let replaced = self.slots.drain(kept..).map(|slot| slot.entry).collect();
        self.durable = self.durable.min(kept);
        while self.configurations.pop_if(|configuration| configuration.index >= entry.index).is_some() {}
        self.configurations.extend(entry.configuration().cloned());
        let end = self.slots.last().map_or(0, |slot| slot.end) + entry.size();
        self.slots.push(Slot { entry: entry.clone(), lsn, end });
        replaced
    }

    /// Discards all entries, and continues after `index`.
    pub(super) fn reset(&mut self, index: Index, term: Term) {
        self.origin = index;
        self.origin_term = term;
        self.slots.clear();
        self.durable = 0;
    }

    pub(super) fn on_durable(&mut self, lsn: Lsn) {
        self.durable += self.slots[self.durable..].iter().take_while(|slot| slot.lsn <= lsn).count();
    }
}
