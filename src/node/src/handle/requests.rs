//! Commands and reads through a [`Handle`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{Index, RejectReason, Rejection, State, StateMachine};
use consensusctl_engine::{ClientCall, ExecutorWork};
use tokio::sync::oneshot;

use super::Handle;
use crate::messages::Look;
use crate::reply::{NodeError, NodeReply, ReplyReceiver, Responder};
use crate::runtime::clock::wall_time;

/// The extra time that a handle waits for a read, beyond the longest time that the protocol may take.
///
/// This lets the protocol time out first, so that the caller gets the protocol's own error.
const READ_GRACE: Duration = Duration::from_millis(250);

type ReplyChannel<R> = (Responder<R>, ReplyReceiver<R>);

impl<M: StateMachine> Handle<M> {
    /// Returns a handle whose requests keep `permit` alive until the node has finished them.
    ///
    /// Use this to enforce a concurrency limit. A request may continue after its future is dropped, so a permit that
    /// the future held would be released too early.
    #[must_use]
    pub fn holding(&self, permit: Arc<dyn std::fmt::Debug + Send + Sync>) -> Self {
        Self { shared: Arc::clone(&self.shared), held: Some(permit) }
    }

    /// Proposes a command, and waits until this node has executed it. Under BFT, f + 1 matching replies also suffice.
    ///
    /// Any node takes commands, and retries them across a leader change; each is applied at most once. After an
    /// error, the command may still be applied, unless [`Rejection::never_executed`] says otherwise. Calling this again
    /// makes a new command.
    pub async fn execute(&self, command: &M::Command) -> Result<NodeReply<M::Reply>, NodeError> {
        let bytes = M::encode_command(command);
        // A command beyond the limits of the encoding would stop every node.
        M::check_command(&bytes).map_err(|_| rejected(RejectReason::TooLarge))?;
        self.propose(bytes).await
    }

    pub(crate) async fn propose(&self, command: Bytes) -> Result<NodeReply<M::Reply>, NodeError> {
        let (reply, answer) = self.begin_request()?;
        let proposal = self.shared.parts.ids.propose(wall_time(), command);
        self.shared.calls.send(ClientCall::Propose(proposal, reply))?;
        answer.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Waits until this node has executed a slot, but no longer than a request may take.
    pub async fn wait_until_applied(&self, index: Index) -> Result<(), NodeError> {
        if self.shared.parts.state.progress.borrow().applied >= index {
            return Ok(());
        }
        let mut status = self.shared.parts.state.progress.clone();
        let applied = async { status.wait_for(|status| status.applied >= index).await.map(drop) };
        // In a box, because space for it would make every serializable read larger.
        let applied = Box::pin(tokio::time::timeout(self.request_timeout(), applied)).await;
        applied.map_err(|_| rejected(RejectReason::TimedOut))?.map_err(|_| NodeError::Stopped)
    }

    /// Reads linearizably: the read sees every write that any node acknowledged before the call.
    pub async fn read(&self, read: M::Query) -> Result<NodeReply<M::Reply>, NodeError> {
        let (reply, answer) = self.begin_request()?;
        self.shared.calls.send(ClientCall::Read(self.shared.parts.ids.next_read(), read, reply))?;
        // The protocol rejects a read that gets no read point. A read that has one waits for the executor, which may
        // take forever if the node was cut off in the meantime. Slow transfers can double the protocol's timeout.
        let timeout = self.shared.config.request_timeout * 2 + READ_GRACE;
        match tokio::time::timeout(timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(NodeError::Stopped)),
            Err(_) => Err(rejected(RejectReason::TimedOut)),
        }
    }

    /// Reads this node's current state, which may be behind.
    pub async fn read_serializable(&self, read: M::Query) -> Result<NodeReply<M::Reply>, NodeError> {
        let (reply, answer) = self.begin_request()?;
        let work = ExecutorWork::Read { id: self.shared.parts.ids.next_read(), read, at: Index::ZERO };
        self.shared.parts.state.look(Look::Reads(vec![(work, reply)]))?;
        answer.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Calls `look` with this replica's current state, which may be stale, and returns the result.
    ///
    /// No command is executed while `look` runs, so it must be quick. It runs at once or is queued at once, even if the
    /// returned future is never awaited.
    pub fn inspect<T, F>(&self, look: F) -> impl Future<Output = Result<T, NodeError>> + Send + use<M, T, F>
    where
        T: Send + 'static,
        F: FnOnce(&State<M>) -> T + Send + 'static,
    {
        let (reply, result) = oneshot::channel();
        let inspect = Look::Inspect(Box::new(move |state| drop(reply.send(look(state)))));
        // If the apply thread has ended, `reply` is dropped.
        let _ = self.shared.parts.state.look(inspect);
        async { result.await.map_err(|_| NodeError::Stopped) }
    }

    /// Calls `look` with a clone of the state, on another thread. Use this instead of [`inspect`](Self::inspect) for
    /// work that may take long. `look` is not started if the caller has given up.
    pub async fn scan<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State<M>) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        let (reply, result) = oneshot::channel();
        let scan = move |state: &State<M>| {
            if !reply.is_closed() {
                let _ = reply.send(look(state));
            }
        };
        self.shared.parts.state.look(Look::Scan(Box::new(scan)))?;
        result.await.map_err(|_| NodeError::Stopped)
    }

    fn begin_request(&self) -> Result<ReplyChannel<M::Reply>, NodeError> {
        if self.shared.parts.consistency.has_diverged() {
            return Err(rejected(RejectReason::NoLeader));
        }
        Ok(Responder::new(&self.shared.parts.counters, self.held.clone()))
    }

    /// How many requests of clients are in progress, including those whose callers have given up.
    pub fn pending(&self) -> usize {
        Arc::strong_count(&self.shared.parts.counters.pending) - 1
    }
}

/// The error for a request that was not and will not be executed.
fn rejected(reason: RejectReason) -> NodeError {
    NodeError::Rejected(Rejection { reason, never_executed: true, leader: None })
}
