//! [`Subscribers`]: the index that leads from a changed key to those who wait for it.
//!
//! Watch streams, lock waiters and observers all subscribe here. A change costs nothing for a subscriber that it does
//! not concern: that subscriber is not visited, and learns at its next [look](Subscribers::look) which revisions it may
//! skip.
//!
//! A range is filed under the bytes with which all its keys begin. So a key leads to its ranges through its own
//! prefixes. At most 256 ranges without common keys share such a prefix.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use super::event_buffer::Update;
use crate::KeyRange;

/// The longest prefix under which a range is filed, which bounds the look-ups for one key.
const MAX_PREFIX_BYTES: usize = 256;

/// Names a subscriber for as long as it is subscribed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriberId(u64);

/// Revisions in which neither a subscriber's keys nor any permissions have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuietRevisions {
    after: i64,
    through: i64,
}

impl QuietRevisions {
    /// The revision up to which a reader has seen all its changes, if it has read up to `position`.
    pub fn extend(self, position: i64) -> i64 {
        if position >= self.after { position.max(self.through) } else { position }
    }
}

/// The subscribers of a store's changes, by the keys that they follow. `W` is what wakes a subscriber.
#[derive(Debug)]
pub struct Subscribers<W> {
    by_id: BTreeMap<SubscriberId, Subscriber<W>>,
    by_key: BTreeMap<Bytes, Followers>,
    /// The ranges, by the length of their prefix and by that prefix.
    by_prefix: BTreeMap<usize, BTreeMap<Bytes, BTreeMap<KeyRange, Followers>>>,
    last_id: u64,
    /// How many updates were published.
    updates: u64,
}

#[derive(Debug)]
struct Subscriber<W> {
    waker: W,
    /// The store's revision at the last look.
    looked_at: i64,
    /// The last revision before the first update that has concerned the subscriber since that look.
    quiet_through: Option<i64>,
}

/// Those who follow one key or range.
#[derive(Debug, Default)]
struct Followers {
    /// How many times each subscriber follows it.
    counts: BTreeMap<SubscriberId, usize>,
    /// The number of the last update that has concerned them. Its further changes need not visit them again.
    last_update: u64,
}

impl<W> Subscriber<W> {
    fn concern(&mut self, quiet_through: i64, wake: &mut impl FnMut(&W)) {
        if self.quiet_through.is_none() {
            self.quiet_through = Some(quiet_through);
            wake(&self.waker);
        }
    }
}

impl<W> Default for Subscribers<W> {
    fn default() -> Self {
        Self {
            by_id: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_prefix: BTreeMap::new(),
            last_id: 0,
            updates: 0,
        }
    }
}

impl<W> Subscribers<W> {
    /// Adds a subscriber that follows no keys yet. Changes were published up to `revision`.
    pub fn subscribe(&mut self, waker: W, revision: i64) -> SubscriberId {
        self.last_id += 1;
        let id = SubscriberId(self.last_id);
        self.by_id.insert(id, Subscriber { waker, looked_at: revision, quiet_through: None });
        id
    }

    /// Removes a subscriber. Its keys stay in the index until it [unfollows](Self::unfollow) them.
    pub fn unsubscribe(&mut self, id: SubscriberId) {
        self.by_id.remove(&id);
    }

    /// Lets later changes of `keys` concern a subscriber. The next [look](Self::look) says nothing about these keys yet.
    pub fn follow(&mut self, id: SubscriberId, keys: &KeyRange) {
        let followers = if let Some(key) = keys.single_key() {
            self.by_key.entry(key.clone()).or_default()
        } else {
            let prefix = prefix_of(keys);
            let ranges = self.by_prefix.entry(prefix.len()).or_default().entry(prefix).or_default();
            ranges.entry(keys.clone()).or_default()
        };
        *followers.counts.entry(id).or_default() += 1;
    }

    /// Undoes one call of [`follow`](Self::follow).
    pub fn unfollow(&mut self, id: SubscriberId, keys: &KeyRange) {
        if let Some(key) = keys.single_key() {
            return remove_follower(&mut self.by_key, key.clone(), id);
        }
        let prefix = prefix_of(keys);
        let Some(prefixes) = self.by_prefix.get_mut(&prefix.len()) else { return };
        let Some(ranges) = prefixes.get_mut(&prefix) else { return };
        remove_follower(ranges, keys.clone(), id);
        if ranges.is_empty() {
            prefixes.remove(&prefix);
        }
        if prefixes.is_empty() {
            self.by_prefix.remove(&prefix.len());
        }
    }

    /// Wakes each subscriber that `update` concerns, unless it was woken since its last look. Changes were published up to
    /// `revision` before this update.
    pub fn publish(&mut self, update: &Update, revision: i64, mut wake: impl FnMut(&W)) {
        let changes = match update {
            Update::Changes(changes) => &changes.changes,
            Update::Jump(_) | Update::Permissions => {
                return self
                    .by_id
                    .values_mut()
                    .for_each(|subscriber| subscriber.concern(revision, &mut wake));
            }
        };
        self.updates += 1;
        for change in changes {
            let mut concern = |followers: &mut Followers| {
                if std::mem::replace(&mut followers.last_update, self.updates) == self.updates {
                    return;
                }
                for id in followers.counts.keys() {
                    if let Some(subscriber) = self.by_id.get_mut(id) {
                        subscriber.concern(change.revision() - 1, &mut wake);
                    }
                }
            };
            let key = &change.kv.key;
            self.by_key.get_mut(key).into_iter().for_each(&mut concern);
            for (length, prefixes) in self.by_prefix.range_mut(..=key.len()) {
                let ranges = prefixes.get_mut(&key[..*length]).into_iter().flatten();
                for (_, followers) in ranges.filter(|(keys, _)| keys.contains(key)) {
                    concern(followers);
                }
            }
        }
    }

    /// Returns which revisions since its last look a subscriber may skip. Changes were published up to `revision`. The
    /// subscriber must read the other changes, and is woken again only for later ones.
    pub fn look(&mut self, id: SubscriberId, revision: i64) -> QuietRevisions {
        let subscriber = self.by_id.get_mut(&id).expect("only a subscriber looks");
        QuietRevisions {
            after: std::mem::replace(&mut subscriber.looked_at, revision),
            through: subscriber.quiet_through.take().unwrap_or(revision),
        }
    }
}

/// Bytes with which all keys of a range begin.
fn prefix_of(KeyRange { key, range_end }: &KeyRange) -> Bytes {
    let has_end = range_end[..] != [0];
    let common = key.iter().zip(range_end).take_while(|(first, end)| has_end && first == end).count();
    key.slice(..common.min(MAX_PREFIX_BYTES))
}

fn remove_follower<K: Ord>(index: &mut BTreeMap<K, Followers>, key: K, id: SubscriberId) {
    let Entry::Occupied(mut followers) = index.entry(key) else { return };
    let counts = &mut followers.get_mut().counts;
    if let Entry::Occupied(mut count) = counts.entry(id) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
    if counts.is_empty() {
        followers.remove();
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::{Change, Changes, KeyValue};

    fn put(key: Bytes, through: i64) -> Update {
        let kv = KeyValue { key, mod_revision: through, ..KeyValue::default() };
        Update::Changes(Changes { through, changes: vec![Change { is_deletion: false, kv, prev_kv: None }] })
    }

    fn bytes(min_length: usize) -> impl Strategy<Value = Bytes> {
        vec(0..3_u8, min_length..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn a_change_wakes_exactly_those_who_follow_its_key(ranges in vec((bytes(1), bytes(0)), 0..20), key in bytes(1)) {
            let ranges: Vec<_> = ranges.iter().map(|(key, end)| KeyRange::new(key, end)).collect();
            let mut subscribers = Subscribers::default();
            let ids: Vec<_> = (0..ranges.len()).map(|number| subscribers.subscribe(number, 1)).collect();
            ids.iter().zip(&ranges).for_each(|(id, keys)| subscribers.follow(*id, keys));

            let mut woken = Vec::new();
            subscribers.publish(&put(key.clone(), 2), 1, |number| woken.push(*number));
            woken.sort_unstable();
            let expected: Vec<_> = (0..ranges.len()).filter(|number| ranges[*number].contains(&key)).collect();
            prop_assert_eq!(woken, expected);

            ids.iter().zip(&ranges).for_each(|(id, keys)| subscribers.unfollow(*id, keys));
            prop_assert!(subscribers.by_key.is_empty() && subscribers.by_prefix.is_empty());
        }
    }

    #[test]
    fn a_subscriber_skips_up_to_the_first_update_that_concerns_it() {
        for update in [put("a".into(), 10), Update::Permissions, Update::Jump(10)] {
            let mut subscribers = Subscribers::default();
            let id = subscribers.subscribe((), 5);
            subscribers.follow(id, &KeyRange::prefix("a".into()));
            let mut wakes = 0;
            subscribers.publish(&put("b".into(), 9), 5, |()| wakes += 1);
            assert_eq!(wakes, 0);
            subscribers.publish(&update, 9, |()| wakes += 1);
            subscribers.publish(&put("a".into(), 11), 10, |()| wakes += 1);
            assert_eq!(wakes, 1);

            let quiet = subscribers.look(id, 11);
            assert_eq!([4, 5, 10].map(|position| quiet.extend(position)), [4, 9, 10]);
            assert_eq!(subscribers.look(id, 20).extend(11), 20);
        }
    }
}
