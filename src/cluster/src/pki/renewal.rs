//! New certificates for running nodes.
//!
//! A node uses whatever is in its file. So a certificate can be replaced by anything that can write files: the
//! supervisor, `scp`, or Kubernetes. The operator can also send it to the node, which then writes the file itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use consensusctl_client::Error as ClientError;
use consensusctl_net::tls::{Credentials, VALIDITY};
use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::certificates::{CertificateTerms, certificate_file, certify, issued, operator_file};
use crate::config::key_file::read_private;
use crate::config::{ClusterConfig, MemberConfig};
use crate::{Access, ClusterDir, Result};

/// How often a node reads its file.
const RELOAD: Duration = Duration::from_secs(1);
/// How often a supervisor checks whether certificates are due.
const CHECK: Duration = Duration::from_secs(10);
/// How long a node may take to store a certificate.
const STORE: Duration = Duration::from_secs(10);

/// Keeps a node's credentials equal to their file. While the file is not usable, the node keeps those that it has.
pub(crate) async fn follow_file(credentials: Credentials) -> Infallible {
    let Some(file) = credentials.file() else { return std::future::pending().await };
    let mut last = None;
    loop {
        let path = file.to_owned();
        if let Ok(text) = spawn_blocking(move || read_private(&path)).await
            && last.as_ref() != Some(&text)
        {
            match text.as_ref().map(|text| credentials.replace(text)) {
                Ok(Ok(())) if last.is_none() => {}
                Ok(Ok(())) => tracing::info!("uses the new certificate in {}", file.display()),
                Ok(Err(error)) => tracing::warn!("keeps its certificate: {}: {error}", file.display()),
                Err(error) => tracing::warn!("keeps its certificate: {error}"),
            }
            last = Some(text);
        }
        sleep(RELOAD).await;
    }
}

/// Renews the certificates of a cluster on this machine whenever one has less than half of the usual time left.
pub(crate) async fn keep_valid(dir: &ClusterDir) -> Infallible {
    loop {
        sleep(CHECK).await;
        if let Err(error) = renew_if_due(dir) {
            tracing::warn!("cannot renew the certificates: {error}");
        }
    }
}

fn renew_if_due(dir: &ClusterDir) -> Result<()> {
    let config = ClusterConfig::load(&dir.config())?;
    let files = config.members.iter().map(|member| certificate_file(dir.path(), member.id));
    let mut all = files.chain([operator_file(dir.path())]).filter_map(|file| issued(&file));
    if all.any(|certificate| certificate.time_left() < VALIDITY / 2) {
        certify(&config, dir.path(), &CertificateTerms { keeps_hosts: true, ..CertificateTerms::default() })?;
        tracing::info!("renewed the certificates");
    }
    Ok(())
}

/// Sends each node the certificate that was issued for it next to the configuration in `dir`. Returns the nodes that
/// did not take theirs, with the reasons.
pub async fn hand_out_certificates(config: &ClusterConfig, dir: &Path) -> Result<BTreeMap<u64, String>> {
    let access = Access::of(config, dir)?;
    let hand = async |member: &MemberConfig| {
        let pem = read_private(&certificate_file(dir, member.id)).map_err(|error| error.to_string())?;
        let client = access.control_client(&member.address).map_err(ClientError::of_one_node)?;
        client.with_timeout(STORE).set_certificate(&pem).await.map_err(ClientError::of_one_node)
    };
    let results = join_all(config.members.iter().map(hand)).await;
    let results = config.members.iter().zip(results);
    Ok(results.filter_map(|(member, result)| Some((member.id, result.err()?))).collect())
}
