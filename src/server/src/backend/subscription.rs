//! [`Subscription`]: the source of changes for the watches of a port.

use consensusctl_kv::{EventBuffer, KeyRange, Watches};
use tonic::Status;

use super::Backend;
use super::gateway_feed::{PastChanges, Synced};
use super::upstream::Upstream;
use crate::api::errors::{node_error, stopped};
use crate::node::fanout::Subscriber;

/// Follows the changes of a node's store, or those of the cluster behind a gateway.
pub(crate) struct Subscription {
    subscriber: Subscriber,
    upstream: Upstream,
}

impl Subscription {
    /// Starts to follow the changes. [`events`](Self::events) then includes everything that was executed before the
    /// call.
    pub(crate) async fn start(backend: &Backend) -> Result<Self, Status> {
        let subscriber = match &backend.upstream {
            Upstream::Node(node) => node.publisher().fanout.subscribe(),
            Upstream::Gateway(gateway) => gateway.feed().subscribe(),
        };
        let subscription = Self { subscriber, upstream: backend.upstream.clone() };
        subscription.sync().await?;
        Ok(subscription)
    }

    /// The latest changes.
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

    /// Waits until [`events`](Self::events) includes everything that the caller may know about.
    pub(crate) fn sync(&self) -> Synced {
        match &self.upstream {
            Upstream::Node(node) => {
                let synced = node.publisher().sync(node);
                Box::pin(async { synced.await.map_err(node_error) })
            }
            Upstream::Gateway(gateway) => gateway.feed().sync(self.subscriber.events.clone()),
        }
    }

    /// Reads changes from revision `from` on.
    pub(crate) fn past(&self, keys: KeyRange, from: i64) -> PastChanges {
        match self.upstream.clone() {
            Upstream::Node(node) => Box::pin(async move {
                let changes = node.publisher().past(&node, keys, from).await;
                Ok(changes.map_err(node_error)?.map_err(Into::into))
            }),
            Upstream::Gateway(gateway) => {
                gateway.feed().past(keys, from, self.subscriber.events.borrow().through())
            }
        }
    }
}
