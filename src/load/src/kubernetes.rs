//! What [`Operation::Kubernetes`](crate::Operation::Kubernetes) does. Each key is an object, and each kind is a range of
//! keys.

use std::ops::Range;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{Consistency, Error};
use consensusctl_kv::{
    CompareResult, CompareTarget, KeyRange, PutRequest, RangeRequest, TxnOp, TxnOpResponse, TxnRequest,
};
use tokio::time::{Instant, sleep};

use crate::caller::{compare, name, names};
use crate::measure::LoadState;
use crate::{Caller, Load, MIN_WATCHED_BYTES};

/// The number of kinds of objects.
const OBJECT_KINDS: u64 = 20;

/// The number of objects in a page, as `kubectl` asks for.
const PAGE_OBJECTS: i64 = 500;

/// The pause between two list requests (range reads) in the Kubernetes load.
const LIST_PAUSE: Duration = Duration::from_millis(250);

/// The maximum time between compactions in the Kubernetes benchmark. Short benchmarks compact more often.
const COMPACTION_INTERVAL: Duration = Duration::from_mins(3);

/// The step between the key numbers of consecutive updates, modulo the number of keys.
///
/// It is a prime larger than the number of keys, so that the updates visit every key and alternate between the kinds of
/// Kubernetes objects.
const KEY_STRIDE: u128 = 2_147_483_647;

/// The last seen revision of each simulated Kubernetes object, like the cache of Kubernetes's API server.
#[derive(Debug, Default)]
pub(crate) struct Objects(Vec<AtomicI64>);

impl Objects {
    pub(crate) fn new(keys: u64) -> Self {
        Self((0..keys).map(|_| AtomicI64::new(0)).collect())
    }

    /// Performs update `number` of the load: a compare-and-set on one object, with a prefix of `largest` as the value.
    ///
    /// If another caller has modified the object, retries with the object's new revision.
    pub(crate) async fn update(&self, caller: &Caller, number: u64, largest: Bytes) -> Result<(), Error> {
        let key = (u128::from(number) * KEY_STRIDE % self.0.len() as u128) as u64;
        let bytes = (largest.len() * (1 + key as usize % 8) / 8).max(MIN_WATCHED_BYTES.min(largest.len()));
        let put = PutRequest { key: name(key), value: largest.slice(..bytes), ..PutRequest::default() };
        let known = &self.0[key as usize];
        loop {
            let compare = vec![compare(key, CompareResult::Equal, CompareTarget::Mod(known.load(Relaxed)))];
            let failure = vec![TxnOp::Range(RangeRequest { key: name(key), ..RangeRequest::default() })];
            let response =
                caller.txn(TxnRequest { compare, success: vec![TxnOp::Put(put.clone())], failure }).await?;
            let Some(TxnOpResponse::Range(current)) = response.responses.first() else {
                known.fetch_max(response.revision, Relaxed);
                return Ok(());
            };
            known.store(current.kvs.first().map_or(0, |kv| kv.mod_revision), Relaxed);
        }
    }
}

/// Returns the range of key numbers that belong to one kind of Kubernetes object. `number` selects the kind, modulo the
/// number of kinds.
pub(crate) fn kind(number: u64, load: &Load) -> Range<u64> {
    let kinds = OBJECT_KINDS.min(load.keys);
    let start = |kind| load.keys * kind / kinds;
    start(number % kinds)..start(number % kinds + 1)
}

/// Lists the Kubernetes objects of each kind in turn, forever, and records the latency of each listing.
pub(crate) async fn keep_listing(caller: &Caller, shared: &LoadState) {
    for number in 0..=u64::MAX {
        let started = Instant::now();
        let listed = list(caller, kind(number, &shared.load)).await;
        shared.record_list(started.elapsed(), listed);
        sleep(LIST_PAUSE).await;
    }
}

/// Reads keys in pages, all at the revision of the first page.
async fn list(caller: &Caller, keys: Range<u64>) -> Result<(), Error> {
    let KeyRange { key, range_end } = names(keys);
    let mut request = RangeRequest { key, range_end, limit: PAGE_OBJECTS, ..RangeRequest::default() };
    loop {
        let page = caller.range(request.clone(), Consistency::Linearizable).await?;
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        request.key = [&last.key[..], b"\0"].concat().into();
        if request.revision == 0 {
            request.revision = page.revision;
        }
    }
}

/// Compacts the history periodically, each time up to the revision that the store had one period earlier.
pub(crate) async fn keep_compacting(caller: &Caller, shared: &LoadState) {
    let interval =
        Duration::from_secs_f64(shared.load.seconds / 2.0).clamp(Duration::from_secs(2), COMPACTION_INTERVAL);
    loop {
        let revision = caller.revision().await;
        sleep(interval).await;
        shared.record_error(async { caller.compact(revision?).await }.await);
    }
}
