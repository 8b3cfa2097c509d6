//! Turns what happens in the world into the events of the trace.

use consensusctl_core::simulation::Simulated;
use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{Input, InstallProgress, Message as _, NodeId, Pressure, TraceEvent};
use consensusctl_engine::{Event, ExecutorWork};
use consensusctl_scenario::FaultKind;
use consensusctl_telemetry as telemetry;
use consensusctl_telemetry::{
    DiskFact, EventKind, Fact, FoundOnDisk, LifecycleFact, LinkFact, Loss, MessageId, Place, ProtocolFact,
    RequestFact, SnapshotFact, StoreFact, TracedMessage,
};

use crate::world::event::Sent;
use crate::world::network::Delivery;
use crate::world::voting_clients::CLIENT;
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Adds a trace line for an event at a node.
    pub(crate) fn trace_at<F: Into<Fact>>(&mut self, n: usize, fact: impl FnOnce() -> F) {
        if self.trace.is_on() {
            let event = self.event_at(n, fact().into());
            if is_traced::<W>(event.kind()) {
                self.trace.push(event);
            }
        }
    }

    /// Records the start of node `n` in the trace.
    ///
    /// The event includes the node's initial role, because the protocol itself reports only changes of role.
    pub(crate) fn trace_start(&mut self, n: usize, found: FoundOnDisk) {
        if !W::IS_INTERACTIVE {
            self.injected.log.on_start(self.now, n);
        }
        if self.trace.is_on() {
            let role = self.nodes[n].replica.as_ref().map(|replica| replica.sequencer.status().role);
            self.trace_at(n, || LifecycleFact::Started { found: Some(found), role });
        }
    }

    /// Creates a trace event which records that `fact` happens now at node `n`.
    fn event_at(&self, n: usize, fact: Fact) -> telemetry::Event {
        let node = &self.nodes[n];
        telemetry::Event { lies: node.is_lying(), ..telemetry::Event::new(self.now, node.place, fact) }
    }

    /// Adds a trace line for an event that does not belong to a node.
    pub(crate) fn trace_elsewhere<F: Into<Fact>>(&mut self, place: Place, fact: impl FnOnce() -> F) {
        if self.trace.is_on() {
            self.trace.push(telemetry::Event::new(self.now, place, fact()));
        }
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
        let mut traced = traced::<P>(message, Some(id), self.nodes[to].place);
        traced.peer_lies = self.nodes[to].is_lying();
        match delivery {
            Delivery::Lost(FaultKind::Isolate) => traced.lost = Some(Loss::CutLink),
            Delivery::Lost(fault) => traced.lost = Some(Loss::Fault(fault.name().to_owned())),
            Delivery::Unconnected => traced.lost = Some(Loss::NoConnection),
            Delivery::QueueFull => traced.lost = Some(Loss::FullQueue),
            Delivery::At(_) => {}
            Delivery::Twice(..) => traced.duplicated = true,
        }
        self.trace_at(from, || Fact::Send(traced));
    }

    /// In an interactive run, adds a trace line for a message that node `n` sends to the voting client.
    pub(crate) fn trace_sent_to_client(&mut self, n: usize, message: &P::Message) {
        if W::IS_INTERACTIVE {
            self.trace_at(n, || Fact::Send(traced::<P>(message, None, Place::of(CLIENT))));
        }
    }

    /// Adds a trace line for a message that has failed a check.
    pub(super) fn trace_refused(&mut self, n: usize, sent: Sent, message: &P::Message, why: &str) {
        let peer = self.nodes[sent.by].place;
        self.trace_at(n, || {
            let traced = traced::<P>(message, Some(sent.id), peer);
            Fact::Receive(TracedMessage { peer_lies: true, refused: Some(why.to_owned()), ..traced })
        });
    }

    /// Adds a trace line for slots that a node commits.
    pub(super) fn trace_commit(&mut self, n: usize, work: &ExecutorWork<W::Machine>) {
        let ExecutorWork::Commit(slots) = work else { return };
        let (Some(first), Some(last)) = (slots.first(), slots.last()) else { return };
        let proposals = slots.iter().flat_map(|slot| &slot.proposals);
        self.trace_at(n, || StoreFact::CommandsCommitted {
            slots: (first.index.0, last.index.0),
            commands: proposals.map(|proposal| proposal.id.to_string()).collect(),
            unit: P::VOCABULARY.index.to_owned(),
        });
    }

    /// Adds a trace line for a decision of the protocol, with the message that led to it.
    pub(super) fn trace_decision(&mut self, n: usize, decision: &TraceEvent) {
        if self.trace.is_on() {
            let mut event = self.event_at(n, ProtocolFact::new(decision, P::describe_event).into());
            event.cause = self.trace.cause;
            self.trace.push(event);
        }
    }

    /// Adds a trace line for what a node's protocol is about to handle.
    pub(super) fn trace_event(&mut self, n: usize, event: &Event<P::Message>) {
        let fact = match event {
            Event::Input(input) => self.fact_of(input),
            Event::Installed(installed) if installed.repair => {
                Some(SnapshotFact::Repaired { index: installed.meta.index }.into())
            }
            Event::Installed(installed) => {
                Some(SnapshotFact::Installed { index: installed.meta.index }.into())
            }
        };
        if let Some(fact) = fact {
            self.trace_at(n, || fact);
        }
    }

    /// Describes an input; `None` if traces leave the input out.
    fn fact_of(&self, input: &Input<P::Message>) -> Option<Fact> {
        let lies = |id: NodeId| self.nodes.iter().any(|node| node.id == id && node.is_lying());
        Some(match input {
            Input::Message { from, message } => {
                // The web UI draws only the arrivals that have an id, and a user wants to see the client's.
                let of_user = (W::IS_INTERACTIVE && *from == CLIENT).then_some(MessageId(self.now));
                let id = self.trace.cause.map(|cause| cause.id).or(of_user);
                let peer = self.trace.cause.map_or(Place::of(*from), |cause| cause.from);
                Fact::Receive(TracedMessage {
                    peer_lies: lies(*from),
                    ..traced::<P>(message.get(), id, peer)
                })
            }
            Input::Propose(proposals) => {
                let commands = proposals.iter().map(|proposal| proposal.id.to_string()).collect();
                RequestFact::CommandsAccepted { commands }.into()
            }
            Input::Read(reads) => RequestFact::ReadsAccepted { reads: reads.clone() }.into(),
            Input::TransferLeadership(to) => RequestFact::TransferRequested { to: *to }.into(),
            Input::Timeout => Fact::Timer,
            Input::Link { peer, event } => Fact::Link(link_fact::<P>(Place::Node(*peer), *event)?),
            Input::Durable(lsn) => DiskFact::SyncReported { up_to: *lsn }.into(),
            Input::Records(read) => {
                let peer = Place::Node(read.peer);
                DiskFact::RecordsRead { peer, peer_lies: lies(read.peer), records: read.records.len() }.into()
            }
            Input::Storage(Pressure::Ok) => DiskFact::KeepsUp.into(),
            Input::Storage(Pressure::Slow) => DiskFact::Slow.into(),
            Input::Storage(Pressure::Full(shortage)) => {
                DiskFact::Full { shortage: shortage.in_words().to_owned() }.into()
            }
            Input::Applied { index, .. } => StoreFact::ExecutionReported { up_to: *index }.into(),
            Input::RequestStatuses(requests) => {
                let commands = requests.iter().map(|(id, _)| id.to_string()).collect();
                StoreFact::StatusesReported { commands }.into()
            }
            Input::Checkpointed { index, digest } => {
                SnapshotFact::Checkpointed { index: *index, digest: digest.short() }.into()
            }
            Input::Saved(meta) => SnapshotFact::SaveReported { index: meta.index }.into(),
            Input::SnapshotSize(size) => SnapshotFact::SizeReported { bytes: size.0 }.into(),
            Input::Piece(piece) => {
                SnapshotFact::PieceRead { index: piece.meta.index, piece: piece.number }.into()
            }
            Input::Install(progress) => install_fact(progress).into(),
        })
    }
}

fn traced<P: Simulated>(message: &P::Message, id: Option<MessageId>, peer: Place) -> TracedMessage {
    TracedMessage::new(message.kind(), id, peer, &message.outline(), P::describe(message))
}

/// Describes a slow transfer. Round trips are left out, because even healthy links report them.
fn link_fact<P: Simulated>(peer: Place, event: LinkEvent) -> Option<LinkFact> {
    let rpc_of = |lane: Lane| P::LANES[lane.number()].to_owned();
    match event {
        LinkEvent::Arriving { lane, bytes } => Some(LinkFact::Arriving { peer, rpc: rpc_of(lane), bytes }),
        LinkEvent::Queued { lane } => Some(LinkFact::Queued { peer, rpc: rpc_of(lane) }),
        LinkEvent::RoundTrip(_) => None,
    }
}

fn install_fact(progress: &InstallProgress) -> SnapshotFact {
    match progress {
        InstallProgress::Stored { index, next } => SnapshotFact::PiecesStored { index: *index, next: *next },
        InstallProgress::Shared { index, .. } => SnapshotFact::Compared { index: *index },
        InstallProgress::Done(meta) => SnapshotFact::Installed { index: meta.index },
        InstallProgress::Failed { index, why, .. } => {
            SnapshotFact::InstallFailed { index: *index, reason: why.clone() }
        }
    }
}

/// Whether events of this `kind` are added to the trace.
///
/// Only interactive runs leave events out. They omit timer, link and disk events, which are very frequent, and request
/// events, which their workload reports itself.
pub(super) fn is_traced<W: Workload>(kind: EventKind) -> bool {
    !W::IS_INTERACTIVE
        || !matches!(kind, EventKind::Timer | EventKind::Link | EventKind::Disk | EventKind::Request)
}
