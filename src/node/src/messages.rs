//! The messages between the handle, the core task and the threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consensusctl_core::{Index, Misbehaviour, NodeId, Proofs, Proposal, ReadId};
use consensusctl_engine::telemetry::{Histogram, NodeStatus};
use consensusctl_engine::{ArchiveWork, ExecutorWork, LogWork, PastChanges, Query, StoreStatus, Ticket};
use consensusctl_kv as kv;
use consensusctl_kv::{Changes, Compacted, KeyRange, Renewal};
use consensusctl_wal::{Preparation, Prepared};
use tokio::sync::oneshot;

use crate::reply::Reply;

/// A request of a client that needs the protocol.
#[derive(Debug)]
pub(crate) enum Call {
    Propose(Proposal, Reply),
    Read(ReadId, kv::Read, Reply),
}

/// Requests from the handle to the core.
#[derive(Debug)]
pub(crate) enum Request {
    Calls(Vec<Call>),
    /// Asks for the part of the status that the core knows.
    Status(oneshot::Sender<NodeStatus>),
    RoundTrips(oneshot::Sender<Vec<(NodeId, Arc<Histogram>)>>),
    Evidence(oneshot::Sender<Proofs>),
    /// The alarm for lost writes is committed.
    LossReported,
    TransferLeadership(Option<NodeId>),
    Misbehave(Option<Misbehaviour>, oneshot::Sender<Result<(), String>>),
}

impl Request {
    /// How many requests this stands for.
    pub(crate) fn count(&self) -> usize {
        if let Self::Calls(calls) = self { calls.len() } else { 1 }
    }
}

/// How far the store has executed. If the store answers clients itself, nothing waits for the core to learn this, so it is
/// not woken up: it looks here before it handles anything else.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuietProgress(Arc<AtomicU64>);

impl QuietProgress {
    pub(crate) fn set(&self, index: Index) {
        self.0.store(index.0, Ordering::Release);
    }

    /// The index, if it was set since the last call.
    pub(crate) fn take(&self) -> Option<Index> {
        Some(Index(self.0.swap(0, Ordering::Acquire))).filter(|index| *index > Index::ZERO)
    }
}

/// A question to the task that ends leases: how much of a renewal's time is left.
#[derive(Debug)]
pub(crate) struct RemainingTime {
    pub(crate) renewal: Renewal,
    pub(crate) reply: oneshot::Sender<Duration>,
}

/// Messages to the log thread.
#[derive(Debug)]
pub(crate) enum ToLog {
    Work(LogWork),
    Prepared(Prepared),
    /// Try again: a full disk may have space now.
    Retry,
    /// The last message.
    Stop,
}

/// Messages to the store thread.
#[derive(Debug)]
pub(crate) enum ToStore {
    /// Work from the sequencer, with the reply channels for it.
    Work { work: ExecutorWork, replies: Vec<(Ticket, Reply)> },
    /// Reads that have their read point, or need none.
    Reads(Vec<(ExecutorWork, Reply)>),
    /// Asks for the status of the store with its digest.
    Digest(oneshot::Sender<StoreStatus>),
    /// Asks for a copy of the store.
    Copy(oneshot::Sender<kv::Store>),
    /// Confirms, through the hub, that all changes so far have been published.
    Sync(oneshot::Sender<()>),
    /// Asks for changes that are no longer among the latest.
    PastChanges { keys: KeyRange, from: i64, reply: oneshot::Sender<Result<Changes, Compacted>> },
    /// The last message.
    Stop,
}

/// Messages to the query thread: what to read, and where to send it. The channel closes when the store thread ends.
#[derive(Debug)]
pub(crate) enum ToQueries {
    Read(Query, Reply),
    Changes(PastChanges, oneshot::Sender<Result<Changes, Compacted>>),
}

/// Messages to the archive thread.
#[derive(Debug)]
pub(crate) enum ToArchive {
    Work(ArchiveWork),
    Prepare(Preparation),
    /// The last message.
    Stop,
}
