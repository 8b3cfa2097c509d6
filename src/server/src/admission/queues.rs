//! [`Queues`]: all queues in which the calls of a server wait, with their limits.

use consensusctl_kv::{Op, SCAN_UNITS};
use consensusctl_telemetry::{Limit, Usage};

use super::budget::memory_usage;
use super::connection_slots::ConnectionSlots;
use super::fair_queue::{FairQueue, Permit};
use super::forwarded::ForwardedCalls;
use super::key_turns::KeyTurns;
use super::logins::LoginThrottle;
use super::result_queue::capacity_for_results;
use super::streams::StreamLimits;
use crate::api::flow::Flow;

/// How many calls of clients are executed at the same time: enough to use the capacity of a cluster. A call that has
/// left the fair queue waits behind the executing calls, so a higher limit would only add latency.
pub(crate) const MAX_EXECUTING: usize = 1024;

/// The maximum number of client calls that are executed concurrently under BFT.
///
/// BFT has a limit of its own because its calls take longer. If too many were pending, the replicas would suspect the
/// primary of withholding them.
pub(crate) const MAX_EXECUTING_BFT: usize = 256;

/// The work that expensive writes may have in progress together.
const MAX_WRITE_UNITS: usize = 4 * SCAN_UNITS;

/// The work that expensive reads may have in progress together, if these reads hold up only each other.
const MAX_READ_UNITS: usize = 64 * SCAN_UNITS;

/// The work that expensive reads may have in progress together, if these reads enter the log.
const MAX_ORDERED_READ_UNITS: usize = 2 * SCAN_UNITS;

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
    /// The queue in which expensive writes wait first, with their [units of work](consensusctl_kv::expensive_work).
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
    /// The queue for expensive reads that enter the log; `None` if this server sends no reads through the log.
    ordered_reads: Option<FairQueue>,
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
            ordered_reads: None,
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

    /// Admits fewer expensive reads at a time, because this server's reads enter the log and hold up all writes.
    ///
    /// Plain reads of a range are exempt. The client orders them only as a last resort, and limits them itself.
    pub(crate) fn limit_ordered_reads(&mut self) {
        self.ordered_reads = Some(FairQueue::new(MAX_ORDERED_READ_UNITS));
    }

    /// How much of each limit of this server and of its process is in use.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (Limit, Usage)> + use<> {
        let process = ConnectionSlots::of_this_process().usage();
        [(Limit::Memory, memory_usage())].into_iter().chain(process).chain(self.streams.usage())
    }

    /// The queue in which `op` waits first if it is [expensive](consensusctl_kv::expensive_work).
    pub(crate) fn work_queue(&self, op: &Op, answered_by: AnsweredBy) -> &FairQueue {
        let queues = self.requests(answered_by);
        match op {
            Op::Range(_) => &queues.expensive_reads,
            _ if op.is_read_only() => self.ordered_reads.as_ref().unwrap_or(&queues.expensive_reads),
            _ => &queues.expensive_writes,
        }
    }

    /// Waits until a request that has `bytes` bytes may be passed on to the store. Cancel safe.
    ///
    /// `work` is the request's permit from its [work queue](Self::work_queue), if the request needs one. The returned
    /// permit includes it.
    pub(crate) async fn admit(
        &self,
        flow: &Flow,
        work: Option<Box<Permit>>,
        bytes: usize,
        answered_by: AnsweredBy,
    ) -> Permit {
        let queues = self.requests(answered_by);
        let mut earlier = work;
        if bytes >= UNIT_BYTES {
            // In boxes, because space for the wait and its permit would make every call larger.
            let mut permit = Box::new(Box::pin(queues.large.acquire_many(flow, bytes / UNIT_BYTES)).await);
            permit.attached = earlier;
            earlier = Some(permit);
        }
        let mut permit = queues.calls.acquire(flow).await;
        permit.attached = earlier;
        permit
    }

    fn requests(&self, answered_by: AnsweredBy) -> &RequestQueues {
        match answered_by {
            AnsweredBy::Cluster => &self.cluster_requests,
            AnsweredBy::OwnState => &self.local_requests,
        }
    }
}
