//! [`Work`]: shares the time of the cluster and of this server between callers.
//!
//! A call waits once, in one [`Lane`], for a permit that has the call's weight. Weights are in the store's
//! [units of work](consensusctl_kv::expensive_work). A lane holds calls that delay each other anyway, so no call waits
//! behind work that it could overtake.

use consensusctl_core::machine::MAX_WORK;
use consensusctl_kv::{MAX_RESULT_BYTES, Op, SCAN_UNITS, returned_values};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::fair_queue::{FairQueue, Permit};
use crate::api::errors::stopped;
use crate::api::flow::Flow;

/// How many calls a lane lets through at a time: enough to use the capacity of a cluster. A call that has left its lane
/// waits behind the others, so a higher limit would only add latency.
pub(crate) const MAX_CALLS: usize = 1024;

/// How many cheap calls a BFT replica passes to the cluster at a time. If many more were pending, the replicas would
/// suspect the primary of withholding them.
pub(crate) const MAX_CALLS_BFT: usize = 256;

/// How many bytes of requests fill a lane. Large requests thus wait, instead of being refused by the protocol.
const LANE_BYTES: usize = 4 << 20;

/// The weight of a job that only takes a processor. Two fill their lane.
pub(crate) const JOB_UNITS: usize = 32 * SCAN_UNITS;

/// Where a call waits for its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Cheap calls that need the cluster.
    Requests,
    /// Expensive calls that enter the log, and so hold up every later write.
    Commands,
    /// Expensive reads that need the cluster.
    Scans,
    /// Cheap reads that must work without a quorum: of a node's own state, or a gateway's questions to the nodes.
    Lookups,
    /// Expensive reads of this server's own state, and reads of past changes.
    LocalScans,
    /// Computations on a message or a result: digests, and translations from or to JSON.
    Jobs,
    /// Hashes of the whole store, which take seconds.
    Hashes,
}

impl Lane {
    const ALL: [Self; 7] = [
        Self::Requests,
        Self::Commands,
        Self::Scans,
        Self::Lookups,
        Self::LocalScans,
        Self::Jobs,
        Self::Hashes,
    ];

    /// Whether the calls of this lane have to wait for a quorum.
    pub(crate) const fn needs_cluster(self) -> bool {
        matches!(self, Self::Requests | Self::Commands | Self::Scans)
    }

    /// The work that the calls of this lane may have in progress together.
    pub(crate) const fn capacity(self) -> usize {
        match self {
            Self::Commands => MAX_WORK,
            _ => 64 * SCAN_UNITS,
        }
    }
}

/// Whether a request needs the cluster or only the local server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AnsweredBy {
    /// The request needs the cluster, and may have to wait for a quorum.
    Cluster,
    /// The request needs only the server's own state.
    OwnState,
}

/// The lanes of a server. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Work {
    lanes: [FairQueue; Lane::ALL.len()],
    /// How many calls [`Lane::Requests`] lets through at a time.
    max_requests: usize,
    /// Whether reads other than plain scans enter the log, as those of a BFT gateway do. Its client orders a plain scan
    /// only as a last resort, and limits that itself.
    orders_reads: bool,
    /// The most bytes that a value in the result of a command takes; 0 if it shares its memory with a store.
    value_bytes: usize,
    /// The most bytes that the results of the commands in one lane may take.
    result_bytes: usize,
}

impl Work {
    pub(crate) fn new(max_requests: usize, orders_reads: bool) -> Self {
        Self {
            lanes: Lane::ALL.map(|lane| FairQueue::new(lane.capacity())),
            max_requests,
            orders_reads,
            value_bytes: 0,
            result_bytes: 0,
        }
    }

    /// Lets commands also weigh as much as the values that they may return, for a server that gets copies of these.
    /// The result of a command cannot wait for memory, so each lane gets a quarter of `call_memory`.
    pub(crate) fn copying_values(self, value_bytes: usize, call_memory: usize) -> Self {
        Self { value_bytes, result_bytes: call_memory / 4, ..self }
    }

    /// The weight in `lane` of the result of `op`, whose ranges have up to `keys` keys.
    pub(crate) fn result_units(&self, lane: Lane, op: &Op, keys: usize) -> usize {
        if self.value_bytes == 0 || !self.enters_log(op) {
            return 0;
        }
        let bytes = returned_values(op, keys).saturating_mul(self.value_bytes).min(MAX_RESULT_BYTES);
        (bytes * lane.capacity() / self.result_bytes).min(lane.capacity())
    }

    fn enters_log(&self, op: &Op) -> bool {
        let is_scan = matches!(op, Op::Range(range) if !range.range_end.is_empty());
        !op.is_read_only() || (self.orders_reads && !is_scan)
    }

    /// The lane for `op`.
    pub(crate) fn lane_of(&self, op: &Op, is_expensive: bool, answered_by: AnsweredBy) -> Lane {
        match (answered_by, is_expensive) {
            (AnsweredBy::Cluster, false) => Lane::Requests,
            (AnsweredBy::Cluster, true) if self.enters_log(op) => Lane::Commands,
            (AnsweredBy::Cluster, true) => Lane::Scans,
            (AnsweredBy::OwnState, false) => Lane::Lookups,
            (AnsweredBy::OwnState, true) => Lane::LocalScans,
        }
    }

    /// Waits until a call with these `units` of work and a request of `bytes` bytes may begin. Cancel safe.
    pub(crate) async fn admit(&self, lane: Lane, flow: &Flow, units: usize, bytes: usize) -> Permit {
        let max_calls = match lane {
            Lane::Requests => self.max_requests,
            Lane::Commands | Lane::Scans => self.max_requests / 4,
            _ => MAX_CALLS,
        };
        let capacity = lane.capacity();
        let weight = units + bytes / (LANE_BYTES / capacity);
        self.lanes[lane as usize].acquire_many(flow, weight.max(capacity / max_calls)).await
    }

    /// Runs `job` on a thread of its own, once [`Lane::Jobs`] has room. The job counts even if the caller gives up.
    pub(crate) async fn run_job<T: Send + 'static>(
        &self,
        flow: &Flow,
        units: usize,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.admit(Lane::Jobs, flow, units, 0).await;
        let running = spawn_blocking(move || {
            let _permit = permit;
            job()
        });
        // The task fails only if the runtime is shutting down.
        running.await.map_err(|_| stopped())
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{
        DeleteRangeRequest, LeaseOp, MAX_RENEWALS, PutRequest, RangeRequest, TxnOp, TxnRequest, UNCOUNTED,
        expensive_work,
    };
    use futures_util::FutureExt as _;

    use super::*;

    fn try_admit(work: &Work, op: &Op, bytes: usize, answered_by: AnsweredBy) -> Option<Permit> {
        let units = expensive_work(op, UNCOUNTED);
        let lane = work.lane_of(op, units.is_some(), answered_by);
        work.admit(lane, &Flow::default(), units.unwrap_or(0), bytes).now_or_never()
    }

    fn fill(work: &Work, op: &Op, bytes: usize) -> Vec<Permit> {
        std::iter::from_fn(|| try_admit(work, op, bytes, AnsweredBy::Cluster)).collect()
    }

    #[test]
    fn cheap_requests_are_bounded_by_number_and_by_bytes() {
        let put = Op::Put(PutRequest::default());
        for (max_requests, bytes, at_a_time) in [
            (MAX_CALLS, 256, 1024),
            (MAX_CALLS_BFT, 256, 256),
            (MAX_CALLS, 16 << 10, 256),
            (MAX_CALLS, 10 << 20, 1),
        ] {
            assert_eq!(fill(&Work::new(max_requests, false), &put, bytes).len(), at_a_time, "{bytes} bytes");
        }
    }

    #[test]
    fn a_small_server_has_few_commands_in_progress_whose_results_it_copies() {
        let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        let list = RangeRequest { range_end: "l".into(), ..get.clone() };
        let put_and = |read| {
            let success = vec![TxnOp::Put(PutRequest::default()), TxnOp::Range(read)];
            Op::Txn(TxnRequest { success, ..TxnRequest::default() })
        };
        // Each operation with how many may be in progress: at a Raft node, and at a BFT gateway with little and much memory.
        let cases = [
            (Op::Put(PutRequest::default()), [1024, 1024, 1024]),
            (Op::Put(PutRequest { prev_kv: true, ..PutRequest::default() }), [1024, 8, 256]),
            (Op::Range(get.clone()), [1024, 8, 256]),
            (Op::Range(list.clone()), [64, 64, 64]),
            (put_and(get.clone()), [1024, 8, 256]),
            (
                Op::Txn(TxnRequest { success: vec![TxnOp::Range(get); 2], ..TxnRequest::default() }),
                [1024, 4, 128],
            ),
            (put_and(list), [4, 1, 4]),
        ];
        for (op, counts) in cases {
            let at_a_time = [(0, 32), (1 << 20, 32), (1 << 20, 1024)].map(|(value_bytes, call_mib)| {
                let work = Work::new(MAX_CALLS, value_bytes > 0).copying_values(value_bytes, call_mib << 20);
                let units = expensive_work(&op, UNCOUNTED);
                let lane = work.lane_of(&op, units.is_some(), AnsweredBy::Cluster);
                let units = units.unwrap_or(0).max(work.result_units(lane, &op, UNCOUNTED));
                let admit = || work.admit(lane, &Flow::default(), units, 0).now_or_never();
                std::iter::from_fn(admit).collect::<Vec<_>>().len()
            });
            assert_eq!(at_a_time, counts, "{op:?}");
        }
    }

    #[test]
    fn reads_of_small_ranges_cannot_flood_a_bft_primary() {
        let work = Work::new(MAX_CALLS_BFT, false);
        let admit = || work.admit(Lane::Scans, &Flow::default(), 17, 0).now_or_never();
        assert_eq!(std::iter::from_fn(admit).collect::<Vec<_>>().len(), 64);
    }

    #[test]
    fn expensive_requests_wait_for_each_other_but_others_do_not_wait_for_them() {
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        let scan = RangeRequest { range_end: "l".into(), ..get.clone() };
        let keep = PutRequest { ignore_value: true, ..put.clone() };
        let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
        let txn = |failure| TxnRequest { failure, ..TxnRequest::default() };
        let nested = |ops| Op::Txn(txn(vec![TxnOp::Txn(txn(ops))]));
        let cheap = nested(vec![TxnOp::Put(put.clone()), TxnOp::Range(get.clone())]);
        let serializable = Op::Range(scan.clone());

        // Each operation with how many may be in progress, at a node and at a BFT gateway.
        let cases = [
            (Op::Range(scan.clone()), [64, 64]),
            (Op::Put(keep.clone()), [128, 128]),
            (Op::DeleteRange(delete.clone()), [4, 4]),
            (Op::Lease(LeaseOp::List), [64, 4]),
            (Op::Lease(LeaseOp::KeepAlive(vec![1; MAX_RENEWALS + 1])), [1, 1]),
            (nested(vec![TxnOp::Put(put.clone()); 128]), [32, 32]),
            (nested(vec![TxnOp::Put(keep); 128]), [1, 1]),
            (nested(vec![TxnOp::Put(put), TxnOp::Range(scan.clone())]), [4, 4]),
            (nested(vec![TxnOp::Range(scan); 128]), [1, 1]),
            (nested(vec![TxnOp::DeleteRange(delete), TxnOp::Range(get)]), [2, 2]),
        ];
        for (op, counts) in cases {
            for (orders_reads, at_a_time) in [false, true].into_iter().zip(counts) {
                let work = Work::new(MAX_CALLS, orders_reads);
                let admitted = fill(&work, &op, 0);
                assert_eq!(admitted.len(), at_a_time, "{op:?}");
                assert!(try_admit(&work, &cheap, 0, AnsweredBy::Cluster).is_some());
                assert!(try_admit(&work, &serializable, 0, AnsweredBy::OwnState).is_some());
            }
        }
    }
}
