//! What the web UI draws besides events: a cluster at one moment, its evidence and its keys.
//!
//! A real cluster and the simulator both fill in these types, so the same page shows a live cluster, the playground,
//! and the picture of a failed run. They reach the page as JSON.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::machine::OperationSummary;
use consensusctl_core::{
    AttackKind, FieldRole, FullProtocol, InspectedSlot, InspectedTimer, Inspection, Judgement, Message as _,
    MessageKind, NodeId, Status, Vocabulary,
};
use serde::{Deserialize, Serialize};

use super::status::{Standing, Totals};

/// The description of a protocol that the web UI needs to draw its clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ProtocolInfo {
    /// The protocol's name, as in [`Protocol::NAME`](consensusctl_core::Protocol::NAME).
    pub name: &'static str,
    /// The protocol's own terms.
    #[serde(flatten)]
    pub words: Vocabulary,
    /// Whether a leader can hand over to a chosen voter: see [`consensusctl_core::Reconfiguration::CHOOSES_SUCCESSOR`].
    pub chooses_successor: bool,
    /// The protocol's kinds of messages.
    pub messages: &'static [MessageKind],
    /// The label and the summary of each [variant](AttackKind::variants) of the protocol's attacks.
    pub attacks: Vec<(String, &'static str)>,
}

impl ProtocolInfo {
    /// Describes `P`.
    pub fn of<P: FullProtocol>() -> Self {
        Self::new(P::NAME, P::VOCABULARY, P::CHOOSES_SUCCESSOR, P::Message::KINDS, P::ATTACKS)
    }

    /// Creates a protocol's description from individual values, for callers that do not know the protocol's type at
    /// compile time.
    pub fn new(
        name: &'static str,
        words: Vocabulary,
        chooses_successor: bool,
        messages: &'static [MessageKind],
        attacks: &[AttackKind],
    ) -> Self {
        let attacks = attacks
            .iter()
            .flat_map(|kind| kind.variants().into_iter().map(move |label| (label, kind.summary)))
            .collect();
        Self { name, words, chooses_successor, messages, attacks }
    }
}

/// A cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Scene {
    /// The name of the cluster's protocol.
    pub protocol: String,
    /// The cluster's health: `healthy`, `degraded`, `unavailable` or `unknown`.
    pub health: &'static str,
    /// The cluster's status in one line, such as `leader 1, healthy`.
    pub headline: String,
    /// What is wrong, and why: one sentence each.
    pub problems: Vec<String>,
    /// Whether the web UI can kill, pause and start the nodes.
    pub controls_processes: bool,
    /// The node that a quorum follows.
    pub leader: Option<NodeId>,
    /// The groups of nodes into which an injected partition splits the network; empty if there is no partition.
    ///
    /// A node that is in several groups can reach all of them.
    pub partition: Vec<BTreeSet<NodeId>>,
    /// The injected link faults.
    pub links: Vec<SceneLink>,
    /// The convicted nodes, each with the number of pieces of evidence against it.
    pub convicted: BTreeMap<NodeId, u64>,
    /// The nodes, sorted by id.
    pub nodes: Vec<SceneNode>,
}

/// A fault of the links from some nodes to others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SceneLink {
    /// The senders.
    pub from: BTreeSet<NodeId>,
    /// The receivers.
    pub to: BTreeSet<NodeId>,
    /// Whether no message of any kind arrives.
    pub is_cut: bool,
    /// The fault in words, such as `from 1 to 2: delayed by 50ms`.
    pub text: String,
}

/// A node at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SceneNode {
    /// The node's member id.
    pub id: NodeId,
    /// The node's state: `running`, `paused`, `stopped`, `failed`, or `silent` if it should answer and does not.
    pub state: &'static str,
    /// Whether the node is a member, and in which role; `None` if unknown.
    pub member_role: Option<Standing>,
    /// The name of the node's attack, if it is an injected adversary.
    pub attack: Option<String>,
    /// The node's disk fault, such as `slow:500`, if it has one.
    pub disk: Option<String>,
    /// What the node says about itself, if it answers.
    pub status: Option<Status>,
    /// The node's epoch (Raft term or PBFT view), formatted for display.
    pub epoch: Option<String>,
    /// The end of the node's log, if it answers.
    pub log: Option<LogView>,
    /// The revision of the node's store.
    pub revision: Option<i64>,
    /// Extra name-value pairs, such as the address, that the web UI lists in the node's details.
    pub facts: Vec<(&'static str, String)>,
}

/// The end of a replica's log, its timer and its vote: an [`Inspection`] formatted for the web UI.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogView {
    /// The last slots, in ascending order.
    pub slots: Vec<SlotView>,
    /// Other contents that were proposed for the last slots.
    pub alternatives: Vec<SlotView>,
    /// The timer's name, the milliseconds until it expires, and the longest time that it is set to.
    pub timer: Option<(String, u64, u64)>,
    /// On a leader, the next index for each peer.
    pub next: BTreeMap<NodeId, u64>,
    /// The node that the replica has voted for in its epoch.
    pub voted_for: Option<NodeId>,
}

/// One slot of a replica's log: an [`InspectedSlot`] formatted for the web UI.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotView {
    /// The slot's position in the log.
    pub index: u64,
    /// The slot's epoch (Raft term or PBFT view), formatted for display.
    pub epoch: Option<String>,
    /// The slot's first command, or a label such as `no-op` if the slot has no command.
    #[serde(flatten)]
    pub content: OperationSummary,
    /// The number of the slot's commands.
    pub commands: usize,
    /// The first eight hexadecimal digits of the slot's digest.
    pub digest: Option<String>,
    /// Whether the slot is known not to be on disk yet.
    pub is_unsynced: bool,
    /// For each round of votes, its name and the voters.
    pub votes: Vec<(String, BTreeSet<NodeId>)>,
}

impl LogView {
    /// Formats an inspection of a replica's log for display.
    ///
    /// `show_epoch` formats the protocol's epochs, and `describe_command` summarizes the state machine's commands.
    pub fn new(
        inspection: Inspection,
        show_epoch: fn(u64) -> String,
        describe_command: fn(Bytes) -> Option<OperationSummary>,
    ) -> Self {
        let slot = |InspectedSlot { index, epoch, commands, what, digest, is_unsynced, votes }| SlotView {
            is_unsynced,
            index: index.0,
            epoch: epoch.map(|epoch| show_epoch(epoch.0)),
            commands: commands.as_ref().map_or(0, |(_, count)| *count),
            content: match commands {
                None => OperationSummary::new(what),
                Some((command, _)) if command.is_empty() => OperationSummary::housekeeping("barrier"),
                Some((command, _)) => {
                    describe_command(command).unwrap_or_else(|| OperationSummary::new("command"))
                }
            },
            digest: digest.map(|digest| digest.to_string().chars().take(8).collect()),
            votes: votes
                .into_iter()
                .map(|(name, ids)| (name.to_owned(), ids.into_iter().collect()))
                .collect(),
        };
        let timer = |InspectedTimer { name, left, of }| {
            (name.to_owned(), left.as_millis() as u64, of.as_millis() as u64)
        };
        Self {
            slots: inspection.slots.into_iter().map(slot).collect(),
            alternatives: inspection.alternatives.into_iter().map(slot).collect(),
            timer: inspection.timer.map(timer),
            next: inspection.next.into_iter().map(|(id, index)| (id, index.0)).collect(),
            voted_for: inspection.voted_for,
        }
    }
}

/// A node's counters at one moment, for charts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// When the sample was taken, in microseconds: since the Unix epoch, or since the start of a simulated run. This
    /// time never goes back.
    pub at_us: u64,
    /// What the node had done by the time of the sample.
    #[serde(flatten)]
    pub totals: Totals,
}

/// A node's answer to an inspection request: the end of its log, and recent samples of its counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInspection {
    /// The end of the node's log.
    pub log: LogView,
    /// Samples of the node's counters taken after the time given in the request, oldest first.
    pub samples: Vec<Sample>,
}

/// Verified evidence that a node is Byzantine, formatted for the web UI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Charge {
    /// The node that signed the messages.
    pub accused: NodeId,
    /// What the accused node signed, such as `two PREPAREs for view 0, sequence 7`.
    pub charge: String,
    /// The epoch in which the replica misbehaved, if the evidence concerns a particular epoch.
    pub epoch: Option<u64>,
    /// The log index at which the accused replica misbehaved, if the evidence names one.
    pub index: Option<u64>,
    /// The nodes that hold this evidence.
    pub held_by: Vec<NodeId>,
    /// The messages that contradict each other: the kind and the fields of each message.
    pub messages: Vec<(&'static str, Vec<ChargeField>)>,
}

/// A field of a signed message in a [`Charge`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ChargeField {
    /// The field's label, such as `view`.
    pub name: &'static str,
    /// The part that this field plays when the signed messages in a piece of evidence are compared.
    pub role: FieldRole,
    /// The field's value as text.
    pub value: String,
}

impl Charge {
    /// Describes what a piece of evidence proves.
    pub fn new(judgement: Judgement, held_by: Vec<NodeId>) -> Self {
        let messages = judgement.statements.into_iter().map(|statement| {
            let fields = statement.fields.into_iter().map(|field| ChargeField {
                name: field.name,
                role: field.role,
                value: field.value.to_string(),
            });
            (statement.title, fields.collect())
        });
        Self {
            accused: judgement.accused,
            charge: judgement.charge,
            epoch: judgement.epoch,
            index: judgement.index,
            held_by,
            messages: messages.collect(),
        }
    }
}

/// What the key browser asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct KeyQuery {
    /// The node whose own store is read, without asking the others.
    pub node: NodeId,
    /// Lists only the keys that begin with this prefix.
    pub prefix: String,
    /// The position of the key whose history is wanted, among the listed keys.
    pub history_of: Option<usize>,
}

/// The answer to a [`KeyQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KeyListing {
    /// The revision of the store.
    pub revision: i64,
    /// The number of keys with the prefix.
    pub count: i64,
    /// The first keys with the prefix, at most [`Self::KEYS`].
    pub keys: Vec<KeyVersion>,
    /// The versions of one key since it was last created, newest first, at most [`Self::VERSIONS`].
    pub history: Vec<KeyVersion>,
    /// The first leases, at most [`Self::VERSIONS`]: each one's id in hexadecimal, its time to live in seconds, and the
    /// number of its keys.
    pub leases: Vec<(String, i64, usize)>,
}

impl KeyListing {
    /// The maximum number of keys in a listing in the web UI.
    ///
    /// To see other keys, the user narrows the listing with a longer prefix.
    pub const KEYS: usize = 50;
    /// The maximum number of versions, and of leases, in a listing. Each version and each lease takes a read of its
    /// own.
    pub const VERSIONS: usize = 20;
}

/// A version of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KeyVersion {
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    /// The beginning of the value, with invalid UTF-8 replaced.
    pub value: String,
    /// The revision that wrote this version.
    pub revision: i64,
    /// Counts the writes since the key was created, from 1.
    pub version: i64,
    /// The key's lease in hexadecimal, if it has one.
    pub lease: Option<String>,
}

impl KeyVersion {
    /// How many bytes of a key or a value are shown.
    const SHOWN_BYTES: usize = 200;

    /// Formats one version of a key for display, truncating a long key or value. A `lease` of 0 means that the key has
    /// no lease.
    pub fn new(key: &[u8], value: &[u8], (revision, version): (i64, i64), lease: i64) -> Self {
        let text = |bytes: &[u8]| match bytes.get(..Self::SHOWN_BYTES).filter(|part| part.len() < bytes.len())
        {
            Some(part) => format!("{}…", String::from_utf8_lossy(part)),
            None => String::from_utf8_lossy(bytes).into_owned(),
        };
        let lease = (lease != 0).then(|| format!("{lease:x}"));
        Self { key: text(key), value: text(value), revision, version, lease }
    }
}
