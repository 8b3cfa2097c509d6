//! Messages that have arrived but are not yet handled: a fair queue, with one queue for each sender.
//!
//! With a single queue, the fastest sender would delay all others: the votes of the other replicas would wait behind a
//! thousand messages from one that floods. So each sender has its own queue with its own limit, and the reader takes a
//! few messages from each in turn. While a sender's queue is full, only that sender's streams wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use consensusctl_core::transport::QueueLimits;
use consensusctl_core::{Checked, Message, NodeId};
use consensusctl_telemetry::MessageId;
use tokio::sync::Notify;

use crate::transport::MAX_MESSAGE_BYTES;

/// How many messages are taken from one sender before it is the next sender's turn.
///
/// This is enough for a sender's messages about one log slot, yet keeps a flooding sender from delaying the others for
/// long.
const MESSAGES_PER_TURN: usize = 16;

/// The maximum number of messages that one call of [`Inbox::recv_many`] takes from each sender.
///
/// The number is limited because newly arriving messages must wait until the whole batch has been handled.
const MAX_PER_SENDER: usize = 128;

/// A checked message and its sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received<M> {
    /// The authenticated peer or client that sent the message.
    pub from: NodeId,
    /// Identifies the message on its link.
    pub id: MessageId,
    /// The message, which has passed the protocol's check.
    pub message: Checked<M>,
}

/// Creates an inbox in which up to `messages` messages of each sender may wait.
pub fn inbox<M: Message>(messages: usize) -> (InboxSender<M>, Inbox<M>) {
    inbox_within(QueueLimits { messages, bytes: MAX_MESSAGE_BYTES })
}

/// Creates an inbox with these `limits` for each sender. The links skip a message that exceeds the limit of bytes by
/// itself, and size their buffers by that limit.
pub fn inbox_within<M: Message>(limits: QueueLimits) -> (InboxSender<M>, Inbox<M>) {
    let state =
        InboxState { queues: BTreeMap::new(), round_robin: VecDeque::new(), senders: 1, closed: false };
    let shared = Arc::new(SharedInbox {
        state: Mutex::new(state),
        arrived: Notify::new(),
        limits,
        skipped: Arc::default(),
    });
    (InboxSender(Arc::clone(&shared)), Inbox(shared))
}

/// The sending half of an inbox. Cheap to clone; when the last clone is dropped, the inbox ends.
#[derive(Debug)]
pub struct InboxSender<M>(Arc<SharedInbox<M>>);

/// The receiving half of an inbox.
#[derive(Debug)]
pub struct Inbox<M>(Arc<SharedInbox<M>>);

/// The receiving half of the inbox was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed;

#[derive(Debug)]
struct SharedInbox<M> {
    state: Mutex<InboxState<M>>,
    arrived: Notify,
    limits: QueueLimits,
    skipped: Arc<AtomicU64>,
}

#[derive(Debug)]
struct InboxState<M> {
    /// The message queue of each sender. The map stays small, because only members and clients with a key can send.
    queues: BTreeMap<NodeId, SenderQueue<M>>,
    /// The senders whose queue is not empty, in round-robin order.
    round_robin: VecDeque<NodeId>,
    senders: usize,
    closed: bool,
}

/// The waiting messages of one sender.
#[derive(Debug)]
struct SenderQueue<M> {
    waiting: VecDeque<Received<M>>,
    bytes: usize,
    /// The number of refused messages that were not yet reported.
    refused: u64,
    room: Arc<Notify>,
}

impl<M> Default for SenderQueue<M> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, refused: 0, room: Arc::default() }
    }
}

impl<M> SharedInbox<M> {
    fn lock(&self) -> MutexGuard<'_, InboxState<M>> {
        self.state.lock().expect("no panic while the lock is held")
    }
}

impl<M> Clone for InboxSender<M> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<M> Drop for InboxSender<M> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 {
            self.0.arrived.notify_one();
        }
    }
}

impl<M> Drop for Inbox<M> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.closed = true;
        state.queues.values().for_each(|queue| queue.room.notify_waiters());
    }
}

impl<M: Message> InboxSender<M> {
    /// The size of the largest message for this inbox, in bytes.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.0.limits.bytes
    }

    /// Puts a message into its sender's queue. Waits while the queue is full, and fails if the inbox was dropped.
    pub async fn send(&self, received: Received<M>) -> Result<(), Closed> {
        let mut received = Some(received);
        while let Some(room) = self.try_send(&mut received)? {
            let mut freed = std::pin::pin!(room.notified());
            freed.as_mut().enable();
            // There may have been room before this task registered for the notification.
            if self.try_send(&mut received)?.is_none() {
                break;
            }
            freed.await;
        }
        Ok(())
    }

    /// Moves the message out of `received` into its sender's queue, and returns `None`. If the queue is full, leaves
    /// the message, and returns a `Notify` that fires when there is room.
    fn try_send(&self, received: &mut Option<Received<M>>) -> Result<Option<Arc<Notify>>, Closed> {
        let mut state = self.0.lock();
        if state.closed {
            return Err(Closed);
        }
        let Some(message) = received.take() else { return Ok(None) };
        let from = message.from;
        let size = message.message.get().size();
        let queue = state.queues.entry(from).or_default();
        let QueueLimits { messages, bytes } = self.0.limits;
        let full = queue.waiting.len() >= messages || queue.bytes + size > bytes;
        if full && !queue.waiting.is_empty() {
            *received = Some(message);
            return Ok(Some(Arc::clone(&queue.room)));
        }
        queue.bytes += size;
        queue.waiting.push_back(message);
        if queue.waiting.len() == 1 {
            state.round_robin.push_back(from);
        }
        drop(state);
        self.0.arrived.notify_one();
        Ok(None)
    }

    /// Frees the queues of these former senders. A queue in which messages still wait is left for the next call.
    pub(crate) fn forget(&self, senders: &BTreeSet<NodeId>) {
        self.0.lock().queues.retain(|id, queue| !senders.contains(id) || !queue.waiting.is_empty());
    }

    /// Counts a message that is too large, for [`Inbox::skipped`].
    pub(crate) fn count_skipped(&self) {
        self.0.skipped.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a refused message, for [`Inbox::take_refused`].
    pub(crate) fn refused(&self, from: NodeId) {
        let mut state = self.0.lock();
        let queue = state.queues.entry(from).or_default();
        queue.refused = queue.refused.saturating_add(1);
    }
}

impl<M: Message> Inbox<M> {
    /// The counter of the messages that were too large for this inbox.
    pub fn skipped(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.0.skipped)
    }

    /// Takes up to `limit` messages, from all senders in turn, and waits until there is at least one. Returns their
    /// number: 0 if there will be no more.
    pub async fn recv_many(&mut self, into: &mut Vec<Received<M>>, limit: usize) -> usize {
        loop {
            let count = self.take(into, limit);
            if count > 0 || self.is_ended() {
                return count;
            }
            self.0.arrived.notified().await;
        }
    }

    /// Takes the next message. Waits until there is one; returns `None` if there will be no more.
    pub async fn recv(&mut self) -> Option<Received<M>> {
        let mut one = Vec::with_capacity(1);
        self.recv_many(&mut one, 1).await;
        one.pop()
    }

    /// Takes a message if one has already arrived.
    pub fn try_recv(&mut self) -> Option<Received<M>> {
        let mut one = Vec::with_capacity(1);
        self.take(&mut one, 1);
        one.pop()
    }

    /// Takes the messages that have already arrived: up to `limit`, and up to `MAX_PER_SENDER` of each sender.
    pub fn take(&mut self, into: &mut Vec<Received<M>>, limit: usize) -> usize {
        let mut state = self.0.lock();
        let InboxState { queues, round_robin, .. } = &mut *state;
        let mut taken: BTreeMap<NodeId, usize> = BTreeMap::new();
        let before = into.len();
        let mut passed = 0;
        while into.len() - before < limit && passed < round_robin.len() {
            let Some(from) = round_robin.pop_front() else { break };
            let Some(queue) = queues.get_mut(&from) else { continue };
            let from_sender = taken.entry(from).or_default();
            let count =
                MESSAGES_PER_TURN.min(limit - (into.len() - before)).min(MAX_PER_SENDER - *from_sender);
            *from_sender += count;
            passed = if count == 0 { passed + 1 } else { 0 };
            for received in queue.waiting.drain(..count.min(queue.waiting.len())) {
                queue.bytes -= received.message.get().size();
                into.push(received);
            }
            queue.room.notify_waiters();
            if !queue.waiting.is_empty() {
                round_robin.push_back(from);
            }
        }
        into.len() - before
    }

    /// How many messages of each sender were refused since the last call.
    pub fn take_refused(&mut self) -> Vec<(NodeId, u64)> {
        let mut state = self.0.lock();
        let refused = |(id, queue): (&NodeId, &mut SenderQueue<M>)| (*id, std::mem::take(&mut queue.refused));
        state.queues.iter_mut().map(refused).filter(|(_, count)| *count > 0).collect()
    }

    fn is_ended(&self) -> bool {
        let state = self.0.lock();
        state.senders == 0 && state.round_robin.is_empty()
    }
}

#[cfg(test)]
mod tests;
