//! [`Writes`]: which keys were written at each revision.

use std::cmp::Ordering;
use std::sync::Arc;

use imbl::Vector;

use super::leaf::Deleted;
use super::version::Moment;
use crate::types::key::Key;

/// The store's writes in chronological order, used to serve watches.
///
/// The list is not part of the state's digest, because it can be derived from the keys' version histories.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writes(Vector<Write>);

#[derive(Clone, Debug)]
enum Write {
    WriteRun(Arc<WriteRun>),
    Deletions(Arc<Deleted>),
}

/// A compact list of consecutive writes. Instead of a full [`Moment`], each write has one bit that says whether it
/// begins a new revision.
#[derive(Clone, Debug)]
struct WriteRun {
    first: Moment,
    last: Moment,
    /// A bit for each write, set if the write begins the next revision. Any other write belongs to the revision of the
    /// previous write.
    steps: u64,
    keys: Vec<Key>,
}

/// Returns the position (revision and sub-revision) of the write after the one at `at`.
///
/// If `is_step` is true, that write is the first of the next revision. Otherwise, it belongs to the same revision.
fn following(at: Moment, is_step: bool) -> Moment {
    if is_step { Moment { revision: at.revision + 1, sub: 0 } } else { Moment { sub: at.sub + 1, ..at } }
}

impl WriteRun {
    fn can_take(&self, at: Moment) -> bool {
        self.keys.len() < u64::BITS as usize && at == following(self.last, at.sub == 0)
    }

    fn push(&mut self, at: Moment, key: Key) {
        self.steps |= u64::from(at.sub == 0) << self.keys.len();
        self.last = at;
        self.keys.push(key);
    }

    /// The number and the moment of the first write at or after `revision`. The run must have such a write.
    fn start_of(&self, revision: i64) -> (usize, Moment) {
        if revision <= self.first.revision {
            return (0, self.first);
        }
        // Most readers want the newest revision, so the search begins at the end.
        let mut steps = self.steps;
        for _ in revision..self.last.revision {
            steps ^= 1 << steps.ilog2();
        }
        (steps.ilog2() as usize, Moment { revision, sub: 0 })
    }

    fn keys_since(&self, revision: i64) -> impl Iterator<Item = (Moment, &Key)> {
        let (start, moment) = self.start_of(revision);
        (start..).zip(&self.keys[start..]).scan(moment, move |at, (number, key)| {
            if number > start {
                *at = following(*at, self.steps >> number & 1 == 1);
            }
            Some((*at, key))
        })
    }
}

impl Write {
    /// The moment of the entry's last write.
    fn last(&self) -> Moment {
        match self {
            Self::WriteRun(run) => run.last,
            Self::Deletions(deleted) => {
                Moment { sub: deleted.at.sub + self.count() as u32 - 1, ..deleted.at }
            }
        }
    }

    fn count(&self) -> usize {
        match self {
            Self::WriteRun(run) => run.keys.len(),
            Self::Deletions(deleted) => deleted.keys.count(),
        }
    }

    /// The entry's writes at or after `revision`. The entry must have such a write.
    fn keys_since(&self, revision: i64) -> impl Iterator<Item = (Moment, &Key)> {
        let (run, many) = match self {
            Self::WriteRun(run) => (Some(run.keys_since(revision)), None),
            Self::Deletions(deleted) => (None, Some(deleted)),
        };
        let many =
            many.into_iter().flat_map(|deleted| deleted.keys.existing().map(|(at, _)| deleted.get(at)));
        run.into_iter().flatten().chain(many.map(|(entry, at)| (at, &entry.key)))
    }
}

impl Writes {
    pub(crate) fn push(&mut self, at: Moment, key: Key) {
        match self.0.back_mut() {
            Some(Write::WriteRun(run)) if run.can_take(at) => Arc::make_mut(run).push(at, key),
            _ => {
                let run = WriteRun { first: at, last: at, steps: 0, keys: vec![key] };
                self.0.push_back(Write::WriteRun(Arc::new(run)));
            }
        }
    }

    pub(crate) fn push_deleted(&mut self, deleted: Arc<Deleted>) {
        let write = Write::Deletions(deleted);
        if write.count() > 1 {
            self.0.push_back(write);
        } else {
            // The usual case, which takes much less memory this way.
            write.keys_since(0).for_each(|(at, key)| self.push(at, Key::clone(key)));
        }
    }

    /// Iterates over the writes made at or after `from`, yielding the moment and the key of each.
    pub(crate) fn starting_at(&self, from: Moment) -> impl Iterator<Item = (Moment, &Key)> {
        // No write compares as equal, so the result is always the position at which such a write would be inserted.
        let side = |write: &Write| if write.last() < from { Ordering::Less } else { Ordering::Greater };
        let (Ok(first) | Err(first)) = self.0.binary_search_by(side);
        let entries = self.0.focus().narrow(first..).into_iter();
        entries.flat_map(move |write| write.keys_since(from.revision)).skip_while(move |(at, _)| *at < from)
    }

    /// Iterates over the writes made at or after `revision`.
    pub(crate) fn since(&self, revision: i64) -> impl Iterator<Item = (Moment, &Key)> {
        self.starting_at(Moment::start_of(revision))
    }

    /// Whether there are more than `limit` writes at or after `revision`.
    pub(crate) fn exceed(&self, revision: i64, limit: usize) -> bool {
        self.since(revision).nth(limit).is_some()
    }

    /// Drops writes before a revision, up to about `limit` of them.
    pub(crate) fn drop_before(&mut self, revision: i64, mut limit: usize) {
        while limit > 0
            && let Some(write) = self.0.front().filter(|write| write.last().revision < revision)
        {
            limit = limit.saturating_sub(write.count());
            self.0.pop_front();
        }
    }
}

impl FromIterator<(Moment, Key)> for Writes {
    /// Collects writes that are in order.
    fn from_iter<I: IntoIterator<Item = (Moment, Key)>>(writes: I) -> Self {
        let mut all = Self::default();
        for (at, key) in writes {
            all.push(at, key);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn writes_keep_their_moments(steps in proptest::collection::vec(0..100, 0..300), from in 0..200_i64) {
            let moments = steps.iter().scan(Moment { revision: 1, sub: 0 }, |at, step| {
                // Deletions of many keys leave gaps.
                *at = if *step == 0 { Moment { sub: at.sub + 5, ..*at } } else { following(*at, *step > 40) };
                Some(*at)
            });
            let mut expected: Vec<_> = moments.map(|at| (at, Key::from(format!("{at:?}").as_bytes()))).collect();
            let mut writes: Writes = expected.iter().cloned().collect();
            writes.drop_before(from, usize::MAX);
            expected.retain(|(at, _)| at.revision >= from);
            prop_assert_eq!(writes.since(from).map(|(at, key)| (at, key.clone())).collect::<Vec<_>>(), expected);
        }
    }
}
