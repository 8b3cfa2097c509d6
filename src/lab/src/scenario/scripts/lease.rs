//! The suites `lease` and `lock`: leases last while they are kept alive, and a lock has one holder.

use consensusctl_cluster::AttackSpec;

use crate::scenario::{StepResult, TestCluster};

/// How many times a lock must be taken after each fault.
const ACQUISITIONS: i64 = 8;

pub(crate) async fn lifetime(cluster: &mut TestCluster) -> StepResult {
    cluster.add_lease_holders(6).await?;
    cluster.add_lock_users(1).await?;
    lose_leaders(cluster).await
}

pub(crate) async fn exclusion(cluster: &mut TestCluster) -> StepResult {
    cluster.add_lock_users(4).await?;
    lose_leaders(cluster).await
}

/// One leader is killed, the next one paused, and the next one cut off. After each fault, the lock goes on being taken.
async fn lose_leaders(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_locks(ACQUISITIONS).await?;
    let leader = cluster.wait_for_leader().await?;
    cluster.kill(&[leader]).await?;
    cluster.wait_for_locks(ACQUISITIONS).await?;
    cluster.restart(&[leader]).await?;
    cluster.wait_until_caught_up(&[leader]).await?;

    let leader = cluster.wait_for_leader().await?;
    cluster.pause(&[leader]).await?;
    cluster.wait_for_locks(ACQUISITIONS).await?;
    cluster.resume(&[leader]).await?;
    cluster.wait_until_caught_up(&[leader]).await?;

    let leader = cluster.wait_for_leader().await?;
    cluster.connect_only(&[vec![leader], cluster.others(&[leader])]).await?;
    cluster.wait_for_locks(ACQUISITIONS).await?;
    cluster.heal().await?;
    cluster.wait_until_caught_up(&[leader]).await
}

/// The adversary is the first primary, and tries all attacks in turn.
pub(crate) async fn adversary(cluster: &mut TestCluster) -> StepResult {
    cluster.add_lock_users(2).await?;
    cluster.add_lease_holders(3).await?;
    let adversaries = cluster.adversaries();
    for attack_kind in cluster.protocol().attacks {
        cluster.set_attack(&adversaries, AttackSpec::always(Some(attack_kind.name.to_owned()))).await?;
        cluster.wait_for_locks(ACQUISITIONS / 2).await?;
    }
    cluster.wait_until_caught_up(&cluster.honest()).await
}
