//! [`FairQueue`]: a semaphore that shares its units equally between those who wait.
//!
//! Anyone can open hundreds of connections, and make thousands of calls on each. In the order of arrival, everyone
//! would wait for those who ask for the most. So principals take turns, and so do the connections of each principal.
//! Whoever asks for more units gets fewer turns (self-clocked fair queuing; Golestani, 1994). The calls of one connection
//! keep their order. Nobody is refused, and the queue remembers nothing about those who no longer wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::oneshot;

use crate::api::flow::{Flow, Principal};

/// A semaphore with a fixed number of units, which are shared fairly. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct FairQueue(Arc<Mutex<QueueState>>);

/// The free units and the waiters of a fair queue. Invariant: if anyone waits, no unit is free.
#[derive(Debug)]
struct QueueState {
    /// The number of free units.
    ///
    /// A permit is granted as long as any unit is free, so the number can become negative. This keeps small requests
    /// from starving a large request.
    free: isize,
    next_ticket: u64,
    /// The waiters, grouped by principal (user or address), then by connection, and keyed by their number in the order
    /// of arrival.
    waiting: Turns<Principal, Turns<u64, BTreeMap<u64, Waiter>>>,
}

#[derive(Debug)]
struct Waiter {
    units: isize,
    grant: oneshot::Sender<()>,
}

/// Some of a queue's units. When the permit is dropped, the next waiters get its units.
#[derive(Debug)]
pub(crate) struct Permit {
    queue: FairQueue,
    units: isize,
    /// The flow and the ticket number that locate the waiter in the queue; `None` once [`FairQueue::acquire`] has
    /// returned.
    place: Option<(Flow, u64)>,
}

impl FairQueue {
    pub(crate) fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(QueueState {
            free: capacity as isize,
            next_ticket: 0,
            waiting: Turns::default(),
        })))
    }

    /// Waits for a permit of one unit. Cancel safe: a waiter that gives up leaves nothing behind.
    pub(crate) async fn acquire(&self, flow: &Flow) -> Permit {
        self.acquire_many(flow, 1).await
    }

    /// Waits for a permit that takes `units` units of the queue's capacity. `units` may exceed the total capacity.
    ///
    /// This method is cancel safe.
    pub(crate) async fn acquire_many(&self, flow: &Flow, units: usize) -> Permit {
        let units = units as isize;
        let waiter = self.lock().take_or_enqueue(flow, units);
        let mut permit = Permit { queue: self.clone(), units, place: None };
        if let Some((ticket, granted)) = waiter {
            permit.place = Some((flow.clone(), ticket));
            granted.await.expect("a waiter leaves the queue only with a permit, or when it is dropped");
            permit.place = None;
        }
        permit
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock().expect("no panic while the lock is held")
    }
}

impl QueueState {
    fn take_or_enqueue(&mut self, flow: &Flow, units: isize) -> Option<(u64, oneshot::Receiver<()>)> {
        if self.free > 0 {
            self.free -= units;
            return None;
        }
        let (grant, granted) = oneshot::channel();
        self.next_ticket += 1;
        self.waiting
            .entry(&flow.principal, units)
            .entry(&flow.connection, units)
            .insert(self.next_ticket, Waiter { units, grant });
        Some((self.next_ticket, granted))
    }

    /// Takes a waiter out of the queue, if it is still there.
    fn remove(&mut self, flow: &Flow, ticket: u64) -> Option<Waiter> {
        let connections = self.waiting.get_mut(&flow.principal)?;
        let tickets = connections.get_mut(&flow.connection)?;
        let waiter = tickets.remove(&ticket);
        if tickets.is_empty() {
            connections.remove(&flow.connection);
        }
        if connections.order.is_empty() {
            self.waiting.remove(&flow.principal);
        }
        waiter
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.queue.lock();
        if self.place.as_ref().is_some_and(|(flow, ticket)| state.remove(flow, *ticket).is_some()) {
            return;
        }
        state.free += self.units;
        while state.free > 0
            && let Some(Waiter { units, grant }) = state.waiting.pop()
        {
            state.free -= units;
            // If that waiter is giving up just now, it no longer finds its place, and passes the units on.
            let _ = grant.send(());
        }
    }
}

/// Waiters in the order in which they are served.
trait Backlog: Default {
    /// The units that the next waiter asks for; `None` if nobody waits.
    fn next_units(&self) -> Option<isize>;

    fn pop(&mut self) -> Option<Waiter>;
}

impl Backlog for BTreeMap<u64, Waiter> {
    fn next_units(&self) -> Option<isize> {
        self.first_key_value().map(|(_, waiter)| waiter.units)
    }

    fn pop(&mut self) -> Option<Waiter> {
        self.pop_first().map(|(_, waiter)| waiter)
    }
}

/// The virtual time at which a backlog's next waiter is due, and a number that breaks ties in the order of arrival.
type Turn = (u64, u64);

/// Backlogs that take turns. A turn is due after as much virtual time as its waiter has units.
#[derive(Debug, Default)]
struct Turns<K, B> {
    entries: BTreeMap<K, (Turn, B)>,
    order: BTreeMap<Turn, K>,
    /// The virtual time: when the last turn was due.
    now: u64,
    last_number: u64,
}

impl<K: Ord + Clone, B: Backlog> Turns<K, B> {
    /// The backlog of a key. A new key gets a turn for `units` units.
    fn entry(&mut self, key: &K, units: isize) -> &mut B {
        if !self.entries.contains_key(key) {
            self.schedule(key.clone(), B::default(), units);
        }
        self.get_mut(key).expect("the key has a backlog")
    }

    fn schedule(&mut self, key: K, backlog: B, units: isize) {
        self.last_number += 1;
        let turn = (self.now + units.max(1) as u64, self.last_number);
        self.order.insert(turn, key.clone());
        self.entries.insert(key, (turn, backlog));
    }

    fn get_mut(&mut self, key: &K) -> Option<&mut B> {
        self.entries.get_mut(key).map(|(_, backlog)| backlog)
    }

    fn remove(&mut self, key: &K) {
        if let Some((turn, _)) = self.entries.remove(key) {
            self.order.remove(&turn);
        }
    }
}

impl<K: Ord + Clone + Default, B: Backlog> Backlog for Turns<K, B> {
    fn next_units(&self) -> Option<isize> {
        let (_, key) = self.order.first_key_value()?;
        self.entries.get(key)?.1.next_units()
    }

    fn pop(&mut self) -> Option<Waiter> {
        let ((due, _), key) = self.order.pop_first()?;
        let (_, mut backlog) = self.entries.remove(&key)?;
        self.now = due;
        let waiter = backlog.pop();
        if let Some(units) = backlog.next_units() {
            self.schedule(key, backlog, units);
        }
        waiter
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn flow(address: &str, connection: u64) -> Flow {
        Flow::new(address.parse().unwrap(), connection)
    }

    /// The order in which these calls get a queue's only unit, if they ask in the given order.
    fn order_of(calls: &[(Flow, usize)]) -> Vec<usize> {
        let queue = FairQueue::new(1);
        let first = queue.acquire(&Flow::default()).now_or_never().unwrap();
        let mut waiting: Vec<_> =
            calls.iter().map(|(flow, units)| Box::pin(queue.acquire_many(flow, *units).fuse())).collect();
        let mut next =
            || waiting.iter_mut().enumerate().find_map(|(n, call)| Some((n, call.now_or_never()?)));
        assert!(next().is_none());
        drop(first);
        std::iter::from_fn(next).map(|(number, _)| number).collect()
    }

    #[test]
    fn principals_are_served_in_round_robin_and_within_them_connections() {
        let one = flow("10.0.0.1", 1);
        let two = flow("10.0.0.1", 2);
        let other = flow("10.0.0.2", 3);
        let user = one.as_user("alice");
        let flows = [&one, &one, &one, &two, &other, &other, &user].map(|flow| (flow.clone(), 1));
        assert_eq!(order_of(&flows), [0, 4, 6, 3, 5, 1, 2]);
    }

    #[test]
    fn whoever_asks_for_more_units_gets_fewer_turns_but_is_served() {
        let heavy = flow("10.0.0.1", 1);
        for light in [flow("10.0.0.1", 2), flow("10.0.0.2", 2)] {
            let calls = [vec![(heavy.clone(), 3); 2], vec![(light, 1); 6]].concat();
            assert_eq!(order_of(&calls), [2, 3, 0, 4, 5, 6, 1, 7]);
        }
    }

    #[test]
    fn a_large_permit_waits_for_one_free_unit_and_then_makes_the_others_wait() {
        let queue = FairQueue::new(2);
        let flow = Flow::default();
        let [first, _second] = [(); 2].map(|()| queue.acquire(&flow).now_or_never().unwrap());
        let [mut large, mut small] = [5, 1].map(|units| Box::pin(queue.acquire_many(&flow, units)));
        assert!(large.as_mut().now_or_never().is_none() && small.as_mut().now_or_never().is_none());
        drop(first);
        let large = large.now_or_never().unwrap();
        assert!(small.as_mut().now_or_never().is_none());
        drop(large);
        assert!(small.now_or_never().is_some());
    }

    #[test]
    fn an_ipv6_network_is_one_principal() {
        assert_eq!(flow("2001:db8::1:2:3:4", 1), flow("2001:db8::5", 1));
        assert_eq!(flow("::ffff:192.0.2.1", 1), flow("192.0.2.1", 1));
    }

    #[test]
    fn waiters_that_give_up_take_no_memory_and_lose_no_permit() {
        let queue = FairQueue::new(1);
        let flow = Flow::default();
        let first = queue.acquire(&flow).now_or_never().unwrap();
        assert!(queue.acquire(&flow).now_or_never().is_none());
        assert!(queue.lock().waiting.entries.is_empty());
        let mut granted = Box::pin(queue.acquire(&flow));
        assert!(granted.as_mut().now_or_never().is_none());
        drop((first, granted));
        assert_eq!(queue.lock().free, 1);
    }
}
