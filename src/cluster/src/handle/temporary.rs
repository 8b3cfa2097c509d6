//! [`TemporaryCluster`]: a cluster for tests and benchmarks that does not touch the user's clusters.

use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::config::ClusterConfig;
use crate::handle::up::up;
use crate::{
    Boot, ClusterDir, Error, FreePorts, LaunchOptions, Lock, Result, StateDir, SupervisedCluster, UpOutcome,
    free_ports,
};

/// A temporary directory and free ports for a cluster. Dropping it removes the directory.
#[derive(Debug)]
pub struct TemporaryCluster {
    temp: TempDir,
    dir: ClusterDir,
    config: PathBuf,
    _ports: FreePorts,
}

impl TemporaryCluster {
    /// Prepares a cluster with this configuration and number of nodes, on free local ports. The name of its directory
    /// starts with `prefix`.
    pub fn new(prefix: &str, mut config: ClusterConfig, nodes: u64) -> Result<Self> {
        let temp = tempfile::Builder::new().prefix(prefix).tempdir();
        let temp = temp.map_err(|error| Error::io("cannot create a temporary directory", &error))?;
        let ports = free_ports(nodes as u16)?;
        config.set_local_members(ports.first(), nodes as usize);
        let path = temp.path().join("cluster.toml");
        std::fs::write(&path, config.to_toml())
            .map_err(|error| Error::io(format!("cannot write {}", path.display()), &error))?;
        let dir = StateDir::new(Some(temp.path().to_owned()))?.cluster(&config.name)?;
        Ok(Self { temp, dir, config: path, _ports: ports })
    }

    /// The default parameters of the cluster's supervisor.
    pub fn boot(&self, program: &Path, in_process: bool) -> Boot {
        let options = LaunchOptions { config: Some(self.config.clone()), ..LaunchOptions::default() };
        Boot { in_process, ..Boot::new(self.dir.clone(), options, program.to_owned()) }
    }

    /// Brings the cluster up. If `interrupted` becomes true first, everything that was started is stopped again.
    pub async fn up(&self, boot: &Boot, mut interrupted: watch::Receiver<bool>) -> Result<SupervisedCluster> {
        match up(boot, wait_for_interrupt(&mut interrupted), |_| {}).await? {
            UpOutcome::Started(cluster) | UpOutcome::AlreadyRunning(cluster) => Ok(cluster),
        }
    }

    /// Takes the cluster down, if it is running.
    pub async fn down(&self) -> Result<()> {
        self.dir.down().await.map(drop)
    }

    /// The temporary directory.
    pub fn path(&self) -> &Path {
        self.temp.path()
    }

    /// Keeps the temporary directory and returns its path.
    pub fn keep(mut self) -> PathBuf {
        self.temp.disable_cleanup(true);
        self.temp.path().to_owned()
    }
}

impl Drop for TemporaryCluster {
    /// Sends SIGTERM to the cluster's supervisor if it is still running.
    ///
    /// This matters only after a panic, because the cluster is otherwise shut down before it is dropped.
    fn drop(&mut self) {
        if let Ok(Some(supervisor)) = Lock::holder(&self.dir.lock()) {
            let _ = supervisor.signal(Signal::SIGTERM);
        }
    }
}

/// Completes when `interrupted` turns true.
pub async fn wait_for_interrupt(interrupted: &mut watch::Receiver<bool>) {
    // If the sender is gone, no interrupt can come any more.
    if interrupted.wait_for(|interrupted| *interrupted).await.is_err() {
        std::future::pending::<()>().await;
    }
}
