//! Ends expired leases.
//!
//! A task checks the leases at regular intervals, and proposes expiry votes like client commands. Under crash faults,
//! only the leader does this, and a new leader gives all leases their full time again. Under BFT, each replica casts
//! its own votes.

use std::time::Duration;

use consensusctl_core::FaultModel;
use consensusctl_kv::{Expiry, ExpiryVote, Maintenance, Renewal};
use consensusctl_node::NodeError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::Handle;

/// How often to look for expired leases: the same as in etcd.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A request to the expiry task: how much of a renewal's time is left.
#[derive(Debug)]
pub(crate) struct RemainingTime {
    pub(crate) renewal: Renewal,
    pub(crate) reply: oneshot::Sender<Duration>,
}

/// Ends expired leases until the node has stopped.
pub(crate) async fn run_leases(node: Handle, mut questions: mpsc::UnboundedReceiver<RemainingTime>) {
    let mut expirer = LeaseExpirer { node, expiry: Expiry::default(), epoch: 0, report: JoinSet::new() };
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let result = tokio::select! {
            _ = interval.tick() => expirer.check().await,
            Some(is_ordered) = expirer.report.join_next() => expirer.on_reported(is_ordered.unwrap_or(false)).await,
            Some(RemainingTime { renewal, reply }) = questions.recv() => {
                // The caller may have given up.
                let _ = reply.send(expirer.expiry.remaining(renewal, expirer.node.now()));
                Ok(())
            }
        };
        if result.is_err() {
            return;
        }
    }
}

struct LeaseExpirer {
    node: Handle,
    expiry: Expiry,
    /// The epoch at the last check.
    epoch: u64,
    /// The report that is in progress, if there is one.
    report: JoinSet<bool>,
}

impl LeaseExpirer {
    /// Reports expired leases, unless a report is in progress.
    async fn check(&mut self) -> Result<(), NodeError> {
        if !self.report.is_empty() {
            return Ok(());
        }
        let leases = self.node.inspect(|store| store.leases().clone()).await?;
        let may_report = leases.is_empty() || self.may_report().await?;
        let expiry_votes = self.expiry.check(self.node.now(), &leases);
        if may_report && !expiry_votes.is_empty() {
            self.report.spawn(report(self.node.clone(), expiry_votes));
        }
        Ok(())
    }

    /// A report has ended. If thousands of leases expire together, they do not fit into one.
    async fn on_reported(&mut self, is_ordered: bool) -> Result<(), NodeError> {
        if is_ordered {
            return self.check().await;
        }
        // While nothing can be ordered, clients cannot keep their leases alive, either.
        self.expiry.restart();
        Ok(())
    }

    /// Whether this node's expiry votes count.
    async fn may_report(&mut self) -> Result<bool, NodeError> {
        if self.node.fault_model() == FaultModel::Byzantine {
            return Ok(true);
        }
        let status = self.node.status(false).await?.replica;
        if status.epoch != self.epoch {
            self.epoch = status.epoch;
            self.expiry.restart();
        }
        Ok(status.leader == Some(self.node.id().0))
    }
}

/// Proposes the expiry votes. Returns whether they were ordered.
async fn report(node: Handle, expiry_votes: Vec<ExpiryVote>) -> bool {
    let result = node.maintain(Maintenance::ExpireLeases(expiry_votes)).await;
    result.inspect_err(|error| tracing::debug!(%error, "cannot report leases whose time is over")).is_ok()
}
