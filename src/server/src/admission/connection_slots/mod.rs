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
//! The connections also share a limit on the [memory for their calls](mod@call_memory).

mod call_memory;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use consensusctl_kv::MAX_RESULT_BYTES;
use consensusctl_telemetry::{Limit, Usage};
use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::call_memory::{AddressUse, MemoryPool};
pub(crate) use self::call_memory::{ConnectionMemory, HeldMemory};
pub use self::call_memory::{call_memory, limit_call_memory, wait_for_call_memory_swing};
use super::budget::{default_call_memory, log_reached, max_connections, memory_budget};
use super::members::MemberAccount;
use super::result_queue::ConnectionResults;
use super::throttle::{CpuBudget, Throttle};
use crate::api::flow::{Flow, Principal};

/// The number of file descriptors that incoming connections must leave free for logs, snapshots, peer links and other
/// uses.
///
/// At most half of the process's descriptor limit is reserved.
const RESERVED_DESCRIPTORS: u64 = 256;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while the lock is held")
}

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
    memory: MemoryPool,
    budget: Arc<CpuBudget>,
}

#[derive(Default)]
struct OpenConnections {
    next: u64,
    slots: BTreeMap<u64, Arc<SlotState>>,
    /// The connections that have been told to close and have not closed yet.
    closing: BTreeSet<u64>,
    /// The addresses that have a connection.
    addresses: BTreeMap<Principal, Arc<AddressUse>>,
}

pub(super) struct SlotState {
    /// When the connection last received data, in milliseconds since the server began tracking connections.
    last_active: AtomicU64,
    /// How much of the shared memory the connection holds.
    held: AtomicUsize,
    address: Arc<AddressUse>,
    results: OnceLock<ConnectionResults>,
    /// Whether the connection is that of a member, which is never closed to free its slot.
    is_kept: AtomicBool,
    flow: Flow,
    throttle: Arc<Throttle>,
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
            memory: MemoryPool::new(default_call_memory(memory_budget())),
            budget: Arc::new(CpuBudget::new()),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        lock(&self.0.open)
    }

    /// How much memory all connections together may hold, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.0.memory.limit.load(Ordering::Relaxed)
    }

    /// The size in bytes above which a result must be sent in pages, because the result would never find room.
    pub(crate) fn max_result_bytes(&self) -> usize {
        (self.limit() / 2).min(MAX_RESULT_BYTES)
    }

    /// How many of the slots, and how much of the memory, are in use.
    pub(super) fn usage(&self) -> [(Limit, Usage); 2] {
        let connections = Usage { used: self.lock().slots.len() as u64, capacity: self.0.capacity as u64 };
        let memory =
            Usage { used: self.0.memory.held.load(Ordering::Relaxed) as u64, capacity: self.limit() as u64 };
        [(Limit::Connections, connections), (Limit::CallMemory, memory)]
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
        let address = Arc::clone(open.addresses.entry(flow.principal.clone()).or_default());
        address.open_connections.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(SlotState {
            last_active: self.now().into(),
            held: 0.into(),
            address,
            results: OnceLock::new(),
            is_kept: false.into(),
            flow,
            throttle,
            account: OnceLock::new(),
            is_evicted: false.into(),
            evicted: Arc::default(),
        });
        open.slots.insert(number, Arc::clone(&state));
        Some(ConnectionSlot { number, state, slots: self.clone() })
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
        self.state.throttle.on_answer();
        self.state.throttle.on_drained();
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
        &self.state.throttle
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
        if self.state.address.open_connections.fetch_sub(1, Ordering::Relaxed) == 1 {
            open.addresses.remove(&self.state.flow.principal);
        }
        self.slots.0.freed.notify_one();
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

    pub(super) const CALLER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    pub(super) fn closing(slots: &ConnectionSlots) -> Vec<u64> {
        slots.lock().closing.iter().copied().collect()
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

    #[test]
    fn some_descriptors_are_left_for_logs_and_links() {
        assert_eq!([1, 128, 512, 1024].map(|limit| capacity_of(limit, 8 << 30)), [1, 64, 256, 768]);
        assert_eq!(capacity_of(u64::MAX, 8 << 30), 64_896);
        assert_eq!([64, 128].map(|mib| capacity_of(u64::MAX, mib << 20)), [128, 384]);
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
