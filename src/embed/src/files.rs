//! [`Identity`]: the file from which a member, a client or the operator knows who it is, and whom it trusts.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::str::FromStr;

use consensusctl_core::{
    Configuration, Digest, Index, Keys, NodeId, PublicKey, Scheme, SecretKey, TrustedCheckpoint, unhex,
};
use consensusctl_wal::{RealDisk, replace_file};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// The version of the files' format.
const FORMAT: u32 = 1;

/// The protocol with which a cluster orders its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Protocol {
    /// Raft. 2f + 1 members tolerate f crashes.
    Raft,
    /// PBFT. 3f + 1 members tolerate f members that crash or lie.
    Pbft,
}

/// Parses `raft` or `pbft`.
impl FromStr for Protocol {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "raft" => Ok(Self::Raft),
            "pbft" => Ok(Self::Pbft),
            _ => Err(Error::Invalid(format!("unknown protocol `{name}`: it must be `raft` or `pbft`"))),
        }
    }
}

/// 32 bytes, which a file has as hexadecimal digits.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Hex(pub(crate) [u8; 32]);

impl TryFrom<String> for Hex {
    type Error = consensusctl_core::BadKey;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        unhex(&text).map(Self)
    }
}

impl From<Hex> for String {
    fn from(bytes: Hex) -> Self {
        hex::encode(bytes.0)
    }
}

/// A node, as the files list it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) address: String,
    /// `None` on Raft.
    pub(crate) public_key: Option<Hex>,
}

impl Listed {
    pub(crate) fn key(&self) -> Option<PublicKey> {
        PublicKey::from_bytes(&self.public_key?.0).ok()
    }
}

/// What is public about a cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) id: u64,
    pub(crate) protocol: Protocol,
    /// The version of the state machine with which the log begins.
    pub(crate) first_version: u32,
    /// `None` on Raft.
    pub(crate) operator_key: Option<Hex>,
    /// The first members, whose keys prove all later configurations.
    pub(crate) bootstrap_members: BTreeMap<NodeId, Listed>,
    /// Where to look for the members. The replicated configuration is the truth.
    pub(crate) members: BTreeMap<NodeId, Listed>,
    pub(crate) checkpoint: Checkpoint,
}

/// A [`TrustedCheckpoint`]. On Raft, only its index is used.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) index: u64,
    pub(crate) digest: Hex,
    /// How many Byzantine faults the bootstrap members tolerate. Nobody accepts members that tolerate fewer.
    pub(crate) min_faults: usize,
}

impl From<TrustedCheckpoint> for Checkpoint {
    fn from(TrustedCheckpoint { index, digest, min_faults }: TrustedCheckpoint) -> Self {
        Self { index: index.0, digest: Hex(digest.0), min_faults }
    }
}

impl Description {
    pub(crate) fn bootstrap(&self) -> Configuration {
        Configuration::bootstrap(self.bootstrap_members.iter().map(|(id, node)| (*id, node.address.clone())))
    }

    pub(crate) fn addresses(&self) -> Vec<(NodeId, String)> {
        self.members.iter().map(|(id, node)| (*id, node.address.clone())).collect()
    }

    pub(crate) fn trusted(&self) -> TrustedCheckpoint {
        let Checkpoint { index, digest, min_faults } = self.checkpoint;
        TrustedCheckpoint { index: Index(index), digest: Digest(digest.0), min_faults }
    }
}

/// A party's secrets, and its knowledge of the cluster.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The id of a member or a client, or [`NodeId::OPERATOR`].
    pub(crate) id: NodeId,
    /// The private key for TLS, its certificate and the CA's certificate, as PEM.
    pub(crate) certificate: String,
    /// The seed of the key that signs messages; `None` on Raft.
    pub(crate) signing_key: Option<Hex>,
    /// Whether this is the copy in a member's directory, which is no longer an invitation.
    pub(crate) has_joined: bool,
    pub(crate) cluster: Description,
}

impl Identity {
    /// The own signing key, the keys with which the cluster began, and the trusted checkpoint. Empty on Raft.
    pub(crate) fn keys(&self) -> Keys {
        let Some(seed) = self.signing_key else { return Keys::default() };
        let members = self.cluster.bootstrap_members.iter().filter_map(|(id, node)| Some((*id, node.key()?)));
        let operator = self.cluster.operator_key.and_then(|key| PublicKey::from_bytes(&key.0).ok());
        let public = members.chain(operator.map(|key| (NodeId::OPERATOR, key))).collect();
        Keys::new(secret_key(seed), public).trusting(self.cluster.trusted())
    }
}

pub(crate) fn secret_key(seed: Hex) -> SecretKey {
    SecretKey::from_seed(Scheme::Ed25519, seed.0)
}

pub(crate) fn public_key(seed: Hex) -> Hex {
    Hex(secret_key(seed).public().to_bytes())
}

/// The outer layer of every file.
#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u32,
    content: T,
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<T, Error> {
    let bytes = fs::read(path).map_err(|error| Error::file(path, error))?;
    let invalid = |error| Error::file(path, format!("it is not the expected kind of file: {error}"));
    let file: Versioned<serde_json::Value> = serde_json::from_slice(&bytes).map_err(invalid)?;
    if file.format != FORMAT {
        return Err(Error::file(
            path,
            format!("it has format {}, but this version reads {FORMAT}", file.format),
        ));
    }
    serde_json::from_value(file.content).map_err(invalid)
}

/// Replaces a file durably and atomically. Only the owner can read it.
pub(crate) fn write(path: &Path, content: &impl Serialize) -> Result<(), Error> {
    let text = serde_json::to_vec_pretty(&Versioned { format: FORMAT, content });
    let text = text.expect("the keys of all maps are numbers");
    replace_file(&RealDisk, path, &text).map_err(|error| Error::file(path, error))
}

/// Creates a directory that only the owner can read, unless it exists.
pub(crate) fn create_private(dir: &Path) -> Result<(), Error> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| Error::file(dir, error))?;
    sync_parent(dir)
}

/// Renames a file durably, within its directory.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(|error| Error::file(to, error))?;
    sync_parent(to)
}

/// Makes the creation, removal or renaming of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> Result<(), Error> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::File::open(parent).and_then(|dir| dir.sync_all()).map_err(|error| Error::file(parent, error))
}

/// Locks a directory against other processes, for as long as the result is kept.
pub(crate) fn lock(dir: &Path) -> Result<fs::File, Error> {
    let file = fs::File::open(dir).map_err(|error| Error::file(dir, error))?;
    file.try_lock().map_err(|_| Error::file(dir, "it is in use"))?;
    Ok(file)
}

/// Fails unless the directory is empty. Leftovers of an interrupted write and of a new file system do not count.
pub(crate) fn check_empty(dir: &Path, remedy: &str) -> Result<(), Error> {
    for entry in fs::read_dir(dir).map_err(|error| Error::file(dir, error))? {
        let name = entry.map_err(|error| Error::file(dir, error))?.file_name();
        let is_unfinished = Path::new(&name).extension().is_some_and(|end| end == "tmp");
        if name != "lost+found" && !is_unfinished {
            return Err(Error::file(dir, format!("it is not empty: {remedy}")));
        }
    }
    Ok(())
}
