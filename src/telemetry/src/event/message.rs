//! [`TracedMessage`]: a message, as its sender or its receiver reports it.

use std::borrow::Cow;
use std::fmt;

use consensusctl_core::{NodeId, Outline};
use serde::{Deserialize, Serialize};

use super::place::Place;

/// A message, as its sender or its receiver reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedMessage {
    /// The name of the message's type, such as `AppendEntries`.
    #[serde(rename = "message")]
    pub name: Cow<'static, str>,
    /// The id that matches the message's send event with its receive event.
    ///
    /// `None` if the other end of the link can never report the message in a trace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<MessageId>,
    /// The place at the other end of the link.
    pub peer: Place,
    /// Whether the peer performs an attack. Only the simulator knows that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub peer_lies: bool,
    /// The epoch of the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// The first and the last index that the message is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slots: Option<(u64, u64)>,
    /// The first eight hexadecimal digits of the digest that the message is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// A description of what the message's digest refers to, such as `null request`, if the message provides one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// Whether the message is a negative reply, such as a refused vote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declines: bool,
    /// If this message is a client's complaint about a reply, the node that sent that reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disputed: Option<NodeId>,
    /// Why the message never arrives, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Loss>,
    /// Whether the network delivers the message twice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicated: bool,
    /// The check that the message has failed, so that the protocol never sees the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// The message's name and content, in the protocol's own terms.
    pub summary: String,
}

/// Why a message never arrives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Loss {
    /// The link between sender and receiver is cut.
    CutLink,
    /// The sender has no connection to the receiver.
    NoConnection,
    /// The sender's queue for the receiver is full.
    FullQueue,
    /// The fault with this name has dropped the message.
    #[serde(untagged)]
    Fault(String),
}

impl TracedMessage {
    /// A message from or to `peer` that is neither lost, duplicated nor refused.
    pub fn new(
        name: &'static str,
        id: Option<MessageId>,
        peer: Place,
        outline: &Outline,
        summary: String,
    ) -> Self {
        let names_content = outline.digest.is_some() && outline.number.is_none() && !outline.what.is_empty();
        Self {
            name: name.into(),
            id,
            peer,
            peer_lies: false,
            epoch: outline.epoch,
            slots: outline.slots(),
            digest: outline.digest.map(|digest| format!("{:08x}", u32::from_be_bytes(digest))),
            content: names_content.then(|| outline.what.to_owned()),
            declines: outline.declines,
            disputed: outline.number.filter(|_| outline.disputes).map(NodeId),
            lost: None,
            duplicated: false,
            refused: None,
            summary,
        }
    }
}

/// Names the peer, the message, and what has gone wrong with the message.
impl fmt::Display for TracedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.peer.marked(self.peer_lies), self.summary)?;
        if let Some(check) = &self.refused {
            write!(f, ", refused: {check}")?;
        }
        f.write_str(match self.lost {
            Some(Loss::CutLink) => ", lost: the link is cut",
            Some(Loss::NoConnection) => ", lost: there is no connection",
            Some(Loss::FullQueue) => ", lost: the queue is full",
            Some(Loss::Fault(_)) => ", lost",
            None if self.duplicated => ", twice",
            None => "",
        })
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
