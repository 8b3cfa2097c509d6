//! [`KeyIndex`]: all keys in order, with fast counts.
//!
//! The keys are in leaves, and each leaf knows how many of its keys exist. So a count examines only the keys of two
//! leaves, and adds up those in between: a million keys take about a tenth of a millisecond.

use std::ops::Bound;

use consensusctl_core::probe;
use imbl::OrdMap;

use super::leaf::{IndexEntry, Leaf, MAX_LEAF_KEYS, Positions};
use crate::types::interval::Bounds;
use crate::types::key::Key;

/// Keys in order: all keys that have a history, or the keys of a lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyIndex {
    /// The leaves, by their lower bounds. A leaf holds the keys from its bound up to the next leaf's bound. The first
    /// bound may be lower than all keys.
    leaves: OrdMap<Key, Leaf>,
}

impl KeyIndex {
    /// The leaves that may have keys within these bounds, each with the bounds that apply to it.
    ///
    /// Only the first and the last leaf have bounds, so the leaves in between cost no comparison of keys.
    fn leaves<'a>(&'a self, bounds: Bounds<'a>) -> impl Iterator<Item = (&'a Leaf, Bounds<'a>)> {
        let mut leaves = self.named_leaves(bounds).map(|(_, leaf)| leaf);
        let first = leaves.next().map(|leaf| (leaf, bounds));
        let last = leaves.next_back().map(|leaf| (leaf, bounds));
        let between = leaves.map(|leaf| (leaf, (Bound::Unbounded, Bound::Unbounded)));
        first.into_iter().chain(between).chain(last)
    }

    fn named_leaves(&self, (start, end): Bounds<'_>) -> impl DoubleEndedIterator<Item = (&Key, &Leaf)> {
        let first = match start {
            Bound::Included(key) | Bound::Excluded(key) => self.leaves.get_prev(key),
            Bound::Unbounded => None,
        };
        let start = first.map_or(start, |(name, _)| Bound::Included(&name[..]));
        self.leaves.range::<_, [u8]>((start, end))
    }

    /// The keys that exist, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.leaves.values().flat_map(Leaf::existing).map(|(_, entry)| &entry.key)
    }

    pub(crate) fn into_leaves(self) -> impl Iterator<Item = Leaf> {
        self.leaves.into_iter().map(|(_, leaf)| leaf)
    }

    /// The entries within these bounds, in order, and whether each key exists.
    pub(crate) fn range<'a>(&'a self, bounds: Bounds<'a>) -> impl Iterator<Item = (&'a IndexEntry, bool)> {
        self.leaves(bounds).flat_map(|(leaf, bounds)| leaf.range(bounds))
    }

    /// The entries of the keys that exist within these bounds, in order. Deleted keys cost next to nothing.
    pub(crate) fn existing<'a>(&'a self, bounds: Bounds<'a>) -> impl Iterator<Item = &'a IndexEntry> {
        self.leaves(bounds).flat_map(|(leaf, bounds)| leaf.entries_at(leaf.existing_within(bounds)))
    }

    /// How many keys within these bounds exist.
    pub(crate) fn count(&self, bounds: Bounds<'_>) -> usize {
        let mut leaves = self.named_leaves(bounds).map(|(_, leaf)| leaf);
        let part = |leaf: &Leaf| leaf.existing_within(bounds).count_ones() as usize;
        let first = leaves.next().map_or(0, part);
        let last = leaves.next_back().map_or(0, part);
        first + leaves.map(Leaf::count).sum::<usize>() + last
    }

    /// Whether a key exists.
    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.leaves.get_prev(key).is_some_and(|(_, leaf)| leaf.exists(key))
    }

    /// Inserts or replaces a key's entry, and marks the key as existing.
    pub(crate) fn insert(&mut self, entry: IndexEntry) {
        let Some((_, leaf)) = self.leaves.get_prev_mut(&entry.key[..]) else {
            self.leaves.insert(Key::from(&[][..]), Leaf::from_iter([(entry, true)]));
            return;
        };
        if let Some(upper) = leaf.insert(entry) {
            probe!("a leaf of the index is split");
            self.leaves.insert(Key::clone(upper.first()), upper);
        }
    }

    /// Returns the leaf that holds `key`. The key must be in the index.
    fn leaf_mut(&mut self, key: &[u8]) -> &mut Leaf {
        self.leaves.get_prev_mut(key).expect("the key is in the index").1
    }

    /// Marks the keys within these bounds as deleted. Returns the keys that existed, in order.
    pub(crate) fn delete(&mut self, bounds: Bounds<'_>) -> Vec<Leaf> {
        let select = |(leaf, bounds): (&Leaf, Bounds<'_>)| {
            let positions = leaf.existing_within(bounds);
            (positions != 0).then(|| (Key::clone(leaf.first()), positions))
        };
        let selected: Vec<(Key, Positions)> = self.leaves(bounds).filter_map(select).collect();
        selected.into_iter().map(|(first, positions)| self.leaf_mut(&first).delete(positions)).collect()
    }

    /// Marks the keys of a lease as deleted, like [`delete`](Self::delete). `keys` must be all keys of the lease, in
    /// order.
    pub(crate) fn delete_attached<'a>(
        &mut self,
        lease: i64,
        mut keys: impl Iterator<Item = &'a Key>,
    ) -> Vec<Leaf> {
        let mut deleted = Vec::new();
        let mut next = keys.next();
        while let Some(key) = next {
            let leaf = self.leaf_mut(key);
            let taken = leaf.delete(leaf.attached_to(lease));
            let others = taken.count().checked_sub(1).expect("the index knows the lease of each key");
            next = keys.nth(others);
            deleted.push(taken);
        }
        deleted
    }

    /// Removes the keys within these bounds, and returns them.
    pub(crate) fn cut(&mut self, bounds: Bounds<'_>) -> Vec<Leaf> {
        let names: Vec<Key> = self.named_leaves(bounds).map(|(name, _)| Key::clone(name)).collect();
        let cut = |name: Key| {
            let leaf = self.leaf_mut(&name);
            let cut = leaf.cut(bounds);
            if leaf.is_empty() {
                self.leaves.remove(&name);
            }
            cut
        };
        names.into_iter().map(cut).collect()
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        let Some((name, leaf)) = self.leaves.get_prev_mut(key) else { return };
        leaf.remove(key);
        if leaf.is_empty() {
            let name = Key::clone(name);
            self.leaves.remove(&name);
        }
    }
}

impl FromIterator<(IndexEntry, bool)> for KeyIndex {
    /// Builds the index from entries that are in order. The flag of each entry says whether its key exists.
    fn from_iter<I: IntoIterator<Item = (IndexEntry, bool)>>(entries: I) -> Self {
        let mut entries = entries.into_iter();
        let leaves = std::iter::repeat_with(|| entries.by_ref().take(MAX_LEAF_KEYS / 2).collect::<Leaf>());
        let leaves = leaves.take_while(|leaf| !leaf.is_empty());
        Self { leaves: leaves.map(|leaf| (Key::clone(leaf.first()), leaf)).collect() }
    }
}

/// Ignores how the keys are divided into leaves, and the former leases of deleted keys.
impl PartialEq for KeyIndex {
    fn eq(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|index| {
            let entries = index.range((Bound::Unbounded, Bound::Unbounded));
            entries.map(|(IndexEntry { key, name, lease }, exists)| (key, name, exists.then_some(lease)))
        });
        own.eq(others)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::bucket::HashPrefix;
    use crate::types::interval::Interval;

    /// A number of keys that fills several leaves.
    const KEYS: u16 = 3 * MAX_LEAF_KEYS as u16;

    fn key(number: u16) -> Key {
        Key::from(&number.to_be_bytes()[..])
    }

    fn entry(number: u16) -> IndexEntry {
        IndexEntry { key: key(number), name: HashPrefix::of(&key(number)), lease: 0 }
    }

    #[derive(Clone, Copy, Debug)]
    enum IndexOp {
        Insert(u16),
        Delete(u16, u16),
        Remove(u16),
    }

    fn step() -> impl Strategy<Value = IndexOp> {
        prop_oneof![
            8 => (0..KEYS).prop_map(IndexOp::Insert),
            1 => (0..KEYS, 0..KEYS).prop_map(|(first, end)| IndexOp::Delete(first, end)),
            4 => (0..KEYS).prop_map(IndexOp::Remove),
        ]
    }

    proptest! {
        #[test]
        fn ranges_and_counts_are_those_of_an_ordered_map(
            kept in 0..KEYS,
            steps in proptest::collection::vec(step(), 0..400),
            first in 0..KEYS,
            end in 0..KEYS,
        ) {
            let mut expected: BTreeMap<u16, bool> = (0..kept).map(|number| (number, number % 3 > 0)).collect();
            let mut index: KeyIndex = expected.iter().map(|(number, exists)| (entry(*number), *exists)).collect();
            for step in steps {
                match step {
                    IndexOp::Insert(number) => {
                        index.insert(entry(number));
                        expected.insert(number, true);
                    }
                    IndexOp::Delete(first, end) => {
                        let found = expected.iter_mut().filter(|(number, exists)| **exists && (first..end).contains(number));
                        let deleted: Vec<Key> = found.map(|(number, exists)| { *exists = false; key(*number) }).collect();
                        let (low, high) = (key(first), key(end));
                        let bounds = Interval::Between(&low, &high).bounds();
                        let leaves = bounds.map_or_default(|bounds| index.delete(bounds));
                        let found: Vec<Key> = leaves.iter().flat_map(Leaf::existing).map(|(_, entry)| entry.key.clone()).collect();
                        prop_assert_eq!(found, deleted);
                    }
                    IndexOp::Remove(number) => {
                        index.remove(&key(number));
                        expected.remove(&number);
                    }
                }
            }
            let (low, high) = (key(first), key(end));
            for interval in [Interval::From(&low), Interval::Between(&low, &high), Interval::One(&low)] {
                let inside: Vec<(Key, bool)> = expected
                    .iter()
                    .map(|(number, exists)| (key(*number), *exists))
                    .filter(|(key, _)| interval.contains(key))
                    .collect();
                let Some(bounds) = interval.bounds() else { continue };
                let found: Vec<(Key, bool)> = index.range(bounds).map(|(entry, exists)| (entry.key.clone(), exists)).collect();
                prop_assert_eq!(&found, &inside);
                let existing: Vec<&Key> = inside.iter().filter(|(_, exists)| *exists).map(|(key, _)| key).collect();
                prop_assert_eq!(index.count(bounds), existing.len());
                prop_assert_eq!(index.existing(bounds).map(|entry| &entry.key).collect::<Vec<_>>(), existing);
            }
            prop_assert_eq!(index.exists(&low), expected.get(&first) == Some(&true));
        }
    }
}
