//! [`VecMap`]: an ordered map in one vector.

use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};
use std::{fmt, slice};

/// How many of the last entries a search compares one by one, before the search bisects the other entries.
const SCANNED_ENTRIES: usize = 8;

/// An ordered map for few keys, such as the ids of members, or for keys that mostly arrive in ascending order.
///
/// The methods behave like those of a `BTreeMap`. Iteration and access to the highest keys are faster. But an insertion
/// or a removal moves all later entries, so an attacker must not be able to choose many keys.
#[derive(Clone, PartialEq, Eq)]
pub struct VecMap<K, V>(Vec<(K, V)>);

impl<K: Ord + Copy, V> VecMap<K, V> {
    /// An empty map.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// The position of `key`, or else the position at which `key` belongs.
    #[inline]
    fn search(&self, key: &K) -> Result<usize, usize> {
        let unscanned = self.0.len().saturating_sub(SCANNED_ENTRIES);
        for position in (unscanned..self.0.len()).rev() {
            match self.0[position].0.cmp(key) {
                Ordering::Less => return Err(position + 1),
                Ordering::Equal => return Ok(position),
                Ordering::Greater => {}
            }
        }
        self.0[..unscanned].binary_search_by(|(other, _)| other.cmp(key))
    }

    fn count_below(&self, key: &K) -> usize {
        self.search(key).unwrap_or_else(|position| position)
    }

    fn count_up_to(&self, key: &K) -> usize {
        self.search(key).map_or_else(|position| position, |position| position + 1)
    }

    /// The number of entries.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the map has no entries.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the map has an entry for `key`.
    #[inline]
    pub fn contains_key(&self, key: &K) -> bool {
        self.search(key).is_ok()
    }

    /// The value of `key`.
    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        let position = self.search(key).ok()?;
        Some(&self.0[position].1)
    }

    /// The value of `key`, to be changed.
    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let position = self.search(key).ok()?;
        Some(&mut self.0[position].1)
    }

    /// The entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    /// The entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    /// The place of `key`, which may have no value yet.
    #[inline]
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { map: self, key }
    }

    /// Sets the value of `key`, and returns the previous value.
    #[inline]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(position) => Some(std::mem::replace(&mut self.0[position].1, value)),
            Err(position) => {
                self.0.insert(position, (key, value));
                None
            }
        }
    }

    /// Removes and returns the value of `key`.
    #[inline]
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let position = self.search(key).ok()?;
        Some(self.0.remove(position).1)
    }

    /// Removes and returns the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        (!self.is_empty()).then(|| self.0.remove(0))
    }

    /// Removes and returns the entry with the highest key.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        self.0.pop()
    }

    /// Removes and returns the entries from `key` on.
    #[must_use]
    pub fn split_off(&mut self, key: &K) -> Self {
        let position = self.count_below(key);
        Self(self.0.split_off(position))
    }

    /// Keeps only the entries for which `keep` holds.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain_mut(|(key, value)| keep(key, value));
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The entries whose keys are in `range`, in ascending order.
    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        let start = match range.start_bound() {
            Bound::Included(key) => self.count_below(key),
            Bound::Excluded(key) => self.count_up_to(key),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(key) => self.count_up_to(key),
            Bound::Excluded(key) => self.count_below(key),
            Bound::Unbounded => self.len(),
        };
        Iter(self.0[start..end].iter())
    }

    /// The entries, in ascending order.
    #[inline]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.0.iter())
    }

    /// The entries, in ascending order, to change their values.
    #[inline]
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.0.iter_mut().map(|(key, value)| (&*key, value))
    }

    /// The keys, in ascending order.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.0.iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    #[inline]
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.0.iter().map(|(_, value)| value)
    }

    /// The values, in the order of their keys, to be changed.
    #[inline]
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

impl<K, V> Default for VecMap<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for VecMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(Iter(self.0.iter())).finish()
    }
}

impl<K: Ord + Copy, V> Extend<(K, V)> for VecMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord + Copy, V> FromIterator<(K, V)> for VecMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let entries = entries.into_iter();
        let mut map = Self(Vec::with_capacity(entries.size_hint().0));
        map.extend(entries);
        map
    }
}

impl<'a, K: Ord + Copy, V> IntoIterator for &'a VecMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// The place of one key in a [`VecMap`].
#[derive(Debug)]
pub struct Entry<'a, K, V> {
    map: &'a mut VecMap<K, V>,
    key: K,
}

impl<'a, K: Ord + Copy, V> Entry<'a, K, V> {
    /// The key's value. A new key gets the result of `create`.
    #[inline]
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        let Self { map, key } = self;
        let position = map.search(&key).unwrap_or_else(|position| {
            map.0.insert(position, (key, create()));
            position
        });
        &mut map.0[position].1
    }

    /// The key's value. A new key gets `value`.
    #[inline]
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// The key's value. A new key gets the default value.
    #[inline]
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

/// An iterator over entries of a [`VecMap`].
#[derive(Debug)]
pub struct Iter<'a, K, V>(slice::Iter<'a, (K, V)>);

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(key, value)| (key, value))
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.next_back().map(|(key, value)| (key, value))
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_vec_map_behaves_like_a_btree_map() {
        let mut map = VecMap::new();
        let mut model = BTreeMap::new();
        for step in 0..5000_u64 {
            let key = step * step % 61;
            match step % 100 {
                0 => assert!(map.split_off(&key).iter().eq(&model.split_off(&key))),
                1 => assert_eq!(map.pop_first(), model.pop_first()),
                2 => assert_eq!(map.pop_last(), model.pop_last()),
                3..30 => assert_eq!(map.remove(&key), model.remove(&key)),
                30..60 => assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step)),
                _ => assert_eq!(map.insert(key, step), model.insert(key, step)),
            }
            assert!(map.iter().eq(&model));
            assert_eq!(map.get(&(key + 1)), model.get(&(key + 1)));
            assert!(map.range(key..key + 9).eq(model.range(key..key + 9)));
            assert!(map.range(..=key).rev().eq(model.range(..=key).rev()));
        }
    }
}
