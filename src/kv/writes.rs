//! [`Writes`]: which keys were written at each revision.

use std::cmp::Ordering;
use std::sync::Arc;

use imbl::Vector;

use super::history::{Key, Moment};
use super::leaf::Deleted;

/// Writes in the order in which they were made, for watches. Not part of the digest, because it follows from the
/// histories.
#[derive(Clone, Debug, Default)]
pub(super) struct Writes(Vector<Write>);

#[derive(Clone, Debug)]
enum Write {
    One(Moment, Key),
    Deletions(Arc<Deleted>),
}

impl Write {
    fn revision(&self) -> i64 {
        match self {
            Self::One(at, _) => at.revision,
            Self::Deletions(deleted) => deleted.at.revision,
        }
    }

    fn count(&self) -> usize {
        match self {
            Self::One(..) => 1,
            Self::Deletions(deleted) => deleted.keys.count(),
        }
    }

    fn keys(&self) -> impl Iterator<Item = (Moment, &Key)> {
        let (one, many) = match self {
            Self::One(at, key) => (Some((*at, key)), None),
            Self::Deletions(deleted) => (None, Some(deleted)),
        };
        let many =
            many.into_iter().flat_map(|deleted| deleted.keys.existing().map(|(at, _)| deleted.get(at)));
        one.into_iter().chain(many.map(|(entry, at)| (at, &entry.key)))
    }
}

impl Writes {
    /// Appends a write.
    pub(super) fn push(&mut self, at: Moment, key: Key) {
        self.0.push_back(Write::One(at, key));
    }

    /// Appends deletions.
    pub(super) fn push_deleted(&mut self, deleted: Arc<Deleted>) {
        let write = Write::Deletions(deleted);
        if write.count() > 1 {
            self.0.push_back(write);
        } else {
            // The usual case, which takes much less memory this way.
            write.keys().for_each(|(at, key)| self.push(at, Key::clone(key)));
        }
    }

    fn entries_from(&self, revision: i64) -> impl Iterator<Item = &Write> {
        // No write compares as equal, so the result is always the position at which such a write would be inserted.
        let side =
            |write: &Write| if write.revision() < revision { Ordering::Less } else { Ordering::Greater };
        let (Ok(first) | Err(first)) = self.0.binary_search_by(side);
        self.0.focus().narrow(first..).into_iter()
    }

    /// The writes from a revision on.
    pub(super) fn since(&self, revision: i64) -> impl Iterator<Item = (Moment, &Key)> {
        self.entries_from(revision).flat_map(Write::keys)
    }

    /// Whether there are more than `limit` writes from a revision on.
    pub(super) fn exceed(&self, revision: i64, limit: usize) -> bool {
        self.since(revision).nth(limit).is_some()
    }

    /// Drops writes before a revision, up to about `limit` of them.
    pub(super) fn drop_before(&mut self, revision: i64, mut limit: usize) {
        while limit > 0
            && let Some(write) = self.0.front().filter(|write| write.revision() < revision)
        {
            limit = limit.saturating_sub(write.count());
            self.0.pop_front();
        }
    }
}

impl FromIterator<(Moment, Key)> for Writes {
    /// Collects writes that are in order.
    fn from_iter<I: IntoIterator<Item = (Moment, Key)>>(writes: I) -> Self {
        Self(writes.into_iter().map(|(at, key)| Write::One(at, key)).collect())
    }
}
