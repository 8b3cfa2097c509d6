//! How a replica describes its state and its events, for `status`, logs and traces.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::message::MessagePhase;
use crate::text::joined;
use crate::types::{Epoch, Index, NodeId};

/// How a replica sees itself and the cluster, in terms that are the same for all protocols.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The replica's role. [`Vocabulary::role`](crate::Vocabulary::role) gives the protocol's own term for the role.
    pub role: Role,
    /// The current term (Raft) or view (PBFT).
    pub epoch: u64,
    /// By how much planned turns of the leaders have raised [`epoch`](Self::epoch) since the replica started. These
    /// changes of the leader are no sign of trouble.
    #[serde(default)]
    pub planned_epochs: u64,
    /// The leader, as far as the replica knows.
    pub leader: Option<NodeId>,
    /// The highest index in the replica's log, committed or not.
    pub last: u64,
    /// The highest index that the replica knows to be committed.
    pub committed: u64,
    /// The highest index that the replica's state machine has executed.
    pub applied: u64,
    /// The index of the replica's newest durable snapshot.
    pub snapshot: u64,
    /// Under BFT, the log index of the membership configuration that the replica uses to verify proofs.
    ///
    /// The replica adopts a new configuration once it has executed the membership change and has the proof of that
    /// change. The value is 0 while the adopted configuration is not yet durable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<u64>,
    /// Values that only this protocol has, by name, such as `low_water_mark`.
    pub details: BTreeMap<Cow<'static, str>, u64>,
    /// How the leader sees its peers; empty on other replicas.
    pub peers: Vec<PeerStatus>,
    /// The reasons why the replica is not healthy; empty if it is.
    pub why: Vec<String>,
    /// The replicas that this replica can prove to be Byzantine, in ascending order of ids. Anyone can check the proof.
    pub convicted: Vec<Conviction>,
    /// The replicas that this replica suspects, in ascending order of ids. Suspicions rest on the replica's own
    /// observations, which it cannot prove to others.
    pub suspicions: Vec<Suspicion>,
    /// Whether the replica does not count towards a quorum: it is a learner, or no member, or has not recovered yet.
    #[serde(default)]
    pub abstains: bool,
    /// Whether the replica has forgotten what it signed, and waits for a new key that the members accept.
    #[serde(default)]
    pub needs_key: bool,
    /// For how long the replica has had no [working leader](crate::FailureDetection::working_leader) since its start.
    /// The engine fills this in.
    #[serde(skip)]
    pub leaderless: Duration,
    /// The snapshot that the replica is receiving.
    #[serde(default)]
    pub receiving: Option<Receiving>,
    /// Set if the replica has found that the cluster has lost committed slots. Stays set until the next restart.
    ///
    /// Only a fault outside the fault model can cause such a loss, such as an unnoticed rollback of a data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<LostCommit>,
}

/// A replica's report that the current leader is missing log slots that were already committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCommit {
    /// The last lost slot that this replica knows of.
    pub index: u64,
    /// Whether this replica has some of the committed slots that the leader lacks, in its state or in its log.
    ///
    /// If so, it keeps them, and cannot follow the leader.
    pub is_executed: bool,
}

/// How much of a snapshot has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiving {
    /// The snapshot's index.
    pub index: u64,
    /// The number of bytes of the snapshot received so far.
    pub bytes: u64,
    /// The number of snapshot pieces received so far.
    pub pieces: u32,
    /// The number of all pieces.
    pub total: u32,
}

/// Proof that another replica is Byzantine: messages with its signature that contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conviction {
    /// The node id of the Byzantine replica.
    pub id: NodeId,
    /// The number of pieces of evidence kept against the replica.
    pub pieces: u64,
    /// A description of the newest evidence against the replica, such as `two PREPAREs for view 0, sequence 7`.
    pub newest: String,
}

/// A suspicion that another replica is faulty. It proves nothing: slow networks and disks can look the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspicion {
    /// The suspected replica.
    pub id: NodeId,
    /// The kind of suspicion, such as `silent`: a stable identifier, which the protocol defines.
    pub what: Cow<'static, str>,
    /// What was observed, and since when.
    pub why: String,
    /// How many times the suspicious behaviour was observed.
    pub times: u64,
}

impl Suspicion {
    /// The kind of suspicion against a replica that sends nothing.
    pub const SILENT: &str = "silent";

    /// Whether the replica is suspected only because it sends nothing.
    pub fn is_silence(&self) -> bool {
        self.what == Self::SILENT
    }
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The replica orders the commands.
    Leader,
    /// The replica follows a leader, or waits for one.
    #[default]
    Follower,
    /// The replica asks whether it could win an election, without disturbing the others.
    PreCandidate,
    /// The replica asks for votes.
    Candidate,
}

impl Role {
    /// The role's name, as `status` prints it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
        }
    }
}

/// How a leader sees a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's node id.
    pub id: NodeId,
    /// The highest index that the peer is known to have stored.
    pub matched: u64,
    /// Whether the peer sent anything within the last election timeout.
    pub active: bool,
    /// What the leader is doing for the peer, such as `replicating`, `probing` or `sending snapshot`.
    pub state: Cow<'static, str>,
    /// Why the peer is not healthy, in the leader's view. The text is a sentence without its subject, the peer.
    pub why: Option<String>,
}

/// A decision of a replica that is worth recording.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum TraceEvent {
    /// The replica changed its role or its epoch. The fields have the new values.
    Became { role: Role, epoch: Epoch, why: &'static str },
    /// The replica learned who the leader is.
    Follows { leader: NodeId, epoch: Epoch },
    /// The replica has collected a quorum of votes. Unlike the other events, this event is frequent.
    Quorum(QuorumReached),
    /// A message of this `kind` had no effect.
    Ignored { from: NodeId, kind: &'static str, why: &'static str },
    /// The replica obtained proof that `accused` signed `what`, such as `two PREPAREs for view 0, sequence 7`. `from`
    /// sent the proof, or is this replica if it found the proof itself.
    Convicted { accused: NodeId, from: NodeId, what: String },
    /// The replica replaced its uncommitted entries from `index` on with those of the leader.
    EntriesReplaced { index: Index },
    /// Any other event at an index, such as `took a snapshot`.
    Noted { what: &'static str, index: Index },
}

/// A quorum that has just become complete at a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumReached {
    /// The phase of the messages that were counted.
    pub phase: MessagePhase,
    /// A plural noun for the messages that formed the quorum, such as `votes`, for display.
    pub votes: &'static str,
    /// The voters whose votes were counted, in ascending order.
    pub voters: Vec<NodeId>,
    /// The number of all voters.
    pub of: usize,
    /// The verb that describes the quorum's result, such as `commits` or `becomes leader of`. Its object is `index` if
    /// that is set, and otherwise `epoch`.
    pub effect: &'static str,
    /// Whether the quorum makes the replica the leader of the epoch.
    pub elects: bool,
    /// The epoch that the votes are for.
    pub epoch: Epoch,
    /// The slot that the votes are for, if any.
    pub index: Option<Index>,
}

impl QuorumReached {
    /// Describes in words which votes were collected, and what they have decided.
    ///
    /// The arguments supply the protocol's terminology: `epoch` names the epoch, such as `term 2`, and `index_word` is
    /// the protocol's word for an index.
    pub fn describe(&self, epoch: &str, index_word: &str) -> String {
        let Self { votes, voters, of, effect, index, .. } = self;
        let subject = index.map_or_else(|| epoch.to_owned(), |index| format!("{index_word} {index}"));
        format!("has {} of {of} {votes} (from {}) and {effect} {subject}", voters.len(), joined(voters))
    }
}

impl TraceEvent {
    /// Describes the event. The arguments are the protocol's own terms for an epoch and an index.
    pub fn describe(&self, epoch_word: &str, index_word: &str) -> String {
        match self {
            Self::Became { role, epoch, why } => {
                format!("became {} in {epoch_word} {epoch}: {why}", role.name())
            }
            Self::Follows { leader, epoch } => format!("follows node {leader} in {epoch_word} {epoch}"),
            Self::Quorum(quorum) => quorum.describe(&format!("{epoch_word} {}", quorum.epoch), index_word),
            Self::Ignored { from, kind, why } => format!("ignored {kind} from node {from}: {why}"),
            Self::Convicted { accused, from, what } => {
                format!("node {accused} is convicted: it signed {what} (proof from node {from})")
            }
            Self::EntriesReplaced { index } => {
                format!("replaced uncommitted entries at {index_word} {index}")
            }
            Self::Noted { what, index } => format!("{what} at {index_word} {index}"),
        }
    }
}
