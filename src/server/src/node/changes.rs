//! The changes of a node's store, for everyone who watches it.
//!
//! ```text
//!  apply thread ──updates──► hub task ────► Fanout ─────► Subscriber of each stream
//!        └──────► query thread ───────── past changes ─────────►┘
//! ```
//!
//! The apply thread reports changes only while there are subscribers. The hub task keeps the latest of them and wakes
//! the subscribers, so the apply thread needs no lock and does no work for each subscriber.

use std::sync::Arc;

use consensusctl_kv::{Store, Update};
use consensusctl_node::{Handle, NodeError};
use tokio::sync::{mpsc as async_mpsc, oneshot};

use super::fanout::Fanout;

/// The maximum number of updates that are published together.
const MAX_BATCH: usize = 1024;

/// Publishes the changes of a node's store to its watch streams and other subscribers.
#[derive(Clone, Debug)]
pub(crate) struct Publisher {
    /// Passes changes to the subscribers. A new subscriber is up to date only after a [`sync`](Self::sync).
    pub(crate) fanout: Arc<Fanout>,
    /// The channel to the task that publishes changes, [`run_hub`]. The sender is weak, so that the task ends when the
    /// apply thread does.
    hub: async_mpsc::WeakUnboundedSender<ToHub>,
}

impl Publisher {
    pub(crate) fn new(hub: async_mpsc::WeakUnboundedSender<ToHub>) -> Self {
        Self { fanout: Arc::default(), hub }
    }

    /// Waits until everything that the store had executed before the call has been published.
    pub(crate) fn sync(&self, node: &Handle<Store>) -> impl Future<Output = Result<(), NodeError>> + use<> {
        let (reply, synced) = oneshot::channel();
        let hub = self.hub.clone();
        let fanout = Arc::clone(&self.fanout);
        // Between two commands, so that it follows the updates so far. If the hub has ended, `reply` is dropped.
        drop(node.inspect(move |store| {
            if fanout.through() == store.revision() {
                let _ = reply.send(());
            } else if let Some(hub) = hub.upgrade() {
                let _ = hub.send(ToHub::Sync(reply));
            }
        }));
        async move { synced.await.map_err(|_| NodeError::Stopped) }
    }
}

/// A message to [`run_hub`], the task that publishes the store's changes.
#[derive(Debug)]
pub(crate) enum ToHub {
    Update(Update),
    /// Asks for a reply once all earlier updates have been published.
    Sync(oneshot::Sender<()>),
}

/// Publishes the store's changes until the apply thread has ended.
pub(crate) async fn run_hub(mut messages: async_mpsc::UnboundedReceiver<ToHub>, publisher: Publisher) {
    let mut batch = Vec::new();
    while messages.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let mut updates = Vec::new();
        let mut waiting = Vec::new();
        for message in batch.drain(..) {
            match message {
                ToHub::Update(update) => updates.push(update),
                ToHub::Sync(reply) => waiting.push(reply),
            }
        }
        if !updates.is_empty() {
            publisher.fanout.publish(updates).await;
        }
        for reply in waiting {
            // The caller may have given up.
            let _ = reply.send(());
        }
    }
}
