//! [`Leaf`]: consecutive keys of the index, and [`Deleted`]: the keys of a leaf that one command has deleted.
//!
//! Which keys exist is a set of bits next to the entries. So a deletion neither changes nor copies the entries, and
//! everything that needs to know the deleted keys later shares them with the index.

use std::ops::{Bound, Range};
use std::sync::Arc;

use super::bucket::HashPrefix;
use super::version::Moment;
use crate::types::interval::Bounds;
use crate::types::key::Key;

/// A set of positions in a leaf, a bit for each.
pub(crate) type Positions = u128;

/// The number of keys at which a leaf of the key index is split in two.
///
/// This bounds the cost of creating a key, which copies the whole leaf if a clone of the store shares it.
pub(crate) const MAX_LEAF_KEYS: usize = Positions::BITS as usize;

/// By how many entries a leaf grows. Doubling would leave much of the index's memory unused.
const GROWTH_ENTRIES: usize = 16;

/// What the index knows about a key.
#[derive(Clone, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) key: Key,
    /// The key's hash prefix, which locates the key's history in the tree.
    pub(crate) name: HashPrefix,
    /// The lease that the key is attached to, while it exists; 0 if there is none.
    pub(crate) lease: i64,
}

/// A leaf of the key index. It holds consecutive keys in sorted order, always fewer than [`MAX_LEAF_KEYS`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaf {
    entries: Arc<Vec<IndexEntry>>,
    /// The keys whose last version is not a tombstone.
    existing: Positions,
}

/// The set of all positions before `position`.
const fn below(position: usize) -> Positions {
    (1 << position) - 1
}

impl Leaf {
    /// How many of the keys exist.
    pub(crate) fn count(&self) -> usize {
        self.existing.count_ones() as usize
    }

    /// Whether the leaf has no keys, not even deleted ones.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The lowest key. The leaf must not be empty.
    pub(crate) fn first(&self) -> &Key {
        &self.entries[0].key
    }

    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.entries.binary_search_by(|entry| entry.key[..].cmp(key))
    }

    fn exists_at(&self, position: usize) -> bool {
        self.existing >> position & 1 == 1
    }

    /// Whether a key exists.
    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.find(key).is_ok_and(|at| self.exists_at(at))
    }

    /// The positions of the keys within these bounds.
    fn within(&self, (start, end): Bounds<'_>) -> Range<usize> {
        let before = |bound: Bound<&[u8]>, included: usize, unbounded: usize| match bound {
            Bound::Included(key) => self.find(key).map_or_else(|at| at, |at| at + included),
            Bound::Excluded(key) => self.find(key).map_or_else(|at| at, |at| at + 1 - included),
            Bound::Unbounded => unbounded,
        };
        before(start, 0, 0)..before(end, 1, self.entries.len())
    }

    /// The entries within these bounds, and whether each key exists.
    pub(crate) fn range<'a>(&'a self, bounds: Bounds<'a>) -> impl Iterator<Item = (&'a IndexEntry, bool)> {
        self.within(bounds).map(|at| (&self.entries[at], self.exists_at(at)))
    }

    /// The keys that exist, with their positions.
    pub(crate) fn existing(&self) -> impl Iterator<Item = (usize, &IndexEntry)> {
        self.entries.iter().enumerate().filter(|(at, _)| self.exists_at(*at))
    }

    /// The entries at `positions`, in order.
    pub(crate) fn entries_at(&self, mut positions: Positions) -> impl Iterator<Item = &IndexEntry> {
        std::iter::from_fn(move || {
            let entry = self.entries.get(positions.trailing_zeros() as usize)?;
            // Clears the lowest bit.
            positions &= positions - 1;
            Some(entry)
        })
    }

    /// The positions of the keys that exist within these bounds.
    pub(crate) fn existing_within(&self, bounds: Bounds<'_>) -> Positions {
        let Range { start, end } = self.within(bounds);
        self.existing & below(end) & !below(start)
    }

    /// The positions of the keys that are attached to a lease.
    pub(crate) fn attached_to(&self, lease: i64) -> Positions {
        self.existing().filter(|(_, entry)| entry.lease == lease).map(|(at, _)| 1 << at).sum()
    }

    /// Inserts or replaces a key's entry, and marks the key as existing.
    ///
    /// If this fills the leaf, splits off its upper half and returns it.
    pub(crate) fn insert(&mut self, entry: IndexEntry) -> Option<Self> {
        let found = self.find(&entry.key);
        let (Ok(at) | Err(at)) = found;
        let entries = Arc::make_mut(&mut self.entries);
        if found.is_ok() {
            entries[at] = entry;
        } else {
            if entries.len() == entries.capacity() {
                entries.reserve_exact(GROWTH_ENTRIES);
            }
            entries.insert(at, entry);
            self.existing = self.existing & below(at) | (self.existing & !below(at)) << 1;
        }
        self.existing |= 1 << at;
        if entries.len() < MAX_LEAF_KEYS {
            return None;
        }
        let upper = Self {
            entries: Arc::new(entries.split_off(MAX_LEAF_KEYS / 2)),
            existing: self.existing >> (MAX_LEAF_KEYS / 2),
        };
        // A new allocation, because allocators do not move one that shrinks only by half.
        *entries = entries.drain(..MAX_LEAF_KEYS / 2).collect();
        self.existing &= below(MAX_LEAF_KEYS / 2);
        Some(upper)
    }

    /// Marks the keys at `positions` as deleted, and returns a new leaf that holds only those keys.
    pub(crate) fn delete(&mut self, positions: Positions) -> Self {
        self.existing &= !positions;
        let deleted = Self { entries: Arc::clone(&self.entries), existing: positions };
        if 4 * deleted.count() >= self.entries.len() {
            return deleted;
        }
        // A few keys must not keep all the other entries in memory.
        deleted.existing().map(|(_, entry)| (entry.clone(), true)).collect()
    }

    /// Removes the keys within these bounds, and returns them.
    pub(crate) fn cut(&mut self, bounds: Bounds<'_>) -> Self {
        self.drain(self.within(bounds))
    }

    fn drain(&mut self, Range { start, end }: Range<usize>) -> Self {
        if end - start == self.entries.len() {
            return std::mem::take(self);
        }
        let entries = Arc::make_mut(&mut self.entries);
        let cut = Self {
            entries: Arc::new(entries.drain(start..end).collect()),
            existing: (self.existing & below(end)) >> start,
        };
        if entries.len() < entries.capacity() / 4 {
            entries.shrink_to_fit();
        }
        self.existing = self.existing & below(start) | self.existing >> end << start;
        cut
    }

    /// Removes a key, if it is in this leaf.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Ok(at) = self.find(key) {
            self.drain(at..at + 1);
        }
    }
}

impl FromIterator<(IndexEntry, bool)> for Leaf {
    /// Builds a leaf from entries that are in order. The flag of each entry says whether its key exists.
    fn from_iter<I: IntoIterator<Item = (IndexEntry, bool)>>(entries: I) -> Self {
        let mut existing = 0;
        let entries = entries.into_iter().enumerate().map(|(at, (entry, exists))| {
            existing |= Positions::from(exists) << at;
            entry
        });
        Self { entries: Arc::new(entries.collect()), existing }
    }
}

/// Keys of one leaf that were deleted one after the other, in the same revision.
#[derive(Debug)]
pub(crate) struct Deleted {
    /// The revision of these deletions, and the position of the first deletion among that revision's writes.
    pub(crate) at: Moment,
    /// The deleted keys: the result of [`Leaf::delete`].
    pub(crate) keys: Leaf,
}

impl Deleted {
    /// The key at a position, and when it was deleted.
    pub(crate) fn get(&self, position: usize) -> (&IndexEntry, Moment) {
        let before = (self.keys.existing & below(position)).count_ones();
        (&self.keys.entries[position], Moment { sub: self.at.sub + before, ..self.at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leaf of one-byte keys, of which every third is deleted.
    fn leaf(keys: impl Iterator<Item = u8>) -> Leaf {
        let entry = |key: &[u8]| IndexEntry { key: key.into(), name: HashPrefix::of(key), lease: 0 };
        keys.map(|key| (entry(&[key]), key % 3 > 0)).collect()
    }

    #[test]
    fn a_deletion_of_few_keys_does_not_keep_the_other_entries_in_memory() {
        let kept = |positions| leaf(0..12).delete(positions).entries.len();
        assert_eq!([0b110, 0b1_0110].map(kept), [2, 12]);
    }

    #[test]
    fn a_cut_divides_the_keys_and_shrinks_a_leaf_that_is_mostly_empty() {
        for (end, capacity) in [(8, 16), (14, 16), (15, 3)] {
            let mut rest = leaf(0..16);
            let cut = rest.cut((Bound::Included(&[2]), Bound::Excluded(&[end])));
            assert_eq!(cut.existing, leaf(2..end).existing);
            assert_eq!(rest.existing, leaf((0..2).chain(end..16)).existing);
            assert_eq!(rest.entries.capacity(), capacity);
        }
    }
}
