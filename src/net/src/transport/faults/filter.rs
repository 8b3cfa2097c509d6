//! [`Filtered`]: applies the gate and the faults to one stream, outgoing or incoming.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{Message, NodeId};
use consensusctl_telemetry::{MessageId, MessageRecord, RawEvent, Recorder};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, Sleep};
use tokio_stream::Stream;
use tonic::Status;

use super::gate::Gate;
use super::run_state::RunState;
use super::{Direction, FaultState, LinkFaults, MessageInfo};
use crate::transport::counters::TransportCounters;
use crate::transport::events::LinkEvents;

/// How many messages an injected delay can hold back on one stream. At this limit, the stream takes no new messages
/// until a delayed message is due.
const MAX_DELAYED_MESSAGES: usize = 4096;
/// How many bytes of delayed messages a stream holds.
const MAX_DELAYED_BYTES: usize = 64 * 1024 * 1024;
/// How often a stream with delayed messages checks whether its throttle was lifted.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// State shared by all streams of one peer.
#[derive(Clone)]
pub(crate) struct LinkContext {
    pub(crate) peer: NodeId,
    pub(crate) run_state: RunState,
    pub(crate) faults: LinkFaults,
    pub(crate) counters: Arc<TransportCounters>,
    pub(crate) recorder: Recorder,
    /// Receives the events of the link; `None` if one end is a client.
    pub(crate) events: Option<Arc<LinkEvents>>,
}

impl LinkContext {
    /// Creates a template context that belongs to no peer yet. Each peer's context is cloned from it.
    pub(crate) fn new(gate: Gate, faults: LinkFaults, recorder: Recorder) -> Self {
        Self {
            peer: NodeId::ZERO,
            run_state: RunState::new(gate),
            faults,
            counters: Arc::default(),
            recorder,
            events: None,
        }
    }

    /// Passes an event to the protocol. A transfer is not reported while its link is cut, or the node is paused.
    pub(crate) fn report(&self, event: LinkEvent) {
        let is_stalled = |direction| self.run_state.is_paused() || self.faults.is_cut(self.peer, direction);
        let is_hidden = match event {
            LinkEvent::Arriving { .. } => is_stalled(Direction::In),
            LinkEvent::Queued { .. } => is_stalled(Direction::Out),
            LinkEvent::RoundTrip(_) => false,
        };
        if !is_hidden && let Some(events) = &self.events {
            events.push(self.peer, event);
        }
    }
}

/// A stream whose messages pass through the injected faults, which may drop or delay them.
pub(crate) struct Filtered<S, M> {
    inner: S,
    context: LinkContext,
    direction: Direction,
    fault_state: FaultState,
    delayed: DelayedMessages<M>,
    /// The number of the stream, which both ends know.
    stream: u32,
    /// The number of messages on the stream so far.
    messages: u32,
    /// The id of the last message that this stream has yielded.
    last: MessageId,
    /// Completes when the paused node resumes or its links stop; `None` while the node is not paused.
    paused: Option<Pin<Box<dyn Future<Output = bool> + Send>>>,
}

/// `Filtered` is `Unpin` for any message type `M`, because it never pins a message.
impl<S: Unpin, M> Unpin for Filtered<S, M> {}

impl<S, M> Filtered<S, M> {
    /// Wraps a stream so that injected faults apply to its messages. `lane` goes into the random seed, so that a peer's
    /// streams make different random choices.
    pub(crate) fn new(
        inner: S,
        context: LinkContext,
        direction: Direction,
        lane: usize,
        stream: u32,
    ) -> Self {
        let choices = context.peer.0 << 8 | (lane as u64) << 1 | u64::from(direction == Direction::In);
        let mut rng = ChaCha8Rng::seed_from_u64(context.faults.seed());
        rng.set_stream(choices);
        let fault_state = FaultState::new(rng);
        Self {
            inner,
            context,
            direction,
            fault_state,
            delayed: DelayedMessages::default(),
            stream,
            messages: 0,
            last: MessageId::default(),
            paused: None,
        }
    }

    /// The id of the last message that this stream has yielded.
    pub(crate) fn last(&self) -> MessageId {
        self.last
    }

    /// The id of the next message that the connection carries.
    fn next_id(&mut self) -> MessageId {
        self.messages = self.messages.wrapping_add(1);
        MessageId::on_stream(self.stream, self.messages)
    }

    /// Returns `Pending` while the node is paused. Then returns `true`, or `false` if the links were stopped.
    fn poll_gate(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while self.paused.is_some() || self.context.run_state.is_paused() {
            let run_state = self.context.run_state.clone();
            let paused = self
                .paused
                .get_or_insert_with(|| Box::pin(async move { run_state.wait_until_running().await }));
            let goes_on = ready!(paused.as_mut().poll(cx));
            self.paused = None;
            if !goes_on {
                return Poll::Ready(false);
            }
        }
        Poll::Ready(true)
    }
}

impl<S, M: Message> Filtered<S, M> {
    /// Lets a message through. `arrived` is the message's id if it came from the connection, and `held` is how long
    /// faults have delayed it.
    fn pass(
        &mut self,
        message: M,
        arrived: Option<MessageId>,
        held: Duration,
    ) -> Poll<Option<Result<M, Status>>> {
        self.last = arrived.unwrap_or_else(|| self.next_id());
        match self.direction {
            Direction::Out => {
                self.context.counters.sent(message.size());
                let peer = self.context.peer;
                let id = self.last;
                self.context
                    .recorder
                    .record(|| RawEvent::Sent { message: MessageRecord::of(peer, id, &message), held });
            }
            Direction::In => self.context.counters.received(message.size()),
        }
        Poll::Ready(Some(Ok(message)))
    }

    /// Records that a fault has dropped a message.
    fn drop_message(&self, message: &M, id: Option<MessageId>) {
        self.context.counters.dropped_by_fault();
        self.context.recorder.record(|| RawEvent::Lost {
            message: MessageRecord::of(self.context.peer, id.unwrap_or_default(), message),
            arrived: self.direction == Direction::In,
        });
    }

    /// Applies the faults to a message: drops it, or puts it into [`DelayedMessages`] until it is due.
    fn apply_faults(&mut self, message: M, id: Option<MessageId>, now: Instant) {
        let size = message.size();
        let info =
            MessageInfo { peer: self.context.peer, direction: self.direction, kind: message.kind(), size };
        let delivery = self.context.faults.delivery(info, now, &mut self.fault_state);
        if delivery.copies == 0 {
            return self.drop_message(&message, id);
        }
        for _ in 1..delivery.copies {
            self.delayed.push(delivery.at, (message.clone(), id, now));
        }
        self.delayed.push(delivery.at, (message, id, now));
    }

    /// The next delayed message that is due. Messages whose peer was cut off in the meantime are dropped.
    fn next_due(&mut self) -> Option<Delayed<M>> {
        if self.context.faults.has_lifted_throttle(&self.fault_state) {
            self.fault_state.forget_throttles();
            self.delayed.release();
        }
        while let Some((message, id, since)) = self.delayed.pop_due() {
            if !self.context.faults.is_blocked(self.context.peer) {
                return Some((message, id, since));
            }
            self.drop_message(&message, id);
        }
        None
    }
}

impl<S, M> Stream for Filtered<S, M>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: Message,
{
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if !ready!(this.poll_gate(cx)) {
                return Poll::Ready(Some(Err(Status::unavailable("the replica has stopped"))));
            }
            if let Some((message, id, since)) = this.next_due() {
                return this.pass(message, id, since.elapsed());
            }
            if this.delayed.is_full() {
                ready!(this.delayed.poll_due(cx));
                continue;
            }
            match Pin::new(&mut this.inner).poll_next(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    let id = (this.direction == Direction::In).then(|| this.next_id());
                    if this.context.faults.are_clear() {
                        return this.pass(message, id, Duration::ZERO);
                    }
                    this.apply_faults(message, id, Instant::now());
                }
                Poll::Ready(end) => return Poll::Ready(end),
                Poll::Pending => ready!(this.delayed.poll_due(cx)),
            }
        }
    }
}

/// A delayed message, its id (only for incoming messages), and the time at which the delay began.
type Delayed<M> = (M, Option<MessageId>, Instant);

/// Delayed messages, ordered by when they are due and then by arrival.
struct DelayedMessages<M> {
    messages: BTreeMap<(Instant, u64), Delayed<M>>,
    bytes: usize,
    pushed: u64,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<M> Default for DelayedMessages<M> {
    fn default() -> Self {
        Self { messages: BTreeMap::new(), bytes: 0, pushed: 0, timer: None }
    }
}

impl<M: Message> DelayedMessages<M> {
    fn push(&mut self, at: Instant, message: Delayed<M>) {
        self.bytes += message.0.size();
        self.pushed += 1;
        self.messages.insert((at, self.pushed), message);
    }

    fn pop_due(&mut self) -> Option<Delayed<M>> {
        let first = self.messages.first_entry()?;
        if first.key().0 > Instant::now() {
            return None;
        }
        let message = first.remove();
        self.bytes -= message.0.size();
        Some(message)
    }

    /// Makes all messages due now, in their present order.
    fn release(&mut self) {
        let now = Instant::now();
        for message in std::mem::take(self).messages.into_values() {
            self.push(now, message);
        }
    }

    fn is_full(&self) -> bool {
        self.messages.len() >= MAX_DELAYED_MESSAGES || self.bytes >= MAX_DELAYED_BYTES
    }

    /// Ready when the first message is due; pending forever if there is none. While a message waits, the task is
    /// also woken after [`RECHECK_INTERVAL`].
    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(((at, _), _)) = self.messages.first_key_value() else { return Poll::Pending };
        let wakes_at = (Instant::now() + RECHECK_INTERVAL).min(*at);
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(wakes_at)));
        if timer.deadline() != wakes_at {
            timer.as_mut().reset(wakes_at);
        }
        timer.as_mut().poll(cx)
    }
}
