//! [`ConnectionSlots`]: limits the connections to the ports of this process, and chooses which one to close for a new
//! one.
//!
//! Each connection takes a file descriptor. A process has a limited number of descriptors, and a node needs some for
//! its log and its links: without one, it cannot begin the next log segment. So ports use only a share of the process's
//! descriptors. When all slots are in use, a new connection is still accepted, and another connection is closed
//! instead. The address with the most connections loses the connection that has been idle the longest. This way clients
//! lose connections that they open and do not use, while members, which have proved who they are, keep a few. An
//! idle connection is closed for no other reason.
//!
//! Connections also share a limit on the memory for their calls. When only the headroom is left, new work is shed: a
//! connection above its share [begins no call](ConnectionMemory::admit_call), and large requests and results
//! [wait for room](ConnectionMemory::reserve). When the limit is exceeded anyway, the address that holds the most memory
//! loses its largest connection. Members have [accounts of their own](super::members) instead.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use consensusctl_kv::MAX_RESULT_BYTES;
use consensusctl_telemetry::{Limit, Usage};
use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::budget::{default_call_memory, log_reached, max_connections, memory_budget};
use super::members::MemberAccount;
use super::result_queue::{ConnectionResults, POLL, ResultQueue, Room};
use super::stream_limit::{StreamHolder, StreamLimit};
use super::throttle::{CpuBudget, Throttle};
use crate::api::errors::too_many_requests;
use crate::api::flow::{Flow, Principal};

/// The number of file descriptors that incoming connections must leave free for logs, snapshots, peer links and other
/// uses.
///
/// At most half of the process's descriptor limit is reserved.
const RESERVED_DESCRIPTORS: u64 = 256;

/// Sets how much memory calls and their messages may take, on all ports of this process together, in bytes.
///
/// The default follows from the [budget](crate::memory_budget). Call this before the ports are served.
pub fn limit_call_memory(bytes: u64) {
    ConnectionSlots::of_this_process()
        .0
        .limit
        .store(usize::try_from(bytes).unwrap_or(usize::MAX), Ordering::Relaxed);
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while the lock is held")
}

/// How long a large result waits for memory that other calls hold.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a large request waits for such memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// After how long such a request is refused: before it would close a busy connection of its own address.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(MEMORY_TIMEOUT.as_secs() / 2);

/// Limits the number of open connections, and their memory, across all ports of a process. Each connection occupies one
/// slot.
#[derive(Clone)]
pub(crate) struct ConnectionSlots(Arc<SlotPool>);

struct SlotPool {
    capacity: usize,
    /// The instant from which the connections' times of activity are counted.
    start: Instant,
    open: Mutex<OpenConnections>,
    /// Notified when a slot becomes free.
    freed: Notify,
    /// How much memory all connections hold together.
    held: AtomicUsize,
    /// How much they held at the last [swing](wait_for_call_memory_swing).
    held_at_swing: AtomicUsize,
    /// Notified when memory becomes free.
    memory_freed: Notify,
    /// How much memory all connections may hold together, in bytes.
    limit: AtomicUsize,
    /// The queue for large results. It is created on first use, when the memory limit is known.
    results: OnceLock<Arc<ResultQueue>>,
    /// Limits the bytes of the large requests that wait for memory. Also created on first use.
    waiting_requests: OnceLock<StreamLimit>,
    budget: Arc<CpuBudget>,
}

#[derive(Default)]
struct OpenConnections {
    next: u64,
    slots: BTreeMap<u64, Arc<SlotState>>,
    /// The connections that have been told to close and have not closed yet.
    closing: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct SlotState {
    /// When the connection last received data, in milliseconds since the server began tracking connections.
    last_active: AtomicU64,
    /// How much of the shared memory the connection holds.
    held: AtomicUsize,
    results: OnceLock<ConnectionResults>,
    /// Whether the connection is that of a member, which is never closed to free its slot.
    is_kept: AtomicBool,
    flow: Flow,
    /// The per-member quota that this connection's memory counts towards. Set only if the caller is a cluster member.
    account: OnceLock<Arc<MemberAccount>>,
    is_evicted: AtomicBool,
    evicted: Arc<Notify>,
}

impl SlotState {
    pub(super) fn last_active(&self) -> u64 {
        self.last_active.load(Ordering::Acquire)
    }

    /// Tells the connection to close.
    pub(super) fn evict(&self) {
        self.is_evicted.store(true, Ordering::Relaxed);
        self.evicted.notify_one();
    }
}

/// A connection's slot. Dropping it frees the slot.
pub(crate) struct ConnectionSlot {
    number: u64,
    state: Arc<SlotState>,
    throttle: Arc<Throttle>,
    slots: ConnectionSlots,
}

impl ConnectionSlots {
    /// Returns the process-wide pool of connection slots.
    ///
    /// The capacity is the process's limit on file descriptors, minus a reserve, if the memory suffices. All ports share one pool because that
    /// limit applies to them together.
    pub(crate) fn of_this_process() -> Self {
        static SLOTS: LazyLock<ConnectionSlots> = LazyLock::new(|| {
            // If the system does not report a limit, assume the usual one.
            let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
            ConnectionSlots::new(capacity_of(limit, memory_budget()))
        });
        SLOTS.clone()
    }

    pub(crate) fn new(capacity: usize) -> Self {
        let open = Mutex::default();
        Self(Arc::new(SlotPool {
            capacity,
            start: Instant::now(),
            open,
            freed: Notify::new(),
            held: AtomicUsize::new(0),
            held_at_swing: AtomicUsize::new(0),
            memory_freed: Notify::new(),
            results: OnceLock::new(),
            waiting_requests: OnceLock::new(),
            limit: AtomicUsize::new(default_call_memory(memory_budget())),
            budget: Arc::new(CpuBudget::new()),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        lock(&self.0.open)
    }

    /// How much memory all connections together may hold, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.0.limit.load(Ordering::Relaxed)
    }

    /// The size in bytes above which a result must be sent in pages, because the result would never find room.
    pub(crate) fn max_result_bytes(&self) -> usize {
        (self.limit() / 2).min(MAX_RESULT_BYTES)
    }

    /// How many of the slots, and how much of the memory, are in use.
    pub(super) fn usage(&self) -> [(Limit, Usage); 2] {
        let connections = Usage { used: self.lock().slots.len() as u64, capacity: self.0.capacity as u64 };
        let memory =
            Usage { used: self.0.held.load(Ordering::Relaxed) as u64, capacity: self.limit() as u64 };
        [(Limit::Connections, connections), (Limit::CallMemory, memory)]
    }

    fn is_plentiful_with(&self, more_bytes: usize) -> bool {
        self.0.held.load(Ordering::Relaxed) + more_bytes < self.limit() / 4
    }

    /// The part of the memory, in bytes, that is left to small calls and to the data of waiting requests.
    fn headroom(&self) -> usize {
        self.limit() / 8
    }

    /// Whether there is room for a large request or result of `bytes`.
    fn has_room_for(&self, bytes: usize) -> bool {
        self.0.held.load(Ordering::Relaxed) + bytes + self.headroom() <= self.limit()
    }

    fn now(&self) -> u64 {
        self.0.start.elapsed().as_millis() as u64
    }

    /// Takes a slot for an accepted connection. If none is free, another connection is closed.
    pub(crate) async fn take(&self, caller: IpAddr) -> ConnectionSlot {
        loop {
            let freed = self.0.freed.notified();
            if let Some(slot) = self.try_take(caller) {
                return slot;
            }
            freed.await;
        }
    }

    fn try_take(&self, caller: IpAddr) -> Option<ConnectionSlot> {
        let mut open = self.lock();
        if open.slots.len() >= self.0.capacity {
            open.evict_longest_idle(self.0.capacity);
            return None;
        }
        open.next += 1;
        let number = open.next;
        let flow = Flow::new(caller, number);
        let throttle = Arc::new(Throttle::new(Arc::clone(&self.0.budget), flow.clone()));
        let state =
            Arc::new(SlotState { last_active: AtomicU64::new(self.now()), flow, ..SlotState::default() });
        open.slots.insert(number, Arc::clone(&state));
        Some(ConnectionSlot { number, state, throttle, slots: self.clone() })
    }
}

impl OpenConnections {
    /// Chooses the next connection to close, and returns its number.
    ///
    /// First chooses the client address whose connections have the greatest total `weight`. Among these connections,
    /// chooses the one with the lowest `key`. A connection with a weight of zero is never chosen.
    fn victim<K: Ord>(
        &self,
        weight: impl Fn(&SlotState) -> usize,
        key: impl Fn(&SlotState) -> K,
    ) -> Option<u64> {
        let clients =
            self.slots.iter().filter(|(number, slot)| weight(slot) > 0 && !self.closing.contains(*number));
        let mut weights = BTreeMap::<&Principal, usize>::new();
        for (_, slot) in clients.clone() {
            *weights.entry(&slot.flow.principal).or_default() += weight(slot);
        }
        let rank = |slot: &SlotState| (Reverse(weights.get(&slot.flow.principal).copied()), key(slot));
        clients.min_by_key(|(_, slot)| rank(slot)).map(|(number, _)| *number)
    }

    /// Tells a connection to close, because `limit` has reached its `capacity`.
    fn evict(&mut self, number: u64, limit: Limit, capacity: usize) {
        self.slots[&number].evict();
        self.closing.insert(number);
        log_reached(limit, capacity as u64);
    }

    /// The connection to close for memory. `None` if those that are closing will free `missing_bytes`.
    ///
    /// Waiting for each connection to close would not do, because the others meanwhile take more than it frees.
    fn victim_for_memory(&self, missing_bytes: usize) -> Option<u64> {
        let held = |slot: &SlotState| slot.held.load(Ordering::Relaxed);
        let closing_bytes: usize = self.closing.iter().map(|number| held(&self.slots[number])).sum();
        if closing_bytes >= missing_bytes {
            return None;
        }
        self.victim(held, |slot| Reverse(held(slot)))
    }

    fn evict_longest_idle(&mut self, capacity: usize) {
        let weight = |slot: &SlotState| usize::from(!slot.is_kept.load(Ordering::Acquire));
        if self.closing.is_empty()
            && let Some(number) = self.victim(weight, SlotState::last_active)
        {
            self.evict(number, Limit::Connections, capacity);
        }
    }
}

impl ConnectionSlot {
    /// Notes that something was received.
    pub(crate) fn record_activity(&self) {
        self.state.last_active.store(self.slots.now(), Ordering::Release);
    }

    /// Protects this connection from being closed to make room for another one.
    pub(crate) fn keep(&self) {
        self.state.is_kept.store(true, Ordering::Release);
        self.throttle.on_answer();
        self.throttle.on_drained();
    }

    /// Counts new calls towards a member's rate limit. If the limit is exceeded, returns how long to stop reading the
    /// connection. See [`MemberAccount::pause_after`].
    pub(crate) fn pause_after(&self, calls: usize) -> Option<Duration> {
        self.state.account.get().filter(|_| calls > 0)?.pause_after(calls)
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.state.is_kept.load(Ordering::Acquire)
    }

    /// Counts this connection towards a cluster member's own quota of connections and memory. The connection must not
    /// hold memory yet.
    pub(crate) fn charge_to(&self, account: Arc<MemberAccount>) {
        self.state.account.get_or_init(|| account).add(&self.state);
    }

    pub(crate) fn flow(&self) -> &Flow {
        &self.state.flow
    }

    pub(crate) fn throttle(&self) -> &Arc<Throttle> {
        &self.throttle
    }

    pub(crate) fn memory(&self) -> ConnectionMemory {
        ConnectionMemory { state: Arc::clone(&self.state), slots: self.slots.clone() }
    }

    /// Completes when the connection must close to make room for another.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + Send + Sync + use<> {
        let state = Arc::clone(&self.state);
        async move { state.evicted.notified().await }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = self.slots.lock();
        open.slots.remove(&self.number);
        open.closing.remove(&self.number);
        self.slots.0.freed.notify_one();
    }
}

/// A handle for counting the memory that one connection's calls use towards the memory limit. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConnectionMemory {
    state: Arc<SlotState>,
    slots: ConnectionSlots,
}

/// Memory that a connection holds. Dropping this value frees the memory.
pub(crate) struct HeldMemory {
    bytes: usize,
    memory: ConnectionMemory,
}

impl ConnectionMemory {
    /// Counts `bytes` towards the connection until the result is dropped.
    pub(crate) fn hold(&self, bytes: usize) -> HeldMemory {
        let mut held = HeldMemory { bytes: 0, memory: self.clone() };
        held.set(bytes);
        held
    }

    /// Like [`hold`](Self::hold), but only for a client, and if memory stays [plentiful](HeldMemory::is_plentiful).
    pub(crate) fn hold_if_plentiful(&self, bytes: usize) -> Option<HeldMemory> {
        (self.state.account.get().is_none() && self.slots.is_plentiful_with(bytes)).then(|| self.hold(bytes))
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
        let Self { state, slots } = self;
        let held = state.held.load(Ordering::Relaxed).saturating_sub(call_bytes);
        if held == 0 || !self.must_wait_for(0) {
            return Ok(());
        }
        let open = slots.lock();
        let mut addresses = BTreeSet::new();
        let mut own_connections = 0;
        let mut own_bytes = 0;
        for slot in open.slots.values() {
            let bytes = slot.held.load(Ordering::Relaxed);
            if bytes > 0 {
                addresses.insert(&slot.flow.principal);
            }
            if bytes > 0 && slot.flow.principal == state.flow.principal {
                own_connections += 1;
                own_bytes += bytes;
            }
        }
        let is_above_share = own_bytes * addresses.len() > slots.limit() - slots.headroom();
        let is_light = held * own_connections * addresses.len() <= slots.headroom() / 4;
        if is_above_share && !is_light { Err(self.refusal()) } else { Ok(()) }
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
        let all = slots.0.results.get_or_init(|| ResultQueue::new(slots.limit()));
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
    /// requests share half of the [headroom](ConnectionSlots::headroom), and those that exceed it are refused.
    /// So are those that have waited for [`REFUSAL_TIMEOUT`].
    pub(crate) async fn wait_for_request(&self, bytes: usize) -> Result<(), Status> {
        if !self.must_wait_for(bytes) {
            return Ok(());
        }
        let Self { state, slots } = self;
        let capacity = slots.headroom() / 2;
        let waiting = slots.0.waiting_requests.get_or_init(|| StreamLimit::new(None, capacity));
        let request = StreamHolder::new(state.flow.clone());
        // A larger share could not be won from an address that has taken all.
        let _share = waiting.take(&request, bytes.min(capacity / 2)).ok_or_else(|| self.refusal())?;
        tokio::select! {
            () = self.wait_for_memory(bytes, REQUEST_TIMEOUT) => Ok(()),
            _ = timeout(REFUSAL_TIMEOUT, request.evicted()) => Err(self.refusal()),
        }
    }

    fn must_wait_for(&self, bytes: usize) -> bool {
        !self.state.is_kept.load(Ordering::Acquire) && !self.slots.has_room_for(bytes)
    }

    /// Waits until there is room for `bytes`. Closes connections to that end once `patience` has passed, and ends if this
    /// connection is among them.
    async fn wait_for_memory(&self, bytes: usize, patience: Duration) {
        let slots = &self.slots;
        let began = Instant::now();
        let mut next_eviction = began + patience;
        while !slots.has_room_for(bytes) && !self.is_evicted() {
            if Instant::now() >= next_eviction {
                self.make_room(began);
                // The calls of that connection need time to free their memory.
                next_eviction = Instant::now() + POLL;
            }
            drop(timeout(POLL, slots.0.memory_freed.notified()).await);
        }
        // What was freed may suffice for another call.
        slots.0.memory_freed.notify_one();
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
        self.memory.slots.is_plentiful_with(0)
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
        // If less is held than before, the sums wrap around to the right result.
        let change = bytes.wrapping_sub(self.bytes);
        state.held.fetch_add(change, Ordering::Relaxed);
        let all = slots.0.held.fetch_add(change, Ordering::Relaxed).wrapping_add(change);
        if bytes > self.bytes && all > slots.limit() {
            let mut open = slots.lock();
            if let Some(number) = open.victim_for_memory(all - slots.limit()) {
                open.evict(number, Limit::CallMemory, slots.limit());
            }
        } else if bytes < self.bytes {
            slots.0.memory_freed.notify_one();
        }
        if all.abs_diff(slots.0.held_at_swing.load(Ordering::Relaxed)) > slots.limit() / 4 {
            slots.0.held_at_swing.store(all, Ordering::Relaxed);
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

/// Returns how many connections a process may serve if it may open `limit` file descriptors, and has a memory `budget`.
///
/// [`RESERVED_DESCRIPTORS`] descriptors are set aside for other uses, or half of `limit` if that is less.
fn capacity_of(limit: u64, budget: u64) -> usize {
    let descriptors = limit.saturating_sub(RESERVED_DESCRIPTORS).max(limit / 2);
    descriptors.min(max_connections(budget)).max(1) as usize
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const CALLER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn closing(slots: &ConnectionSlots) -> Vec<u64> {
        slots.lock().closing.iter().copied().collect()
    }

    #[tokio::test]
    async fn connections_are_closed_as_fast_as_they_exceed_the_memory() {
        let slots = ConnectionSlots::new(100);
        let all = futures_util::future::join_all((0..100).map(|_| slots.take(CALLER))).await;
        let _held: Vec<_> = all.iter().map(|slot| slot.memory().hold(slots.limit() / 10)).collect();
        assert_eq!(all.iter().filter(|slot| !slot.memory().is_evicted()).count(), 10);
    }

    #[tokio::test]
    async fn an_address_with_many_connections_displaces_only_its_own() {
        let slots = ConnectionSlots::new(3);
        let all =
            [slots.take([127, 0, 0, 2].into()).await, slots.take(CALLER).await, slots.take(CALLER).await];
        assert!(slots.take(CALLER).now_or_never().is_none());
        assert_eq!(closing(&slots), [all[1].number]);
    }

    #[tokio::test]
    async fn a_member_that_takes_too_much_loses_only_its_own_connections() {
        let slots = ConnectionSlots::new(100);
        let accounts = crate::admission::members::MemberAccounts::default();
        let connect = async |id| {
            let slot = slots.take(CALLER).await;
            slot.charge_to(accounts.of(consensusctl_core::NodeId(id)));
            slot
        };
        let is_open = |slot: &ConnectionSlot| !slot.memory().is_evicted();
        let client = slots.take(CALLER).await;
        let honest = connect(1).await;
        let greedy = futures_util::future::join_all((0..20).map(|_| connect(2))).await;
        assert_eq!(greedy.iter().filter(|slot| is_open(slot)).count(), 8);
        let too_much = slots.limit() + 1;
        let _of_member = greedy[19].memory().hold(too_much);
        assert_eq!([&greedy[19], &client, &honest].map(is_open), [false, true, true]);
        let _of_client = client.memory().hold(too_much);
        assert_eq!([&client, &honest].map(is_open), [false, true]);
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

    #[test]
    fn some_descriptors_are_left_for_logs_and_links() {
        assert_eq!([1, 128, 512, 1024].map(|limit| capacity_of(limit, 8 << 30)), [1, 64, 256, 768]);
        assert_eq!(capacity_of(u64::MAX, 8 << 30), 64_896);
        assert_eq!([64, 128].map(|mib| capacity_of(u64::MAX, mib << 20)), [128, 384]);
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
        assert_eq!(slots.0.held.load(Ordering::Relaxed), 0);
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
        let held = busy.hold(slots.limit() - slots.headroom());
        let wait = async |memory: &ConnectionMemory| memory.wait_for_request(slots.headroom()).await.is_ok();
        let answer = async {
            tokio::time::sleep(REQUEST_TIMEOUT / 2).await;
            drop(held);
        };
        let (admitted, ()) =
            tokio::join!(futures_util::future::join_all([&busy, &busy, &busy, &other].map(&wait)), answer);
        assert_eq!(admitted, [true, false, false, true]);
        assert!(!busy.is_evicted());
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
        let _held = memory.hold(slots.limit() - 1);
        assert!(memory.wait_for_request(1 << 20).await.is_err());
        assert!(!memory.is_evicted());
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
        slots.0.limit.store(32 << 20, Ordering::Relaxed);
        let connections = [slots.take(CALLER).await, slots.take(CALLER).await];
        let [slow, other] = connections.each_ref().map(ConnectionSlot::memory);
        let room = slow.reserve_for_pages().await;
        assert!(room.is_some());
        assert!(futures_util::FutureExt::now_or_never(other.take_turn(1 << 20)).is_some());
    }

    #[tokio::test]
    async fn the_connection_that_was_idle_longest_is_closed() {
        let slots = ConnectionSlots::new(3);
        let mut slots_in_use = Vec::new();
        // The second connection has been idle the longest.
        for last_active in [7, 3, 5] {
            let slot = slots.take(CALLER).await;
            slot.state.last_active.store(last_active, Ordering::Release);
            slots_in_use.push(slot);
        }
        let waiting = tokio::spawn({
            let slots = slots.clone();
            async move { slots.take(CALLER).await }
        });
        slots_in_use[1].evicted().await;
        assert!(!waiting.is_finished(), "no slot is free before it has closed");
        slots_in_use.remove(1);
        let _fourth = waiting.await.unwrap();
        assert_eq!(slots.lock().slots.len(), 3);
    }
}
