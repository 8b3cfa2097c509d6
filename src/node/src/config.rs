//! The settings of a node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::transport::Subject;
use consensusctl_core::{
    Attack, Configuration, DataId, FaultModel, Keys, NodeId, Protocol, Scheme, SecretKey, StateMachine,
    TrustedCheckpoint,
};
use consensusctl_engine::Launch;
use consensusctl_net::tls::{CertificateAuthority, ClientPolicy, Credentials};
use consensusctl_net::transport::Rule;
use consensusctl_telemetry::{Advertised, Version, WireVersions};
use consensusctl_wal::{DiskFault, WalOptions};

use crate::runtime::clock::wall_time;

/// The default request timeout. etcd's own limit is five seconds plus two election timeouts.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's node id, unique in the cluster.
    pub id: NodeId,
    /// The address on which the member listens for peers, clients and control, as `host:port`.
    pub address: String,
}

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node's id, one of `members`.
    pub id: NodeId,
    /// The cluster's name, for display.
    pub cluster_name: String,
    /// The cluster's id. Data and peers with another id are refused.
    pub cluster_id: u64,
    /// The id of a cluster that this cluster has replaced by force. Its members are told that they were removed, so that
    /// they stop serving.
    pub replaced_cluster: Option<u64>,
    /// All members, in ascending order of ids.
    pub members: Vec<Member>,
    /// The bootstrap members: the cluster's first configuration.
    pub bootstrap: Configuration,
    /// The names of members and their addresses for clients, as far as known. Each member tells the other members its
    /// own name and addresses.
    pub advertised: BTreeMap<NodeId, Advertised>,
    /// The node's credentials for TLS.
    pub credentials: Credentials,
    /// Which clients may connect.
    pub clients: ClientPolicy,
    /// The node's secret key, and the public keys of all bootstrap members and clients. Empty if the protocol does not
    /// sign.
    pub keys: Keys,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The id to give the data directory if it is empty. With `None`, an empty directory is an error.
    ///
    /// Use [`DataId::BOOTSTRAP`] for a new cluster, and a fresh id for a node that joins or has lost its data.
    pub create: Option<DataId>,
    /// Where these settings come from. That decides whom a founder asks whether the cluster is new.
    pub launch: Launch,
    /// The path of the rollback marker: a file outside the data directory that records how far the log is durable. With
    /// this file, the node notices if its directory is replaced by an older copy.
    pub marker: Option<PathBuf>,
    /// Whether the marker names the node's peers as witnesses, so that all members can go back to older copies together.
    pub allows_joint_restore: bool,
    /// Whether faults may be injected into this node.
    pub laboratory: bool,
    /// Whether to record [events](crate::Handle::events).
    pub record_events: bool,
    /// How long a request may wait before it is rejected.
    pub request_timeout: Duration,
    /// The segment size and other settings of the log.
    pub wal: WalOptions,
    /// The protocol's own section of the configuration.
    pub options: toml::Table,
    /// Peers that are blocked from the start.
    pub blocked: Vec<NodeId>,
    /// Link faults that apply from the start.
    pub link_rules: Vec<Rule>,
    /// The disk fault that applies from the start.
    pub disk_fault: DiskFault,
    /// The attack that the replica performs from the start, if any.
    pub attack: Option<Attack>,
}

impl NodeConfig {
    /// The settings for each member of a new cluster: one for each address (`host:port`), with ids from 1, and with its
    /// data in a folder below `dir`. It generates a cluster id, a CA with a certificate for each member, and signing
    /// keys if `P` needs them. A member must get the same settings at every restart, and must keep its folder.
    pub fn bootstrap<P: Protocol>(addresses: &[String], dir: &Path) -> io::Result<Vec<Self>> {
        let member = |(id, address): (NodeId, &String)| Member { id, address: address.clone() };
        let members: Vec<_> = (1..).map(NodeId).zip(addresses).map(member).collect();
        let cluster_id = rand::random_range(1..=u64::MAX >> 1);
        let ca = CertificateAuthority::generate().map_err(io::Error::other)?;
        let new_key = |member: &Member| (member.id, SecretKey::from_seed(Scheme::Ed25519, rand::random()));
        let secrets: BTreeMap<_, _> =
            members.iter().filter(|_| P::FAULT_MODEL == FaultModel::Byzantine).map(new_key).collect();
        let public: BTreeMap<_, _> = secrets.iter().map(|(id, key)| (*id, key.public())).collect();
        let trusted = TrustedCheckpoint {
            min_faults: P::FAULT_MODEL.max_byzantine(members.len()),
            ..TrustedCheckpoint::default()
        };
        let keys = |secret: &SecretKey| Keys::new(secret.clone(), public.clone()).trusting(trusted);
        let config = |Member { id, address }: &Member| {
            let host = address.rsplit_once(':').map_or(&**address, |(host, _)| host);
            let certificate = ca.issue_to_node(*id, [host]).map_err(io::Error::other)?;
            Ok(Self {
                id: *id,
                cluster_name: P::NAME.to_owned(),
                cluster_id,
                replaced_cluster: None,
                members: members.clone(),
                bootstrap: Configuration::bootstrap(
                    members.iter().map(|member| (member.id, member.address.clone())),
                ),
                credentials: Credentials::of(Subject::Node(*id), &certificate).map_err(io::Error::other)?,
                advertised: BTreeMap::new(),
                clients: ClientPolicy::default(),
                keys: secrets.get(id).map_or_default(keys),
                data_dir: dir.join(format!("node-{id}")),
                create: Some(DataId::BOOTSTRAP),
                launch: Launch::Supervised,
                marker: None,
                allows_joint_restore: false,
                laboratory: false,
                record_events: true,
                request_timeout: DEFAULT_REQUEST_TIMEOUT,
                wal: WalOptions::default(),
                options: toml::Table::new(),
                blocked: Vec::new(),
                link_rules: Vec::new(),
                disk_fault: DiskFault::Ok,
                attack: None,
            })
        };
        members.iter().map(config).collect()
    }

    /// This node's entry in `members`.
    pub fn member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.id == self.id)
    }
}

/// The version of this program, and of its formats.
pub fn version<M: StateMachine>() -> Version {
    Version {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        wire: WireVersions::OURS,
        log_format: consensusctl_wal::FORMAT,
        snapshot_format: M::SNAPSHOT_FORMAT,
    }
}

/// The id of a new data directory in a cluster that already exists.
pub fn new_data_id() -> DataId {
    DataId::new(wall_time().0, rand::random())
}
