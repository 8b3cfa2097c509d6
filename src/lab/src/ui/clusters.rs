//! [`Clusters`]: the clusters that a web UI shows.

use axum::extract::FromRef;
use consensusctl_cluster::{AnyCluster, Cluster, Result, StateDir};

/// All clusters in a state directory, and perhaps one cluster without a supervisor. That cluster hides a local cluster
/// of the same name.
#[derive(Clone, Debug)]
pub(super) struct Clusters {
    pub(super) state: StateDir,
    pub(super) other: Option<AnyCluster>,
}

impl Clusters {
    pub(super) async fn open(&self, name: &str) -> Result<AnyCluster> {
        match &self.other {
            Some(other) if other.name() == name => Ok(other.clone()),
            _ => Ok(AnyCluster::Supervised(Cluster::open(self.state.cluster(name)?).await?)),
        }
    }
}

impl FromRef<Clusters> for StateDir {
    fn from_ref(clusters: &Clusters) -> Self {
        clusters.state.clone()
    }
}
