//! [`KeyTurns`]: lets the writes of an election's leader to its key take turns.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::api::flow::Principal;

/// Mutexes that serialize an election leader's writes to its key. The writes are conditional, so concurrent calls would
/// make each other fail. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct KeyTurns(Arc<Mutex<BTreeMap<Writer, Arc<AsyncMutex<()>>>>>);

/// Identifies a mutex in [`KeyTurns`]: the caller's user or address, and the election key. Including the caller keeps
/// unauthorized callers from delaying the real leader.
type Writer = (Principal, Bytes);

/// A call's claim on the mutex that serializes the writes of one [`Writer`].
pub(super) struct Turn {
    turns: KeyTurns,
    writer: Writer,
    guard: Option<OwnedMutexGuard<()>>,
}

impl KeyTurns {
    /// Waits until no other call of `principal` writes to `key`. Cancel safe.
    pub(super) async fn take(&self, principal: Principal, key: Bytes) -> Turn {
        let writer = (principal, key);
        let mut turn = Turn { turns: self.clone(), writer: writer.clone(), guard: None };
        let lock =
            Arc::clone(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(writer).or_default());
        turn.guard = Some(lock.lock_owned().await);
        turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.guard = None;
        let mut locks = self.turns.0.lock().unwrap_or_else(PoisonError::into_inner);
        if locks.get(&self.writer).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            locks.remove(&self.writer);
        }
    }
}
