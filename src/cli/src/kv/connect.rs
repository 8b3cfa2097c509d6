//! Which cluster `kv` talks to, and as which client.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use consensusctl_cluster::config::{ClusterConfig, key_file};
use consensusctl_cluster::{Access, Connector, keys};
use consensusctl_core::NodeId;
use consensusctl_server::registry;
use tokio::task::JoinSet;

use crate::shell::password::log_in_as;
use crate::shell::select::Selection;
use crate::{CliContext, CliError, CliResult};

/// The timeout for the ping that asks a node which protocol it runs.
///
/// The answer only decides whether the user is warned about trusting a single node of a BFT cluster.
const PROTOCOL_TIMEOUT: Duration = Duration::from_millis(300);

/// Printed when a BFT cluster is used without a key.
const ANY_NODE_IS_TRUSTED: &str = "note: this is a BFT cluster, but --endpoints trusts any node that answers; use \
                                   --config and --key to accept only answers that enough nodes agree on";

/// The options that say who a client is.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ConnectArgs {
    /// The client's private key, if the protocol signs messages, as PBFT does [default: the key of the cluster on this
    /// machine, or the `key_file` of a client in the configuration]
    #[arg(id = "kv_key", long = "key", global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Log in as this user. If the password is omitted, it is read from `$CONSENSUSCTL_PASSWORD` or prompted for
    #[arg(long, global = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
}

impl ConnectArgs {
    /// Returns a connector for the cluster and the user that the arguments select.
    ///
    /// Prints a note if the cluster is a BFT cluster, but the connector will trust the answer of a single replica.
    pub(crate) async fn connector(&self, context: &mut CliContext<'_>) -> CliResult<Connector> {
        let user = self.user.as_deref().map(log_in_as).transpose()?;
        Ok(self.cluster(context).await?.as_user(user))
    }

    async fn cluster(&self, context: &mut CliContext<'_>) -> CliResult<Connector> {
        let (config, file, access) = match context.selection()? {
            Selection::Endpoints(endpoints) => {
                return to_endpoints(context, endpoints, self.key.as_deref()).await;
            }
            Selection::File(file) => {
                let config = ClusterConfig::load(&file)?;
                let access = context.select.access_to(&config, &file)?;
                (config, file, access)
            }
            Selection::Local(_) => {
                let cluster = context.supervised().await?;
                let access = match context.select.given_access()? {
                    Some(given) => given.with_revocations_of(
                        &ClusterConfig::load(&cluster.dir().config())?,
                        cluster.dir().path(),
                    )?,
                    None => cluster.access().clone(),
                };
                if self.key.is_none() {
                    return Ok(Connector::to_local(cluster.dir())?.with_access(access));
                }
                (ClusterConfig::load(&cluster.dir().config())?, cluster.dir().config(), access)
            }
        };
        let connector = match &self.key {
            Some(key) => with_key(&config, key, access)?,
            None => with_named_key(&config, access)?,
        };
        Ok(connector.following(&file))
    }
}

/// Creates a connector that trusts the answer of any single node in `endpoints`.
///
/// If the cluster is Byzantine fault tolerant, prints a note about this trust. Fails if `key` is given, because a
/// client key is of no use without the cluster's public keys.
pub(crate) async fn to_endpoints(
    context: &mut CliContext<'_>,
    endpoints: Vec<String>,
    key: Option<&Path>,
) -> CliResult<Connector> {
    if key.is_some() {
        return Err(CliError::usage("--key needs the public keys of the cluster")
            .hint("name its configuration with --config FILE instead of --endpoints"));
    }
    let access = context.select.access()?;
    if is_bft(&endpoints, &access).await {
        context.out.note(ANY_NODE_IS_TRUSTED);
    }
    Ok(Connector::to_any_node(endpoints, access))
}

/// A connector for the client whose private key is in `file`.
pub(crate) fn with_key(config: &ClusterConfig, file: &Path, access: Access) -> CliResult<Connector> {
    let protocol = config.protocol;
    if !config.entry().signs {
        return Err(CliError::usage(format!("{protocol} does not use keys: remove --key")));
    }
    let secret = key_file::read(file).map_err(consensusctl_cluster::Error::from)?;
    let keys = config.public_keys();
    let owner = keys.iter().find(|(_, key)| **key == secret.public()).map(|(id, _)| *id);
    match owner {
        Some(id) if id >= NodeId::FIRST_CLIENT => Ok(Connector::open(config, id, file, access)?),
        owner => {
            let message = match owner {
                Some(id) => format!("holds the private key of {}, not of a client", keys::owner(id)),
                None => "holds a private key whose public key is not in the configuration".to_owned(),
            };
            Err(CliError::usage(format!("{} {message}", file.display()))
                .hint("replicas accept requests only from clients that have a [[client]] section in the configuration"))
        }
    }
}

/// Creates a connector that signs as the first client that has a `key_file` in `config`.
///
/// No key is needed if the protocol does not sign requests.
fn with_named_key(config: &ClusterConfig, access: Access) -> CliResult<Connector> {
    if !config.entry().signs {
        // The key file is never read.
        return Ok(Connector::open(config, NodeId::FIRST_CLIENT, Path::new(""), access)?);
    }
    let named = config.clients.iter().find_map(|client| Some((client.id, client.key_file.as_ref()?)));
    let (id, file) = named.ok_or_else(|| {
        CliError::usage(format!(
            "{} clients sign their requests, but there is no private key",
            config.protocol
        ))
        .hint(format!(
            "name its file with --key FILE or `key_file` in a [[client]] section{}",
            config.how_to_make_keys()
        ))
    })?;
    Ok(Connector::open(config, id, file, access)?)
}

/// Whether this is a BFT cluster, judging by the protocol of the first node that answers. False if none answers in
/// time.
async fn is_bft(endpoints: &[String], access: &Access) -> bool {
    let mut asked = JoinSet::new();
    for endpoint in endpoints {
        // An invalid address is reported when it is used.
        if let Ok(client) = access.control_client(endpoint) {
            asked.spawn(async move { client.with_timeout(PROTOCOL_TIMEOUT).ping().await });
        }
    }
    while let Some(answer) = asked.join_next().await {
        if let Ok(Ok(ping)) = answer {
            return registry::find(&ping.protocol).is_some_and(|entry| entry.connect.is_some());
        }
    }
    false
}
