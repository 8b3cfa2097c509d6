//! [`Site`]: the steps of a fix that depend on who runs the nodes.

use std::path::Path;

use consensusctl_cluster::{Cluster, ClusterDir, certificate_file, is_from_etcd_flags};
use consensusctl_core::{CommandOption, NodeId, SuggestedCommand};

use super::fix::Fix;
use crate::shell::cluster_files::INSTALLED_CONFIG;
use crate::shell::refusal::Refusal;

/// The name of the backup file that `doctor` suggests for saving a node's in-memory state.
const BACKUP: &str = "rescued.backup";

/// How a cluster is deployed, which determines the commands that `doctor` suggests. The methods take a node's id as
/// text, because the id may be a placeholder.
#[derive(Debug)]
pub(super) enum Site {
    /// A supervisor on this machine runs the nodes.
    Supervised(ClusterDir),
    /// The cluster was started by `cluster up`, and is down now.
    Down(ClusterDir),
    /// Each node runs as a service on its own host. Holds the command-line options that suggested commands need to
    /// select the cluster.
    Hosts(Vec<CommandOption>),
}

impl Site {
    /// Determines how a running cluster is deployed.
    pub(super) fn of(cluster: &Cluster) -> Self {
        match cluster.local_dir() {
            Some(dir) => Self::Supervised(dir.clone()),
            None => Self::Hosts(cluster.options()),
        }
    }

    /// The cluster's directory, if the files of all nodes are on this machine.
    pub(super) fn dir(&self) -> Option<&ClusterDir> {
        match self {
            Self::Supervised(dir) | Self::Down(dir) => Some(dir),
            Self::Hosts(_) => None,
        }
    }

    /// The directory of the cluster's configuration file. The path is empty if no configuration file is known.
    pub(super) fn config_dir(&self) -> &Path {
        match self {
            Self::Supervised(dir) | Self::Down(dir) => dir.path(),
            Self::Hosts(options) => {
                let config = options.iter().find(|(name, _)| *name == "--config");
                config.and_then(|(_, file)| Path::new(file).parent()).unwrap_or(Path::new(""))
            }
        }
    }

    /// Whether the nodes run with etcd's flags, in services that this program has not installed.
    pub(super) fn has_etcd_flags(&self) -> bool {
        let Self::Hosts(options) = self else { return false };
        options.iter().any(|(name, file)| *name == "--config" && is_from_etcd_flags(Path::new(file)))
    }

    /// Builds a suggested command line that runs `subcommand` on the cluster being diagnosed.
    pub(super) fn command(&self, subcommand: &str) -> SuggestedCommand {
        match self {
            Self::Supervised(dir) | Self::Down(dir) => dir.command(subcommand),
            Self::Hosts(options) => SuggestedCommand::new(subcommand).inherit(options.clone()),
        }
    }

    /// Builds a suggested command line without the options that `refusals` cover. A placeholder for the configuration
    /// file replaces refused endpoints.
    fn command_avoiding(&self, subcommand: &str, refusals: &[Refusal]) -> SuggestedCommand {
        let Self::Hosts(options) = self else { return self.command(subcommand) };
        let accepted = options.iter().filter_map(|(name, value)| {
            if refusals.iter().any(|refusal| refusal.covers(name)) {
                (*name == "--endpoints").then(|| ("--config", "FILE".to_owned()))
            } else {
                Some((*name, value.clone()))
            }
        });
        SuggestedCommand::new(subcommand).inherit(accepted)
    }

    /// The command that renews the certificates of all nodes.
    pub(super) fn renew_keys(&self) -> SuggestedCommand {
        self.command_avoiding("keys renew", &[Refusal::OwnKeys, Refusal::NeedsConfiguration])
    }

    /// How to give a new certificate to a `node` at `address` whose present certificate is refused.
    ///
    /// `keys renew` writes the certificate, but cannot send it to such a node, and then fails. The node reads a new file by
    /// itself.
    pub(super) fn reissue(&self, node: Option<NodeId>, address: &str) -> Fix {
        let Some(node) = node.filter(|_| self.dir().is_none()) else { return self.renew_keys().into() };
        // Without a configuration file, the address is the word of a node, which must not choose where a key goes.
        let has_file =
            matches!(self, Self::Hosts(options) if options.iter().any(|(name, _)| *name == "--config"));
        let host = address.rsplit_once(':').filter(|_| has_file).map_or("HOST", |(host, _)| host);
        let installed = certificate_file(Path::new(INSTALLED_CONFIG).parent().unwrap_or(Path::new("")), node);
        let copy = SuggestedCommand::external("scp")
            .arg(certificate_file(self.config_dir(), node).display())
            .arg(format!("root@{host}:{}", installed.display()));
        Fix::ignoring_failures().then(self.renew_keys()).then(copy)
    }

    /// The command that lists the evidence against Byzantine replicas.
    pub(super) fn list_evidence(&self) -> SuggestedCommand {
        self.command_avoiding("evidence list", &[Refusal::NeedsConfiguration])
    }

    /// How to restart a node.
    pub(super) fn restart(&self, id: &str) -> Fix {
        match self {
            Self::Supervised(dir) => dir.command("cluster restart").arg(id).into(),
            Self::Down(dir) => dir.command("cluster up").into(),
            Self::Hosts(_) if self.has_etcd_flags() => {
                Fix::advise(format!("restart member {id} on its host"))
            }
            Self::Hosts(_) => Fix::advise(format!("on the host of node {id}"))
                .then(SuggestedCommand::external("systemctl restart").arg(service(id))),
        }
    }

    /// Returns the suggested fix for starting node `id`, which is down.
    ///
    /// If the node's files are not on this machine, `doctor` could not examine them. A start with damaged files must
    /// fail, so the fix is then to run `doctor` where the files are.
    pub(super) fn start(&self, id: &str) -> Fix {
        match self.dir() {
            Some(_) => self.restart(id),
            None if self.has_etcd_flags() => Fix::advise(format!(
                "start member {id} (if it is new, with the variables from `etcdctl member add`), or remove it with \
                 `etcdctl member remove`"
            )),
            None => Fix::advise(format!(
                "start the service {} on the host of node {id}; if that fails, ask there for the cause",
                service(id)
            ))
            .then(SuggestedCommand::new("doctor").option("--config", INSTALLED_CONFIG)),
        }
    }

    /// How to bring a node back without its data.
    pub(super) fn recover(&self, id: &str) -> Fix {
        let recover = self.command("member recover").arg(id);
        match self {
            // `cluster up` starts the other nodes, and fails because of this node.
            Self::Down(dir) => Fix::ignoring_failures().then(dir.command("cluster up")).then(recover),
            Self::Supervised(_) | Self::Hosts(_) => recover.into(),
        }
    }

    /// The command that replaces a node by a new node.
    pub(super) fn replace(&self, id: &str) -> SuggestedCommand {
        let replace = self.command("member replace").arg(id);
        if self.dir().is_some() { replace } else { replace.arg("HOST:PORT") }
    }

    /// The command that shows the log of a node.
    pub(super) fn log(&self, id: &str) -> SuggestedCommand {
        match self.dir() {
            Some(dir) => dir.command("logs").arg(id),
            None => SuggestedCommand::external("journalctl").option("-u", service(id)),
        }
    }

    /// Returns the `cluster recover` command to suggest for salvaging the data that remains on the nodes' disks.
    pub(super) fn salvage(&self) -> SuggestedCommand {
        let recover = self.command_avoiding("cluster recover", &[Refusal::NeedsConfiguration]);
        if self.dir().is_some() { recover } else { recover.option("--data-dir", "DIR") }
    }

    /// Returns the `backup save` command that saves the in-memory state of node `id`.
    pub(super) fn save_memory(&self, id: &str) -> SuggestedCommand {
        self.command("backup save").arg(BACKUP).option("--from", id)
    }

    /// Returns instructions for starting a new cluster from the data that is left on the nodes' disks.
    ///
    /// `layout` describes the new cluster. It is used only if the nodes run on this machine.
    pub(super) fn rescue_disks(&self, layout: &ClusterLayout<'_>) -> Fix {
        let fix = Fix::advise("restore a backup, or use what is left");
        match self {
            Self::Supervised(dir) => {
                fix.then(dir.command("cluster down --yes")).then(layout.add_to(self.salvage()))
            }
            Self::Down(_) => fix.then(layout.add_to(self.salvage())),
            Self::Hosts(_) => Fix::advise(
                "start a new cluster from a backup, as in docs/how-to/backup.md; make one from the directories of all \
                 nodes, with a --data-dir for each",
            )
            .then(self.salvage()),
        }
    }

    /// Suggests the commands that back up the in-memory state of node `id` and restore it as a new cluster.
    ///
    /// If the cluster runs on this machine, `layout` supplies the options for the new cluster.
    pub(super) fn rescue_memory(&self, id: &str, layout: &ClusterLayout<'_>) -> Fix {
        let save = self.save_memory(id);
        let Some(dir) = self.dir() else {
            return Fix::advise(
                "start a new cluster from a backup, as in docs/how-to/backup.md; before you stop any node, save one",
            )
            .then(save);
        };
        let name = format!("{}-recovered", dir.name());
        let restore = dir.state_dir().command("backup restore").arg(BACKUP).option("--name", name);
        Fix::advise("start a new cluster with the data in memory")
            .then(save)
            .then(dir.command("cluster down --yes"))
            .then(layout.add_to(restore))
    }
}

/// The layout of a local cluster. When `doctor` suggests rebuilding the cluster, the new cluster gets the same layout.
#[derive(Debug, Default)]
pub(super) struct ClusterLayout<'a> {
    pub(super) nodes: usize,
    /// The address of the first node, as `host:port`.
    pub(super) first_address: &'a str,
}

impl ClusterLayout<'_> {
    fn add_to(&self, command: SuggestedCommand) -> SuggestedCommand {
        let (_, port) = self.first_address.rsplit_once(':').unwrap_or_default();
        command.option("--nodes", self.nodes).option("--port", port)
    }
}

/// The name of the systemd unit that runs a node.
fn service(id: &str) -> String {
    format!("consensusctl@{id}")
}
