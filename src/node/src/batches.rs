//! Requests and answers change threads in batches.
//!
//! Waking another thread takes longer than most of what that thread then does for a request. It also makes batches
//! small: the core would begin with the first call of a packet while the others are still being decoded, and send, sync
//! and sign for each of them separately. So requests accumulate on the threads that serve clients, until the other
//! tasks there have had a turn. Answers return to these threads together. Nothing waits for a timer.

use std::sync::mpsc;
use std::time::Duration;

use consensusctl_core::StateMachine;
use consensusctl_engine::ExecutorWork;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::yield_now;

use crate::messages::{CoreRequest, NodeCall, ToApply};
use crate::reply::{NodeError, NodeReply, Responder};
use crate::runtime::CLIENT_THREADS;

/// The maximum number of items in a batch. The limit bounds how long the receiver's other work waits for a batch.
const MAX_BATCH: usize = 256;

/// How many bytes of replies a thread may make before the client threads must have had a turn.
const REPLY_BYTES_PER_TURN: usize = 16 << 20;

/// How long a thread waits for one turn of the client threads.
///
/// Without a limit, a client thread that waits for the waiting thread would cause a deadlock.
const MAX_TURN_WAIT: Duration = Duration::from_secs(5);

/// Collects items, and passes them to another thread in batches. The queue is bounded only by the node's limit on
/// requests in progress.
#[derive(Debug)]
pub(crate) struct Batcher<R: Receiver> {
    receiver: R,
    waiting: UnboundedSender<R::Item>,
}

/// The destination to which a `Batcher` delivers the items that it has collected.
pub(crate) trait Receiver: Clone + Send + 'static {
    type Item: Send;

    fn take(&self, batch: Vec<Self::Item>) -> Result<(), NodeError>;
}

impl<M: StateMachine> Receiver for UnboundedSender<CoreRequest<M>> {
    type Item = NodeCall<M>;

    fn take(&self, batch: Vec<NodeCall<M>>) -> Result<(), NodeError> {
        self.send(CoreRequest::Calls(batch)).map_err(|_| NodeError::Stopped)
    }
}

impl<M: StateMachine> Receiver for mpsc::Sender<ToApply<M>> {
    type Item = (ExecutorWork<M>, Responder<M::Reply>);

    fn take(&self, batch: Vec<Self::Item>) -> Result<(), NodeError> {
        self.send(ToApply::Reads(batch)).map_err(|_| NodeError::Stopped)
    }
}

impl<R: Receiver> Batcher<R> {
    /// Starts a task that runs until the batcher is dropped, or the receiver has stopped.
    pub(crate) fn start(receiver: R) -> Self {
        let (waiting, mut arrived) = unbounded_channel();
        let batcher = Self { receiver: receiver.clone(), waiting };
        CLIENT_THREADS.spawn(async move {
            while let Some(first) = arrived.recv().await {
                if arrived.len() < MAX_BATCH {
                    yield_now().await;
                }
                let others = std::iter::from_fn(|| arrived.try_recv().ok());
                if receiver.take(std::iter::once(first).chain(others).take(MAX_BATCH).collect()).is_err() {
                    return;
                }
            }
        });
        batcher
    }

    /// Queues an item for the next batch. If `is_alone` is true, the node has no other request to batch the item with,
    /// so the item is passed on immediately.
    pub(crate) fn send(&self, item: R::Item, is_alone: bool) -> Result<(), NodeError> {
        if is_alone {
            return self.receiver.take(vec![item]);
        }
        self.waiting.send(item).map_err(|_| NodeError::Stopped)
    }
}

/// Sends each answer to its caller.
pub(crate) fn answer_all<R: Send + 'static>(answers: Vec<(Responder<R>, R)>, epoch: u64) {
    let are_several = answers.len() > 1;
    let send =
        move || answers.into_iter().for_each(|(channel, reply)| channel.send(Ok(NodeReply { reply, epoch })));
    if are_several {
        CLIENT_THREADS.spawn(async move { send() });
    } else {
        send();
    }
}

/// Keeps a thread from making large replies faster than the client threads take them.
///
/// A request of a few bytes can have a reply of many megabytes, which no limit counts until its call has received it.
/// The thread waits for a turn of the client threads, and not for the calls themselves. Otherwise, a client could stop
/// the node by not reading a stream.
#[derive(Debug, Default)]
pub(crate) struct ReplyPace {
    /// The size of the replies since the last turn, in bytes.
    bytes: usize,
}

impl ReplyPace {
    /// Counts replies that have just been sent. Blocks if it is time for a turn of the client threads.
    pub(crate) fn after_sending(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes < REPLY_BYTES_PER_TURN {
            return;
        }
        self.bytes = 0;
        let (finish, finished) = mpsc::channel::<()>();
        CLIENT_THREADS.spawn(async move {
            // The task of `answer_all` has only woken the calls so far.
            yield_now().await;
            drop(finish);
        });
        // Nothing is sent, so the result is always an error.
        let _ = finished.recv_timeout(MAX_TURN_WAIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Receiver for mpsc::Sender<Vec<usize>> {
        type Item = usize;

        fn take(&self, batch: Vec<usize>) -> Result<(), NodeError> {
            self.send(batch).map_err(|_| NodeError::Stopped)
        }
    }

    #[test]
    fn all_items_arrive_in_order_and_in_limited_batches() {
        let (receiver, arrived) = mpsc::channel::<Vec<usize>>();
        let batcher = Batcher::start(receiver);
        batcher.send(0, true).unwrap();
        assert_eq!(arrived.try_recv(), Ok(vec![0]), "an item that is alone does not wait");
        let items = 1..10 * MAX_BATCH;
        let sent = items.clone();
        CLIENT_THREADS.spawn(async move { sent.for_each(|item| batcher.send(item, false).unwrap()) });
        let arrived: Vec<_> = arrived.iter().collect();
        assert!(arrived.iter().all(|batch| batch.len() <= MAX_BATCH));
        assert_eq!(arrived.concat(), items.collect::<Vec<_>>());
    }

    #[test]
    fn after_many_bytes_of_replies_a_thread_waits_for_the_busy_client_threads() {
        const BUSY_TIME: Duration = Duration::from_millis(200);

        let (busy, are_busy) = mpsc::channel();
        let occupy_thread = |_| {
            let busy = busy.clone();
            let (interrupt, interrupted) = mpsc::channel::<()>();
            let task = CLIENT_THREADS.spawn(async move {
                busy.send(()).unwrap();
                interrupted.recv_timeout(BUSY_TIME).is_ok()
            });
            are_busy.recv().unwrap();
            (interrupt, task)
        };
        let tasks: Vec<_> = (0..crate::worker_threads()).map(occupy_thread).collect();
        let mut pace = ReplyPace::default();
        pace.after_sending(REPLY_BYTES_PER_TURN / 2);
        pace.after_sending(REPLY_BYTES_PER_TURN / 2);
        let was_busy = |(interrupt, task): (mpsc::Sender<()>, tokio::task::JoinHandle<bool>)| {
            let _ = interrupt.send(());
            matches!(CLIENT_THREADS.block_on(task), Ok(true))
        };
        assert!(!tasks.into_iter().all(was_busy), "no client thread has had a turn");
    }
}
