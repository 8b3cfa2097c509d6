//! The membership changes that scripts make.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use consensusctl_cluster::{
    Cluster, ClusterDir, KillSignal, MemberEdit, NewMember, Result, SupervisedCluster,
};
use consensusctl_core::NodeId;
use tokio::time::{sleep, timeout};

use super::{OwnCluster, POLL_INTERVAL, STEP_TIMEOUT, StepResult, step_failed};

impl OwnCluster {
    /// Replaces a node by a new one, and kills `victim` as soon as the change has begun. Restarts `victim` afterwards.
    pub(super) async fn replace_while_killing(&mut self, old: NodeId, victim: NodeId) -> StepResult {
        let known = self.wait_until("a leader reports the members", |status| status.configuration.is_some());
        let index = known.await?.configuration.map_or(0, |members| members.index);
        let dir = self.cluster.dir().clone();
        let killed = async {
            let begun = self.wait_until("the change has begun", |status| {
                let members = status.configuration.as_ref();
                members.is_some_and(|members| !members.is_settled() || members.index > index)
            });
            // It may be complete before anybody has looked.
            let _ = timeout(STEP_TIMEOUT / 10, begun).await;
            self.cluster.kill([victim].into(), KillSignal::Kill).await
        };
        let (replaced, killed) = tokio::join!(timeout(STEP_TIMEOUT, replace(&dir, old)), killed);
        killed.and(replaced.map_err(|_| step_failed("it takes too long"))?).map_err(step_failed)?;
        if victim != old {
            self.cluster.restart([victim].into(), false, |_| {}).await.map_err(step_failed)?;
        }
        Ok(())
    }

    /// Kills a node, deletes all of its data, and brings it back.
    pub(super) async fn lose_data(&self, id: NodeId) -> StepResult {
        self.cluster.kill([id].into(), KillSignal::Kill).await.map_err(step_failed)?;
        fs::remove_dir_all(self.cluster.dir().node_dir(id)).map_err(step_failed)?;
        let cluster = SupervisedCluster::open(self.cluster.dir().clone()).await.map_err(step_failed)?;
        Cluster::from(cluster).recover_member(id, &mut |_| {}).await.map(drop).map_err(step_failed)
    }
}

/// Copies the data of a node that is down.
pub(super) fn copy_data(dir: &ClusterDir, id: NodeId) -> io::Result<()> {
    copy_dir(&dir.node_dir(id), &copy_of(dir, id))
}

/// Replaces the data directory of node `id` with the copy that was saved earlier. The node must be down.
pub(super) fn restore_data(dir: &ClusterDir, id: NodeId) -> io::Result<()> {
    fs::remove_dir_all(dir.node_dir(id))?;
    fs::rename(copy_of(dir, id), dir.node_dir(id))
}

fn copy_of(dir: &ClusterDir, id: NodeId) -> PathBuf {
    dir.path().join(format!("copy-{id}"))
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?.path();
        let to = to.to_owned();
        let to = to.join(entry.file_name().unwrap_or_default());
        if entry.is_dir() { copy_dir(&entry, &to)? } else { fs::copy(&entry, &to).map(drop)? }
    }
    Ok(())
}

/// Adds or removes nodes until the cluster has `nodes` voters.
pub(super) async fn scale(dir: &ClusterDir, nodes: u64) -> Result<()> {
    change(dir, MemberEdit::Scale { voters: nodes as usize }).await
}

/// Replaces a node by a new one.
pub(super) async fn replace(dir: &ClusterDir, old: NodeId) -> Result<()> {
    change(dir, MemberEdit::Replace { old, new: NewMember::default() }).await
}

/// Makes a membership change, and waits until it is complete.
async fn change(dir: &ClusterDir, edit: MemberEdit) -> Result<()> {
    let mut cluster = Cluster::from(SupervisedCluster::open(dir.clone()).await?);
    let mut now = cluster.members().await?;
    while !now.is_settled() {
        sleep(POLL_INTERVAL).await;
        now = cluster.members().await?;
    }
    let desired = edit.desired_members(&now, &BTreeSet::new())?;
    cluster.change_members(&now, &desired, None, &mut |_| {}).await
}
