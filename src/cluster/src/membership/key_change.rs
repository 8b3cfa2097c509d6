//! New signing keys on a running cluster: for a client, for the operator, or for a member that has lost its data.
//!
//! Keys are part of the replicated configuration, so an old key is revoked at the same point on all replicas. The new
//! private key is written first, under another name, and replaces the old key last. So no key that the cluster knows is
//! ever lost, and an interrupted command can be given again.

use std::path::PathBuf;

use consensusctl_core::text::joined;
use consensusctl_core::{Index, NodeId};
use consensusctl_telemetry::ConfigurationReport;

use crate::config::ClusterConfig;
use crate::os::files::remove_if_there;
use crate::pki::keys;
use crate::{Cluster, Error, Result};

impl Cluster {
    /// Adds a client, and returns the file of its key.
    pub async fn add_key(&mut self, id: NodeId) -> Result<PathBuf> {
        let (config, dir) = self.signing_config()?;
        let taken = Error::usage(format!("{} already has a key", keys::owner(id)));
        if has_key(&config, id) {
            return Err(taken.hint(format!("{}; choose another id, or use `keys replace`", clients(&config))));
        }
        let was_interrupted = keys::successor_of(&keys::file_of(&config, &dir, id)).exists();
        if !was_interrupted
            && matches!(
                ConfigurationReport::from(&self.await_proven(Index::ZERO).await?.configuration).keys.get(&id),
                Some(Some(_))
            )
        {
            return Err(
                taken.hint("the configuration file does not list it: use the newest copy of the file")
            );
        }
        self.issue_key(id).await
    }

    /// Replaces the signing key of a client or of the operator. Returns the path of the new key file.
    pub async fn replace_key(&mut self, id: NodeId) -> Result<PathBuf> {
        let (config, _) = self.signing_config()?;
        if !has_key(&config, id) {
            return Err(Error::usage(format!("there is no client {id}"))
                .hint(format!("{}; to add one, use `keys add`", clients(&config))));
        }
        self.issue_key(id).await
    }

    /// Issues a new signing key to a member, a client or the operator. Returns the path of the key file.
    pub(crate) async fn issue_key(&mut self, id: NodeId) -> Result<PathBuf> {
        let (mut config, dir) = self.signing_config()?;
        let file = keys::file_of(&config, &dir, id);
        let next = keys::successor_of(&file);
        let key = keys::create_key(&next, id)?;
        self.order_key(id, Some(key)).await?;
        if let Some(position) = config.members.iter().position(|member| member.id == id) {
            config.keep_bootstrap_members();
            config.members[position].public_key = Some(key);
        } else {
            config.set_key(id, Some((key, file.clone())));
        }
        self.update(&config)?;
        keys::secret_of(&config, id, &file).map(|_| file)
    }

    /// Revokes the key of a client.
    pub async fn revoke_key(&mut self, id: NodeId) -> Result<()> {
        let (mut config, dir) = self.signing_config()?;
        if config.clients.iter().all(|client| client.id != id) {
            return Err(Error::usage("only the key of a client can be revoked").hint(clients(&config)));
        }
        if id == NodeId::FIRST_CLIENT || config.clients.len() == 1 {
            return Err(Error::usage(format!("the commands of consensusctl need the key of client {id}"))
                .hint("use `keys replace` instead"));
        }
        self.order_key(id, None).await?;
        config.set_key(id, None);
        self.update(&config)?;
        remove_if_there(&keys::file_of(&config, &dir, id))
    }

    fn signing_config(&self) -> Result<(ClusterConfig, PathBuf)> {
        let config = self.config()?;
        let dir = self.config_dir()?;
        if config.entry().signs {
            return Ok((config, dir));
        }
        Err(Error::usage(format!("{} does not use signing keys", config.protocol))
            .hint("to replace the certificates, see: consensusctl keys rotate --help"))
    }
}

/// Whether `id` is that of the operator or of a client.
fn has_key(config: &ClusterConfig, id: NodeId) -> bool {
    id == NodeId::OPERATOR || config.clients.iter().any(|client| client.id == id)
}

/// Returns an error hint that lists the ids of the clients in `config`.
fn clients(config: &ClusterConfig) -> String {
    format!("the clients are {}", joined(config.clients.iter().map(|client| client.id)))
}
