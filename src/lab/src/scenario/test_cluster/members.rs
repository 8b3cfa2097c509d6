//! The membership changes that scripts make.

use std::path::{Path, PathBuf};
use std::{fs, io};

use consensusctl_cluster::{
    AnyCluster, Cluster, ClusterDir, Connector, DesiredMembers, InvalidEdit, KillSignal, Result,
};
use consensusctl_telemetry::ConfigurationReport;
use tokio::time::{sleep, timeout};

use super::faults::done;
use super::{Failure, POLL, StepResult, TestCluster};
use crate::scenario::STEP_TIMEOUT;

impl TestCluster {
    /// Adds or removes nodes until this many vote.
    pub async fn scale(&mut self, nodes: usize) -> StepResult {
        let what = self.record_action(&format!("scale the cluster to {nodes} nodes"));
        let changed = change(self.cluster.dir().clone(), |desired, now| desired.scale(nodes, now));
        done(&what, changed.await)?;
        self.refresh_nodes().await
    }

    /// Replaces a node by a new one.
    pub async fn replace(&mut self, old: u64) -> StepResult {
        let what = self.record_action(&format!("replace node {old}"));
        let replaced = timeout(STEP_TIMEOUT, replace(self.cluster.dir().clone(), old)).await;
        done(&what, replaced.map_err(|_| step_failed(&what, &"it takes too long"))?)?;
        self.refresh_nodes().await
    }

    /// Replaces a node by a new one, and kills `leader` as soon as the change has begun.
    pub(crate) async fn replace_while_killing(&mut self, old: u64, leader: u64) -> StepResult {
        let known = self.wait_until("a leader reports the members", |status| status.configuration.is_some());
        let index = known.await?.configuration.map_or(0, |members| members.index);
        let what = self.record_action(&format!("replace node {old}, and kill node {leader} in the meantime"));
        let replaced = replace(self.cluster.dir().clone(), old);
        let killed = async {
            let begun = self.wait_until("the change has begun", |status| {
                let members = status.configuration.as_ref();
                members.is_some_and(|members| !members.is_settled() || members.index > index)
            });
            // It may be complete before anybody has looked.
            let _ = timeout(STEP_TIMEOUT / 10, begun).await;
            done(&what, self.cluster.kill([leader].into(), KillSignal::Kill).await)
        };
        let (replaced, killed) = tokio::join!(timeout(STEP_TIMEOUT, replaced), killed);
        killed?;
        done(&what, replaced.map_err(|_| step_failed(&what, &"it takes too long"))?)?;
        self.refresh_nodes().await?;
        if leader != old {
            self.restart(&[leader]).await?;
        }
        Ok(())
    }

    /// Kills a node, deletes all of its data, and brings it back.
    pub(crate) async fn lose_data(&mut self, id: u64) -> StepResult {
        let what = self.record_action(&format!("delete the data of node {id}"));
        done(&what, self.cluster.kill([id].into(), KillSignal::Kill).await)?;
        let deleted = fs::remove_dir_all(self.cluster.dir().node_dir(id));
        deleted.map_err(|error| step_failed(&what, &error))?;
        let cluster = Cluster::open(self.cluster.dir().clone()).await;
        let mut cluster = AnyCluster::Supervised(cluster.map_err(|error| step_failed(&what, &error))?);
        done(&what, cluster.recover_member(id, &mut |_| {}).await)
    }

    /// Copies the data of a node that is down, and returns the copy.
    pub(crate) fn copy_data(&mut self, id: u64) -> std::result::Result<PathBuf, Failure> {
        let what = self.record_action(&format!("copy the data of node {id}"));
        let data = self.cluster.dir().node_dir(id);
        let copy = data.with_file_name(format!("copy-{id}"));
        copy_dir(&data, &copy).map(|()| copy).map_err(|error| step_failed(&what, &error))
    }

    /// Replaces the data of a node that is down by a copy.
    pub(crate) fn restore_data(&mut self, id: u64, copy: &Path) -> StepResult {
        let what = self.record_action(&format!("replace the data of node {id} by the copy"));
        let data = self.cluster.dir().node_dir(id);
        let restored = fs::remove_dir_all(&data).and_then(|()| fs::rename(copy, &data));
        restored.map_err(|error| step_failed(&what, &error))
    }

    async fn refresh_nodes(&mut self) -> StepResult {
        let info = self.cluster.info().await;
        let info = info.map_err(|error| Failure::new("the supervisor answers", error.to_string()))?;
        self.nodes = info.nodes;
        // Later clients connect to the current members.
        let connector = Connector::to_local(self.cluster.dir());
        self.connector = connector.map_err(|error| Failure::new("clients can connect", error.to_string()))?;
        Ok(())
    }
}

fn step_failed(what: &str, error: &impl ToString) -> Failure {
    Failure::new(format!("this step succeeds: {what}"), error.to_string())
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let (entry, to) = (entry?.path(), to.to_owned());
        let to = to.join(entry.file_name().unwrap_or_default());
        if entry.is_dir() { copy_dir(&entry, &to)? } else { fs::copy(&entry, &to).map(drop)? }
    }
    Ok(())
}

async fn replace(dir: ClusterDir, old: u64) -> Result<()> {
    change(dir, |desired, now| {
        desired.remove(old)?;
        desired.add(None, None, true, now).map(drop)
    })
    .await
}

/// Makes a membership change, and waits until it is complete.
async fn change(
    dir: ClusterDir,
    edit: impl FnOnce(&mut DesiredMembers, &ConfigurationReport) -> std::result::Result<(), InvalidEdit> + Send,
) -> Result<()> {
    let mut cluster = AnyCluster::Supervised(Cluster::open(dir).await?);
    let mut now = cluster.members().await?;
    while !now.is_settled() {
        sleep(POLL).await;
        now = cluster.members().await?;
    }
    let mut desired = DesiredMembers::from(&now);
    edit(&mut desired, &now)?;
    cluster.change_members(&now, &desired, None, &mut |_| {}).await
}
