//! [`Cluster`]: the operator, who creates a cluster and changes it.
//!
//! ```text
//! operator.json      the CA's key, the operator's identity, and the members
//! node-N.json        the invitation of a member, until `Node::join` has moved it
//! client-N.json      the identity of a client
//! ```

mod changes;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId};
use consensusctl_net::tls::CertificateAuthority;
use consensusctl_net::transport::is_valid_address;
use serde::{Deserialize, Serialize};
pub use survey::MemberStatus;

use crate::error::Error;
use crate::files::{self, Checkpoint, Description, Hex, Identity, Listed, Protocol};
use crate::machine::{StateMachine, versions_of};

const OPERATOR: &str = "operator.json";

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(1);

/// How many clients a cluster on PBFT can have. Each configuration repeats the keys of all clients, and members keep all
/// configurations, so their size grows with the square of this number.
const MAX_PBFT_CLIENTS: u64 = 200;

/// The operator of a cluster, with a directory that holds the cluster's keys.
///
/// Whoever has this directory controls the cluster, and without it the members can never change. So keep it secret, and
/// keep a copy. An older copy works as long as it lists a quorum of the members, and learns the rest from them. The nodes and
/// clients do not need the directory. One process at a time can open it.
pub struct Cluster {
    dir: PathBuf,
    file: OperatorFile,
    timeout: Duration,
    _lock: File,
}

#[derive(Serialize, Deserialize)]
struct OperatorFile {
    /// The private key of the cluster's CA, as PEM.
    ca_key: String,
    /// The ids for the next member and the next client. Ids are never reused.
    next_member: NodeId,
    next_client: NodeId,
    /// The nodes that were invited, and whose addition is not complete.
    invited: BTreeSet<NodeId>,
    /// The operator's identity. Its members include the nodes that are only invited.
    identity: Identity,
}

impl Cluster {
    /// Creates a cluster that replicates `M`, in the empty or missing directory `dir`. Starts no node.
    ///
    /// Each address is the `host:port` of a member. The members get the ids 1, 2 and so on, and each gets an
    /// [`invitation`](Self::invitation). PBFT needs at least four members.
    pub fn create<M: StateMachine>(
        dir: impl AsRef<Path>,
        protocol: Protocol,
        addresses: &[impl AsRef<str>],
    ) -> Result<Self, Error> {
        versions_of::<M>().map_err(Error::Invalid)?;
        let addresses: Vec<&str> = addresses.iter().map(AsRef::as_ref).collect();
        Self::create_with_version(dir.as_ref(), protocol, &addresses, M::VERSION)
    }

    fn create_with_version(
        dir: &Path,
        protocol: Protocol,
        addresses: &[&str],
        version: u32,
    ) -> Result<Self, Error> {
        check_size(protocol, addresses.len())?;
        addresses.iter().copied().try_for_each(check_address)?;
        if BTreeSet::from_iter(addresses).len() < addresses.len() {
            return Err(Error::Invalid("two members have the same address".to_owned()));
        }
        let next_member = check_member_id(NodeId(addresses.len() as u64))?.next();
        files::create_private(dir)?;
        let lock = files::lock(dir)?;
        files::check_empty(
            dir,
            "a new cluster needs a directory of its own; `Cluster::open` opens an existing one",
        )?;

        let keys: Vec<_> = addresses.iter().map(|_| new_signing_key(protocol)).collect();
        let listed = addresses.iter().zip(&keys).map(|(address, key)| listed(address, *key));
        let members: BTreeMap<_, _> = (1..).map(NodeId).zip(listed).collect();
        let signing_key = new_signing_key(protocol);
        let min_faults = signing_key.map_or(0, |_| FaultModel::Byzantine.max_byzantine(members.len()));
        let description = Description {
            id: rand::random_range(1..=u64::MAX >> 1),
            protocol,
            first_version: version,
            operator_key: signing_key.map(files::public_key),
            bootstrap_members: members.clone(),
            members,
            checkpoint: Checkpoint { min_faults, ..Checkpoint::default() },
        };
        let ca = CertificateAuthority::generate().map_err(cannot_issue)?;
        let certificate = ca.issue_to_operator().map_err(cannot_issue)?;
        let identity = Identity {
            id: NodeId::OPERATOR,
            certificate,
            signing_key,
            has_joined: false,
            cluster: description,
        };
        let file = OperatorFile {
            ca_key: ca.to_pem(),
            next_member,
            next_client: NodeId::FIRST_CLIENT,
            invited: BTreeSet::new(),
            identity,
        };
        let cluster = Self { dir: dir.to_owned(), file, timeout: DEFAULT_TIMEOUT, _lock: lock };
        for (id, key) in (1..).map(NodeId).zip(keys) {
            cluster.write_invitation(id, key)?;
        }
        cluster.save()?;
        Ok(cluster)
    }

    /// Opens the directory of a cluster that [`create`](Self::create) has made.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, Error> {
        let dir = dir.as_ref();
        let lock = files::lock(dir)?;
        let file = files::read(&dir.join(OPERATOR))?;
        let mut cluster = Self { dir: dir.to_owned(), file, timeout: DEFAULT_TIMEOUT, _lock: lock };
        // The saved certificate expires, but the CA does not.
        cluster.file.identity.certificate = cluster.ca()?.issue_to_operator().map_err(cannot_issue)?;
        Ok(cluster)
    }

    /// Sets how long a change may take before it ends with [`Error::Incomplete`]. The default is a minute.
    ///
    /// Meanwhile, a change logs what it waits for, with `tracing` at the level `info`.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// The file with which the member `id` [joins](crate::Node::join). It holds the member's private keys: move it to the
    /// member's host, and keep no copy.
    pub fn invitation(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.json"))
    }

    /// Writes the [`invitation`](Self::invitation) for a new node at `address`, and returns the node's id. A quorum must
    /// be running, because the members know which ids are taken.
    ///
    /// Start the node with [`Node::join`](crate::Node::join), and make it a member with
    /// [`change_members`](Self::change_members). The node may have the address of a member that it will replace.
    pub async fn invite(&mut self, address: &str) -> Result<u64, Error> {
        check_address(address)?;
        self.refresh().await?;
        let id = check_member_id(self.file.next_member)?;
        let key = new_signing_key(self.description().protocol);
        self.file.next_member = id.next();
        self.file.invited.insert(id);
        self.file.identity.cluster.members.insert(id, listed(address, key));
        self.save()?;
        self.write_invitation(id, key)?;
        Ok(id.0)
    }

    /// Adds a client, and returns the path of its file for [`Client::open`](crate::Client::open). On PBFT, a quorum must
    /// be running, because the members have to learn the client's key.
    ///
    /// A cluster on PBFT can have 200 clients in its lifetime. Several processes can use the same file.
    pub async fn add_client(&mut self) -> Result<PathBuf, Error> {
        if self.description().protocol == Protocol::Pbft {
            self.refresh().await?;
            check_client_id(self.file.next_client)?;
        }
        let id = self.file.next_client;
        self.file.next_client = id.next();
        self.save()?;
        let signing_key = new_signing_key(self.description().protocol);
        if let Some(seed) = signing_key {
            self.add_key(id, files::secret_key(seed).public()).await?;
        }
        let name = format!("client-{id}");
        let certificate = self.ca()?.issue_to_client(&name, Vec::new()).map_err(cannot_issue)?;
        let file = self.dir.join(name).with_extension("json");
        let cluster = self.description().clone();
        files::write(&file, &Identity { id, certificate, signing_key, has_joined: false, cluster })?;
        Ok(file)
    }

    fn description(&self) -> &Description {
        &self.file.identity.cluster
    }

    fn ca(&self) -> Result<CertificateAuthority, Error> {
        CertificateAuthority::from_pem(&self.file.ca_key)
            .map_err(|error| Error::file(&self.dir.join(OPERATOR), error))
    }

    fn save(&self) -> Result<(), Error> {
        files::write(&self.dir.join(OPERATOR), &self.file)
    }

    fn write_invitation(&self, id: NodeId, signing_key: Option<Hex>) -> Result<(), Error> {
        let cluster = self.description().clone();
        let host = cluster.members[&id].address.rsplit_once(':').map(|(host, _port)| host);
        let certificate = self.ca()?.issue_to_node(id, host).map_err(cannot_issue)?;
        files::write(
            &self.invitation(id.0),
            &Identity { id, certificate, signing_key, has_joined: false, cluster },
        )
    }
}

/// Leaves out the keys.
impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn new_signing_key(protocol: Protocol) -> Option<Hex> {
    (protocol == Protocol::Pbft).then(|| Hex(rand::random()))
}

fn listed(address: &str, signing_key: Option<Hex>) -> Listed {
    Listed { address: address.to_owned(), public_key: signing_key.map(files::public_key) }
}

fn check_size(protocol: Protocol, voters: usize) -> Result<(), Error> {
    match protocol {
        Protocol::Raft if voters == 0 => {
            Err(Error::Invalid("a cluster needs at least one member".to_owned()))
        }
        Protocol::Pbft if FaultModel::Byzantine.max_byzantine(voters) == 0 => Err(Error::Invalid(format!(
            "PBFT needs four members to tolerate a fault, but would have {voters}"
        ))),
        _ => Ok(()),
    }
}

fn check_address(address: &str) -> Result<(), Error> {
    let host = address.rsplit_once(':').map_or("", |(host, _port)| host);
    let is_numeric = host.chars().all(|character| character == '.' || character.is_ascii_digit());
    let is_mistyped = host.contains('/') || (is_numeric && host.parse::<Ipv4Addr>().is_err());
    if is_valid_address(address) && !is_mistyped {
        return Ok(());
    }
    Err(Error::Invalid(format!("`{address}` is no `host:port` to which other nodes could connect")))
}

fn check_member_id(id: NodeId) -> Result<NodeId, Error> {
    if id < NodeId::FIRST_CLIENT {
        return Ok(id);
    }
    Err(Error::Invalid(format!(
        "a cluster can have only {} members in its lifetime",
        NodeId::FIRST_CLIENT.0 - 1
    )))
}

fn check_client_id(id: NodeId) -> Result<(), Error> {
    if id.0 < NodeId::FIRST_CLIENT.0 + MAX_PBFT_CLIENTS {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "a cluster on PBFT can have only {MAX_PBFT_CLIENTS} clients in its lifetime: let short-lived processes share a client's file"
    )))
}

fn cannot_issue(error: impl fmt::Display) -> Error {
    Error::Invalid(format!("cannot issue a certificate: {error}"))
}
