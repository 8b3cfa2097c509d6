//! [`Subscription`]: the source of changes for a watch stream, a lock waiter or an observer.

use std::ops::Deref;
use std::sync::Arc;

use tonic::Status;

use crate::node::fanout::Subscriber;
use crate::upstream::Upstream;
use crate::upstream::changes::{ChangeSource, Synced};

/// Follows the changes of a node's store, or those of the cluster behind a gateway.
pub(crate) struct Subscription {
    subscriber: Subscriber,
    source: Arc<dyn ChangeSource>,
}

impl Subscription {
    /// Subscribes to the store's changes, and waits until they include all commands that were executed before this call.
    pub(crate) async fn start(upstream: &Upstream) -> Result<Self, Status> {
        let source = Arc::clone(&upstream.changes);
        let subscription = Self { subscriber: source.subscribe(), source };
        subscription.sync().await?;
        Ok(subscription)
    }

    /// Waits until the published changes include every change that a client of this server may already have seen.
    pub(crate) fn sync(&self) -> Synced {
        self.source.sync(&self.subscriber)
    }
}

impl Deref for Subscription {
    type Target = Subscriber;

    fn deref(&self) -> &Subscriber {
        &self.subscriber
    }
}
