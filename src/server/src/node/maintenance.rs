//! Periodic maintenance: votes on compactions, on the quota and on the time.
//!
//! Each member votes according to its own settings and its own clock. The store acts once enough of them agree.

use std::time::Duration;

use consensusctl_core::FaultModel;
use consensusctl_kv::{AlarmResponse, CompactionResponse, Maintenance, MaintenanceVoter, Response};
use consensusctl_node::{NodeError, wall_time};
use tokio::time::{MissedTickBehavior, interval};

use super::{Handle, StoreLimits};

/// How often to check whether maintenance is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs maintenance until the node has stopped.
pub(crate) async fn run_maintenance(node: Handle, limits: StoreLimits) {
    let mut voter = MaintenanceVoter::new(node.id(), limits.history, limits.quota);
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        match check(&node, &mut voter).await {
            Err(NodeError::Stopped) => return,
            // The next check tries again.
            Err(NodeError::Rejected(why)) => {
                tracing::debug!(reason = ?why.reason, "cannot maintain the store");
            }
            Ok(()) => {}
        }
    }
}

async fn check(node: &Handle, voter: &mut MaintenanceVoter) -> Result<(), NodeError> {
    let leads = node.status(false).await?.replica.leader == Some(node.id().0);
    // A Byzantine primary might not continue a compaction.
    let continues = leads || node.fault_model() == FaultModel::Byzantine;
    // The copy of the store is dropped at once: it would keep old versions in memory.
    let mut next = voter.next(&node.store().await?.machine, node.now(), wall_time(), continues);
    while let Some(maintenance) = next.take() {
        match node.maintain(maintenance).await?.reply {
            Ok(Response::Compact(CompactionResponse { pending: true, .. })) if continues => {
                next = Some(Maintenance::ContinueCompaction);
            }
            Ok(Response::Alarm(AlarmResponse { alarms, .. })) if alarms.is_empty() => {
                tracing::warn!(
                    "the store has reached this node's quota; writes are refused once enough members agree"
                );
            }
            Ok(Response::Alarm(_)) => {
                tracing::warn!("the store has reached its quota, so writes are refused");
            }
            _ => {}
        }
    }
    Ok(())
}
