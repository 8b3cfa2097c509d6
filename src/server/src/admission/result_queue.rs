//! [`ResultQueue`]: makes large results of reads wait for memory, so that they do not cost anyone a connection.
//!
//! # Invariants
//!
//! 1. All [`Room`]s together have at most half of the memory for calls, or a quarter and one result if that is more.
//! 2. Results get room in the order of a [`FairQueue`], whatever their sizes.
//! 3. One connection alone does not keep others waiting, as long as its share and one more result fit into the queue.
//! 4. The queue closes a connection only for a delay of its own: it has not taken a result in time, and another result
//!    waits. The time that a result spends in the queue or in the cluster does not count.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use consensusctl_kv::MAX_RESULT_BYTES;
use consensusctl_net::log_throttle::RepeatedWarning;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::fair_queue::{FairQueue, Flow, Permit};

/// How long a client may take to receive a result while others wait, in addition to the time at [`SLOWEST_RATE`].
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// In bytes per second. Four of the largest results at once then need a link of about 50 Mbit/s.
const SLOWEST_RATE: usize = 2 << 20;

/// How often a waiting result checks what holds it up.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// A connection gets no further room once it has this fraction of the queue.
const SHARES: usize = 3;

/// The units of a [`FairQueue`] of results, in bytes, that never hands out more than half of `call_memory`. It grants a
/// permit as long as it has any unit left.
pub(crate) const fn capacity_for_results(call_memory: usize) -> usize {
    (call_memory / 2).saturating_sub(MAX_RESULT_BYTES) + 1
}

/// The queue of a process.
pub(super) struct ResultQueue {
    queue: FairQueue,
    share: usize,
    next: AtomicU64,
    sending: Mutex<Sending>,
}

#[derive(Default)]
struct Sending {
    /// How to close the connection of each result that is being sent, by its deadline and number.
    results: BTreeMap<(Instant, u64), Arc<Notify>>,
    warning: RepeatedWarning,
}

/// A connection's access to the queue.
pub(super) struct ConnectionResults {
    all: Arc<ResultQueue>,
    own: FairQueue,
    flow: Flow,
    evicted: Arc<Notify>,
}

/// The right to hold a large result, until that has been sent.
pub(crate) struct Room {
    _permits: [Permit; 2],
    bytes: usize,
    all: Arc<ResultQueue>,
    evicted: Arc<Notify>,
    /// Its key in [`Sending::results`].
    key: Option<(Instant, u64)>,
}

impl ResultQueue {
    pub(super) fn new(call_memory: usize) -> Arc<Self> {
        let capacity = capacity_for_results(call_memory).max(call_memory / 4);
        let (queue, share) = (FairQueue::new(capacity), capacity.div_ceil(SHARES));
        Arc::new(Self { queue, share, next: AtomicU64::new(0), sending: Mutex::default() })
    }

    /// Adds a connection, which closes when `evicted` is notified.
    pub(super) fn join(self: &Arc<Self>, flow: Flow, evicted: Arc<Notify>) -> ConnectionResults {
        ConnectionResults { all: Arc::clone(self), own: FairQueue::new(self.share), flow, evicted }
    }

    fn sending(&self) -> MutexGuard<'_, Sending> {
        self.sending.lock().expect("no panic while the lock is held")
    }

    /// Closes the connection of the result that is most overdue, if any is. It stays so until its room is free, so
    /// many waiters close no more connections than one does.
    fn evict_overdue(&self) {
        let (mut sending, now) = (self.sending(), Instant::now());
        let Some((_, evicted)) = sending.results.first_key_value().filter(|((due, _), _)| *due <= now) else {
            return;
        };
        evicted.notify_one();
        if sending.warning.record(now).is_some() {
            tracing::warn!(
                "closed a connection that is slow to receive a large result, while others wait for \
                 memory (raise call_memory_bytes if its client is only slow)"
            );
        }
    }
}

impl ConnectionResults {
    /// Waits for room for a result of this many bytes. Cancel safe.
    pub(super) async fn reserve(&self, bytes: usize) -> Room {
        let own = self.own.acquire_many(&self.flow, bytes).await;
        let mut shared = pin!(self.all.queue.acquire_many(&self.flow, bytes));
        loop {
            if let Ok(shared) = timeout(POLL, &mut shared).await {
                let (all, evicted) = (Arc::clone(&self.all), Arc::clone(&self.evicted));
                return Room { _permits: [shared, own], bytes, all, evicted, key: None };
            }
            self.all.evict_overdue();
        }
    }
}

impl Room {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// From now on, only the client holds up the result.
    pub(crate) fn begin_sending(mut self) -> Self {
        let allowed = PATIENCE + Duration::from_secs((self.bytes / SLOWEST_RATE) as u64);
        let key = (Instant::now() + allowed, self.all.next.fetch_add(1, Ordering::Relaxed));
        self.all.sending().results.insert(key, Arc::clone(&self.evicted));
        self.key = Some(key);
        self
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.all.sending().results.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const LIST: usize = 50 << 20;

    fn connections<const N: usize>() -> [ConnectionResults; N] {
        let queue = ResultQueue::new(512 << 20);
        std::array::from_fn(|number| {
            queue.join(Flow::new([127, 0, 0, 1].into(), number as u64), Arc::default())
        })
    }

    fn is_evicted(connection: &ConnectionResults) -> bool {
        connection.evicted.notified().now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_and_a_stalled_cluster_cost_no_connection() {
        let (all, began) = (connections::<60>(), Instant::now());
        let list = async |connection: &ConnectionResults| {
            let room = connection.reserve(LIST).await;
            sleep(6 * PATIENCE).await;
            let _room = room.begin_sending();
            sleep(2 * PATIENCE).await;
        };
        join_all(all.iter().map(list)).await;
        assert_eq!(began.elapsed().as_secs(), 60 / 4 * 8 * PATIENCE.as_secs(), "four fit at a time");
        assert!(!all.iter().any(is_evicted));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_does_not_read_delays_only_itself() {
        let [stuck, other] = connections();
        let _unread = [stuck.reserve(LIST).await, stuck.reserve(LIST).await].map(Room::begin_sending);
        assert!(timeout(6 * PATIENCE, stuck.reserve(LIST)).await.is_err());
        assert!(other.reserve(LIST).now_or_never().is_some());
        assert!(!is_evicted(&stuck));
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_unread_result_makes_room_and_no_small_one_overtakes_a_waiter() {
        let [stuck @ .., large, small] = connections::<6>();
        let rooms = join_all(stuck.iter().map(|connection| connection.reserve(LIST))).await;
        let mut unread: Vec<_> = rooms.into_iter().map(Room::begin_sending).collect();
        let mut waiting = pin!(large.reserve(LIST));
        assert!(timeout(6 * PATIENCE, &mut waiting).await.is_err());
        assert_eq!(stuck.each_ref().map(is_evicted), [true, false, false, false]);
        unread.remove(0);
        assert!(small.reserve(1).now_or_never().is_none());
        assert!(waiting.now_or_never().is_some());
    }
}
