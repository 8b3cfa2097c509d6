//! [`ChangeSource`]: where a server gets the changes of the store.

use consensusctl_client::WatchEnd;
use consensusctl_kv::{CatchUpRead, MissedChanges};
use futures_util::future::BoxFuture;
use tonic::Status;

use crate::admission::connection_slots::ConnectionMemory;
use crate::api::flow::Flow;
use crate::node::fanout::Subscriber;

/// A future that reads past changes of the store for a watch. The inner error ends only that watch.
pub(crate) type PastChanges = BoxFuture<'static, Result<Result<MissedChanges, WatchEnd>, Status>>;

/// A future that completes when a subscriber has caught up with the store's changes.
pub(crate) type Synced = BoxFuture<'static, Result<(), Status>>;

/// Supplies the changes for watches, lock waiters and observers.
pub(crate) trait ChangeSource: Send + Sync {
    /// Adds a subscriber to the store's changes. The subscriber is up to date only after a [`sync`](Self::sync).
    fn subscribe(&self) -> Subscriber;

    /// Waits until `subscriber` has received every change to the store that a client of this server may already know
    /// about.
    fn sync(&self, subscriber: &Subscriber) -> Synced;

    /// Reads changes that a subscriber has missed, in the turn of its `flow`. A source that must copy a large revision
    /// first reserves room for it in the `memory` of the subscriber's connection.
    fn past_changes(&self, read: CatchUpRead, flow: Flow, memory: Option<ConnectionMemory>) -> PastChanges;
}
