//! Reads past changes, for watches.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use consensusctl_core::probe;

use super::Mvcc;
use super::bucket::HashPrefix;
use super::history::History;
use super::version::Moment;
use crate::types::interval::{Interval, KeyRange};
use crate::types::key::Key;
use crate::{Change, Changes, Compacted, RevisionPart};

/// The most keys whose histories are merged, instead of searching the list of all writes for them.
const MAX_MERGED_KEYS: usize = 1024;

/// How many writes are passed over in about the time that it takes to find the history of a key.
const WRITES_PER_KEY: usize = 4;

/// Where a read of changes ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadLimits {
    /// The read ends after the revision with which it reaches this size.
    pub(crate) bytes: usize,
    /// The read ends after the revision with which it has visited this many writes.
    pub(crate) visited: usize,
    /// The read ends before a revision whose changes exceed this size.
    pub(crate) revision_bytes: usize,
}

impl Mvcc {
    /// The changes of the selected keys from revision `from` on.
    pub(crate) fn changes(
        &self,
        keys: &KeyRange,
        from: i64,
        limits: ReadLimits,
    ) -> Result<Changes, Compacted> {
        let mut changes: Vec<Change> = Vec::new();
        let mut bytes = 0;
        let mut bytes_before_revision = 0;
        let mut last = from;
        for (visited, (at, key)) in self.writes_for(keys, Moment::start_of(from))?.enumerate() {
            if at.revision > last && (bytes >= limits.bytes || visited >= limits.visited) {
                probe!("a read of changes ends before it has found any", if changes.is_empty());
                return Ok(Changes { through: last, changes });
            }
            if at.revision > last {
                last = at.revision;
                bytes_before_revision = bytes;
            }
            if keys.contains(key) {
                let change = self.change(key, at);
                bytes += change.bytes();
                changes.push(change);
            }
            if bytes - bytes_before_revision > limits.revision_bytes {
                changes.retain(|change| change.revision() < last);
                return Ok(Changes { through: last - 1, changes });
            }
        }
        Ok(Changes { through: self.revision, changes })
    }

    /// The changes of the selected keys in the revision of `from`, from that write on.
    pub(crate) fn revision_part(
        &self,
        keys: &KeyRange,
        from: Moment,
        limits: ReadLimits,
    ) -> Result<RevisionPart, Compacted> {
        let writes = self.writes_for(keys, from)?.take_while(|(at, _)| at.revision == from.revision);
        let mut part = RevisionPart::default();
        let mut bytes = 0;
        for (visited, (at, key)) in writes.enumerate() {
            if bytes >= limits.bytes || visited >= limits.visited {
                part.next = Some(at.sub);
                break;
            }
            if keys.contains(key) {
                let change = self.change(key, at);
                bytes += change.bytes();
                part.changes.push((at.sub, change));
            }
        }
        Ok(part)
    }

    fn change(&self, key: &Key, at: Moment) -> Change {
        let history = self.tree.get(HashPrefix::of(key), key);
        let change = history.and_then(|history| history.change(at));
        change.expect("invariant 8: the index of writes contains no write without its version")
    }

    /// The writes from `from` on, in order. Writes of other keys than `keys` are left out if that saves work.
    fn writes_for<'a>(
        &'a self,
        keys: &'a KeyRange,
        from: Moment,
    ) -> Result<impl Iterator<Item = (Moment, &'a Key)>, Compacted> {
        if from.revision < self.compacted {
            return Err(Compacted { revision: self.compacted });
        }
        let writes = self.writes.starting_at(from).take(WRITES_PER_KEY * MAX_MERGED_KEYS).count();
        let histories = self.histories(keys, writes / WRITES_PER_KEY);
        probe!("changes are read from the histories of a few keys", if histories.is_some());
        let all = histories.is_none().then(|| self.writes.starting_at(from));
        let merged = histories.map(|histories| merge(histories, from));
        Ok(all.into_iter().flatten().chain(merged.into_iter().flatten()))
    }

    /// The histories of `keys`, also of the deleted ones; `None` unless there are fewer than `limit`.
    fn histories<'a>(&'a self, keys: &'a KeyRange, limit: usize) -> Option<Vec<&'a History>> {
        let bounds = Interval::new(&keys.key, &keys.range_end).bounds()?;
        let entries: Vec<_> = self.index.range(bounds).take(limit).collect();
        let histories = entries.iter().filter_map(|(entry, _)| self.tree.get(entry.name, &entry.key));
        (entries.len() < limit).then(|| histories.collect())
    }
}

/// The writes in `histories` from `from` on, in order.
fn merge(histories: Vec<&History>, from: Moment) -> impl Iterator<Item = (Moment, &Key)> {
    let mut versions: Vec<_> = histories.iter().map(|history| history.moments_from(from)).collect();
    let firsts = versions.iter_mut().enumerate();
    let mut heads: BinaryHeap<_> =
        firsts.filter_map(|(number, moments)| Some(Reverse((moments.next()?, number)))).collect();
    std::iter::from_fn(move || {
        let Reverse((at, number)) = heads.pop()?;
        heads.extend(versions[number].next().map(|next| Reverse((next, number))));
        Some((at, histories[number].key()))
    })
}
