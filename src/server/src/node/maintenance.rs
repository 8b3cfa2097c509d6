//! The task of a node's [`Maintainer`].

use consensusctl_coordination::{CHECK_INTERVAL, Maintainer};
use consensusctl_kv::{AlarmResponse, MaintenanceVoter, Reply, Response};
use consensusctl_node::{NodeError, wall_time};
use tokio::time::{MissedTickBehavior, interval};

use super::{Handle, StoreLimits};

/// Runs maintenance until the node has stopped.
pub(crate) async fn run_maintenance(node: Handle, limits: StoreLimits) -> Result<(), NodeError> {
    let voter = MaintenanceVoter::new(node.id(), limits.history, limits.quota);
    let mut maintainer = Maintainer::new(node.fault_model(), voter);
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let leadership = node.leadership().await?;
        // The copy of the store is dropped at once: it would keep old versions in memory.
        let mut next = maintainer.check(&node.store().await?.machine, node.now(), wall_time(), leadership);
        while let Some(maintenance) = next {
            let answer = node.maintain(maintenance).await;
            let answer = answer.inspect_err(|error| tracing::debug!(%error, "cannot maintain the store"));
            let reply = answer.ok().map(|answer| answer.reply).inspect(warn_of_quota);
            next = maintainer.on_outcome(reply.as_ref());
        }
    }
}

fn warn_of_quota(reply: &Reply) {
    let Ok(Response::Alarm(AlarmResponse { alarms, .. })) = reply else { return };
    if alarms.is_empty() {
        tracing::warn!(
            "the store has reached this node's quota; writes are refused once enough members agree"
        );
    } else {
        tracing::warn!("the store has reached its quota, so writes are refused");
    }
}
