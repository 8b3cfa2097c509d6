//! The suite `election`: electing and replacing leaders.

use consensusctl_core::Role;

use crate::scenario::{StepResult, TestCluster};

pub(crate) async fn leader_election(cluster: &mut TestCluster) -> StepResult {
    let nodes = cluster.nodes().len();
    let agreed = cluster
        .wait_until("all nodes report the same leader and epoch", |status| {
            let named = |node: &consensusctl_cluster::ObservedNode| (node.leader(), node.epoch());
            let first = status.nodes.first().map(named);
            status.leader.is_some() && status.nodes.iter().all(|node| Some(named(node)) == first)
        })
        .await?;
    let leading = agreed.nodes.iter().filter(|node| node.role() == Some(Role::Leader)).count();
    cluster.expect(
        leading == 1,
        "exactly one node is the leader",
        format!("{leading} of {nodes} nodes are"),
    )?;
    cluster.wait_for_writes(200).await
}

pub(crate) async fn failover(cluster: &mut TestCluster) -> StepResult {
    // One leader after another, as many as the cluster can do without.
    let mut killed = Vec::new();
    for _ in 0..cluster.faults() {
        let leader = cluster.wait_for_leader().await?;
        cluster.wait_for_writes(50).await?;
        cluster.kill(&[leader]).await?;
        killed.push(leader);
        cluster.wait_for_other_leader(leader).await?;
        cluster.wait_for_writes(100).await?;
    }
    cluster.restart(&killed).await?;
    cluster.wait_until_caught_up(&killed).await
}

pub(crate) async fn rejoin(cluster: &mut TestCluster) -> StepResult {
    let leader = cluster.wait_for_leader().await?;
    let follower = cluster.others(&[leader])[0];
    for away in [follower, leader] {
        cluster.kill(&[away]).await?;
        cluster.wait_for_writes(100).await?;
        cluster.restart(&[away]).await?;
        cluster.wait_until_caught_up(&[away]).await?;
        cluster.wait_until_healthy().await?;
        cluster.wait_for_writes(50).await?;
    }
    Ok(())
}

pub(crate) async fn split_vote(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(50).await?;
    let nodes = cluster.nodes();
    let (left, right) = nodes.split_at(nodes.len() / 2);
    cluster.connect_only(&[left.to_vec(), right.to_vec()]).await?;
    cluster.expect_writes_refused(&nodes).await?;
    cluster.heal().await?;
    cluster.wait_for_writes(50).await?;
    for _ in 0..2 {
        // All election timers start at the same moment.
        cluster.kill(&nodes).await?;
        cluster.restart(&nodes).await?;
        cluster.wait_for_leader().await?;
        cluster.wait_for_writes(50).await?;
    }
    Ok(())
}

pub(crate) async fn transfer(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(50).await?;
    cluster.rolling_restart().await?;
    cluster.wait_until_healthy().await?;
    cluster.wait_for_writes(100).await
}
