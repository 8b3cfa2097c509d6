//! [`Fanout`]: publishes changes, and wakes only the streams that they may concern.
//!
//! Kubernetes has a stream for each kind of object, and a change concerns one of them. While a stream waits, it lends
//! its [`Watches`] to the publisher, which moves them past other changes. So watches never fall behind by sleeping.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use consensusctl_coordination::WatchLoop;
use consensusctl_kv::{EventBuffer, Update, Watches};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::Instant;

/// How many watch streams are woken at a time.
///
/// Waking them in groups lets the first responses go out while later ones are still being encoded. A group is large
/// enough to amortize the cost of a system call.
const GROUP_SIZE: usize = 32;

/// How long changes stay in the buffer at least, unless the buffer is full.
///
/// Only a stream that has stalled needs older changes, and it can read them from the store. If changes never expired, even
/// a quiet node would grow for hours, until its buffer is full.
const RETENTION: Duration = Duration::from_secs(30);

/// Buffers the store's latest changes, and wakes the subscribers that they may concern.
#[derive(Debug, Default)]
pub(crate) struct Fanout {
    events: watch::Sender<EventBuffer>,
    sleepers: Mutex<Vec<Weak<Sleeper>>>,
    /// When changes expire next, and the last revision that expires then.
    expiry: Mutex<Option<(Instant, i64)>>,
}

#[derive(Debug, Default)]
struct Sleeper {
    watches: Mutex<Option<Watches>>,
    wake: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Fanout {
    pub(crate) fn subscribe(&self) -> Subscriber {
        let sleeper = Arc::default();
        let mut all = lock(&self.sleepers);
        all.retain(|sleeper| sleeper.strong_count() > 0);
        all.push(Arc::downgrade(&sleeper));
        Subscriber { events: self.events.subscribe(), sleeper }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        !self.events.is_closed()
    }

    /// The revision up to which all changes were published.
    pub(crate) fn through(&self) -> i64 {
        self.events.borrow().through()
    }

    /// Waits until there are no subscribers.
    pub(crate) async fn closed(&self) {
        self.events.closed().await;
    }

    fn drop_expired(&self, events: &mut EventBuffer) {
        let now = Instant::now();
        let mut expiry = lock(&self.expiry);
        if let Some((_, revision)) = expiry.take_if(|(at, _)| *at <= now) {
            events.drop_through(revision);
        }
        expiry.get_or_insert((now + RETENTION, events.through()));
    }

    /// Publishes updates. Only one task may call this method, and that task must await its completion.
    pub(crate) async fn publish(&self, updates: impl IntoIterator<Item = Update>) {
        let permissions = self.events.borrow().permissions();
        self.events.send_modify(|events| {
            self.drop_expired(events);
            updates.into_iter().for_each(|update| events.push(update));
        });
        let events = self.events.borrow().clone();
        let may_sleep = |watches: &mut Watches| WatchLoop::sleep_through(watches, &events, permissions);
        let mut sleepers = Vec::new();
        lock(&self.sleepers).retain(|sleeper| sleeper.upgrade().map(|it| sleepers.push(it)).is_some());
        // One that is awake finds the changes before it waits again.
        sleepers.retain(|sleeper| !lock(&sleeper.watches).as_mut().is_none_or(may_sleep));
        for (number, sleeper) in (1..).zip(sleepers) {
            sleeper.wake.notify_one();
            if number % GROUP_SIZE == 0 {
                yield_now().await;
            }
        }
    }
}

/// A subscription to the store's changes, held by one gRPC stream.
pub(crate) struct Subscriber {
    pub(crate) events: watch::Receiver<EventBuffer>,
    sleeper: Arc<Sleeper>,
}

impl Subscriber {
    /// Waits for a change that may concern `watches`. The watches must already have handled all events that this
    /// subscriber has seen. Cancel safe.
    pub(crate) async fn changed(&self, watches: &mut Watches) {
        *lock(&self.sleeper.watches) = Some(std::mem::take(watches));
        let _loan = Loan(&self.sleeper, watches);
        if !self.events.borrow().has_changed() {
            self.sleeper.wake.notified().await;
        }
    }
}

/// A guard that lends a waiting stream's watches to the publisher, which advances them past irrelevant changes without
/// waking the stream. Dropping the guard takes the watches back.
struct Loan<'a>(&'a Sleeper, &'a mut Watches);

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        *self.1 = lock(&self.0.watches).take().expect("only the loan takes them");
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{Change, Changes, KeyRange, KeyValue, WatchRequest};
    use futures_util::FutureExt as _;

    use super::*;

    fn put(key: &'static str, through: i64) -> Update {
        let kv = KeyValue { key: key.into(), mod_revision: through, ..KeyValue::default() };
        Update::Changes(Changes { through, changes: vec![Change { is_deletion: false, kv, prev_kv: None }] })
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_kept_for_one_to_two_periods_of_retention() {
        let fanout = Fanout::default();
        for revision in 1..100 {
            fanout.publish([put("a", revision)]).await;
            let events = fanout.events.borrow().clone();
            assert!(events.has_all_from((revision - 10).max(1)));
            assert!(events.from(0).count() <= 20);
            tokio::time::advance(RETENTION / 10).await;
        }
    }

    #[tokio::test]
    async fn a_stream_sleeps_through_the_changes_of_other_keys_and_through_nothing_else() {
        for update in [put("a", 100), put("b1", 100), Update::Permissions, Update::Jump(100), Update::Jump(9)]
        {
            let fanout = Fanout::default();
            let mut watches = Watches::default();
            let subscriber = fanout.subscribe();
            for (key, end) in [("a", ""), ("b", "c")] {
                let keys = KeyRange { key: key.into(), range_end: end.into() };
                watches.create(WatchRequest { keys, ..WatchRequest::default() }, &EventBuffer::default());
            }
            let mut changed = Box::pin(subscriber.changed(&mut watches));
            assert!(changed.as_mut().now_or_never().is_none());
            for revision in 1..100 {
                fanout.publish([put("c", revision)]).await;
            }
            assert!(changed.as_mut().now_or_never().is_none());
            fanout.publish([update]).await;
            assert!(changed.now_or_never().is_some());
            watches.cancel(0);
            assert_eq!(std::iter::from_fn(|| watches.next_response()).last().unwrap().revision, 99);
        }
    }
}
