//! [`ClientSession`]: the [`SequenceNumbers`] of a session, shared by concurrent calls.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use consensusctl_kv::SequenceNumbers;
use consensusctl_kv::{SESSION_WINDOW, SessionTag};
use tokio::sync::Notify;

/// How many sequence numbers can be in use at a time.
pub(crate) const MAX_IN_USE: u64 = SequenceNumbers::span(SESSION_WINDOW);

/// A client's session, which numbers writes so that the cluster can detect retries. Clones share the sequence numbers.
#[derive(Clone, Debug)]
pub(crate) struct ClientSession {
    id: u64,
    allocator: Arc<Allocator>,
}

/// Hands out a session's sequence numbers.
#[derive(Debug)]
struct Allocator {
    numbers: Mutex<SequenceNumbers>,
    /// Makes concurrent callers take turns at allocating the session's sequence numbers.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

/// A sequence number in use. Dropping it declares that the command will not be sent again.
#[derive(Debug)]
pub(crate) struct SequenceNumber {
    tag: SessionTag,
    allocator: Arc<Allocator>,
}

impl ClientSession {
    /// The session that a node opened under this id.
    pub(crate) fn new(id: u64) -> Self {
        let numbers = Mutex::new(SequenceNumbers::new(SESSION_WINDOW));
        let allocator = Allocator { numbers, queue: tokio::sync::Mutex::default(), released: Notify::new() };
        Self { id, allocator: Arc::new(allocator) }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns the next sequence number. Waits if the numbers in use would otherwise span more than [`MAX_IN_USE`].
    pub(crate) async fn next_number(&self) -> SequenceNumber {
        self.next_numbers(1).await.swap_remove(0)
    }

    /// Returns the next `count` sequence numbers, up to [`MAX_IN_USE`]. Callers are served in order: otherwise, callers
    /// that need one number could keep callers that need many waiting forever.
    pub(crate) async fn next_numbers(&self, count: usize) -> Vec<SequenceNumber> {
        let number = |sequence| SequenceNumber {
            tag: SessionTag { session: self.id, sequence },
            allocator: Arc::clone(&self.allocator),
        };
        let _first = self.allocator.queue.lock().await;
        loop {
            let released = self.allocator.released.notified();
            if let Some(sequences) = self.allocator.allocate(count as u64) {
                return sequences.map(number).collect();
            }
            released.await;
        }
    }
}

impl Allocator {
    fn allocate(&self, count: u64) -> Option<Range<u64>> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).allocate(count)
    }

    fn release(&self, sequence: u64) {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).release(sequence);
        self.released.notify_waiters();
    }
}

impl SequenceNumber {
    /// The session id and sequence number to send with the command. All retries of the command use the same tag.
    pub(crate) fn tag(&self) -> SessionTag {
        self.tag
    }
}

impl Drop for SequenceNumber {
    fn drop(&mut self) {
        self.allocator.release(self.tag.sequence);
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Retries must stay within the store's window, however many newer commands are sent in the meantime.
    #[tokio::test]
    async fn the_oldest_number_in_use_holds_back_newer_ones() {
        let session = ClientSession::new(7);
        let oldest = session.next_number().await;
        for _ in 1..MAX_IN_USE {
            drop(session.next_number().await);
        }
        // Otherwise, the runtime would make this task yield after so many locks.
        let mut next = Box::pin(tokio::task::unconstrained(session.next_number()));
        let mut context = Context::from_waker(Waker::noop());
        assert!(next.as_mut().poll(&mut context).is_pending(), "the oldest is {MAX_IN_USE} numbers behind");
        assert_eq!(oldest.tag(), SessionTag { session: 7, sequence: 1 });
        drop(oldest);
        let Poll::Ready(number) = next.as_mut().poll(&mut context) else {
            panic!("no number is in use any more")
        };
        assert_eq!(number.tag().sequence, MAX_IN_USE + 1);
    }
}
