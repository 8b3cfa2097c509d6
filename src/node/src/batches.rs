//! Requests and answers change threads in batches.
//!
//! Waking another thread takes longer than most of what that thread then does for a request. It also makes batches
//! small: the core would begin with the first call of a packet while the others are still being decoded, and send, sync
//! and sign for each of them separately. So requests accumulate on the threads that serve clients, until the other
//! tasks there have had a turn. Answers return to these threads together. Nothing waits for a timer.

use std::sync::mpsc;

use consensusctl_core::StateMachine;
use consensusctl_engine::ExecutorWork;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::yield_now;

use crate::messages::{CoreRequest, NodeCall, ToApply};
use crate::reply::{NodeError, NodeReply, Responder};
use crate::runtime::CLIENT_THREADS;

/// The maximum number of items in a batch. The limit bounds how long the receiver's other work waits for a batch.
const MAX_BATCH: usize = 256;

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
}
