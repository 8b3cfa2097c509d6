//! [`Follower`]: the source of changes for the watches of a port.

use std::pin::Pin;

use consensusctl_kv::{EventBuffer, KeyRange};
use tonic::Status;

use super::Backend;
use super::gateway_feed::{GatewayFollower, PastChanges};
use super::upstream::Server;
use crate::etcd::errors::node_error;
use crate::node;

/// Completes when all changes up to a point have arrived.
pub(crate) type Synced = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

/// Follows the changes of a node's store, or those of the cluster behind a gateway.
pub(crate) enum Follower {
    Node(node::Follower),
    Gateway(GatewayFollower),
}

impl Follower {
    /// Starts to follow. [`recent`](Self::recent) then includes everything that was executed before the call.
    pub(crate) async fn start(backend: &Backend) -> Result<Self, Status> {
        match backend.server() {
            Server::Node(node) => node.follow().await.map(Self::Node).map_err(node_error),
            Server::Gateway(gateway) => gateway.feed().follow().await.map(Self::Gateway),
        }
    }

    /// The latest changes.
    pub(crate) fn recent(&mut self) -> EventBuffer {
        match self {
            Self::Node(node) => node.recent(),
            Self::Gateway(gateway) => gateway.recent(),
        }
    }

    /// Waits for changes that [`recent`](Self::recent) has not returned yet.
    pub(crate) async fn changed(&mut self) -> Result<(), Status> {
        match self {
            Self::Node(node) => node.changed().await.map_err(node_error),
            Self::Gateway(gateway) => gateway.changed().await,
        }
    }

    /// Waits until [`recent`](Self::recent) includes everything that the caller may know about.
    pub(crate) fn sync(&self) -> Synced {
        match self {
            Self::Node(node) => {
                let synced = node.sync();
                Box::pin(async { synced.await.map_err(node_error) })
            }
            Self::Gateway(gateway) => Box::pin(gateway.sync()),
        }
    }

    /// Reads changes from revision `from` on.
    pub(crate) fn past(&self, keys: KeyRange, from: i64) -> PastChanges {
        match self {
            Self::Node(node) => {
                let changes = node.past(keys, from);
                Box::pin(async { Ok(changes.await.map_err(node_error)?.map_err(Into::into)) })
            }
            Self::Gateway(gateway) => gateway.past(keys, from),
        }
    }
}
