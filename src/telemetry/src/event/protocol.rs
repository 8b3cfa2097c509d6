//! [`ProtocolFact`]: the decisions of a replica.

use std::fmt;

use consensusctl_core::{Epoch, Index, MessagePhase, NodeId, Role, TraceEvent};
use serde::{Deserialize, Serialize};

/// An event in a replica's consensus protocol, such as a change of role.
///
/// The `summary` fields describe the event in that protocol's own terminology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum ProtocolFact {
    /// The replica has a new role or a new epoch.
    Became { role: Role, epoch: Epoch, reason: String, summary: String },
    /// The replica has learned who the leader of an epoch is.
    Follows { leader: NodeId, epoch: Epoch, summary: String },
    /// The replica has collected a quorum of votes. The votes are for the range `slots`, or for the epoch itself if
    /// `slots` is `None`.
    Quorum { quorum: EventQuorum, epoch: Epoch, slots: Option<(u64, u64)>, summary: String },
    /// A message of the type `message` had no effect.
    Ignored { message: String, from: NodeId, summary: String },
    /// The replica has obtained proof that `accused` has signed what the `charge` says.
    Convicted { accused: NodeId, charge: String, summary: String },
    /// The replica has replaced its uncommitted entries from `index` on.
    EntriesReplaced { index: Index, summary: String },
    /// A protocol-specific event, described by `note`, has happened at the log position `index`.
    Noted { note: String, index: Index, summary: String },
    /// The replica was elected before the recording began.
    AlreadyLeads,
    /// The user of the playground asks the leader to hand over to another node.
    AskedToHandOver { to: NodeId },
}

impl fmt::Display for ProtocolFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Became { summary, .. }
            | Self::Follows { summary, .. }
            | Self::Quorum { summary, .. }
            | Self::Ignored { summary, .. }
            | Self::Convicted { summary, .. }
            | Self::EntriesReplaced { summary, .. }
            | Self::Noted { summary, .. } => f.write_str(summary),
            Self::AlreadyLeads => f.write_str("leads when the recording begins"),
            Self::AskedToHandOver { to } => write!(f, "is asked to hand over to n{to}"),
        }
    }
}

impl ProtocolFact {
    /// Converts a protocol's trace event into a `ProtocolFact`.
    ///
    /// `describe` produces the human-readable summary, in the protocol's own terminology.
    pub fn new(decision: &TraceEvent, describe: fn(&TraceEvent) -> String) -> Self {
        let summary = describe(decision);
        match decision.clone() {
            TraceEvent::Became { role, epoch, why } => {
                Self::Became { role, epoch, reason: why.to_owned(), summary }
            }
            TraceEvent::Follows { leader, epoch } => Self::Follows { leader, epoch, summary },
            TraceEvent::Quorum(reached) => {
                let quorum = EventQuorum {
                    phase: reached.phase,
                    voters: reached.voters,
                    of: reached.of,
                    elects: reached.elects,
                    votes: reached.votes.to_owned(),
                    effect: reached.effect.to_owned(),
                };
                let slots = reached.index.map(|index| (index.0, index.0));
                Self::Quorum { quorum, epoch: reached.epoch, slots, summary }
            }
            TraceEvent::Ignored { from, kind, .. } => {
                Self::Ignored { message: kind.to_owned(), from, summary }
            }
            TraceEvent::Convicted { accused, what, .. } => Self::Convicted { accused, charge: what, summary },
            TraceEvent::EntriesReplaced { index } => Self::EntriesReplaced { index, summary },
            TraceEvent::Noted { what, index } => Self::Noted { note: what.to_owned(), index, summary },
        }
    }
}

/// A quorum that has become complete at a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventQuorum {
    /// The phase of the messages that were counted.
    pub phase: MessagePhase,
    /// The nodes in the quorum, in ascending order.
    pub voters: Vec<NodeId>,
    /// The number of all voters.
    pub of: usize,
    /// Whether the quorum makes the replica the leader.
    pub elects: bool,
    /// The protocol's term for what was counted, such as `durable copies`.
    pub votes: String,
    /// The protocol's word for what a replica does on reaching this quorum, such as `commits`.
    pub effect: String,
}
