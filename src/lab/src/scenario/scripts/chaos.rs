//! The suite `chaos`: crashes, partitions, bad links, frozen nodes and failing disks.

use consensusctl_cluster::{DiskFault, LinkEffect};

use crate::scenario::{StepResult, TestCluster};

pub(crate) async fn leader_failure(cluster: &mut TestCluster) -> StepResult {
    for _ in 0..4 {
        cluster.wait_for_writes(60).await?;
        let leader = cluster.wait_for_leader().await?;
        cluster.kill(&[leader]).await?;
        cluster.wait_for_writes(60).await?;
        cluster.restart(&[leader]).await?;
    }
    Ok(())
}

pub(crate) async fn network_partition(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(60).await?;
    let leader = cluster.wait_for_leader().await?;
    let minority = cluster.group_with(leader, cluster.faults());
    let majority = cluster.others(&minority);
    cluster.connect_only(&[minority.clone(), majority.clone()]).await?;
    cluster.wait_for_other_leader(leader).await?;
    cluster.wait_for_writes(100).await?;
    cluster.expect_writes_refused(&minority).await?;
    for id in &majority {
        cluster.read_from(*id).await?;
    }
    cluster.heal().await?;
    cluster.wait_until_caught_up(&minority).await?;
    cluster.wait_for_writes(60).await?;

    // Now the leader is in the majority, and the returning nodes must not disturb it.
    let leader = cluster.wait_for_leader().await?;
    let minority: Vec<u64> = cluster.others(&[leader]).into_iter().take(cluster.faults()).collect();
    cluster.connect_only(&[minority.clone(), cluster.others(&minority)]).await?;
    cluster.wait_for_writes(100).await?;
    cluster.heal().await?;
    cluster.wait_until_caught_up(&minority).await
}

pub(crate) async fn partition_shapes(cluster: &mut TestCluster) -> StepResult {
    let leader = cluster.wait_for_leader().await?;
    cluster.connect_only(&[vec![leader], cluster.others(&[leader])]).await?;
    cluster.wait_for_writes(60).await?;
    cluster.heal().await?;
    cluster.wait_for_writes(30).await?;

    // The bridge and one of its sides form a quorum. The leader is on a side first, and then it is the bridge. The
    // other side hears from the leader only if the leader is the bridge.
    for leader_is_bridge in [false, true] {
        let leader = cluster.wait_for_leader().await?;
        let others = cluster.others(&[leader]);
        let bridge = if leader_is_bridge { leader } else { others[0] };
        let rest = cluster.others(&[bridge]);
        let (mut near, mut far) = (rest.clone(), vec![bridge]);
        far.extend(near.split_off(rest.len() - cluster.faults()));
        near.push(bridge);
        cluster.connect_only(&[near, far]).await?;
        cluster.wait_for_writes(60).await?;
        cluster.heal().await?;
        cluster.wait_for_writes(30).await?;
    }

    // Each node is cut off only from as many others as the cluster tolerates, and no two from the same ones.
    let nodes = cluster.nodes();
    let reach = nodes.len() - cluster.faults();
    let arc = |start: usize| nodes.iter().cycle().skip(start).take(reach.div_ceil(2)).copied().collect();
    let ring: Vec<Vec<u64>> = (0..nodes.len()).map(arc).collect();
    cluster.connect_only(&ring).await?;
    cluster.wait_for_writes(60).await?;
    cluster.heal().await?;
    cluster.wait_until_caught_up(&nodes).await
}

pub(crate) async fn unreliable_links(cluster: &mut TestCluster) -> StepResult {
    let nodes = cluster.nodes();
    for effect in [
        LinkEffect::Lose(50),
        LinkEffect::Duplicate(200),
        LinkEffect::Reorder { per_mille: 200, by_ms: 10 },
        LinkEffect::Delay { by_ms: 1, jitter_ms: 10 },
    ] {
        cluster.add_link_fault(&nodes, &nodes, effect).await?;
    }
    cluster.wait_for_writes(60).await?;
    cluster.heal().await?;
    cluster.wait_until_caught_up(&nodes).await?;

    // No node hears the leader, but the leader hears all of them. Then the other way round.
    let leader = cluster.wait_for_leader().await?;
    cluster.add_link_fault(&[leader], &cluster.others(&[leader]), LinkEffect::CUT).await?;
    cluster.wait_for_other_leader(leader).await?;
    cluster.wait_for_writes(60).await?;
    cluster.heal().await?;
    cluster.wait_until_caught_up(&nodes).await?;
    let leader = cluster.wait_for_leader().await?;
    cluster.add_link_fault(&cluster.others(&[leader]), &[leader], LinkEffect::CUT).await?;
    cluster.wait_for_writes(60).await?;
    cluster.heal().await?;
    cluster.wait_until_caught_up(&nodes).await
}

pub(crate) async fn pause(cluster: &mut TestCluster) -> StepResult {
    for _ in 0..3 {
        cluster.wait_for_writes(50).await?;
        let leader = cluster.wait_for_leader().await?;
        cluster.pause(&[leader]).await?;
        cluster.wait_for_other_leader(leader).await?;
        cluster.wait_for_writes(50).await?;
        cluster.resume_with_pending_reads(leader).await?;
        cluster.read_from(leader).await?;
        cluster.wait_until_caught_up(&[leader]).await?;
    }
    Ok(())
}

pub(crate) async fn disk(cluster: &mut TestCluster) -> StepResult {
    let leader = cluster.wait_for_leader().await?;
    let follower = cluster.others(&[leader])[0];
    cluster.set_disk_fault(follower, DiskFault::Slow(100)).await?;
    cluster.wait_for_writes(60).await?;
    cluster.set_disk_fault(follower, DiskFault::Ok).await?;
    cluster.set_disk_fault(leader, DiskFault::Slow(100)).await?;
    cluster.wait_for_writes(30).await?;
    cluster.set_disk_fault(leader, DiskFault::Ok).await?;

    let leader = cluster.wait_for_leader().await?;
    cluster.set_disk_fault(leader, DiskFault::Stall).await?;
    cluster.wait_for_other_leader(leader).await?;
    cluster.wait_for_writes(60).await?;
    cluster.set_disk_fault(leader, DiskFault::Ok).await?;
    cluster.wait_until_caught_up(&[leader]).await?;

    for _ in 0..2 {
        let leader = cluster.wait_for_leader().await?;
        cluster.set_disk_fault(leader, DiskFault::Fail).await?;
        cluster.wait_until_failed(leader).await?;
        cluster.wait_for_writes(60).await?;
        cluster.set_disk_fault(leader, DiskFault::Ok).await?;
        cluster.restart(&[leader]).await?;
        cluster.wait_until_caught_up(&[leader]).await?;
    }
    Ok(())
}
