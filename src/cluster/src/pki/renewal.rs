//! New certificates for running nodes.
//!
//! A node uses whatever is in its file. So a certificate can be replaced by anything that can write files: the
//! supervisor, `scp`, or Kubernetes. The operator can also send it to the node, which then writes the file itself.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use consensusctl_client::Error as ClientError;
use consensusctl_core::NodeId;
use consensusctl_net::tls::{DEFAULT_VALIDITY, RELOAD_INTERVAL};
use consensusctl_server::Handle;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::certificates::{
    CertificateTerms, CredentialSource, certificate_file, certify, issued, operator_file,
};
use crate::config::key_file::read_private;
use crate::config::{ClusterConfig, MemberConfig};
use crate::{Access, ClusterDir, Result};

/// How often a supervisor checks whether any certificates are due for renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node may take to store a certificate.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reloads a node's TLS credentials whenever their files change. Never returns.
///
/// If the new files cannot be used, the node keeps its current certificate and reports the problem.
pub(crate) async fn follow_files(node: Handle, source: watch::Receiver<CredentialSource>) -> ! {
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

/// Keeps the certificates of a cluster on this machine from expiring.
///
/// Checks them periodically, and renews all of them once any has less than half of the default validity period left.
pub(crate) async fn keep_valid(dir: &ClusterDir) -> ! {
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

/// Sends each node its certificate, which is read from the configuration's directory `dir`.
///
/// Returns an error message for each node whose certificate could not be installed.
pub async fn hand_out_certificates(config: &ClusterConfig, dir: &Path) -> Result<BTreeMap<NodeId, String>> {
    let access = Access::of(config, dir)?;
    let hand = async |member: &MemberConfig| {
        let pem = read_private(&certificate_file(dir, member.id)).map_err(|error| error.to_string())?;
        let client = access.confidential_client(member.id, &member.address)?;
        client.with_timeout(STORE_TIMEOUT).set_certificate(&pem).await.map_err(ClientError::of_one_node)
    };
    let results = join_all(config.members.iter().map(hand)).await;
    let results = config.members.iter().zip(results);
    Ok(results.filter_map(|(member, result)| Some((member.id, result.err()?))).collect())
}
