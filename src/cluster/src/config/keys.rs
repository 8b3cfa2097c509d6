//! Keys in the configuration file. No two members or clients may share one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use consensusctl_core::{NodeId, PublicKey};
use consensusctl_server::registry::Entry;
use serde::Deserialize;
use toml::Spanned;

use super::error::{ParseError, error_at};
use super::{ClientConfig, ClusterConfig, MemberConfig};

/// The hint for missing keys.
pub(crate) const MAKE_KEYS: &str = "generate keys with: consensusctl keys generate --config FILE --out DIR";

/// The name that replaces the operator's id in files and on the command line.
const OPERATOR_NAME: &str = "operator";

/// A client's entry in the cluster's configuration file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FileClient {
    id: Spanned<NodeId>,
    public_key: Spanned<String>,
    key_file: Option<Spanned<PathBuf>>,
}

/// Parses keys and remembers their owners, to detect duplicates.
pub(super) struct KeyReader {
    entry: &'static Entry,
    owners: BTreeMap<String, String>,
}

impl KeyReader {
    pub(super) fn new(entry: &'static Entry) -> Self {
        Self { entry, owners: BTreeMap::new() }
    }

    /// Parses the key of `owner`, if it has one.
    pub(super) fn key(
        &mut self,
        owner: &str,
        public_key: Option<&Spanned<String>>,
        key_file: Option<&Spanned<PathBuf>>,
    ) -> Result<(Option<PublicKey>, Option<PathBuf>), ParseError> {
        let Some(text) = public_key else {
            return match key_file {
                Some(file) => Err(error_at(
                    file,
                    "`key_file` without `public_key`: the other nodes need the public key",
                )),
                None => Ok((None, None)),
            };
        };
        if !self.entry.signs {
            return Err(error_at(text, format!("{} does not use keys: remove them", self.entry.name)));
        }
        let key = PublicKey::from_hex(text.get_ref())
            .map_err(|error| error_at(text, format!("public_key: {error}")))?;
        if let Some(other) = self.owners.insert(key.to_string(), owner.to_owned()) {
            return Err(error_at(text, format!("{owner} has the same key as {other}: each needs its own")));
        }
        Ok((Some(key), key_file.map(|file| file.get_ref().clone())))
    }

    /// Parses the clients and sorts them by id.
    pub(super) fn clients(&mut self, clients: &[FileClient]) -> Result<Vec<ClientConfig>, ParseError> {
        let mut ids = BTreeSet::new();
        let mut all = Vec::new();
        for FileClient { id, public_key, key_file } in clients {
            let client = *id.get_ref();
            if client < NodeId::FIRST_CLIENT {
                return Err(error_at(
                    id,
                    format!("client ids start at {}; lower ids are for members", NodeId::FIRST_CLIENT),
                ));
            }
            if !ids.insert(client) {
                return Err(error_at(id, format!("duplicate client id {client}")));
            }
            let (key, key_file) =
                self.key(&format!("client {client}"), Some(public_key), key_file.as_ref())?;
            all.extend(key.map(|public_key| ClientConfig { id: client, public_key, key_file }));
        }
        all.sort_by_key(|client| client.id);
        Ok(all)
    }

    /// Parses the section `[first_keys]`.
    pub(super) fn first_keys(
        &mut self,
        section: &BTreeMap<String, Spanned<String>>,
    ) -> Result<BTreeMap<NodeId, PublicKey>, ParseError> {
        let mut all = BTreeMap::new();
        for (owner, text) in section {
            let id = parse_key_owner(owner).map_err(|why| error_at(text, why))?;
            all.extend(self.key(owner, Some(text), None)?.0.map(|key| (id, key)));
        }
        Ok(all)
    }
}

/// Parses `operator`, or the id of a client.
pub fn parse_key_owner(text: &str) -> Result<NodeId, String> {
    if text == OPERATOR_NAME {
        return Ok(NodeId::OPERATOR);
    }
    let id = text.parse::<u32>().map(|id| NodeId(id.into())).ok().filter(|id| *id >= NodeId::FIRST_CLIENT);
    id.ok_or_else(|| {
        format!(
            "expected `{OPERATOR_NAME}` or the id of a client, which is at least {}",
            NodeId::FIRST_CLIENT
        )
    })
}

/// Formats the owner of a key as `operator` or as its id. The inverse of [`parse_key_owner`].
pub(super) fn key_owner(id: NodeId) -> String {
    if id == NodeId::OPERATOR { OPERATOR_NAME.to_owned() } else { id.to_string() }
}

/// Checks that either all members have a key, or none has one because the keys are not generated yet.
pub(super) fn check_members(entry: &Entry, members: &[MemberConfig]) -> Result<(), String> {
    if !entry.signs {
        return Ok(());
    }
    if let Some(member) = members.iter().find(|member| member.id >= NodeId::FIRST_CLIENT) {
        return Err(format!(
            "member id {} is too high: ids from {} on are for clients",
            member.id,
            NodeId::FIRST_CLIENT
        ));
    }
    let without = members.iter().find(|member| member.public_key.is_none());
    match without {
        Some(member) if members.iter().any(|member| member.public_key.is_some()) => Err(format!(
            "member {} has no public_key, but others do: set it for all members or for none",
            member.id
        )),
        _ => Ok(()),
    }
}

/// Formats the `public_key` and `key_file` settings as TOML lines, omitting those that are `None`.
pub(super) fn lines(public_key: Option<&PublicKey>, key_file: Option<&Path>) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    if let Some(key) = public_key {
        let _ = writeln!(text, "public_key = \"{key}\"");
    }
    if let Some(file) = key_file {
        let _ = writeln!(text, "key_file = {}", toml::Value::String(file.to_string_lossy().into_owned()));
    }
    text
}

impl ClusterConfig {
    /// Resolves the relative paths of key, certificate and log files against `dir`, the directory of the configuration
    /// file.
    pub(super) fn resolve_key_files(&mut self, dir: &Path) {
        let members = self.members.iter_mut().filter_map(|member| member.key_file.as_mut());
        let clients = self.clients.iter_mut().filter_map(|client| client.key_file.as_mut());
        members.chain(clients).for_each(|file| *file = dir.join(&*file));
        self.pki.iter_mut().for_each(|pki| pki.resolve(dir));
        self.log.file.iter_mut().for_each(|file| *file = dir.join(&*file));
    }

    /// Replaces the members with `count` local ones, on ports from `base_port` on. Members whose id remains keep their
    /// keys.
    pub(crate) fn set_local_members(&mut self, base_port: u16, count: usize) {
        let host = self.members.first().map_or("127.0.0.1", MemberConfig::host).to_owned();
        let before = std::mem::replace(&mut self.members, super::local_members(&host, base_port, count));
        self.take_member_keys(&before);
    }

    /// Copies missing member keys from the members with the same ids in `others`.
    pub(crate) fn take_member_keys(&mut self, others: &[MemberConfig]) {
        for member in self.members.iter_mut().filter(|member| member.public_key.is_none()) {
            if let Some(other) = others.iter().find(|other| other.id == member.id) {
                member.public_key = other.public_key;
                member.key_file.clone_from(&other.key_file);
            }
        }
    }

    /// The public keys of the operator and of all members and clients, by id.
    pub fn public_keys(&self) -> BTreeMap<NodeId, PublicKey> {
        let members = self.members.iter().filter_map(|member| Some((member.id, member.public_key?)));
        members.chain(self.other_keys()).collect()
    }

    /// Returns the public keys that the cluster was created with. They are the root of trust for all later keys.
    pub fn bootstrap_keys(&self) -> BTreeMap<NodeId, PublicKey> {
        let bootstrap_members =
            if self.bootstrap_members.is_empty() { &self.members } else { &self.bootstrap_members };
        let bootstrap_members =
            bootstrap_members.iter().filter_map(|member| Some((member.id, member.public_key?)));
        let unchanged = self.other_keys().filter(|_| self.first_keys.is_empty());
        bootstrap_members.chain(unchanged).chain(self.first_keys.clone()).collect()
    }

    /// Gives a client or the operator another key. If `key` is `None`, the client is removed.
    pub(crate) fn set_key(&mut self, id: NodeId, key: Option<(PublicKey, PathBuf)>) {
        if self.first_keys.is_empty() {
            self.first_keys = self.other_keys().collect();
        }
        if id == NodeId::OPERATOR {
            self.operator_key = key.map(|(public_key, _)| public_key);
            return;
        }
        self.clients.retain(|client| client.id != id);
        self.clients.extend(key.map(|(public_key, file)| ClientConfig {
            id,
            public_key,
            key_file: Some(file),
        }));
        self.clients.sort_by_key(|client| client.id);
    }

    fn other_keys(&self) -> impl Iterator<Item = (NodeId, PublicKey)> + '_ {
        let operator = self.operator_key.map(|key| (NodeId::OPERATOR, key));
        self.clients.iter().map(|client| (client.id, client.public_key)).chain(operator)
    }
}
