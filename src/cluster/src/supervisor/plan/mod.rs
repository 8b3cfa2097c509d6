//! Deciding what to start, and cleaning up what an earlier run left behind.

pub(crate) mod ownership;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use consensusctl_core::text::{counted, joined};
use consensusctl_core::{NodeId, SuggestedCommand};
use consensusctl_server::registry::{self, Entry};
use consensusctl_wal::{RealDisk, WalError, clean, final_name, holds_data, in_use, list_data_dir};
use serde::{Deserialize, Serialize};

use crate::config::{ClientConfig, ClusterConfig, ConfigError, Draft, MAX_NODES, MemberConfig};
use crate::os::files::remove_if_there;
use crate::os::ports::check_free;
use crate::pki::keys;
use crate::{Adversaries, AdversaryChoice, ClusterDir, Error, Lock, LockAttempt, ProcessId, Result};

/// How long a process may take to exit after SIGKILL.
const REAP_TIMEOUT: Duration = Duration::from_secs(10);

/// The options for launching a cluster. Missing options are taken from the existing data, or else from the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchOptions {
    /// The name of a protocol in the registry.
    pub protocol: Option<String>,
    /// The number of nodes.
    pub nodes: Option<usize>,
    /// The port of the first node.
    pub port: Option<u16>,
    /// A configuration file.
    pub config: Option<PathBuf>,
    /// The nodes to make Byzantine, as given with `--malicious`. Empty if that option was not used.
    pub malicious: Vec<AdversaryChoice>,
    /// The port on which the supervisor serves its metrics.
    pub metrics_port: Option<u16>,
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self { hint: error.hint.clone(), ..Self::usage(error.to_string()) }
    }
}

impl LaunchOptions {
    fn entry(&self) -> Result<Option<&'static Entry>> {
        self.protocol.as_deref().map(registry::named).transpose().map_err(Error::usage)
    }

    /// The cluster's name if the user chose none: the one in the configuration, or else the protocol's name.
    pub fn default_name(&self) -> Result<String> {
        let entry = self.entry()?;
        Ok(match &self.config {
            Some(path) => Draft::load(path, entry)?.into_new().name,
            None => entry.unwrap_or_else(registry::default_protocol).name.to_owned(),
        })
    }

    /// The configuration to run in `dir`. `existing` is the configuration of the data in it, if any.
    pub fn plan(&self, dir: &ClusterDir, existing: Option<&ClusterConfig>) -> Result<ClusterConfig> {
        let entry = self.entry()?;
        let mut named_id = None;
        let mut config = match (&self.config, existing) {
            (Some(path), _) => {
                let draft = Draft::load(path, entry)?;
                named_id = draft.named_id();
                draft.into_new()
            }
            (None, Some(existing)) if entry.is_none_or(|entry| entry.name == existing.protocol) => {
                existing.clone()
            }
            (None, _) => ClusterConfig::generated(entry.unwrap_or_else(registry::default_protocol)),
        };
        dir.name().clone_into(&mut config.name);
        if self.nodes.is_some() || self.port.is_some() {
            let nodes = self.nodes.unwrap_or(config.members.len());
            let first =
                config.members.first().and_then(|member| member.address.rsplit_once(':')?.1.parse().ok());
            let port = self.port.or(first).unwrap_or(config.entry().default_port);
            if !(1..=MAX_NODES).contains(&nodes) {
                return Err(Error::usage(format!("a cluster can have 1 to {MAX_NODES} nodes, not {nodes}")));
            }
            if port == 0 || usize::from(port) + nodes - 1 > usize::from(u16::MAX) {
                return Err(Error::usage(format!(
                    "cannot use {} starting at {port}: ports range from 1 to 65535",
                    counted(nodes as u64, "port", "ports")
                )));
            }
            config.set_local_members(port, nodes);
        }
        if let Some(existing) = existing {
            config.take_member_keys(&existing.members);
            take_local_client(&mut config, existing);
            take_history(&mut config, existing);
            config.cluster_id = named_id.unwrap_or(existing.cluster_id);
            self.check_same_cluster(dir, existing, &config)?;
        } else {
            config.start_over();
        }
        Ok(config)
    }

    /// Whether a start with these options would change the configuration `existing` of the cluster in `dir`.
    pub fn would_change(&self, dir: &ClusterDir, existing: &ClusterConfig) -> Result<bool> {
        let mut planned = self.plan(dir, Some(existing))?;
        // A start gives the same keys to those that lack one.
        planned.operator_key = planned.operator_key.or(existing.operator_key);
        let is_same_client = |client| existing.clients.contains(client);
        if planned.clients.iter().all(is_same_client) {
            planned.clients.clone_from(&existing.clients);
        }
        Ok(planned.to_toml() != existing.to_toml())
    }

    /// Refuses to replace a cluster with a new one that has the same id: the two could not be told apart.
    pub(crate) fn check_fresh(&self, dir: &ClusterDir) -> Result<()> {
        let Some(file) = &self.config else { return Ok(()) };
        // Unreadable data can be removed without this check.
        let Ok(Some(old)) = existing(dir) else { return Ok(()) };
        if Draft::load(file, self.entry()?)?.named_id() != Some(old.cluster_id) {
            return Ok(());
        }
        let replace = SuggestedCommand::new("cluster new --replace-id").arg(file.display());
        let id = old.cluster_id;
        let file = file.display();
        Err(Error::failed(format!(
            "{file} has the cluster_id {id:#018x} of the data that --fresh would delete"
        ))
        .hint(format!("give the new cluster its own id first: {replace}")))
    }

    fn check_same_cluster(
        &self,
        dir: &ClusterDir,
        data: &ClusterConfig,
        wanted: &ClusterConfig,
    ) -> Result<()> {
        let hint = format!(
            "to keep the data, use the old value or choose another --name; to delete the data: {}",
            self.fresh_command(dir)
        );
        let refused = |what: String| {
            let place = dir.path().display();
            Err(Error::failed(format!("the cluster {} in {place} already exists with {what}", dir.name()))
                .hint(hint.clone()))
        };
        if data.protocol != wanted.protocol {
            return refused(format!("the protocol {}, not {}", data.protocol, wanted.protocol));
        }
        if data.cluster_id != wanted.cluster_id {
            return refused(format!(
                "the cluster_id {:#018x}, not {:#018x}",
                data.cluster_id, wanted.cluster_id
            ));
        }
        let ids =
            |config: &ClusterConfig| config.members.iter().map(|member| member.id).collect::<BTreeSet<_>>();
        let has = ids(data);
        let wants = ids(wanted);
        if has.len() != wants.len() {
            return refused(format!("{}, not {}", counted(has.len() as u64, "node", "nodes"), wants.len()));
        }
        if has != wants {
            return refused(format!("the nodes {}, not {}", joined(&has), joined(&wants)));
        }
        for (has, wants) in data.members.iter().zip(&wanted.members) {
            // The other nodes' logs contain signatures that only the old key can verify.
            if let (Some(has_key), Some(key)) = (has.public_key, wants.public_key)
                && has_key != key
            {
                return refused(format!("the public key {has_key} for node {}, not {key}", has.id));
            }
        }
        Ok(())
    }

    /// The command that deletes the data in `dir` and launches a new cluster with these options.
    pub(crate) fn fresh_command(&self, dir: &ClusterDir) -> SuggestedCommand {
        let Self { protocol, nodes, port, config, malicious, metrics_port } = self;
        dir.command("cluster up --fresh")
            .option_for_each("--protocol", protocol)
            .option_for_each("--nodes", nodes)
            .option_for_each("--port", port)
            .option_for_each("--metrics-port", metrics_port)
            .option_for_each("--config", config.as_ref().map(|path| path.display()))
            .option_for_each("--malicious", malicious)
    }

    /// The adversaries: those in the options, or else those saved in `dir`.
    pub fn adversaries(&self, dir: &ClusterDir, config: &ClusterConfig, fresh: bool) -> Result<Adversaries> {
        if self.malicious.is_empty() {
            return if fresh { Ok(Adversaries::default()) } else { Adversaries::load(dir) };
        }
        Adversaries::choose(&self.malicious, config.entry(), config)
    }
}

/// Copies the entry for this machine's own client from `existing` to `config`, unless `config` already has one.
///
/// This lets the client keep its key when the configuration is replaced.
fn take_local_client(config: &mut ClusterConfig, existing: &ClusterConfig) {
    let local = |client: &&ClientConfig| client.id == NodeId::FIRST_CLIENT;
    if config.clients.iter().any(|client| client.id == NodeId::FIRST_CLIENT) {
        return;
    }
    if let Some(client) = existing.clients.iter().find(local) {
        config.clients.insert(0, client.clone());
    }
}

/// Copies the initial members, the initial keys and the trusted checkpoint from `existing` to `config`.
///
/// These are needed to verify the nodes' existing data after changes of members or keys. If keys have changed, the
/// current keys of the clients and the operator are copied too.
fn take_history(config: &mut ClusterConfig, existing: &ClusterConfig) {
    config.bootstrap_members.clone_from(&existing.bootstrap_members);
    config.first_keys.clone_from(&existing.first_keys);
    config.checkpoint = existing.checkpoint;
    if !existing.first_keys.is_empty() {
        config.clients.clone_from(&existing.clients);
        config.operator_key = existing.operator_key;
    }
}

/// The configuration of the existing data in `dir`, if there is any.
pub(crate) fn existing(dir: &ClusterDir) -> Result<Option<ClusterConfig>> {
    let path = dir.config();
    Ok(path.exists().then(|| ClusterConfig::load(&path)).transpose()?)
}

/// Checks that every member can listen on its address.
pub(crate) fn check_addresses(members: &[MemberConfig]) -> Result<()> {
    members.iter().try_for_each(|member| check_free(member.id, &member.address))
}

/// Kills processes left behind by a killed supervisor, and returns them. The caller holds the cluster's lock, so the
/// processes cannot belong to a running supervisor.
pub async fn reap(dir: &ClusterDir) -> Result<Vec<ProcessId>> {
    let path = dir.children();
    let Some(text) = read_if_there(&path)? else { return Ok(Vec::new()) };
    // A file that cannot be parsed is incomplete. Nodes notice by themselves that their supervisor is gone.
    let children: Vec<ProcessId> = serde_json::from_str(&text).unwrap_or_default();
    let mut reaped = Vec::new();
    for child in children.into_iter().filter(ProcessId::is_alive) {
        if !child.kill(REAP_TIMEOUT).await {
            return Err(Error::failed(format!(
                "the process {}, left by a killed supervisor, does not exit",
                child.pid
            ))
            .hint(format!(
                "it ignores SIGKILL; inspect it with: ps -o pid,stat,wchan,args -p {}",
                child.pid
            )));
        }
        reaped.push(child);
    }
    remove_if_there(&path)?;
    Ok(reaped)
}

fn read_if_there(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::at("cannot read", path, &error)),
    }
}

/// Deletes the files that a supervisor has created for a cluster, including the nodes' data.
///
/// The caller must hold the cluster's lock file, which is kept. The supervisor's socket and log are also kept, because
/// the supervisor itself may be the caller.
///
/// Fails without deleting anything if a node's directory is in use, is a symbolic link, or contains unknown files or
/// another cluster's data.
pub fn wipe(dir: &ClusterDir) -> Result<()> {
    let entries = match fs::read_dir(dir.path()) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(Error::at("cannot list", dir.path(), &error)),
    };
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
    // The configuration goes last, so that a partly wiped directory is still recognized as that of a cluster.
    names.sort_by_key(|name| name == "cluster.toml");
    let paths = names.iter().filter(|name| is_ours(name)).map(|name| dir.path().join(name));
    let (mut nodes, mut files): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_dir());
    // What only has the name of a node's directory is the user's.
    nodes.retain(|node| {
        node.is_symlink() || holds_data(&RealDisk, node) || list_data_dir(&RealDisk, node).is_ok()
    });
    files.retain(|file| {
        file.is_symlink() || !file.file_name().is_some_and(|name| is_node(&name.to_string_lossy()))
    });
    // Check all directories before removing anything.
    dir.refuse_foreign_files()?;
    for node in &nodes {
        list_data_dir(&RealDisk, node)?;
        if in_use(&RealDisk, node)? {
            return Err(WalError::InUse { dir: node.clone() }.into());
        }
    }
    for node in &nodes {
        clean(&RealDisk, node)?;
    }
    for file in &files {
        fs::remove_file(file).map_err(|error| Error::at("cannot remove", file, &error))?;
    }
    keys::wipe(dir)
}

/// Whether any node directory in the cluster directory `dir` contains data.
pub(crate) fn has_data(dir: &ClusterDir) -> Result<bool> {
    let entries = fs::read_dir(dir.path()).map_err(|error| Error::at("cannot list", dir.path(), &error))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut paths = names.filter(|name| is_ours(name)).map(|name| dir.path().join(name));
    Ok(paths.any(|path| path.is_dir() && holds_data(&RealDisk, &path)))
}

fn is_ours(name: &str) -> bool {
    let ends = [".log", ".log.1", ".marker", ".marker.tmp"];
    let stem = ends.iter().find_map(|end| name.strip_suffix(end));
    let fixed = ["cluster.toml", "cluster.change", "children.json", "malicious.json", "served", "restoring"];
    fixed.contains(&final_name(name)) || is_node(stem.unwrap_or(name))
}

/// Whether this is `node-N`, or the name of data that was moved away, such as `node-N-lost` or `node-N-lost-2`.
fn is_node(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
    let Some(id) = name.strip_prefix("node-") else { return false };
    let (id, lost) = id.split_once("-lost").unwrap_or((id, ""));
    is_number(id) && (lost.is_empty() || lost.strip_prefix('-').is_some_and(is_number))
}

/// Removes a cluster that is not running, with its directory. If the user has put other files there, these and the
/// directory stay.
pub async fn remove(dir: &ClusterDir) -> Result<()> {
    let LockAttempt::Locked(lock) = Lock::try_take(&dir.lock())? else {
        return Err(Error::failed(format!("the cluster {} is running", dir.name()))
            .hint(format!("take it down first: {}", dir.command("cluster down"))));
    };
    reap(dir).await?;
    wipe(dir)?;
    remove_if_there(&dir.socket()?)?;
    remove_if_there(&dir.supervisor_log())?;
    drop(lock);
    match fs::remove_dir(dir.path()) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::at("cannot remove", dir.path(), &error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
