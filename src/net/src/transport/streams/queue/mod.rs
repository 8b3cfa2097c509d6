//! The bounded queue of one lane. At most one stream reads from it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use consensusctl_core::Message;
use consensusctl_core::transport::QueueLimits;
use tokio_stream::Stream;
use tonic::Status;

use crate::transport::counters::TransportCounters;

/// How many messages each outgoing queue keeps for a disconnected peer: enough for the vote requests of a cluster that
/// is starting.
const DISCONNECTED_MESSAGES: usize = 16;
/// How many bytes each outgoing queue keeps for a disconnected peer.
const DISCONNECTED_BYTES: usize = 1024 * 1024;

/// The bounded queue of outgoing messages for one stream. Cheap to clone; all clones share one queue.
#[derive(Clone)]
pub(crate) struct Queue<M> {
    inner: Arc<Mutex<Inner<M>>>,
    bounds: QueueLimits,
    counters: Arc<TransportCounters>,
}

struct Inner<M> {
    messages: VecDeque<M>,
    bytes: usize,
    /// Identifies the only stream that may read from the queue. It is incremented for each new stream, which ends all
    /// older streams.
    generation: u64,
    /// Whether the newest stream is still open.
    has_stream: bool,
    /// The gRPC status to report when the stream that reads this queue is closed.
    end_status: Option<Status>,
    waker: Option<Waker>,
}

impl<M: Message> Queue<M> {
    pub(crate) fn new(counters: Arc<TransportCounters>, bounds: QueueLimits) -> Self {
        let inner = Inner {
            messages: VecDeque::new(),
            bytes: 0,
            generation: 0,
            has_stream: false,
            end_status: None,
            waker: None,
        };
        Self { inner: Arc::new(Mutex::new(inner)), bounds, counters }
    }

    fn lock(&self) -> MutexGuard<'_, Inner<M>> {
        self.inner.lock().expect("no panic while the lock is held")
    }

    /// Appends a message, or drops it if the queue is full. Never waits.
    pub(crate) fn push(&self, message: M) {
        let mut inner = self.lock();
        let size = message.size();
        if !self.bounds.admits(inner.messages.len(), inner.bytes, size) {
            self.counters.dropped_by_full_queue();
            return;
        }
        inner.bytes += size;
        inner.messages.push_back(message);
        if !inner.has_stream {
            self.counters.dropped_unconnected(inner.drop_oldest());
        }
        unlock_and_wake(inner);
    }

    /// The size of the messages that are waiting.
    pub(crate) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().messages.is_empty()
    }

    /// Opens the queue for a new stream, which ends any older one. The stream lasts as long as its [`StreamGuard`].
    pub(crate) fn open(&self) -> (Drain<M>, StreamGuard<M>) {
        let mut inner = self.lock();
        inner.generation += 1;
        inner.has_stream = true;
        inner.end_status = None;
        let generation = inner.generation;
        unlock_and_wake(inner);
        let drain = Drain { queue: self.clone(), generation, ended: false };
        (drain, StreamGuard { queue: self.clone(), generation })
    }

    /// Ends the stream with a status for its other end.
    pub(crate) fn close(&self, status: Status) {
        let generation = self.lock().generation;
        self.end(generation, Some(status));
    }

    /// Closes the stream that reads this queue, with `status`. Does nothing if stream number `generation` is already
    /// closed or replaced.
    fn end(&self, generation: u64, status: Option<Status>) {
        let mut inner = self.lock();
        if inner.generation != generation || !inner.has_stream {
            return;
        }
        inner.end_status = status;
        inner.has_stream = false;
        self.counters.dropped_unconnected(inner.drop_oldest());
        unlock_and_wake(inner);
    }
}

/// Releases the lock, and only then wakes the stream that waits for the queue.
fn unlock_and_wake<M>(mut inner: MutexGuard<'_, Inner<M>>) {
    let waker = inner.waker.take();
    drop(inner);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl<M: Message> Inner<M> {
    /// Shortens the queue to what is kept for a peer that is not connected. Returns how many messages were dropped.
    fn drop_oldest(&mut self) -> u64 {
        let mut dropped = 0;
        while self.messages.len() > DISCONNECTED_MESSAGES
            || (self.bytes > DISCONNECTED_BYTES && self.messages.len() > 1)
        {
            self.pop();
            dropped += 1;
        }
        dropped
    }

    fn pop(&mut self) -> Option<M> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.size();
        Some(message)
    }
}

/// Keeps a stream open: the stream ends when this is dropped.
pub(crate) struct StreamGuard<M: Message> {
    queue: Queue<M>,
    generation: u64,
}

impl<M: Message> StreamGuard<M> {
    /// Ends the stream with a status for the peer.
    pub(crate) fn end(self, status: Status) {
        self.queue.end(self.generation, Some(status));
    }
}

impl<M: Message> Drop for StreamGuard<M> {
    fn drop(&mut self) {
        self.queue.end(self.generation, None);
    }
}

/// The messages of a queue, as a stream.
pub(crate) struct Drain<M: Message> {
    queue: Queue<M>,
    generation: u64,
    ended: bool,
}

impl<M: Message> Drain<M> {
    fn finish(&mut self, status: Option<Status>) -> Poll<Option<Result<M, Status>>> {
        self.ended = true;
        Poll::Ready(status.map(Err))
    }
}

impl<M: Message> Stream for Drain<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let queue = self.queue.clone();
        let mut inner = queue.lock();
        if inner.generation != self.generation {
            return self.finish(Some(Status::aborted("replaced by a newer stream from the same replica")));
        }
        if !inner.has_stream {
            return self.finish(inner.end_status.take());
        }
        if let Some(message) = inner.pop() {
            return Poll::Ready(Some(Ok(message)));
        }
        inner.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<M: Message> Drop for Drain<M> {
    fn drop(&mut self) {
        self.queue.end(self.generation, None);
    }
}

#[cfg(test)]
mod tests;
