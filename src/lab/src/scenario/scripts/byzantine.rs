//! The suites `pbft` and `byzantine`: scenarios under BFT.

use std::time::Duration;

use consensusctl_cluster::{AttackSpec, DiskFault};
use consensusctl_core::{AttackKind, Role};

use crate::scenario::test_cluster::write_times;
use crate::scenario::{StepResult, TestCluster};

pub(crate) async fn normal_operation(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(300).await?;
    cluster.wait_until_healthy().await?;
    cluster.read_from_each(&cluster.nodes()).await
}

pub(crate) async fn byzantine_tolerance(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_until_adversaries_are_shown().await?;
    cluster.wait_for_writes(300).await?;
    cluster.read_from_each(&cluster.honest()).await
}

pub(crate) async fn byzantine_primary(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_until_adversaries_are_shown().await?;
    for adversary in cluster.adversaries() {
        cluster.wait_for_other_leader(adversary).await?;
    }
    cluster.wait_for_writes(200).await?;
    cluster.wait_until_caught_up(&cluster.honest()).await
}

pub(crate) async fn primary_killed(cluster: &mut TestCluster) -> StepResult {
    // As many rounds as there are replicas, so that each of them is killed as primary.
    for _ in cluster.nodes() {
        cluster.wait_for_writes(40).await?;
        let primary = cluster.wait_for_leader().await?;
        cluster.kill(&[primary]).await?;
        cluster.wait_for_other_leader(primary).await?;
        cluster.wait_for_writes(40).await?;
        cluster.restart(&[primary]).await?;
        cluster.wait_until_caught_up(&[primary]).await?;
    }
    Ok(())
}

pub(crate) async fn primary_partitioned(cluster: &mut TestCluster) -> StepResult {
    for _ in 0..2 {
        cluster.wait_for_writes(60).await?;
        let primary = cluster.wait_for_leader().await?;
        cluster.connect_only(&[vec![primary], cluster.others(&[primary])]).await?;
        cluster.wait_for_other_leader(primary).await?;
        cluster.wait_for_writes(80).await?;
        cluster.expect_writes_refused(&[primary]).await?;
        cluster.heal().await?;
        cluster.wait_until_caught_up(&[primary]).await?;
    }
    Ok(())
}

pub(crate) async fn all_killed_and_restarted(cluster: &mut TestCluster) -> StepResult {
    const TIMES: usize = 5;
    let nodes = cluster.nodes();
    for _ in 0..TIMES {
        cluster.wait_for_writes(60).await?;
        cluster.kill(&nodes).await?;
        cluster.restart(&nodes).await?;
        cluster.read_from(nodes[0]).await?;
    }
    // Now during a view change. A VIEW-CHANGE is sent only once it is durable, so while f + 1 disks stall, no replica
    // receives enough of them, and the view change cannot end.
    cluster.wait_for_writes(40).await?;
    let primary = cluster.wait_for_leader().await?;
    let stalled: Vec<u64> = cluster.others(&[primary]).into_iter().take(cluster.faults() + 1).collect();
    for id in &stalled {
        cluster.set_disk_fault(*id, DiskFault::Stall).await?;
    }
    cluster
        .wait_until("a replica wants another view", |status| {
            status.nodes.iter().any(|node| node.role() == Some(Role::Candidate))
        })
        .await?;
    cluster.kill(&nodes).await?;
    for id in stalled {
        cluster.set_disk_fault(id, DiskFault::Ok).await?;
    }
    cluster.restart(&nodes).await?;
    cluster.wait_for_writes(40).await
}

/// The adversary is the first primary. It tries all attacks in turn while the views change. The checker also judges the
/// answers that the gateway gave its callers.
pub(crate) async fn gateway(cluster: &mut TestCluster) -> StepResult {
    const CALLERS: u64 = 4;
    const TIMES: u64 = 15;
    let gateway = cluster.start_gateway().await?;
    let adversaries = cluster.adversaries();
    for name in cluster.protocol().attacks.iter().map(|attack_kind| attack_kind.name) {
        cluster.set_attack(&adversaries, AttackSpec::always(Some(name.to_owned()))).await?;
        let version = cluster.write_through(&gateway, CALLERS, (name, TIMES)).await?;
        let once = format!("each of the {} writes under {name} is executed once", CALLERS * TIMES);
        cluster.expect(
            version == (CALLERS * TIMES) as i64,
            &once,
            format!("the key has version {version}"),
        )?;
    }
    cluster.wait_until_caught_up(&cluster.honest()).await
}

pub(crate) async fn two_clients_one_key(cluster: &mut TestCluster) -> StepResult {
    const WRITES: u64 = 60;
    let names = ["left", "right"];
    write_as_new_clients(cluster, &names, WRITES).await?;
    cluster.wait_for_writes(60).await
}

/// The first primary attacks from the start. Evidence against it appears while clients keep sending requests:
/// when it is the primary, or after the view change, when it is a backup.
pub(crate) async fn one_attack(cluster: &mut TestCluster) -> StepResult {
    let Some((_, how)) = cluster.initial_adversaries.first().copied() else { return Ok(()) };
    cluster.wait_until_adversaries_are_shown().await?;
    cluster.wait_for_writes(60).await?;
    cluster.wait_until_caught_up(&cluster.honest()).await?;
    cluster.wait_until_convicted(&cluster.adversaries(), how).await?;
    cluster.make_all_honest().await?;
    let nodes = cluster.nodes();
    cluster.wait_until_caught_up(&nodes).await?;
    // The other replicas still count the first adversary's votes, and together with the next adversary's that would be
    // one fault too many. A restart forgets the votes and keeps the evidence.
    cluster.restart(&nodes).await?;
    cluster.wait_for_writes(20).await?;
    cluster.wait_until_convicted(&[1], how).await?;

    let primary = cluster.wait_for_leader().await?;
    let backup = cluster.others(&[primary, 1])[0];
    cluster.set_attack(&[backup], AttackSpec::always(Some(how.to_owned()))).await?;
    cluster.wait_until_adversaries_are_shown().await?;
    cluster.wait_for_writes(60).await?;
    cluster.wait_until_caught_up(&cluster.honest()).await?;
    cluster.wait_until_convicted(&[backup], how).await?;
    cluster.make_all_honest().await?;
    cluster.wait_for_writes(20).await
}

/// Whether the attack can be aimed at certain keys.
pub(crate) fn can_target_keys(attack_kind: &AttackKind) -> bool {
    attack_kind.aim.is_some_and(|aim| aim.contains("key="))
}

pub(crate) async fn neglected_client(cluster: &mut TestCluster) -> StepResult {
    const WRITES: u64 = 20;
    let names = ["neglected", "served"];
    let neglect = cluster.protocol().attacks.iter().find(|attack_kind| can_target_keys(attack_kind));
    let neglect = neglect.map(|attack_kind| attack_kind.name.to_owned());
    let attack = AttackSpec { aim: Some(format!("key={}", names[0])), ..AttackSpec::always(neglect) };
    let primary = cluster.wait_for_leader().await?;
    cluster.set_attack(&[primary], attack).await?;
    write_as_new_clients(cluster, &names, WRITES).await?;
    cluster.make_all_honest().await?;
    cluster.wait_for_writes(20).await
}

pub(crate) async fn comes_and_goes(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(40).await?;
    let primary = cluster.wait_for_leader().await?;
    let backup = cluster.others(&[primary])[0];
    for adversary in [primary, backup, primary] {
        cluster.set_attack(&[adversary], AttackSpec::always(None)).await?;
        cluster.wait_for_writes(40).await?;
        cluster.make_all_honest().await?;
        cluster.wait_until_caught_up(&[adversary]).await?;
    }
    Ok(())
}

/// Node 1 is the only voter for a while, and misreports the members once there are four again.
pub(crate) async fn false_members(cluster: &mut TestCluster, attack_kind: &str) -> StepResult {
    let size = cluster.nodes().len();
    cluster.wait_for_writes(20).await?;
    cluster.scale(1).await?;
    cluster.scale(size).await?;
    cluster.set_attack(&[1], AttackSpec::always(Some(attack_kind.to_owned()))).await?;
    write_as_new_clients(cluster, &["first", "second", "third", "fourth"], 5).await?;
    let renewed = cluster.client_in_new_incarnation().await?;
    // The operator signs the keys of all members again, and the new replica has to find them.
    cluster.scale(size + 1).await?;
    write_as_new_clients(cluster, &["fifth", "sixth"], 5).await?;
    let written = write_times(renewed, "renewed", 5).await;
    let once = "each of 5 writes of a client in a new incarnation is executed once";
    cluster.expect(matches!(written, Ok(5)), once, format!("its key's version: {written:?}"))?;
    // The first clients have followed the cluster down to the one voter that is now Byzantine.
    cluster.wait_for_writes(20).await?;
    cluster.wait_until_caught_up(&cluster.honest()).await?;
    cluster.make_all_honest().await
}

/// Writes with clients that have not seen the membership changes.
async fn write_as_new_clients(cluster: &mut TestCluster, names: &[&'static str], writes: u64) -> StepResult {
    for (name, version) in names.iter().zip(cluster.write_own_keys(names, writes).await?) {
        let once = format!("each of the {writes} writes of {name} is executed once");
        cluster.expect(version == writes as i64, &once, format!("its key has version {version}"))?;
    }
    Ok(())
}

pub(crate) async fn false_status(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(20).await?;
    let adversary = cluster.wait_for_leader().await?;
    cluster
        .set_attack(&[adversary], AttackSpec::always(Some(AttackKind::FALSE_STATUS.name.to_owned())))
        .await?;
    cluster.replace(adversary).await?;
    cluster.make_all_honest().await?;
    cluster.wait_for_writes(20).await?;
    cluster.wait_until_healthy().await
}

pub(crate) async fn usurp(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_for_writes(60).await?;
    cluster.expect_root_unchallenged().await?;
    cluster.make_all_honest().await
}

/// All replicas are honest but some clients are not, so no replica may be convicted. Of two requests with the same id,
/// the one sent to the primary wins. After the view change, that is the one sent to the other half of the replicas.
pub(crate) async fn faulty_clients(cluster: &mut TestCluster) -> StepResult {
    const TIMES: i64 = 15;
    cluster.wait_for_writes(20).await?;
    let impostors = cluster.start_impostors()?;
    let once = "of two writes with the same id, only one is executed, and only once";
    let version = cluster.write_equivocating("coin", TIMES).await?;
    cluster.expect(version == TIMES, once, format!("the key has version {version} after {TIMES} pairs"))?;
    cluster.wait_for_writes(40).await?;
    let primary = cluster.wait_for_leader().await?;
    cluster.kill(&[primary]).await?;
    cluster.wait_for_other_leader(primary).await?;
    let version = cluster.write_equivocating("coin", TIMES).await?;
    cluster.expect(
        version == 2 * TIMES,
        once,
        format!("the key has version {version} after another {TIMES} pairs"),
    )?;
    cluster.restart(&[primary]).await?;
    cluster.wait_for_writes(40).await?;
    cluster.expect_impostors_ignored(impostors).await?;
    let nodes = cluster.nodes();
    cluster.wait_until_caught_up(&nodes).await?;
    cluster.wait_for_writes(20).await
}

/// How long clients try where nothing is guaranteed.
const BEST_EFFORT: Duration = Duration::from_secs(3);

pub(crate) async fn two_adversaries(cluster: &mut TestCluster) -> StepResult {
    cluster.wait_until_adversaries_are_shown().await?;
    cluster
        .wait_until("the status warns about the number of adversaries", |status| !status.warnings.is_empty())
        .await?;
    cluster.try_writes(60, BEST_EFFORT).await;
    Ok(())
}
