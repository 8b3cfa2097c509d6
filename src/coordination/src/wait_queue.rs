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
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, EventBuffer, KeyRange, KeyValue, KvError,
    PutRequest, PutResponse, RangeRequest, RangeResponse, SortOrder, SortTarget, TxnOp, TxnOpResponse,
    TxnRequest, TxnResponse,
};

/// The keys of the callers that compete for a lock or for leadership.
#[derive(Clone, Debug)]
pub struct WaitQueue(KeyRange);

/// A caller's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    /// The queue's name, a slash, and the lease in hexadecimal.
    pub key: Bytes,
    /// The revision that created the key.
    pub revision: i64,
    /// The lease with which the key disappears.
    pub lease: i64,
    /// The revision at which this call wrote the key.
    written: i64,
}

impl WaitQueue {
    /// The queue of the lock or election with this name.
    pub fn new(name: &[u8]) -> Self {
        let key = Bytes::from([name, b"/"].concat());
        let range_end = Bytes::from([name, b"0"].concat()); // The character after the slash.
        Self(KeyRange { key, range_end })
    }

    /// The keys of all callers.
    pub fn keys(&self) -> &KeyRange {
        &self.0
    }

    fn key_of(&self, lease: i64) -> Bytes {
        [&self.0.key[..], lease_name(lease).as_bytes()].concat().into()
    }

    /// Creates the caller's key, or gives it this value if it exists.
    pub fn enter(&self, lease: i64, value: Bytes) -> TxnRequest {
        let key = self.key_of(lease);
        let create = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let change = PutRequest { lease: 0, ignore_lease: true, prev_kv: true, ..create.clone() };
        TxnRequest {
            failure: vec![TxnOp::Put(change)],
            ..only_if(key, CompareTarget::Create(0), TxnOp::Put(create))
        }
    }

    /// The caller's key, given the response to [`enter`](Self::enter).
    pub fn entry(&self, lease: i64, entered: &TxnResponse) -> QueueEntry {
        let revision = match entered.responses.first() {
            Some(TxnOpResponse::Put(PutResponse { prev_kv: Some(before), .. })) => before.create_revision,
            _ => entered.revision,
        };
        probe!("a caller enters a queue again", if revision < entered.revision);
        QueueEntry { key: self.key_of(lease), revision, lease, written: entered.revision }
    }

    /// Reads the oldest key.
    pub fn first(&self) -> RangeRequest {
        self.by_age(SortOrder::Ascend)
    }

    /// Waits until another key than `first` may be the oldest one, or its value may have changed since `revision`.
    pub fn after_first(&self, first: Option<&KeyValue>, revision: i64) -> Wakeup {
        Wakeup::new(
            first.map_or_else(|| self.0.clone(), |kv| KeyRange::new(&kv.key, &Bytes::new())),
            revision,
        )
    }

    /// Replaces the value of a key, if it is still the one that was created at `revision`.
    pub fn replace(key: Bytes, revision: i64, value: Bytes) -> TxnRequest {
        let put = PutRequest { key: key.clone(), value, ignore_lease: true, ..PutRequest::default() };
        only_if(key, CompareTarget::Create(revision), TxnOp::Put(put))
    }

    /// Deletes a key, if it is still the one that was created at `revision`.
    pub fn leave(key: Bytes, revision: i64) -> TxnRequest {
        delete_if(key, CompareTarget::Create(revision))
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

impl QueueEntry {
    /// Deletes the key of a caller that has given up, unless it has called again in the meantime. Safe to repeat.
    pub fn withdraw(&self) -> TxnRequest {
        delete_if(self.key.clone(), CompareTarget::Mod(self.written))
    }
}

fn delete_if(key: Bytes, target: CompareTarget) -> TxnRequest {
    only_if(
        key.clone(),
        target,
        TxnOp::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
    )
}

fn only_if(key: Bytes, target: CompareTarget, op: TxnOp) -> TxnRequest {
    let compare = Compare { result: CompareResult::Equal, target, key, range_end: Bytes::new() };
    TxnRequest { compare: vec![compare], success: vec![op], failure: Vec::new() }
}

/// A caller that waits until its key is the oldest one.
#[derive(Clone, Debug)]
pub struct Waiter {
    queue: WaitQueue,
    entry: QueueEntry,
    /// Whether all older keys are gone.
    is_oldest: bool,
}

/// What a [`Waiter`] does next.
#[derive(Clone, Debug)]
pub enum Turn {
    /// It reads again.
    Read,
    /// It waits, and then reads again.
    Wait(Wakeup),
    /// It was the first in the queue at the revision of the last read.
    First,
}

impl Waiter {
    /// The caller that has made this entry.
    pub fn new(queue: &WaitQueue, entry: &QueueEntry) -> Self {
        Self { queue: queue.clone(), entry: entry.clone(), is_oldest: false }
    }

    /// What to read: the key just before the caller's own, and when there is none, whether its own is still there.
    pub fn read(&self) -> RangeRequest {
        if self.is_oldest {
            return RangeRequest { key: self.entry.key.clone(), ..RangeRequest::default() };
        }
        RangeRequest { max_create_revision: self.entry.revision - 1, ..self.queue.by_age(SortOrder::Descend) }
    }

    /// Handles the response to that read.
    ///
    /// # Errors
    /// [`KvError::LeaseNotFound`] if the caller's key is gone.
    pub fn on_read(&mut self, RangeResponse { kvs, revision, .. }: RangeResponse) -> Result<Turn, KvError> {
        match (kvs.into_iter().next(), self.is_oldest) {
            (Some(before), false) => Ok(Turn::Wait(self.queue.after_first(Some(&before), revision))),
            (None, false) => {
                self.is_oldest = true;
                Ok(Turn::Read)
            }
            (Some(own), true) if own.create_revision == self.entry.revision => Ok(Turn::First),
            (_, true) => {
                probe!("a waiter's key is gone when its turn comes");
                Err(KvError::LeaseNotFound)
            }
        }
    }
}

/// Waits until one of some keys may have been written.
#[derive(Clone, Debug)]
pub struct Wakeup {
    keys: KeyRange,
    /// They were not written up to this revision.
    seen: i64,
    /// The revision of the changes at the last call.
    through: i64,
}

impl Wakeup {
    fn new(keys: KeyRange, seen: i64) -> Self {
        Self { keys, seen, through: 0 }
    }

    /// The keys that it waits for.
    pub fn keys(&self) -> &KeyRange {
        &self.keys
    }

    /// Whether the wait is over. Must be called at first, and whenever there are new changes.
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
