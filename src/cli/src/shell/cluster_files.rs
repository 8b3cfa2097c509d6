//! [`ClusterFiles`]: the files of the chosen cluster, for commands that also work while the cluster is down.
//!
//! A cluster of `cluster up` has one directory with the files of all nodes. Any other cluster has a configuration file,
//! and only some of its data directories may be on this machine.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{ClusterDir, Lock};
use consensusctl_core::text::joined;
use consensusctl_core::{NodeId, SuggestedCommand};
use consensusctl_wal::{RealDisk, directory_owner, holds_data};

use super::select::default_data_dir;
use crate::{CliContext, CliError, CliResult};

/// The configuration of a node that runs as a service.
pub(crate) const INSTALLED_CONFIG: &str = "/etc/consensusctl/cluster.toml";

/// The parent of the data directories of nodes that run as services.
pub(crate) const INSTALLED_DATA: &str = "/var/lib/consensusctl";

/// The data directory of a node that runs as a service.
pub(crate) fn installed_data_dir(id: NodeId) -> PathBuf {
    Path::new(INSTALLED_DATA).join(format!("node-{id}"))
}

/// The files that a cluster has on this machine.
#[derive(Debug)]
pub(crate) struct ClusterFiles {
    /// The cluster's directory, if `cluster up` has started the cluster.
    dir: Option<ClusterDir>,
}

impl ClusterFiles {
    /// Files that no supervisor is known to manage, such as directories that the user has named.
    pub(crate) const UNMANAGED: Self = Self { dir: None };

    /// Locates the files of the cluster that the user has selected for this command.
    pub(crate) fn chosen(context: &mut CliContext<'_>) -> CliResult<Self> {
        Ok(Self { dir: context.local_dir()? })
    }

    /// The files of a cluster of `cluster up`.
    pub(crate) const fn of(dir: ClusterDir) -> Self {
        Self { dir: Some(dir) }
    }

    /// The directory with the files of all nodes, if the cluster has such a directory.
    pub(crate) fn dir(&self) -> Option<&ClusterDir> {
        self.dir.as_ref()
    }

    /// Whether all nodes keep their files on this machine, so that no data has to be copied from or to other hosts.
    pub(crate) fn are_all_here(&self) -> bool {
        self.dir.is_some()
    }

    /// The name that the cluster has on this machine.
    pub(crate) fn cluster_name<'a>(&'a self, config: &'a ClusterConfig) -> &'a str {
        self.dir().map_or(config.name.as_str(), ClusterDir::name)
    }

    /// The configuration file that the nodes use.
    pub(crate) fn config_file(&self, context: &mut CliContext<'_>) -> CliResult<PathBuf> {
        match &self.dir {
            Some(dir) => Ok(dir.config()),
            None => context.config_file(),
        }
    }

    /// The path of a node's data directory, which need not exist.
    pub(crate) fn data_dir(&self, context: &mut CliContext<'_>, id: NodeId) -> CliResult<PathBuf> {
        if let Some(dir) = &self.dir {
            return Ok(dir.node_dir(id));
        }
        let config = ClusterConfig::load(&context.config_file()?)?;
        default_data_dir(context, &config, id)
    }

    /// The cluster's data directories that exist on this machine. Fails if the cluster has all its data elsewhere.
    pub(crate) fn data_dirs(&self, context: &mut CliContext<'_>) -> CliResult<Vec<PathBuf>> {
        let here = self.data_dirs_if_any(context)?;
        if !here.is_empty() || self.are_all_here() {
            return Ok(here);
        }
        let config = ClusterConfig::load(&context.config_file()?)?;
        let looked = default_data_dirs(context, &config)?;
        let looked = joined(looked.iter().map(|dir| dir.display()));
        Err(CliError::failed(format!("no node of {} has its data on this machine", config.name))
            .hint(format!("looked for {looked}; to use other directories, pass them instead of --config")))
    }

    /// The cluster's data directories that exist on this machine, which may be none.
    pub(crate) fn data_dirs_if_any(&self, context: &mut CliContext<'_>) -> CliResult<Vec<PathBuf>> {
        if let Some(dir) = &self.dir {
            return data_dirs_in(dir);
        }
        let file = context.config_file()?;
        data_dirs_of_config(context, &file)
    }

    /// Fails if a supervisor is using the files. The hint is `advice`, followed by the command that stops the cluster.
    pub(crate) fn refuse_running(&self, advice: &str) -> CliResult {
        if let Some(dir) = &self.dir
            && Lock::holder(&dir.lock())?.is_some()
        {
            return Err(CliError::failed(format!("the cluster {} is running", dir.name()))
                .hint(format!("{advice}: {}", dir.command("cluster down"))));
        }
        Ok(())
    }

    /// Fails if the cluster's directory contains files of another cluster.
    pub(crate) fn refuse_foreign_files(&self) -> CliResult {
        if let Some(dir) = &self.dir {
            dir.refuse_foreign_files()?;
        }
        Ok(())
    }

    /// Makes a supervisor treat the cluster as new: its nodes may start with empty data directories, and are honest.
    pub(crate) fn forget_earlier_runs(&self) -> CliResult {
        for file in self.dir.iter().flat_map(|dir| [dir.served(), dir.malicious()]) {
            match std::fs::remove_file(&file) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(CliError::cannot("remove", &file, error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns instructions for restarting node `id` without its data, for when its log cannot be repaired.
    pub(crate) fn how_to_start_empty(&self, context: &mut CliContext<'_>, id: NodeId) -> CliResult<String> {
        if let Some(dir) = &self.dir {
            return Ok(format!("start it empty: {}", dir.command("member recover").arg(id)));
        }
        let recover = SuggestedCommand::new("member recover").arg(id).option("--config", "FILE");
        let Ok(file) = &context.config_file() else {
            return Ok(format!("start it empty: {recover}"));
        };
        if ClusterConfig::load(file)?.entry().signs {
            return Ok(format!("give it a new key, where the operator's key is: {recover}"));
        }
        Ok("move its data aside, and start it with --join; a service needs only a restart".to_owned())
    }
}

/// The data directories in a cluster's directory, in the order of the node ids.
fn data_dirs_in(dir: &ClusterDir) -> CliResult<Vec<PathBuf>> {
    let mut nodes: Vec<(NodeId, PathBuf)> = std::fs::read_dir(dir.path())
        .map_err(|error| CliError::cannot("list", dir.path(), error))?
        .filter_map(|entry| {
            let entry = entry.ok()?;
            let id = entry.file_name().to_str()?.strip_prefix("node-")?.parse().ok()?;
            entry.path().is_dir().then(|| (id, entry.path()))
        })
        .collect();
    // A member's directory counts even if it is empty, because that is a problem.
    let config = ClusterConfig::load(&dir.config());
    nodes.retain(|(id, path)| {
        holds_data(&RealDisk, path) || config.as_ref().is_ok_and(|it| it.member(*id).is_some())
    });
    nodes.sort();
    Ok(nodes.into_iter().map(|(_, path)| path).collect())
}

fn default_data_dirs(context: &CliContext<'_>, config: &ClusterConfig) -> CliResult<Vec<PathBuf>> {
    config.members.iter().map(|member| default_data_dir(context, config, member.id)).collect()
}

/// The default data directories of the members in a configuration `file`, as far as they exist on this machine.
fn data_dirs_of_config(context: &CliContext<'_>, file: &Path) -> CliResult<Vec<PathBuf>> {
    let config = ClusterConfig::load(file)?;
    let mut here = default_data_dirs(context, &config)?;
    here.retain(|dir| dir.is_dir());
    for dir in &here {
        let identity = directory_owner(&RealDisk, dir).ok().flatten();
        if let Some(other) =
            identity.map(|identity| identity.cluster_id).filter(|id| *id != config.cluster_id)
        {
            return Err(CliError::usage(format!(
                "{} holds data of another cluster: its id is {other:016x}, but that of {} in {} is {:016x}",
                dir.display(),
                config.name,
                file.display(),
                config.cluster_id
            ))
            .hint("to use these directories anyway, pass them instead of --config"));
        }
    }
    Ok(here)
}
