//! [`EventBuffer`]: the latest changes of a store, which all its watches share.

use std::cmp::Ordering;
use std::sync::Arc;

use imbl::Vector;

use crate::{Change, Changes};

/// How many bytes of changes a node keeps for all its watches. A watch that is further behind reads the changes from
/// the store.
const MAX_BYTES: usize = 8 << 20;

/// What the store reports to its watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// The store is now at this revision, but has not reported the changes that led there, for example because it
    /// installed a snapshot. Watches have to read the changes from the store.
    Jump(i64),
    /// The changes to the store since the previous update.
    Changes(Changes),
    /// Permissions may have changed.
    ///
    /// Each watch must be authorized again before it is sent any later change.
    Permissions,
}

/// The latest changes of a store. Clones share the changes, and a clone costs next to nothing.
#[derive(Clone, Debug)]
pub struct EventBuffer {
    /// The buffer has all changes after this revision, up to `through`.
    after: i64,
    through: i64,
    /// The buffered changes.
    ///
    /// The outer `Arc` makes cloning cheap, which matters because every watch stream clones the buffer after every
    /// change.
    changes: Arc<Vector<Arc<Change>>>,
    bytes: usize,
    max_bytes: usize,
    permissions: u64,
}

impl Default for EventBuffer {
    fn default() -> Self {
        Self::new(MAX_BYTES)
    }
}

impl EventBuffer {
    /// Creates an empty buffer that retains about `max_bytes` of changes.
    pub fn new(max_bytes: usize) -> Self {
        Self { after: 0, through: 0, changes: Arc::default(), bytes: 0, max_bytes, permissions: 0 }
    }

    /// Adds an update from the store. An [`Update::Jump`] discards all buffered changes.
    pub fn push(&mut self, update: Update) {
        let Changes { through, changes } = match update {
            Update::Changes(changes) => changes,
            Update::Permissions => return self.permissions += 1,
            Update::Jump(revision) => {
                let permissions = self.permissions;
                *self = Self { after: revision, through: revision, permissions, ..Self::new(self.max_bytes) };
                return;
            }
        };
        self.bytes += changes.iter().map(Change::bytes).sum::<usize>();
        Arc::make_mut(&mut self.changes).extend(changes.into_iter().map(Arc::new));
        self.through = through;
        while self.bytes > self.max_bytes {
            self.drop_oldest();
        }
    }

    /// Drops the changes up to and including `revision`.
    pub fn drop_through(&mut self, revision: i64) {
        while self.changes.front().is_some_and(|change| change.revision() <= revision) {
            self.drop_oldest();
        }
    }

    /// Drops the changes of the oldest revision.
    fn drop_oldest(&mut self) {
        let Some(oldest) = self.changes.front().map(|change| change.revision()) else { return };
        while let Some(change) = self.changes.front().filter(|change| change.revision() == oldest) {
            self.bytes -= change.bytes();
            Arc::make_mut(&mut self.changes).pop_front();
        }
        self.after = oldest;
    }

    /// Returns the revision up to which this buffer has received the store's changes.
    pub fn through(&self) -> i64 {
        self.through
    }

    /// The number of [`Update::Permissions`] received so far. When it grows, watches must be authorized again.
    pub fn permissions(&self) -> u64 {
        self.permissions
    }

    /// Whether all changes from `revision` on are in the buffer.
    pub fn has_all_from(&self, revision: i64) -> bool {
        revision > self.after
    }

    /// The changes from `revision` on.
    pub fn from(&self, revision: i64) -> impl Iterator<Item = &Arc<Change>> {
        // Most streams lack only the last few changes. A revision usually has exactly one.
        let revisions = self.through.saturating_sub(revision).saturating_add(1).max(0) as usize;
        let guess = self.changes.len().saturating_sub(revisions);
        let is_earlier = |at: usize| self.changes.get(at).is_some_and(|change| change.revision() < revision);
        let first = if guess.checked_sub(1).is_none_or(is_earlier) && !is_earlier(guess) {
            guess
        } else {
            // No change compares as equal, so the result is the position of the first one.
            let side = |change: &Arc<Change>| change.revision().cmp(&revision).then(Ordering::Greater);
            self.changes.binary_search_by(side).unwrap_or_else(|position| position)
        };
        self.changes.focus().narrow(first..).into_iter()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::KeyValue;

    fn update(revisions: &[i64], value: &Bytes) -> Update {
        let change = |revision: &i64| Change {
            is_deletion: false,
            kv: KeyValue { mod_revision: *revision, value: value.clone(), ..KeyValue::default() },
            prev_kv: None,
        };
        let through = *revisions.last().unwrap();
        Update::Changes(Changes { through, changes: revisions.iter().map(change).collect() })
    }

    fn revisions(buffer: &EventBuffer, from: i64) -> Vec<i64> {
        buffer.from(from).map(|change| change.revision()).collect()
    }

    #[test]
    fn changes_can_be_read_from_any_revision_that_is_kept() {
        let mut buffer = EventBuffer::default();
        buffer.push(Update::Jump(4));
        buffer.push(update(&[5, 5, 6], &Bytes::new()));
        buffer.push(update(&[7], &Bytes::new()));
        assert_eq!((revisions(&buffer, 5), revisions(&buffer, 6)), (vec![5, 5, 6, 7], vec![6, 7]));
        assert_eq!((revisions(&buffer, 8), buffer.through()), (vec![], 7));
        assert!(buffer.has_all_from(5) && !buffer.has_all_from(4));
    }

    #[test]
    fn after_a_jump_only_new_changes_are_here() {
        let mut buffer = EventBuffer::default();
        buffer.push(update(&[2, 3], &Bytes::new()));
        for revision in [9, 9, 2] {
            buffer.push(Update::Jump(revision));
            assert_eq!((revisions(&buffer, 0), buffer.through()), (vec![], revision));
            assert!(buffer.has_all_from(revision + 1) && !buffer.has_all_from(revision));
        }
    }

    #[test]
    fn the_oldest_revisions_are_dropped_as_a_whole() {
        let mut buffer = EventBuffer::default();
        let value = Bytes::from(vec![0; MAX_BYTES / 4]);
        buffer.push(update(&[2, 2, 3], &value));
        buffer.push(update(&[4, 5], &value));
        assert_eq!(revisions(&buffer, 0), [3, 4, 5]);
        assert!(buffer.has_all_from(3) && !buffer.has_all_from(2));
    }

    #[test]
    fn changes_of_permissions_are_counted_across_jumps() {
        let mut buffer = EventBuffer::default();
        for update in [Update::Permissions, Update::Jump(4), Update::Permissions] {
            buffer.push(update);
        }
        assert_eq!(buffer.permissions(), 2);
    }
}
