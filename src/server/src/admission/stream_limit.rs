//! [`StreamLimit`]: a fixed limit on a resource that streams hold, shared fairly.
//!
//! A stream may never end, so waiting in a [fair queue](super::fair_queue) could take forever. Instead, a new stream
//! that finds the limit reached evicts another stream. The victim belongs to the principal (user or address) that holds
//! the most, provided that this principal holds more than the caller would. Otherwise, the same rule is applied to the
//! caller's own connections. Only a caller that already has its fair share is refused.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;

use consensusctl_telemetry::{Limit, Usage};
use futures_util::stream::{BoxStream, Stream, StreamExt as _, poll_fn};
use futures_util::task::AtomicWaker;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::Status;

use super::budget::log_reached;
use crate::api::flow::{Flow, Principal};

/// A limit on a resource that the streams of a server share, such as stream slots or memory, measured in units. Cheap
/// to clone.
#[derive(Clone, Debug)]
pub(crate) struct StreamLimit(Arc<Mutex<Holdings>>);

/// Tracks how much of a limit is free, and how much each principal, flow and stream is using.
///
/// The maps contain only entries with nonzero usage.
#[derive(Debug, Default)]
struct Holdings {
    free: usize,
    capacity: usize,
    /// The row of this limit, for the log.
    limit: Option<Limit>,
    principals: BTreeMap<Principal, usize>,
    flows: BTreeMap<Flow, usize>,
    streams: BTreeMap<(Flow, u64), (usize, Arc<Notify>)>,
}

/// A handle that identifies a stream to a [`StreamLimit`]. Cheap to clone.
///
/// The handle is notified when the stream is evicted to make room for other streams.
#[derive(Clone, Debug)]
pub(crate) struct StreamHolder {
    key: (Flow, u64),
    evicted: Arc<Notify>,
}

/// The units of a [`StreamLimit`] that a stream has taken. They are released when this value is dropped, or when the
/// stream is evicted.
#[derive(Debug)]
pub(crate) struct Share {
    limit: StreamLimit,
    key: (Flow, u64),
    units: usize,
}

impl StreamLimit {
    /// Without a `limit`, nothing is logged when the units run out.
    pub(super) fn new(limit: impl Into<Option<Limit>>, units: usize) -> Self {
        let holdings = Holdings { free: units, capacity: units, limit: limit.into(), ..Holdings::default() };
        Self(Arc::new(Mutex::new(holdings)))
    }

    /// How many of the units are taken.
    pub(super) fn usage(&self) -> Usage {
        let holdings = self.lock();
        Usage { used: (holdings.capacity - holdings.free) as u64, capacity: holdings.capacity as u64 }
    }

    /// Reserves `units` of the limit's capacity for the stream `holder`. `units` must not be zero.
    ///
    /// If too little is free, evicts streams of callers or connections that hold more than this one would. Returns
    /// `None` if that cannot free enough.
    pub(crate) fn take(&self, holder: &StreamHolder, units: usize) -> Option<Share> {
        let mut holdings = self.lock();
        let (flow, _) = &holder.key;
        if let Some(limit) = holdings.limit.filter(|_| holdings.free < units) {
            log_reached(limit, holdings.capacity as u64);
        }
        while holdings.free < units {
            let (key, evicted) = holdings.victim(flow, units)?;
            holdings.release(&key, usize::MAX);
            evicted.notify_one();
        }
        holdings.free -= units;
        *holdings.principals.entry(flow.principal.clone()).or_default() += units;
        *holdings.flows.entry(flow.clone()).or_default() += units;
        holdings.streams.entry(holder.key.clone()).or_insert_with(|| (0, Arc::clone(&holder.evicted))).0 +=
            units;
        Some(Share { limit: self.clone(), key: holder.key.clone(), units })
    }

    fn lock(&self) -> MutexGuard<'_, Holdings> {
        self.0.lock().expect("no panic while the lock is held")
    }
}

impl Holdings {
    /// Chooses a stream to evict so that the connection `flow` can take `units` more of the resource.
    ///
    /// If some principal (a user or client address) holds more than the requesting principal would, the victim is on
    /// the largest connection of the largest principal. Otherwise, it is on the requesting principal's own largest
    /// connection, if that holds more than `flow` would. The connection's largest stream is chosen, or the newest in a
    /// tie.
    ///
    /// Returns the stream's key and its eviction signal, or `None` if no stream qualifies.
    fn victim(&self, flow: &Flow, units: usize) -> Option<((Flow, u64), Arc<Notify>)> {
        let wanted = |held: Option<&usize>| held.unwrap_or(&0) + units;
        let (richest, held) = self.principals.iter().max_by_key(|(_, held)| **held)?;
        let (principal, least) = if *held > wanted(self.principals.get(&flow.principal)) {
            (richest, 0)
        } else {
            (&flow.principal, wanted(self.flows.get(flow)))
        };
        let flows = self.flows.iter().filter(|(flow, held)| flow.principal == *principal && **held > least);
        let (flow, _) = flows.max_by_key(|(_, held)| **held)?;
        let streams = self.streams.range((flow.clone(), 0)..=(flow.clone(), u64::MAX));
        let (key, (_, evicted)) = streams.max_by_key(|(_, (held, _))| *held)?;
        Some((key.clone(), Arc::clone(evicted)))
    }

    /// Returns `units` of a stream's share to the free pool, but no more than the stream holds.
    fn release(&mut self, key: &(Flow, u64), units: usize) {
        let Some((held, _)) = self.streams.get_mut(key) else { return };
        let units = units.min(*held);
        *held -= units;
        if *held == 0 {
            self.streams.remove(key);
        }
        subtract(&mut self.flows, &key.0, units);
        subtract(&mut self.principals, &key.0.principal, units);
        self.free += units;
    }
}

fn subtract<K: Ord>(totals: &mut BTreeMap<K, usize>, key: &K, units: usize) {
    let total = totals.get_mut(key).expect("each stream counts towards its flow and its principal");
    *total -= units;
    if *total == 0 {
        totals.remove(key);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.limit.lock().release(&self.key, self.units);
    }
}

impl StreamHolder {
    pub(crate) fn new(flow: Flow) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self { key: (flow, NEXT.fetch_add(1, Ordering::Relaxed)), evicted: Arc::default() }
    }

    pub(crate) fn flow(&self) -> &Flow {
        &self.key.0
    }

    /// Completes when the stream is evicted, with the error for its client.
    pub(crate) async fn evicted(&self) -> Status {
        self.evicted.notified().await;
        Status::unavailable(EVICTED)
    }

    /// Passes on a stream's responses until the stream is evicted. The responses are then dropped at once, even if the
    /// client does not read.
    pub(crate) fn serve<T: 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        let shared = Arc::new((Mutex::new(Some(responses.boxed())), AtomicWaker::new()));
        let weak = Arc::downgrade(&shared);
        let mut eviction = JoinSet::new();
        eviction.spawn(async move {
            self.evicted.notified().await;
            if let Some((responses, reader)) = weak.upgrade().as_deref() {
                *responses.lock().expect("no panic while the lock is held") = None;
                reader.wake();
            }
        });
        let next = poll_fn(move |context| {
            let (responses, reader) = &*shared;
            let _aborted_with_the_stream = &eviction;
            reader.register(context.waker());
            match &mut *responses.lock().expect("no panic while the lock is held") {
                Some(responses) => responses.poll_next_unpin(context),
                // With this code, clients continue on another stream.
                None => Poll::Ready(Some(Err(Status::unavailable(EVICTED)))),
            }
        });
        next.boxed()
    }
}

const EVICTED: &str = "this port has reached its limit for streams, and this client had more than its share";

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    fn flow(host: u8, connection: u64) -> Flow {
        Flow::new([10, 0, 0, host].into(), connection)
    }

    /// Lets each of `flows` in turn open as many streams as it can, under a shared limit of 12.
    ///
    /// Returns how many streams each flow keeps, since later flows may evict the streams of earlier ones.
    fn shares_of<const N: usize>(flows: [Flow; N]) -> [usize; N] {
        let limit = StreamLimit::new(Limit::WatchStreams, 12);
        let open = |flow: &Flow| {
            let holder = StreamHolder::new(flow.clone());
            Some((limit.take(&holder, 1)?, holder))
        };
        let streams = flows.map(|flow| std::iter::from_fn(|| open(&flow)).collect::<Vec<_>>());
        let is_open =
            |(_, holder): &&(Share, StreamHolder)| holder.evicted.notified().now_or_never().is_none();
        let shares = streams.map(|streams| streams.iter().filter(is_open).count());
        let holdings = limit.lock();
        assert_eq!((holdings.free, holdings.principals.len(), holdings.flows.len()), (12, 0, 0));
        shares
    }

    #[test]
    fn principals_get_equal_shares_and_within_them_connections() {
        assert_eq!(shares_of([flow(1, 1), flow(1, 2)]), [6, 6]);
        assert_eq!(shares_of([flow(1, 1), flow(1, 2), flow(1, 3), flow(2, 4)]), [2, 2, 2, 6]);
        assert_eq!(shares_of([flow(2, 4), flow(1, 1), flow(1, 2), flow(1, 3)]), [6, 2, 2, 2]);
        assert_eq!(shares_of([flow(1, 1), flow(1, 2), flow(1, 3).as_user("root")]), [3, 3, 6]);
    }

    #[tokio::test]
    async fn an_evicted_stream_is_dropped_although_nobody_reads_it() {
        let limit = StreamLimit::new(Limit::WatchStreams, 10);
        let holder = StreamHolder::new(flow(1, 1));
        let share = limit.take(&holder, 10);
        let (mut sender, receiver) = oneshot::channel::<()>();
        let mut responses = holder.serve(receiver.into_stream().map(|_| Ok(())));
        let other = StreamHolder::new(flow(2, 2));
        assert!(limit.take(&other, 10).is_none(), "it would have as much");
        let _taken = limit.take(&other, 9).unwrap();
        sender.closed().await;
        assert_eq!(responses.next().await.unwrap().unwrap_err().message(), EVICTED);
        drop(share);
        assert_eq!(limit.lock().free, 1);
    }
}
