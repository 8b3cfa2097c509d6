//! Parsing configuration files strictly, and writing the effective configuration of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use consensusctl_core::text::counted;
use consensusctl_core::{InvalidOption, NodeId};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_net::transport::is_wildcard;
use consensusctl_server::registry::{self, Entry, protocols};
use consensusctl_server::{ApiSettings, MIN_CALL_MEMORY};
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use super::checkpoint::FileCheckpoint;
use super::error::{ParseError, error_at, not_valid};
use super::keys::{FileClient, KeyReader, check_members};
use super::{
    ClusterConfig, Endpoints, LogConfig, LogFormat, MAX_KEEP_MINUTES, MAX_NODES, MIN_QUOTA_BYTES,
    MIN_REQUEST_TIMEOUT_MS, MIN_SEGMENT_BYTES, MemberConfig, Pki, host_of,
};

/// The hint for a configuration in the legacy JSON format, which explains how to rewrite it as TOML.
const JSON_HINT: &str = "write it as TOML: `protocol = \"raft\"` and, for each node, a section `[[member]]` with \
                         `id = 1` and `address = \"127.0.0.1:5001\"`; cluster.toml at the top of the repository shows \
                         all settings";

/// The settings outside the protocols' sections that are numbers.
const NUMERIC_SETTINGS: [&str; 11] = [
    "cluster_id",
    "nodes",
    "base_port",
    "request_timeout_ms",
    "segment_bytes",
    "call_memory_bytes",
    "quota_bytes",
    "keep_revisions",
    "keep_minutes",
    "log_file_max_bytes",
    "slow_request_ms",
];

/// The contents of a cluster's configuration file, excluding the protocol-specific sections.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    name: Option<Spanned<String>>,
    cluster_id: Option<Spanned<u64>>,
    created_ms: Option<u64>,
    protocol: Option<Spanned<String>>,
    nodes: Option<Spanned<usize>>,
    host: Option<Spanned<String>>,
    base_port: Option<Spanned<u64>>,
    request_timeout_ms: Option<Spanned<u64>>,
    segment_bytes: Option<Spanned<u64>>,
    call_memory_bytes: Option<Spanned<u64>>,
    quota_bytes: Option<Spanned<u64>>,
    keep_revisions: Option<Spanned<u64>>,
    keep_minutes: Option<Spanned<u64>>,
    data_dir: Option<PathBuf>,
    log: Option<String>,
    log_format: Option<LogFormat>,
    log_file: Option<PathBuf>,
    log_file_max_bytes: Option<Spanned<u64>>,
    slow_request_ms: Option<Spanned<u64>>,
    record_events: Option<bool>,
    #[serde(default)]
    client_tls: FileClientTls,
    operator_key: Option<Spanned<String>>,
    #[serde(default)]
    member: Vec<FileMember>,
    #[serde(default)]
    bootstrap_member: Vec<FileMember>,
    #[serde(default)]
    client: Vec<FileClient>,
    #[serde(default)]
    first_keys: BTreeMap<String, Spanned<String>>,
    checkpoint: Option<FileCheckpoint>,
    pki: Option<Box<Pki>>,
    api: Option<Spanned<ApiSettings>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileClientTls {
    mode: Option<Spanned<String>>,
    #[serde(default)]
    insecure: bool,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileMember {
    id: Spanned<NodeId>,
    address: Spanned<String>,
    public_key: Option<Spanned<String>>,
    key_file: Option<Spanned<PathBuf>>,
    name: Option<String>,
    listen: Option<String>,
    client_address: Option<String>,
    client_listen: Option<String>,
    metrics_listen: Option<String>,
}

impl ClusterConfig {
    /// Formats the store's quota and history limits as lines of the configuration file. Limits that are not set are
    /// omitted.
    pub fn store_settings(&self) -> String {
        let limits = [
            ("quota_bytes", self.quota_bytes),
            ("keep_revisions", self.history.revisions),
            ("keep_minutes", self.history.time.map(|time| time.as_secs() / 60)),
        ];
        limits.into_iter().filter_map(|(name, limit)| Some(format!("{name} = {}\n", limit?))).collect()
    }

    /// Writes the configuration with all defaults spelled out, so that later versions read it the same way.
    pub fn to_toml(&self) -> String {
        let mut text = String::new();
        let quoted = |value: &str| toml::Value::String(value.to_owned()).to_string();
        // Writing to a string cannot fail.
        let _ = writeln!(text, "name = {}", quoted(&self.name));
        let _ = writeln!(text, "cluster_id = {:#018x}", self.cluster_id);
        text.extend(self.created_ms.map(|time| format!("created_ms = {time}\n")));
        let _ = writeln!(text, "protocol = {}", quoted(self.protocol));
        let _ = writeln!(text, "request_timeout_ms = {}", self.request_timeout.as_millis());
        let _ = writeln!(text, "segment_bytes = {}", self.segment_bytes);
        text.extend(self.call_memory_bytes.map(|bytes| format!("call_memory_bytes = {bytes}\n")));
        text.push_str(&self.store_settings());
        if let Some(dir) = &self.data_dir {
            let _ = writeln!(text, "data_dir = {}", quoted(&dir.to_string_lossy()));
        }
        text.push_str(&toml::to_string(&self.log).unwrap_or_default());
        let _ = writeln!(text, "slow_request_ms = {}", self.slow_request.as_millis());
        let _ = writeln!(text, "record_events = {}", self.record_events);
        if let Some(key) = &self.operator_key {
            let _ = writeln!(text, "operator_key = \"{key}\"");
        }
        let _ = write!(text, "\n[api]\n{}", toml::to_string(&self.api).unwrap_or_default());
        let _ = writeln!(text, "\n[client_tls]\nmode = {}", quoted(self.client_tls.name()));
        let is_exposed = !self.members.iter().all(MemberConfig::is_local);
        if self.insecure || (self.client_tls == ClientPolicy::Optional && is_exposed) {
            text.push_str("insecure = true\n");
        }
        let members = self.members.iter().map(|member| ("member", member));
        for (section, member) in
            members.chain(self.bootstrap_members.iter().map(|member| ("bootstrap_member", member)))
        {
            let address = quoted(&member.address);
            let _ = writeln!(text, "\n[[{section}]]\nid = {}\naddress = {address}", member.id);
            text.push_str(&toml::to_string(&member.endpoints).unwrap_or_default());
            text.push_str(&super::keys::lines(member.public_key.as_ref(), member.key_file.as_deref()));
        }
        for client in &self.clients {
            let _ = writeln!(text, "\n[[client]]\nid = {}", client.id);
            text.push_str(&super::keys::lines(Some(&client.public_key), client.key_file.as_deref()));
        }
        if !self.first_keys.is_empty() {
            text.push_str("\n[first_keys]\n");
        }
        for (id, key) in &self.first_keys {
            let _ = writeln!(text, "{} = \"{key}\"", super::keys::key_owner(*id));
        }
        if let Some(checkpoint) = &self.checkpoint {
            let _ = write!(text, "\n[checkpoint]\n{}", super::checkpoint::lines(checkpoint));
        }
        if let Some(pki) = &self.pki {
            let _ =
                write!(text, "\n{}", toml::to_string(&BTreeMap::from([("pki", pki)])).unwrap_or_default());
        }
        if !self.options.is_empty() {
            let _ = writeln!(text, "\n[{}]\n{}", self.protocol, self.options);
        }
        text
    }
}

/// Parses a configuration. Also returns the position of its cluster id, if it has one.
pub(super) fn parse(
    text: &str,
    wanted: Option<&'static Entry>,
) -> Result<(ClusterConfig, Option<Range<usize>>), ParseError> {
    if text.trim_start().starts_with('{') {
        let message = "this file is JSON, but the configuration must be TOML".to_owned();
        return Err(ParseError { at: Some(0..0), message, hint: Some(JSON_HINT.to_owned()) });
    }
    let mut document = DeTable::parse(text).map_err(|error| not_valid(text, &error))?;
    let mut sections = take_sections(text, &mut document)?;
    check_numbers(document.get_ref())?;
    let span = document.span();
    let rest = Spanned::new(span, DeValue::Table(document.into_inner()));
    let file =
        ConfigFile::deserialize(ValueDeserializer::from(rest)).map_err(|error| not_valid(text, &error))?;

    let entry = match (wanted, &file.protocol) {
        (Some(entry), _) => entry,
        (None, Some(name)) => registry::named(name.get_ref()).map_err(|why| error_at(name, why))?,
        (None, None) => registry::default_protocol(),
    };
    let mut config = ClusterConfig::defaults(entry);
    if let Some(name) = &file.name {
        if !super::is_valid_name(name.get_ref()) {
            return Err(error_at(
                name,
                "a name has 1 to 64 letters, digits, `-`, `_` or `.`, and starts with a letter or digit",
            ));
        }
        config.name.clone_from(name.get_ref());
    }
    let mut keys = KeyReader::new(entry);
    config.members = members(&file, entry, &mut keys)?;
    check_members(entry, &config.members).map_err(|message| ParseError { at: None, message, hint: None })?;
    config.clients = keys.clients(&file.client)?;
    config.operator_key = keys.key("the operator", file.operator_key.as_ref(), None)?.0;
    // Most bootstrap members are still members, with the same keys.
    config.bootstrap_members = listed(&file.bootstrap_member, &mut KeyReader::new(entry))?;
    config.first_keys = KeyReader::new(entry).first_keys(&file.first_keys)?;
    config.checkpoint = file.checkpoint.as_ref().map(FileCheckpoint::parse).transpose()?;
    config.client_tls = client_policy(&file, &config.members)?;
    config.insecure = file.client_tls.insecure;
    if let Some(pki) = &file.pki {
        let invalid = |why| ParseError { at: None, message: format!("[pki]: {why}"), hint: None };
        pki.check(config.members.iter().map(|member| member.id)).map_err(invalid)?;
    }
    config.pki = file.pki;
    if let Some(api) = file.api {
        api.get_ref().check().map_err(|why| error_at(&api, format!("[api]: {why}")))?;
        config.api = api.into_inner();
    }
    let timeout = at_least("request_timeout_ms", file.request_timeout_ms, MIN_REQUEST_TIMEOUT_MS)?;
    config.request_timeout = timeout.map_or(config.request_timeout, Duration::from_millis);
    let segment_bytes = at_least("segment_bytes", file.segment_bytes, MIN_SEGMENT_BYTES)?;
    config.segment_bytes = segment_bytes.unwrap_or(config.segment_bytes);
    config.call_memory_bytes = at_least("call_memory_bytes", file.call_memory_bytes, MIN_CALL_MEMORY)?;
    config.quota_bytes = at_least("quota_bytes", file.quota_bytes, MIN_QUOTA_BYTES)?;
    if let Some(minutes) = &file.keep_minutes {
        if !(1..=MAX_KEEP_MINUTES).contains(minutes.get_ref()) {
            let message = format!("keep_minutes must be between 1 and {MAX_KEEP_MINUTES}");
            return Err(error_at(minutes, message));
        }
        config.history.time = Some(Duration::from_secs(60 * minutes.get_ref()));
    }
    config.history.revisions = at_least("keep_revisions", file.keep_revisions, 1)?;
    config.data_dir = file.data_dir;
    config.created_ms = file.created_ms;
    config.log = LogConfig {
        filter: file.log.unwrap_or(config.log.filter),
        format: file.log_format.unwrap_or(config.log.format),
        file: file.log_file,
        max_bytes: at_least("log_file_max_bytes", file.log_file_max_bytes, 4096)?
            .unwrap_or(config.log.max_bytes),
    };
    config.slow_request = at_least("slow_request_ms", file.slow_request_ms, 1)?
        .map_or(config.slow_request, Duration::from_millis);
    config.record_events = file.record_events.unwrap_or(config.record_events);
    config.options.extend(sections.remove(entry.name).unwrap_or_default());
    let Some(id) = file.cluster_id else { return Ok((config, None)) };
    config.cluster_id = *id.get_ref();
    if config.cluster_id == 0 {
        return Err(error_at(&id, "cluster_id must not be 0"));
    }
    Ok((config, Some(id.span())))
}

/// The value of an optional setting that has a minimum.
fn at_least(name: &str, setting: Option<Spanned<u64>>, minimum: u64) -> Result<Option<u64>, ParseError> {
    match setting {
        Some(value) if *value.get_ref() < minimum => {
            Err(error_at(&value, format!("{name} must be at least {minimum}")))
        }
        _ => Ok(setting.map(Spanned::into_inner)),
    }
}

/// Determines which clients the nodes accept. A list of clients in `[pki.clients]` shuts all others out, whatever the mode.
fn client_policy(file: &ConfigFile, members: &[MemberConfig]) -> Result<ClientPolicy, ParseError> {
    let lists_clients = file.pki.as_ref().is_some_and(|pki| pki.lists_clients());
    if lists_clients && file.client_tls.insecure {
        return Err(ParseError {
            at: None,
            message:
                "[pki.clients] admits only clients with a certificate, but [client_tls] has `insecure = true`"
                    .to_owned(),
            hint: Some("remove one of the two".to_owned()),
        });
    }
    let mode = client_mode(&file.client_tls, members)?;
    Ok(if lists_clients { ClientPolicy::Certificate } else { mode })
}

/// Determines the TLS policy for clients from the `[client_tls]` section.
///
/// If other hosts can reach a member, clients need a certificate by default. TLS can then be optional only with
/// `insecure = true`, because others on the network could read what clients send.
fn client_mode(section: &FileClientTls, members: &[MemberConfig]) -> Result<ClientPolicy, ParseError> {
    let exposed = members.iter().find(|member| !member.is_local());
    let Some(mode) = &section.mode else {
        return Ok(if exposed.is_none() || section.insecure {
            ClientPolicy::Optional
        } else {
            ClientPolicy::Certificate
        });
    };
    let named = ClientPolicy::ALL.into_iter().find(|policy| policy.name() == mode.get_ref());
    let policy = named.ok_or_else(|| {
        let known = ClientPolicy::ALL.map(|policy| format!("`{}`", policy.name())).join(", ");
        error_at(mode, format!("unknown mode `{}`: it must be one of {known}", mode.get_ref()))
    })?;
    match exposed {
        Some(member) if policy == ClientPolicy::Optional && !section.insecure => Err(ParseError {
            hint: Some("add `insecure = true` below [client_tls] if that is what you want".to_owned()),
            ..error_at(
                mode,
                format!(
                    "`optional` lets clients connect to {} without TLS, so others on the network could read what they send",
                    member.address
                ),
            )
        }),
        _ => Ok(policy),
    }
}

/// Checks the [`NUMERIC_SETTINGS`]. Quotes around a number are left to [`not_valid`], which shows how to write it.
fn check_numbers(settings: &DeTable<'_>) -> Result<(), ParseError> {
    for (key, value) in settings.iter().filter(|(key, _)| NUMERIC_SETTINGS.contains(&key.get_ref().as_ref()))
    {
        // This type holds no numbers above `i64::MAX`, but a cluster id may be one.
        let Ok(given) = toml::Value::deserialize(ValueDeserializer::from(value.clone())) else { continue };
        let is_quoted_number = given.as_str().is_some_and(|text| text.parse::<u64>().is_ok());
        if !is_quoted_number {
            registry::check_whole_number(key.get_ref(), &given)
                .map_err(|why| error_at(value, why.to_string()))?;
        }
    }
    Ok(())
}

/// Removes the protocols' own sections from the document and lets each protocol validate its section.
fn take_sections(
    text: &str,
    document: &mut Spanned<DeTable<'_>>,
) -> Result<BTreeMap<&'static str, toml::Table>, ParseError> {
    let mut sections = BTreeMap::new();
    for entry in protocols() {
        let Some(section) = document.get_mut().remove(entry.name) else { continue };
        let table = toml::Table::deserialize(ValueDeserializer::from(section.clone()))
            .map_err(|error| not_valid(text, &error))?;
        let invalid = |why: InvalidOption| ParseError {
            at: Some(position_of(&why, &section)),
            message: format!("[{}]: {why}", entry.name),
            hint: None,
        };
        (entry.check_options)(&table).map_err(invalid)?;
        sections.insert(entry.name, table);
    }
    Ok(sections)
}

/// Returns the byte range in the configuration file to which the error for an invalid setting should point.
///
/// This is the name of the setting if it appears in `section`. Otherwise, it is the name of the setting with which it
/// conflicts, or as a last resort the whole section.
fn position_of(invalid: &InvalidOption, section: &Spanned<DeValue<'_>>) -> Range<usize> {
    let names = [Some(invalid.name.as_str()), invalid.other];
    let table = section.get_ref().as_table();
    let position = |name| table?.keys().find(|key| key.get_ref() == name).map(Spanned::span);
    names.into_iter().flatten().find_map(position).unwrap_or_else(|| section.span())
}

fn members(file: &ConfigFile, entry: &Entry, keys: &mut KeyReader) -> Result<Vec<MemberConfig>, ParseError> {
    if file.member.is_empty() {
        return local_members(file, entry);
    }
    let conflicts = [
        file.nodes.as_ref().map(|nodes| error_at(nodes, "`nodes` cannot be combined with `[[member]]`")),
        file.host.as_ref().map(|host| error_at(host, "`host` cannot be combined with `[[member]]`")),
        file.base_port
            .as_ref()
            .map(|port| error_at(port, "`base_port` cannot be combined with `[[member]]`")),
    ];
    if let Some(conflict) = conflicts.into_iter().flatten().next() {
        return Err(conflict);
    }
    listed(&file.member, keys)
}

/// Validates the member sections of a configuration file, and converts them to `MemberConfig`s.
fn listed(sections: &[FileMember], keys: &mut KeyReader) -> Result<Vec<MemberConfig>, ParseError> {
    let mut ids = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    let mut members = Vec::new();
    for section @ FileMember { id, address, public_key, key_file, .. } in sections {
        if *id.get_ref() == NodeId::ZERO {
            return Err(error_at(id, "ids start at 1"));
        }
        if !ids.insert(*id.get_ref()) {
            return Err(error_at(id, format!("duplicate id {}", id.get_ref())));
        }
        check_address(address.get_ref()).map_err(|why| error_at(address, why))?;
        if !addresses.insert(address.get_ref()) {
            return Err(error_at(address, format!("duplicate address {}", address.get_ref())));
        }
        let FileMember { name, listen, client_address, client_listen, metrics_listen, .. } = section.clone();
        let endpoints = Endpoints { name, listen, client_address, client_listen, metrics_listen };
        endpoints.check().map_err(|why| error_at(id, format!("member {}: {why}", id.get_ref())))?;
        // No name looks like an address.
        if let Some(taken) =
            section.name.iter().chain(&section.client_address).find(|it| !addresses.insert(it))
        {
            return Err(error_at(id, format!("member {}: {taken} is used twice", id.get_ref())));
        }
        let owner = format!("member {}", id.get_ref());
        let (public_key, key_file) = keys.key(&owner, public_key.as_ref(), key_file.as_ref())?;
        members.push(MemberConfig {
            endpoints,
            public_key,
            key_file,
            ..MemberConfig::new(*id.get_ref(), address.get_ref())
        });
    }
    if members.len() > MAX_NODES {
        let message = format!("{} members, but at most {MAX_NODES} are allowed", members.len());
        return Err(ParseError { at: None, message, hint: None });
    }
    members.sort_by_key(|member| member.id);
    Ok(members)
}

fn local_members(file: &ConfigFile, entry: &Entry) -> Result<Vec<MemberConfig>, ParseError> {
    let count = file.nodes.as_ref().map_or(entry.default_nodes as usize, |nodes| *nodes.get_ref());
    if let Some(nodes) = &file.nodes
        && !(1..=MAX_NODES).contains(&count)
    {
        return Err(error_at(nodes, format!("nodes must be between 1 and {MAX_NODES}")));
    }
    let base = file.base_port.as_ref().map_or(entry.default_port.into(), |port| *port.get_ref());
    let last = base.saturating_add(count as u64 - 1);
    if let Some(port) = &file.base_port
        && (base == 0 || last > u16::MAX.into())
    {
        return Err(error_at(
            port,
            format!(
                "cannot use {} starting at {base}: ports range from 1 to 65535",
                counted(count as u64, "port", "ports")
            ),
        ));
    }
    let host = file.host.as_ref().map_or("127.0.0.1", |host| host.get_ref().as_str());
    let members = super::local_members(host, base as u16, count);
    if let (Some(host), Some(first)) = (&file.host, members.first()) {
        check_address(&first.address).map_err(|why| error_at(host, why))?;
    }
    Ok(members)
}

/// Checks an address at which others are to reach a node.
pub fn check_address(address: &str) -> Result<(), String> {
    if is_wildcard(host_of(address)) {
        return Err(format!(
            "invalid address `{address}`: others cannot connect to it; name the host, and put this into the member's `listen`"
        ));
    }
    check_listen_address(address)
}

/// Checks that `address` is `host:port`, where the host is a name, an IPv4 address or an IPv6 address in brackets.
pub fn check_listen_address(address: &str) -> Result<(), String> {
    let refuse = |why: &str| Err(format!("invalid address `{address}`: {why}"));
    let Some((host, port)) = address.rsplit_once(':') else {
        return refuse("the port is missing; write it as in 127.0.0.1:5001");
    };
    match port.parse::<u16>() {
        Ok(0) => return refuse("port 0 is not allowed"),
        Ok(_) => {}
        Err(_) => return refuse("the port must be a number from 1 to 65535"),
    }
    if let Some(inner) = host.strip_prefix('[') {
        let ip = inner.strip_suffix(']').and_then(|inner| inner.parse::<std::net::Ipv6Addr>().ok());
        return if ip.is_some() { Ok(()) } else { refuse("the text in brackets is not an IPv6 address") };
    }
    if host.contains(':') {
        return refuse("an IPv6 address must be in brackets, as in [::1]:5001");
    }
    let numeric = host.chars().all(|c| c.is_ascii_digit() || c == '.');
    if numeric && host.parse::<std::net::Ipv4Addr>().is_err() {
        return refuse("the host is not a valid IPv4 address");
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    if host.is_empty() || !host.chars().all(allowed) {
        return refuse("the host is neither a valid name nor an IP address");
    }
    Ok(())
}
