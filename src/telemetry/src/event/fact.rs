//! [`Fact`]: what has happened, without the time and the place.

use std::fmt;

use consensusctl_core::Role;
use serde::{Deserialize, Serialize};

use super::faults::{FaultFact, HealFact, LifecycleFact};
use super::kind::EventKind;
use super::link::LinkFact;
use super::message::TracedMessage;
use super::place::Place;
use super::protocol::ProtocolFact;
use super::requests::{ClientFact, RequestFact, RequestName};
use super::storage::{DiskFact, SnapshotFact, StoreFact};

/// What has happened in an event. There is one variant for each [`EventKind`], and `Display` gives the fact in words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Fact {
    /// A message leaves a node.
    Send(TracedMessage),
    /// A message arrives.
    Receive(TracedMessage),
    /// A node accepts requests from its clients.
    Request(RequestFact),
    /// The protocol's timer expires.
    Timer,
    /// A link reports a message that is still under way.
    Link(LinkFact),
    /// The protocol decides something.
    Protocol(ProtocolFact),
    /// A record is written, or the disk reports something.
    Disk(DiskFact),
    /// Slots are committed or executed.
    Store(StoreFact),
    /// A checkpoint or a snapshot is taken, sent or installed.
    Snapshot(SnapshotFact),
    /// A node starts or stops.
    Lifecycle(LifecycleFact),
    /// A fault begins.
    Fault(FaultFact),
    /// A fault ends.
    Heal(HealFact),
    /// A client sends a request or gets an answer.
    Client(ClientFact),
}

impl Fact {
    /// The fact's category, by which views filter events.
    pub const fn kind(&self) -> EventKind {
        match self {
            Self::Timer => EventKind::Timer,
            Self::Link(_) => EventKind::Link,
            Self::Send(_) => EventKind::Send,
            Self::Receive(_) => EventKind::Receive,
            Self::Request(_) => EventKind::Request,
            Self::Protocol(_) => EventKind::Protocol,
            Self::Disk(_) => EventKind::Disk,
            Self::Store(_) => EventKind::Store,
            Self::Snapshot(_) => EventKind::Snapshot,
            Self::Lifecycle(_) => EventKind::Lifecycle,
            Self::Fault(_) => EventKind::Fault,
            Self::Heal(_) => EventKind::Heal,
            Self::Client(_) => EventKind::Client,
        }
    }

    /// The message that is sent or received.
    pub const fn message(&self) -> Option<&TracedMessage> {
        match self {
            Self::Send(message) | Self::Receive(message) => Some(message),
            _ => None,
        }
    }

    /// The type of the message that is sent, received or ignored.
    pub fn message_name(&self) -> Option<&str> {
        match self {
            Self::Protocol(ProtocolFact::Ignored { message, .. }) => Some(message),
            _ => self.message().map(|message| &*message.name),
        }
    }

    /// The request that is accepted, ordered, answered or rejected.
    pub const fn request(&self) -> Option<&RequestName> {
        match self {
            Self::Request(RequestFact::Accepted { request, .. })
            | Self::Store(StoreFact::Ordered { request, .. })
            | Self::Client(ClientFact::Answered { request } | ClientFact::Rejected { request }) => {
                Some(request)
            }
            _ => None,
        }
    }

    /// Returns the first and the last index of the log slots that this fact concerns, or `None` if it concerns no
    /// slots.
    pub const fn slots(&self) -> Option<(u64, u64)> {
        match self {
            Self::Send(message) | Self::Receive(message) => message.slots,
            Self::Protocol(ProtocolFact::Quorum { slots, .. }) => *slots,
            Self::Store(StoreFact::Committed { slots, .. } | StoreFact::CommandsCommitted { slots, .. }) => {
                Some(*slots)
            }
            Self::Store(StoreFact::Ordered { index, .. }) => Some((index.0, index.0)),
            Self::Store(StoreFact::Executed { up_to, .. } | StoreFact::ExecutionReported { up_to }) => {
                Some((0, up_to.0))
            }
            _ => None,
        }
    }

    /// The role that the node has from now on, if the fact names a role.
    pub const fn new_role(&self) -> Option<Role> {
        match self {
            Self::Protocol(ProtocolFact::Became { role, .. }) => Some(*role),
            Self::Protocol(ProtocolFact::AlreadyLeads) => Some(Role::Leader),
            Self::Lifecycle(LifecycleFact::Started { role, .. }) => *role,
            _ => None,
        }
    }

    /// Whether the node gets a new role, or loses its role because it goes down.
    pub const fn changes_role(&self) -> bool {
        let goes_down =
            matches!(self, Self::Lifecycle(LifecycleFact::Crashed { .. } | LifecycleFact::Down { .. }));
        goes_down || self.new_role().is_some()
    }

    /// Whether a real node records such a fact about itself. The other facts come from the simulator, the supervisor or
    /// a command.
    pub(super) const fn is_recorded_by_nodes(&self) -> bool {
        match self {
            Self::Send(message) | Self::Receive(message) => {
                matches!(message.peer, Place::Node(_) | Place::Client(_)) && !message.peer_lies
            }
            Self::Request(fact) => matches!(fact, RequestFact::Accepted { .. }),
            Self::Protocol(fact) => {
                !matches!(fact, ProtocolFact::AlreadyLeads | ProtocolFact::AskedToHandOver { .. })
            }
            Self::Disk(fact) => matches!(fact, DiskFact::Synced { .. }),
            Self::Store(fact) => matches!(
                fact,
                StoreFact::Committed { .. } | StoreFact::Ordered { .. } | StoreFact::Executed { .. }
            ),
            Self::Lifecycle(fact) => matches!(fact, LifecycleFact::Started { .. }),
            Self::Fault(fact) => matches!(
                fact,
                FaultFact::CutOff { .. }
                    | FaultFact::LinksFaulty
                    | FaultFact::DiskFaulty { .. }
                    | FaultFact::StartsLying { .. }
            ),
            Self::Heal(fact) => matches!(
                fact,
                HealFact::Reconnected | HealFact::LinksWork | HealFact::DiskWorks | HealFact::StopsLying
            ),
            Self::Client(fact) => matches!(fact, ClientFact::Answered { .. } | ClientFact::Rejected { .. }),
            Self::Timer | Self::Link(_) | Self::Snapshot(_) => false,
        }
    }
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send(message) => write!(f, "→ {message}"),
            Self::Receive(message) => write!(f, "← {message}"),
            Self::Timer => f.write_str("timeout"),
            Self::Link(fact) => fact.fmt(f),
            Self::Request(fact) => fact.fmt(f),
            Self::Protocol(fact) => fact.fmt(f),
            Self::Disk(fact) => fact.fmt(f),
            Self::Store(fact) => fact.fmt(f),
            Self::Snapshot(fact) => fact.fmt(f),
            Self::Lifecycle(fact) => fact.fmt(f),
            Self::Fault(fact) => fact.fmt(f),
            Self::Heal(fact) => fact.fmt(f),
            Self::Client(fact) => fact.fmt(f),
        }
    }
}

/// Implements `From<Inner>` for `Fact`, for each `Variant(Inner)` listed.
macro_rules! convert_into_fact {
    ($($variant:ident($inner:ty),)+) => {
        $(impl From<$inner> for Fact {
            fn from(fact: $inner) -> Self {
                Self::$variant(fact)
            }
        })+
    };
}

convert_into_fact! {
    Request(RequestFact),
    Protocol(ProtocolFact),
    Disk(DiskFact),
    Store(StoreFact),
    Snapshot(SnapshotFact),
    Lifecycle(LifecycleFact),
    Fault(FaultFact),
    Heal(HealFact),
    Client(ClientFact),
}
