//! [`Upstream`]: how a server reaches the store.
//!
//! A [`node`] has a replica of the store. A [`gateway`] is a client of the cluster. Both implement one trait for each
//! concern, and [`assembly`](crate::assembly) chooses between them. The traits are used as trait objects, so that the
//! services are compiled only once.

pub(crate) mod availability;
pub(crate) mod changes;
pub(crate) mod gateway;
pub(crate) mod identities;
pub(crate) mod maintenance;
mod no_space;
pub(crate) mod node;
pub(crate) mod read_points;
mod reports;
mod snapshot;
pub(crate) mod store;

use std::sync::Arc;

use changes::ChangeSource;
use consensusctl_kv::Freshness;
use identities::Identities;
use node::NodeUpstream;
use read_points::ReadPoints;
use reports::Reporting;
use store::StoreAccess;
use tonic::Status;

use crate::node::fanout::Subscriber;

/// The backend through which a server reaches the store: a node's own replica, or a gateway's client of the cluster.
pub(crate) struct Upstream {
    /// The name of this server in spans.
    pub(crate) name: String,
    /// The id of the cluster; 0 if the id is not known.
    pub(crate) cluster_id: u64,
    pub(crate) store: Arc<dyn StoreAccess>,
    pub(crate) identities: Arc<dyn Identities>,
    pub(crate) changes: Arc<dyn ChangeSource>,
    pub(crate) reports: Arc<dyn Reporting>,
    pub(crate) read_points: Arc<ReadPoints>,
    /// What only a node has: a state of its own, which may be stale, and whose results cost no copies.
    pub(crate) replica: Option<Arc<NodeUpstream>>,
}

impl Upstream {
    /// The levels of freshness at which to try a check of a login or a permission, the cheapest first.
    ///
    /// The last level is [`Freshness::Current`]. Only a refusal at that level is final, because stale state may lack a
    /// new user or permission.
    pub(crate) fn freshness_levels(&self) -> &'static [Freshness] {
        match self.replica {
            Some(_) => &[Freshness::SinceStart, Freshness::Current],
            None => &[Freshness::Current],
        }
    }

    /// Waits until the state that [`StoreAccess::read_nearest`] reads is at least as fresh as `freshness`.
    pub(crate) async fn catch_up(&self, freshness: Freshness) -> Result<(), Status> {
        let Some(replica) = &self.replica else { return Ok(()) };
        // In a box, because space for it would make every call larger.
        Box::pin(replica.catch_up(freshness)).await
    }

    /// Subscribes to the store's changes, and waits until they include all commands that were executed before this call.
    pub(crate) async fn subscribe(&self) -> Result<Subscriber, Status> {
        let subscriber = self.changes.subscribe();
        self.changes.sync(&subscriber).await?;
        Ok(subscriber)
    }

    /// Whether this server has found a fault in its files, and so executes nothing more.
    pub(crate) fn is_quarantined(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.is_quarantined())
    }
}
