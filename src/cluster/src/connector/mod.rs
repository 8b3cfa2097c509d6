//! [`Connector`]: connects clients to a cluster, whatever its protocol.

mod checkpoint_file;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::{
    Client, DEFAULT_RETRY_INTERVAL, Error as ClientError, Options, QuorumConfig, User,
};
use consensusctl_core::{Keys, NodeId, SecretKey, TrustedCluster};
use consensusctl_server::ApiSettings;
use consensusctl_server::registry::{Connect, Entry};

use self::checkpoint_file::CheckpointFiles;
use crate::config::ClusterConfig;
use crate::observe::evidence_file::trusted_cluster;
use crate::pki::keys;
use crate::{Access, ClusterDir, Result};

/// The option in a protocol's section that sets after how many milliseconds clients retry a request.
const RETRY_OPTION: &str = "client_retry_ms";

/// The addresses of a cluster, and the identity of its clients.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    addresses: Vec<String>,
    /// The cluster's id, if its configuration is known.
    cluster_id: Option<u64>,
    /// Under BFT: how to create a quorum client.
    quorum: Option<(Connect, QuorumConfig)>,
    /// The protocol's registry entry, and the trusted cluster information for verifying signatures. Set only under BFT.
    pub(crate) trusted: Option<(&'static Entry, TrustedCluster)>,
    /// The files that hold the client's trusted checkpoint. Only used with BFT protocols.
    checkpoints: Option<CheckpointFiles>,
    /// The cluster's directory, if it runs on this machine.
    local: Option<ClusterDir>,
    access: Access,
    pub(crate) api: ApiSettings,
    /// The user to log in as.
    user: Option<User>,
}

impl Connector {
    /// A connector to any of these nodes. Its clients trust the answer of a single node.
    pub fn to_any_node(addresses: Vec<String>, access: Access) -> Self {
        Self { addresses, access, ..Self::default() }
    }

    /// Creates a connector to the local cluster in `dir`.
    ///
    /// If the protocol requires signed requests, the connector signs with the key of `NodeId::FIRST_CLIENT`.
    pub fn to_local(dir: &ClusterDir) -> Result<Self> {
        let config = ClusterConfig::load(&dir.config())?;
        let file = keys::file_of(&config, dir.path(), NodeId::FIRST_CLIENT);
        let access = Access::of(&config, dir.path())?;
        Ok(Self {
            local: Some(dir.clone()),
            ..Self::open(&config, NodeId::FIRST_CLIENT, &file, access)?.following(&dir.config())
        })
    }

    /// A connector to the cluster of `config` for the client `id`, whose private key is in `file`. If the protocol does
    /// not sign, `id` and `file` are ignored.
    pub fn open(config: &ClusterConfig, id: NodeId, file: &Path, access: Access) -> Result<Self> {
        let addresses = config.members.iter().map(|member| member.client_address().to_owned()).collect();
        let entry = config.entry();
        let any_node = Self {
            cluster_id: Some(config.cluster_id),
            api: config.api,
            ..Self::to_any_node(addresses, access)
        };
        let Some(connect) = entry.connect else { return Ok(any_node) };
        let members = config.members.iter().map(|member| (member.id, member.address.clone()));
        let quorum = QuorumConfig {
            cluster_id: config.cluster_id,
            members: members.collect(),
            bootstrap: config.bootstrap(),
            id,
            keys: keys::ring(config, id, file)?,
            checkpoints: None,
            votes: entry.max_faults(config.members.len() as u64) as usize + 1,
            retry: retry_of(config),
            max_command_bytes: config.api.max_request_bytes,
            limits: config.api.limits(),
        };
        Ok(Self {
            quorum: Some((connect, quorum)),
            trusted: Some((entry, trusted_cluster(config))),
            checkpoints: Some(CheckpointFiles::new(config, file)),
            ..any_node
        })
    }

    /// Names the configuration file. Clients reload it to get newer checkpoints.
    #[must_use]
    pub fn following(mut self, config: &Path) -> Self {
        if let Some(files) = &mut self.checkpoints {
            files.config = Some(config.to_owned());
        }
        self
    }

    /// Replaces the TLS settings that this connector uses with `access`.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Logs in as this user, if there is one.
    #[must_use]
    pub fn as_user(self, user: Option<User>) -> Self {
        Self { user, ..self }
    }

    /// Sets the function that creates quorum clients. Has no effect if the protocol does not use a quorum client.
    #[must_use]
    pub fn with(mut self, kind: Connect) -> Self {
        if let Some((connect, _)) = &mut self.quorum {
            *connect = kind;
        }
        self
    }

    /// Claims to be the client `id` but signs with this key, which may belong to another client. Has no effect if
    /// clients do not sign.
    #[must_use]
    pub fn impersonating(mut self, id: NodeId, secret: SecretKey) -> Self {
        if let Some((_, QuorumConfig { id: name, keys, .. })) = &mut self.quorum {
            let public = keys.ids().filter_map(|id| Some((id, *keys.public(id)?))).collect();
            *name = id;
            *keys = Keys::new(secret, public);
        }
        self
    }

    /// The addresses of the nodes.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// How the connector connects to the nodes.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The cluster's directory, if it runs on this machine.
    pub fn local(&self) -> Option<&ClusterDir> {
        self.local.as_ref()
    }

    /// Whether clients accept only answers on which enough replicas agree.
    pub fn counts_votes(&self) -> bool {
        self.quorum.is_some()
    }

    /// The id of the client, if clients have ids.
    pub fn client(&self) -> Option<NodeId> {
        self.quorum.as_ref().map(|(_, quorum)| quorum.id)
    }

    /// How many nodes must agree on an answer.
    pub fn votes(&self) -> usize {
        self.quorum.as_ref().map_or(1, |(_, quorum)| quorum.votes)
    }

    /// The id of the cluster, if its configuration is known.
    pub fn cluster_id(&self) -> Option<u64> {
        self.cluster_id
    }

    /// Creates a new client. Must be called within a tokio runtime.
    pub async fn connect(&self, options: Options) -> std::result::Result<Client, ClientError> {
        let cluster_id = self.cluster_id();
        let options =
            Options { cluster_id, tls: self.access.store.clone(), user: self.user.clone(), ..options };
        match &self.quorum {
            Some((connect, quorum)) => {
                let mut quorum = quorum.clone();
                if let Some(files) = &self.checkpoints {
                    quorum.keys = quorum.keys.trusting(files.newest());
                    quorum.checkpoints = Some(Arc::new(files.clone()));
                }
                connect(&quorum, options)?.log_in(self.user.clone()).await
            }
            None => Client::connect(&self.addresses, options).await,
        }
    }
}

/// Returns the client retry interval from the protocol options in `config`, or the default if none is set.
fn retry_of(config: &ClusterConfig) -> Duration {
    let ms = config.options.get(RETRY_OPTION).and_then(toml::Value::as_integer);
    ms.and_then(|ms| u64::try_from(ms).ok()).map_or(DEFAULT_RETRY_INTERVAL, Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use consensusctl_protocols::raft;

    use super::*;
    use crate::StateDir;

    fn dir(state: &Path) -> ClusterDir {
        let dir = StateDir::new(Some(state.to_owned())).unwrap().cluster("here").unwrap();
        dir.create().unwrap();
        dir
    }

    #[test]
    fn clients_that_trust_single_nodes_need_no_key() {
        let temp = tempfile::tempdir().unwrap();
        let dir = dir(temp.path());
        let config = ClusterConfig::defaults(raft());
        std::fs::write(dir.config(), config.to_toml()).unwrap();
        let connector = Connector::to_local(&dir).unwrap();
        assert!(!connector.counts_votes());
        assert_eq!(connector.addresses()[4], "127.0.0.1:5005");
    }

    #[test]
    fn the_retry_interval_of_clients_is_an_option_of_the_protocol() {
        let mut config = ClusterConfig::defaults(raft());
        assert_eq!(retry_of(&config), DEFAULT_RETRY_INTERVAL);
        config.options.insert(RETRY_OPTION.to_owned(), toml::Value::Integer(70));
        assert_eq!(retry_of(&config), Duration::from_millis(70));
    }
}
