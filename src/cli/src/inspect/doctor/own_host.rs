//! [`OwnHost`]: examines the node of this host, for a user who lacks the operator's key.
//!
//! Only the operator may ask all nodes for their status. But a node also answers to its own certificate, which is on
//! its host. The findings then rest on that node's report or files alone, and say nothing about the cluster as a whole.

use std::path::{Path, PathBuf};

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::status::{Absence, Finding, FindingKind, Severity, findings_of_one_node};
use consensusctl_cluster::{
    Cluster, ClusterStatus, CredentialSource, NodeStart, certificate_file, last_run_end, node_config,
    operator_file,
};
use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use consensusctl_telemetry::RunEnd;

use super::diagnosis::Diagnosis;
use super::directory;
use super::remedy::Remedy;
use super::site::Site;
use crate::shell::cluster_files::installed_data_dir;
use crate::shell::select::{Selection, default_data_dir};
use crate::{CliContext, CliResult};

/// A host that has the certificate of one node, but not the operator's.
pub(super) struct OwnHost {
    id: NodeId,
    config: ClusterConfig,
    config_file: PathBuf,
    credentials: CredentialSource,
}

impl OwnHost {
    /// Returns `None` unless the chosen cluster is in a configuration file, next to which a single node has its keys.
    pub(super) fn find(context: &mut CliContext<'_>) -> CliResult<Option<Self>> {
        let Selection::File(config_file) = context.selection()? else { return Ok(None) };
        let config = ClusterConfig::load(&config_file)?;
        let dir = config_file.parent().unwrap_or(Path::new(""));
        let has_operator =
            config.pki.as_ref().map_or_else(|| operator_file(dir).exists(), |pki| pki.has_operator());
        if context.select.names_tls_files() || has_operator {
            return Ok(None);
        }
        let here = CredentialSource::on_this_host(&config, |id| certificate_file(dir, id));
        let Ok([credentials]) = <[_; 1]>::try_from(here) else { return Ok(None) };
        Ok(Some(Self { id: credentials.id(), config, config_file, credentials }))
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
        let access = self.credentials.access()?;
        let status = Cluster::of(&self.config, &self.config_file, access).status(true).await?;
        let findings = findings_of_one_node(&status, self.id);
        let is_down = findings.iter().any(|it| it.kind() == FindingKind::NodeDown && it.nodes() == [self.id]);
        let site = Site::Hosts(vec![("--config", self.config_file.display().to_string())]);
        if is_down && let Some(causes) = self.causes_of_absence(context, &status, &site) {
            return Ok((causes, status));
        }
        let diagnose = |finding: &Finding| Diagnosis::on_own_host(finding, &status, &site);
        Ok((findings.iter().map(diagnose).collect(), status))
    }

    /// Why the node is down, as far as its certificate, its key and its data directory tell. `None` if they show no cause.
    fn causes_of_absence(
        &self,
        context: &CliContext<'_>,
        status: &ClusterStatus,
        site: &Site,
    ) -> Option<Vec<Diagnosis>> {
        let down = |reason, remedy| {
            let finding = Finding::Absent { node: self.id, absence: Absence::Exited { reason } };
            Some(vec![Diagnosis::with_status(&finding, remedy, status, site)])
        };
        if let Err(error) = self.credentials.load() {
            return down(error.message, Remedy::ReissueCertificates);
        }
        if let Err(error) = node_config(&self.config, self.start()) {
            return down(error.message, Remedy::CorrectAndStart);
        }
        let usual = default_data_dir(context, &self.config, self.id);
        let places: Vec<PathBuf> = usual.into_iter().chain([installed_data_dir(self.id)]).collect();
        let is_empty = |dir: &PathBuf| {
            matches!(dir.try_exists(), Ok(false)) || dir.read_dir().is_ok_and(|mut it| it.next().is_none())
        };
        if places.iter().all(is_empty) {
            let reason = format!("it has no data in {}", joined(places.iter().map(|dir| dir.display())));
            return down(reason, Remedy::RecoverIfLost);
        }
        let examine = |dir| Some((dir, directory::examine(dir, Some(&self.config_file)).ok()?.0));
        let (dir, found) = places.iter().map(PathBuf::as_path).find_map(examine)?;
        // The directory may belong to another cluster on this host, while the node keeps its data elsewhere.
        if found.iter().any(|it| matches!(it.finding, Finding::ForeignData { .. })) {
            return None;
        }
        if found.iter().any(|it| it.finding.severity() <= Severity::Fault) {
            return Some(found);
        }
        let crash = last_run_end(dir).filter(RunEnd::is_crash)?;
        down(crash.to_string(), Remedy::RestartAfterCrash)
    }

    /// How the node starts if no option names other files.
    fn start(&self) -> NodeStart {
        let key_file = self.config.member(self.id).and_then(|member| member.key_file.clone());
        NodeStart {
            id: self.id,
            certificate: self.credentials.file.clone(),
            key_file,
            ..NodeStart::default()
        }
    }
}
