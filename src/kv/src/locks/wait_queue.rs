//! [`WaitQueue`]: what etcd's `Lock` and `Election` services have in common.
//!
//! Each caller has a key below the queue's name. The key is named after the caller's lease and attached to it, so it
//! disappears with the lease. The caller with the oldest key holds the lock, or is the leader. Everyone else waits for
//! the key that was created just before their own. etcd's client libraries create the same keys by themselves, so such
//! clients and callers of these services can compete for the same lock.
//!
//! All reads must be linearizable.

use bytes::Bytes;
use consensusctl_core::probe;
use consensusctl_core::text::lease_name;

use crate::{EventBuffer, KeyRange, KeyValue, QuietRevisions, RangeRequest, SortOrder, SortTarget};

/// The keys of the callers that compete for a lock or for leadership.
#[derive(Clone, Debug)]
pub struct WaitQueue(KeyRange);

impl WaitQueue {
    /// The queue of the lock or election with this name.
    pub fn new(name: &[u8]) -> Self {
        let key = Bytes::from([name, b"/"].concat());
        let range_end = Bytes::from([name, b"0"].concat()); // The character after the slash.
        Self(KeyRange { key, range_end })
    }

    /// Returns the key range that contains the keys of all clients in this lock or election queue.
    pub fn keys(&self) -> &KeyRange {
        &self.0
    }

    /// The key of the caller with this lease: the queue's name, a slash, and the lease in hexadecimal.
    pub fn key_of(&self, lease: i64) -> Bytes {
        [&self.0.key[..], lease_name(lease).as_bytes()].concat().into()
    }

    /// Returns a request that reads the oldest key in the queue.
    pub fn first(&self) -> RangeRequest {
        self.by_age(SortOrder::Ascend)
    }

    /// Returns a wait that ends when the head of the queue may have changed since `revision`. `first` is the oldest key
    /// at that revision, or `None` if the queue was empty.
    pub fn after_first(&self, first: Option<&KeyValue>, revision: i64) -> Wakeup {
        Wakeup::new(
            first.map_or_else(|| self.0.clone(), |kv| KeyRange::new(&kv.key, &Bytes::new())),
            revision,
        )
    }

    /// Reads the newest key among those that were created before `revision`.
    pub(super) fn last_before(&self, revision: i64) -> RangeRequest {
        RangeRequest { max_create_revision: revision - 1, ..self.by_age(SortOrder::Descend) }
    }

    fn by_age(&self, sort_order: SortOrder) -> RangeRequest {
        let KeyRange { key, range_end } = self.0.clone();
        RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_order,
            sort_target: SortTarget::Create,
            ..RangeRequest::default()
        }
    }
}

/// Detects when any key in a range may have been written, so that a waiting call can be woken.
#[derive(Clone, Debug)]
pub struct Wakeup {
    keys: KeyRange,
    /// The revision up to which the awaited keys are known not to have been written.
    seen: i64,
    /// The event buffer's revision at the last call of [`is_due`](Self::is_due).
    through: i64,
}

impl Wakeup {
    fn new(keys: KeyRange, seen: i64) -> Self {
        Self { keys, seen, through: 0 }
    }

    /// The keys whose change ends the wait.
    pub(super) fn keys(&self) -> &KeyRange {
        &self.keys
    }

    /// Moves past revisions in which none of the queue's keys has changed.
    pub fn skip(&mut self, quiet: QuietRevisions) {
        self.seen = quiet.extend(self.seen);
    }

    /// The revision of the first change that ends the wait; `None` if there is none yet, or if `events` may lack it.
    ///
    /// Must be called before [`is_due`](Self::is_due) with the same events.
    pub fn first_change(&self, events: &EventBuffer) -> Option<i64> {
        let mut changes = events.has_all_from(self.seen + 1).then(|| events.from(self.seen + 1))?;
        changes.find(|change| self.keys.contains(&change.kv.key)).map(|change| change.revision())
    }

    /// Whether the waiter should wake up, because a key that it waits on has changed or it may have missed changes.
    ///
    /// Must be called when the wait begins, and whenever `events` has new changes.
    pub fn is_due(&mut self, events: &EventBuffer) -> bool {
        // The store goes back if its state was found to be wrong.
        let has_gone_back = std::mem::replace(&mut self.through, events.through()) > events.through();
        let may_have_missed = has_gone_back || !events.has_all_from(self.seen + 1);
        probe!("a waiter may have missed changes", if may_have_missed);
        let is_due =
            may_have_missed || events.from(self.seen + 1).any(|change| self.keys.contains(&change.kv.key));
        self.seen = self.seen.max(events.through());
        is_due
    }
}
