//! Translates etcd's flags to a configuration. `docs/reference/etcd-flags.md` says who is trusted with what, and what is
//! in the data directory.
//!
//! | module | contents |
//! |---|---|
//! | `parse`, `file` | the flags, from the command line, the environment or a file |
//! | `settings`, `urls`, `certificates` | what the flags say at every start |
//! | `directory` | the files in `--data-dir` |
//! | `first_start`, `join`, `marker_link` | which member of which cluster the node is |

mod certificates;
mod directory;
mod file;
mod first_start;
mod join;
mod marker_link;
mod parse;
mod settings;
#[cfg(test)]
mod tests;
mod urls;

use std::fs::File;
use std::path::Path;

use certificates::{Tls, issue_certificates};
use consensusctl_engine::Backup;
use consensusctl_kv::Store;
use consensusctl_node::default_marker;
use consensusctl_server::{EtcdMode, PortKind};
use consensusctl_telemetry::Advertised;
use directory::{EtcdDir, Identity};
pub use directory::{has_objection, node_data_in};
pub(crate) use directory::{remember_advertised, remember_objection};
use first_start::cluster_of;
use marker_link::MarkerLink;
pub use parse::EtcdFlags;
use urls::{NodeUrls, Url, listen_setting, member_address};

use crate::config::{ClusterConfig, Draft, Endpoints, EtcdSettings, MIN_QUOTA_BYTES, is_valid_name};
use crate::os::files::replace;
use crate::{Error, NodeStart, Result, StateDir};

type CheckBackup<'a> = &'a dyn Fn(&Backup<Store>) -> Result<()>;

/// A node that is ready to start.
#[derive(Debug)]
pub struct EtcdNode {
    /// The configuration into which the flags were translated.
    pub config: ClusterConfig,
    /// Which member of the configuration this node is, and its own settings.
    pub start: NodeStart,
    /// Keeps other processes from replacing the node's files.
    pub lock: File,
}

/// The first line of the configuration in a data directory.
const CONFIG_HEADING: &str = "# Written from etcd's flags at each start.";

/// Whether a configuration is that of a node which runs with etcd's flags.
pub fn is_from_etcd_flags(file: &Path) -> bool {
    std::fs::read_to_string(file).is_ok_and(|text| text.starts_with(CONFIG_HEADING))
}

impl EtcdFlags {
    /// Prepares a node to start from etcd's flags. A node without data founds a cluster, or asks its peers in order to join.
    ///
    /// `state` is this program's state directory, if it has one. `check_backup` can refuse the file in `--restore`.
    pub async fn prepare(
        &mut self,
        state: Option<&StateDir>,
        check_backup: CheckBackup<'_>,
    ) -> Result<EtcdNode> {
        let settings = self.settings()?;
        let urls = self.node_urls()?;
        let own = self.advertised(&urls)?;
        let max_learners = self.value("max-learners")?.unwrap_or_default();
        let path = self.data_dir()?;
        let tls = self.tls(&urls, &path)?;

        let dir = EtcdDir::open(path)?;
        // Data that is refused keeps its certificates.
        dir.contents()?;
        if let Err(error) = issue_certificates(&urls, tls.validity, &dir.path, state) {
            // A node has to start on a full disk, too, if the certificates of its last start still work.
            if tls.credentials().is_err() {
                return Err(error);
            }
            self.warnings.push(format!("the node keeps the certificates of its last start: {error}"));
        }
        let (identity, create) = self.identify(&dir, &urls, &tls.credentials()?, state, check_backup).await?;
        let marker = state.and_then(|state| default_marker(state.path(), identity.cluster_id, identity.id));
        if let Some((state, marker)) = state.zip(marker.as_ref())
            && let Err(error) = MarkerLink::new(self, &dir, &urls, state).point_at(marker)
        {
            // A node has to start on a full disk, too.
            self.warnings
                .push(format!("the node would not find its rollback marker after losing its data: {error}"));
        }

        let mut config = configuration(settings, &identity, &urls, &own, &tls);
        self.write_config(&config, &tls, &dir)?;
        let mut advertised = dir.advertised();
        advertised.insert(identity.id, own);
        let ports = urls.ports(tls.checks_peers);
        let mode = EtcdMode {
            needs_all_voters: self.is_set("strict-reconfig-check"),
            max_learners,
            peer_port_is_open: ports.0.iter().any(|(kind, _)| *kind == PortKind::OpenMember),
        };
        config.pki = Some(Box::new(tls.pki));
        config.etcd = Some(Box::new(EtcdSettings {
            mode,
            ports,
            advertised,
            advertised_file: dir.advertised_file(),
            replaced_cluster: identity.replaced_cluster,
        }));
        let start = NodeStart {
            id: identity.id,
            data_dir: dir.node(),
            create: create.map(|id| id.0),
            marker,
            ..NodeStart::default()
        };
        Ok(EtcdNode { config, start, lock: dir.lock })
    }

    /// What the node tells its peers about itself.
    fn advertised(&self, urls: &NodeUrls) -> Result<Advertised> {
        let texts = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
        let own = Advertised {
            name: Some(self.text("name").to_owned()),
            client_address: urls.for_clients.iter().find_map(Url::address),
            client_urls: texts(&urls.for_clients),
            peer_urls: texts(&urls.for_peers),
        };
        let all = own.name.iter().chain(&own.client_address).chain(&own.client_urls).chain(&own.peer_urls);
        if all.map(String::len).sum::<usize>() > Advertised::MAX_BYTES {
            let limit = Advertised::MAX_BYTES;
            return Err(Error::usage(format!("--name and the advertised URLs have more than {limit} bytes")));
        }
        Ok(own)
    }

    /// Checks a configuration, and writes it for the operator's commands. The node itself does not read the file.
    fn write_config(&mut self, config: &ClusterConfig, tls: &Tls, dir: &EtcdDir) -> Result<()> {
        // etcd takes smaller quotas than our files do.
        let quota_bytes = config.quota_bytes.map(|bytes| bytes.max(MIN_QUOTA_BYTES));
        let settings = ClusterConfig { quota_bytes, ..config.clone() }.to_toml();
        let pki = toml::Table::from_iter([("pki".to_owned(), tls.section.clone().into())]);
        let text = format!("{CONFIG_HEADING}\n{settings}\n{pki}");
        let file = dir.config_file();
        Draft::parse(&text, &file, None)
            .map_err(|error| Error::usage(format!("the flags do not fit together: {}", error.message)))?;
        // The disk may be full.
        if !std::fs::read_to_string(&file).is_ok_and(|written| written == text)
            && let Err(error) = replace(&file, &text)
        {
            self.warnings.push(format!("commands may not reach this node: {error}"));
        }
        Ok(())
    }
}

/// Completes `settings` with the members, and with the addresses of the node, which calls itself `own`.
fn configuration(
    settings: ClusterConfig,
    identity: &Identity,
    urls: &NodeUrls,
    own: &Advertised,
    tls: &Tls,
) -> ClusterConfig {
    let ClusterConfig { cluster_id, created_ms, mut members, .. } = cluster_of(identity);
    let address = member_address(&urls.for_peers);
    // Another member may have left that address to this node.
    let is_free = |address: &String| {
        members.iter().all(|member| member.id == identity.id || member.address != *address)
    };
    let address = Some(address).filter(is_free);
    let client_address = own.client_address.clone().filter(|it| is_free(it) && Some(it) != address.as_ref());
    if let Some(member) = members.iter_mut().find(|member| member.id == identity.id) {
        member.address = address.unwrap_or_else(|| member.address.clone());
        member.endpoints = Endpoints {
            name: own.name.clone().filter(|name| is_valid_name(name)),
            listen: listen_setting(&urls.peers),
            client_listen: listen_setting(&urls.clients).filter(|_| client_address.is_some()),
            client_address,
            metrics_listen: listen_setting(&urls.metrics),
        };
    }
    ClusterConfig { cluster_id, created_ms, members, client_tls: tls.clients, ..settings }
}
