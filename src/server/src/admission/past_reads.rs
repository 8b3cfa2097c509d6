//! [`PastReads`]: limits the reads of past changes, which watches need to catch up.

use std::sync::Arc;

use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};

/// How many reads of past changes a node runs at a time. Further reads wait, so that they do not delay other reads.
const MAX_FROM_STORE: usize = 2;

/// The maximum number of concurrent reads of past changes at a gateway.
///
/// The limit is low because each such read occupies a stream on every replica.
const MAX_FROM_CLUSTER: usize = 16;

/// The queue in which reads of past changes wait, in the order of arrival. Clones share the queue.
#[derive(Clone, Debug)]
pub(crate) struct PastReads(Arc<Semaphore>);

impl PastReads {
    /// Creates the queue for reads from a node's own store.
    pub(crate) fn of_store() -> Self {
        Self(Arc::new(Semaphore::new(MAX_FROM_STORE)))
    }

    /// Creates the limiter for a gateway's concurrent reads of past changes from the cluster.
    pub(crate) fn of_cluster() -> Self {
        Self(Arc::new(Semaphore::new(MAX_FROM_CLUSTER)))
    }

    /// Waits until a read may begin. Cancel safe.
    pub(crate) async fn acquire(&self) -> Result<SemaphorePermit<'_>, AcquireError> {
        self.0.acquire().await
    }
}
