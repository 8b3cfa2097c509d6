//! The suite `replication`: every acknowledged write is on all nodes, exactly once.

use crate::scenario::{StepResult, TestCluster};

pub(crate) async fn log_replication(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(400).await?;
    cluster.read_from_each(&cluster.nodes()).await
}

pub(crate) async fn wal_persistence(cluster: &mut TestCluster) -> StepResult {
    let nodes = cluster.nodes();
    for _ in 0..3 {
        cluster.wait_for_writes(100).await?;
        cluster.kill(&nodes).await?;
        cluster.restart(&nodes).await?;
        // Read right after the start, before clients have written anything new.
        cluster.read_from(nodes[0]).await?;
    }
    cluster.wait_for_writes(50).await
}

pub(crate) async fn snapshot_catch_up(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(50).await?;
    let leader = cluster.wait_for_leader().await?;
    let away = cluster.others(&[leader])[0];
    cluster.kill(&[away]).await?;
    // The killed node's log cannot be longer than the leader's is now.
    let held = cluster.last_index_of(leader).await?;
    cluster.wait_for_snapshot_beyond(held).await?;
    cluster.restart(&[away]).await?;
    cluster.wait_until_caught_up(&[away]).await?;
    // The snapshot that it received is on its disk, so it can start from there.
    cluster.kill(&[away]).await?;
    cluster.restart(&[away]).await?;
    cluster.wait_until_caught_up(&[away]).await?;
    cluster.read_from(away).await
}

pub(crate) async fn exactly_once(cluster: &mut TestCluster) -> StepResult {
    for _ in 0..3 {
        cluster.wait_for_writes(80).await?;
        let leader = cluster.wait_for_leader().await?;
        // The leader is frozen with requests in progress, which the clients repeat at other nodes. When it resumes, it
        // continues with them.
        cluster.pause(&[leader]).await?;
        cluster.wait_for_other_leader(leader).await?;
        cluster.resume(&[leader]).await?;
        cluster.wait_for_writes(80).await?;
        let leader = cluster.wait_for_leader().await?;
        cluster.kill(&[leader]).await?;
        cluster.wait_for_writes(80).await?;
        cluster.restart(&[leader]).await?;
    }
    Ok(())
}
