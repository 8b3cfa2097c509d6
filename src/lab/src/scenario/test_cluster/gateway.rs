//! Gateways to the test cluster.

use consensusctl_client::Options;
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Error, gateway_connector, serve_gateway};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::TestCluster;
use crate::scenario::Failure;
use crate::scenario::load::RecordingClient;

/// A gateway to the cluster that runs in this process until this value is dropped.
pub(crate) struct TestGateway {
    address: String,
    _serving: JoinSet<()>,
}

impl TestCluster {
    /// Starts a gateway that has a key of its own.
    pub(crate) async fn start_gateway(&self) -> Result<TestGateway, Failure> {
        self.progress("starting a gateway");
        self.serve_gateway().await.map_err(|error| Failure::new("a gateway can start", error.to_string()))
    }

    async fn serve_gateway(&self) -> cluster::Result<TestGateway> {
        let dir = self.cluster.dir();
        let (connector, claim) = gateway_connector(
            &ClusterConfig::load(&dir.config())?,
            Some(dir),
            self.cluster.access().clone(),
        )?;
        let listener = TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.map_err(|error| Error::io("cannot listen", &error))?;
        let address = listener.local_addr().map_err(|error| Error::io("cannot listen", &error))?.to_string();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let _claim = claim;
            let served =
                serve_gateway(&connector, Options::default(), None, false, listener, std::future::pending())
                    .await;
            if let Err(error) = served {
                tracing::error!(%error, "the gateway stopped");
            }
        });
        Ok(TestGateway { address, _serving: serving })
    }

    /// Runs several callers of a gateway at the same time, each of which writes the same key `times` times. Returns how
    /// often the key was written in the end.
    pub(crate) async fn write_through(
        &mut self,
        gateway: &TestGateway,
        callers: u64,
        (key, times): (&'static str, u64),
    ) -> Result<i64, Failure> {
        self.progress(&format!("{callers} callers write {key} {times} times each through a gateway"));
        let failed = |why: String| Failure::new(format!("callers of the gateway can write {key}"), why);
        let mut writing = JoinSet::new();
        for _ in 0..callers {
            self.next_caller += 1;
            let caller =
                RecordingClient::for_gateway(self.next_caller, &gateway.address, &self.journal).await;
            let caller = caller.map_err(|error| failed(error.to_string()))?;
            writing.spawn(super::write_times(caller, key, times));
        }
        let mut version = 0;
        while let Some(written) = writing.join_next().await {
            let written = written.map_err(|error| failed(error.to_string()))?;
            version = version.max(written.map_err(|error| failed(error.to_string()))?);
        }
        Ok(version)
    }
}
