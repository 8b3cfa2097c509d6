//! The texts of trace lines.

use consensusctl_core::simulation::Simulated;
use consensusctl_core::text::joined;
use consensusctl_core::{Input, InstallProgress, Message as _, NodeId, Pressure, TraceEvent};
use consensusctl_engine::{Event, ExecutorWork};
use consensusctl_telemetry as telemetry;
use consensusctl_telemetry::{EventKind, MessageId};

use crate::faults::Fault;
use crate::trace::marked;
use crate::world::event::Sent;
use crate::world::network::Delivery;
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Adds a trace line for an event at a node.
    pub(crate) fn trace_at(&mut self, n: usize, kind: EventKind, what: impl FnOnce() -> String) {
        if self.trace.is_on() && is_traced::<W>(kind) {
            let event = self.event_at(n, kind, what());
            self.trace.push(event);
        }
    }

    /// Adds a trace line for a node that has just started or crashed, with its role from now on. The protocol reports
    /// only later changes.
    pub(crate) fn trace_lifecycle(&mut self, n: usize, runs: bool, what: impl FnOnce() -> String) {
        if self.trace.is_on() {
            let replica = self.nodes[n].replica.as_ref().filter(|_| runs);
            let role = replica.map_or("down", |replica| replica.sequencer.status().role.name());
            let event = self.event_at(n, EventKind::Lifecycle, what());
            self.trace.push(telemetry::Event { role: Some(role.into()), ..event });
        }
    }

    /// An event at a node.
    fn event_at(&self, n: usize, kind: EventKind, text: String) -> telemetry::Event {
        let node = &self.nodes[n];
        telemetry::Event {
            node: Some(node.id.0),
            lies: node.is_lying(),
            ..telemetry::Event::new(self.now, node.name(), kind, text)
        }
    }

    /// Adds a trace line for an event that does not belong to a node.
    pub(crate) fn trace_elsewhere(&mut self, place: String, kind: EventKind, text: String) {
        self.trace.push(telemetry::Event::new(self.now, place, kind, text));
    }

    /// Adds a trace line for a message that a node sends, and for what the network will do with it.
    pub(crate) fn trace_sent(
        &mut self,
        from: usize,
        to: usize,
        id: MessageId,
        message: &P::Message,
        delivery: Delivery,
    ) {
        if !self.trace.is_on() {
            return;
        }
        let (lost, end) = match delivery {
            Delivery::Lost(Fault::Isolate) => (Some("the link is cut"), ", lost: the link is cut"),
            Delivery::Lost(fault) => (Some(fault.name()), ", lost"),
            Delivery::Unconnected => (Some("there is no connection"), ", lost: there is no connection"),
            Delivery::At(_) => (None, ""),
            Delivery::Twice(..) => (None, ", twice"),
        };
        let name = self.nodes[to].name().to_owned();
        let lies = self.nodes[to].is_lying();
        let text = format!("→ {} {}{end}", marked(&name, lies), P::describe(message));
        let event =
            self.event_at(from, EventKind::Send, text).with_message(message.kind(), &message.outline());
        self.trace.push(telemetry::Event {
            id: Some(id),
            peer: Some(name),
            lost: lost.map(Into::into),
            ..event
        });
    }

    /// Adds a trace line for a message that has failed a check.
    pub(super) fn trace_refused(&mut self, n: usize, sent: Sent, message: &P::Message, why: &str) {
        let peer = self.nodes[sent.by].name().to_owned();
        let text = format!("← {} {}, refused: {why}", marked(&peer, true), P::describe(message));
        let mut event =
            self.event_at(n, EventKind::Receive, text).with_message(message.kind(), &message.outline());
        event.details.refused = Some(why.to_owned());
        self.trace.push(telemetry::Event { id: Some(sent.id), peer: Some(peer), ..event });
    }

    /// Adds a trace line for slots that a node commits.
    pub(super) fn trace_commit(&mut self, n: usize, work: &ExecutorWork<W::Machine>) {
        let ExecutorWork::Commit(slots) = work else { return };
        let (Some(first), Some(last)) = (slots.first(), slots.last()) else { return };
        if self.trace.is_on() {
            let first = first.index;
            let last = last.index;
            let commands =
                slots.iter().flat_map(|slot| &slot.proposals).map(|proposal| proposal.id.to_string());
            let commands: Vec<String> = commands.collect();
            let text = format!("commits {} {first} to {last}: {}", P::VOCABULARY.index, commands.join(" "));
            let slots = Some((first.0, last.0));
            let event = telemetry::Event { slots, commands, ..self.event_at(n, EventKind::Store, text) };
            self.trace.push(event);
        }
    }

    /// Adds a trace line for a decision of the protocol, with the message that led to it.
    pub(super) fn trace_decision(&mut self, n: usize, event: &TraceEvent) {
        if self.trace.is_on() {
            let (id, peer) = self.trace.cause.clone().unzip();
            let event = self.event_at(n, EventKind::Protocol, P::describe_event(event)).with_decision(event);
            self.trace.push(telemetry::Event { id, peer, ..event });
        }
    }

    /// A node's name, with a mark if it lies.
    fn called(&self, id: NodeId) -> String {
        let lies = self.nodes.iter().any(|node| node.id == id && node.is_lying());
        marked(&format!("n{id}"), lies)
    }

    pub(super) fn trace_event(&mut self, n: usize, event: &Event<P::Message>) {
        let input = match event {
            Event::Input(input) => input,
            Event::Installed(installed) => &Input::Install(InstallProgress::Done(installed.meta.clone())),
        };
        if !is_traced::<W>(kind_of(input)) {
            return;
        }
        let repairs = matches!(event, Event::Installed(installed) if installed.repair);
        let text = match input {
            Input::Message { from, message } => {
                format!("← {} {}", self.called(*from), P::describe(message.get()))
            }
            Input::Propose(proposals) => {
                format!("accepts commands {}", joined(proposals.iter().map(|proposal| proposal.id)))
            }
            Input::Read(reads) => format!("accepts reads {}", joined(reads)),
            Input::Timeout => "timeout".to_owned(),
            Input::Durable(lsn) => format!("learns that record {lsn} is durable"),
            Input::Applied { index, .. } => format!("executed up to {index}"),
            Input::RequestStatuses(requests) => {
                format!(
                    "learns what the store knows about commands {}",
                    joined(requests.iter().map(|(id, _)| id))
                )
            }
            Input::Checkpointed { index, digest } => {
                format!("checkpoint of index {index}: {}", digest.short())
            }
            Input::Saved(meta) => format!("learns that the snapshot of index {} is durable", meta.index),
            Input::SnapshotSize(size) => format!("learns that its snapshot has {} bytes", size.0),
            Input::Records(read) => {
                format!("read records for {}: {}", self.called(read.peer), read.records.len())
            }
            Input::Storage(room) => match room {
                Pressure::Ok => "the disk has space and keeps up".to_owned(),
                Pressure::Slow => "the disk does not keep up".to_owned(),
                Pressure::Full(what) => what.in_words().to_owned(),
            },
            Input::Piece(piece) => format!("read piece {} of snapshot {}", piece.number, piece.meta.index),
            Input::Install(progress) => match progress {
                InstallProgress::Stored { index, next } => {
                    format!("stored snapshot {index} up to piece {next}")
                }
                InstallProgress::Shared { index, .. } => format!("compared its state with snapshot {index}"),
                InstallProgress::Done(meta) => {
                    let again = if repairs { ", to repair the store" } else { "" };
                    format!("installed the snapshot of index {}{again}", meta.index)
                }
                InstallProgress::Failed { index, why } => format!("cannot install snapshot {index}: {why}"),
            },
            Input::TransferLeadership(Some(to)) => format!("is asked to transfer the leadership to n{to}"),
            Input::TransferLeadership(None) => "is asked to transfer the leadership".to_owned(),
        };
        let mut line = self.event_at(n, kind_of(input), text);
        match input {
            Input::Message { message, .. } => {
                (line.id, line.peer) = self.trace.cause.clone().unzip();
                line = line.with_message(message.get().kind(), &message.get().outline());
            }
            Input::Propose(proposals) => {
                line.commands = proposals.iter().map(|proposal| proposal.id.to_string()).collect();
            }
            Input::Applied { index, .. } => line.slots = Some((0, index.0)),
            _ => {}
        }
        self.trace.push(line);
    }
}

/// Whether events of this kind are traced. An interactive run does without the most frequent details, and its workload
/// reports the user's requests itself.
pub(super) fn is_traced<W: Workload>(kind: EventKind) -> bool {
    !W::IS_INTERACTIVE || !matches!(kind, EventKind::Timer | EventKind::Disk | EventKind::Request)
}

fn kind_of<M>(input: &Input<M>) -> EventKind {
    match input {
        Input::Message { .. } => EventKind::Receive,
        Input::Propose(_) | Input::Read(_) | Input::TransferLeadership(_) => EventKind::Request,
        Input::Timeout => EventKind::Timer,
        Input::Durable(_) | Input::Storage(_) | Input::Records(_) => EventKind::Disk,
        Input::Applied { .. } | Input::RequestStatuses(_) => EventKind::Store,
        Input::Checkpointed { .. }
        | Input::Saved(_)
        | Input::SnapshotSize(_)
        | Input::Piece(_)
        | Input::Install(_) => EventKind::Snapshot,
    }
}
