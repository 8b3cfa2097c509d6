//! The faults that scripts inject into the cluster, and their repair.

use std::collections::BTreeSet;

use consensusctl_client::Consistency;
use consensusctl_cluster::{AttackSpec, DiskFault, KillSignal, LinkEffect, LinkFault, Partition};
use tokio::time::{Instant, sleep};

use super::{Failure, NO_QUORUM, POLL, StepResult, TestCluster, everything, may_convict};
use crate::scenario::STEP_TIMEOUT;

/// How many reads are pending when a paused node resumes.
const PENDING_READS: usize = 4;

impl TestCluster {
    /// Kills nodes, as a crash would.
    pub async fn kill(&mut self, ids: &[u64]) -> StepResult {
        let what = self.record_action(&format!("kill nodes {ids:?}"));
        done(&what, self.cluster.kill(set(ids), KillSignal::Kill).await)
    }

    /// Starts nodes. Running ones are stopped first.
    pub async fn restart(&mut self, ids: &[u64]) -> StepResult {
        let what = self.record_action(&format!("restart nodes {ids:?}"));
        done(&what, self.cluster.restart(set(ids), false, |_| {}).await)
    }

    /// Restarts all nodes one after the other. A leader hands over leadership first.
    pub(crate) async fn rolling_restart(&mut self) -> StepResult {
        let what = self.record_action("restart all nodes, one at a time");
        done(&what, self.cluster.restart(set(&self.nodes()), true, |_| {}).await)
    }

    /// Freezes nodes.
    pub async fn pause(&mut self, ids: &[u64]) -> StepResult {
        let what = self.record_action(&format!("pause nodes {ids:?}"));
        done(&what, self.cluster.pause(set(ids)).await)
    }

    /// Resumes paused nodes.
    pub async fn resume(&mut self, ids: &[u64]) -> StepResult {
        let what = self.record_action(&format!("resume nodes {ids:?}"));
        done(&what, retry(async || self.cluster.resume(set(ids)).await).await)
    }

    /// Resumes a paused node that has linearizable reads pending, so that it handles them first. They may fail. If they
    /// are answered, the checker sees whether they were stale.
    pub(crate) async fn resume_with_pending_reads(&mut self, id: u64) -> StepResult {
        let mut pending = Vec::new();
        for _ in 0..PENDING_READS {
            let caller = self.caller_for(id, NO_QUORUM).await?;
            let read = async move { caller.get(everything(), Consistency::Linearizable).await };
            pending.push(tokio::spawn(read));
        }
        // Lets the tasks send their reads.
        tokio::task::yield_now().await;
        self.resume(&[id]).await?;
        for read in pending {
            let _ = read.await;
        }
        Ok(())
    }

    /// Cuts all links except those within these groups, which may overlap.
    pub(crate) async fn connect_only(&mut self, groups: &[Vec<u64>]) -> StepResult {
        let partition = Partition::overlapping(groups.iter().map(|group| set(group)).collect());
        let what = self.record_action(&format!("keep only the links within {partition}"));
        done(&what, retry(async || self.cluster.partition(partition.clone()).await).await)
    }

    /// Restores all links.
    pub async fn heal(&mut self) -> StepResult {
        let what = self.record_action("restore all links");
        done(&what, retry(async || self.cluster.partition(Partition::default()).await).await)?;
        done(&what, retry(async || self.cluster.heal_links().await).await)
    }

    /// Adds a fault to the links from `from` to `to`. Earlier faults stay.
    pub async fn add_link_fault(&mut self, from: &[u64], to: &[u64], effect: LinkEffect) -> StepResult {
        let fault = LinkFault { from: set(from), to: set(to), kinds: BTreeSet::new(), effect };
        let what = self.record_action(&format!("add a fault to the links {fault}"));
        done(&what, retry(async || self.cluster.link(fault.clone()).await).await)
    }

    /// Makes nodes run an attack.
    pub(crate) async fn set_attack(&mut self, ids: &[u64], attack: AttackSpec) -> StepResult {
        let attack_kind = attack.attack_kind.as_deref().unwrap_or("the default");
        let what = self.record_action(&format!("make nodes {ids:?} lie: {attack_kind}"));
        if may_convict(self.protocol, attack.attack_kind.as_deref()) {
            self.may_be_convicted.extend(ids);
        }
        let result = retry(async || self.cluster.set_attack(set(ids), Some(attack.clone())).await).await;
        self.adversaries.retain(|id| !ids.contains(id));
        self.adversaries.extend(ids);
        done(&what, result)
    }

    /// Makes all nodes honest.
    pub(crate) async fn make_all_honest(&mut self) -> StepResult {
        let what = self.record_action("make all nodes honest");
        let ids = self.nodes();
        let result = retry(async || self.cluster.set_attack(set(&ids), None).await).await;
        self.adversaries.clear();
        done(&what, result)
    }

    /// Sets the fault of a node's disk. [`DiskFault::Ok`] repairs it.
    pub async fn set_disk_fault(&mut self, id: u64, fault: DiskFault) -> StepResult {
        let what = self.record_action(&format!("set the disk of node {id} to {fault}"));
        done(&what, retry(async || self.cluster.disk(set(&[id]), fault).await).await)
    }
}

fn set(ids: &[u64]) -> BTreeSet<u64> {
    ids.iter().copied().collect()
}

/// Retries a request that is safe to repeat until [`STEP_TIMEOUT`] has passed. On a machine whose disk is busy with
/// other work, a node may not answer for seconds.
async fn retry<T>(
    mut ask: impl AsyncFnMut() -> consensusctl_cluster::Result<T>,
) -> consensusctl_cluster::Result<T> {
    let started = Instant::now();
    loop {
        match ask().await {
            Err(_) if started.elapsed() < STEP_TIMEOUT => sleep(POLL).await,
            answer => return answer,
        }
    }
}

pub(super) fn done<T>(what: &str, result: consensusctl_cluster::Result<T>) -> StepResult {
    result.map(drop).map_err(|error| Failure::new(format!("this step succeeds: {what}"), error.to_string()))
}
