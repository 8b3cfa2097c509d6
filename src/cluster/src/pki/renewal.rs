//! New certificates for running nodes.
//!
//! A node uses whatever is in its file. So a certificate can be replaced by anything that can write files: the
//! supervisor, `scp`, or Kubernetes. The operator can also send it to the node, which then writes the file itself.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use consensusctl_client::Error as ClientError;
use consensusctl_core::NodeId;
use consensusctl_net::tls::{DEFAULT_VALIDITY, RELOAD_INTERVAL};
use consensusctl_server::Handle;
use consensusctl_telemetry::ConfigurationReport;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::certificates::{
    CertificateTerms, CredentialSource, certificate_file, certify, issued, operator_file,
};
use crate::config::key_file::read_private;
use crate::config::{ClusterConfig, MemberConfig};
use crate::{Access, ClusterDir, Error, Result, StatusCollector, node_list};

/// How often a supervisor checks whether certificates are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node may take to store a certificate.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a node's credentials equal to their files. While the files are not usable, the node reports that.
pub(crate) async fn follow_files(node: Handle, source: watch::Receiver<CredentialSource>) -> Infallible {
    let mut last = None;
    let mut is_unusable = false;
    loop {
        let source = source.borrow().clone();
        if let Ok((files, source)) = spawn_blocking(move || (source.read(), source)).await
            && (last.as_ref() != Some(&files) || is_unusable)
        {
            let replace = |files| node.credentials().replace(&files).map_err(|why| source.invalid(why));
            let problem = files.clone().and_then(replace).err();
            if problem.is_none() && last.is_some() {
                tracing::info!("uses the new certificate in {}", source.file.display());
            }
            is_unusable = problem.is_some();
            node.set_unusable_files(match problem {
                Some(error) => Some(format!("keeps its certificate: {error}")),
                None => node.credentials().list_problem().map(|problem| problem.to_string()),
            });
            last = Some(files);
        }
        sleep(RELOAD_INTERVAL).await;
    }
}

/// Renews the certificates of a cluster on this machine whenever a certificate has less than half of the usual time
/// left.
pub(crate) async fn keep_valid(dir: &ClusterDir) -> Infallible {
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(error) = renew_if_due(dir) {
            tracing::warn!("cannot renew the certificates: {error}");
        }
    }
}

fn renew_if_due(dir: &ClusterDir) -> Result<()> {
    let config = ClusterConfig::load(&dir.config())?;
    if config.pki.is_some() {
        return Ok(());
    }
    let files = config.members.iter().map(|member| certificate_file(dir.path(), member.id));
    let mut all = files.chain([operator_file(dir.path())]).filter_map(|file| issued(&file));
    if all.any(|certificate| certificate.time_left() < DEFAULT_VALIDITY / 2) {
        certify(&config, dir.path(), &CertificateTerms { keeps_hosts: true, ..CertificateTerms::default() })?;
        tracing::info!("renewed the certificates");
    }
    Ok(())
}

/// Updates the members in `config`, but not in its `file`, to the members that need certificates. Returns warnings.
///
/// A member is sent a private key, and a rotation is the remedy for a node that was broken into. So on any protocol, only
/// a majority of the nodes in the file can add a member to the list, or take one from it.
///
/// # Errors If there is no such majority, and either a majority `is_required` or a node reports a member that the file
/// lacks.
pub async fn follow_live_members(
    config: &mut ClusterConfig,
    file: &Path,
    is_required: bool,
) -> Result<Vec<String>> {
    // Without usable certificates, no node can be asked, and new ones are needed all the more.
    let access = Access::of(config, file.parent().unwrap_or(Path::new(""))).unwrap_or_default();
    let answers = StatusCollector::remote(access).ask_all(&(&*config).into(), false).await;
    super::certificates::adopt_revocations(
        file.parent().unwrap_or(Path::new("")),
        answers.values().flatten(),
    )?;
    let reports: Vec<_> = answers.into_values().flatten().map(|report| report.configuration).collect();
    if is_required && agreed_members(config, &reports).is_none() {
        return Err(Error::failed("too few nodes confirm the members, and one that is left out would be cut off; nothing was changed")
            .hint("start all nodes first, or see --offline"));
    }
    follow_majority(config, &reports, &file.display().to_string())
}

fn agreed_members<'a>(
    config: &ClusterConfig,
    reports: &'a [ConfigurationReport],
) -> Option<&'a ConfigurationReport> {
    reports.iter().find(|one| 2 * reports.iter().filter(|other| other == one).count() > config.members.len())
}

fn follow_majority(
    config: &mut ClusterConfig,
    reports: &[ConfigurationReport],
    file: &str,
) -> Result<Vec<String>> {
    let agreed = agreed_members(config, reports);
    let reported = reports.iter().flat_map(|report| &report.members).map(|member| member.id);
    let lacking: BTreeSet<NodeId> = reported.filter(|id| config.member(*id).is_none()).collect();
    let Some(agreed) = agreed else {
        if lacking.is_empty() {
            return Ok(vec![format!("too few nodes confirm the members, so {file} must list all of them")]);
        }
        let message = format!(
            "{file} may lack {}, but too few nodes confirm that; nothing was changed",
            node_list(&lacking)
        );
        return Err(Error::failed(message).hint("start the other nodes, or use the newest copy of the file"));
    };
    let removed = config.members.extract_if(.., |member| agreed.removed.contains(&member.id));
    let mut warnings: Vec<_> =
        removed.map(|it| format!("node {} was removed, and gets no certificate", it.id)).collect();
    for id in lacking {
        warnings.push(match agreed.get(id) {
            Some(member) => {
                config.members.push(MemberConfig::new(id, &member.address));
                format!("{file} lacks node {id} at {}, which gets a certificate, too", member.address)
            }
            None => format!("only a minority takes node {id} for a member, so it gets no certificate"),
        });
    }
    Ok(warnings)
}

/// Sends each node the certificate that was issued for it next to the configuration in `dir`. Returns the nodes that
/// did not take their certificates, with the reasons.
pub async fn hand_out_certificates(config: &ClusterConfig, dir: &Path) -> Result<BTreeMap<NodeId, String>> {
    let access = Access::of(config, dir)?;
    let hand = async |member: &MemberConfig| {
        let pem = read_private(&certificate_file(dir, member.id)).map_err(|error| error.to_string())?;
        let client = access.control_client(&member.address).map_err(ClientError::of_one_node)?;
        client.with_timeout(STORE_TIMEOUT).set_certificate(&pem).await.map_err(ClientError::of_one_node)
    };
    let results = join_all(config.members.iter().map(hand)).await;
    let results = config.members.iter().zip(results);
    Ok(results.filter_map(|(member, result)| Some((member.id, result.err()?))).collect())
}

#[cfg(test)]
mod tests {
    use consensusctl_telemetry::MemberReport;

    use super::*;

    #[test]
    fn only_a_majority_changes_who_gets_a_certificate() {
        let report = |ids: [u64; 5], removed: &[u64]| ConfigurationReport {
            members: ids.map(|id| MemberReport { id: NodeId(id), ..MemberReport::default() }).into(),
            removed: removed.iter().copied().map(NodeId).collect(),
            ..ConfigurationReport::default()
        };
        let recipients = |old: usize, new: usize| {
            let reports =
                [vec![report([1, 2, 3, 4, 5], &[]); old], vec![report([2, 3, 4, 5, 9], &[1]); new]].concat();
            let mut config = ClusterConfig::defaults(consensusctl_protocols::raft());
            follow_majority(&mut config, &reports, "").ok()?;
            Some(config.members.iter().map(|member| member.id.0).collect::<Vec<_>>())
        };
        assert_eq!(recipients(3, 2), Some(vec![1, 2, 3, 4, 5]));
        assert_eq!(recipients(2, 3), Some(vec![2, 3, 4, 5, 9]));
        assert_eq!(recipients(2, 2), None);
        assert_eq!(recipients(0, 0), Some(vec![1, 2, 3, 4, 5]));
    }
}
