//! The background task that expires leases, as the node's [`LeaseKeeper`](consensusctl_kv::LeaseKeeper) decides.

use consensusctl_kv::CHECK_INTERVAL;
use consensusctl_kv::Maintenance;
use consensusctl_node::NodeError;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::Handle;

/// Ends expired leases until the node has stopped.
pub(crate) async fn run_leases(node: Handle) -> Result<(), NodeError> {
    let mut proposal = JoinSet::new();
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let checks = tokio::select! {
            _ = interval.tick() => true,
            Some(is_ordered) = proposal.join_next() => node.lease_keeper().on_outcome(is_ordered.unwrap_or(false)),
        };
        if checks {
            let leases = node.inspect(|store| store.leases().clone()).await?;
            let leadership = node.leadership().await?;
            let mut keeper = node.lease_keeper();
            if let Some(votes) = keeper.check(node.now(), &leases, leadership) {
                proposal.spawn(propose(node.clone(), votes));
            }
            if keeper.is_behind(&leases) {
                interval.reset_immediately();
            }
        }
    }
}

/// Proposes this node's votes that certain leases have expired. Returns whether the proposal succeeded.
async fn propose(node: Handle, votes: Maintenance) -> bool {
    let result = node.maintain(votes).await;
    result.inspect_err(|error| tracing::debug!(%error, "cannot report leases whose time is over")).is_ok()
}
