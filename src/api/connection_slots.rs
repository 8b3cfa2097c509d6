//! [`ConnectionSlots`]: limits the connections to the ports of this process, and chooses which one to close for a new
//! one.
//!
//! Each connection takes a file descriptor. A process has a limited number of them, and a node needs some for its log
//! and its links: without one, it cannot begin the next log segment. So ports use only a share of the process's
//! descriptors. When all slots are in use, a new connection is still accepted, and another one is closed instead:
//! of the address that has the most, the one that has been idle the longest.
//! This way clients lose connections that they open and do not use, while members, which
//! have proved who they are, always keep theirs. In addition, a connection that is not yet HTTP/2 must send something
//! every few seconds.
//!
//! Connections also share a limit on the memory for messages that are incomplete or unsent. When it is exceeded, the
//! connection that takes the most is closed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pace::PendingCalls;
use super::probation::{Probation, Source};
use crate::warnings::RepeatedWarning;

/// At least this many descriptors stay free for logs, snapshots, links and everything else, if the process may have
/// many.
const RESERVED_DESCRIPTORS: u64 = 256;

/// More connections than any process needs.
const MAX_CONNECTIONS: u64 = 65_536;

/// How much memory messages that are incomplete or unsent may take: enough for 256 of the largest requests.
const MAX_HELD_BYTES: usize = 512 << 20;

/// How many addresses without a connection are remembered, at least.
const PAST_SOURCES: usize = 4096;

/// The connection slots of a process's ports.
#[derive(Clone)]
pub(super) struct ConnectionSlots(Arc<Shared>);

struct Shared {
    capacity: usize,
    /// The origin for times of activity.
    start: Instant,
    open: Mutex<OpenConnections>,
    /// Notified when a slot becomes free.
    freed: Notify,
    /// How much memory all connections hold together.
    held: AtomicUsize,
}

#[derive(Default)]
struct OpenConnections {
    next: u64,
    slots: BTreeMap<u64, Arc<State>>,
    sources: BTreeMap<IpAddr, Arc<Source>>,
    /// Logged when connections are closed for others.
    warning: RepeatedWarning,
    /// Logged when connections are closed because of their memory.
    memory_warning: RepeatedWarning,
}

struct State {
    /// When something was last received, in milliseconds.
    last_active: AtomicU64,
    /// How much memory the connection holds.
    held: AtomicUsize,
    /// Whether the connection is that of a member, which is never closed for others.
    is_kept: AtomicBool,
    probation: Arc<Probation>,
    evicted: Notify,
    is_evicted: AtomicBool,
}

/// A connection's slot. Dropping it frees the slot.
pub(super) struct ConnectionSlot {
    number: u64,
    state: Arc<State>,
    slots: ConnectionSlots,
}

impl ConnectionSlots {
    /// The slots of this process: one for each descriptor that it may have, less a reserve. All ports share them, as
    /// they share the descriptors.
    pub(super) fn of_this_process() -> Self {
        static SLOTS: LazyLock<ConnectionSlots> = LazyLock::new(|| {
            // If the system does not report a limit, assume the usual one.
            let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
            ConnectionSlots::new(capacity_of(limit))
        });
        SLOTS.clone()
    }

    fn new(capacity: usize) -> Self {
        let open = Mutex::default();
        let (freed, held) = (Notify::new(), AtomicUsize::new(0));
        Self(Arc::new(Shared { capacity, start: Instant::now(), open, freed, held }))
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        self.0.open.lock().expect("no panic while the lock is held")
    }

    fn now(&self) -> u64 {
        self.0.start.elapsed().as_millis() as u64
    }

    /// Takes a slot for an accepted connection. If none is free, another connection is closed.
    pub(super) async fn take(&self, caller: IpAddr) -> ConnectionSlot {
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
        let state = State {
            last_active: AtomicU64::new(self.now()),
            held: AtomicUsize::new(0),
            is_kept: false.into(),
            probation: Arc::new(Probation::new(open.source(caller))),
            evicted: Notify::new(),
            is_evicted: false.into(),
        };
        let state = Arc::new(state);
        open.slots.insert(number, Arc::clone(&state));
        Some(ConnectionSlot { number, state, slots: self.clone() })
    }
}

impl OpenConnections {
    fn source(&mut self, caller: IpAddr) -> Arc<Source> {
        if self.sources.len() > 2 * self.slots.len() + PAST_SOURCES {
            self.sources.retain(|_, source| Arc::strong_count(source) > 1);
        }
        Arc::clone(self.sources.entry(Source::address(caller)).or_default())
    }

    /// Tells the connection with the lowest key to close, unless another is already closing. Returns whether it did.
    fn evict<K: Ord>(&self, key: impl Fn(&State) -> K) -> bool {
        if self.slots.values().any(|slot| slot.is_evicted.load(Ordering::Acquire)) {
            return false;
        }
        let clients = self.slots.values().filter(|slot| !slot.is_kept.load(Ordering::Acquire));
        let Some(slot) = clients.min_by_key(|slot| key(slot)) else { return false };
        slot.is_evicted.store(true, Ordering::Release);
        slot.evicted.notify_one();
        true
    }

    fn evict_largest(&mut self) {
        if self.evict(|slot| Reverse(slot.held.load(Ordering::Relaxed)))
            && let Some(evicted) = self.memory_warning.record(Instant::now())
        {
            tracing::warn!(
                "incomplete requests and unread responses take more than {} MiB: closed {evicted} connections that had \
                 the most",
                MAX_HELD_BYTES >> 20
            );
        }
    }

    fn evict_longest_idle(&mut self, capacity: usize) {
        let key = |slot: &State| (Reverse(slot.probation.crowd()), slot.last_active.load(Ordering::Acquire));
        if self.evict(key)
            && let Some(evicted) = self.warning.record(Instant::now())
        {
            tracing::warn!(
                "all {capacity} connection slots are in use: closed {evicted} that had been idle the longest (raise the \
                 limit of open files with `ulimit -n`, or find out which clients open so many connections)"
            );
        }
    }
}

impl ConnectionSlot {
    /// Notes that something was received.
    pub(super) fn record_activity(&self) {
        self.state.last_active.store(self.slots.now(), Ordering::Release);
    }

    /// Makes sure that the connection is not closed for others.
    pub(super) fn keep(&self) {
        self.state.is_kept.store(true, Ordering::Release);
        self.state.probation.pass();
    }

    /// Whether the connection has behaved like a client.
    pub(super) fn probation(&self) -> &Arc<Probation> {
        &self.state.probation
    }

    /// The connection's calls, of which there are none yet.
    pub(super) fn pending_calls(&self) -> PendingCalls {
        PendingCalls::new(self.number)
    }

    /// The connection's memory.
    pub(super) fn memory(&self) -> ConnectionMemory {
        ConnectionMemory { state: Arc::clone(&self.state), slots: self.slots.clone() }
    }

    /// Completes when the connection must close to make room for another.
    pub(super) fn evicted(&self) -> impl Future<Output = ()> + Send + Sync + use<> {
        let state = Arc::clone(&self.state);
        async move { state.evicted.notified().await }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.lock().slots.remove(&self.number);
        self.slots.0.freed.notify_one();
    }
}

/// The memory of a connection, as far as it is counted. Cheap to clone.
#[derive(Clone)]
pub(super) struct ConnectionMemory {
    state: Arc<State>,
    slots: ConnectionSlots,
}

/// Memory that a connection holds. Dropping this frees it.
pub(super) struct HeldMemory {
    bytes: usize,
    memory: ConnectionMemory,
}

impl HeldMemory {
    /// Holds nothing yet.
    pub(super) fn new(memory: ConnectionMemory) -> Self {
        Self { bytes: 0, memory }
    }

    /// Holds this much more.
    pub(super) fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    /// Changes how much is held. If all connections together hold too much, the one that holds the most is closed.
    pub(super) fn set(&mut self, bytes: usize) {
        let ConnectionMemory { state, slots } = &self.memory;
        // If less is held than before, the sums wrap around to the right result.
        let change = bytes.wrapping_sub(self.bytes);
        state.held.fetch_add(change, Ordering::Relaxed);
        let all = slots.0.held.fetch_add(change, Ordering::Relaxed).wrapping_add(change);
        if bytes > self.bytes && all > MAX_HELD_BYTES {
            slots.lock().evict_largest();
        }
        self.bytes = bytes;
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// How many connections a process may serve with this limit of descriptors: half of a low limit, most of a high one.
fn capacity_of(limit: u64) -> usize {
    limit.saturating_sub(RESERVED_DESCRIPTORS).max(limit / 2).clamp(1, MAX_CONNECTIONS) as usize
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const CALLER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn an_address_with_many_connections_displaces_only_its_own() {
        let slots = ConnectionSlots::new(3);
        let all =
            [slots.take([127, 0, 0, 2].into()).await, slots.take(CALLER).await, slots.take(CALLER).await];
        assert!(slots.take(CALLER).now_or_never().is_none());
        assert_eq!(all.map(|slot| slot.state.is_evicted.load(Ordering::Acquire)), [false, true, false]);
    }

    #[test]
    fn some_descriptors_are_left_for_logs_and_links() {
        assert_eq!([1, 128, 512, 1024].map(capacity_of), [1, 64, 256, 768]);
        assert_eq!(capacity_of(u64::MAX), 65_536);
    }

    #[tokio::test]
    async fn the_connection_that_holds_the_most_memory_is_closed() {
        let slots = ConnectionSlots::new(3);
        let [member, one, other] =
            [slots.take(CALLER).await, slots.take(CALLER).await, slots.take(CALLER).await];
        member.keep();
        let mut held = [&member, &one, &other].map(|slot| HeldMemory::new(slot.memory()));
        for (held, bytes) in held.iter_mut().zip([MAX_HELD_BYTES / 2, 1, MAX_HELD_BYTES / 4]) {
            held.set(bytes);
        }
        let is_evicted = |slot: &ConnectionSlot| slot.state.is_evicted.load(Ordering::Acquire);
        assert!(!is_evicted(&other), "there is enough memory");
        held[1].set(MAX_HELD_BYTES / 4 + 1);
        assert_eq!([&member, &one, &other].map(is_evicted), [false, true, false]);
        drop(held);
        assert_eq!(slots.0.held.load(Ordering::Relaxed), 0);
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
