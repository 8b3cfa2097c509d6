//! [`Fanout`]: publishes changes, and wakes only those who wait for them.
//!
//! Watch streams, lock waiters and observers all wait here. The index of [`Subscribers`] decides who is woken.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_kv::{EventBuffer, KeyRange, QuietRevisions, SubscriberId, Subscribers, Update};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::Instant;

/// How many subscribers are woken at a time.
///
/// Waking them in groups lets the first responses go out while later ones are still being encoded. A group is large
/// enough to amortize the cost of a system call.
const GROUP_SIZE: usize = 32;

/// How long changes stay in the buffer at least, unless the buffer is full.
///
/// Only a stream that has stalled needs older changes, and it can read them from the store. If changes never expired, even
/// a quiet node would grow for hours, until its buffer is full.
const RETENTION: Duration = Duration::from_secs(30);

/// Buffers the store's latest changes, and wakes the subscribers that they concern.
#[derive(Debug, Default)]
pub(crate) struct Fanout {
    published: Mutex<Published>,
    /// The revision up to which all changes were published. Each subscriber has a receiver.
    through: watch::Sender<i64>,
}

#[derive(Debug, Default)]
struct Published {
    events: EventBuffer,
    subscribers: Subscribers<Arc<Notify>>,
    /// When changes expire next, and the last revision that expires then.
    expiry: Option<(Instant, i64)>,
}

impl Published {
    /// Adds updates, and returns whom they wake.
    fn extend(&mut self, updates: impl IntoIterator<Item = Update>) -> Vec<Arc<Notify>> {
        let Self { events, subscribers, expiry } = self;
        let now = Instant::now();
        if let Some((_, revision)) = expiry.take_if(|(at, _)| *at <= now) {
            events.drop_through(revision);
        }
        expiry.get_or_insert((now + RETENTION, events.through()));
        let mut woken = Vec::new();
        for update in updates {
            subscribers.publish(&update, events.through(), |wake| woken.push(Arc::clone(wake)));
            events.push(update);
        }
        woken
    }
}

impl Fanout {
    fn lock(&self) -> MutexGuard<'_, Published> {
        self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a subscriber that follows no keys yet.
    pub(crate) fn subscribe(self: &Arc<Self>) -> Subscriber {
        let wake = Arc::<Notify>::default();
        let Published { events, subscribers, .. } = &mut *self.lock();
        let id = subscribers.subscribe(Arc::clone(&wake), events.through());
        Subscriber { fanout: Arc::clone(self), id, wake, through: self.through.subscribe() }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        !self.through.is_closed()
    }

    /// The revision up to which all changes were published.
    pub(crate) fn through(&self) -> i64 {
        self.lock().events.through()
    }

    /// Waits until there are no subscribers.
    pub(crate) async fn closed(&self) {
        self.through.closed().await;
    }

    /// Publishes updates. Only one task may call this method, and that task must await its completion.
    pub(crate) async fn publish(&self, updates: impl IntoIterator<Item = Update>) {
        let woken = self.lock().extend(updates);
        self.through.send_replace(self.through());
        for (number, wake) in (1..).zip(woken) {
            wake.notify_one();
            if number % GROUP_SIZE == 0 {
                yield_now().await;
            }
        }
    }
}

/// A subscription to the store's changes, held by one call.
pub(crate) struct Subscriber {
    fanout: Arc<Fanout>,
    id: SubscriberId,
    wake: Arc<Notify>,
    through: watch::Receiver<i64>,
}

impl Subscriber {
    /// Lets changes of `keys` wake this subscriber, until the result is dropped. Earlier changes are in the events of the
    /// next [`look`](Self::look).
    pub(crate) fn follow(&self, keys: KeyRange) -> FollowedKeys {
        self.fanout.lock().subscribers.follow(self.id, &keys);
        FollowedKeys { fanout: Arc::clone(&self.fanout), id: self.id, keys }
    }

    /// Returns the latest changes, and which revisions since the last look do not concern this subscriber.
    pub(crate) fn look(&self) -> (EventBuffer, QuietRevisions) {
        let Published { events, subscribers, .. } = &mut *self.fanout.lock();
        (events.clone(), subscribers.look(self.id, events.through()))
    }

    /// Waits for an update after the last [`look`](Self::look) that concerns this subscriber. May end earlier. Cancel
    /// safe.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Follows the revision up to which all changes were published.
    pub(crate) fn progress(&self) -> watch::Receiver<i64> {
        self.through.clone()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.fanout.lock().subscribers.unsubscribe(self.id);
    }
}

/// Keys whose changes wake a [`Subscriber`].
pub(crate) struct FollowedKeys {
    fanout: Arc<Fanout>,
    id: SubscriberId,
    keys: KeyRange,
}

impl Drop for FollowedKeys {
    fn drop(&mut self) {
        self.fanout.lock().subscribers.unfollow(self.id, &self.keys);
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{Change, Changes, KeyValue};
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
            let events = fanout.lock().events.clone();
            assert!(events.has_all_from((revision - 10).max(1)));
            assert!(events.from(0).count() <= 20);
            tokio::time::advance(RETENTION / 10).await;
        }
    }

    #[tokio::test]
    async fn a_stream_sleeps_through_the_changes_of_other_keys_and_through_nothing_else() {
        for update in [put("a", 100), put("b1", 100), Update::Permissions, Update::Jump(100), Update::Jump(9)]
        {
            let fanout = Arc::<Fanout>::default();
            let subscriber = fanout.subscribe();
            let [_key, _range, cancelled] = [("a", ""), ("b", "c"), ("c", "")]
                .map(|(key, end)| subscriber.follow(KeyRange { key: key.into(), range_end: end.into() }));
            drop(cancelled);
            for revision in 1..100 {
                fanout.publish([put("c", revision)]).await;
            }
            assert!(subscriber.changed().now_or_never().is_none());
            fanout.publish([update]).await;
            assert!(subscriber.changed().now_or_never().is_some());
            assert_eq!(subscriber.look().1.extend(0), 99);
        }
    }
}
