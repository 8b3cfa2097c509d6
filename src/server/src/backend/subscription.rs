//! [`Follower`]: the source of changes for the watches of a port.

use consensusctl_kv::{EventBuffer, KeyRange};
use tokio::sync::watch;
use tonic::Status;

use super::Backend;
use super::gateway_feed::{PastChanges, Synced};
use super::upstream::Server;
use crate::etcd::errors::{node_error, stopped};

/// Follows the changes of a node's store, or those of the cluster behind a gateway.
pub(crate) struct Follower {
    recent: watch::Receiver<EventBuffer>,
    server: Server,
}

impl Follower {
    /// Starts to follow. [`recent`](Self::recent) then includes everything that was executed before the call.
    pub(crate) async fn start(backend: &Backend) -> Result<Self, Status> {
        let recent = match &backend.server {
            Server::Node(node) => node.publisher().subscribe(),
            Server::Gateway(gateway) => gateway.feed().subscribe(),
        };
        let follower = Self { recent, server: backend.server.clone() };
        follower.sync().await?;
        Ok(follower)
    }

    /// The latest changes.
    pub(crate) fn recent(&mut self) -> EventBuffer {
        self.recent.borrow_and_update().clone()
    }

    /// Waits for changes that [`recent`](Self::recent) has not returned yet.
    pub(crate) async fn changed(&mut self) -> Result<(), Status> {
        self.recent.changed().await.map_err(|_| stopped())
    }

    /// Waits until [`recent`](Self::recent) includes everything that the caller may know about.
    pub(crate) fn sync(&self) -> Synced {
        match &self.server {
            Server::Node(node) => {
                let synced = node.publisher().sync(node);
                Box::pin(async { synced.await.map_err(node_error) })
            }
            Server::Gateway(gateway) => gateway.feed().sync(self.recent.clone()),
        }
    }

    /// Reads changes from revision `from` on.
    pub(crate) fn past(&self, keys: KeyRange, from: i64) -> PastChanges {
        match self.server.clone() {
            Server::Node(node) => Box::pin(async move {
                let changes = node.publisher().past(&node, keys, from).await;
                Ok(changes.map_err(node_error)?.map_err(Into::into))
            }),
            Server::Gateway(gateway) => gateway.feed().past(keys, from, self.recent.borrow().through()),
        }
    }
}
