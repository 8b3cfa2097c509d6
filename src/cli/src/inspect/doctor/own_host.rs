//! [`OwnHost`]: examines the node of this host, for a user who lacks the operator's key.
//!
//! Only the operator may ask all nodes for their status. But a node also answers to its own certificate, which is on
//! its host. The findings then rest on that node's report or files alone, and say nothing about the cluster as a whole.

use std::path::{Path, PathBuf};

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::{Finding, FindingKind, Severity, findings_of_one_node};
use consensusctl_cluster::{Access, Cluster, ClusterStatus, certificate_file, operator_file};
use consensusctl_core::NodeId;

use super::diagnosis::Diagnosis;
use super::directory;
use super::site::Site;
use crate::shell::cluster_files::installed_data_dir;
use crate::shell::select::{Selection, default_data_dir};
use crate::{CliContext, CliResult};

/// A host that has the certificate of one node, but not the operator's.
pub(super) struct OwnHost {
    id: NodeId,
    config: ClusterConfig,
    config_file: PathBuf,
    certificate: PathBuf,
}

impl OwnHost {
    /// Returns `None` unless the chosen cluster is in a configuration file, next to which a single node has its keys.
    pub(super) fn find(context: &mut CliContext<'_>) -> CliResult<Option<Self>> {
        let Selection::File(config_file) = context.selection()? else { return Ok(None) };
        let config = ClusterConfig::load(&config_file)?;
        let dir = config_file.parent().unwrap_or(Path::new(""));
        if context.select.names_tls_files() || config.pki.is_some() || operator_file(dir).exists() {
            return Ok(None);
        }
        let certificates = config.members.iter().map(|member| (member.id, certificate_file(dir, member.id)));
        let mut here: Vec<_> = certificates.filter(|(_, file)| file.exists()).collect();
        let only = here.pop().filter(|_| here.is_empty());
        Ok(only.map(|(id, certificate)| Self { id, config, config_file, certificate }))
    }

    /// The line that says what was examined.
    pub(super) fn headline(&self) -> String {
        format!(
            "only node {} of {} is examined, because the operator's key is not here",
            self.id, self.config.name
        )
    }

    /// Asks the node for its status. If the node is down, checks its files.
    pub(super) async fn examine(
        &self,
        context: &CliContext<'_>,
    ) -> CliResult<(Vec<Diagnosis>, ClusterStatus)> {
        let access = Access::with_files(None, Some(&self.certificate))?;
        let status = Cluster::of(&self.config, &self.config_file, access).status(true).await?;
        let findings = findings_of_one_node(&status, self.id);
        let is_down = findings.iter().any(|finding| finding.kind() == FindingKind::NodeDown);
        if is_down && let Some(damage) = self.examine_files(context) {
            return Ok((damage, status));
        }
        let site = Site::Hosts(vec![("--config", self.config_file.display().to_string())]);
        let diagnose = |finding: &Finding| Diagnosis::on_own_host(finding, &status, &site);
        Ok((findings.iter().map(diagnose).collect(), status))
    }

    /// The findings about the node's data directory, if the directory is in a usual place and has a fault.
    fn examine_files(&self, context: &CliContext<'_>) -> Option<Vec<Diagnosis>> {
        let places =
            default_data_dir(context, &self.config, self.id).into_iter().chain([installed_data_dir(self.id)]);
        let (found, _) =
            places.into_iter().find_map(|dir| directory::examine(&dir, Some(&self.config_file)).ok())?;
        let is_fault = |it: &Diagnosis| it.finding.severity() <= Severity::Fault;
        let is_foreign = |it: &Diagnosis| matches!(it.finding, Finding::ForeignData { .. });
        (found.iter().any(is_fault) && !found.iter().any(is_foreign)).then_some(found)
    }
}
