//! The background task that votes on compactions, the quota, disk space and the time, as the node's [`Maintainer`]
//! decides.

use std::sync::Arc;

use consensusctl_kv::{CHECK_INTERVAL, Maintainer, MemberConditions, StoreLimits};
use consensusctl_kv::{DiskSpace, Store};
use consensusctl_node::{NodeError, wall_time};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use super::Handle;

/// How many bytes of commands may be appended to the log before the maintenance task is woken early.
///
/// If the task ran only at its regular interval, clients could use up the reserved disk space between two runs.
const CHECK_BYTES: usize = 4 << 20;

/// Wakes the maintenance task when the log has grown by [`CHECK_BYTES`].
#[derive(Debug, Default)]
pub(super) struct LogGrowth {
    bytes: usize,
    pub(super) has_grown: Arc<Notify>,
}

impl LogGrowth {
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= CHECK_BYTES {
            self.bytes = 0;
            self.has_grown.notify_one();
        }
    }
}

/// Runs the node's background task that votes on compactions, the quota, disk space and the time. Returns when the node
/// has stopped.
pub(crate) async fn run_maintenance(node: Handle, log_has_grown: Arc<Notify>) -> Result<(), NodeError> {
    let mut maintainer = Maintainer::new(node.id(), node.fault_model(), node.limits());
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut warned = None;
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = log_has_grown.notified() => {}
        }
        let limits = node.limits();
        let leadership = node.leadership().await?;
        let space = node.disk_space().await.map(|(available, total)| DiskSpace { available, total });
        let store = node.store().await?.machine;
        let conditions = MemberConditions { now: node.now(), wall: wall_time(), leadership, space, limits };
        let step = maintainer.check(&store, &conditions);
        if step.shortens_log {
            node.shorten_log()?;
        }
        if warned.replace(store.quota()) != Some(store.quota()) {
            warn_of_quota(&store, &limits);
        }
        // The copy would keep old versions in memory.
        drop(store);
        let mut next = step.proposal;
        while let Some(maintenance) = next {
            let answer = node.maintain(maintenance).await;
            let answer = answer.inspect_err(|error| tracing::debug!(%error, "cannot maintain the store"));
            let reply = answer.ok().map(|answer| answer.reply);
            next = maintainer.on_outcome(reply.as_ref());
        }
    }
}

/// Warns if the quota is too large for this node's memory. A node needs memory for its store, and up to as much again
/// for what is overwritten while it saves a snapshot.
fn warn_of_quota(store: &Store, limits: &StoreLimits) {
    let quota = store.quota().unwrap_or_else(|| limits.initial_quota());
    let [quota_mib, memory_mib] = [quota, limits.memory].map(|bytes| bytes >> 20);
    if quota > limits.memory / 2 {
        tracing::warn!(
            "the store's quota is {quota_mib} MiB, but this node may use only {memory_mib} MiB of memory: give it twice \
             the quota, or lower quota_bytes"
        );
    }
}
