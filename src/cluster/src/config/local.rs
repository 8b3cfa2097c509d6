//! The settings that concern only one node: its further addresses, and its log.

use std::collections::BTreeMap;
use std::path::PathBuf;

use consensusctl_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{ClusterConfig, MemberConfig, check_address, check_listen_address, host_of, is_valid_name};

/// A member's optional name and additional addresses.
///
/// The member's main address is not included, because it is part of the replicated membership. Addresses have the form
/// `host:port`. The listen fields accept several addresses, separated by commas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// The member's name, for people.
    pub name: Option<String>,
    /// Where the member listens, instead of its address.
    pub listen: Option<String>,
    /// Where clients reach the member, if its address is only for peers.
    pub client_address: Option<String>,
    /// Where the member listens for clients, instead of its `client_address`.
    pub client_listen: Option<String>,
    /// Where the member serves metrics and health checks without TLS.
    pub metrics_listen: Option<String>,
}

impl Endpoints {
    /// Derives the endpoints of a new member at `address` from those of the existing members, `models`.
    ///
    /// An endpoint is set only if all existing members follow the same pattern. For example, if each serves metrics on
    /// the same port of its own host, so does the new member.
    pub(crate) fn like(models: &[MemberConfig], address: &str) -> Self {
        let common = |field: fn(&Self) -> &Option<String>| {
            let mut all = models.iter().map(|model| {
                let (host, port) = field(&model.endpoints).as_ref()?.rsplit_once(':')?;
                // On the same host, the model may still use its port.
                let is_usable = model.host() != host_of(address);
                is_usable
                    .then(|| format!("{}:{port}", if host == model.host() { host_of(address) } else { host }))
            });
            all.next()?.filter(|first| all.all(|other| other.as_ref() == Some(first)))
        };
        let port = |address: &str| address[host_of(address).len()..].to_owned();
        let client_address = common(|it| &it.client_address).filter(|it| host_of(it) == host_of(address));
        Self {
            name: None,
            listen: common(|it| &it.listen).filter(|it| port(it) == port(address)),
            client_listen: common(|it| &it.client_listen).filter(|_| client_address.is_some()),
            client_address,
            metrics_listen: common(|it| &it.metrics_listen),
        }
    }

    /// Returns the fields as key-value pairs for the member's section of the configuration file.
    pub(super) fn settings(self) -> [(&'static str, Option<String>); 5] {
        [
            ("name", self.name),
            ("listen", self.listen),
            ("client_address", self.client_address),
            ("client_listen", self.client_listen),
            ("metrics_listen", self.metrics_listen),
        ]
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if let Some(name) = self.name.as_ref().filter(|name| !is_valid_name(name)) {
            return Err(format!("invalid name {name:?}: use 1 to 64 letters, digits, `-`, `_` or `.`"));
        }
        if self.client_listen.is_some() && self.client_address.is_none() {
            return Err("`client_listen` needs a `client_address`".to_owned());
        }
        self.client_address.iter().try_for_each(|address| check_address(address))?;
        [&self.listen, &self.client_listen, &self.metrics_listen]
            .into_iter()
            .flatten()
            .flat_map(|it| it.split(','))
            .try_for_each(check_listen_address)
    }
}

/// How a process logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LogConfig {
    /// Levels and `TARGET=LEVEL` pairs.
    #[serde(rename = "log")]
    pub filter: String,
    /// The form of each line.
    #[serde(rename = "log_format")]
    pub format: LogFormat,
    /// The file to log to, instead of standard error. The path may contain `{id}`.
    #[serde(rename = "log_file")]
    pub file: Option<PathBuf>,
    /// The size at which the log file is rotated, in bytes.
    #[serde(rename = "log_file_max_bytes")]
    pub max_bytes: u64,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { filter: "info".to_owned(), format: LogFormat::Text, file: None, max_bytes: 16 << 20 }
    }
}

/// The form of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// The time, the level, the target, the message and its fields.
    Text,
    /// One JSON object with the time, the level, the target, the message and its fields.
    Json,
}

impl ClusterConfig {
    /// The settings of a node by name, such as `raft.heartbeat_interval_ms`, in TOML's syntax. Members and keys are left out.
    pub fn settings_of(&self, id: NodeId) -> BTreeMap<String, String> {
        // The id may be too large for a table.
        let mut table: toml::Table =
            Self { cluster_id: 1, created_ms: None, ..self.clone() }.to_toml().parse().unwrap_or_default();
        table.retain(|name, _| {
            ![
                "cluster_id",
                "operator_key",
                "member",
                "bootstrap_member",
                "client",
                "first_keys",
                "checkpoint",
            ]
            .contains(&name)
        });
        table.extend(
            self.member(id)
                .and_then(|it| toml::Value::try_from(&it.endpoints).ok())
                .map(|it| ("member".to_owned(), it)),
        );
        let mut open = Vec::from_iter(table);
        let mut settings = BTreeMap::new();
        open.extend(self.member(id).map(|it| ("member.address".to_owned(), it.address.as_str().into())));
        while let Some((name, value)) = open.pop() {
            match value {
                toml::Value::Table(table) => {
                    open.extend(table.into_iter().map(|(key, it)| (format!("{name}.{key}"), it)));
                }
                value => drop(settings.insert(name, value.to_string())),
            }
        }
        settings
    }

    /// Takes those settings from `new` that can change while a node runs. Returns the names of the other settings that
    /// differ.
    pub fn reload(&mut self, new: &Self, id: NodeId) -> Vec<String> {
        self.quota_bytes = new.quota_bytes;
        self.history = new.history;
        self.slow_request = new.slow_request;
        self.log.filter.clone_from(&new.log.filter);
        if self.pki.is_some() && new.pki.is_some() {
            self.pki.clone_from(&new.pki);
        }
        let old = self.settings_of(id);
        let new = new.settings_of(id);
        let removed = old.keys().filter(|name| !new.contains_key(*name));
        new.keys().filter(|name| old.get(*name) != new.get(*name)).chain(removed).cloned().collect()
    }
}
