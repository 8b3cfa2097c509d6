//! Messages between replicas, as the shared code sees them.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use crate::types::{Digest, NodeId};

/// A protocol's message.
pub trait Message: Clone + Debug + Send + 'static {
    /// Describes each name that [`kind`](Self::kind) can return.
    const KINDS: &'static [MessageKind];

    /// The message's name in the paper, such as `AppendEntries`. Used for faults, traces and counters.
    fn kind(&self) -> &'static str;

    /// The approximate size of the message on the network, in bytes. Used to limit a link's queue. The default does not
    /// count what the message points to, so messages that carry commands or pieces of snapshots need their own
    /// implementation.
    fn size(&self) -> usize {
        size_of::<Self>()
    }

    /// What the message says, in a few numbers. Traces show them, and the web UI lays messages out by them.
    fn outline(&self) -> Outline {
        Outline::default()
    }
}

/// Describes a kind of message, so that the web UI and the simulator's diagrams can draw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct MessageKind {
    /// The name of the kind, as in [`Message::kind`].
    pub name: &'static str,
    /// The name as the paper writes it, such as `PRE-PREPARE`.
    pub title: &'static str,
    /// The phase that these messages belong to. The phase decides the colour and shape of their arrows, and which
    /// messages can be their cause.
    pub phase: MessagePhase,
    /// When a message of this kind belongs to [`MessagePhase::Heartbeat`] instead of its own phase.
    pub heartbeat: Heartbeat,
    /// Whether a linearizable read waits for messages of this kind.
    pub serves_reads: bool,
}

/// The part of a protocol that a message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MessagePhase {
    /// Elections, view changes, and the recovery of a node.
    Election,
    /// The leader proposes slots.
    Order,
    /// A node acknowledges slots.
    Accept,
    /// A node commits slots.
    Commit,
    /// Requests of clients, and their answers.
    Client,
    /// Periodic heartbeat messages. They are not displayed by default.
    Heartbeat,
    /// Messages about snapshots or checkpoints, and messages that belong to no other phase.
    State,
}

/// The condition under which a kind of message is classified as a heartbeat, instead of under its usual protocol phase.
///
/// The condition depends on the [slots](Outline::slots) that the message refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Heartbeat {
    /// Messages of this kind are never classified as heartbeats.
    Never,
    /// The message counts as a heartbeat if it does not refer to any log slot.
    IfNoSlots,
    /// The message counts as a heartbeat only if it says nothing about new slots.
    ///
    /// It must name at least one slot, and all of its slots must have been covered by earlier messages of the same kind
    /// on the same link.
    IfOldSlots,
}

impl MessageKind {
    /// A kind of message that has no special role within its phase.
    pub const fn new(name: &'static str, phase: MessagePhase) -> Self {
        Self { name, title: name, phase, heartbeat: Heartbeat::Never, serves_reads: false }
    }

    /// Sets when a message of this kind is only a heartbeat.
    #[must_use]
    pub const fn heartbeat(self, heartbeat: Heartbeat) -> Self {
        Self { heartbeat, ..self }
    }

    /// Marks this kind of message as one that linearizable reads wait for.
    #[must_use]
    pub const fn serving_reads(self) -> Self {
        Self { serves_reads: true, ..self }
    }

    /// Sets the title of this message kind, which is its name as spelled in the protocol's paper.
    #[must_use]
    pub const fn titled(self, title: &'static str) -> Self {
        Self { title, ..self }
    }
}

/// A compact summary of a message for traces and the web UI, cheap enough to record for every message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outline {
    /// The epoch that the message belongs to, if any.
    pub epoch: Option<u64>,
    /// The log slots that the message is about.
    pub scope: Scope,
    /// A short description of the message, such as `granted`. If [`number`](Self::number) is set, this text is the
    /// number's label.
    pub what: &'static str,
    /// An optional number in the message's description, labelled by the text in `what`.
    pub number: Option<u64>,
    /// The first bytes of the digest that the message is about, in protocols where replicas may contradict themselves.
    pub digest: Option<[u8; 4]>,
    /// Whether the message answers a request with no, such as a vote that is not granted.
    pub declines: bool,
    /// Whether this message is a client's complaint about a wrong reply.
    ///
    /// If so, [`number`](Self::number) is the id of the node that sent the reply.
    pub disputes: bool,
}

/// The log slots that a message is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// The message is not about any slot.
    #[default]
    None,
    /// The message is about a range of slots, given as the first and the last index.
    Slots(u64, u64),
    /// The message is about all slots up to this index.
    UpTo(u64),
}

impl Outline {
    /// The outline of a message that says only `what`.
    pub const fn new(what: &'static str) -> Self {
        Self {
            epoch: None,
            scope: Scope::None,
            what,
            number: None,
            digest: None,
            declines: false,
            disputes: false,
        }
    }

    /// Creates the outline of a response that declines a request. `what` is the text that describes the response.
    pub const fn declining(what: &'static str) -> Self {
        Self { declines: true, ..Self::new(what) }
    }

    /// Creates the outline of a message in which a client disputes the reply of `node`. `what` describes the message.
    pub const fn disputing(what: &'static str, node: NodeId) -> Self {
        Self { disputes: true, ..Self::new(what).number(node.0) }
    }

    /// Sets the epoch (Raft term or PBFT view) that the message belongs to.
    #[must_use]
    pub const fn of(self, epoch: u64) -> Self {
        Self { epoch: Some(epoch), ..self }
    }

    /// Sets the number that is displayed after the outline's description, `what`.
    #[must_use]
    pub const fn number(self, number: u64) -> Self {
        Self { number: Some(number), ..self }
    }

    /// Sets the log slots that the message is about.
    #[must_use]
    pub const fn about(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Sets the digest that the message refers to. Only its first four bytes are kept.
    #[must_use]
    pub const fn with(self, digest: &Digest) -> Self {
        let [a, b, c, d, ..] = digest.0;
        Self { digest: Some([a, b, c, d]), ..self }
    }

    /// The first and the last position that the message is about.
    pub const fn slots(&self) -> Option<(u64, u64)> {
        match self.scope {
            Scope::None => None,
            Scope::Slots(first, last) => Some((first, last)),
            Scope::UpTo(last) => Some((0, last)),
        }
    }
}

/// Why a message from a peer was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind} refused: {why}")]
pub struct Refused {
    /// The kind of the refused message, as in [`Message::kind`].
    pub kind: &'static str,
    /// The check that failed, for traces.
    pub why: &'static str,
}
