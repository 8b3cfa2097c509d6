//! The messages between the handle, the core task and the threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use consensusctl_core::{
    Attack, Configuration, Digest, Index, NodeId, Proofs, Proposal, ReadId, RecordRequest, RequestId, State,
    StateMachine, Ticket,
};
use consensusctl_engine::{Executor, ExecutorWork, LogWork, Query, SnapshotWork};
use consensusctl_telemetry::scene::NodeInspection;
use consensusctl_telemetry::{Histogram, LinkReport, NodeStatus};
use consensusctl_wal::{Preparation, Prepared};
use tokio::sync::oneshot;

use crate::reply::Responder;
use crate::runtime::clock::wall_time;

/// A client request that has to go through the consensus protocol.
#[derive(Debug)]
pub(crate) enum ClientCall<M: StateMachine> {
    Propose(Proposal, Responder<M::Reply>),
    Read(ReadId, M::Query, Responder<M::Reply>),
}

/// A request from a node's `Handle` to its core, the task that runs the consensus protocol.
#[derive(Debug)]
pub(crate) enum CoreRequest<M: StateMachine> {
    Calls(Vec<ClientCall<M>>),
    /// Asks for the part of the status that the core knows.
    Status(oneshot::Sender<NodeStatus>),
    RoundTrips(oneshot::Sender<Vec<(NodeId, Arc<Histogram>)>>),
    Links(oneshot::Sender<Vec<LinkReport>>),
    /// Asks for the end of the log, and for the samples of the node's counters after the given time, in microseconds
    /// since the Unix epoch.
    Inspect(u64, oneshot::Sender<NodeInspection>),
    Evidence(oneshot::Sender<Proofs>),
    /// Tells the core that the alarm about lost writes has been committed, so that it stops reporting the loss.
    LossReported,
    /// Asks the node to retain as little log as possible, because disk space is tight.
    ShortenLog,
    TransferLeadership(Option<NodeId>),
    SetAttack(Option<Attack>, oneshot::Sender<Result<(), String>>),
}

impl<M: StateMachine> CoreRequest<M> {
    /// How many requests this message stands for.
    pub(crate) fn count(&self) -> usize {
        if let Self::Calls(calls) = self { calls.len() } else { 1 }
    }
}

/// Passes the applied index from the apply thread to the core task without waking the core task.
///
/// This is enough when the apply thread answers clients itself, because nothing then waits for the core. The core reads
/// the index before it handles its next input.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuietProgress(Arc<AtomicU64>);

impl QuietProgress {
    pub(crate) fn set(&self, index: Index) {
        self.0.store(index.0, Ordering::Release);
    }

    /// Returns the latest applied log index, or `None` if the apply thread has not reported one since the last call.
    pub(crate) fn take(&self) -> Option<Index> {
        Some(Index(self.0.swap(0, Ordering::Acquire))).filter(|index| *index > Index::ZERO)
    }
}

/// Messages to the log thread.
#[derive(Debug)]
pub(crate) enum ToLog {
    Work(LogWork),
    Prepared(Prepared),
    /// Tells the log thread to try writing again after the disk was full, because space may have been freed.
    Retry,
    /// Ends the log thread.
    Stop,
}

/// Messages to the segment thread.
#[derive(Debug)]
pub(crate) enum ToSegments {
    Prepare(Preparation),
    Read(RecordRequest),
    /// Ends the segment thread.
    Stop,
}

/// Reads a state, and sends the result to its caller.
pub(crate) type StateReader<M> = Box<dyn FnOnce(&State<M>) + Send>;

/// The apply thread's progress.
#[derive(Clone, Debug)]
pub(crate) struct ApplyProgress {
    pub(crate) applied: Index,
    /// The members as of the last applied slot.
    pub(crate) configuration: Arc<Configuration>,
}

impl ApplyProgress {
    pub(crate) fn of<M: StateMachine>(executor: &Executor<M>) -> Self {
        Self { applied: executor.state().applied, configuration: Arc::clone(executor.configuration()) }
    }
}

/// Messages to the apply thread.
pub(crate) enum ToApply<M: StateMachine> {
    /// Work for the state machine, such as committed commands, with the channels for the replies to clients.
    Work { work: ExecutorWork<M>, replies: Vec<(Ticket, Responder<M::Reply>)> },
    /// Reads to serve. For a linearizable read, the protocol has already determined the log index to wait for.
    Reads(Vec<(ExecutorWork<M>, Responder<M::Reply>)>),
    /// Asks for the digest of the state, and its index.
    Digest(oneshot::Sender<(Index, Digest)>),
    /// Runs a read-only callback on the replicated state, on the apply thread.
    Inspect(StateReader<M>),
    /// Runs the given reader on a clone of the state, on the query thread.
    Scan(StateReader<M>),
    /// Ends the apply thread.
    Stop,
}

/// Messages to the query thread: what to read, and where to send it. The channel closes when the apply thread ends.
pub(crate) enum ToQueries<M: StateMachine> {
    Read(Query<M>, Responder<M::Reply>),
    Scan(StateReader<M>, State<M>),
}

/// Messages to the snapshot thread.
#[derive(Debug)]
pub(crate) enum ToSnapshotStore {
    Work(SnapshotWork),
    /// Ends the snapshot thread.
    Stop,
}

/// Assigns request ids to the commands that a node proposes between its start and its stop. Clones share the counter.
#[derive(Clone, Debug)]
pub(crate) struct Proposer {
    pub(crate) id: NodeId,
    pub(crate) incarnation: u64,
    last: Arc<AtomicU64>,
}

impl Proposer {
    pub(crate) fn new(id: NodeId, incarnation: u64) -> Self {
        Self { id, incarnation, last: Arc::default() }
    }

    pub(crate) fn origin(&self) -> (NodeId, u64) {
        (self.id, self.incarnation)
    }

    pub(crate) fn propose(&self, command: Bytes) -> Proposal {
        let counter = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let id = RequestId { origin: self.id, incarnation: self.incarnation, counter };
        Proposal { id, time: wall_time(), command }
    }
}
