//! What [`Operation::Growth`](crate::Operation::Growth) does in addition to its puts.

use std::time::Duration;

use consensusctl_client::{Consistency, Error};
use consensusctl_kv::{KeyRange, RangeRequest};
use tokio::time::sleep;

use crate::caller::names;
use crate::measure::LoadState;
use crate::{Caller, Meter};

/// The polling interval while the growth benchmark waits for a new snapshot or for a number of calls to begin.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sets how often the growth benchmark compacts: whenever old versions amount to `1 / HISTORY_FRACTION` of the store's
/// size.
const HISTORY_FRACTION: u64 = 16;

/// The shortest time between two compactions.
const COMPACTION_PAUSE: Duration = Duration::from_secs(1);

/// An upper bound on what a node with a small store writes between two snapshots, in bytes.
const SMALL_CYCLE_BYTES: u64 = 32 << 20;

/// Counts how many of the benchmark's first `keys` keys already exist in the store.
pub(crate) async fn existing_keys(caller: &Caller, keys: u64) -> Result<u64, Error> {
    let KeyRange { key, range_end } = names(0..keys);
    let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    Ok(caller.range(count, Consistency::Linearizable).await?.count as u64)
}

/// Periodically compacts the store's history up to its current revision. Never returns.
pub(crate) async fn keep_compacting(caller: &Caller, shared: &LoadState) {
    loop {
        tokio::join!(sleep(COMPACTION_PAUSE), calls(shared, shared.load.keys.div_ceil(HISTORY_FRACTION)));
        shared.record_error(async { caller.compact(caller.revision().await?).await }.await);
    }
}

/// Waits until the server has just taken a snapshot of the store at its current size, so that measuring can begin.
///
/// This takes two snapshots, because the first may have begun while the store was smaller. If the server does not
/// report snapshots, like etcd, this instead waits for enough writes to cause two compactions.
pub(crate) async fn warm_up(meter: &Meter, shared: &LoadState) {
    if meter.snapshot().await.is_none() {
        return calls(shared, 2 * shared.load.keys / HISTORY_FRACTION).await;
    }
    // The first may have begun while the store was smaller.
    next_snapshot(meter, shared).await;
    next_snapshot(meter, shared).await;
}

/// Waits until the first node has finished its next snapshot.
///
/// If the server reports no snapshots, as with etcd, waits until half of the keys have been overwritten instead.
pub(crate) async fn next_snapshot(meter: &Meter, shared: &LoadState) {
    let load = &shared.load;
    let Some(last) = meter.snapshot().await else { return calls(shared, load.keys / 2).await };
    let changed = async {
        while meter.snapshot().await.is_none_or(|snapshot| snapshot == last) {
            sleep(POLL_INTERVAL).await;
        }
    };
    // If the calls fail, there is none.
    let most = 4 * load.keys.max(SMALL_CYCLE_BYTES / load.value_size.max(1) as u64);
    tokio::select! {
        () = changed => {}
        () = calls(shared, most) => {}
    }
}

/// Waits until `count` further calls have begun.
async fn calls(shared: &LoadState, count: u64) {
    let end = shared.calls() + count;
    while shared.calls() < end {
        sleep(POLL_INTERVAL).await;
    }
}
