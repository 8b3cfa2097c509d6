//! The limit on the memory for calls, which all connections of this process share.
//!
//! When only the headroom is left, new work is shed. Small calls cannot wait, because a waiting call takes as much memory as
//! a running one. So they use the headroom, unless their caller is [above its share](ConnectionMemory::admit_call). Large
//! [requests](ConnectionMemory::wait_for_request) and [results](ConnectionMemory::reserve) would not fit there, and wait for
//! room.
//!
//! When the limit is exceeded anyway, the address that holds the most memory loses its largest connection. Members have
//! [accounts of their own](crate::admission::members) instead.

use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Duration;

use consensusctl_kv::MAX_RESULT_BYTES;
use consensusctl_telemetry::Limit;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{ConnectionSlots, SlotState, lock};
use crate::admission::budget::log_reached;
use crate::admission::result_queue::{POLL, ResultQueue, Room};
use crate::admission::stream_limit::{StreamHolder, StreamLimit};
use crate::api::errors::too_many_requests;

/// How long a large result waits for memory that other calls hold.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a large request waits for such memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// After how long such a request is refused: before it would close a busy connection of its own address.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(MEMORY_TIMEOUT.as_secs() / 2);

/// Sets how much memory calls and their messages may take, on all ports of this process together, in bytes.
///
/// The default follows from the [budget](crate::memory_budget). Call this before the ports are served.
pub fn limit_call_memory(bytes: u64) {
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    ConnectionSlots::of_this_process().0.memory.limit.store(bytes, Ordering::Relaxed);
}

/// How much memory calls and their messages may take, in bytes. See [`limit_call_memory`].
pub fn call_memory() -> usize {
    ConnectionSlots::of_this_process().limit()
}

/// Blocks until the memory of calls has risen or fallen by a quarter of its limit, or until `timeout` has passed. Returns
/// whether it has.
///
/// A program's allocator should then return its free memory to the system at once. Calls of another size cannot reuse
/// that memory, so each new kind of load would add the whole limit to the process again.
pub fn wait_for_call_memory_swing(timeout: Duration) -> bool {
    let (has_swung, changed) = &SWING;
    let waited = changed.wait_timeout_while(lock(has_swung), timeout, |has_swung| !*has_swung);
    std::mem::take(&mut *waited.expect("no panic while the lock is held").0)
}

static SWING: (Mutex<bool>, Condvar) = (Mutex::new(false), Condvar::new());

/// The memory for calls, and how much of it is in use.
#[derive(Default)]
pub(super) struct MemoryPool {
    /// How much memory all connections may hold together, in bytes.
    pub(super) limit: AtomicUsize,
    /// How much they hold.
    pub(super) held: AtomicUsize,
    /// How much they held at the last [swing](wait_for_call_memory_swing).
    held_at_swing: AtomicUsize,
    /// The addresses that hold any memory.
    addresses: Holders,
    /// Notified when memory becomes free.
    freed: Notify,
    /// The queue for large results. It is created on first use, when the limit is known.
    results: OnceLock<Arc<ResultQueue>>,
    /// Limits the bytes of the large requests that wait for memory. Also created on first use.
    waiting_requests: OnceLock<StreamLimit>,
    /// Held by the first of these requests. The lock is fair, so they get memory in the order of their arrival.
    first_in_line: tokio::sync::Mutex<()>,
}

/// What the connections of one address hold together.
#[derive(Default)]
pub(super) struct AddressUse {
    pub(super) open_connections: AtomicUsize,
    held: AtomicUsize,
    /// The connections that hold any memory.
    connections: Holders,
}

/// Counts those who hold any memory. The count is signed, because two threads may report their changes out of order.
#[derive(Default)]
struct Holders(AtomicIsize);

impl Holders {
    /// Adds `change` to what one of them has `held`. A decrease wraps around to the right result.
    fn change(&self, held: &AtomicUsize, change: usize) {
        let before = held.fetch_add(change, Ordering::Relaxed);
        let after = before.wrapping_add(change);
        if (before > 0) != (after > 0) {
            self.0.fetch_add(if after > 0 { 1 } else { -1 }, Ordering::Relaxed);
        }
    }

    /// An equal share of `bytes`.
    fn share_of(&self, bytes: usize) -> usize {
        bytes / self.0.load(Ordering::Relaxed).max(1).unsigned_abs()
    }
}

impl MemoryPool {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit: limit.into(), ..Self::default() }
    }

    fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    fn is_plentiful_with(&self, more_bytes: usize) -> bool {
        self.held.load(Ordering::Relaxed) + more_bytes < self.limit() / 4
    }

    /// The part of the memory, in bytes, that is left to small calls and to the data of waiting requests.
    fn headroom(&self) -> usize {
        self.limit() / 8
    }

    /// Whether there is room for a large request or result of `bytes`.
    fn has_room_for(&self, bytes: usize) -> bool {
        self.held.load(Ordering::Relaxed) + bytes + self.headroom() <= self.limit()
    }
}

/// A handle for counting the memory that one connection's calls use towards the memory limit. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConnectionMemory {
    pub(super) state: Arc<SlotState>,
    pub(super) slots: ConnectionSlots,
}

/// Memory that a connection holds. Dropping this value frees the memory.
pub(crate) struct HeldMemory {
    bytes: usize,
    memory: ConnectionMemory,
}

impl ConnectionMemory {
    fn pool(&self) -> &MemoryPool {
        &self.slots.0.memory
    }

    /// Counts `bytes` towards the connection until the result is dropped.
    pub(crate) fn hold(&self, bytes: usize) -> HeldMemory {
        let mut held = HeldMemory { bytes: 0, memory: self.clone() };
        held.set(bytes);
        held
    }

    /// Like [`hold`](Self::hold), but only for a client, and if memory stays [plentiful](HeldMemory::is_plentiful).
    pub(crate) fn hold_if_plentiful(&self, bytes: usize) -> Option<HeldMemory> {
        (self.state.account.get().is_none() && self.pool().is_plentiful_with(bytes)).then(|| self.hold(bytes))
    }

    /// Counts `bytes` towards the member's memory quota if the connection belongs to a cluster member.
    ///
    /// Returns `None` for a client's connection. Use this for memory that is limited separately for clients.
    pub(crate) fn hold_if_member(&self, bytes: usize) -> Option<HeldMemory> {
        self.state.account.get().map(|_| self.hold(bytes))
    }

    /// Refuses a new call if only the headroom is left, and the caller's address holds more than an equal share of the rest.
    /// A call asks when its headers arrive, and again when a small message does. It then holds `call_bytes` already.
    ///
    /// Connections that hold next to nothing still begin calls. They share a quarter of the headroom.
    pub(crate) fn admit_call(&self, call_bytes: usize) -> Result<(), Status> {
        let held = self.state.held.load(Ordering::Relaxed).saturating_sub(call_bytes);
        if held == 0 || !self.must_wait_for(0) {
            return Ok(());
        }
        let pool = self.pool();
        let address_share = pool.addresses.share_of(pool.headroom() / 4);
        let is_light = held <= self.state.address.connections.share_of(address_share);
        if self.is_above_share(0) && !is_light { Err(self.refusal()) } else { Ok(()) }
    }

    fn refusal(&self) -> Status {
        log_reached(Limit::CallMemory, self.slots.limit() as u64);
        too_many_requests()
    }

    /// Takes a call off the rate limit, if the connection belongs to a member.
    pub(crate) fn refund_call(&self) {
        if let Some(account) = self.state.account.get() {
            account.refund_call();
        }
    }

    /// See [`ConnectionSlots::max_result_bytes`].
    pub(crate) fn max_result_bytes(&self) -> usize {
        self.slots.max_result_bytes()
    }

    /// Waits until a result may be sent in pages. Only a process with little memory makes such results take turns, because a
    /// few pages of each would fill that memory.
    pub(crate) async fn reserve_for_pages(&self) -> Option<Room> {
        if self.max_result_bytes() == MAX_RESULT_BYTES {
            return None;
        }
        // Half of the queue, so that one slow reader holds up no other connection.
        Some(self.take_turn(self.slots.limit() / 8).await)
    }

    /// Waits in the queue of large results.
    pub(crate) async fn take_turn(&self, bytes: usize) -> Room {
        let Self { state, slots } = self;
        let all = self.pool().results.get_or_init(|| ResultQueue::new(slots.limit()));
        let results = state.results.get_or_init(|| all.join(state.flow.clone(), Arc::clone(&state.evicted)));
        results.reserve(bytes).await
    }

    /// Waits until `bytes` of memory are available for a large read result, and reserves them.
    ///
    /// Returns the permit from the result queue, and a guard that counts the memory. If the memory is still in use
    /// after [`MEMORY_TIMEOUT`], the call [makes room](Self::make_room).
    pub(crate) async fn reserve(&self, bytes: usize) -> (Room, HeldMemory) {
        let room = self.take_turn(bytes).await;
        self.wait_for_memory(bytes, MEMORY_TIMEOUT).await;
        (room, self.hold(bytes))
    }

    /// Waits until `bytes` of memory are available for a large message. If the memory is still in use after
    /// [`REQUEST_TIMEOUT`], the call [makes room](Self::make_room). Members and the operator do not wait.
    pub(crate) async fn wait_for_message(&self, bytes: usize) {
        if self.must_wait_for(bytes) {
            self.wait_for_memory(bytes, REQUEST_TIMEOUT).await;
        }
    }

    /// Like [`wait_for_message`](Self::wait_for_message), for the message that begins a call.
    ///
    /// The data of a waiting request keeps arriving, and would displace the requests that are being served. So the waiting
    /// requests share half of the [headroom](MemoryPool::headroom), and those that exceed it are refused.
    /// So are those that have waited for [`REFUSAL_TIMEOUT`], and those of an address above its share.
    /// A request counts with the `bytes` that it waits for and the `call_bytes` that it holds already, but always
    /// leaves room for a second request.
    pub(crate) async fn wait_for_request(&self, bytes: usize, call_bytes: usize) -> Result<(), Status> {
        let pool = self.pool();
        let is_next = pool.first_in_line.try_lock().is_ok() && pool.has_room_for(bytes);
        if is_next || self.state.is_kept.load(Ordering::Acquire) {
            return Ok(());
        }
        let capacity = pool.headroom() / 2;
        let waiting = pool.waiting_requests.get_or_init(|| StreamLimit::new(None, capacity));
        let request = StreamHolder::new(self.state.flow.clone());
        if !self.is_above_share(call_bytes)
            && let Some(_share) = waiting.take(&request, (bytes + call_bytes).min(capacity / 2))
        {
            tokio::select! {
                () = self.wait_in_line(bytes) => return Ok(()),
                _ = timeout(REFUSAL_TIMEOUT, request.evicted()) => {}
            }
        }
        // The caller of a large request has been authenticated, so it must not be throttled like a stranger.
        self.state.throttle.on_answer();
        Err(self.refusal())
    }

    /// Waits for `bytes` behind the earlier requests. After [`REQUEST_TIMEOUT`], the request leaves the line and
    /// [makes room](Self::make_room), so one that does not fit holds up the others no longer than that.
    async fn wait_in_line(&self, bytes: usize) {
        let in_line = async {
            let _first = self.pool().first_in_line.lock().await;
            self.wait_for_memory(bytes, REFUSAL_TIMEOUT).await;
        };
        if timeout(REQUEST_TIMEOUT, in_line).await.is_err() {
            self.wait_for_memory(bytes, Duration::ZERO).await;
        }
    }

    /// Whether the caller's address holds more than an equal share of the memory apart from the headroom, even without
    /// `call_bytes`.
    fn is_above_share(&self, call_bytes: usize) -> bool {
        let pool = self.pool();
        let share = pool.addresses.share_of(pool.limit() - pool.headroom());
        self.state.address.held.load(Ordering::Relaxed) > share + call_bytes
    }

    fn must_wait_for(&self, bytes: usize) -> bool {
        !self.state.is_kept.load(Ordering::Acquire) && !self.pool().has_room_for(bytes)
    }

    /// Waits until there is room for `bytes`. Closes connections to that end once `patience` has passed, and ends if this
    /// connection is among them.
    async fn wait_for_memory(&self, bytes: usize, patience: Duration) {
        let pool = self.pool();
        let began = Instant::now();
        let mut next_eviction = began + patience;
        while !pool.has_room_for(bytes) && !self.is_evicted() {
            if Instant::now() >= next_eviction {
                self.make_room(began);
                // The calls of that connection need time to free their memory.
                next_eviction = Instant::now() + POLL;
            }
            drop(timeout(POLL, pool.freed.notified()).await);
        }
        // What was freed may suffice for another call.
        pool.freed.notify_one();
    }

    /// Closes the largest connection of the address that holds the most, for a call that began to wait at `began`.
    ///
    /// If that is the caller's own address, the wait or the connection's silence must have lasted [`MEMORY_TIMEOUT`].
    /// Otherwise, an overloaded client would lose its half-done calls to its new ones.
    fn make_room(&self, began: Instant) {
        let mut open = self.slots.lock();
        let Some(number) = open.victim_for_memory(1) else { return };
        let victim = &open.slots[&number];
        let silence = Duration::from_millis(self.slots.now().saturating_sub(victim.last_active()));
        let is_own = victim.flow.principal == self.state.flow.principal;
        if !is_own || began.elapsed().max(silence) >= MEMORY_TIMEOUT {
            open.evict(number, Limit::CallMemory, self.slots.limit());
        }
    }

    /// Whether the connection has been told to close.
    pub(crate) fn is_evicted(&self) -> bool {
        self.state.is_evicted.load(Ordering::Relaxed)
    }
}

impl HeldMemory {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How much memory all connections together may hold, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.memory.slots.limit()
    }

    /// Whether all connections together hold less than a quarter of their memory limit.
    pub(crate) fn is_plentiful(&self) -> bool {
        self.memory.pool().is_plentiful_with(0)
    }

    /// Whether the call that holds this memory [may go on](ConnectionMemory::admit_call).
    pub(crate) fn is_admitted(&self) -> bool {
        self.memory.admit_call(self.bytes).is_ok()
    }

    /// Adds `bytes` to the memory that is held.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    /// Changes how much memory is held. If all connections together hold too much, one connection is closed.
    pub(crate) fn set(&mut self, bytes: usize) {
        let ConnectionMemory { state, slots } = &self.memory;
        if let Some(account) = state.account.get() {
            if bytes > self.bytes {
                account.take(bytes - self.bytes, state);
            } else {
                account.release(self.bytes - bytes);
            }
            self.bytes = bytes;
            return;
        }
        let pool = self.memory.pool();
        let change = bytes.wrapping_sub(self.bytes);
        state.address.connections.change(&state.held, change);
        pool.addresses.change(&state.address.held, change);
        let all = pool.held.fetch_add(change, Ordering::Relaxed).wrapping_add(change);
        if bytes > self.bytes && all > slots.limit() {
            let mut open = slots.lock();
            if let Some(number) = open.victim_for_memory(all - slots.limit()) {
                open.evict(number, Limit::CallMemory, slots.limit());
            }
        } else if bytes < self.bytes {
            pool.freed.notify_one();
        }
        if all.abs_diff(pool.held_at_swing.load(Ordering::Relaxed)) > slots.limit() / 4 {
            pool.held_at_swing.store(all, Ordering::Relaxed);
            *lock(&SWING.0) = true;
            SWING.1.notify_one();
        }
        self.bytes = bytes;
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::super::ConnectionSlot;
    use super::super::tests::{CALLER, closing};
    use super::*;

    #[tokio::test]
    async fn connections_are_closed_as_fast_as_they_exceed_the_memory() {
        let slots = ConnectionSlots::new(100);
        let all = futures_util::future::join_all((0..100).map(|_| slots.take(CALLER))).await;
        let _held: Vec<_> = all.iter().map(|slot| slot.memory().hold(slots.limit() / 10)).collect();
        assert_eq!(all.iter().filter(|slot| !slot.memory().is_evicted()).count(), 10);
    }

    #[tokio::test]
    async fn the_allocator_learns_when_calls_have_taken_or_freed_a_quarter_of_their_memory() {
        let slots = ConnectionSlots::new(1);
        let memory = slots.take(CALLER).await.memory();
        let held = [memory.hold(slots.limit() / 6), memory.hold(slots.limit() / 6)];
        assert!(wait_for_call_memory_swing(Duration::ZERO));
        drop(held);
        assert!(wait_for_call_memory_swing(Duration::ZERO));
    }

    #[tokio::test]
    async fn the_address_that_holds_the_most_memory_loses_a_connection() {
        let slots = ConnectionSlots::new(4);
        let [one, two] = [slots.take(CALLER).await, slots.take(CALLER).await];
        let [third, other] =
            [slots.take([127, 0, 0, 3].into()).await, slots.take([127, 0, 0, 2].into()).await];
        // The operator gets no more memory than others.
        one.keep();
        let mut held = [&third, &one, &two, &other].map(|slot| slot.memory().hold(0));
        for (held, sixteenths) in held.iter_mut().zip([5, 0, 3, 5]) {
            held.set(slots.limit() / 16 * sixteenths);
        }
        assert!(closing(&slots).is_empty(), "there is enough memory");
        held[1].set(slots.limit() / 16 * 3 + 1);
        assert_eq!(closing(&slots), [one.number], "although another address has a larger connection");
        drop(held);
        assert_eq!(slots.0.memory.held.load(Ordering::Relaxed), 0);
        assert_eq!(slots.0.memory.addresses.0.load(Ordering::Relaxed), 0);
        drop([one, two, third, other]);
        assert!(slots.lock().addresses.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_result_waits_for_the_memory_of_other_calls_but_not_forever() {
        let slots = ConnectionSlots::new(2);
        let [greedy, reader] = [slots.take(CALLER).await, slots.take(CALLER).await];
        let held = greedy.memory().hold(slots.limit() - 1);
        let began = Instant::now();
        let closing = async {
            greedy.evicted().await;
            drop(held);
        };
        let memory = reader.memory();
        tokio::join!(memory.reserve(1 << 20), closing);
        assert!(began.elapsed() >= MEMORY_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn of_too_many_waiting_requests_those_of_the_address_with_the_most_are_refused() {
        let slots = ConnectionSlots::new(2);
        let [busy, other] = [slots.take(CALLER).await, slots.take([127, 0, 0, 2].into()).await];
        let [busy, other] = [&busy, &other].map(ConnectionSlot::memory);
        let headroom = busy.pool().headroom();
        let held = busy.hold(slots.limit() - headroom);
        let wait = async |memory: &ConnectionMemory| memory.wait_for_request(headroom, 0).await.is_ok();
        let answer = async {
            tokio::time::sleep(REQUEST_TIMEOUT / 2).await;
            drop(held);
        };
        let (admitted, ()) = tokio::join!(
            futures_util::future::join_all([&busy, &busy, &other, &other, &other].map(&wait)),
            answer
        );
        assert_eq!(admitted, [true, false, true, false, false]);
        assert!(!busy.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_takes_no_memory_for_which_an_earlier_one_waits_however_many_addresses_there_are() {
        const BYTES: usize = 1 << 20;
        for idle_addresses in [0, 200] {
            let slots = ConnectionSlots::new(256);
            slots.0.memory.limit.store(32 * BYTES, Ordering::Relaxed);
            let hosts = (1..=2 + idle_addresses).map(|host| slots.take([127, 0, 0, host].into()));
            let connections = futures_util::future::join_all(hosts).await;
            let _idle: Vec<_> = connections.iter().map(|slot| slot.memory().hold(1)).collect();
            let busy = connections[0].memory();
            let other = connections[1].memory();
            let mut held = busy.hold(slots.limit() / 8 * 7 - BYTES / 2);
            let mut earlier = Box::pin(other.wait_for_request(BYTES, 0));
            let mut later = Box::pin(other.wait_for_request(BYTES / 4, 0));
            assert!(earlier.as_mut().now_or_never().is_none());
            assert!(
                busy.wait_for_request(BYTES / 4, 0).await.is_err(),
                "it would fit, but is above its share"
            );
            assert!(later.as_mut().now_or_never().is_none(), "it would fit");
            held.set(held.bytes() - BYTES);
            assert_eq!(earlier.now_or_never().map(|result| result.is_ok()), Some(true));
            assert_eq!(later.now_or_never().map(|result| result.is_ok()), Some(true));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_never_fits_holds_up_another_only_briefly() {
        let slots = ConnectionSlots::new(1);
        let slot = slots.take(CALLER).await;
        let memory = slot.memory();
        let began = Instant::now();
        let small = async {
            memory.wait_for_request(1 << 20, 0).await.unwrap();
            began.elapsed()
        };
        let (huge, waited) = tokio::join!(memory.wait_for_request(slots.limit(), 0), small);
        assert!(huge.is_err());
        assert_eq!(waited, REQUEST_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_closes_a_connection_of_its_own_address_only_after_a_long_wait_or_silence() {
        for (earlier_silence, expected_wait) in
            [(Duration::ZERO, MEMORY_TIMEOUT), (MEMORY_TIMEOUT, REQUEST_TIMEOUT)]
        {
            let slots = ConnectionSlots::new(2);
            let [holder, waiter] = [slots.take(CALLER).await, slots.take(CALLER).await];
            let held = holder.memory().hold(slots.limit() - 1);
            tokio::time::sleep(earlier_silence).await;
            let began = Instant::now();
            let closing = async {
                while timeout(MEMORY_TIMEOUT / 3, holder.evicted()).await.is_err() {
                    holder.record_activity();
                }
                drop(held);
            };
            let memory = waiter.memory();
            tokio::join!(memory.wait_for_message(1 << 20), closing);
            assert_eq!(began.elapsed().as_secs(), expected_wait.as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_refused_before_it_would_close_its_own_busy_connection() {
        let slots = ConnectionSlots::new(1);
        let slot = slots.take(CALLER).await;
        let memory = slot.memory();
        let _held = memory.hold(slots.limit() - memory.pool().headroom());
        assert!(memory.wait_for_request(1 << 20, 0).await.is_err());
        assert!(!memory.is_evicted());
        slot.throttle().on_drained();
        assert!(!slot.throttle().is_new(), "the refusal is an answer");
    }

    #[tokio::test]
    async fn when_only_the_headroom_is_left_a_connection_above_its_share_begins_no_call() {
        let slots = ConnectionSlots::new(4);
        let hosts = [1, 1, 1, 2].map(|host| slots.take([127, 0, 0, host].into()));
        let connections = futures_util::future::join_all(hosts).await;
        // The headroom has 32 parts, of which the connections share 8.
        let admitted = |parts: [usize; 4]| {
            let hold =
                |(slot, parts): (&ConnectionSlot, usize)| slot.memory().hold(slots.limit() / 256 * parts);
            let _held: Vec<_> = connections.iter().zip(parts).map(hold).collect();
            connections.iter().map(|slot| slot.memory().admit_call(0).is_ok()).collect::<Vec<_>>()
        };
        assert_eq!(admitted([223, 0, 0, 0]), [true; 4]);
        assert_eq!(admitted([225, 0, 0, 0]), [false, true, true, true]);
        assert_eq!(admitted([225, 3, 0, 3]), [false, false, true, true]);
        assert_eq!(admitted([1, 1, 1, 225]), [true, true, true, false]);
        assert_eq!(
            admitted([30, 30, 0, 170]),
            [true, true, true, false],
            "the first address is below its share"
        );
    }

    #[tokio::test]
    async fn one_result_in_pages_keeps_no_other_result_waiting() {
        let slots = ConnectionSlots::new(2);
        slots.0.memory.limit.store(32 << 20, Ordering::Relaxed);
        let connections = [slots.take(CALLER).await, slots.take(CALLER).await];
        let [slow, other] = connections.each_ref().map(ConnectionSlot::memory);
        let room = slow.reserve_for_pages().await;
        assert!(room.is_some());
        assert!(other.take_turn(1 << 20).now_or_never().is_some());
    }
}
