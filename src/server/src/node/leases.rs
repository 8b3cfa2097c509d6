//! The background task that expires leases, as the node's [`LeaseKeeper`] decides.

use std::time::Duration;

use consensusctl_coordination::{CHECK_INTERVAL, LeaseKeeper};
use consensusctl_kv::{Expiry, Maintenance, Renewal};
use consensusctl_node::NodeError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::Handle;

/// How many requests for a lease's remaining time may be queued for the task that expires leases. Further callers wait,
/// and leave nothing in the queue if they give up.
pub(crate) const MAX_QUESTIONS: usize = 256;

/// A request to the lease expiry task for the time that a lease has left, given its latest renewal.
#[derive(Debug)]
pub(crate) struct RemainingTime {
    pub(crate) renewal: Renewal,
    pub(crate) reply: oneshot::Sender<Duration>,
}

/// Ends expired leases until the node has stopped.
pub(crate) async fn run_leases(
    node: Handle,
    mut questions: mpsc::Receiver<RemainingTime>,
) -> Result<(), NodeError> {
    let mut keeper = LeaseKeeper::new(node.fault_model(), node.grace_period(), Expiry::MAX_VOTES);
    let mut proposal = JoinSet::new();
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let checks = tokio::select! {
            _ = interval.tick() => true,
            Some(is_ordered) = proposal.join_next() => keeper.on_outcome(is_ordered.unwrap_or(false)),
            Some(RemainingTime { renewal, reply }) = questions.recv() => {
                // The caller may have given up.
                let _ = reply.send(keeper.remaining(renewal, node.now()));
                false
            }
        };
        if checks {
            let leases = node.inspect(|store| store.leases().clone()).await?;
            let leadership = node.leadership().await?;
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
