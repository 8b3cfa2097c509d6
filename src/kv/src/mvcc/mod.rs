//! The keys with their revisions: etcd's `mvcc` package, but without disk and locks.

pub(crate) mod bucket;
pub(crate) mod changes;
mod children;
mod compare;
pub(crate) mod effort;
pub(crate) mod history;
mod index;
mod leaf;
pub(crate) mod lease;
pub(crate) mod merkle;
pub(crate) mod version;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;

use bucket::HashPrefix;
use consensusctl_core::{Decode, Encode, probe};
use effort::Effort;
use history::History;
use index::KeyIndex;
use leaf::{Deleted, IndexEntry, Leaf};
use lease::Leases;
use merkle::{BUCKETS, Tombstones, Tree};
use version::{Content, Moment, Version};
use writes::Writes;

use crate::types::interval::Interval;
use crate::types::key::Key;
use crate::{KeyValue, KvError};

/// The keys, all their versions since the last compaction, and the revision.
#[derive(Clone, Debug)]
pub(crate) struct Mvcc {
    /// The number of the last change. A fresh store is at 1, as in etcd, so that 0 can mean "now".
    pub(crate) revision: i64,
    /// The oldest revision that can be read; -1 before the first compaction, as in etcd.
    pub(crate) compacted: i64,
    pub(crate) tree: Tree,
    pub(crate) leases: Leases,
    /// The progress of the latest compaction.
    pub(crate) sweep: Sweep,
    /// Every key that has a history, in order.
    index: KeyIndex,
    /// The revision of the most recent write. Reads at this revision or later can tell from the index alone which keys
    /// exist.
    last_write: i64,
    /// All writes from the compacted revision on. There may be some older writes that were not removed yet.
    pub(crate) writes: Writes,
}

/// The progress of removing old versions after a compaction.
///
/// The versions are removed one [step](crate::StoreConfig::compaction_step) at a time, so that other commands are never
/// delayed for long. The progress is part of the replicated state, because all replicas must remove the same versions
/// at the same point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Sweep {
    /// The next bucket to compact.
    pub(crate) next: u32,
    /// The number of buckets that the current compaction has yet to process.
    pub(crate) left: u32,
}

impl Sweep {
    fn advance(&mut self, buckets: u32) {
        self.next = (self.next + buckets) % BUCKETS as u32;
        self.left -= buckets;
    }
}

impl Default for Mvcc {
    fn default() -> Self {
        Self {
            revision: 1,
            compacted: -1,
            tree: Tree::new(),
            leases: Leases::default(),
            sweep: Sweep::default(),
            index: KeyIndex::default(),
            last_write: 0,
            writes: Writes::default(),
        }
    }
}

impl Mvcc {
    /// The key as of `revision`.
    pub(crate) fn get(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        self.tree.get(HashPrefix::of(key), key)?.at(revision)
    }

    /// The histories of the interval's keys that existed as of `revision`, in the order of keys.
    pub(crate) fn scan<'a>(
        &'a self,
        interval: Interval<'a>,
        revision: i64,
        effort: &'a Effort,
    ) -> impl Iterator<Item = &'a History> {
        let one = match interval {
            Interval::One(key) => self.tree.get(HashPrefix::of(key), key).inspect(|_| effort.look_up(key)),
            Interval::From(_) | Interval::Between(..) => None,
        };
        let many = self.candidates(interval, revision).inspect(|entry| effort.look_up(&entry.key));
        let many = many.filter_map(|entry| self.tree.get(entry.name, &entry.key));
        one.into_iter().chain(many).filter(move |history| history.exists_at(revision))
    }

    /// Returns how many keys in `interval` existed at `revision`.
    ///
    /// The cost is proportional to the number of writes since `revision` or to the number of keys in `interval`,
    /// whichever is smaller.
    pub(crate) fn count(&self, interval: Interval<'_>, revision: i64, effort: &Effort) -> usize {
        let Some(bounds) = interval.bounds() else { return 0 };
        let now = self.index.count(bounds);
        if self.writes.exceed(revision + 1, now) {
            return self.scan(interval, revision, effort).count();
        }
        let later = self.writes.since(revision + 1).map(|(_, key)| key).inspect(|key| effort.look_up(key));
        let changed: BTreeSet<&Key> = later.filter(|key| interval.contains(key)).collect();
        let exists_now = changed.iter().filter(|key| self.index.exists(key)).count();
        let history = |key: &&&Key| self.tree.get(HashPrefix::of(key), key);
        let existed =
            changed.iter().filter(|key| history(key).is_some_and(|history| history.exists_at(revision)));
        now - exists_now + existed.count()
    }

    /// Returns the index entries of the keys in `interval` that may have existed at `revision`.
    ///
    /// The result is exact if nothing was written after `revision`, and a superset otherwise. It is empty for
    /// `Interval::One`.
    fn candidates<'a>(
        &'a self,
        interval: Interval<'a>,
        revision: i64,
    ) -> impl Iterator<Item = &'a IndexEntry> {
        let bounds = match interval {
            Interval::One(_) => None,
            Interval::From(_) | Interval::Between(..) => interval.bounds(),
        };
        let is_current = revision >= self.last_write;
        let existing = bounds.filter(|_| is_current).map(|bounds| self.index.existing(bounds));
        let all = bounds.filter(|_| !is_current).map(|bounds| self.index.range(bounds));
        existing.into_iter().flatten().chain(all.into_iter().flatten().map(|(entry, _)| entry))
    }

    /// The revision that a read at `requested` sees while the store is at `current`.
    pub(crate) fn read_revision(&self, requested: i64, current: i64) -> Result<i64, KvError> {
        if requested > current {
            return Err(KvError::FutureRevision);
        }
        let revision = if requested <= 0 { current } else { requested };
        if revision < self.compacted { Err(KvError::Compacted) } else { Ok(revision) }
    }

    /// Refuses a lease that does not exist. 0 stands for none.
    pub(crate) fn check_lease(&self, lease: i64) -> Result<(), KvError> {
        if lease == 0 || self.leases.contains(lease) { Ok(()) } else { Err(KvError::LeaseNotFound) }
    }

    /// Starts writes that will share one revision.
    pub(crate) fn write(&mut self) -> Writer<'_> {
        Writer { mvcc: self, changes: 0, deletions: 0 }
    }

    /// Raises the revision without a write.
    pub(crate) fn skip_to(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
        // As in a replica that restores this state, so that reads take the same effort there.
        self.last_write = self.revision;
    }

    /// Begins to discard the versions that are not needed to read at `revision` or later.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        if revision <= self.compacted {
            return Err(KvError::Compacted);
        }
        if revision > self.revision {
            return Err(KvError::FutureRevision);
        }
        self.compacted = revision;
        // A compaction in progress need not start again: the buckets that it has not reached are visited only once.
        probe!("a compaction overtakes another", if self.sweep.left > 0);
        self.sweep.left = BUCKETS as u32;
        Ok(())
    }

    /// Continues a compaction, if there is one, with about `work` units of work; see [`bucket::Reclaimed::work`].
    pub(crate) fn continue_compaction(&mut self, mut work: usize) {
        // This is much less work than anything else.
        self.writes.drop_before(self.compacted, 10 * work);
        while self.sweep.left > 0 && work > 0 {
            let Sweep { next, left } = self.sweep;
            // Each vacant bucket costs one unit of work, like any other empty bucket.
            let vacant = self.tree.vacant_from(next as usize).min(left as usize).min(work);
            if vacant > 0 {
                self.sweep.advance(vacant as u32);
                work -= vacant;
                continue;
            }
            let compacted = self.tree.compact(next as usize, self.compacted);
            compacted.removed.iter().for_each(|key| self.index.remove(key));
            self.sweep.advance(1);
            work = work.saturating_sub(compacted.work);
        }
    }

    /// Performs part of the cleanup that deletions have deferred, for about `keys` keys.
    ///
    /// The cleanup writes each deleted key's tombstone, and frees its entry in the lease that it was attached to.
    pub(crate) fn settle(&mut self, keys: usize) {
        self.tree.settle(keys);
        self.leases.settle(keys);
    }

    /// Completes a restoration, which fills only the tree: builds the index and the list of writes.
    pub(crate) fn index_restored_tree(&mut self) {
        let histories = || self.tree.filled_buckets().flat_map(|(_, bucket)| bucket.histories());
        let mut entries = Vec::with_capacity(histories().count());
        let mut writes = Vec::with_capacity(entries.capacity());
        for (name, history) in histories() {
            let key = history.key();
            let last = history.last().content();
            entries.push((
                front(key),
                IndexEntry { key: key.clone(), name, lease: last.lease },
                last.value.is_some(),
            ));
            let kept = history.versions().map(Version::at).filter(|at| at.revision >= self.compacted);
            writes.extend(kept.map(|at| (at, key.clone())));
        }
        // This is several times as fast as to insert them one by one.
        entries.sort_unstable_by(|(a, of_a, _), (b, of_b, _)| a.cmp(b).then_with(|| of_a.key.cmp(&of_b.key)));
        writes.sort_unstable_by_key(|(at, _)| *at);
        for (_, entry, _) in &entries {
            self.leases.attach(entry);
        }
        self.index = entries.into_iter().map(|(_, entry, exists)| (entry, exists)).collect();
        self.last_write = self.revision;
        self.writes = writes.into_iter().collect();
    }
}

/// Returns the first 24 bytes of `key`, padded with zeros, as integers that sort like those bytes.
///
/// Comparing these prefixes first speeds up sorting, because the keys themselves are scattered in memory.
fn front(key: &[u8]) -> [u64; 3] {
    let mut words = [[0; 8]; 3];
    words.as_flattened_mut().iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    words.map(u64::from_be_bytes)
}

/// How many deletions of one revision leave their tombstones for later.
///
/// A transaction that alternates deletions and reads could otherwise copy the store's buckets hundreds of times.
const MAX_DEFERRED_DELETIONS: usize = 4;

/// Writes that share one revision. The writes take effect immediately, and [`finish`](Self::finish) advances the
/// revision.
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    mvcc: &'a mut Mvcc,
    changes: u32,
    /// How many calls of [`delete`](Self::delete) have found keys.
    deletions: usize,
}

impl Writer<'_> {
    pub(crate) fn mvcc(&self) -> &Mvcc {
        self.mvcc
    }

    /// The revision that reads through this writer see: the store's revision, plus one once anything was written.
    pub(crate) fn current(&self) -> i64 {
        self.mvcc.revision + i64::from(self.changes > 0)
    }

    /// Reserves positions within the new revision for the next `writes` writes, and returns the [`Moment`] of the
    /// first.
    fn moment(&mut self, writes: usize) -> Moment {
        let moment = Moment { revision: self.mvcc.revision + 1, sub: self.changes };
        self.changes += writes as u32;
        self.mvcc.last_write = moment.revision;
        moment
    }

    /// Writes a key, and attaches it to `lease` only, or to no lease if `lease` is 0.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], lease: i64) {
        let at = self.moment(1);
        let mut existed = false;
        let mut lease_before = 0;
        let (name, key) = self.mvcc.tree.push(key, |last| {
            let last = last.map(Version::content).filter(|last| last.value.is_some());
            existed = last.is_some();
            lease_before = last.map_or(0, |last| last.lease);
            let (create, count) = last.map_or((at.revision, 1), |last| (last.create, last.count + 1));
            Content { at, create, count, value: Some(value), lease }
        });
        let entry = || IndexEntry { key: Key::clone(&key), name, lease };
        if lease != lease_before {
            self.mvcc.leases.detach(lease_before, &key);
            self.mvcc.leases.attach(&entry());
        }
        if !existed || lease != lease_before {
            self.mvcc.index.insert(entry());
        }
        self.mvcc.writes.push(at, key);
    }

    /// Deletes the keys in the interval, and returns their number.
    pub(crate) fn delete(&mut self, interval: Interval<'_>) -> i64 {
        let Some(bounds) = interval.bounds() else { return 0 };
        let leaves = self.mvcc.index.delete(bounds);
        let mut attached_to = BTreeSet::new();
        let entries = leaves.iter().flat_map(Leaf::existing);
        attached_to.extend(entries.map(|(_, entry)| entry.lease).filter(|id| *id != 0));
        for lease in attached_to {
            self.mvcc.leases.detach_within(lease, bounds);
        }
        let tombstones =
            if self.deletions < MAX_DEFERRED_DELETIONS { Tombstones::Later } else { Tombstones::Now };
        let deleted = self.record_deleted(leaves, tombstones);
        self.deletions += usize::from(deleted > 0);
        deleted
    }

    /// Records the deletion of the keys in `leaves`, and returns how many there are. The key index must already have
    /// marked them as deleted.
    fn record_deleted(&mut self, leaves: Vec<Leaf>, tombstones: Tombstones) -> i64 {
        let before = self.changes;
        let record = |keys: Leaf| {
            let deleted = Arc::new(Deleted { at: self.moment(keys.count()), keys });
            self.mvcc.writes.push_deleted(Arc::clone(&deleted));
            deleted
        };
        let deleted = leaves.into_iter().map(record).collect();
        self.mvcc.tree.delete(deleted, tombstones);
        i64::from(self.changes - before)
    }

    /// Ends a lease and deletes its keys. Returns whether the lease existed.
    pub(crate) fn revoke(&mut self, lease: i64) -> bool {
        let Some(keys) = self.mvcc.leases.remove(lease) else { return false };
        let leaves = self.mvcc.index.delete_attached(lease, keys.keys());
        self.record_deleted(leaves, Tombstones::Later);
        true
    }

    /// Ends the writes, and returns the store's new revision.
    pub(crate) fn finish(self) -> i64 {
        let current = self.current();
        self.mvcc.revision = current;
        current
    }
}

#[cfg(test)]
mod tests;
