//! The keys that a request selects.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use consensusctl_core::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::json::{is_default, text};

/// The bounds of a range in an ordered map.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The keys that `key` and `range_end` of a request select together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interval<'a> {
    /// One key: the range end is empty.
    One(&'a [u8]),
    /// All keys from the given key on: the range end is one zero byte.
    From(&'a [u8]),
    /// The keys from the first (included) to the second (excluded). Empty if the second is not greater.
    Between(&'a [u8], &'a [u8]),
}

impl<'a> Interval<'a> {
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::From(key),
            _ => Self::Between(key, range_end),
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match *self {
            Self::One(only) => key == only,
            Self::From(first) => key >= first,
            Self::Between(first, end) => key >= first && key < end,
        }
    }

    /// The interval's bounds in an ordered map. `None` if the interval is empty, because a map panics on such bounds.
    pub(crate) fn bounds(&self) -> Option<Bounds<'a>> {
        match *self {
            Self::One(key) => Some((Bound::Included(key), Bound::Included(key))),
            Self::From(first) => Some((Bound::Included(first), Bound::Unbounded)),
            Self::Between(first, end) if first < end => Some((Bound::Included(first), Bound::Excluded(end))),
            Self::Between(..) => None,
        }
    }

    fn ends(self) -> (&'a [u8], End<'a>) {
        match self {
            Self::One(key) => (key, End::Before([key, b"\0"].concat().into())),
            Self::From(first) => (first, End::Never),
            Self::Between(first, end) => (first, End::Before(end.into())),
        }
    }
}

/// The first key after an interval.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    Before(Cow<'a, [u8]>),
    Never,
}

/// A union of intervals, stored as disjoint intervals by their first keys. Each operation takes amortized logarithmic
/// time.
#[derive(Debug, Default)]
pub(crate) struct KeySet<'a>(BTreeMap<&'a [u8], End<'a>>);

impl<'a> KeySet<'a> {
    /// Adds the keys of another set.
    pub(crate) fn merge(&mut self, other: Self) {
        other.0.into_iter().for_each(|ends| self.insert(ends));
    }

    /// Adds an interval to the set, merging it with the intervals that it overlaps or touches.
    ///
    /// Two keys that are already in the set are compared only if one of them is then removed. This bounds the total
    /// cost, because otherwise many insertions of short keys could each compare the same two long keys.
    fn insert(&mut self, (first, given): (&'a [u8], End<'a>)) {
        if given <= End::Before(first.into()) {
            return;
        }
        let mut absorbed = None;
        while let Some((&next, _)) =
            self.0.range::<[u8], _>((Bound::Excluded(first), Bound::Unbounded)).next()
            && End::Before(next.into()) <= given
        {
            absorbed = self.0.remove(next);
        }
        let end = absorbed.into_iter().fold(given, End::max);
        match self.0.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(first))).next_back() {
            Some((_, reach)) if *reach >= End::Before(first.into()) => {
                if *reach < end {
                    *reach = end;
                }
            }
            _ => drop(self.0.insert(first, end)),
        }
    }

    /// The end of the interval that contains `key`, or `None` if the set does not contain the key.
    pub(crate) fn end_after(&self, key: &[u8]) -> Option<Bound<&[u8]>> {
        let mut earlier = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        match earlier.next_back()? {
            (_, End::Never) => Some(Bound::Unbounded),
            (_, End::Before(end)) => (key < &**end).then_some(Bound::Excluded(&**end)),
        }
    }

    /// Returns whether the set contains every key in `interval`.
    ///
    /// The interval's start key must be in the set even if the interval is empty.
    pub(crate) fn covers(&self, interval: Interval<'_>) -> bool {
        let (Interval::One(first) | Interval::From(first) | Interval::Between(first, _)) = interval;
        let mut earlier = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(first)));
        match (earlier.next_back(), interval) {
            (Some((_, End::Never)), _) => true,
            (Some((_, End::Before(reach))), Interval::One(_)) => first < &**reach,
            (Some((_, End::Before(reach))), Interval::Between(_, end)) => first < &**reach && end <= &**reach,
            _ => false,
        }
    }
}

impl<'a> FromIterator<Interval<'a>> for KeySet<'a> {
    fn from_iter<I: IntoIterator<Item = Interval<'a>>>(intervals: I) -> Self {
        let mut set = Self::default();
        intervals.into_iter().for_each(|interval| set.insert(interval.ends()));
        set
    }
}

/// A key or a range of keys, selected as in [`RangeRequest`](crate::RangeRequest).
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(default, deny_unknown_fields)]
pub struct KeyRange {
    /// The first key.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub key: Bytes,
    /// The exclusive end of the range.
    ///
    /// As in etcd, an empty value selects only `key`, and a single zero byte selects all keys from `key` onwards.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub range_end: Bytes,
}

impl KeyRange {
    /// All keys.
    pub const ALL: Self = Self { key: Bytes::from_static(&[0]), range_end: Bytes::from_static(&[0]) };

    /// The keys that these two fields of a request select.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        Self { key: key.clone(), range_end: range_end.clone() }
    }

    /// The keys that begin with `key`; all keys if it is empty.
    pub fn prefix(key: Bytes) -> Self {
        // The first key after them: increment the last byte that is not 0xff, and drop the bytes after it.
        let Some(last) = key.iter().rposition(|&byte| byte < u8::MAX) else {
            return if key.is_empty() { Self::ALL } else { Self { key, ..Self::ALL } };
        };
        let mut end = key[..=last].to_vec();
        end[last] += 1;
        Self { key, range_end: end.into() }
    }

    /// The key, if the range is a single key.
    pub fn single_key(&self) -> Option<&Bytes> {
        self.range_end.is_empty().then_some(&self.key)
    }

    /// Whether the range contains a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        Interval::new(&self.key, &self.range_end).contains(key)
    }

    /// Whether there can be no key in the range, because it ends before it begins.
    pub fn is_empty(&self) -> bool {
        matches!(Interval::new(&self.key, &self.range_end), Interval::Between(first, end) if first >= end)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        (vec(0..3_u8, 1..3), vec(0..3_u8, 0..3))
    }

    proptest! {
        #[test]
        fn a_set_covers_an_interval_if_it_has_each_of_its_keys(ranges in vec(range(), 0..6), (key, end) in range()) {
            let intervals = || ranges.iter().map(|(key, end)| Interval::new(key, end));
            let wanted = Interval::new(&key, &end);
            // Each gap between the ends of such ranges contains one of these keys.
            let bytes = |number: u8| [number / 16, number / 4 % 4, number % 4];
            let keys = (0..64).flat_map(|number| (1..=3).map(move |length| bytes(number)[..length].to_vec()));
            let mut needed = keys.filter(|some| wanted.contains(some) || *some == key);
            let expected = needed.all(|key| intervals().any(|interval| interval.contains(&key)));
            prop_assert_eq!(intervals().collect::<KeySet<'_>>().covers(wanted), expected);
        }
    }
}
