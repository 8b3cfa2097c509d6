//! [`Subscription`]: the source of changes for the watches of a port.

use std::sync::Arc;

use consensusctl_kv::{EventBuffer, KeyRange, Watches};
use tonic::Status;

use crate::api::errors::stopped;
use crate::node::fanout::Subscriber;
use crate::upstream::{PastChanges, Synced, Upstream};

/// Follows the changes of a node's store, or those of the cluster behind a gateway.
pub(crate) struct Subscription {
    subscriber: Subscriber,
    upstream: Arc<dyn Upstream>,
}

impl Subscription {
    /// Subscribes to the store's changes.
    ///
    /// Waits until [`events`](Self::events) has caught up with all commands that were executed before this call.
    pub(crate) async fn start(upstream: &Arc<dyn Upstream>) -> Result<Self, Status> {
        let subscription = Self { subscriber: upstream.subscribe(), upstream: Arc::clone(upstream) };
        subscription.sync().await?;
        Ok(subscription)
    }

    /// Returns the buffer of the store's recent changes, and marks it as seen by this subscription.
    pub(crate) fn events(&mut self) -> EventBuffer {
        self.subscriber.events.borrow_and_update().clone()
    }

    /// Waits for changes that [`events`](Self::events) has not returned yet.
    pub(crate) async fn changed(&mut self) -> Result<(), Status> {
        self.subscriber.events.changed().await.map_err(|_| stopped())
    }

    /// Waits for changes that may concern these watches.
    pub(crate) async fn changed_for(&mut self, watches: &mut Watches) {
        self.subscriber.changed(watches).await;
    }

    /// Waits until [`events`](Self::events) includes every change that a client of this server may already have seen.
    pub(crate) fn sync(&self) -> Synced {
        self.upstream.sync(&self.subscriber)
    }

    /// Reads the past changes to `keys`, starting at revision `from`.
    pub(crate) fn past(&self, keys: KeyRange, from: i64) -> PastChanges {
        self.upstream.past_changes(&self.subscriber, keys, from)
    }
}
