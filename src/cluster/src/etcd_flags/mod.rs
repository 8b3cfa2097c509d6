//! Translates etcd's flags to a configuration. `docs/reference/etcd-flags.md` says who is trusted with what.
//!
//! | in `--data-dir` | contents |
//! |---|---|
//! | `cluster.toml` | the translation; only the members and the cluster id are read back at the next start |
//! | `keys` | the certificates that are not in the flags |
//! | `node` | the data directory of the node |

mod certificates;
mod parse;
#[cfg(test)]
mod tests;
mod urls;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::{DataId, NodeId};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_node::{new_data_id, wall_time};
use consensusctl_server::{ApiSettings, registry};
use consensusctl_wal::{Identity, PeerMarkers, RealDisk, read_identity};
pub use parse::EtcdFlags;
use sha2::{Digest as _, Sha256};
use urls::Urls;

use crate::config::{ClusterConfig, Draft, LogFormat, MemberConfig};
use crate::os::files::{create_private, replace};
use crate::{
    Error, FirstStarts, NodeStart, RestoreTarget, Result, RevisionBump, StateDir, read_backup,
    refuse_etcd_snapshot, restore,
};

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
pub(crate) fn is_from_etcd_flags(file: &Path) -> bool {
    std::fs::read_to_string(file).is_ok_and(|text| text.starts_with(CONFIG_HEADING))
}

impl EtcdFlags {
    /// Prepares a node to start from etcd's flags, by writing its configuration file and certificates.
    ///
    /// `state` is this program's state directory. It is required only if the flags provide no peer certificates.
    pub fn prepare(&mut self, state: Option<&StateDir>) -> Result<EtcdNode> {
        let dir =
            self.path("data-dir")?.map_or_else(|| absolute(&format!("{}.etcd", self.text("name"))), Ok)?;
        if dir.join("member").exists() {
            return Err(Error::usage(format!(
                "{} has the data of etcd itself; nothing was changed",
                dir.display()
            ))
            .hint(
                "start etcd on it, and run `consensusctl import --from-etcd HOST:PORT --out etcd.backup`; \
                 then start this program with another --data-dir, and once with --restore etcd.backup",
            ));
        }
        let file = dir.join("cluster.toml");
        let data_dir = dir.join("node");
        let mut config = self.settings()?;
        let (id, create) = match read_identity(&RealDisk, &data_dir)? {
            Some(identity) => {
                let earlier = self.earlier_config(&file, &data_dir, &identity)?;
                config.members = earlier.members;
                config.created_ms = earlier.created_ms;
                config.cluster_id = identity.cluster_id;
                (identity.node, None)
            }
            None => (self.found(&mut config)?, Some(self.data_id(&config)?)),
        };
        if config.members.len() == 1 {
            // Longer timeouts would only delay its start.
            config.options = ClusterConfig::defaults(registry::default_protocol()).options;
            for name in ["heartbeat-interval", "election-timeout"] {
                if !self.text(name).is_empty() {
                    self.warnings.push(format!("--{name} has no effect on a single node"));
                }
            }
        }
        self.add_addresses(&mut config, id)?;
        let bump = self.bump(&config)?;
        let pki = self.pki(&config)?;
        let text = format!("{CONFIG_HEADING}\n{}\n{pki}", config.to_toml());
        let config = Draft::parse(&text, &file, None)
            .map_err(|error| Error::usage(format!("the flags do not fit together: {}", error.message)))?
            .into_new();

        create_private(&dir)?;
        let lock = File::open(&dir).map_err(|error| Error::at("cannot open", &dir, &error))?;
        lock.try_lock().map_err(|_| Error::failed(format!("another process uses {}", dir.display())))?;
        self.issue_certificates(&config, id, &dir, state)?;
        // The disk may be full.
        if !std::fs::read_to_string(&file).is_ok_and(|written| written == text) {
            replace(&file, &text)?;
        }
        if let Some(backup) = self.path("restore")? {
            self.warnings.extend(bump.warning().map(str::to_owned));
            refuse_etcd_snapshot(&backup)?;
            let target = RestoreTarget { id, data_dir: data_dir.clone(), key_file: None };
            let origin = restore(&backup, &config, &[target], bump, &FirstStarts::new(state, [&*dir])).map_err(
                |error| {
                    let advice = "--restore is for one start, with an empty directory and a new --initial-cluster-token; \
                                  leave out --bump-revision to get a safe one";
                    let general = error.hint.as_ref().map(|hint| format!("; in general, {hint}")).unwrap_or_default();
                    error.hint(format!("{advice}{general}"))
                },
            )?;
            self.warnings.extend(origin.warning().map(str::to_owned));
        }
        let create = create.filter(|_| self.text("restore").is_empty()).map(|id| id.0);
        Ok(EtcdNode {
            config,
            start: NodeStart { id, data_dir, create, is_static: true, ..NodeStart::default() },
            lock,
        })
    }

    /// Loads the cluster configuration of a node that has run before from `file`.
    ///
    /// If `file` is unreadable or belongs to another cluster, the configuration is rebuilt from the flags. This fails
    /// unless the flags describe the node and the cluster in `identity`.
    fn earlier_config(&self, file: &Path, data_dir: &Path, identity: &Identity) -> Result<ClusterConfig> {
        let error = match ClusterConfig::load(file) {
            Ok(config) if config.cluster_id == identity.cluster_id => return Ok(config),
            Ok(_) => {
                Error::usage(format!("{} is not the configuration of this node's cluster", file.display()))
            }
            Err(error) => error.into(),
        };
        let mut config = ClusterConfig::defaults(registry::default_protocol());
        let id = self.found(&mut config)?;
        let is_same_cluster = if config.members.len() == 1 {
            // The cluster of a single node has a random id.
            PeerMarkers::read(&RealDisk, data_dir)?.of.is_empty()
        } else {
            config.cluster_id == identity.cluster_id
        };
        if is_same_cluster && id == identity.node {
            return Ok(config);
        }
        Err(error.hint("pass the --name, --initial-cluster and --initial-cluster-token of the first start"))
    }

    fn path(&self, name: &str) -> Result<Option<PathBuf>> {
        self.value::<String>(name)?.as_deref().map(absolute).transpose()
    }

    /// Fills in the members and the cluster id of `config` from `--initial-cluster` and related flags. Returns the id
    /// of the member named by `--name`.
    fn found(&self, config: &mut ClusterConfig) -> Result<NodeId> {
        let own = self.text("name");
        let invalid = |why: &str| self.invalid("initial-cluster", why);
        let mut members = BTreeMap::new();
        for member in self.text("initial-cluster").split_terminator(',') {
            let (name, url) = member.trim().split_once('=').ok_or_else(|| invalid("write NAME=URL,..."))?;
            members.entry(name).or_insert(Urls::parse(url).map_err(|why| invalid(&why))?);
        }
        let listening = self.urls("listen-peer-urls")?;
        if members.is_empty() {
            members.insert(own, listening.clone());
        }
        let id = members
            .keys()
            .position(|name| *name == own)
            .ok_or_else(|| invalid(&format!("it lacks --name={own}")))?;
        let member = |(id, (name, urls)): (NodeId, (&&str, &Urls))| {
            let mut member = MemberConfig::new(id, urls.reachable());
            member.endpoints.name = Some((*name).to_owned());
            member
        };
        config.members = (1..).map(NodeId).zip(&members).map(member).collect();
        if members.len() == 1 {
            config.created_ms = Some(wall_time().0);
            return Ok(NodeId(1));
        }
        if members.values().any(|urls| urls.uses_tls != listening.uses_tls) {
            return Err(invalid("all its URLs need the scheme of --listen-peer-urls"));
        }
        let advertised = self.urls("initial-advertise-peer-urls")?;
        if !advertised.is_empty() && advertised.reachable() != members[own].reachable() {
            return Err(invalid(&format!("the URL of {own} is not that in --initial-advertise-peer-urls")));
        }
        let add = |hash: Sha256, (name, urls): (&&str, &Urls)| {
            hash.chain_update(format!("\0{name}={}", urls.reachable()))
        };
        let digest =
            members.iter().fold(Sha256::new_with_prefix(self.text("initial-cluster-token")), add).finalize();
        config.cluster_id = (digest.first_chunk().copied().map_or(0, u64::from_be_bytes) >> 1).max(1);
        Ok(NodeId::from_position(id))
    }

    fn bump(&self, config: &ClusterConfig) -> Result<RevisionBump> {
        let bump_revision = self.value::<u64>("bump-revision")?.map(|it| it.min(1 << 52) as i64);
        match (self.text("restore"), bump_revision) {
            ("", Some(_)) => Err(self.invalid("bump-revision", "it needs --restore")),
            // The members have no common time from which to derive it.
            (file, None) if !file.is_empty() && config.members.len() > 1 => {
                let saved = read_backup(file.as_ref(), |input| input)?.state.revision();
                Err(Error::usage(format!(
                    "--restore needs the same bump on all members, above all earlier revisions: add --bump-revision={}",
                    RevisionBump::default().restoration(Some(wall_time().0)).first_revision(saved) - saved
                )))
            }
            _ => Ok(RevisionBump { bump_revision, mark_compacted: None }),
        }
    }

    /// Chooses the id for this member's new data directory, depending on whether `--initial-cluster-state` is `new` or
    /// `existing`.
    fn data_id(&self, config: &ClusterConfig) -> Result<DataId> {
        let invalid = |why| Err(self.invalid("initial-cluster-state", why));
        match self.text("initial-cluster-state") {
            "new" => Ok(DataId::BOOTSTRAP),
            "existing" if config.members.len() == 1 => {
                invalid("this member has no data, and there is no other")
            }
            "existing" if !self.text("restore").is_empty() => invalid("--restore is for a new cluster"),
            "existing" => Ok(new_data_id()),
            _ => invalid("use `new` or `existing`"),
        }
    }

    fn add_addresses(&self, config: &mut ClusterConfig, id: NodeId) -> Result<()> {
        let both = format!("{},{}", self.text("listen-client-urls"), self.text("listen-client-http-urls"));
        let clients = Urls::parse(&both).map_err(|why| self.invalid("listen-client-urls", why))?;
        let peers = self.urls("listen-peer-urls")?;
        let metrics = self.urls("listen-metrics-urls")?;
        if metrics.uses_tls {
            return Err(
                self.invalid("listen-metrics-urls", "use http; the client URLs serve the metrics with TLS")
            );
        }
        config.client_tls = match (clients.uses_tls, self.text("trusted-ca-file")) {
            (true, "") if !self.is_set("client-cert-auth") => ClientPolicy::Required,
            (true, _) => ClientPolicy::Certificate,
            (false, _) if self.is_set("client-cert-auth") => {
                return Err(self.invalid("client-cert-auth", "the client URLs must be https"));
            }
            (false, _) => ClientPolicy::Optional,
        };
        let advertised = self.urls("advertise-client-urls")?;
        let is_alone = config.members.len() == 1;
        let own = config.members.iter_mut().find(|member| member.id == id);
        let own = own
            .ok_or_else(|| Error::failed(format!("cluster.toml in the data directory has no member {id}")))?;
        if is_alone {
            // Only the commands of consensusctl call this port. Harnesses advertise another than they listen on.
            own.address = peers.reachable();
        }
        own.endpoints.listen = peers.listen();
        own.endpoints.client_address =
            Some(if advertised.is_empty() { &clients } else { &advertised }.reachable());
        own.endpoints.client_listen = clients.listen();
        own.endpoints.metrics_listen = metrics.listen();
        Ok(())
    }

    /// Translates all flags except those for the members and the certificates.
    fn settings(&mut self) -> Result<ClusterConfig> {
        let mut config = ClusterConfig::defaults(registry::default_protocol());
        "etcd".clone_into(&mut config.name);
        config.quota_bytes = match self.value::<i64>("quota-backend-bytes")? {
            Some(..0) => Some(i64::MAX.unsigned_abs()),
            bytes => bytes.map(i64::unsigned_abs).filter(|bytes| *bytes > 0),
        };
        let retention = "auto-compaction-retention";
        match self.text("auto-compaction-mode") {
            "revision" => config.history.revisions = self.value(retention)?.filter(|count| *count > 0),
            "periodic" => {
                let seconds = match self.text(retention).parse::<u32>() {
                    Ok(hours) => 3600 * u64::from(hours),
                    Err(_) => {
                        self.duration(retention)?.map_or(0, |time| time.as_secs().clamp(1, u32::MAX.into()))
                    }
                };
                config.history.time = (seconds > 0).then(|| Duration::from_mins(seconds.div_ceil(60)));
            }
            _ => return Err(self.invalid("auto-compaction-mode", "use `periodic` or `revision`")),
        }
        let heartbeat = self.value::<u32>("heartbeat-interval")?;
        let timeout = self.value::<u32>("election-timeout")?;
        if heartbeat.or(timeout).is_some() {
            // The other one has etcd's default.
            let heartbeat = i64::from(heartbeat.unwrap_or(100));
            let timeout = i64::from(timeout.unwrap_or(1000));
            let options = [
                ("heartbeat_interval_ms", heartbeat),
                ("election_timeout_min_ms", timeout),
                ("election_timeout_max_ms", 2 * timeout),
            ];
            config.options.extend(options.map(|(name, ms)| (name.to_owned(), ms.into())));
        }
        let api = config.api;
        let progress = self.duration("watch-progress-notify-interval")?;
        let request_bytes = self.value("max-request-bytes")?.unwrap_or(api.max_request_bytes);
        if request_bytes > ApiSettings::LARGEST_REQUEST {
            self.warnings.push(format!("--max-request-bytes is lowered to {}", ApiSettings::LARGEST_REQUEST));
        }
        config.api = ApiSettings {
            max_request_bytes: request_bytes.min(ApiSettings::LARGEST_REQUEST),
            max_txn_ops: self.value("max-txn-ops")?.unwrap_or(api.max_txn_ops),
            watch_progress_ms: progress
                .map_or(api.watch_progress_ms, |time| (time.as_millis() as u64).max(100)),
            token_lifetime_seconds: self.value("auth-token-ttl")?.unwrap_or(api.token_lifetime_seconds),
        };
        config.api.check().map_err(Error::usage)?;
        config.log.filter = match self.text("log-level") {
            level @ ("debug" | "info" | "warn" | "error") => level.to_owned(),
            "panic" | "fatal" => "error".to_owned(),
            _ => return Err(self.invalid("log-level", "use debug, info, warn or error")),
        };
        config.log.format = match self.text("log-format") {
            "console" => LogFormat::Text,
            "json" => LogFormat::Json,
            _ => return Err(self.invalid("log-format", "use `console` or `json`")),
        };
        Ok(config)
    }
}

fn absolute(path: &str) -> Result<PathBuf> {
    std::path::absolute(path).map_err(|error| Error::at("cannot find", path.as_ref(), &error))
}
