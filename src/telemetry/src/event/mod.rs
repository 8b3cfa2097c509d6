//! [`Event`]: a [`Fact`] with its time and its [`Place`].
//!
//! Code decides on the variants and fields of a fact. The text of a fact is its `Display`, and is only for people.
//!
//! In JSON, an event is one flat object. `kind` names the variant of [`Fact`], and `type` names the variant of the enum
//! inside. The fields of a fact therefore need other names than the fields of [`EventJson`].

mod fact;
mod faults;
mod kind;
mod link;
mod message;
mod place;
mod protocol;
mod requests;
mod storage;
#[cfg(test)]
pub(crate) mod tests;

use std::fmt;

use consensusctl_core::NodeId;
pub use fact::Fact;
pub use faults::{FaultFact, FoundOnDisk, HealFact, LifecycleFact};
pub use kind::EventKind;
pub use link::LinkFact;
pub use message::{Loss, MessageId, TracedMessage};
pub use place::Place;
pub use protocol::{EventQuorum, ProtocolFact};
pub use requests::{ClientFact, RequestFact, RequestName};
use serde::{Deserialize, Serialize, Serializer};
pub use storage::{DiskFact, SnapshotFact, StoreFact};

/// The longest JSON of an event that is accepted from a node. Ordinary events have a few hundred bytes, and parsing
/// takes many times the size of the JSON.
const MAX_REPORTED_BYTES: usize = 16 * 1024;

/// Something that happened in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Event {
    /// The event's time in microseconds: since the Unix epoch, or since the start of a simulated run.
    pub at_us: u64,
    /// When the event really happened, if it was [moved](Self::moved_to) to the beginning of a shortened trace.
    pub earlier_us: Option<u64>,
    /// Where the event happened.
    pub place: Place,
    /// Whether the event's node performs an attack. Only the simulator knows that.
    #[serde(default)]
    pub lies: bool,
    /// The message that has led to the event, if the event is a decision of the protocol.
    pub cause: Option<DecisionCause>,
    /// What happened.
    #[serde(flatten)]
    pub fact: Fact,
}

/// Identifies the incoming message that caused a replica to make a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionCause {
    /// The sender of the message.
    pub from: Place,
    /// Identifies the message on its link.
    pub id: MessageId,
}

/// Identifies a message in a whole run, and so pairs its sending with its arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageKey {
    /// The sender of the message.
    pub from: Place,
    /// The receiver of the message.
    pub to: Place,
    /// Identifies the message on its link.
    pub id: MessageId,
}

impl Event {
    /// Creates an event that has no `cause`, and whose node is not marked as Byzantine.
    pub fn new(at_us: u64, place: Place, fact: impl Into<Fact>) -> Self {
        Self { at_us, earlier_us: None, place, lies: false, cause: None, fact: fact.into() }
    }

    /// Parses an event that `node` has reported as JSON.
    ///
    /// The event is attributed to `node` whatever the JSON says, because the node may lie. Returns `None` if the JSON
    /// is too long, or is not an event that nodes of this version record.
    pub fn reported_by(node: NodeId, json: &str) -> Option<Self> {
        if json.len() > MAX_REPORTED_BYTES {
            return None;
        }
        let Self { at_us, cause, fact, .. } = serde_json::from_str(json).ok()?;
        fact.is_recorded_by_nodes().then(|| Self { cause, ..Self::new(at_us, Place::Node(node), fact) })
    }

    /// The event as one line of JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("every fact is an object with texts as keys")
    }

    /// Changes this event's time to `at_us`, and keeps the original time in `earlier_us`.
    ///
    /// This is used to include an earlier event at the start of a trace.
    #[must_use]
    pub fn moved_to(self, at_us: u64) -> Self {
        Self { at_us, earlier_us: Some(self.at_us), ..self }
    }

    /// The event's category, by which views filter events.
    pub const fn kind(&self) -> EventKind {
        self.fact.kind()
    }

    /// The key of the message that is sent or received, if the message has an id.
    pub fn message_key(&self) -> Option<MessageKey> {
        match &self.fact {
            Fact::Send(message) => Some(MessageKey { from: self.place, to: message.peer, id: message.id? }),
            Fact::Receive(message) => {
                Some(MessageKey { from: message.peer, to: self.place, id: message.id? })
            }
            _ => None,
        }
    }

    /// Whether the event reports a message that never arrives.
    pub fn is_loss(&self) -> bool {
        self.fact.message().is_some_and(|message| message.lost.is_some())
    }

    /// What happened, in one line for people to read.
    pub fn text(&self) -> String {
        match self.earlier_us {
            Some(earlier_us) => format!("earlier, at {:.6} s: {}", earlier_us as f64 / 1e6, self.fact),
            None => self.fact.to_string(),
        }
    }
}

/// Formats the event as a line of a trace. The time is in seconds.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.place.marked(self.lies);
        write!(f, "{:>12.6}  {place:<9} {}", self.at_us as f64 / 1e6, self.text())
    }
}

/// An [`Event`] as it is written. `node` and `text` follow from the other fields, and are never read back.
#[derive(Serialize)]
struct EventJson<'a> {
    at_us: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    earlier_us: Option<u64>,
    place: Place,
    node: Option<NodeId>,
    lies: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<DecisionCause>,
    #[serde(flatten)]
    fact: &'a Fact,
    text: String,
}

impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { at_us, earlier_us, place, lies, cause, ref fact } = *self;
        let json =
            EventJson { at_us, earlier_us, place, node: place.node(), lies, cause, fact, text: self.text() };
        json.serialize(serializer)
    }
}
