//! The suite `watch`: watches return each change once, in order. The watchers are compared with the store at the end.

use crate::scenario::{StepResult, TestCluster};

pub(crate) async fn failover(cluster: &mut TestCluster) -> StepResult {
    cluster.add_watchers(10).await?;
    for _ in 0..2 {
        cluster.wait_for_writes(100).await?;
        let leader = cluster.wait_for_leader().await?;
        cluster.kill(&[leader]).await?;
        cluster.wait_for_writes(100).await?;
        cluster.restart(&[leader]).await?;
    }
    // These begin with changes that are long past.
    cluster.add_watchers(10).await?;
    cluster.wait_for_writes(100).await
}
