//! [`ResultQueue`]: makes large results wait for memory, so that they do not cost anyone a connection.
//!
//! # Invariants
//!
//! 1. All [`Room`]s together have at most half of the memory for calls, or a quarter and one result if that is more.
//! 2. Results get room in the order of a [`FairQueue`].
//! 3. One connection alone does not keep others waiting, as long as its share and one more result fit into the queue.
//! 4. The queue closes a connection only while a result waits: one that has stopped reading, or the slowest if all
//!    together are too slow. The time that a result spends in the queue or in the cluster is not held against it.

use std::collections::btree_map::{BTreeMap, Entry};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use consensusctl_kv::MAX_RESULT_BYTES;
use consensusctl_net::log_throttle::RepeatedWarning;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::fair_queue::{FairQueue, Permit};
use crate::api::flow::Flow;

/// The minimum rate at which a client must receive large results while other results wait for memory, in bytes per
/// second.
const SLOWEST_RATE: u32 = 2 << 20;

/// How far a connection that receives a result may fall behind [`SLOWEST_RATE`] before it counts as overdue.
///
/// Other calls may be waiting for the memory that the result occupies, so this period is shorter than a typical call
/// timeout.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How far past its deadline for receiving a result a connection must be to count as stalled.
///
/// A stalled connection is closed if others are waiting for memory. A connection that is still receiving data is never
/// more than [`GRACE_PERIOD`] past its deadline.
const STALL_TIMEOUT: Duration = Duration::from_secs(7);

/// How often a result that waits for memory looks for slow connections to close.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// Limits one connection's part of the result queue: a connection that holds `1 / SHARES` of the capacity must wait
/// before it gets more.
const SHARES: usize = 3;

/// A connection that holds this many bytes of results waits, however much memory is free. More would not fill its socket
/// any better, and new memory costs as much time as encoding a result does.
const MAX_SHARE_BYTES: usize = 32 << 20;

/// Returns the capacity in bytes for a [`FairQueue`] of results, so that the results never take more than half of
/// `call_memory`.
///
/// A fair queue can exceed its capacity by one permit, so the size of the largest result is subtracted.
pub(crate) const fn capacity_for_results(call_memory: usize) -> usize {
    (call_memory / 2).saturating_sub(MAX_RESULT_BYTES) + 1
}

/// The queue in which the large results of a process wait for memory.
pub(super) struct ResultQueue {
    queue: FairQueue,
    share: usize,
    sending: Mutex<Sending>,
}

#[derive(Default)]
struct Sending {
    /// The connections to which results are being sent.
    receivers: BTreeMap<Flow, ResultReceiver>,
    /// The time at which all connections together count as too slow in receiving their results. Every byte that they
    /// take postpones it.
    ///
    /// Before this time, a connection is closed only if it has stalled, because it may be slow merely from sharing a
    /// network link.
    deadline: Option<Instant>,
    /// When the deadlines of the clients that are receiving results were last checked.
    ///
    /// This limits the rate of checks, because thousands of waiting requests may each ask for one.
    checked: Option<Instant>,
    warning: RepeatedWarning,
}

struct ResultReceiver {
    results: usize,
    /// The time after which this connection counts as too slow at receiving its results.
    ///
    /// Each byte that it receives extends the deadline.
    deadline: Instant,
    evicted: Arc<Notify>,
}

/// A connection's access to the queue of large results.
pub(super) struct ConnectionResults {
    all: Arc<ResultQueue>,
    own: FairQueue,
    flow: Flow,
    evicted: Arc<Notify>,
}

/// A permit to keep a large result in memory until the result has been sent.
pub(crate) struct Room {
    _permits: [Permit; 2],
    all: Arc<ResultQueue>,
    evicted: Arc<Notify>,
    flow: Flow,
}

/// Carries the [`Room`] of a call's result from the code that executes the call to the code that sends the response. Clones
/// share the room.
#[derive(Clone, Default)]
pub(crate) struct RoomSlot(Arc<Mutex<Option<Room>>>);

impl RoomSlot {
    pub(crate) fn put(&self, room: Room) {
        *self.0.lock().expect("no panic while the lock is held") = Some(room);
    }

    pub(crate) fn take(&self) -> Option<Room> {
        self.0.lock().expect("no panic while the lock is held").take()
    }
}

/// The memory permit of a large result that is being sent. Tracks how fast the client receives the result.
pub(crate) struct Transfer(Room);

impl ResultQueue {
    pub(super) fn new(call_memory: usize) -> Arc<Self> {
        let capacity = capacity_for_results(call_memory).max(call_memory / 4);
        let queue = FairQueue::new(capacity);
        let share = capacity.div_ceil(SHARES).min(MAX_SHARE_BYTES);
        Arc::new(Self { queue, share, sending: Mutex::default() })
    }

    /// Creates a connection's handle to this queue. The queue notifies `evicted` when the connection must close.
    pub(super) fn join(self: &Arc<Self>, flow: Flow, evicted: Arc<Notify>) -> ConnectionResults {
        ConnectionResults { all: Arc::clone(self), own: FairQueue::new(self.share), flow, evicted }
    }

    fn sending(&self) -> MutexGuard<'_, Sending> {
        self.sending.lock().expect("no panic while the lock is held")
    }

    /// Closes the slowest connection if it has stalled, or if all connections together receive their results too
    /// slowly. Closes only one connection, because that may free enough memory.
    fn evict_overdue(&self) {
        let Sending { receivers, deadline, checked, warning } = &mut *self.sending();
        let now = Instant::now();
        if checked.is_some_and(|checked| now < checked + POLL) {
            return;
        }
        *checked = Some(now);
        let tolerated = if *deadline > Some(now) { STALL_TIMEOUT } else { Duration::ZERO };
        let slowest = receivers.values().min_by_key(|receiver| receiver.deadline);
        if let Some(receiver) = slowest.filter(|receiver| receiver.deadline + tolerated <= now) {
            receiver.evicted.notify_one();
            if let Some(evicted) = warning.record(now) {
                tracing::warn!(
                    "closed {evicted} connections that were slow to receive large results, while others waited for \
                     memory (if the network is slow, raise call_memory_bytes)"
                );
            }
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
                let all = Arc::clone(&self.all);
                let evicted = Arc::clone(&self.evicted);
                return Room { _permits: [shared, own], all, evicted, flow: self.flow.clone() };
            }
            self.all.evict_overdue();
        }
    }
}

impl Room {
    pub(crate) fn begin_sending(self) -> Transfer {
        let new = ResultReceiver {
            results: 0,
            deadline: Instant::now() + GRACE_PERIOD,
            evicted: Arc::clone(&self.evicted),
        };
        let mut sending = self.all.sending();
        // The queue has moved.
        sending.deadline = Some(new.deadline);
        sending.receivers.entry(self.flow.clone()).or_insert(new).results += 1;
        drop(sending);
        Transfer(self)
    }
}

impl Transfer {
    /// Notes that the connection has taken a part of the result.
    pub(crate) fn advance(&self, bytes: usize) {
        let earned = Duration::from_secs(bytes as u64) / SLOWEST_RATE;
        let now = Instant::now();
        // Neither a fast nor a slow time is remembered for long.
        let earliest = now.checked_sub(GRACE_PERIOD).unwrap_or(now);
        let postpone =
            |deadline: &mut Instant| *deadline = (earliest.max(*deadline) + earned).min(now + GRACE_PERIOD);
        let mut sending = self.0.all.sending();
        postpone(sending.deadline.get_or_insert(now));
        if let Some(receiver) = sending.receivers.get_mut(&self.0.flow) {
            postpone(&mut receiver.deadline);
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if let Entry::Occupied(mut receiver) = self.0.all.sending().receivers.entry(self.0.flow.clone()) {
            receiver.get_mut().results -= 1;
            if receiver.get().results == 0 {
                receiver.remove();
            }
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
    async fn a_long_queue_a_slow_link_and_a_stalled_cluster_cost_no_connection() {
        let all = connections::<60>();
        let began = Instant::now();
        let list = async |connection: &ConnectionResults| {
            let room = connection.reserve(LIST).await;
            sleep(Duration::from_secs(35)).await;
            let transfer = room.begin_sending();
            for _ in 0..50 {
                sleep(Duration::from_secs(1)).await;
                transfer.advance(LIST / 50);
            }
        };
        join_all(all.iter().map(list)).await;
        assert_eq!(began.elapsed().as_secs(), 60 / 4 * (35 + 50), "four fit at a time");
        assert!(!all.iter().any(is_evicted));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_does_not_read_delays_only_itself() {
        let [stuck, other] = connections();
        let _unread =
            [stuck.reserve(MAX_SHARE_BYTES - 1).await, stuck.reserve(LIST).await].map(Room::begin_sending);
        assert!(timeout(2 * GRACE_PERIOD, stuck.reserve(LIST)).await.is_err());
        assert!(other.reserve(LIST).now_or_never().is_some());
        assert!(!is_evicted(&stuck));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_does_not_shield_a_connection_that_has_stopped() {
        let [stuck, reader, waiter] = connections();
        let _unread = stuck.reserve(2 * LIST).await.begin_sending();
        let transfer = reader.reserve(2 * LIST).await.begin_sending();
        for second in 1..=11 {
            assert!(timeout(Duration::from_secs(1), waiter.reserve(LIST)).await.is_err());
            assert!(second >= 10 || !is_evicted(&stuck));
            transfer.advance(4 << 20);
        }
        assert_eq!([&stuck, &reader].map(is_evicted), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_results_make_room_and_no_small_one_overtakes_a_waiter() {
        let [stuck @ .., large, small] = connections::<6>();
        let rooms = join_all(stuck.iter().map(|connection| connection.reserve(LIST))).await;
        let mut unread: Vec<_> = rooms.into_iter().map(Room::begin_sending).collect();
        // A fast start earns no time for later.
        unread[0].advance(LIST / 2);
        let mut waiting = pin!(large.reserve(LIST));
        assert!(timeout(2 * GRACE_PERIOD, &mut waiting).await.is_err());
        assert_eq!(stuck.each_ref().map(is_evicted), [true, false, false, false]);
        unread.remove(0);
        assert!(small.reserve(1).now_or_never().is_none());
        assert!(waiting.now_or_never().is_some());
    }
}
