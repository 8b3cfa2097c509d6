//! [`report_lost_writes`]: raises the alarm `CORRUPT` for the whole cluster if a node finds that committed writes
//! [were lost](consensusctl_core::Status::lost). The cluster then refuses writes until an operator has looked.

use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId};
use consensusctl_kv::{Alarm, AlarmKind, Maintenance};
use consensusctl_node::NodeError;
use tokio::time::sleep;

use super::Handle;

/// How often a node looks for a loss.
const INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the alarm is committed, or the node has stopped.
pub(crate) async fn report_lost_writes(node: Handle) {
    while node.fault_model() == FaultModel::Crash {
        sleep(INTERVAL).await;
        match report(&node).await {
            Ok(true) | Err(NodeError::Stopped) => return,
            Ok(false) | Err(NodeError::Rejected(_)) => {}
        }
    }
}

/// Raises the alarm if writes were lost, and returns whether they were.
async fn report(node: &Handle) -> Result<bool, NodeError> {
    let Some(lost) = node.status(false).await?.replica.lost else { return Ok(false) };
    tracing::error!(index = lost.index, "the cluster has lost writes that were committed");
    node.maintain(Maintenance::Raise(Alarm { kind: AlarmKind::Corrupt, member: NodeId::ZERO })).await?;
    node.note_loss_reported()?;
    Ok(true)
}
