//! A cluster of processes for a benchmark.

use std::path::Path;
use std::time::Duration;

use consensusctl_client::{Client, Options};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{
    Condition, Connector, KillSignal, NodeState, SupervisedCluster, Target, TemporaryCluster,
};
use tokio::sync::watch;

/// How long anything may take.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(5);

pub(crate) type Failure = Box<dyn std::error::Error>;

/// A cluster with its data in the directory for temporary files.
pub(crate) struct Lab {
    pub(crate) cluster: SupervisedCluster,
    _files: TemporaryCluster,
}

impl Lab {
    pub(crate) async fn start(config: ClusterConfig, nodes: u64) -> Result<Self, Failure> {
        let config = ClusterConfig { quota_bytes: Some(1 << 40), ..config };
        let files = TemporaryCluster::new("bench-", config, nodes)?;
        let boot = files.boot(Path::new(env!("CARGO_BIN_EXE_consensusctl")), false);
        let cluster = files.up(&boot, watch::channel(false).1).await?;
        Ok(Self { cluster, _files: files })
    }

    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        let options = Options { timeout: TIMEOUT, ..Options::default() };
        Ok(Connector::to_local(self.cluster.dir())?.connect(options).await?)
    }

    pub(crate) async fn kill(&mut self, target: Target) -> Result<(), Failure> {
        let ids = self.cluster.resolve(&[target]).await?;
        self.cluster.kill(ids, KillSignal::Kill).await?;
        Ok(())
    }

    pub(crate) async fn restart(&mut self) -> Result<(), Failure> {
        let down =
            self.cluster.info().await?.nodes.into_iter().filter(|node| node.state != NodeState::Running);
        self.cluster.restart(down.map(|node| node.id).collect(), false, |_| {}).await?;
        self.cluster.wait(&[Condition::Ready], TIMEOUT).await?;
        Ok(())
    }
}
