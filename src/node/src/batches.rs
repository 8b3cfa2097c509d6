//! Requests and answers change threads in batches.
//!
//! Waking another thread takes longer than most of what that thread then does for a request. It also makes batches
//! small: the core would begin with the first call of a packet while the others are still being decoded, and send, sync
//! and sign for each of them separately. So requests accumulate on the threads that serve clients, until the other
//! tasks there have had a turn. Answers return to these threads together. Nothing waits for a timer.

use std::sync::mpsc;
use std::time::Duration;

use consensusctl_core::StateMachine;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::yield_now;

use crate::messages::{CoreRequest, NodeCall};
use crate::reply::{NodeError, NodeReply, Responder};
use crate::runtime::{CLIENT_THREADS, is_client_thread};

/// The maximum number of calls in a batch. The limit bounds how long the core's other work waits for a batch.
const MAX_BATCH: usize = 256;

/// How many bytes of replies a thread may make before the client threads must have had a turn.
const REPLY_BYTES_PER_TURN: usize = 16 << 20;

/// How long a thread waits for one turn of the client threads.
///
/// Without a limit, a client thread that waits for the waiting thread would cause a deadlock.
const MAX_TURN_WAIT: Duration = Duration::from_secs(5);

/// Collects calls, and passes them to the core task in batches. The queue is bounded only by the admission
/// of the node's server.
#[derive(Debug)]
pub(crate) struct Batcher<M: StateMachine> {
    core: UnboundedSender<CoreRequest<M>>,
    waiting: UnboundedSender<NodeCall<M>>,
}

impl<M: StateMachine> Batcher<M> {
    /// Starts a task that runs until the batcher is dropped, or the core has stopped.
    pub(crate) fn start(core: UnboundedSender<CoreRequest<M>>) -> Self {
        let (waiting, mut arrived) = unbounded_channel();
        let batcher = Self { core: core.clone(), waiting };
        CLIENT_THREADS.spawn(async move {
            while let Some(first) = arrived.recv().await {
                if arrived.len() < MAX_BATCH {
                    yield_now().await;
                }
                let others = std::iter::from_fn(|| arrived.try_recv().ok());
                let batch = std::iter::once(first).chain(others).take(MAX_BATCH).collect();
                if core.send(CoreRequest::Calls(batch)).is_err() {
                    return;
                }
            }
        });
        batcher
    }

    /// Queues a call for the next batch. A call from another thread has no turn to wait for, and is passed on at once.
    pub(crate) fn send(&self, call: NodeCall<M>) -> Result<(), NodeError> {
        if !is_client_thread() {
            return self.core.send(CoreRequest::Calls(vec![call])).map_err(|_| NodeError::Stopped);
        }
        self.waiting.send(call).map_err(|_| NodeError::Stopped)
    }
}

/// Sends each answer to its caller.
pub(crate) fn answer_all<R: Send + 'static>(answers: Vec<(Responder<R>, R)>, epoch: u64) {
    let are_several = answers.len() > 1;
    let send =
        move || answers.into_iter().for_each(|(channel, reply)| channel.send(Ok(NodeReply { reply, epoch })));
    if are_several && !is_client_thread() {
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
    use std::sync::Arc;

    use consensusctl_core::ReadId;
    use consensusctl_engine::ClientCall;
    use consensusctl_kv::{Op, Store};

    use super::*;

    #[test]
    fn all_calls_arrive_in_order_and_in_limited_batches() {
        let call = |number: usize| {
            let (reply, _answer) = Responder::new(&Arc::default(), None);
            ClientCall::Read(ReadId(number as u64), Op::OpenSession.into(), reply)
        };
        let numbers_of = |request| {
            let CoreRequest::<Store>::Calls(calls) = request else { panic!("no calls") };
            let number_of = |call| match call {
                ClientCall::Read(id, ..) => id.0 as usize,
                ClientCall::Propose(..) => panic!("no read"),
            };
            calls.into_iter().map(number_of).collect::<Vec<_>>()
        };
        let (core, mut arrived) = unbounded_channel();
        let batcher = Batcher::start(core);
        batcher.send(call(0)).unwrap();
        assert_eq!(numbers_of(arrived.try_recv().unwrap()), [0], "a call from another thread does not wait");
        let numbers = 1..10 * MAX_BATCH;
        let sent = numbers.clone();
        CLIENT_THREADS.spawn(async move { sent.for_each(|number| batcher.send(call(number)).unwrap()) });
        let arrived: Vec<_> = std::iter::from_fn(|| arrived.blocking_recv()).map(numbers_of).collect();
        assert!(arrived.iter().all(|batch| batch.len() <= MAX_BATCH));
        assert_eq!(arrived.concat(), numbers.collect::<Vec<_>>());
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
