//! The connections to the endpoints, and which of them a call uses.

use anyhow::{Context, Result};
use etcd_client::{Certificate, Client, ConnectOptions, TlsOptions};

use crate::keys::SCRATCH;
use crate::options::Options;

/// A connection to each endpoint, which all callers share.
pub(crate) struct Connections(Vec<Client>);

impl Connections {
    /// Connects and logs in, so that no measured call has to.
    pub(crate) async fn open(options: &Options) -> Result<Self> {
        let connect_options = connect_options(options)?;
        let mut clients = Vec::new();
        for endpoint in &options.endpoints {
            let client = Client::connect([endpoint], Some(connect_options.clone())).await;
            clients.push(client.with_context(|| format!("cannot connect to {endpoint}"))?);
        }
        let connections = Self(clients);
        connections.catch_up().await?;
        Ok(connections)
    }

    /// The connection to the endpoint whose turn it is.
    pub(crate) fn get(&self, turn: usize) -> &Client {
        &self.0[turn % self.0.len()]
    }

    /// Waits until every endpoint has applied all earlier writes, by making a linearizable read at each.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        for client in &self.0 {
            client.kv_client().get(SCRATCH.prefix(), None).await.context("cannot read from an endpoint")?;
        }
        Ok(())
    }
}

fn connect_options(options: &Options) -> Result<ConnectOptions> {
    let mut connect_options = ConnectOptions::new();
    if let Some(path) = &options.cacert {
        let pem = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        connect_options =
            connect_options.with_tls(TlsOptions::new().ca_certificate(Certificate::from_pem(pem)));
    }
    if let Some(user) = &options.user {
        connect_options = connect_options.with_user(user, &options.password);
    }
    Ok(connect_options)
}
