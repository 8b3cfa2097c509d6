//! The keys of a cluster whose protocol signs messages.
//!
//! `up` generates missing key pairs: one for each member, one for the [client](NodeId::FIRST_CLIENT) that the `kv` and
//! `test` commands on this machine use, and one for each [gateway](GATEWAY_CLIENTS) that can run on this machine at the
//! same time. The private keys are in the cluster's directory, in `keys/node-N.key` and `keys/client-N.key`, and
//! survive `down` and `up`. The public keys are in the effective configuration. A configuration that contains public
//! keys must also name the private ones, with `key_file`.
//!
//! `up --fresh` generates new pairs for a cluster with a new id, which does not accept any earlier signature.

use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use consensusctl_core::{Keys, NodeId, PublicKey, SecretKey};

use super::certificates::is_certificate;
use crate::config::key_file::{self, KeyFileError};
use crate::config::{ClientConfig, ClusterConfig, MAKE_KEYS};
use crate::os::files::create_private;
use crate::{ClusterDir, Error, KEYS, Result};

impl From<KeyFileError> for Error {
    fn from(error: KeyFileError) -> Self {
        Self { hint: error.hint.clone(), ..Self::failed(error.to_string()) }
    }
}

/// The four client ids that are reserved for gateways on this machine, each with its own key.
///
/// Replicas remember executed requests only for the last few processes that used a key. So a gateway cannot share a key
/// with `kv` commands, each of which is a new process and would soon displace it.
pub const GATEWAY_CLIENTS: RangeInclusive<NodeId> =
    NodeId::FIRST_CLIENT.next()..=NodeId(NodeId::FIRST_CLIENT.0 + 4);

/// The description of a member or client, for example `node 1`.
pub fn owner(id: NodeId) -> String {
    match id {
        NodeId::OPERATOR => "operator".to_owned(),
        id if id < NodeId::FIRST_CLIENT => format!("node {id}"),
        id => format!("client {id}"),
    }
}

/// The file name of a private key in a directory of keys.
pub fn file_name(id: NodeId) -> String {
    format!("{}.key", owner(id).replace(' ', "-"))
}

impl ClusterDir {
    /// The private key file of a member or client.
    pub fn key(&self, id: NodeId) -> PathBuf {
        self.keys().join(file_name(id))
    }
}

/// The private key file of a member or client. `dir` is the directory of the configuration.
pub(crate) fn file_of(config: &ClusterConfig, dir: &Path, id: NodeId) -> PathBuf {
    let members = config.members.iter().map(|member| (member.id, &member.key_file));
    let clients = config.clients.iter().map(|client| (client.id, &client.key_file));
    let named = members.chain(clients).find_map(|(of, file)| file.clone().filter(|_| of == id));
    named.unwrap_or_else(|| dir.join(KEYS).join(file_name(id)))
}

/// The keys that `id` uses: its private key from `file`, the public keys of all bootstrap members and clients, and the
/// trusted checkpoint.
pub fn ring(config: &ClusterConfig, id: NodeId, file: &Path) -> Result<Keys> {
    let secret = secret_of(config, id, file)?;
    Ok(Keys::new(secret, config.bootstrap_keys()).trusting(config.trusted()))
}

/// Reads the private key in `file`, and checks that it belongs to `id`.
pub(crate) fn secret_of(config: &ClusterConfig, id: NodeId, file: &Path) -> Result<SecretKey> {
    let keys = config.public_keys();
    let public = keys.get(&id).ok_or_else(|| {
        Error::usage(format!("the configuration has no public_key for {}", owner(id))).hint(MAKE_KEYS)
    })?;
    // A new key takes the place of the old one once the configuration names it.
    let next = successor_of(file);
    if key_file::read(&next).is_ok_and(|next| next.public() == *public) {
        fs::rename(&next, file).map_err(|error| Error::at("cannot rename", &next, &error))?;
    }
    let secret = key_file::read(file)?;
    if secret.public() == *public {
        return Ok(secret);
    }
    let whose = keys.iter().find(|(_, key)| **key == secret.public());
    let whose = whose.map_or("an unknown owner".to_owned(), |(id, _)| owner(*id));
    let file = file.display();
    Err(Error::failed(format!("{file} holds the private key of {whose}, not of {}", owner(id)))
        .hint(format!("the configured public_key is {public}")))
}

/// Reserves a private key for one process on this machine, as long as it is held.
#[derive(Debug)]
pub struct KeyClaim {
    _file: File,
}

/// Reserves the private key in `file` for this process. Returns `None` if another process has reserved it. This is
/// advisory: a process that does not check can still use the key.
pub fn claim(file: &Path) -> Result<Option<KeyClaim>> {
    let unusable = |error: &io::Error| Error::io(format!("key file {}", file.display()), error);
    let opened = File::open(file).map_err(|error| unusable(&error))?;
    match opened.try_lock() {
        Ok(()) => Ok(Some(KeyClaim { _file: opened })),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(unusable(&error)),
    }
}

/// Checks that the private keys which `config` needs are usable. Call this before changing or deleting anything.
///
/// `fresh` means that the cluster's data is about to be deleted, including the keys in `dir`. If a key is lost, the
/// error suggests `fresh_command` as the way to start over.
pub(crate) fn check(
    config: &ClusterConfig,
    dir: &ClusterDir,
    fresh: bool,
    fresh_command: &str,
) -> Result<()> {
    for member in config.members.iter().filter(|member| member.public_key.is_some()) {
        let file = file_of(config, dir.path(), member.id);
        let lost = if member.key_file.is_some() { false } else { fresh || !file.exists() };
        if lost {
            return Err(no_private_key(member.id, &file, fresh, fresh_command));
        }
        secret_of(config, member.id, &file)?;
    }
    for client in &config.clients {
        let file = file_of(config, dir.path(), client.id);
        // The private key of a client may be on another machine.
        if client.key_file.is_some() || (!fresh && file.exists()) {
            secret_of(config, client.id, &file)?;
        }
    }
    Ok(())
}

fn no_private_key(id: NodeId, file: &Path, fresh: bool, fresh_command: &str) -> Error {
    let owner = owner(id);
    let error =
        Error::failed(format!("the private key of {owner} is missing, but its public_key is configured"));
    if fresh {
        return error.hint("name its file with `key_file`, or remove all public keys");
    }
    error.hint(format!(
        "restore it to {}, or name its file with `key_file`; without it, the data cannot be used. To delete the data \
         and start over, run: {fresh_command}",
        file.display()
    ))
}

/// Generates the missing keys of a cluster, and adds the public keys to the configuration.
pub(crate) fn complete(config: &mut ClusterConfig, dir: &ClusterDir) -> Result<()> {
    for member in config.members.iter_mut().filter(|member| member.public_key.is_none()) {
        member.public_key = Some(create_key(&dir.key(member.id), member.id)?);
    }
    for id in (NodeId::FIRST_CLIENT.0..=GATEWAY_CLIENTS.end().0).map(NodeId) {
        // Once keys have changed, a client that is missing was revoked.
        if config.first_keys.is_empty() && config.clients.iter().all(|client| client.id != id) {
            config.clients.push(ClientConfig {
                id,
                public_key: create_key(&dir.key(id), id)?,
                key_file: None,
            });
        }
    }
    config.clients.sort_by_key(|client| client.id);
    if config.operator_key.is_none() {
        config.operator_key = Some(create_key(&dir.key(NodeId::OPERATOR), NodeId::OPERATOR)?);
    }
    Ok(())
}

/// Copies the operator's private key into the cluster's directory, unless it is already there.
///
/// The key is looked up relative to the configuration `file`, because no `key_file` setting names it. Returns a message
/// for the user if the key was copied, or a warning if no usable key was found.
pub(crate) fn adopt_operator_key(
    config: &ClusterConfig,
    file: &Path,
    dir: &ClusterDir,
) -> Result<Option<String>> {
    let id = NodeId::OPERATOR;
    let from = file_of(config, file.parent().unwrap_or(file), id);
    let to = dir.key(id);
    if to.exists() {
        return Ok(None);
    }
    if let Err(error) = secret_of(config, id, &from) {
        let to = to.display();
        let why = error.message;
        return Ok(Some(format!("warning: membership changes need the operator's key in {to}: {why}")));
    }
    to.parent().map_or(Ok(()), create_private)?;
    std::fs::copy(&from, &to).map_err(|error| Error::at("cannot write", &to, &error))?;
    Ok(Some(format!("copied the operator's key to {}", to.display())))
}

/// Generates a key pair, stores the private key in `file` and returns the public key. Uses the existing private key if
/// an interrupted command has left one.
pub(crate) fn create_key(file: &Path, id: NodeId) -> Result<PublicKey> {
    if file.exists() {
        return Ok(key_file::read(file)?.public());
    }
    file.parent().map_or(Ok(()), create_private)?;
    Ok(key_file::create(file, &owner(id))?.public())
}

/// Returns `file` with `.next` appended. A new private key is kept at this path until it replaces the key in `file`.
pub(crate) fn successor_of(file: &Path) -> PathBuf {
    file.with_added_extension("next")
}

/// Removes the keys that [`complete`] has generated, and the certificates. Other files in their directory are kept.
pub(crate) fn wipe(dir: &ClusterDir) -> Result<()> {
    remove(dir, |name| is_key(name) || is_certificate(name))
}

/// Removes the checkpoints that clients have saved, for a cluster that starts over.
pub(crate) fn forget_checkpoints(dir: &ClusterDir) -> Result<()> {
    remove(dir, |name| is_key(name) && name.ends_with(".checkpoint"))
}

fn remove(dir: &ClusterDir, selected: fn(&str) -> bool) -> Result<()> {
    let path = dir.keys();
    let failed = |error: io::Error| Error::io(format!("cannot remove {}", path.display()), &error);
    let entries = match fs::read_dir(&path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_name().to_str().is_some_and(selected) {
            fs::remove_file(entry.path()).map_err(failed)?;
        }
    }
    match fs::remove_dir(&path) {
        Err(error) if error.kind() != io::ErrorKind::DirectoryNotEmpty => Err(failed(error)),
        _ => Ok(()),
    }
}

/// Returns whether `name` is the name of a key file that [`complete`] generates, with an optional `.next` or
/// `.checkpoint` suffix.
fn is_key(name: &str) -> bool {
    let name = [".next", ".checkpoint"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    if name == file_name(NodeId::OPERATOR) {
        return true;
    }
    let id = name.strip_suffix(".key").and_then(|stem| stem.rsplit_once('-'));
    id.and_then(|(_, id)| id.parse().ok()).is_some_and(|id| file_name(id) == name)
}

#[cfg(test)]
mod tests;
