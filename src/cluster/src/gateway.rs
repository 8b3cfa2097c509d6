//! A gateway: serves the etcd API next to an application, and is itself a client of the cluster.
//!
//! If clients sign, each gateway needs a client id of its own. [`gateway_connector`] finds one that no other gateway on
//! this machine uses.

use std::path::PathBuf;

use consensusctl_client::{Error as ClientError, Options};
use consensusctl_core::NodeId;
use consensusctl_server as api;
use consensusctl_server::GatewayConfig;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::config::ClusterConfig;
use crate::pki::gateway::{GatewayTls, follow_trust};
use crate::pki::keys::{self, KeyClaim};
use crate::{Access, ClusterDir, Connector, Error, Result};

/// Creates a gateway's connector to the cluster of `config`, with a client key that no other process on this machine is
/// using.
///
/// Takes the first unused private key that is in `dir` or is named in `config`. The key stays reserved until the
/// returned `KeyClaim` is dropped. The claim is `None` if the protocol does not use signatures.
pub fn gateway_connector(
    config: &ClusterConfig,
    dir: Option<&ClusterDir>,
    access: Access,
) -> Result<(Connector, Option<KeyClaim>)> {
    if !config.entry().signs {
        // No key is read, so its path does not matter.
        return Ok((Connector::open(config, NodeId::FIRST_CLIENT, &PathBuf::new(), access)?, None));
    }
    let mut in_use = Vec::new();
    for (id, file) in candidates(config, dir) {
        match keys::claim(&file)? {
            Some(claim) => return Ok((Connector::open(config, id, &file, access)?, Some(claim))),
            None => in_use.push(keys::owner(id)),
        }
    }
    if in_use.is_empty() {
        return Err(Error::usage(format!(
            "a gateway needs the key of a client, but the only one is that of {}, which `kv` uses",
            keys::owner(NodeId::FIRST_CLIENT)
        ))
        .hint(
            "name a key file with --key FILE, or with `key_file` in a [[client]] section; docs/how-to/gateway.md shows \
             how to add a client",
        ));
    }
    Err(Error::failed(format!(
        "all client keys are in use by other gateways on this machine: {}",
        in_use.join(", ")
    ))
    .hint("stop one of them, or name the key of another client with --key FILE"))
}

/// Returns the client ids that a gateway may use, each with the path of its private key file.
///
/// Clients without a key file on this host are left out. So is `NodeId::FIRST_CLIENT`, which is reserved for the `kv`
/// subcommands.
fn candidates(config: &ClusterConfig, dir: Option<&ClusterDir>) -> Vec<(NodeId, PathBuf)> {
    let others = config.clients.iter().filter(|client| client.id != NodeId::FIRST_CLIENT);
    let named = others.filter_map(|client| {
        let file = match (&client.key_file, dir) {
            (Some(file), _) => file.clone(),
            (None, Some(dir)) => dir.key(client.id),
            (None, None) => return None,
        };
        Some((client.id, file))
    });
    named.filter(|(_, file)| file.exists()).collect()
}

/// Runs a gateway that serves the etcd API on `listener`, and forwards the calls to the cluster of `connector`.
///
/// The cluster need not be running yet. When `shutdown` completes, the gateway lets the calls in progress finish and
/// returns.
///
/// Callers can use TLS if `tls` is given. If `shares_user` is true, a caller whose certificate has one of the
/// configured subjects acts as the user of `connector`.
pub async fn serve_gateway(
    connector: &Connector,
    options: Options,
    tls: Option<GatewayTls>,
    shares_user: bool,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<()> {
    crate::os::memory::stop_using_huge_pages();
    let grace = options.timeout;
    let unusable = |error: ClientError| Error::usage(error.to_string());
    let options = Options { result_memory_bytes: Some(api::call_memory()), ..options };
    let watcher = connector.connect(options).await.map_err(unusable)?;
    // Callers who do not log in must not get the rights of the gateway's own user or certificate.
    let client = watcher.acting_for(None);
    let port = tls.as_ref().map(|tls| tls.port.clone());
    let _following = JoinSet::from_iter([follow_trust(tls, client.clone(), connector.access().clone())]);
    let config = GatewayConfig {
        certified: shares_user.then(|| watcher.clone().into()),
        client,
        watcher,
        settings: connector.api,
        cluster_id: connector.cluster_id().unwrap_or(0),
        id: connector.client().unwrap_or(NodeId::ZERO),
    };
    api::serve_gateway(config, port, listener, shutdown, grace).await;
    Ok(())
}
