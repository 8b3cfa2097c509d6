//! [`CoreLoop`]: gives a batch of inputs to the sequencer, and then routes the effects of the whole batch.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{
    Checked, Committed, Epoch, FaultModel, FullProtocol, Index, Input, NodeId, Proposal, Protocol, ReadId,
    RecordRequest, RejectReason, Rejection, Role, StateMachine, Ticket, Time, TraceEvent, WallTime,
};

use super::calls::{ClientCall, ReplyChannel, RequestIds, take_awaited};
use crate::executor::ExecutorWork;
use crate::logger::LogWork;
use crate::sequencer::{Effects, Event, Sequencer, append};
use crate::snapshot_store::SnapshotWork;

/// The next input for the sequencer.
pub struct CoreInput<P: Protocol, T> {
    /// The event to pass to [`Sequencer::handle`].
    pub event: Event<P::Message>,
    /// If the event is a message: the tag that the driver has queued with the message.
    pub tag: Option<T>,
}

/// An action that the driver of a [`CoreLoop`] must carry out. `C` is a [`ReplyChannel`].
pub enum CoreOutput<P: Protocol, M: StateMachine, C> {
    /// Work for the log loop.
    Log(LogWork),
    /// A message to send to this node or client.
    Send(NodeId, P::Message),
    /// Records for the segment loop to read.
    ReadRecords(RecordRequest),
    /// Work for the apply loop, and the reply channels of the commands that the apply loop answers.
    Apply(ExecutorWork<M>, Vec<(Ticket, C)>),
    /// Reads for the apply loop, each with its read point and its reply channel.
    Reads(Vec<(ExecutorWork<M>, C)>),
    /// Work for the snapshot store.
    Snapshot(SnapshotWork),
    /// Replies to send to clients.
    Answers(Vec<(C, M::Reply)>),
    /// A rejection to send to a client.
    Reject(C, Rejection),
    /// The replica has learned of a new leader, or of a new epoch of the same leader. Planned turns are left out.
    LeaderChanged,
    /// A decision of the protocol, for the node's log.
    Decision(TraceEvent),
}

/// The loop around the [`Sequencer`]. `C` is a [`ReplyChannel`], and `T` is a tag by which the driver traces messages.
///
/// A batch has three phases:
///
/// * The driver pushes everything that has arrived.
/// * The driver passes each [`next_input`](Self::next_input) to the sequencer, and gives the effects of that step to
///   [`collect`](Self::collect).
/// * The driver calls [`finish_batch`](Self::finish_batch), and carries out the outputs.
pub struct CoreLoop<P: Protocol, M: StateMachine, C, T> {
    ids: RequestIds,
    reports: VecDeque<Event<P::Message>>,
    applied: Option<Index>,
    link_events: VecDeque<(NodeId, LinkEvent)>,
    /// Whether the timer had expired before the messages of this batch, and still awaits its turn; `None` until the
    /// batch has checked. A timer that expires later waits for the messages of the next batch.
    is_timer_waiting: Option<bool>,
    /// The number of invalid messages from each sender since the previous batch.
    refused: Vec<(NodeId, u64)>,
    messages: VecDeque<(Input<P::Message>, T)>,
    instructions: VecDeque<Input<P::Message>>,
    proposals: Vec<Proposal>,
    reads: Vec<(ReadId, M::Query)>,
    /// The reply channels of the requests that the protocol is working on.
    waiting: BTreeMap<Ticket, C>,
    /// The effects of the batch so far.
    effects: Effects<P, M>,
    /// The last known leader, and its epoch.
    leader: Option<(NodeId, Epoch)>,
    planned_turns: PlannedTurns,
}

/// Tells planned turns of the leaders from other changes, by the protocol's count of planned epochs.
#[derive(Debug, Default)]
struct PlannedTurns {
    /// The protocol's count; `None` if the epoch may have changed since the count was read.
    reported: Option<u64>,
    /// How much of the count belongs to earlier changes of the leader.
    used: u64,
}

impl PlannedTurns {
    /// Whether planned turns explain the whole step from the epoch `old` to the epoch `new`.
    fn explain(&mut self, old: Epoch, new: Epoch) -> bool {
        let step = new.0.saturating_sub(old.0);
        let planned = self.reported.unwrap_or_default().saturating_sub(self.used).min(step);
        self.used += planned;
        step > 0 && planned == step
    }
}

impl<P: FullProtocol, M: StateMachine, C: ReplyChannel, T> CoreLoop<P, M, C, T> {
    /// Creates the loop of the node whose requests get their ids from `ids`.
    pub fn new(ids: RequestIds) -> Self {
        Self {
            ids,
            reports: VecDeque::new(),
            applied: None,
            link_events: VecDeque::new(),
            is_timer_waiting: None,
            refused: Vec::new(),
            messages: VecDeque::new(),
            instructions: VecDeque::new(),
            proposals: Vec::new(),
            reads: Vec::new(),
            waiting: BTreeMap::new(),
            effects: Effects::default(),
            leader: None,
            planned_turns: PlannedTurns::default(),
        }
    }

    /// The source of the ids of this node's requests.
    pub fn ids(&self) -> &RequestIds {
        &self.ids
    }

    /// How many clients wait for the protocol.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a report from another loop of the node.
    pub fn push_report(&mut self, report: Event<P::Message>) {
        self.reports.push_back(report);
    }

    /// Notes the [quiet progress](crate::ApplyOutput::QuietProgress) of the apply loop.
    pub fn push_applied(&mut self, index: Index) {
        self.applied = Some(index);
    }

    /// Queues an event of the link to `peer`.
    pub fn push_link_event(&mut self, peer: NodeId, event: LinkEvent) {
        self.link_events.push_back((peer, event));
    }

    /// Notes that `count` messages from the sender `from` have failed their checks.
    pub fn push_refused(&mut self, from: NodeId, count: u64) {
        self.refused.push((from, count));
    }

    /// Queues a message.
    pub fn push_message(&mut self, from: NodeId, message: Checked<P::Message>, tag: T) {
        self.messages.push_back((Input::Message { from, message }, tag));
    }

    /// Queues an instruction from the operator or from a task of the node, such as a transfer of leadership.
    pub fn push_instruction(&mut self, instruction: Input<P::Message>) {
        self.instructions.push_back(instruction);
    }

    /// Queues a client's call, unless the client has given up already.
    pub fn push_call(&mut self, call: ClientCall<M, C>) {
        match call {
            ClientCall::Propose(_, channel) | ClientCall::Read(_, _, channel) if channel.is_abandoned() => {}
            ClientCall::Propose(proposal, channel) => {
                self.waiting.insert(Ticket::Command(proposal.id), channel);
                self.proposals.push(proposal);
            }
            ClientCall::Read(id, read, channel) => {
                self.waiting.insert(Ticket::Read(id), channel);
                self.reads.push((id, read));
            }
        }
    }

    /// Returns the next input of the batch, or `None` at the end of the batch. `wall_time` reads the wall clock.
    ///
    /// Reports come first, since other inputs may depend on them. Link events and messages precede an expired
    /// timer, which must not blame a peer whose message has arrived. A flood cannot delay a heartbeat that way, because
    /// a batch is bounded, and nothing is sent before its end. Requests come last.
    pub fn next_input(
        &mut self,
        now: Time,
        wall_time: impl FnOnce() -> WallTime,
        sequencer: &mut Sequencer<P, M>,
    ) -> Option<CoreInput<P, T>> {
        self.planned_turns.reported.get_or_insert_with(|| sequencer.status().planned_epochs);
        let untagged = |event| Some(CoreInput { event, tag: None });
        if let Some(report) = self.reports.pop_front() {
            return untagged(report);
        }
        if let Some(index) = self.applied.take() {
            return untagged(Event::Input(Input::Applied { index, outcomes: Vec::new() }));
        }
        if let Some((peer, event)) = self.link_events.pop_front() {
            return untagged(Event::Input(Input::Link { peer, event }));
        }
        let has_expired = |deadline: Time| deadline <= now;
        let is_timer_waiting =
            self.is_timer_waiting.get_or_insert_with(|| sequencer.deadline().is_some_and(has_expired));
        for (from, count) in self.refused.drain(..) {
            sequencer.note_refused(now, from, count);
        }
        if let Some((message, tag)) = self.messages.pop_front() {
            return Some(CoreInput { event: Event::Input(message), tag: Some(tag) });
        }
        if std::mem::take(is_timer_waiting) && sequencer.deadline().is_some_and(has_expired) {
            return untagged(Event::Input(Input::Timeout));
        }
        untagged(Event::Input(self.next_request(wall_time, sequencer)?))
    }

    /// Returns the next request of the batch: an instruction, all commands, all reads, or a barrier.
    fn next_request(
        &mut self,
        wall_time: impl FnOnce() -> WallTime,
        sequencer: &mut Sequencer<P, M>,
    ) -> Option<Input<P::Message>> {
        if let Some(instruction) = self.instructions.pop_front() {
            return Some(instruction);
        }
        if !self.proposals.is_empty() {
            return Some(Input::Propose(std::mem::take(&mut self.proposals)));
        }
        if !self.reads.is_empty() {
            return Some(sequencer.hold_reads(std::mem::take(&mut self.reads)));
        }
        let needs_barrier = std::mem::take(&mut self.effects.barrier);
        needs_barrier.then(|| Input::Propose(vec![self.ids.propose(wall_time(), Bytes::new())]))
    }

    /// Moves the effects of one step behind the earlier effects of the batch.
    pub fn collect(&mut self, step: &mut Effects<P, M>) {
        let Effects { log, read_records, send, execute, snapshot_store, answered, barrier, rejected, trace } =
            step;
        if trace.iter().any(|event| matches!(event, TraceEvent::Follows { .. } | TraceEvent::Became { .. })) {
            self.planned_turns.reported = None;
        }
        let LogWork { records, unawaited, retain_from, probe, snapshot_size } = log;
        let batch = &mut self.effects;
        append(&mut batch.log.records, records);
        batch.log.unawaited += std::mem::take(unawaited);
        batch.log.retain_from = retain_from.take().or(batch.log.retain_from);
        batch.log.probe |= std::mem::take(probe);
        batch.log.snapshot_size = snapshot_size.take().or(batch.log.snapshot_size);
        append(&mut batch.read_records, read_records);
        append(&mut batch.send, send);
        append(&mut batch.execute, execute);
        append(&mut batch.snapshot_store, snapshot_store);
        append(&mut batch.answered, answered);
        batch.barrier |= std::mem::take(barrier);
        append(&mut batch.rejected, rejected);
        append(&mut batch.trace, trace);
    }

    /// Ends the batch, and passes each of its outputs to `emit`. The log comes first, because its sync takes longest.
    pub fn finish_batch(&mut self, mut emit: impl FnMut(CoreOutput<P, M, C>)) {
        self.is_timer_waiting = None;
        if !self.effects.log.is_empty() {
            emit(CoreOutput::Log(std::mem::take(&mut self.effects.log)));
        }
        for (to, message) in self.effects.send.drain(..) {
            emit(CoreOutput::Send(to, message));
        }
        for request in self.effects.read_records.drain(..) {
            emit(CoreOutput::ReadRecords(request));
        }
        self.route_to_apply(&mut emit);
        for work in self.effects.snapshot_store.drain(..) {
            emit(CoreOutput::Snapshot(work));
        }
        if let Some(answers) = take_awaited(&mut self.effects.answered, &mut self.waiting) {
            emit(CoreOutput::Answers(answers));
        }
        for (ticket, rejection) in self.effects.rejected.drain(..) {
            if let Some(channel) = self.waiting.remove(&ticket) {
                emit(CoreOutput::Reject(channel, rejection));
            }
        }
        self.route_decisions(&mut emit);
    }

    /// Passes work to the apply loop, together with its reply channels.
    ///
    /// Reads come last, in one output. Their place in the queue does not matter, because each read waits until its own
    /// read point is applied.
    fn route_to_apply(&mut self, emit: &mut impl FnMut(CoreOutput<P, M, C>)) {
        let mut reads = Vec::new();
        for work in self.effects.execute.drain(..) {
            let channels = match &work {
                ExecutorWork::Read { id, .. } => {
                    reads.extend(self.waiting.remove(&Ticket::Read(*id)).map(|channel| (work, channel)));
                    continue;
                }
                ExecutorWork::Commit(slots) => Self::take_channels(&mut self.waiting, &self.ids, slots),
                _ => Vec::new(),
            };
            emit(CoreOutput::Apply(work, channels));
        }
        if !reads.is_empty() {
            emit(CoreOutput::Reads(reads));
        }
    }

    /// Removes and returns the reply channels of this node's own commands in the committed `slots`.
    ///
    /// Under BFT, the channels stay in `waiting`, because the replies come from the protocol.
    fn take_channels(
        waiting: &mut BTreeMap<Ticket, C>,
        ids: &RequestIds,
        slots: &[Committed],
    ) -> Vec<(Ticket, C)> {
        let mut channels = Vec::new();
        for slot in slots {
            let committed = slot.proposals.iter().map(|proposal| proposal.id);
            for id in committed.filter(|id| (id.origin, id.incarnation) == ids.origin()) {
                let ticket = Ticket::Command(id);
                let Some(channel) = waiting.get(&ticket) else { continue };
                channel.on_committed(id, slot.index);
                if P::FAULT_MODEL == FaultModel::Crash {
                    channels.extend(waiting.remove_entry(&ticket));
                }
            }
        }
        channels
    }

    fn route_decisions(&mut self, emit: &mut impl FnMut(CoreOutput<P, M, C>)) {
        for decision in self.effects.trace.drain(..) {
            let leader = match decision {
                // Quorums are too frequent for the log.
                TraceEvent::Quorum(_) => continue,
                TraceEvent::Follows { leader, epoch } => Some((leader, epoch)),
                TraceEvent::Became { role: Role::Leader, epoch, .. } => Some((self.ids.node, epoch)),
                _ => self.leader,
            };
            let previous = std::mem::replace(&mut self.leader, leader);
            let old_epoch = previous.map_or(Epoch::ZERO, |(_, epoch)| epoch);
            let is_planned = leader.is_some_and(|(_, epoch)| self.planned_turns.explain(old_epoch, epoch));
            // A new leader may report both that it leads and that it follows itself.
            if previous != leader && !is_planned {
                emit(CoreOutput::LeaderChanged);
            }
            emit(CoreOutput::Decision(decision));
        }
    }

    /// Gives up all requests that the protocol is working on, and returns their reply channels with a rejection. The
    /// requests may still be executed.
    pub fn give_up(&mut self) -> Vec<(C, Rejection)> {
        let rejection = Rejection { reason: RejectReason::TimedOut, never_executed: false, leader: None };
        std::mem::take(&mut self.waiting).into_values().map(|channel| (channel, rejection.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_planned_epoch_explains_one_epoch() {
        let mut turns = PlannedTurns::default();
        for (reported, old, new, is_planned) in [
            (0, 0, 0, false),
            (1, 0, 1, true),
            (1, 1, 2, false),
            (3, 2, 4, true),
            (4, 4, 6, false),
            (4, 6, 7, false),
        ] {
            turns.reported = Some(reported);
            assert_eq!(turns.explain(Epoch(old), Epoch(new)), is_planned, "from {old} to {new}");
        }
    }
}
