//! The suite `members`: membership changes while the cluster serves clients.

use crate::scenario::{StepResult, TestCluster};

pub(crate) async fn grow_and_shrink(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(100).await?;
    let first = cluster.nodes().len();
    for size in [5, 7, first] {
        cluster.scale(size).await?;
        cluster.wait_for_writes(100).await?;
    }
    cluster.wait_until_healthy().await
}

pub(crate) async fn replace(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(200).await?;
    // The clients know only the addresses of the first members, so one of these stays.
    replace_each(cluster, cluster.nodes().split_off(1)).await
}

/// None of the first members is left at the end. Clients follow the changes.
pub(crate) async fn replace_all(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(100).await?;
    replace_each(cluster, cluster.nodes()).await
}

async fn replace_each(cluster: &mut TestCluster, ids: Vec<u64>) -> StepResult {
    for old in ids {
        let leader = cluster.wait_for_leader().await?;
        cluster.replace_while_killing(old, leader).await?;
        cluster.wait_for_writes(100).await?;
    }
    cluster.wait_until_healthy().await
}

pub(crate) async fn lost_data(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(200).await?;
    for id in cluster.nodes() {
        cluster.lose_data(id).await?;
        cluster.wait_for_writes(50).await?;
    }
    cluster.wait_until_healthy().await
}

/// Writes are acknowledged by three of five nodes. Then one of these gets an older copy of its data back, while the
/// other two are down. Together with the two that know nothing of these writes, it must not decide anything.
pub(crate) async fn old_copy(cluster: &mut TestCluster) -> StepResult {
    let (knowing, others) = (cluster.nodes()[..3].to_vec(), cluster.nodes()[3..].to_vec());
    let copied = knowing[2];
    cluster.wait_for_writes(100).await?;
    cluster.kill(&[copied]).await?;
    let copy = cluster.copy_data(copied)?;
    cluster.restart(&[copied]).await?;
    cluster.wait_until_caught_up(&[copied]).await?;
    cluster.kill(&others).await?;
    cluster.wait_for_writes(100).await?;
    cluster.kill(&knowing).await?;
    cluster.restore_data(copied, &copy)?;
    cluster.restart(&[copied, others[0], others[1]]).await?;
    cluster.expect_writes_refused(&[copied, others[0], others[1]]).await?;
    cluster.restart(&knowing[..1]).await?;
    cluster.wait_for_writes(100).await?;
    cluster.restart(&knowing[1..2]).await?;
    cluster.wait_until_healthy().await
}
