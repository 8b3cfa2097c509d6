//! [`RawEvent`]: what a node records, and how it becomes an [`Event`].

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::machine::OperationSummary;
use consensusctl_core::{
    Heartbeat, Index, Lsn, Message, MessagePhase, NodeId, Outline, ReadId, RequestId, Scope, Ticket,
    TraceEvent,
};

use super::event::{
    ClientFact, DecisionCause, DiskFact, Event, Fact, Loss, MessageId, Place, ProtocolFact, RequestFact,
    RequestName, StoreFact, TracedMessage,
};

/// An event at a node, in the compact form in which it is recorded before being formatted for display.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum RawEvent {
    /// A message was passed to the connection, after a link fault had `held` it back for some time.
    Sent { message: MessageRecord, held: Duration },
    /// The protocol handles a message.
    Received(MessageRecord),
    /// A message has arrived, and has failed a check.
    Refused { message: MessageRecord, why: &'static str },
    /// An injected fault dropped a message, before it was sent or after it `arrived`.
    Lost { message: MessageRecord, arrived: bool },
    /// A decision of the protocol, and the message that caused it, if any.
    Decided { event: TraceEvent, cause: Option<(NodeId, MessageId)> },
    /// A client's command was accepted. `command` is empty if it is long.
    Proposed { id: RequestId, command: Bytes },
    /// A client's read was accepted: its id, and a description.
    Read(ReadId, OperationSummary),
    /// A sync has made the log durable up to the record `up_to`.
    Durable { up_to: Lsn, took: Duration },
    /// The log slots from `first` to `last` were committed.
    Committed { first: Index, last: Index },
    /// The command `id`, which a client submitted through this node, was assigned the log position `index`.
    Ordered { id: RequestId, index: Index },
    /// The state machine has executed everything up to this slot.
    Executed(Index),
    /// A client gets an answer. If `accepted`, the answer is the state machine's reply, which may be an error.
    /// Otherwise, the answer is a rejection.
    Answered { request: Ticket, accepted: bool },
    /// A rare event, such as the start of the node, or the beginning or end of a fault.
    ///
    /// It is boxed to keep the enum small.
    Noted(Box<Fact>),
}

/// The description of a sent or received message in a raw trace event.
#[derive(Clone, Copy, Debug)]
pub struct MessageRecord {
    /// The node or client at the other end.
    pub peer: NodeId,
    /// Identifies the message on its link.
    pub id: MessageId,
    /// The name of the message's type, such as `AppendEntries`.
    pub kind: &'static str,
    /// When such a message is a heartbeat; `None` if it always is.
    heartbeat: Option<Heartbeat>,
    /// The message's epoch, slots and other main fields.
    pub outline: Outline,
}

impl MessageRecord {
    /// Describes a message from or to `peer`.
    pub fn of<M: Message>(peer: NodeId, id: MessageId, message: &M) -> Self {
        let name = message.kind();
        let heartbeat = match M::KINDS.iter().find(|kind| kind.name == name) {
            Some(kind) if kind.phase == MessagePhase::Heartbeat => None,
            Some(kind) => Some(kind.heartbeat),
            None => Some(Heartbeat::Never),
        };
        Self { peer, id, kind: name, heartbeat, outline: message.outline() }
    }

    /// Whether the message is a heartbeat. `is_repeated` tells whether the previous such message on the link ended with
    /// the same slot.
    pub(crate) fn is_heartbeat(&self, is_repeated: impl FnOnce(u64) -> bool) -> bool {
        match (self.heartbeat, self.outline.slots()) {
            (None, _) | (Some(Heartbeat::IfNoSlots), None) => true,
            (Some(Heartbeat::IfOldSlots), Some((_, last))) => is_repeated(last),
            _ => false,
        }
    }
}

/// The vocabulary of a protocol and a state machine, for describing raw events.
#[derive(Clone, Copy)]
pub struct Terms {
    /// The word for an epoch, such as "term" or "view".
    pub epoch: &'static str,
    /// The word for a position in the log.
    pub index: &'static str,
    /// How the protocol writes an epoch.
    pub show_epoch: fn(u64) -> String,
    /// A function that formats a protocol's `TraceEvent` as text.
    pub describe: fn(&TraceEvent) -> String,
    /// A function that summarizes an encoded state machine command for the event trace.
    pub describe_command: fn(Bytes) -> Option<OperationSummary>,
}

impl Terms {
    /// Describes what happened at `node`. The time is in microseconds since the Unix epoch.
    pub fn event(&self, node: NodeId, at_us: u64, raw: RawEvent) -> Event {
        let held = match raw {
            RawEvent::Sent { held, .. } => held,
            _ => Duration::ZERO,
        };
        // The delay belongs to the link, not to the sender.
        let at_us = at_us.saturating_sub(held.as_micros() as u64);
        let cause = match raw {
            RawEvent::Decided { cause: Some((from, id)), .. } => {
                Some(DecisionCause { from: Place::of(from), id })
            }
            _ => None,
        };
        Event { cause, ..Event::new(at_us, Place::Node(node), self.fact(node, raw)) }
    }

    fn fact(&self, node: NodeId, raw: RawEvent) -> Fact {
        let name = |ticket| RequestName::new(node, ticket);
        let unit = || self.index.to_owned();
        match raw {
            RawEvent::Sent { message, .. } => Fact::Send(self.message(&message)),
            RawEvent::Received(message) => Fact::Receive(self.message(&message)),
            RawEvent::Refused { message, why } => {
                Fact::Receive(TracedMessage { refused: Some(why.to_owned()), ..self.message(&message) })
            }
            RawEvent::Lost { message, arrived } => {
                let lost = Some(Loss::Fault("an injected fault".to_owned()));
                let message = TracedMessage { lost, ..self.message(&message) };
                if arrived {
                    Fact::Receive(message)
                } else {
                    Fact::Send(TracedMessage { id: None, ..message })
                }
            }
            RawEvent::Decided { event, .. } => ProtocolFact::new(&event, self.describe).into(),
            RawEvent::Proposed { id, command } => {
                let operation = (self.describe_command)(command);
                RequestFact::Accepted { request: name(Ticket::Command(id)), operation }.into()
            }
            RawEvent::Read(id, operation) => {
                RequestFact::Accepted { request: name(Ticket::Read(id)), operation: Some(operation) }.into()
            }
            RawEvent::Durable { up_to, took } => {
                DiskFact::Synced { up_to, took_us: Some(took.as_micros() as u64) }.into()
            }
            RawEvent::Committed { first, last } => {
                StoreFact::Committed { slots: (first.0, last.0), unit: unit() }.into()
            }
            RawEvent::Ordered { id, index } => {
                StoreFact::Ordered { request: name(Ticket::Command(id)), index, unit: unit() }.into()
            }
            RawEvent::Executed(up_to) => StoreFact::Executed { up_to, unit: unit() }.into(),
            RawEvent::Answered { request, accepted: true } => {
                ClientFact::Answered { request: name(request) }.into()
            }
            RawEvent::Answered { request, accepted: false } => {
                ClientFact::Rejected { request: name(request) }.into()
            }
            RawEvent::Noted(fact) => *fact,
        }
    }

    fn message(&self, record: &MessageRecord) -> TracedMessage {
        let summary = format!("{}{}", record.kind, self.details(&record.outline));
        TracedMessage::new(record.kind, Some(record.id), Place::of(record.peer), &record.outline, summary)
    }

    /// Formats the text that follows a message's name in a trace, such as its epoch and the log slots that it concerns.
    fn details(&self, outline: &Outline) -> String {
        let Terms { epoch, index, show_epoch, .. } = *self;
        let mut text =
            outline.epoch.map_or_else(String::new, |value| format!(" of {epoch} {}", show_epoch(value)));
        let what = match outline.number {
            Some(number) => format!("{} {number}", outline.what),
            None => outline.what.to_owned(),
        };
        let digest = outline
            .digest
            .map_or_else(String::new, |[a, b, c, d]| format!(" ({a:02x}{b:02x}{c:02x}{d:02x})"));
        let parts = match outline.scope {
            Scope::None => vec![what],
            Scope::Slots(first, last) if first == last => vec![format!("{index} {first}{digest}"), what],
            Scope::Slots(first, last) => vec![format!("{index} {first}–{last}"), what],
            Scope::UpTo(last) => vec![format!("{what} up to {index} {last}{digest}").trim_start().to_owned()],
        };
        let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        if !parts.is_empty() {
            text.push_str(": ");
            text.push_str(&parts.join(", "));
        }
        text
    }
}

#[cfg(test)]
pub(super) mod tests {
    use consensusctl_core::testing::ToyMessage;

    use super::*;

    pub(crate) fn record(heartbeat: Option<Heartbeat>, outline: Outline) -> MessageRecord {
        MessageRecord { peer: NodeId(2), id: MessageId(7), kind: "Kind", heartbeat, outline }
    }

    pub(crate) fn terms() -> Terms {
        Terms {
            describe_command: |_| None,
            epoch: "term",
            index: "index",
            show_epoch: |epoch| epoch.to_string(),
            describe: |event| event.describe("term", "index"),
        }
    }

    #[test]
    fn messages_are_described_by_their_outline() {
        let outline = |outline| record(Some(Heartbeat::Never), outline);
        let digest = consensusctl_core::Digest([0xab; 32]);
        let texts: Vec<_> = [
            outline(Outline::new("granted").of(3)),
            outline(Outline::new("commit").number(4).of(3).about(Scope::Slots(5, 7))),
            outline(Outline::new("stored").about(Scope::UpTo(9))),
            outline(Outline::new("").about(Scope::Slots(5, 5)).with(&digest)),
            MessageRecord::of(NodeId(1001), MessageId(8), &ToyMessage::ask(1)),
        ]
        .map(|record| {
            terms().event(NodeId(1), 0, RawEvent::Sent { message: record, held: Duration::ZERO }).text()
        })
        .into();
        assert_eq!(
            texts,
            [
                "→ n2 Kind of term 3: granted",
                "→ n2 Kind of term 3: index 5–7, commit 4",
                "→ n2 Kind: stored up to index 9",
                "→ n2 Kind: index 5 (abababab)",
                "→ client 1001 Ask: number 1",
            ]
        );
        assert_eq!(ToyMessage::ask(1).outline().slots(), None);
    }
}
