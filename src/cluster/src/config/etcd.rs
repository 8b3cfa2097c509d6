//! The settings that only etcd's flags can make. No file holds them, so no other cluster can get them by mistake.

use std::collections::BTreeMap;
use std::path::PathBuf;

use consensusctl_core::NodeId;
use consensusctl_net::ListenAddress;
use consensusctl_net::tls::{AllowedNames, MemberProof, TlsLimits};
use consensusctl_server::{EtcdMode, Listeners};
use consensusctl_telemetry::Advertised;

/// How a node that runs with etcd's flags differs from other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdSettings {
    pub(crate) mode: EtcdMode,
    pub(crate) ports: Listeners<ListenAddress>,
    /// The names and URLs of the members, as far as they are known at the start.
    pub(crate) advertised: BTreeMap<NodeId, Advertised>,
    /// The file in which the node keeps `advertised` up to date.
    pub(crate) advertised_file: PathBuf,
    /// The id of the cluster that `--force-new-cluster` has replaced.
    pub(crate) replaced_cluster: Option<u64>,
}

/// What etcd's flags add to the section `[pki]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdTls {
    pub(crate) member_proof: MemberProof,
    pub(crate) client_names: AllowedNames,
    pub(crate) limits: TlsLimits,
    /// The certificate and the key with which the node calls its peers, if they differ from the member's.
    pub(crate) caller: Option<(PathBuf, PathBuf)>,
}
