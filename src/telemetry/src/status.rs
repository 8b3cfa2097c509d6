//! [`NodeStatus`]: the status that a node reports.
//!
//! The node fills in this structure, and `status`, `top`, the web UI and the metrics read it. It travels as JSON
//! instead of as a protobuf message, so that a new field needs no conversions. Readers ignore unknown fields.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use consensusctl_core::machine::Divergence;
use consensusctl_core::{
    Attack, AttackKind, Configuration, Conviction, Member, MemberRole, NodeId, Role, Status,
};
use serde::{Deserialize, Serialize};

use super::health::{ActivityReport, Advertised, AlarmReport, Measurements, StorageFault};
use super::recent::Recent;
use super::version::Version;

/// How a node sees itself and the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct NodeStatus {
    /// The id of the reporting node.
    pub id: NodeId,
    /// The cluster id in the node's data directory.
    pub cluster_id: u64,
    /// The cluster's name, for display.
    pub cluster_name: String,
    /// The name of the node's protocol, such as `raft`.
    pub protocol: String,
    /// The node's incarnation, which increases with every start of the node.
    pub incarnation: u64,
    /// The node's release, wire versions and storage formats.
    pub version: Version,
    /// Whole days until the node's certificate expires.
    pub certificate_days: Option<u64>,
    /// Whether the node's certificate should have been renewed by now.
    pub certificate_is_due: bool,
    /// How much of each [`Limit`](crate::Limit) is in use, by the limit's name.
    pub limits: BTreeMap<String, crate::Usage>,
    /// Whether the node takes whoever reaches its peer port for a member.
    pub peer_port_is_open: bool,
    /// The operating system's id of the node's process.
    pub pid: u32,
    /// Whether the node runs in laboratory mode, in which faults can be injected.
    pub laboratory: bool,
    /// The node's role and progress in the protocol.
    ///
    /// The problems listed in `replica.why` also include those of the node's links, disk and state machine.
    #[serde(flatten)]
    pub replica: Status,
    /// The digest of the node's state, in hexadecimal; `None` if it was not requested, or the apply thread was busy.
    pub digest: Option<String>,
    /// The index to which `digest` belongs.
    pub digest_at: Option<u64>,
    /// The state machine's revision; 0 unless the application fills it in.
    pub revision: i64,
    /// The memory used by the state machine's data, in bytes.
    ///
    /// This is 0 unless the application that embeds the node sets it.
    pub store_bytes: u64,
    /// The memory quota for the state machine's data, in bytes.
    ///
    /// This is 0 unless the application that embeds the node sets it.
    pub quota_bytes: u64,
    /// Whether the node's disk is full, so that it refuses writes.
    pub disk_full: bool,
    /// The fault that has put the node into quarantine, where it takes no part in the protocol.
    pub quarantine: Option<StorageFault>,
    /// Set while the node serves no clients, because it has computed something else than its peers.
    pub divergence: Option<Divergence>,
    /// Why the node cannot write its rollback marker, the file that reveals if its data was replaced with an older
    /// copy.
    pub marker_fault: Option<StorageFault>,
    /// The node's name, and its address for clients.
    #[serde(flatten)]
    pub advertised: Advertised,
    /// The node's addresses for clients, if the program that asked for this status can connect to none of them.
    #[serde(skip)]
    pub closed_client_addresses: Vec<String>,
    /// The TCP sockets at which the node listens.
    pub sockets: Sockets,
    /// Whether a quorum has just confirmed a linearizable read at the node. The node tries this only on request.
    pub has_confirmed_quorum: bool,
    /// How often the node has been started again with its data directory.
    pub restarts: u64,
    /// What the node remembers of the last ten minutes.
    pub recent: Recent,
    /// The measurements of the node's links and disk.
    pub measurements: Measurements,
    /// What is wrong with the files of the node's certificates and revocation lists.
    pub unusable_files: Option<String>,
    /// The serial numbers of the certificates that are revoked individually in the node's files.
    ///
    /// Entries of certificate revocation lists (CRLs) are not included.
    pub revoked: Vec<String>,
    /// The Unix time of the latest entry in the node's revocation lists, and the number of entries.
    pub revoked_in_lists: (i64, usize),
    /// Whether the node also refuses the certificates that its peers have revoked.
    pub shares_revocations: bool,
    /// The alarms in the node's store.
    pub alarms: Vec<AlarmReport>,
    /// Whether clients must log in.
    pub auth_enabled: bool,
    /// The oldest revision that can be read; -1 before the first compaction.
    pub compacted: i64,
    /// The settings that the node has taken from its configuration file, in TOML's syntax.
    pub settings: BTreeMap<String, String>,
    /// The replicated settings, which override the settings in the node's configuration file.
    pub cluster_settings: BTreeMap<String, u64>,
    /// What the node's clients do. The report names keys and users.
    pub activity: ActivityReport,
    /// The members, as of the last slot that the node has executed.
    pub configuration: ConfigurationReport,
    /// What the node has done since it started.
    pub counters: Totals,
    /// The peers that a partition cuts the node off from.
    pub blocked: Vec<NodeId>,
    /// The attack that the node performs; `None` if it is honest.
    pub attack: Option<Attack>,
}

impl NodeStatus {
    /// What [`peer_port_is_open`](Self::peer_port_is_open) means, as a sentence about the node.
    pub const OPEN_PEER_PORT: &str =
        "its peers need no certificate: whoever reaches its peer port controls the store";

    /// Whether the node's [reported problems](Status::why) include a cluster-wide alarm that blocks writes.
    ///
    /// Such an entry says nothing about this node in particular, because all nodes report the same alarms.
    pub fn has_alarm_among_reasons(&self) -> bool {
        !self.replica.why.is_empty() && self.alarms.iter().any(|alarm| alarm.member.is_none())
    }

    /// The status that the node reports. This is the true status, unless the node was told to
    /// [falsify](AttackKind::FALSE_STATUS) it.
    #[must_use]
    pub fn reported(mut self) -> Self {
        const EXAGGERATION: u64 = 1_000_000_000;
        let lies = |how: &Attack| {
            how.attack_kind == AttackKind::FALSE_STATUS.name && how.from_epoch <= self.replica.epoch
        };
        if !self.attack.as_ref().is_some_and(lies) {
            return self;
        }
        let replica = &mut self.replica;
        let members = &mut self.configuration;
        for number in [
            &mut replica.last,
            &mut replica.committed,
            &mut replica.applied,
            &mut replica.epoch,
            &mut members.index,
        ] {
            *number = number.saturating_add(EXAGGERATION);
        }
        replica.role = Role::Leader;
        replica.leader = Some(self.id);
        let others = members.members.extract_if(.., |member| member.id != self.id);
        replica.convicted = others
            .map(|other| Conviction { id: other.id, pieces: 1, newest: "made up".to_owned() })
            .collect();
        self
    }
}

/// The TCP sockets that a node has bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sockets {
    /// The sockets at which peers are served.
    pub peers: Vec<SocketAddr>,
    /// The sockets that serve only clients.
    pub clients: Vec<SocketAddr>,
}

/// What a node has done since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    /// Syncs of the log.
    pub fsyncs: u64,
    /// Batches written to the log.
    pub wal_batches: u64,
    /// Records written to the log.
    pub wal_records: u64,
    /// Bytes in the batches written to the log.
    pub wal_bytes: u64,
    /// Commands that this node's clients asked to execute.
    pub proposals: u64,
    /// Commands that the state machine executed.
    pub applied_commands: u64,
    /// Requests of this node's clients that were answered.
    pub answered: u64,
    /// How long the answered requests took in total, in microseconds.
    pub answered_us: u64,
    /// Requests of this node's clients that were rejected.
    pub rejected: u64,
    /// How many times the node has seen a new leader. Planned turns do not count.
    pub leader_changes: u64,
    /// The longest sync, in microseconds.
    pub fsync_max_us: u64,
    /// The last sync, in microseconds.
    pub fsync_last_us: u64,
    /// Signatures made.
    pub signatures: u64,
    /// Signatures verified, without those whose result was cached.
    pub verifications: u64,
    /// The traffic on the node's links.
    #[serde(flatten)]
    pub links: LinkCounters,
}

/// Traffic counters for a node's links to its peers, since the links were started.
///
/// Message sizes are measured with [`consensusctl_core::Message::size`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkCounters {
    /// Messages passed to connections.
    pub messages_sent: u64,
    /// Bytes in the messages that were sent.
    pub bytes_sent: u64,
    /// Messages that arrived and were not dropped by a fault.
    pub messages_received: u64,
    /// Bytes in the messages that were received.
    pub bytes_received: u64,
    /// Messages dropped by injected faults, outgoing or incoming.
    pub dropped_by_fault: u64,
    /// Messages not sent because the lane's queue was full.
    pub dropped_by_full_queue: u64,
    /// Messages not sent because the peer was not connected.
    pub dropped_unconnected: u64,
    /// Messages refused because they were malformed or failed the protocol's check, and refused streams.
    pub refused: u64,
    /// Connections made to peers.
    pub connected: u64,
}

/// The members of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigurationReport {
    /// The first index at which the configuration applies.
    pub index: u64,
    /// Whether this is a joint configuration, in which both sets of voters decide.
    pub joint: bool,
    /// The members, sorted by id.
    pub members: Vec<MemberReport>,
    /// The ids of former members, which are never used again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<NodeId>,
    /// The public keys that membership changes have set, in hexadecimal: those of members, clients and the operator.
    /// `None` for a client whose key was revoked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<NodeId, Option<String>>,
}

/// A member of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The member's node id, which is never reused.
    pub id: NodeId,
    /// The member's address, as `host:port`.
    pub address: String,
    /// The member's role.
    pub member_role: MemberRole,
}

/// Whether a node is a member of its cluster, and in which role. As JSON, a standing is its [name](Self::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Standing {
    /// The configuration does not list the node.
    #[serde(rename = "none")]
    NotAMember,
    /// The node is a member with this role.
    #[serde(untagged)]
    Member(MemberRole),
}

impl Standing {
    /// The name of the member's role, or `none` for a node that is not a member.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotAMember => "none",
            Self::Member(role) => role.name(),
        }
    }
}

impl ConfigurationReport {
    /// The members with this role.
    pub fn with(&self, member_role: MemberRole) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(move |member| member.member_role == member_role).map(|member| member.id)
    }

    /// The members that vote now.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        [MemberRole::Voter, MemberRole::Leaving].into_iter().flat_map(|member_role| self.with(member_role))
    }

    /// Whether no membership change is in progress.
    pub fn is_settled(&self) -> bool {
        let settled = [MemberRole::Voter, MemberRole::Learner];
        !self.joint && self.members.iter().all(|member| settled.contains(&member.member_role))
    }

    /// A member; `None` if there is none with this id.
    pub fn get(&self, id: NodeId) -> Option<&MemberReport> {
        self.members.iter().find(|member| member.id == id)
    }
}

impl From<&Configuration> for ConfigurationReport {
    fn from(configuration: &Configuration) -> Self {
        let member = |(id, member): (NodeId, &Member)| MemberReport {
            id,
            address: member.address.clone(),
            member_role: member.role(),
        };
        let members = configuration.members().map(member).collect();
        let of_members = configuration.members().filter_map(|(id, member)| Some((id, Some(member.key?))));
        let keys = of_members
            .chain(configuration.keys.clone())
            .map(|(id, key)| (id, key.map(|key| key.to_string())));
        let removed = configuration.removed().clone();
        Self {
            index: configuration.index.0,
            joint: configuration.is_joint(),
            members,
            removed,
            keys: keys.collect(),
        }
    }
}
