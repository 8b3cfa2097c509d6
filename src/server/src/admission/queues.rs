//! [`Queues`]: all queues in which the calls of a server wait, with their limits.

use consensusctl_kv::Op;
use consensusctl_telemetry::{Limit, Usage};

use super::budget::memory_usage;
use super::connection_slots::ConnectionSlots;
use super::fair_queue::{FairQueue, Permit};
use super::forwarded::ForwardedCalls;
use super::key_turns::KeyTurns;
use super::logins::LoginThrottle;
use super::result_queue::capacity_for_results;
use super::streams::StreamLimits;
use super::work::{MAX_READ_UNITS, MAX_WRITE_UNITS, expensive_work};
use crate::api::flow::Flow;

/// How many calls of clients are executed at the same time: enough to use the capacity of a cluster. A call that has
/// left the fair queue waits behind the executing calls, so a higher limit would only add latency.
pub(crate) const MAX_EXECUTING: usize = 1024;

/// The maximum number of client calls that are executed concurrently under BFT.
///
/// BFT has a limit of its own because its calls take longer. If too many were pending, the replicas would suspect the
/// primary of withholding them.
pub(crate) const MAX_EXECUTING_BFT: usize = 256;

/// The size of a unit in the fair queue for large requests, in bytes.
///
/// A request of at least this size passes that queue first. Under load, large requests thus wait instead of being
/// refused by the protocol's own limits.
const UNIT_BYTES: usize = 8 << 10;

/// The capacity of the fair queue for large requests, in units of `UNIT_BYTES` (4 MiB in total).
const MAX_UNITS: usize = 512;

/// How many tasks may continue after their callers have given up. Each task may hold a large request.
const MAX_DETACHED: usize = 64;

/// How many large read results may be at the digest thread at the same time. Further results wait in a fair queue,
/// because the thread itself works in the order of arrival.
const MAX_DIGESTS: usize = 2;

/// How many hashes a server computes at the same time. Each computation takes a processor, and keeps an old state in
/// memory.
const MAX_HASHES: usize = 2;

/// How many large messages are translated from or to JSON at the same time. A message takes many times its size while
/// it is translated.
const MAX_TRANSLATIONS: usize = 1;

/// The maximum number of leases whose remaining time a node asks its peers for in one batch.
pub(crate) const LEASE_QUESTIONS_PER_ROUND: usize = 512;

/// Whether a request needs the cluster or only the local server. The two kinds wait in separate admission queues.
#[derive(Clone, Copy)]
pub(crate) enum AnsweredBy {
    /// The request needs the cluster, and may have to wait for a quorum.
    Cluster,
    /// The request needs only the server's own state.
    OwnState,
}

/// The queues for the requests of one [`AnsweredBy`].
struct RequestQueues {
    /// The queue in which expensive writes wait first, with their [units of work](super::work).
    expensive_writes: FairQueue,
    /// The queue in which expensive reads wait first, with their units of work.
    expensive_reads: FairQueue,
    /// The queue in which large requests wait next, in units of [`UNIT_BYTES`].
    large: FairQueue,
    /// The queue in which all requests wait last.
    calls: FairQueue,
}

impl RequestQueues {
    fn new(max_executing: usize) -> Self {
        Self {
            expensive_writes: FairQueue::new(MAX_WRITE_UNITS),
            expensive_reads: FairQueue::new(MAX_READ_UNITS),
            large: FairQueue::new(MAX_UNITS),
            calls: FairQueue::new(max_executing),
        }
    }
}

/// The queues and the stream limits that all ports of a server share.
pub(crate) struct Queues {
    /// The queues for requests that the cluster answers.
    cluster_requests: RequestQueues,
    /// The queues for requests that the server answers from its own state, without asking the cluster.
    local_requests: RequestQueues,
    /// The queue for tasks that continue even if their callers give up.
    pub(crate) detached_tasks: FairQueue,
    /// The queue for computing the digests of large results.
    pub(crate) digests: FairQueue,
    /// The queue for results that are being received from the cluster. Its units are bytes.
    pub(crate) fetches: FairQueue,
    /// The queue for computing hashes of the store.
    pub(crate) hashes: FairQueue,
    /// The queue for translating large messages from or to JSON.
    pub(crate) translations: FairQueue,
    /// The queue for requests for a lease's remaining time, which a node sends to its peers in batches. A permit is a
    /// place in the current or the next batch.
    pub(crate) lease_questions: FairQueue,
    pub(crate) forwarded: ForwardedCalls,
    pub(crate) key_turns: KeyTurns,
    pub(crate) logins: LoginThrottle,
    pub(crate) streams: StreamLimits,
}

impl Queues {
    /// Creates the queues of a server that lets the cluster work on `max_executing` requests at a time.
    pub(crate) fn new(max_executing: usize) -> Self {
        let call_memory = ConnectionSlots::of_this_process().limit();
        Self {
            cluster_requests: RequestQueues::new(max_executing),
            local_requests: RequestQueues::new(MAX_EXECUTING),
            detached_tasks: FairQueue::new(MAX_DETACHED),
            digests: FairQueue::new(MAX_DIGESTS),
            fetches: FairQueue::new(capacity_for_results(call_memory)),
            hashes: FairQueue::new(MAX_HASHES),
            translations: FairQueue::new(MAX_TRANSLATIONS),
            lease_questions: FairQueue::new(2 * LEASE_QUESTIONS_PER_ROUND),
            forwarded: ForwardedCalls::new(),
            key_turns: KeyTurns::default(),
            logins: LoginThrottle::new(),
            streams: StreamLimits::new(call_memory),
        }
    }

    /// How much of each limit of this server and of its process is in use.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (Limit, Usage)> + use<> {
        let process = ConnectionSlots::of_this_process().usage();
        [(Limit::Memory, memory_usage())].into_iter().chain(process).chain(self.streams.usage())
    }

    /// Waits until a request for `op` that has `bytes` bytes may be passed on to the store. Cancel safe.
    pub(crate) async fn admit(&self, flow: &Flow, op: &Op, bytes: usize, answered_by: AnsweredBy) -> Permit {
        let queues = match answered_by {
            AnsweredBy::Cluster => &self.cluster_requests,
            AnsweredBy::OwnState => &self.local_requests,
        };
        let work_queue = if op.is_read_only() { &queues.expensive_reads } else { &queues.expensive_writes };
        let for_work = expensive_work(op).map(|units| (work_queue, units));
        let for_size = (bytes >= UNIT_BYTES).then_some((&queues.large, bytes / UNIT_BYTES));
        let mut earlier = None;
        for (queue, units) in for_work.into_iter().chain(for_size) {
            // In boxes, because space for the wait and its permit would make every call larger.
            let mut permit = Box::new(Box::pin(queue.acquire_many(flow, units)).await);
            permit.attached = earlier;
            earlier = Some(permit);
        }
        let mut permit = queues.calls.acquire(flow).await;
        permit.attached = earlier;
        permit
    }
}
