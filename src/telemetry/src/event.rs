//! [`Event`]: something that happened, as all views see it.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use consensusctl_core::{MessagePhase, NodeId, Outline, TraceEvent};
use serde::{Deserialize, Serialize};

/// Something that happened in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When the event happened, in microseconds: since the Unix epoch, or since the start of a simulated run.
    pub at_us: u64,
    /// Where the event happened: a node (`n1`, or `n1'` for its twin), a client, or `world`.
    pub place: String,
    /// The node's id, if the place is a node.
    pub node: Option<u64>,
    /// Whether the event's node performs an attack.
    #[serde(default)]
    pub lies: bool,
    /// The category, by which views filter events.
    pub kind: EventKind,
    /// The type of the message that is sent or received, or that caused the event, if any.
    pub message: Option<Cow<'static, str>>,
    /// Identifies the event's message on its link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<MessageId>,
    /// The place at the other end of the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Why the message never arrives, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<Cow<'static, str>>,
    /// The first and the last index that the event is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<(u64, u64)>,
    /// The ids of the commands that the event is about. If there are many commands, only some are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
    /// The new role of the node, if it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Cow<'static, str>>,
    /// One line for people to read.
    pub text: String,
    /// Further facts about the event, which diagrams need.
    #[serde(flatten)]
    pub details: EventDetails,
}

/// The fields of an [`Event`] that explain a run. In JSON, those with their default value are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventDetails {
    /// The epoch of the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// The first eight hexadecimal digits of the digest that the message is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// What the message's digest stands for, if the message says so in words, such as `null request`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// Whether the message answers with no.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub declines: bool,
    /// The check that the message has failed, so that the protocol never sees it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// The quorum that has become complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<EventQuorum>,
    /// The node that is convicted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accused: Option<u64>,
}

/// A quorum that has become complete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventQuorum {
    /// The phase of the messages that were counted.
    pub phase: MessagePhase,
    /// The ids of the nodes in the quorum, in ascending order.
    pub voters: Vec<u64>,
    /// The number of all voters.
    pub of: usize,
}

impl Event {
    /// An event without a message.
    pub fn new(at_us: u64, place: impl Into<String>, kind: EventKind, text: impl Into<String>) -> Self {
        Self {
            at_us,
            place: place.into(),
            node: None,
            lies: false,
            kind,
            message: None,
            id: None,
            peer: None,
            lost: None,
            slots: None,
            commands: Vec::new(),
            role: None,
            text: text.into(),
            details: EventDetails::default(),
        }
    }

    /// Adds the message that is sent or received.
    #[must_use]
    pub fn with_message(mut self, kind: &'static str, outline: &Outline) -> Self {
        self.message = Some(kind.into());
        self.slots = outline.slots();
        self.details.epoch = outline.epoch;
        self.details.declines = outline.declines;
        self.details.digest = outline.digest.map(|digest| format!("{:08x}", u32::from_be_bytes(digest)));
        let names_content = outline.digest.is_some() && outline.number.is_none() && !outline.what.is_empty();
        self.details.content = names_content.then(|| outline.what.to_owned());
        self
    }

    /// Adds what a protocol has decided.
    #[must_use]
    pub fn with_decision(mut self, decision: &TraceEvent) -> Self {
        self.role = decision.role().map(|role| role.name().into());
        match decision {
            TraceEvent::Ignored { kind, .. } => self.message = Some((*kind).into()),
            TraceEvent::Convicted { accused, .. } => self.details.accused = Some(accused.0),
            TraceEvent::Quorum(quorum) => {
                let voters = quorum.voters.iter().map(|id| id.0).collect();
                self.details.quorum = Some(EventQuorum { phase: quorum.phase, voters, of: quorum.of });
                self.slots = quorum.index.map(|index| (index.0, index.0));
            }
            TraceEvent::Became { .. } | TraceEvent::Follows { .. } | TraceEvent::Noted { .. } => {}
        }
        self
    }

    /// The place of a node, or of a client that signs its requests.
    pub fn place_of(id: NodeId) -> String {
        if id < NodeId::FIRST_CLIENT { format!("n{id}") } else { format!("client {id}") }
    }
}

/// Formats the event as a line of a trace. The time is in seconds.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = format!("{}{}", self.place, if self.lies { " (lies)" } else { "" });
        write!(f, "{:>12.6}  {place:<9} {}", self.at_us as f64 / 1e6, self.text)
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)+) => {
        /// What an event is about.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum EventKind {
            $($(#[$doc])* #[serde(rename = $name)] $kind,)+
        }

        impl EventKind {
            /// All kinds.
            pub const ALL: &'static [Self] = &[$(Self::$kind),+];

            /// The kind's name on the command line and in JSON.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                }
            }
        }
    };
}

kinds! {
    /// A message leaves a node.
    Send = "send",
    /// A message arrives.
    Receive = "receive",
    /// A node accepts requests from its clients.
    Request = "request",
    /// A timer expires.
    Timer = "timer",
    /// Decisions of the protocol: role changes, and ignored messages.
    Protocol = "protocol",
    /// A record is written, or the disk reports something.
    Disk = "disk",
    /// The state machine executes slots.
    Store = "store",
    /// Checkpoints and snapshots.
    Snapshot = "snapshot",
    /// A node starts or stops.
    Lifecycle = "life",
    /// A fault begins.
    Fault = "fault",
    /// A fault ends.
    Heal = "heal",
    /// A client sends a request or gets an answer.
    Client = "client",
}

impl FromStr for EventKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.iter().find(|kind| kind.name() == name);
        known.copied().ok_or_else(|| format!("unknown kind of event `{name}`"))
    }
}

/// Identifies a message on its link. In the simulator, the id is the message's number. Between real nodes, the id is
/// the number of the stream and the message's position in that stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct MessageId(pub u64);

impl MessageId {
    /// The message at this position of a stream, from 1.
    pub fn on_stream(stream: u32, position: u32) -> Self {
        Self(u64::from(stream) << 32 | u64::from(position))
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 >> 32 {
            0 => write!(f, "{}", self.0),
            stream => write!(f, "{stream:x}-{}", self.0 as u32),
        }
    }
}

impl From<MessageId> for String {
    fn from(id: MessageId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for MessageId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let id = match text.split_once('-') {
            None => text.parse().ok().map(Self),
            Some((stream, position)) => u32::from_str_radix(stream, 16)
                .ok()
                .zip(position.parse().ok())
                .map(|(stream, position)| Self::on_stream(stream, position)),
        };
        id.ok_or_else(|| format!("invalid message id `{text}`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_survives_its_json() {
        let event = Event {
            node: Some(2),
            message: Some("AppendEntries".into()),
            id: Some(MessageId::on_stream(0xbeef, 7)),
            peer: Some("n1".to_owned()),
            lost: Some("the link is cut".into()),
            slots: Some((3, 5)),
            commands: vec!["1.2.3".to_owned()],
            ..Event::new(1_000_001, "n2", EventKind::Send, "…")
        };
        let json = serde_json::to_string(&event).unwrap();
        assert!(json.contains(r#""id":"beef-7""#), "{json}");
        assert_eq!(serde_json::from_str::<Event>(&json).unwrap(), event);
        let bare = Event::new(0, "world", EventKind::Fault, "the faults end");
        assert_eq!(serde_json::from_str::<Event>(&serde_json::to_string(&bare).unwrap()).unwrap(), bare);
    }

    #[test]
    fn kinds_and_ids_are_read_as_they_are_written() {
        for kind in EventKind::ALL {
            assert_eq!(kind.name().parse(), Ok(*kind));
            assert_eq!(serde_json::to_string(kind).unwrap(), format!("\"{}\"", kind.name()));
        }
        for id in [0, 1, u64::from(u32::MAX), u64::MAX, 1 << 32].map(MessageId) {
            assert_eq!(MessageId::try_from(String::from(id)), Ok(id));
        }
        for wrong in ["", "x", "1-", "-1", "g-1", "1-2-3"] {
            assert!(MessageId::try_from(wrong.to_owned()).is_err(), "{wrong}");
        }
    }
}
