//! Sends injected faults to a running node.

use std::time::Duration;

use super::links::rules_of;
use crate::{Access, Error, LinkFault, NodeInfo, Partition, Result};

/// How long a node may take to apply a fault.
const INJECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a running node the faults to inject: `partition` if given, the link faults, its attack and its disk fault.
///
/// The disk fault is sent last, because it may stop the node.
pub(crate) async fn hand_faults(
    access: &Access,
    partition: Option<&Partition>,
    links: &[LinkFault],
    node: &NodeInfo,
) -> Result<()> {
    let hand = async {
        let client = access.control_client(&node.address)?.with_timeout(INJECT_TIMEOUT);
        if let Some(partition) = partition {
            client.set_partition(&partition.blocked(node.id).into_iter().collect::<Vec<_>>()).await?;
        }
        client.set_link_faults(&rules_of(links, node.id)).await?;
        client.set_attack(node.attack.as_ref()).await?;
        client.set_disk_fault(node.disk.into()).await
    };
    hand.await.map_err(|error| Error::failed(format!("cannot apply the faults to node {}: {error}", node.id)))
}
