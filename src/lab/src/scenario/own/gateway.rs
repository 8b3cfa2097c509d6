//! Gateways to the test cluster.

use consensusctl_client::Options;
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Error, gateway_connector, serve_gateway};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::routines::write_once;
use super::{Failure, OwnCluster, StepResult};
use crate::scenario::load::{PATIENT, ScenarioClients};

/// How many callers write through the gateway at the same time.
const CALLERS: usize = 4;

/// How many times each caller writes through the gateway.
const WRITES_PER_CALLER: u64 = 15;

/// A gateway to the cluster that runs in this process until this value is dropped.
pub(super) struct TestGateway {
    address: String,
    _serving: JoinSet<()>,
}

impl OwnCluster {
    /// Writes `key` from several clients through a gateway. Starts the gateway if it is not running yet.
    pub(super) async fn write_through_gateway(
        &mut self,
        key: &str,
        clients: &mut ScenarioClients,
    ) -> StepResult {
        let gateway = match self.routines.gateway.take() {
            Some(gateway) => gateway,
            None => self.serve_gateway().await.map_err(|error| Failure::new("a gateway can start", error))?,
        };
        let address = &self.routines.gateway.insert(gateway).address;
        let mut callers = Vec::new();
        for _ in 0..CALLERS {
            // A single long attempt, since there is no other address to try and the gateway itself retries.
            let id = clients.new_id();
            let options = Options { attempt_timeout: PATIENT.timeout, ..PATIENT };
            callers.push(clients.caller_at(id, None, address, options).await?);
        }
        write_once(&callers, key, WRITES_PER_CALLER).await
    }

    /// Starts a gateway that has a key of its own.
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
}
