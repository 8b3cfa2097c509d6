//! The messages between the handle, the core task and the threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use consensusctl_core::{Attack, Configuration, Digest, Index, NodeId, Proofs, State, StateMachine, Ticket};
use consensusctl_engine::{
    ClientCall, Executor, ExecutorWork, LogJob, Query, Results, Round, SegmentJob, SnapshotWork,
};
use consensusctl_telemetry::scene::NodeInspection;
use consensusctl_telemetry::{Histogram, LinkReport, NodeStatus};
use tokio::sync::oneshot;

use crate::reply::Responder;
use crate::work_share::RequestKey;

/// A client request that has to go through the consensus protocol, with the channel for its answer.
pub(crate) type NodeCall<M> = ClientCall<M, Responder<<M as StateMachine>::Reply>>;

/// A request from a node's `Handle` to its core, the task that runs the consensus protocol.
#[derive(Debug)]
pub(crate) enum CoreRequest<M: StateMachine> {
    Calls(Vec<ClientCall<M, Responder<M::Reply>>>),
    /// Asks the node to retain as little log as possible, because disk space is tight.
    ShortenLog,
    TransferLeadership(Option<NodeId>),
    /// The work of each command of the requests that wait for their turn, in the apply thread's state.
    Weights(Vec<(RequestKey, Vec<usize>)>),
    Control(ControlRequest),
}

/// A request that the core task answers itself, without an input for the protocol.
#[derive(Debug)]
pub(crate) enum ControlRequest {
    /// Asks for the part of the status that the core knows.
    Status(oneshot::Sender<NodeStatus>),
    RoundTrips(oneshot::Sender<Vec<(NodeId, Arc<Histogram>)>>),
    Links(oneshot::Sender<Vec<LinkReport>>),
    HearsQuorum(oneshot::Sender<bool>),
    HasLeader(oneshot::Sender<bool>),
    /// Asks for the end of the log, and for the samples of the node's counters after the given time, in microseconds
    /// since the Unix epoch.
    Inspect(u64, oneshot::Sender<NodeInspection>),
    Evidence(oneshot::Sender<Proofs>),
    /// Tells the core that the alarm about lost writes has been committed, so that it stops reporting the loss.
    LossReported,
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
    Job(LogJob),
    /// Ends the log thread.
    Stop,
}

/// Messages to the segment thread.
#[derive(Debug)]
pub(crate) enum ToSegments {
    Job(SegmentJob),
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

/// Work that only reads the replicated state.
pub(crate) enum Look<M: StateMachine> {
    /// Reads to serve. For a linearizable read, the protocol has already determined the log index to wait for.
    Reads(Vec<(ExecutorWork<M>, Responder<M::Reply>)>),
    /// Runs a quick reader on the state.
    Inspect(StateReader<M>),
    /// Runs a reader on a clone of the state, on the query thread.
    Scan(StateReader<M>),
}

/// Messages to the apply thread.
pub(crate) enum ToApply<M: StateMachine> {
    /// Work for the state machine, such as committed commands, with the channels for the replies to clients.
    Work {
        work: ExecutorWork<M>,
        replies: Vec<(Ticket, Responder<M::Reply>)>,
    },
    Look(Look<M>),
    /// Asks for the digest of the state, and its index.
    Digest(oneshot::Sender<(Index, Digest)>),
    /// Begins a round of the consistency check.
    Check(Round),
    /// Ends the apply thread.
    Stop,
}

/// Messages to the thread of the consistency check. The channel closes when the apply thread ends.
pub(crate) enum ToChecker<M> {
    Sample(State<M>),
    Round(Round, Results<M>),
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
