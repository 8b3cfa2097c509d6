//! `cluster.toml`: the configuration of a cluster.
//!
//! The file is parsed strictly. An unknown key, a duplicate id or address, or a value out of range is an error that
//! names the line, because a setting that is silently ignored is noticed only when it is needed. Missing settings have
//! the defaults shown in the commented `cluster.toml` at the top of the repository.
//!
//! Members are given in one of two forms: `nodes`, `host` and `base_port` for a cluster on one machine, or one
//! `[[member]]` with `id` and `address` per node for a cluster that spans several. A member is identified by its id;
//! its address may change.
//!
//! A cluster has an id, generated at random when it is created. It separates the cluster's data, links and signatures
//! from those of all other clusters, even one with the same members. A file without an id is a [`Draft`], which can
//! only be used to create a new cluster.
//!
//! If the protocol signs messages, each member and each `[[client]]` also has a `public_key`. The private keys are in
//! [key files](key_file), which a member or client can name with `key_file`, relative to the configuration's directory.

mod checkpoint;
mod draft;
mod edit;
mod error;
mod etcd;
mod file;
pub mod key_file;
mod keys;
mod local;
pub(crate) mod pki;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use consensusctl_core::{Configuration, NodeId, PublicKey, TrustedCheckpoint};
use consensusctl_kv::{HistoryLimits, Setting};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_server::registry::{self, Entry};
use consensusctl_server::{ApiSettings, DEFAULT_SLOW_REQUEST, StoreLimits, memory_budget};
use consensusctl_wal::Identity;
use consensusctl_wal::WalOptions;
pub use draft::{Draft, with_cluster_id};
pub use edit::{rewrite, write_checkpoint};
pub use error::ConfigError;
pub use etcd::EtcdSettings;
pub(crate) use etcd::EtcdTls;
pub use file::{check_address, check_listen_address};
pub(crate) use keys::MAKE_KEYS;
pub use keys::parse_key_owner;
pub use local::{Endpoints, LogConfig, LogFormat};
pub use pki::{Pki, for_node, read_pair, read_public};

pub use crate::os::paths::is_valid_name;

/// The most nodes in a cluster. More replicas slow every write down without a useful gain in fault tolerance.
pub const MAX_NODES: usize = 31;
/// The shortest request timeout that can reasonably be met.
const MIN_REQUEST_TIMEOUT_MS: u64 = 100;
/// The minimum size of a log segment, in bytes.
///
/// A segment of this size fits the largest request that the default settings allow (1.5 MiB), with its encoding
/// overhead.
pub const MIN_SEGMENT_BYTES: u64 = 2 << 20;
pub(crate) const MIN_QUOTA_BYTES: u64 = *Setting::QuotaBytes.range().start();
const MAX_KEEP_MINUTES: u64 = *Setting::KeepMinutes.range().end();
/// The default request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    /// The member's id, starting at 1.
    pub id: NodeId,
    /// Where others reach the member, as `host:port`.
    pub address: String,
    /// The member's optional name, and its optional addresses for listening, for clients and for metrics.
    pub endpoints: Endpoints,
    /// The key that verifies the member's signatures, if the protocol signs.
    pub public_key: Option<PublicKey>,
    /// The file with the member's private key, if configured.
    pub key_file: Option<PathBuf>,
}

impl MemberConfig {
    /// A member without a key.
    pub fn new(id: NodeId, address: impl Into<String>) -> Self {
        Self {
            id,
            address: address.into(),
            endpoints: Endpoints::default(),
            public_key: None,
            key_file: None,
        }
    }

    /// Whether the member's key-value API is reachable only from its own machine.
    ///
    /// Every host name other than `localhost` is assumed to be reachable from other machines.
    pub fn is_local(&self) -> bool {
        self.exposed_address().is_none()
    }

    /// The first address at which the member serves the store and which other hosts may be able to reach.
    pub fn exposed_address(&self) -> Option<&str> {
        let Endpoints { listen, client_address, client_listen, .. } = &self.endpoints;
        let all = [client_listen, client_address, listen].into_iter().flatten().chain([&self.address]);
        all.flat_map(|it| it.split(',')).find(|address| !is_local(address))
    }

    /// Where clients reach the member.
    pub fn client_address(&self) -> &str {
        self.endpoints.client_address.as_ref().unwrap_or(&self.address)
    }

    /// The host in the member's address.
    pub fn host(&self) -> &str {
        host_of(&self.address)
    }
}

pub(crate) fn is_local(address: &str) -> bool {
    let host = host_of(address).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// A client that signs its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// The client's id, starting at [`NodeId::FIRST_CLIENT`].
    pub id: NodeId,
    /// The key that verifies the client's signatures.
    pub public_key: PublicKey,
    /// The file with the client's private key, if configured.
    pub key_file: Option<PathBuf>,
}

/// The configuration of a cluster, validated and with all defaults filled in.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterConfig {
    /// The cluster's name, which is also the name of its directory.
    pub name: String,
    /// The cluster's id. A node refuses data and peers of a cluster with another id. Never 0.
    pub cluster_id: u64,
    /// When the cluster was created, in milliseconds since 1970, or `None` if the configuration file does not record
    /// it.
    ///
    /// See also [`RevisionBump`](crate::RevisionBump).
    pub created_ms: Option<u64>,
    /// The name of the cluster's protocol in [`consensusctl_server::registry`].
    pub protocol: &'static str,
    /// The cluster's members, sorted by id.
    pub members: Vec<MemberConfig>,
    /// The members that the cluster was created with. Empty if they are the same as `members`.
    ///
    /// If this list is not empty, no node starts with `--create`. Under BFT, the keys of the original members are the
    /// root of trust for all later configurations.
    pub bootstrap_members: Vec<MemberConfig>,
    /// The key of the operator, who signs membership changes. `None` if the protocol does not sign, or as long as no
    /// keys are generated.
    pub operator_key: Option<PublicKey>,
    /// The clients whose signed requests are accepted, sorted by id. Empty if the protocol does not sign.
    pub clients: Vec<ClientConfig>,
    /// The keys of the clients and of the operator that the cluster started with, if they have changed since.
    pub first_keys: BTreeMap<NodeId, PublicKey>,
    /// The newest configuration that the operator has verified; `None` until the members or keys first change. See
    /// [`trusted`](Self::trusted).
    pub checkpoint: Option<TrustedCheckpoint>,
    /// Which clients the nodes accept.
    pub client_tls: ClientPolicy,
    /// Whether the operator accepts clients without TLS on other hosts.
    pub insecure: bool,
    /// Where certificates come from, if not from the cluster's own CA.
    pub pki: Option<Box<Pki>>,
    /// The limits of etcd's API.
    pub api: ApiSettings,
    /// How long a request may take before it is rejected.
    pub request_timeout: Duration,
    /// The size of a log segment on disk, in bytes.
    pub segment_bytes: u64,
    /// The memory that the store may need, in bytes. `None` leaves the quota unchanged; see [`StoreLimits`].
    pub quota_bytes: Option<u64>,
    /// The memory that the calls of clients may take in each node, in bytes. With `None`, a part of the node's
    /// memory.
    pub call_memory_bytes: Option<u64>,
    /// How much of the history is kept.
    pub history: HistoryLimits,
    /// Where `consensusctl node` stores its data. A supervised cluster stores everything in its state directory.
    pub data_dir: Option<PathBuf>,
    /// How nodes log.
    pub log: LogConfig,
    /// Requests that take at least this long are logged as slow.
    pub slow_request: Duration,
    /// Whether nodes record what happens, for `ui`, `top` and `trace`.
    pub record_events: bool,
    /// The protocol's own section of the file.
    pub options: toml::Table,
    /// What only etcd's flags can say, if the configuration was translated from them.
    pub etcd: Option<Box<EtcdSettings>>,
}

impl ClusterConfig {
    /// Advice on generating keys, to append to a hint about a missing private key. Empty if the members already have
    /// public keys, because new keys would not match them.
    pub fn how_to_make_keys(&self) -> String {
        if self.members.iter().any(|member| member.public_key.is_some()) {
            String::new()
        } else {
            format!("; {MAKE_KEYS}")
        }
    }

    /// Whether a node may listen at these comma-separated addresses, which the file does not name.
    pub fn may_listen_at(&self, addresses: &str) -> bool {
        self.client_tls != ClientPolicy::Optional || self.insecure || addresses.split(',').all(is_local)
    }

    /// A new cluster with the protocol's defaults.
    pub fn defaults(protocol: &'static Entry) -> Self {
        Self {
            name: protocol.name.to_owned(),
            cluster_id: new_cluster_id(),
            created_ms: None,
            protocol: protocol.name,
            members: local_members("127.0.0.1", protocol.default_port, protocol.default_nodes as usize),
            bootstrap_members: Vec::new(),
            operator_key: None,
            clients: Vec::new(),
            first_keys: BTreeMap::new(),
            checkpoint: None,
            client_tls: ClientPolicy::default(),
            insecure: false,
            pki: None,
            api: ApiSettings::default(),
            request_timeout: REQUEST_TIMEOUT,
            segment_bytes: WalOptions::default().segment_bytes,
            quota_bytes: None,
            call_memory_bytes: None,
            history: HistoryLimits::default(),
            data_dir: None,
            log: LogConfig::default(),
            slow_request: DEFAULT_SLOW_REQUEST,
            record_events: true,
            options: (protocol.default_options)(),
            etcd: None,
        }
    }

    /// Returns the settings for a newly generated configuration file.
    ///
    /// The storage quota is sized for this machine. Automatic compaction is enabled, so that an unattended cluster does
    /// not reach the quota. It keeps five minutes of history, because Kubernetes needs that much.
    pub fn generated(protocol: &'static Entry) -> Self {
        let config = Self::defaults(protocol);
        let quota = (config.store_limits().default_quota() >> 20 << 20).max(MIN_QUOTA_BYTES);
        let history = HistoryLimits { revisions: Some(10_000), time: Some(Duration::from_mins(5)) };
        Self { quota_bytes: Some(quota), history, ..config }
    }

    /// Returns the store's limits: the configured quota and history retention, and the memory available to this
    /// process.
    pub(crate) fn store_limits(&self) -> StoreLimits {
        StoreLimits {
            quota: self.quota_bytes,
            memory: memory_budget(),
            history: self.history,
            is_like_etcd: self.etcd.is_some(),
        }
    }

    /// Returns the protocol's options, with `max_request_bytes` raised if necessary to fit the largest command that the
    /// API accepts.
    pub(crate) fn protocol_options(&self) -> toml::Table {
        let mut options = self.options.clone();
        if let Some(toml::Value::Integer(bytes)) = options.get_mut("max_request_bytes") {
            *bytes = (*bytes).max(self.api.max_command_bytes() as i64);
        }
        options
    }

    /// The registry's entry for the configured protocol.
    pub fn entry(&self) -> &'static Entry {
        // The name was looked up in the registry when the configuration was created.
        registry::find(self.protocol).expect("a configuration names a registered protocol")
    }

    /// The membership that the cluster was created with.
    pub fn bootstrap(&self) -> Configuration {
        let bootstrap_members =
            if self.bootstrap_members.is_empty() { &self.members } else { &self.bootstrap_members };
        Configuration::bootstrap(bootstrap_members.iter().map(|member| (member.id, member.address.clone())))
    }

    /// The membership that is trusted without further proof: the checkpoint in the configuration file, or else the
    /// cluster's initial members.
    pub fn trusted(&self) -> TrustedCheckpoint {
        let min_faults = self.entry().max_faults(self.bootstrap().ids().count() as u64) as usize;
        self.checkpoint.unwrap_or(TrustedCheckpoint { min_faults, ..TrustedCheckpoint::default() })
    }

    /// Records the bootstrap members. Call this before a membership change.
    pub fn keep_bootstrap_members(&mut self) {
        if self.bootstrap_members.is_empty() {
            self.bootstrap_members = self
                .members
                .iter()
                .map(|member| MemberConfig {
                    key_file: None,
                    endpoints: Endpoints::default(),
                    ..member.clone()
                })
                .collect();
        }
    }

    /// Makes the current members and keys the bootstrap configuration.
    pub fn start_over(&mut self) {
        self.bootstrap_members.clear();
        self.first_keys.clear();
        self.checkpoint = None;
    }

    /// The identity that this member's files record as their owner.
    pub fn identity_of(&self, id: NodeId) -> Identity {
        Identity { cluster_id: self.cluster_id, node: id, protocol: self.protocol.to_owned() }
    }

    /// The member with this id.
    pub fn member(&self, id: NodeId) -> Option<&MemberConfig> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// A random id for a new cluster. TOML integers are signed, so it has 63 bits.
pub fn new_cluster_id() -> u64 {
    rand::random_range(1..=u64::MAX >> 1)
}

fn local_members(host: &str, base_port: u16, count: usize) -> Vec<MemberConfig> {
    let member =
        |i| MemberConfig::new(NodeId::from_position(i), format!("{host}:{}", usize::from(base_port) + i));
    (0..count).map(member).collect()
}

#[cfg(test)]
mod tests;
