//! The files of a cluster on several hosts, kept up to date during membership changes.
//!
//! Next to the configuration, there is a folder `hosts/node-N` for each member, with all that its host needs and no
//! secret of another host. It consists of symbolic links, so that it is never out of date.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use consensusctl_core::{
    DesiredMember, InvalidMembershipRequest, MembershipRequest, NodeId, SuggestedCommand,
};
use consensusctl_telemetry::ConfigurationReport;

use super::progress::{ChangeProgress, OnProgress};
use super::unsupervised::UnsupervisedCluster;
use crate::config::{ClusterConfig, Endpoints, MemberConfig};
use crate::os::files::{create_private, remove_if_there};
use crate::pki::certificates::{CertificateTerms, adopt_revocations, certificate_file, certify_node};
use crate::pki::keys;
use crate::{DesiredMembers, Error, KEYS, Result, node_list};

/// The folder for the host of a node. `config` is the configuration file.
pub fn host_folder(config: &Path, id: impl std::fmt::Display) -> PathBuf {
    config.with_file_name("hosts").join(format!("node-{id}"))
}

/// Creates a folder for each member, with symbolic links to the files that the member's host needs.
///
/// `file` is the path of the cluster's configuration file.
pub fn link_host_folders(config: &ClusterConfig, file: &Path) -> Result<()> {
    for member in &config.members {
        let folder = host_folder(file, member.id);
        // A certificate from an external CA may be issued later. Until then, its link makes a copy of the folder fail.
        let external = config.pki.as_ref().map_or_default(|pki| pki.files_of(member.id));
        let is_needed = |name: &&PathBuf| {
            file.with_file_name(name).exists() || external.iter().any(|it| it.ends_with(name))
        };
        for name in host_files(config, file, member.id).iter().filter(is_needed) {
            let link = folder.join(name);
            let up = "../".repeat(1 + name.iter().count());
            create_private(link.parent().unwrap_or(&folder))?;
            if link.symlink_metadata().is_err() {
                symlink(Path::new(&up).join(name), &link)
                    .map_err(|error| Error::at("cannot create", &link, &error))?;
            }
        }
    }
    Ok(())
}

/// The files that the host of a node may need, relative to the directory of the configuration `file`. The configuration
/// file comes first.
pub fn host_files(config: &ClusterConfig, file: &Path, id: NodeId) -> Vec<PathBuf> {
    let dir = std::path::absolute(file).unwrap_or_default().with_file_name("");
    let below = |path: PathBuf| {
        Some(path.strip_prefix(&dir).ok().filter(|it| it.iter().all(|part| part != ".."))?.to_owned())
    };
    let key =
        config.member(id).and_then(|member| below(std::path::absolute(member.key_file.as_ref()?).ok()?));
    let mut names = vec![
        file.file_name().unwrap_or_default().into(),
        key.unwrap_or_else(|| Path::new(KEYS).join(keys::file_name(id))),
    ];
    match &config.pki {
        Some(pki) => names.extend(pki.files_of(id).into_iter().filter_map(below)),
        None => names.push(certificate_file(Path::new(""), id)),
    }
    names
}

/// The command that starts node `id` as a new member, with the configuration file `config`.
fn join_command(config: &Path, id: NodeId) -> SuggestedCommand {
    SuggestedCommand::new("node").option("--id", id).option("--config", config.display()).flag("--join")
}

/// What an operator has to do to start a node that joins.
pub(crate) fn how_to_join(config: &Path, id: NodeId) -> String {
    format!(
        "copy {} to the host of node {id} with `scp -r`, and run in it `node install --join`, or: {}",
        host_folder(config, id).display(),
        join_command(Path::new(config.file_name().unwrap_or_default()), id)
    )
}

impl UnsupervisedCluster {
    /// Prepares the files for the hosts of the nodes that are about to join, and tells the operator to start the nodes.
    pub(super) async fn prepare_new_hosts(
        &mut self,
        now: &ConfigurationReport,
        desired: &DesiredMembers,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let change = desired.change(now, None);
        if let Some(file) = self.file.clone()
            && !change.set.is_empty()
        {
            self.prepare_hosts(&file, &change).await?;
        }
        for id in change.set.iter().map(|member| member.id).filter(|id| now.get(*id).is_none()) {
            progress(ChangeProgress::Instruction(match &self.file {
                Some(file) => how_to_join(file, id),
                None => format!(
                    "start node {id} on its host, with a configuration that names it: {}",
                    join_command(Path::new("FILE"), id)
                ),
            }));
        }
        Ok(())
    }

    /// Cleans up after the nodes that a membership change has removed.
    ///
    /// Removes these nodes from the configuration file, deletes their keys on this machine, and tells the operator to
    /// stop them.
    pub(super) fn remove_old_hosts(
        &mut self,
        before: &ConfigurationReport,
        desired: &DesiredMembers,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let mut left = self.listed.ids();
        left.retain(|id| !desired.members.contains_key(id));
        // The file may also name nodes that will be added later.
        left.retain(|id| desired.removed.contains(id) || before.get(*id).is_some());
        if left.is_empty() {
            return Ok(());
        }
        if let Some(file) = self.file.clone() {
            self.forget_hosts(&file, &left)?;
        }
        let nodes = node_list(&left);
        progress(ChangeProgress::Instruction(format!(
            "you can now stop {nodes}, and delete the data and keys there"
        )));
        Ok(())
    }

    /// Writes the members and keys of `config` to the configuration `file`, and updates this handle's list of nodes to
    /// match.
    pub(super) fn update(&mut self, file: &Path, config: &ClusterConfig) -> Result<()> {
        config.update_file(file)?;
        self.listed = config.into();
        Ok(())
    }

    /// Adds the new members of a change to the configuration file, and creates their certificates and keys.
    async fn prepare_hosts(&mut self, file: &Path, change: &MembershipRequest) -> Result<()> {
        let mut config = ClusterConfig::load(file)?;
        let dir = file.parent().unwrap_or(Path::new(""));
        adopt_revocations(dir, self.status(false).await.reports())?;
        let before = config.members.clone();
        config.keep_bootstrap_members();
        for DesiredMember { id, address, .. } in &change.set {
            let known = config.member(*id).cloned();
            let address = address.clone().or_else(|| known.as_ref().map(|known| known.address.clone()));
            let address = address.ok_or_else(|| {
                Error::usage(InvalidMembershipRequest::NoAddress(*id).to_string())
                    .hint(format!("write it as {id}=HOST:PORT"))
            })?;
            if let Some(other) =
                config.members.iter().find(|other| other.id != *id && other.address == address)
            {
                return Err(Error::usage(format!("node {} already has the address {address}", other.id)));
            }
            let mut member =
                MemberConfig { address, ..known.clone().unwrap_or_else(|| MemberConfig::new(*id, "")) };
            let models = if known.is_some() { known.as_slice() } else { &before };
            if known.as_ref().is_none_or(|known| known.host() != member.host()) {
                member.endpoints = Endpoints {
                    name: member.endpoints.name.take(),
                    ..Endpoints::like(models, &member.address)
                };
            }
            if known.as_ref() != Some(&member) && config.pki.is_none() {
                certify_node(dir, &member, &CertificateTerms::like(models, dir))?;
            }
            if config.entry().signs && member.public_key.is_none() {
                let file = keys::file_of(&config, dir, *id);
                member.public_key = Some(keys::create_key(&file, *id)?);
                member.key_file = Some(file);
            }
            config.members.retain(|other| other.id != *id);
            config.members.push(member);
        }
        config.members.sort_by_key(|member| member.id);
        if config.members != before {
            self.update(file, &config)?;
        }
        link_host_folders(&config, file)
    }

    /// Removes nodes that have left from the configuration file, and deletes their keys.
    fn forget_hosts(&mut self, file: &Path, left: &BTreeSet<NodeId>) -> Result<()> {
        let mut config = ClusterConfig::load(file)?;
        let dir = file.parent().unwrap_or(Path::new(""));
        for id in left {
            let folder = host_folder(file, id);
            let names = host_files(&config, file, *id);
            let issued = config.pki.is_none().then(|| certificate_file(dir, *id));
            let signing = config.entry().signs.then(|| dir.join(KEYS).join(keys::file_name(*id)));
            let links = names.iter().map(|name| folder.join(name)).filter(|link| link.is_symlink());
            links.chain(issued).chain(signing).try_for_each(|path| remove_if_there(&path))?;
            // The folder stays if someone has put other files into it.
            let _ = fs::remove_dir(folder.join(KEYS)).and_then(|()| fs::remove_dir(&folder));
        }
        config.keep_bootstrap_members();
        config.members.retain(|member| !left.contains(&member.id));
        self.update(file, &config)
    }
}
