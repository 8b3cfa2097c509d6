//! [`Calls`]: the calls of an HTTP/2 connection, which run in the connection's own task.
//!
//! The connection is the unit of a batch. In one turn it reads what has arrived, advances all calls that can advance, and
//! writes their answers together. It reads again only after its calls have taken their frames. That is the backpressure
//! which the HTTP/2 library needs, because it closes a connection that has a few thousand unread frames. The streams
//! of the protocol are the exception: they have readers of their own.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, FutureExt as _, OptionFuture};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::coop::unconstrained;

/// After how many bytes a connection stops reading for this turn. They can contain hundreds of frames, which take 0.1 to
/// 0.2 ms to process.
pub(super) const TURN_BYTES: usize = 4 << 10;

type Call = BoxFuture<'static, ()>;

/// How many bytes a connection has read in its current turn. Clones share the count.
///
/// A read that merely yields would not end a turn, because the HTTP/2 library reads again for each call that it accepts.
#[derive(Clone, Default)]
pub(super) struct Turn(Arc<AtomicUsize>);

impl Turn {
    pub(super) fn on_read(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn has_read_enough(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= TURN_BYTES
    }

    fn begin(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// Adds calls to a connection. Their number is limited by that of the connection's streams. Cheap to clone.
#[derive(Clone)]
pub(super) struct Spawner(UnboundedSender<Call>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, call: F) {
        // A panic ends only its call. If the connection has ended, so has the call.
        let _ = self.0.send(Box::pin(AssertUnwindSafe(call).catch_unwind().map(drop)));
    }
}

/// The calls of one connection. Dropping this value cancels them.
pub(super) struct Calls {
    added: UnboundedReceiver<Call>,
    /// The calls, in the order in which they have become ready. `None` marks the end of a round.
    running: FuturesUnordered<OptionFuture<Call>>,
}

impl Calls {
    pub(super) fn new() -> (Self, Spawner) {
        let (spawner, added) = unbounded_channel();
        (Self { added, running: FuturesUnordered::new() }, Spawner(spawner))
    }

    /// Takes turns with `connection` until that has ended.
    ///
    /// Tokio's budget would end a turn after 128 calls, and leave the frames of the others unread. Instead, the connection
    /// limits how much it reads in a turn, and admission limits how many calls can be answered at once.
    pub(super) async fn run_with<T>(mut self, turn: &Turn, connection: impl Future<Output = T>) -> T {
        let mut connection = pin!(connection);
        unconstrained(poll_fn(|context| {
            self.advance(context);
            turn.begin();
            let result = connection.as_mut().poll(context);
            // This also covers a call that was woken behind the first round's end, before the set had this task's waker.
            self.advance(context);
            result
        }))
        .await
    }

    /// Polls each call that is ready, and those that these calls add.
    fn advance(&mut self, context: &mut Context<'_>) {
        loop {
            while let Poll::Ready(Some(call)) = self.added.poll_recv(context) {
                self.running.push(Some(call).into());
            }
            self.running.push(None.into());
            // The set also returns `Pending` with calls left, as soon as two of them have woken themselves.
            while self.running.poll_next_unpin(context) != Poll::Ready(Some(None)) {}
            if self.added.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn all_calls_take_their_frames_before_the_connection_reads_again() {
        const CALLS_PER_TURN: usize = 1000;
        let (calls, spawner) = Calls::new();
        let taken = Arc::new(AtomicUsize::new(0));
        let mut arrived = 0;
        let connection = poll_fn(|context| {
            assert_eq!(taken.load(Ordering::Relaxed), arrived);
            if arrived == 10 * CALLS_PER_TURN {
                return Poll::Ready(());
            }
            for _ in 0..CALLS_PER_TURN {
                let (frame, body) = oneshot::channel();
                frame.send(1).unwrap();
                let taken = Arc::clone(&taken);
                spawner.execute(async move {
                    taken.fetch_add(body.await.unwrap(), Ordering::Relaxed);
                    poll_fn(|context| {
                        context.waker().wake_by_ref();
                        Poll::<()>::Pending
                    })
                    .await;
                });
            }
            arrived += CALLS_PER_TURN;
            context.waker().wake_by_ref();
            Poll::Pending
        });
        calls.run_with(&Turn::default(), connection).await;
        assert_eq!(Arc::strong_count(&taken), 1, "the calls end with their connection");
    }
}
